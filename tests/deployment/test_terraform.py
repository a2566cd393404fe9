"""Follows the migration guide, and the steps after a restore, with the real Terraform and its AWS provider."""

import copy
import re

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.restore_helpers import small_cluster
from harness.shell import blocks, run_bash
from harness.terraform import start_terraform

pytestmark = pytest.mark.slow


def test_a_migration_never_makes_terraform_change_anything(aws, tmp_path):
    terraform = start_terraform(aws, tmp_path)
    [policy] = aws.policies.values()
    before = copy.deepcopy(policy.details["Schedules"])

    # Right after its deployment, the stack invokes converge.
    assert aws.invoke("converge", SCHEDULED_EVENT)["outcome"] == "drifted"
    plan = aws.invoke("converge", {"action": "plan"})
    assert "retain_rule.count: 7 → 14" in plan["text"]
    assert "copies snapshots to eu-west-1" in plan["text"] and "gets the permissions boundary" in plan["text"]
    terraform("plan", "-detailed-exitcode")

    [hand_over] = blocks("docs/guides/migrate-from-terraform.md", "4. Hand over the resources")
    printed = run_bash(aws, f"cd {tmp_path}\n{hand_over}", typed="yes\n")
    assert "retain_rule.count: 7 → 14" in printed and [*aws.policies] == [policy.id]
    (tmp_path / "backup.tf").unlink()
    terraform("plan", "-detailed-exitcode")

    assert aws.invoke("converge", {"action": "plan"})["outcome"] == "unchanged"
    daily, weekly, hourly = policy.details["Schedules"]
    assert daily == {**before[0], "RetainRule": {"Count": 14}}
    assert weekly == before[1]


def test_terraform_keeps_a_restored_volume_if_the_warning_and_the_step_are_followed(aws, tmp_path):
    (tmp_path / "kops").mkdir()
    module = tmp_path / "kops/kubernetes.tf"
    module.touch()
    terraform = start_terraform(aws, tmp_path, 'module "k8s" { source = "./kops" }')
    module.write_text("""resource "aws_ebs_volume" "a-etcd-main-k8s-mycompany-tld" {
      availability_zone = "eu-west-2a"
      size              = 1
      type              = "gp3"
      encrypted         = false
      lifecycle { prevent_destroy = true }
    }
    """)
    cluster = small_cluster(aws)
    terraform("import", "module.k8s.aws_ebs_volume.a-etcd-main-k8s-mycompany-tld", cluster.volumes["main/a"])
    aws.encrypts_by_default = True
    answer = aws.plan_and_restore({"cluster": cluster.name})
    [warning] = answer["warnings"]
    assert "Terraform would destroy them" in warning
    _, commands, end = answer["next_steps"][1].splitlines()
    assert "module.NAME." in end and "Never apply" in end

    for command in re.findall("terraform ([^;]*)", commands):
        terraform(*command.replace("aws_ebs_volume.", "module.k8s.aws_ebs_volume.").split())
    with pytest.raises(AssertionError, match=r"encrypted += true -> false # forces replacement"):
        terraform("plan", "-no-color")
    module.write_text(module.read_text().replace("= false", "= true"))
    terraform("plan")
