"""A plugin of pytest that records what each test costs, and fails a run that makes too many calls.

Seconds depend on the machine, and calls to the emulated AWS don't. So the budget counts calls.
"""

import csv
import os
import time
from collections.abc import Iterator
from dataclasses import astuple, dataclass, fields
from pathlib import Path

import pytest

from harness.emulated_aws.aws import EmulatedAws

FILE = Path("target/costs.csv")


@dataclass
class Cost:
    """It includes the test's fixtures."""

    test: str
    seconds: float
    # Of Python, and of the programs that have ended.
    cpu_seconds: float
    calls: int


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--calls-max", type=int, help="fail if the tests make more calls to the emulated AWS")


def pytest_configure(config: pytest.Config) -> None:
    # Each worker of xdist sends its reports to the main process.
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Costs(config))


@pytest.fixture(autouse=True)
def _cost(request: pytest.FixtureRequest) -> Iterator[None]:
    def spent() -> tuple[float, float, int]:
        return time.monotonic(), sum(os.times()[:4]), EmulatedAws.calls_of_process

    before = spent()
    yield
    request.node.user_properties.append(("cost", [round(b - a, 2) for a, b in zip(before, spent(), strict=True)]))


class Costs:
    def __init__(self, config: pytest.Config) -> None:
        self.file = config.rootpath / FILE
        self.calls_max: int | None = config.getoption("calls_max")
        self.costs: list[Cost] = []

    @property
    def calls(self) -> int:
        return sum(cost.calls for cost in self.costs)

    @property
    def is_over_budget(self) -> bool:
        return self.calls_max is not None and self.calls > self.calls_max

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown" and isinstance(cost := dict(report.user_properties).get("cost"), list):
            self.costs.append(Cost(report.nodeid, *cost))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self.file.parent.mkdir(exist_ok=True)
        with self.file.open("w", newline="") as file:
            rows = [astuple(cost) for cost in sorted(self.costs, key=lambda cost: -cost.seconds)]
            csv.writer(file).writerows([[field.name for field in fields(Cost)], *rows])
        if self.is_over_budget:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        seconds, cpu_seconds = sum(cost.seconds for cost in self.costs), sum(cost.cpu_seconds for cost in self.costs)
        terminalreporter.line(
            f"The tests took {seconds:,.0f} seconds, with {cpu_seconds:,.0f} of CPU, and made {self.calls:,} calls "
            f"to the emulated AWS. {FILE} lists each test."
        )
        if self.is_over_budget:
            terminalreporter.line(
                f"FAILED: the budget is {self.calls_max:,} calls. Move cases to Rust: see tests/README.md.", red=True
            )
