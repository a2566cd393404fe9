"""Accounts in which Velero has given the cluster's tags to far more snapshots than EC2 can return in one call."""

from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.restore_helpers import ask, calls_of, plan, refusal, small_cluster

pytestmark = pytest.mark.slow

PAGE = 20


@pytest.fixture
def cluster(aws):
    """A small model of such an account. No call may return more than a page."""
    aws.invoke("converge", {})
    cluster = small_cluster(aws)
    cluster.back_up_by_velero(snapshots=3 * PAGE, volumes=3 * PAGE)
    aws.page_size = PAGE
    yield cluster
    assert [call.parameters for call in aws.calls if call.listed > PAGE] == []


def test_no_function_or_command_receives_the_snapshots_of_pods(aws, cluster):
    aws.invoke("converge", {})
    aws.invoke("restore", SCHEDULED_EVENT, settings={"DRILL_INTERVAL_DAYS": "7"})
    assert aws.invoke("audit", {})["clusters"][0]["restorable"]
    assert aws.invoke("restore", {"action": "list"})["clusters"] == [cluster.name]
    for command in ("list", "get", "backup"):
        assert aws.command(command, cluster.name).returncode == 0
    done = aws.plan_and_restore({"cluster": cluster.name})
    assert done["stage"] == "done"
    assert plan(aws, cluster, backup=done["restore_id"])["stage"] == "planned"
    assert max(call.listed for call in calls_of(aws, "DescribeSnapshots")) <= len(aws.ec2.snapshots)


def test_a_copy_with_only_the_tag_of_its_cluster_is_searched_for_in_pages(aws, cluster):
    [original] = aws.ec2.snapshots
    tags = [{"ResourceType": "snapshot", "Tags": [{"Key": "KubernetesCluster", "Value": cluster.name}]}]
    copy = aws.boto("ec2").copy_snapshot(SourceRegion=aws.region, SourceSnapshotId=original, TagSpecifications=tags)
    aws.boto("ec2").delete_snapshot(SnapshotId=original)
    for text in (refusal(plan, aws, cluster).message, ask(aws, cluster, "list")["text"]):
        assert copy["SnapshotId"] in text and "snap-f000000000" not in text


def test_a_plan_takes_no_longer_because_of_the_snapshots_of_pods(aws):
    """At this speed, EC2 would need longer for them than a call may take."""
    cluster = small_cluster(aws)
    cluster.back_up_by_velero(snapshots=500, volumes=1)
    aws.listed_item_seconds = 0.05
    began = aws.now
    plan(aws, cluster)
    assert aws.now - began < timedelta(seconds=10)


def test_a_plan_receives_no_volume_of_another_cluster(aws):
    cluster = small_cluster(aws)

    def received():
        aws.calls.clear()
        aws.invoke("restore", {"cluster": cluster.name, "action": "plan"})
        return max(call.listed for call in calls_of(aws, "DescribeVolumes"))

    alone = received()
    for number in range(alone + 1):
        small_cluster(aws, name=f"k{number}.mycompany.tld")
    assert received() == alone
