"""Without a stack, people learn early and at once what their own credentials lack."""

import json
import re

import pytest

from harness.shell import blocks
from harness.stack import STORE

pytestmark = pytest.mark.slow

EBS = {
    "ebs:ListSnapshotBlocks",
    "ebs:GetSnapshotBlock",
    "ebs:StartSnapshot",
    "ebs:PutSnapshotBlock",
    "ebs:CompleteSnapshot",
}
# What the managed policies of kops's guide allow of the services that a restore calls.
OF_KOPS = ["ec2:*", "autoscaling:*", "s3:*"]


@pytest.fixture
def cluster(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    return cluster


def allow(aws, *actions):
    aws.allow("etcd-backup", [{"Statement": [{"Effect": "Allow", "Action": [*actions], "Resource": "*"}]}])


def run(aws, *arguments):
    return json.loads(aws.command(*arguments, "-o", "json", environment={"KOPS_STATE_STORE": STORE}).stdout)


@pytest.mark.parametrize("denied", ["ebs:GetSnapshotBlock", "ebs:StartSnapshot"])
def test_one_denial_names_all_actions_of_ebs_and_the_policy(aws, cluster, denied):
    aws.has_stack = False
    allow(aws, *OF_KOPS, *EBS - {denied})
    cluster.lose_volumes()
    problem = run(aws, "restore", cluster.name, "--yes", "--local")["problem"]
    assert "ec2:* doesn't include" in problem and {*re.findall(r"ebs:\w+", problem)} == EBS
    assert "etcd-backup explain security" in problem

    aws.allow("etcd-backup", [json.loads(*blocks("docs/guides/security.md", "Run without a stack", "json"))])
    assert run(aws, "restore", cluster.name, "--yes", "--local")["stage"] == "done"


def test_a_snapshot_that_may_not_be_read_names_them_too(aws, cluster):
    cluster.back_up()
    allow(aws, *OF_KOPS)
    refusal = run(aws, "restore", cluster.name, "--dry-run", "--local", "--state", "none")["errorMessage"]
    assert {*re.findall(r"ebs:\w+", refusal)} == EBS and "etcd-backup explain security" in refusal


@pytest.mark.parametrize("options", [[], ["--local"]])
def test_a_local_audit_asks_for_a_drill_until_there_is_one(aws, cluster, options):
    aws.has_stack = bool(options)
    [note] = run(aws, "audit", *options)["unchecked"]
    [drill] = re.findall("your own credentials. Only etcd-backup (drill.*) shows", note)
    assert run(aws, *drill.split(), cluster.name)["stage"] == "done"
    assert run(aws, "audit", *options)["unchecked"] == []


def test_a_reader_learns_that_the_verdict_is_not_that_of_the_stack(aws, cluster):
    allow(aws, "ec2:Describe*", "autoscaling:Describe*", "dlm:Get*", "s3:Get*", "s3:List*")
    local = run(aws, "audit", "--local")
    assert local["clusters"][0]["restorable"] is False and "your own credentials" in local["text"]
    allow(aws, "lambda:InvokeFunction")
    of_stack = run(aws, "audit")
    assert of_stack["clusters"][0]["restorable"] and "your own credentials" not in of_stack["text"]
