"""The audit reports each deletion of a promised snapshot, whatever has happened to the policy or the volumes since."""

import json
import re
from collections import Counter
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.emulated_aws import aws as emulation
from harness.emulated_aws.ec2 import is_locked
from harness.invariants import run_commands
from harness.restore_helpers import calls_of
from harness.stack import Stack, at_time, metric, snapshots_of_dlm

NAME = "k8s.mycompany.tld"
WARNING = f"WARNING: retention wrong for {NAME}"


def running(aws, days=5, nodes=1, **settings):
    """It is 09:00, and the audit has seen the snapshots of some days."""
    stack = Stack(aws, **settings)
    cluster = stack.add_cluster(control_plane_nodes=nodes)
    assert stack.run(minutes=15) == []
    aws.advance(days=days)
    at_time(aws, "08:30")
    assert stack.run(minutes=30) == []
    return stack, cluster


def delete(aws, snapshots):
    assert snapshots
    for snapshot in snapshots:
        aws.boto("ec2").delete_snapshot(SnapshotId=snapshot.id)


def of_days(aws, *numbers):
    """The daily snapshots of these days. The oldest is 0."""
    daily = snapshots_of_dlm(aws, "Daily")
    days = sorted({one.start_time.date() for one in daily})
    return [one for one in daily if days.index(one.start_time.date()) in numbers]


@pytest.mark.slow
def test_the_snapshots_of_lost_volumes_are_promised(aws):
    stack, cluster = running(aws, SNAPSHOT_LOCK="none")
    lost = {*cluster.volumes.values()}
    cluster.lose_volumes()
    assert aws.restore({"cluster": NAME})["stage"] == "done"
    aws.advance(days=2)
    assert stack.run(minutes=30) == []
    assert aws.command("prune", NAME, "--yes").returncode == 0 and stack.run(minutes=30) == []
    delete(aws, [one for one in snapshots_of_dlm(aws, "Daily") if one.volume_id in lost])
    assert stack.run(minutes=30) == [f"CRITICAL: retention wrong for {NAME}"]


def test_losing_most_snapshots_is_critical_until_the_next_daily_run(aws):
    stack, _ = running(aws)
    at_time(aws, "09:05")
    old = [one for one in snapshots_of_dlm(aws) if one.start_time < aws.now - timedelta(hours=2)]
    delete(aws, [one for one in old if not is_locked(aws, one)])
    assert stack.run(minutes=30) == [f"CRITICAL: retention wrong for {NAME}"]
    assert metric(aws, "NewFindingsCritical")[-1] == 1
    assert stack.run(minutes=30) == []
    aws.advance(hours=12)
    at_time(aws, "06:00")
    assert stack.run(hours=2) == [f"RESOLVED: retention wrong for {NAME}"]
    assert stack.text.startswith("WARNING")


def test_a_missed_run_is_reported_once(aws):
    stack, _ = running(aws)
    at_time(aws, "05:55")
    aws.dlm_misses_runs = True
    aws.advance(minutes=20)
    aws.dlm_misses_runs = False
    assert stack.run(hours=2) == [WARNING]
    at_time(aws, "07:30")
    assert stack.run(minutes=45) == [] and " 6/7 " in stack.text
    assert aws.command("audit").stdout.startswith("WARNING")
    assert aws.invoke("audit", {"widgetContext": {}}).count("UTC: snapshot missing") == 2


def test_an_absence_is_confirmed_by_id(aws, monkeypatch):
    stack, _ = running(aws, days=3)
    unlisted, describe = of_days(aws, 0)[0].id, emulation.OPERATIONS["ec2:DescribeSnapshots"]

    def incomplete(aws, call):
        answer = describe(aws, call)
        listed = [one for one in answer["Snapshots"] if one["SnapshotId"] != unlisted]
        return answer if unlisted in str(call.parameters) else answer | {"Snapshots": listed}

    monkeypatch.setitem(emulation.OPERATIONS, "ec2:DescribeSnapshots", incomplete)
    assert stack.run(minutes=30, only=("audit",)) == [] and stack.text.startswith("OK")
    aws.fail("ec2", "DescribeSnapshots", nth=2, code="UnauthorizedOperation", status=403)
    assert stack.run(minutes=15, only=("audit",)) == [] and "Deletions were not checked" in stack.text


@pytest.mark.parametrize(
    ("key", "value", "is_lost"),
    cases(
        [("k8s.io/etcd/main", "b/a,b", False)],
        [("k8s.io/etcd/main", None, True), ("k8s.io/etcd/main", None, False), ("KubernetesCluster", "other", True)],
    ),
)
def test_a_snapshot_that_no_longer_counts_for_its_member_is_reported(aws, key, value, is_lost):
    stack, cluster = running(aws, days=3)
    [snapshot] = [one for one in of_days(aws, 0) if one.volume_id == cluster.volumes["main/a"]]
    if is_lost:
        assert aws.plan_and_restore({"cluster": NAME})["stage"] == "done"
    tags = aws.ec2.tags[snapshot.id]
    right = dict(tags)
    tags.update({key: value}) if value else tags.pop(key)
    assert stack.run(minutes=30) == [f"WARNING: snapshot tag wrong for {NAME}"]
    run_commands(aws, aws.messages[-1]["message"])
    assert aws.ec2.tags[snapshot.id] == right
    assert stack.run(minutes=15) == [] and stack.text.startswith("OK")


@pytest.mark.slow
def test_prune_keeps_what_is_promised_although_somebody_has_lowered_the_count(aws):
    stack, cluster = running(aws, SNAPSHOT_LOCK="none", HOURLY_RETAIN_COUNT="0")
    assert aws.plan_and_restore({"cluster": NAME})["stage"] == "done"
    cluster.back_up()
    [policy] = aws.policies.values()
    policy.details["Schedules"][0]["RetainRule"]["Count"] = 2
    assert aws.command("prune", NAME, "--yes").returncode == 0
    assert stack.run(minutes=30, only=("audit",)) == []
    assert aws.command("prune", NAME, "--yes", "--older-than", "3d").returncode == 0
    assert stack.run(minutes=30, only=("audit",))[0].endswith(f"retention wrong for {NAME}")


def test_the_audit_writes_a_record_for_each_cluster_and_only_if_it_has_changed(aws):
    stack, _ = running(aws, days=1)
    stack.add_cluster("other.mycompany.tld")
    aws.calls.clear()
    for _ in range(2):
        aws.invoke("audit", {"alert": "changes"})
    assert [call.parameters["Item"]["cluster"]["S"] for call in calls_of(aws, "PutItem")] == [
        "other.mycompany.tld/alerts",
        "/alerts",
        "other.mycompany.tld",  # in the journal
        "/alerts",
    ]


@pytest.mark.slow
def test_a_dead_dlm_is_one_alert_and_one_resolved_although_one_item_could_not_hold_all_clusters(aws):
    stack = Stack(aws, STATE_STORE="none", HOURLY_RETAIN_COUNT="0")
    for number in range(12):
        aws.cluster(f"k{number}.mycompany.tld", control_plane_nodes=1)
    aws.dlm_misses_runs = True
    at_time(aws, "07:10")
    aws.invoke("audit", {"alert": "changes"})
    assert stack.run(minutes=30, only=("audit",)) + stack.run(minutes=15, only=("audit",)) == [
        "CRITICAL: snapshot missing for k0.mycompany.tld, k1.mycompany.tld and 10 more"
    ]
    items = aws.boto("dynamodb").scan(TableName="restores")["Items"]
    items = [item for item in items if item["cluster"]["S"].endswith("/alerts")]
    # The account's item only has the name of each cluster.
    assert len(items) == 13 and all(max(Counter(re.findall(r"k\d+\.", json.dumps(it))).values()) == 1 for it in items)
    aws.dlm_misses_runs = False
    at_time(aws, "07:00")
    aws.invoke("restore", SCHEDULED_EVENT)
    assert [subject for subject in stack.run(minutes=45) if "snapshot missing" in subject] == [
        "RESOLVED: snapshot missing for k0.mycompany.tld, k1.mycompany.tld and 10 more"
    ]
