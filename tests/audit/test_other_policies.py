"""Snapshots count if a restore finds them, whichever DLM policy takes them."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import damaged, put_on, sound_image
from harness.restore_helpers import calls_of
from harness.stack import STORE, Stack, at_time, down, report

pytestmark = pytest.mark.slow

NAME, DEV = "k8s.mycompany.tld", "dev.mycompany.tld"


def own_policy(aws, cluster, copies_tags=True, **more):
    schedule = {"Name": "Nightly", "CopyTags": copies_tags, "RetainRule": {"Count": 7}, **more}
    schedule["CreateRule"] = {"Interval": 24, "IntervalUnit": "HOURS", "Times": ["02:00"]}
    details = {"ResourceTypes": ["VOLUME"], "TargetTags": [{"Key": "KubernetesCluster", "Value": cluster}]}
    trust = {"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"Service": "dlm.amazonaws.com"}}
    document = json.dumps({"Version": "2012-10-17", "Statement": [trust]})
    role = aws.boto("iam").create_role(RoleName=cluster, AssumeRolePolicyDocument=document)
    aws.advance(seconds=aws.role_assumable_after_seconds)
    return aws.boto("dlm").create_lifecycle_policy(
        ExecutionRoleArn=role["Role"]["Arn"],
        Description="Our own",
        State="ENABLED",
        PolicyDetails=details | {"Schedules": [schedule]},
    )["PolicyId"]


def mornings(aws, stack, days):
    sent = []
    for _ in range(days):
        at_time(aws, "07:25")
        sent += stack.run(minutes=30)
    return sent


def beside(aws, names):
    """The stack is deployed when the clusters and their policies exist."""
    clusters = [aws.cluster(name, control_plane_nodes=1) for name in names]
    policies = [own_policy(aws, name) for name in names]
    for cluster in clusters:
        cluster.write_control_files(STORE.removeprefix("s3://"))
    stack = Stack(aws)
    stack.working += clusters
    return stack, policies


def test_one_policy_for_each_cluster_is_one_warning(aws):
    stack, policies = beside(aws, [NAME, DEV])
    mornings(aws, stack, 2)
    [finding] = [one for one in stack.audits[-1]["findings"] if one["kind"].startswith(("policy", "snapshot", "vol"))]
    assert (finding["kind"], finding["severity"]) == ("policy_unmanaged", "warning")
    assert all(id in finding["message"] for id in policies)


def test_the_report_counts_the_runs_of_the_policy_of_the_team(aws):
    stack, _ = beside(aws, [NAME])
    mornings(aws, stack, 3)
    assert "Daily runs: 3 of 3" in report(aws, **{"from": "2026-11-23"})["text"]


@pytest.mark.parametrize("copies_tags", [True, False])
def test_a_cluster_that_only_another_policy_takes(aws, copies_tags):
    stack = Stack(aws, TARGET_TAGS=f"KubernetesCluster={NAME}")
    stack.add_cluster()
    stack.add_cluster(DEV)
    id = own_policy(aws, DEV, copies_tags)
    critical = [subject for subject in mornings(aws, stack, 3) if subject.startswith("CRITICAL")]
    assert bool(critical) != copies_tags
    if copies_tags:
        assert id in stack.text and stack.text.startswith("WARNING")
        assert {call.parameters["LockDuration"] for call in calls_of(aws, "LockSnapshot")} == {7}
        aws.policies[id].details["Schedules"][0]["CreateRule"] = {"CronExpression": "cron(0 2 1 1 ? *)"}
        # The next run is still made.
        assert [mornings(aws, stack, 2), mornings(aws, stack, 1)] == [[], [f"CRITICAL: snapshot missing for {DEV}"]]


def test_backups_by_hand_get_one_long_lock_until_there_is_a_loss(aws, tmp_path):
    stack = Stack(aws)
    cluster = stack.add_cluster(control_plane_nodes=3, etcd_clusters=("main",))
    put_on(aws, cluster, {"main/c": damaged(sound_image("main", "abc", "c"), tmp_path)})
    mornings(aws, stack, 2)
    aws.dlm_misses_runs = True

    def long_locks_after(days):
        for _ in range(days):
            aws.advance(hours=2)
            if cluster.members:
                assert aws.command("backup", NAME).returncode == 0
            mornings(aws, stack, 1)
        return sum(call.parameters["LockDuration"] == 90 for call in calls_of(aws, "LockSnapshot"))

    assert long_locks_after(4) == 1
    cluster.lose_volumes()
    assert long_locks_after(2) == 2


def test_without_its_record_the_weekly_report_only_comes_on_mondays(aws):
    stack = Stack(aws, WEEKLY_REPORT="true")
    stack.add_cluster()
    stack.run(minutes=15)
    down(aws, "dynamodb", "GetItem").parameters = {"Key": {"cluster": {"S": "/report/alerts"}}}
    for _ in range(3):
        aws.advance(days=1)
        aws.invoke("audit", SCHEDULED_EVENT)
    assert sum(message["subject"].startswith("Weekly") for message in aws.messages) == 1
