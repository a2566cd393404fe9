"""The demo: a cluster loses its etcd and a namespace, and gets both back, on an emulated AWS.

The command and the functions are real, and call AWS over HTTP. Only AWS, the control-plane nodes and the time are
emulated.
"""

import os
import re
import sys
from datetime import timedelta

from harness.command import without_control_codes
from scene import CLUSTER, COLUMNS, DAY, STORE, Scene, wrapped

ENVIRONMENT = {"KOPS_STATE_STORE": STORE}


def tell(text: str) -> None:
    show(f"\x1b[1;7m== {text}\x1b[0m")


def screen_after(aws: Scene, line: str, typed: str = "", **options: int) -> str:
    """Runs the command on a terminal. Returns the lines that stay on the screen, with their colours."""
    run = aws.command(*line.split(), environment=ENVIRONMENT, terminal=True, typed=typed, columns=COLUMNS, **options)
    if run.returncode:
        sys.exit(repr(run))
    # The line with the progress is erased before anything else is printed.
    lines = [re.split(r"\r|\x1b\[2?K", line.rstrip("\r"))[-1] for line in run.stdout.split("\n")]
    return "\n".join([f"$ etcd-backup {line}", *lines]).rstrip()


def show(screen: str) -> None:
    print(
        screen if sys.stdout.isatty() and not os.environ.get("NO_COLOR") else without_control_codes(screen), flush=True
    )


def main(aws: Scene) -> None:
    aws.begin(days_before_deletion=1)
    tell("A kops cluster on an emulated AWS has lost its etcd. Nothing is deployed.")
    aws.kops.lose_volumes()
    show(screen_after(aws, f"restore {CLUSTER}", typed=f"{CLUSTER}\n"))

    tell("The team deploys the stack. It takes snapshots, and checks them every day.")
    aws.deploy_stack()
    aws.pass_time(timedelta(hours=2))
    show(screen_after(aws, "audit").replace("\n\n", "\n"))

    tell("A new rule of the organization forbids new volumes. The stack alerts:")
    aws.alerts()
    aws.forbid_volumes()
    aws.pass_time(DAY)
    show(wrapped(aws.alerts().replace("\n\n", "\n")))
    aws.allow_volumes()

    tell("Somebody deletes the namespace blog. The team runs `etcd-backup backup`.")
    aws.delete_namespace()
    screen_after(aws, f"backup {CLUSTER}")
    show(screen_after(aws, f"history {CLUSTER} -n blog"))
    with open(os.devnull, "w") as file:
        show(screen_after(aws, f"undelete {CLUSTER} -n blog", stdout=file.fileno()).replace("\n", " > blog.yaml\n", 1))
    tell("`kubectl create -f blog.yaml` brings them back. Try it: `make playground`.")


if __name__ == "__main__":
    scene = Scene()
    try:
        main(scene)
    finally:
        scene.reset()
