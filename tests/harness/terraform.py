"""Runs the real Terraform on the emulated AWS, or creates a DLM policy as it does."""

import json
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.programs import require, skip_outside_ci


def start_terraform(aws: Any, directory: Path, code: str = "", checks_provider: bool = False) -> Callable[..., str]:
    """Creates the resources in `code`, or else those in fixtures/terraform. Returns a function that runs Terraform."""
    require("terraform")
    shutil.copytree(Path(__file__).parents[1] / "fixtures/terraform", directory, dirs_exist_ok=True)
    if code:
        (directory / "backup.tf").write_text(code)

    settings: dict[str, str] = {}

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        environment = aws.environment_of("terraform") | settings
        return subprocess.run(["terraform", *arguments], cwd=directory, env=environment, capture_output=True, text=True)

    def terraform(*arguments: str) -> str:
        result = run(*arguments)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    init = run("init", "-no-color")
    if init.returncode != 0:
        skip_outside_ci(f"Terraform can't install its AWS provider: {init.stderr}")
    if not checks_provider:
        settings |= trust_installed_provider(directory)
    aws.role_assumable_after_seconds = 0
    terraform("apply", "-auto-approve")
    return terraform


def trust_installed_provider(directory: Path) -> dict[str, str]:
    """Variables for the commands after `init`. Otherwise each spends half its time on the checksum of the provider."""
    [provider] = directory.glob(".terraform/providers/*/hashicorp/aws/*/*")
    settings = directory / ".terraform/trusting.tfrc"
    settings.write_text(f'provider_installation {{\n  dev_overrides {{\n    "hashicorp/aws" = "{provider}"\n  }}\n}}\n')
    return {"TF_CLI_CONFIG_FILE": str(settings)}


def create_unmanaged_policy(aws: Any, **schedule: Any) -> Any:
    """A policy from before the stack: daily at 06:00, 14 kept. `schedule` has other fields for its schedule."""
    trust = {"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"Service": "dlm.amazonaws.com"}}
    document = json.dumps({"Version": "2012-10-17", "Statement": [trust]})
    role = aws.boto("iam").create_role(RoleName="dlm-lifecycle-role", AssumeRolePolicyDocument=document)
    aws.advance(seconds=aws.role_assumable_after_seconds)
    daily = {
        "Name": "Daily 2 week etcd snapshots",
        "CopyTags": True,
        "TagsToAdd": [{"Key": "SnapshotCreator", "Value": "DLM"}],
        "CreateRule": {"Interval": 24, "IntervalUnit": "HOURS", "Times": ["06:00"]},
        "RetainRule": {"Count": 14},
    }
    created = aws.boto("dlm").create_lifecycle_policy(
        ExecutionRoleArn=role["Role"]["Arn"],
        Description="etcd data lifecycle policy",
        State="ENABLED",
        PolicyDetails={
            "ResourceTypes": ["VOLUME"],
            "TargetTags": [{"Key": "k8s.io/role/master", "Value": "1"}],
            "Schedules": [daily | schedule],
        },
    )
    return aws.policies[created["PolicyId"]]
