"""A dead DLM is reported whatever happens to the policy, and only evidence ends a finding."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.lambda_runtime import ROOT
from harness.offers import send_offered
from harness.restore_helpers import calls_of
from harness.stack import STORE, Stack, at_time, delete_policy, metric

NAME = "k8s.mycompany.tld"
PAGE, RESOLVED = f"CRITICAL: snapshot missing for {NAME}", f"RESOLVED: snapshot missing for {NAME}"
LOST = f"CRITICAL: etcd is down, volumes lost for {NAME}"


def running(aws, **settings):
    """It is 09:00, and DLM has worked for two days."""
    stack = Stack(aws, **settings)
    cluster = stack.add_cluster()
    aws.advance(days=2, hours=1)
    assert stack.run(minutes=30) == []
    return stack, cluster


def paged(aws, **settings):
    """It is 08:00 after the run that DLM has missed."""
    stack, cluster = running(aws, **settings)
    aws.dlm_misses_runs = True
    at_time(aws, "07:20")
    assert stack.run(minutes=30) == [PAGE]
    aws.advance(minutes=20)
    return stack, cluster


def pages(subjects):
    return [subject for subject in subjects if not subject.startswith("WARNING") and "restore" not in subject.lower()]


def test_a_backup_by_hand_resolves_nothing(aws):
    stack, _ = paged(aws)
    alert = aws.messages[-1]["message"]
    assert "DLM has stopped" in alert and "CloudTrail" in alert
    send_offered(aws, alert, "backup")
    assert stack.run(hours=1) == [] and "only has a snapshot by hand" in stack.text
    at_time(aws, "07:20")
    assert stack.run(minutes=30) == []
    aws.dlm_misses_runs = False
    aws.advance(minutes=20)
    assert pages(stack.run(hours=1)) == [RESOLVED]


def test_a_second_loss_right_after_a_restore_without_the_stack_is_news(aws):
    stack, cluster = running(aws)
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [LOST]
    aws.advance(minutes=1)
    assert aws.command("restore", NAME, "--local", "--state", STORE, "--yes").returncode == 0
    aws.advance(minutes=5)
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [LOST] and metric(aws, "NewFindingsCritical")[-1] == 1
    assert stack.run(minutes=45) == []


def test_hourly_snapshots_that_stop_are_a_warning_after_three_runs(aws):
    stack, _ = running(aws)
    aws.dlm_misses_runs = True
    at_time(aws, "12:35")
    assert stack.run(minutes=30) == []
    assert stack.run(minutes=15) == [f"WARNING: snapshots have stopped for {NAME}"]
    at_time(aws, "17:00")
    aws.settings["RETAIN_COUNT"] = "20"
    aws.invoke("converge", SCHEDULED_EVENT)
    assert stack.run(minutes=30) == [] and stack.text.startswith("WARNING: snapshots have stopped")


@pytest.mark.parametrize("is_late", cases([True], [False]))
def test_the_lock_gives_dlm_as_much_time_as_the_audit(aws, is_late):
    stack, _ = running(aws, HOURLY_RETAIN_COUNT="0")
    aws.dlm_delay_seconds, aws.dlm_misses_runs = (70 * 60, 70 * 60), not is_late
    aws.invoke("converge", SCHEDULED_EVENT)
    aws.advance(days=1)
    at_time(aws, "06:50")
    aws.calls.clear()
    stack.run(minutes=45, only=("restore",))
    locks = [
        call for call in calls_of(aws, "LockSnapshot") if call.at.minute >= 30 or call.parameters["LockDuration"] > 7
    ]
    assert [call.parameters["LockDuration"] for call in locks] == [7 if is_late else 90]


@pytest.mark.parametrize("incident", cases(["dead-dlm"], ["new-policy", "lost-member"]))
def test_an_update_from_format_1_repeats_no_alert_and_resolves_once(aws, incident):
    """Version 0.3.0 has stored these records after the same steps."""
    stack = Stack(aws)
    cluster = stack.add_cluster(control_plane_nodes=3)
    aws.advance(days=2, hours=12)
    aws.dlm_misses_runs = incident != "lost-member"
    at_time(aws, "08:30")
    if incident == "new-policy":
        delete_policy(aws)
        aws.invoke("converge", SCHEDULED_EVENT)
    elif incident == "lost-member":
        cluster.lose_volumes("events/b")
    stack.run(minutes=30, only=("restore",))
    record = json.loads((ROOT / "tests/fixtures/alerts-format-1.json").read_text())[incident]
    item = {"cluster": {"S": "/alerts"}, "version": {"S": "1"}, "record": {"S": json.dumps(record)}}
    aws.boto("dynamodb").put_item(TableName="restores", Item=item)

    assert stack.run(hours=1) == []
    stored = aws.boto("dynamodb").get_item(TableName="restores", Key={"cluster": {"S": "/alerts"}}, ConsistentRead=True)
    assert json.loads(stored["Item"]["record"]["S"])["format"] == 3
    aws.dlm_misses_runs = False
    if incident == "lost-member":
        node = cluster.attached()["main/b"]
        cluster.update_by_kops()
        aws.boto("ec2").terminate_instances(InstanceIds=[node])
    assert [subject.partition(":")[0] for subject in pages(stack.run(hours=2))] == ["RESOLVED"]
