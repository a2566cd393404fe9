"""The fixtures of all tests. README.md describes how to write a test."""

import shutil
from collections.abc import Iterator

import pytest

from harness.aws import Aws
from harness.invariants import RestoreRules
from harness.programs import IS_THOROUGH


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: only runs with ETCD_BACKUP_NO_SKIPS=1, as in CI")
    config.addinivalue_line("markers", "slow_cases: the cases after the first only run with ETCD_BACKUP_NO_SKIPS=1")


@pytest.hookimpl(trylast=True)  # after `-k` has chosen its tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    # The tests of the deployment come first. Then one worker usually gets all of them, and prepares them only once.
    items.sort(key=lambda item: item.path.name not in ("test_template.py", "test_terraform.py"))
    if not IS_THOROUGH:
        _skip_slow(items)


def _skip_slow(items: list[pytest.Item]) -> None:
    """Of the chosen cases of a test with `slow_cases`, the first one runs. So each of them can run alone."""
    seen = set()
    for item in items:
        if item.get_closest_marker("slow") or (item.get_closest_marker("slow_cases") and item.function in seen):
            item.add_marker(pytest.mark.skip("slow, so it only runs with ETCD_BACKUP_NO_SKIPS=1"))
        seen.add(item.function)


@pytest.fixture(scope="session")
def _aws_of_this_process() -> Aws:
    return Aws()


@pytest.fixture(params=["bash", "zsh"])
def shell(request: pytest.FixtureRequest) -> str:
    if not shutil.which(request.param):
        pytest.skip(f"{request.param} isn't installed")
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
