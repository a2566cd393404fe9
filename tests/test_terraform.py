"""Follows docs/migrate-from-terraform.md with the real Terraform and its AWS provider."""

import copy
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from bash import blocks, run_bash
from conftest import SCHEDULED_EVENT


def start_terraform(aws: Any, directory: Path) -> Callable[..., None]:
    """Creates the resources in tests/terraform on the emulated AWS. Returns a function that runs Terraform commands."""
    if not shutil.which("terraform"):
        pytest.skip("Terraform isn't installed")
    shutil.copytree(Path(__file__).parent / "terraform", directory, dirs_exist_ok=True)

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        environment = aws.environment_of("terraform")
        return subprocess.run(["terraform", *arguments], cwd=directory, env=environment, capture_output=True, text=True)

    def terraform(*arguments: str) -> None:
        result = run(*arguments)
        assert result.returncode == 0, result.stdout + result.stderr

    init = run("init", "-no-color")
    if init.returncode != 0:
        pytest.skip(f"Terraform can't install its AWS provider: {init.stderr}")
    aws.role_assumable_after_seconds = 0
    terraform("apply", "-auto-approve")
    return terraform


def test_a_migration_never_makes_terraform_change_anything(aws, tmp_path):
    terraform = start_terraform(aws, tmp_path)
    [policy] = aws.policies.values()
    before = copy.deepcopy(policy.details["Schedules"])

    # Right after its deployment, the stack invokes converge.
    assert aws.invoke("converge", SCHEDULED_EVENT)["outcome"] == "drifted"
    plan = aws.invoke("converge", {"action": "plan"})
    assert "retain_rule.count: 7 → 14" in plan["text"]
    terraform("plan", "-detailed-exitcode")

    [hand_over] = blocks("docs/migrate-from-terraform.md", "3. Hand over the resources")
    printed = run_bash(aws, f"cd {tmp_path}\n{hand_over}")
    assert "retain_rule.count: 7 → 14" in printed and [*aws.policies] == [policy.id]
    (tmp_path / "backup.tf").unlink()
    terraform("plan", "-detailed-exitcode")

    assert aws.invoke("converge", {"action": "plan"})["text"] == "Nothing to change."
    daily, weekly, hourly = policy.details["Schedules"]
    assert daily == {**before[0], "RetainRule": {"Count": 14}}
    assert weekly == before[1]
