"""The demo: a cluster loses its etcd and gets it back, on an emulated AWS.

The functions are real, and call AWS over HTTP as in Lambda. Only AWS, the masters and the time are emulated.
"""

import json
import re
import sys
import textwrap
from datetime import timedelta
from typing import Any

from bash import run_bash, runbook_functions
from conftest import SCHEDULED_EVENT, Aws
from images import kubernetes_objects, put_on

CLUSTER = "k8s.mycompany.tld"


def scene(title: str) -> None:
    print(f"\n\033[1m{title}\033[0m" if sys.stdout.isatty() else f"\n== {title}")


def show(text: str, lines: int) -> None:
    """Prints the beginning of an answer. Long lines are wrapped."""
    all_lines = text.strip().splitlines()
    for line in all_lines[:lines]:
        print(textwrap.fill(line, 116, initial_indent="  ", subsequent_indent="     ", break_on_hyphens=False))
    if len(all_lines) > lines:
        print(f"  … {len(all_lines) - lines} more lines")


def invoke(aws: Aws, function: str, event: dict[str, Any], lines: int = 9) -> None:
    """Prints the command as a user would type it, and the answer."""
    print(f"$ invoke {function} '{json.dumps(event)}'")
    show(aws.invoke(function, event)["text"], lines)


def restore(aws: Aws, options: str = "") -> str:
    """Runs the shell function of the runbook. Prints the plan and the end, and without options what the restore waits for."""
    print(f"$ restore {options}".rstrip())
    with aws.schedule():
        printed = run_bash(aws, f"{runbook_functions(CLUSTER)}\nrestore {options}", typed=f"{CLUSTER}\n")
    plan, _, progress = printed.partition("To restore, type the name of the cluster: ")
    show(plan, 3 if options else 11)
    print(f"To restore, type the name of the cluster: {CLUSTER}")
    for time, what in re.findall(r"^(\d\d:\d\d:\d\d)$.*?^Now: (.*?)$", progress, re.MULTILINE | re.DOTALL):
        if "," in what and not options:
            show(f"{time} {what}", 1)
    end = progress[progress.rindex("\nThe restore") :]
    show(end, 1)
    return re.findall(r"r-[0-9a-f]{12}", end)[0]


def main() -> None:
    aws = Aws()
    aws.reset()
    cluster = aws.cluster(CLUSTER)
    store = cluster.write_control_files("my-kops-state")
    aws.settings["STATE_STORE"] = store

    scene("A kops cluster keeps its whole state in etcd, on EBS volumes. etcd-backup was deployed a minute ago.")
    print("kops has made a backup already. So the plan of a restore works at once:")
    invoke(aws, "restore", {"cluster": CLUSTER, "action": "plan"}, lines=3)

    scene("converge makes AWS take a snapshot of each volume every hour. Three days later, the audit finds nothing wrong.")
    aws.invoke("converge", {})
    for _ in range(3):
        aws.advance(days=1)
        cluster.back_up_by_kops(store)
        aws.invoke("restore", SCHEDULED_EVENT)
    invoke(aws, "audit", {})

    scene("The worst day: all etcd volumes are gone. The audit sends an alert, and says what to do.")
    aws.advance(minutes=30)
    cluster.back_up_by_kops(store)
    aws.advance(minutes=12)
    cluster.lose_volumes()
    aws.messages.clear()
    aws.invoke("audit", {})
    print(f"Subject: {aws.messages[-1]['subject']}")
    show(aws.messages[-1]["message"].partition("\n\n")[2], 9)

    scene("One command restores the cluster, from the backup that kops made 12 minutes ago.")
    before = aws.now
    restore(aws)
    print(f"It took {(aws.now - before) / timedelta(minutes=1):.0f} minutes on the emulated AWS. No node except the masters was replaced.")

    aws.advance(days=1)
    cluster.back_up_by_kops(store)
    scene("The next day, somebody restores old data by mistake.")
    mistake = restore(aws, f"""'"at":"{aws.now - timedelta(days=3):%Y-%m-%dT%H:%M:%SZ}"'""")
    scene("There is a way back: the id of this restore stands for the data that it has replaced.")
    restore(aws, f"""'"backup":"{mistake}"'""")
    print("The cluster has the data that it had when the wrong restore stopped its masters.")

    aws.advance(hours=1)
    cluster.back_up_by_kops(store)
    put_on(aws, cluster, {f"main/{name}": kubernetes_objects("after") for name in "abc"})
    aws.advance(hours=1)
    cluster.back_up_by_kops(store)
    scene("Somebody deletes the namespace shop. For that, nobody has to restore the whole cluster.")
    invoke(aws, "undelete", {"cluster": CLUSTER, "namespace": "shop"})
    print("The answer ends with the commands to paste. They show these objects first, and then create them in the running cluster.")

    print("\nDeploy it to your account: docs/deploy.md. Restore a cluster: docs/runbook.md.")


if __name__ == "__main__":
    main()
