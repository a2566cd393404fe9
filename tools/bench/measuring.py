"""Measures the processes of the product, and prints the results."""

import resource
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest.mock import patch

from harness import lambda_runtime
from harness.aws import Aws
from harness.emulated_aws.call import Call

RELEASE = lambda_runtime.ROOT / "target/release"


@dataclass
class Cost:
    """What the functions and the CLI have used together. The emulation's own time isn't part of it."""

    cpu_seconds: float = 0.0
    # How often the work had to wait for AWS. Calls that are made at the same time count once.
    round_trips: int = 0
    calls: int = 0


@contextmanager
def programs_in(folder: Path) -> Iterator[None]:
    """Lets the emulation start the programs of another build."""
    with (
        patch.object(lambda_runtime, "binary", folder.joinpath),
        patch("harness.command.binary", folder.joinpath),
    ):
        yield


def stop_programs(aws: Aws) -> None:
    for running in list(aws.functions.values()):
        running.kill()


@contextmanager
def cost_of(aws: Aws) -> Iterator[Cost]:
    """Measures work in new processes. AWS holds its answers back until all of them wait.

    The blocks of snapshots don't count as round trips, because their number only depends on the size of the database.
    """
    cost, serve = Cost(), aws._serve_function
    moments: set[datetime] = set()

    def answer(call: Call, function: Any) -> None:
        if not call.operation.endswith("SnapshotBlock"):
            moments.add(aws.now)
            cost.calls += 1
        serve(call, function)

    def hold(call: Call, function: Any) -> None:
        aws.clock.after(0.002, lambda: answer(call, function))

    stop_programs(aws)
    before = _cpu_seconds_of_ended_programs()
    with patch.multiple(aws, _serve_function=hold, call_seconds=0, listed_item_seconds=0), _only_count_ours() as others:
        yield cost
        stop_programs(aws)
    cost.cpu_seconds, cost.round_trips = _cpu_seconds_of_ended_programs() - before - sum(others), len(moments)


@contextmanager
def _only_count_ours() -> Iterator[list[float]]:
    """The emulation runs programs such as debugfs while it answers. This collects their CPU times."""
    others: list[float] = []
    run = subprocess.run

    def measured(*arguments: Any, **options: Any) -> Any:
        before = _cpu_seconds_of_ended_programs()
        try:
            return run(*arguments, **options)
        finally:
            others.append(_cpu_seconds_of_ended_programs() - before)

    with patch.object(subprocess, "run", measured):
        yield others


def _cpu_seconds_of_ended_programs() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def seconds(action: Callable[..., Any], *arguments: Any) -> float:
    began = time.perf_counter()
    action(*arguments)
    return time.perf_counter() - began


def peak_kib(aws: Aws, name: str) -> int:
    """The peak memory of a function's process."""
    processes = [running._process for running in aws.functions.values() if running.name == name]
    statuses = [Path(f"/proc/{process.pid}/status").read_text() for process in processes]
    return max(int(status.partition("VmHWM:")[2].split()[0]) for status in statuses)


def report(what: str, duration: float, peak_kib: int | None = None) -> None:
    print(f"{what:60} {duration:8.2f} s", f"{peak_kib / 1024:8.0f} MiB" if peak_kib else "")


def report_target(what: str, found: float, target: float) -> None:
    print(f"  => {what}: {found:.3g}, target at most {target:.3g}: {'met' if found <= target else 'NOT MET'}")
