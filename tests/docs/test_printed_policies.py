"""The IAM policies in security.md only reach the volumes and snapshots of control planes and restores."""

import json

import pytest

from harness.emulated_aws.permissions import Need, read_policies
from harness.restore_helpers import small_cluster
from harness.shell import blocks
from harness.template import policies

SECTIONS = ["Run without a stack", "Permissions for prune"]
OF_CLUSTER = {"KubernetesCluster": "k8s", "kubernetes.io/cluster/k8s": "owned", "aws:dlm:lifecycle-policy-id": "p"}
ACTIONS = {
    "arn:aws:ec2:eu-west-2:123456789012:volume/vol-0123456789abcdef0": "ec2:CreateSnapshot ec2:CreateTags "
    "ec2:DeleteTags ec2:DeleteVolume",
    "arn:aws:ec2:eu-west-2::snapshot/snap-0123456789abcdef0": "ec2:CreateVolume ec2:CreateTags ec2:DeleteTags "
    "ec2:DeleteSnapshot ebs:ListSnapshotBlocks ebs:GetSnapshotBlock ebs:StartSnapshot ebs:PutSnapshotBlock",
    "arn:aws:ec2:eu-west-2:123456789012:instance/i-0123456789abcdef0": "ec2:TerminateInstances",
}


def printed(section):
    return json.loads(*blocks("docs/guides/security.md", section, "json"))


def allowed(documents, tags):
    """What may be done to resources with these tags, even in a request that has ours."""
    context = {f"aws:resourcetag/{key}".lower(): [value] for key, value in tags.items()}
    context |= {f"aws:requesttag/etcd-backup/{key}": ["r-1"] for key in ("restore", "unused")}
    permissions = read_policies(documents)
    needs = [Need(action, resource, context) for resource, actions in ACTIONS.items() for action in actions.split()]
    return {need.action for need in needs if permissions.allows(need)}


@pytest.mark.parametrize("section", SECTIONS)
def test_a_policy_reaches_nothing_else_denies_nothing_and_fits_into_iam(section):
    policy = printed(section)
    assert allowed([policy], {}) == allowed([policy], OF_CLUSTER | {"k8s.io/role/node": "1"}) == set()
    assert {statement["Effect"] for statement in policy["Statement"]} == {"Allow"}
    assert len(json.dumps(policy, separators=(",", ":"))) <= 6144


@pytest.mark.parametrize("whose", [*SECTIONS, "restore"])
def test_nobody_reads_the_blocks_of_a_root_snapshot(whose):
    documents = [printed(whose)] if whose in SECTIONS else policies(whose, {})
    of_root = OF_CLUSTER | {"k8s.io/role/master": "1", "k8s.io/role/control-plane": "1"}
    assert not allowed(documents, of_root) & {"ebs:GetSnapshotBlock", "ebs:ListSnapshotBlocks"}
    assert "ebs:GetSnapshotBlock" in allowed(documents, of_root | {"k8s.io/etcd/main": "a/a"})


@pytest.mark.slow
def test_the_policy_without_a_stack_is_enough_for_each_command(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events", "cilium"))
    aws.has_stack = False
    permissions = aws.allow("etcd-backup", [printed("Run without a stack")])
    for command in (["backup"], ["list"], ["drill"], ["restore", "--yes"], ["status"]):
        assert aws.command(command[0], cluster.name, *command[1:]).returncode == 0, command
    cluster.back_up()
    assert aws.command("restore", cluster.name, "--copy", typed=f"{cluster.name}\n").returncode == 0
    assert permissions.denied == []
