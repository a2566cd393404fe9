"""How the scheduled work grows with the number of clusters."""

import os
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from harness.aws import SCHEDULED_EVENT, Aws
from harness.capacity import counted_units
from harness.large_account import large_account
from harness.stack import STORE, Stack, at_time
from measuring import RELEASE, cost_of, peak_kib, programs_in, report, report_target

CLUSTERS_MAX = 500
# `MemorySize` of the function audit in template.yaml.
AUDIT_MIB = 512
# On demand, in us-east-1.
DOLLARS_PER_READ, DOLLARS_PER_WRITE = 0.125e-6, 0.625e-6
DAYS_OF_MONTH = 30.4


def large_audit(aws: Aws) -> None:
    """Three audits in one process, as Lambda runs them. The first has to save a record for each cluster.

    `BEFORE` is the folder with the programs of another release build.
    """
    _audit_cost(aws, 50, RELEASE)
    cpu_seconds, peak = _audit_cost(aws, CLUSTERS_MAX, RELEASE)
    report_target(f"MiB at {CLUSTERS_MAX} clusters", peak / 1024, AUDIT_MIB * 0.8)
    if before := os.environ.get("BEFORE"):
        report_target("CPU beside BEFORE, ratio", cpu_seconds / _audit_cost(aws, CLUSTERS_MAX, Path(before))[0], 1)


def _audit_cost(aws: Aws, clusters: int, folder: Path) -> tuple[float, int]:
    aws.reset()
    with programs_in(folder.absolute()), large_account(aws, clusters):
        with cost_of(aws) as cost:
            for _ in range(3):
                text = aws.invoke("audit", {"alert": "changes"})["text"]
            peak = peak_kib(aws, "audit")
    assert text.startswith(f"OK: {clusters} clusters"), text[:2000]
    report(f"large_audit: {clusters} clusters, {cost.round_trips // 3} round trips, CPU", cost.cpu_seconds / 3, peak)
    return cost.cpu_seconds / 3, peak


def quarter_report(aws: Aws) -> None:
    """`etcd-backup report` for 92 days. The CPU is that of the function and the command."""
    for clusters in (5, 50, CLUSTERS_MAX):
        aws.reset()
        with large_account(aws, clusters, days=1) as account:
            aws.invoke("audit", {"alert": "changes"})
            account.journal.repeat_last_day(92)
            with cost_of(aws) as cost:
                rows = aws.command("report", "--from", min(account.journal.days), "-o", "csv").stdout.splitlines()
                peak = peak_kib(aws, "audit")
        assert len(rows) == 1 + clusters * 92
        report(f"quarter_report: {clusters} clusters, {cost.round_trips} round trips, CPU", cost.cpu_seconds, peak)


def daily_runs(aws: Aws) -> None:
    """What the first invocation after a pause of a day receives. It makes the daily runs of all clusters."""
    listed = []
    for clusters in (5, 50):
        aws.reset()
        with large_account(aws, clusters) as account:
            aws.advance(hours=25)
            account.refresh()
            with cost_of(aws) as cost:
                aws.invoke("restore", SCHEDULED_EVENT)
        assert sum(call.operation == "LockSnapshot" for call in aws.calls) == clusters
        listed.append(sum(call.listed for call in aws.calls))
        what = f"daily_runs: {clusters} clusters, {listed[-1]} items, {cost.round_trips} round trips, CPU"
        report(what, cost.cpu_seconds)
    report_target("items for ten times the clusters, ratio", listed[1] / listed[0], 10)


def table(aws: Aws) -> None:
    """What DynamoDB charges for one cluster whose records are 90 days old, from one day with all schedules."""
    stack = Stack(aws, DRILL_INTERVAL_DAYS="7")
    stack.add_cluster(control_plane_nodes=3).write_spec(STORE)
    for _ in range(89):
        at_time(aws, "07:20")
        stack.run(minutes=15)
        aws.calls.clear()
    stack.run(hours=24)
    with counted_units(aws) as units, aws.schedule():
        stack.run(only=("converge", "audit"), hours=24)
    assert stack.text.startswith("OK"), stack.text
    reads, writes = units.read * DAYS_OF_MONTH, units.written * DAYS_OF_MONTH
    print(f"table: {reads:.0f} read units and {writes:.0f} write units a month")
    print(f"  the writes cost ${writes * DOLLARS_PER_WRITE:.3f}")
    report_target("cents for the reads", 100 * reads * DOLLARS_PER_READ, 15)


def morning(aws: Aws) -> None:
    """`BEFORE` is the folder with the programs of another release build."""
    for folder in filter(None, (str(RELEASE), os.environ.get("BEFORE"))):
        aws.reset()
        with programs_in(Path(folder).absolute()):
            _morning(aws)


def _morning(aws: Aws, round_trip_seconds: float = 0.25) -> None:
    """From 06:45 to 08:00 with the most clusters, if each call takes this long. Time stands still while the CPU works."""
    serve, most = aws._serve_function, 0

    def hold(*call: Any) -> None:
        aws.clock.after(round_trip_seconds, partial(serve, *call))

    with (
        large_account(aws, CLUSTERS_MAX, days=3) as account,
        patch.object(aws, "wait", partial(aws.wait, real_seconds=3600)),
    ):
        account.locks.clear()
        gap, delay, end = timedelta(), timedelta(), aws.now + timedelta(minutes=75)
        with patch.multiple(aws, _serve_function=hold, call_seconds=0, listed_item_seconds=0), aws.schedule():
            while aws.now < end:
                aws.advance(minutes=1)
                aws.calls.clear()
                runs = [
                    account.table.record(key)["entries"][0] for key in account.table.items if key.endswith("/daily")
                ]
                gap = max(gap, aws.now - min(_time(run["reviewed_at"]) for run in runs))
                reads = [_time(at) for run in runs if (at := _next_read(run))]
                delay = max(delay, aws.now - min(reads, default=aws.now))
                most = max(most, sum(function.is_working() for function in aws.functions.values()))
                if aws.now.minute % 15 == 0:
                    account.original.back_up_by_kops(aws.settings["STATE_STORE"])
                    account.refresh()
        locked_at = sorted(lock["LockCreatedOn"] for lock in account.locks.values())
    assert len(locked_at) == CLUSTERS_MAX
    print(f"morning: {CLUSTERS_MAX} clusters, {round_trip_seconds} s for each call, up to {most} invocations at a time")
    print(f"  the daily checks have locked their snapshots from {locked_at[0]:%H:%M} to {locked_at[-1]:%H:%M}")
    report_target("minutes that a cluster has waited for the schedule", gap / timedelta(minutes=1), 30)
    report_target("minutes that an hourly read was late", delay / timedelta(minutes=1), 15)


def _next_read(run: dict[str, Any]) -> str | None:
    at: str | None = run["jobs"]["read"]["wanted_at"] if "jobs" in run else run["next_read_at"]
    return at


def _time(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=None)
