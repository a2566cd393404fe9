"""The demo: a cluster loses its etcd and gets it back, on an emulated AWS.

The command and the functions are real, and call AWS over HTTP. Only AWS, the masters and the time are emulated.
"""

import json
import sys
from datetime import timedelta
from typing import Any

from command import Command
from conftest import SCHEDULED_EVENT, Aws

CLUSTER = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
ETCD = "3.5.21"


class CommandWithOneOutput(Command):
    """Its `stdout` also has the progress, in the order in which a person sees it."""

    def _start(self, line: list[Any], variables: dict[str, Any], stdin: Any, stdout: Any, stderr: Any) -> None:
        super()._start(line, variables, stdin, stdout, stdout)


def scene(title: str) -> None:
    print(f"\n\033[1m{title}\033[0m" if sys.stdout.isatty() else f"\n== {title}")


def run(aws: Aws, line: str, code: int = 0) -> None:
    """Prints a command and its whole output. The demo ends if the command has another exit code."""
    print(f"$ etcd-backup {line}")
    done = CommandWithOneOutput(aws, line.split(), aws.home, {"KOPS_STATE_STORE": STORE}).result()
    print(done.stdout.rstrip())
    if done.returncode != code:
        sys.exit(f"The command has ended with {done.returncode}.")


def main() -> None:
    aws = Aws()
    aws.reset()
    aws.has_stack = False
    cluster = aws.cluster(CLUSTER)
    cluster.write_control_files(STORE.removeprefix("s3://"))
    for name in ("main", "events"):
        spec = json.dumps({"memberCount": 3, "etcdVersion": ETCD})
        aws.boto("s3").put_object(**cluster.file_in(STORE, f"backups/etcd/{name}/control/etcd-cluster-spec"), Body=spec)
    cluster.write_spec(STORE, etcd=ETCD)
    cluster.back_up_by_kops(STORE, etcd=ETCD)

    scene("A kops cluster has lost all its etcd volumes. Nothing was deployed, but kops made a backup 12 minutes ago.")
    aws.advance(minutes=12)
    cluster.lose_volumes()
    before = aws.now
    run(aws, f"restore {CLUSTER} --yes")
    minutes = (aws.now - before) / timedelta(minutes=1)

    scene(f"That took {minutes:.0f} emulated minutes. Now the team deploys the stack, for snapshots, daily checks and weekly drills.")
    aws.has_stack = True
    aws.settings |= {"STATE_STORE": STORE, "DRILL_INTERVAL_DAYS": "7"}
    aws.invoke("converge", {})
    for _ in range(3):
        aws.advance(days=1)
        cluster.back_up_by_kops(STORE, etcd=ETCD)
        aws.invoke("restore", SCHEDULED_EVENT)
    aws.advance(minutes=7)
    run(aws, "audit")

    scene("A week later, a new rule of the organization forbids new volumes. The daily check finds it, and the audit sends an alert.")
    aws.advance(days=7)
    cluster.back_up_by_kops(STORE, etcd=ETCD)
    aws.fail("ec2", "CreateVolume", count=100, code="UnauthorizedOperation", status=403, message="Denied by a service control policy.")
    aws.invoke("restore", SCHEDULED_EVENT)
    aws.messages.clear()
    aws.invoke("audit", {})
    [alert] = aws.messages
    print(f"Subject: {alert['subject']}\n{alert['message'].rstrip()}")

    print("\nRestore a cluster: docs/runbook.md. Deploy the stack: docs/deploy.md.")
    aws.reset()


if __name__ == "__main__":
    main()
