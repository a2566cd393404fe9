"""The demo: the three functions back up a cluster, notice its loss and restore it. Then the command does its part.

The command and the functions are real, and call AWS over HTTP. Only AWS, the control-plane nodes and the time are
emulated.
"""

import json
import os
import re
import sys

from harness.command import without_control_codes
from harness.history import step
from scene import CLUSTER, COLUMNS, DAY, STORE, Scene, wrapped

ENVIRONMENT = {"KOPS_STATE_STORE": STORE}


def tell(text: str) -> None:
    show(f"\n\x1b[1;7m== {text}\x1b[0m")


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


def up_to_done(screen: str) -> str:
    """The screen of a restore, without the volumes and the next steps at its end."""
    lines = screen.split("\n")
    [done] = [number for number, line in enumerate(lines) if " is done." in without_control_codes(line)]
    return "\n".join(lines[: lines.index("", done)])


def show_functions(aws: Scene) -> None:
    aws.begin(days_before_deletion=3, control_plane_nodes=3)
    tell("A kops cluster with three control-plane nodes runs on an emulated AWS.")
    tell("1. The team deploys the stack. The function converge creates the policy:")
    show(aws.deploy_stack())

    aws.pass_time(DAY)
    aws.alerts()
    tell("2. All etcd volumes are deleted. Within 30 minutes, the audit alerts:")
    aws.kops.lose_volumes()
    for _ in range(2):
        aws.advance(minutes=15)
        aws.invoke("audit", {"alert": "changes"})
    show(wrapped(aws.alerts()))

    event = {"cluster": CLUSTER}
    tell(f"3. The function restore gets the event {json.dumps(event)}:")
    show(wrapped(aws.restore(event)["summary"]))


def show_command(aws: Scene) -> None:
    aws.begin(days_before_deletion=0)
    tell("4. The CLI needs no stack. In another account, a namespace is deleted.")
    aws.delete_namespace()
    screen_after(aws, f"backup {CLUSTER}")
    show(screen_after(aws, f"history {CLUSTER} -n blog"))
    tell("5. undelete prints its objects, for `kubectl create -f blog.yaml`:")
    with open(os.devnull, "w") as file:
        show(screen_after(aws, f"undelete {CLUSTER} -n blog", stdout=file.fileno()).replace("\n", " > blog.yaml\n", 1))
    tell("6. Or restore takes the whole cluster back to the second before:")
    before = step("delete the namespace blog")[0]
    show(up_to_done(screen_after(aws, f"restore {CLUSTER} --at {before:%T}", typed=f"{CLUSTER}\n")))
    tell("Try it yourself: `make playground`.")


if __name__ == "__main__":
    scene = Scene()
    try:
        show_functions(scene)
        show_command(scene)
    finally:
        scene.reset()
