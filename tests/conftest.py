"""The fixtures of all tests. README.md describes how to write a test."""

from collections.abc import Iterator

import pytest

from harness.aws import Aws
from harness.invariants import RestoreRules
from harness.programs import require
from harness.stack import Stack


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "exhaustive: a long random or exhaustive test, which only `make test-all` runs")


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
    _aws_of_this_process.reset()


@pytest.fixture
def stack(aws: Aws) -> Stack:
    """It was deployed after the daily audit."""
    aws.advance(hours=1)
    return Stack(aws)
