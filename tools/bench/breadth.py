"""Each action and each command, on a usual account and on one that is ten times as large."""

import os
import tempfile
import time
from datetime import UTC, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from harness import large_database
from harness.aws import SCHEDULED_EVENT, Aws
from harness.command import Command
from harness.images import put_on
from harness.invariants import event_to_apply
from harness.lambda_runtime import FunctionError
from harness.large_account import LargeAccount, large_account, name_of
from measuring import Cost, cost_of

NAME = name_of(0)
# The number of clusters, and the megabytes of each database.
ACCOUNTS = {"usual": (5, 100), "large": (50, 1000)}
EVENTS: dict[str, tuple[str, dict[str, Any]]] = {
    "converge, plan": ("converge", {"action": "plan"}),
    "converge, schedule": ("converge", SCHEDULED_EVENT),
    "audit, schedule": ("audit", {"alert": "changes"}),
    "audit, one cluster": ("audit", {"clusters": [NAME], "alert": False}),
    "audit, dashboard": ("audit", {"widgetContext": {}}),
    "restore, idle schedule": ("restore", SCHEDULED_EVENT),
    "restore, list clusters": ("restore", {"action": "list"}),
    **{
        f"restore, {action}": ("restore", {"cluster": NAME, "action": action})
        for action in ("list", "plan", "check", "accept", "backup", "drill")
    },
}
COMMANDS = [
    "explain lost-cluster",
    "completions bash",
    "converge --dry-run",
    "audit",
    "audit CLUSTER",
    "list",
    "list CLUSTER",
    "restore CLUSTER --dry-run",
    "accept CLUSTER --dry-run",
    "prune CLUSTER --dry-run",
    "get CLUSTER",
    "get CLUSTER deployments -n 0007",
    "diff CLUSTER --from EARLIER --to LATER",
    "history CLUSTER --since SINCE --until UNTIL",
    "undelete CLUSTER --since SINCE --until UNTIL",
    "download CLUSTER FILE",
    "backup CLUSTER",
    "drill CLUSTER",
    "restore CLUSTER --yes",
    "status CLUSTER",
    "cancel CLUSTER",
]


def breadth(aws: Aws) -> None:
    """`ACCOUNT=usual` or `ACCOUNT=large` only measures that one."""
    for name, (clusters, megabytes) in ACCOUNTS.items():
        if os.environ.get("ACCOUNT", name) not in (name, ""):
            continue
        aws.reset()
        print(f"breadth: {clusters} clusters with {megabytes} MB each")
        print(f"  {'':66} {'CPU':>8} {'round trips':>12} {'calls':>6} {'first line':>11}")
        with (
            tempfile.TemporaryDirectory() as directory,
            patch.object(aws, "wait", partial(aws.wait, real_seconds=3600)),
            large_account(aws, clusters) as account,
        ):
            words = _back_up_twice(account, Path(directory), megabytes)
            _events(aws)
            # The other clusters have been read too, as the schedule would have done by now.
            account.multiply(clusters)
            _commands(aws, Path(directory), words)
            _restore_by_event(aws)


def _back_up_twice(account: LargeAccount, directory: Path, megabytes: int) -> dict[str, str]:
    """The last two runs of snapshots and kops's last backup get this size. Minutes of log are between the runs.

    Returns the words of COMMANDS that name those snapshots, and a time between them.
    """
    aws, cluster = account.aws, account.original
    # Otherwise the later snapshots of a run would have old data, as those of members that are cut off.
    aws.seconds_between_snapshots = 0
    aws.advance(minutes=1)
    began = aws.now
    epoch = int(began.replace(tzinfo=UTC).timestamp())
    earlier, later, between = large_database.volumes_with_log(directory, megabytes, 20, epoch)
    ended, margin = began + timedelta(seconds=between), timedelta(seconds=30)
    words = {"SINCE": f"{began + margin:%FT%TZ}", "UNTIL": f"{ended - margin:%FT%TZ}"}
    for word, image, at in (("EARLIER", earlier, began), ("LATER", later, ended)):
        aws.advance(seconds=(at - aws.now).total_seconds())
        put_on(aws, cluster, {f"main/{member}": image for member in "abc"})
        snapshots = cluster.back_up()
        words[word] = snapshots["main/a"]
        for id in snapshots.values():
            # The emulation would renew the Leases, also those in the log.
            snapshot: Any = aws.ec2.snapshots[id]
            snapshot.live_until = None
    cluster.back_up_by_kops(aws.settings["STATE_STORE"])
    account.refresh()
    return words


def _events(aws: Aws) -> None:
    for what, (function, event) in EVENTS.items():
        with cost_of(aws) as cost:
            try:
                aws.invoke(function, event)
            except FunctionError as error:
                what += f" ({error.type})"
        _report(aws, what, cost)


def _restore_by_event(aws: Aws) -> None:
    aws.advance(minutes=5)
    event = event_to_apply(aws.invoke("restore", {"cluster": NAME, "action": "plan"}))
    with cost_of(aws) as cost:
        stage = aws.invoke("restore", event)["stage"]
    _report(aws, f"restore, restore ({stage})", cost)
    with cost_of(aws) as cost:
        aws.invoke("restore", {"cluster": NAME, "action": "status"})
    _report(aws, "restore, status", cost)


def _commands(aws: Aws, directory: Path, words: dict[str, str]) -> None:
    """They run on a terminal. The emulation notices their first line up to 8 ms late."""
    words = words | {"CLUSTER": NAME, "FILE": str(directory / "etcd.db")}
    environment = {"KOPS_STATE_STORE": aws.settings["STATE_STORE"], "TMPDIR": str(directory), "PAGER": "cat"}
    for line in COMMANDS:
        arguments = [words.get(word, word) for word in line.split()]
        with cost_of(aws) as cost:
            began = time.perf_counter()
            run = aws.command_in_background(*arguments, terminal=True, environment=environment)
            first_line = _seconds_to_first_line(aws, run, began)
            status = run.result().returncode
        _report(aws, f"etcd-backup {line}" + f" (exit {status})" * bool(status), cost, f"{first_line * 1000:.0f} ms")


def _seconds_to_first_line(aws: Aws, run: Command, began: float) -> float:
    """The emulated clock stands still while the CPU works. The progress line waits for it, so this moves it along."""
    start, ticks = aws.now, 0

    def has_printed() -> bool:
        nonlocal ticks
        if (passed := int((time.perf_counter() - began) * 10)) > ticks:
            ticks = passed
            aws.clock.move_to(max(aws.now, start + timedelta(seconds=ticks / 10)))
        return bool(run.stdout) or not run.is_running()

    aws.wait(has_printed)
    return time.perf_counter() - began


def _report(aws: Aws, what: str, cost: Cost, first_line: str = "") -> None:
    print(f"  {what:66} {cost.cpu_seconds:6.2f} s {cost.round_trips:12} {cost.calls:6} {first_line:>11}", flush=True)
    aws.calls.clear()
