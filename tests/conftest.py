"""The fixtures of all tests. README.md describes how to write a test."""

import os
import sys
from collections.abc import Iterator

import pytest

from harness.aws import Aws
from harness.cases import USUAL_CASES
from harness.invariants import RestoreRules
from harness.lambda_runtime import ROOT
from harness.programs import require
from harness.stack import Stack

pytest_plugins = ["harness.costs"]

sys.path += [str(ROOT / "tools" / name) for name in ("acceptance", "demo")]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: is no feature's usual case, so `make test` leaves it out")
    # A test and its programs take turns, thousands of times. That is cheaper on one core than across two.
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[int(worker.removeprefix("gw")) % len(cores)]})


def pytest_itemcollected(item: pytest.Function) -> None:
    if not USUAL_CASES & {item.originalname, item.path.name}:
        item.add_marker("slow")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    # The tests of the deployment come first. Then one worker usually gets all of them, and prepares them only once.
    items.sort(key=lambda item: item.path.name not in ("test_template.py", "test_terraform.py"))


@pytest.fixture(scope="session")
def _aws_of_this_process() -> Aws:
    return Aws()


@pytest.fixture(params=["bash", "zsh"])
def shell(request: pytest.FixtureRequest) -> str:
    require(request.param)
    return request.param


@pytest.fixture
def restore_rules(aws: Aws) -> Iterator[RestoreRules]:
    """Checks after each call, and at the end of the test, that a restore does no harm."""
    rules = RestoreRules(aws)
    yield rules
    rules.check()


@pytest.fixture
def aws(_aws_of_this_process: Aws) -> Iterator[Aws]:
    _aws_of_this_process.reset()
    yield _aws_of_this_process
    wrong_offers = _aws_of_this_process.wrong_offers
    _aws_of_this_process.reset()
    assert not wrong_offers, wrong_offers[0]


@pytest.fixture
def stack(aws: Aws) -> Stack:
    """It was deployed after the daily audit."""
    aws.advance(hours=1)
    return Stack(aws)
