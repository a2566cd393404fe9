"""Silence means something: the stack proves that its alerts arrive, and loses none to a short outage."""

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.emulated_aws.permissions import Need, read_policies
from harness.invariants import run_commands
from harness.restore_helpers import calls_of, small_cluster
from harness.stack import Stack, at_time, down
from harness.template import policies

NAME = "k8s.mycompany.tld"
WEEKLY = "Weekly report of the etcd backups"
THREE = "c0.mycompany.tld, c1.mycompany.tld, c2.mycompany.tld"
CHANGES = {"alert": "changes"}


def subscriptions(aws):
    return {one["Endpoint"]: one["SubscriptionArn"] for one in aws.boto("sns").list_subscriptions()["Subscriptions"]}


def unsubscribe(aws, address="team@mycompany.tld"):
    aws.boto("sns").unsubscribe(SubscriptionArn=subscriptions(aws)[address])


def subjects(aws):
    return [message["subject"].partition(f" in {aws.region}")[0] for message in aws.messages]


def converged_twice(aws):
    for _ in range(2):
        aws.invoke("converge", SCHEDULED_EVENT)
    return subjects(aws)


def channel_findings(aws):
    findings = aws.invoke("audit", {"alert": False})["findings"]
    return [finding["severity"] for finding in findings if finding["kind"] == "subscriber_missing"]


def test_mondays_report_has_the_week(aws):
    stack = Stack(aws, WEEKLY_REPORT="true", DRILL_INTERVAL_DAYS="7")
    cluster = stack.add_cluster()
    assert stack.run(hours=1) == []  # It is Sunday.
    cluster.lose_volumes()
    stack.run(minutes=30)
    restore_id = aws.restore({"cluster": NAME})["restore_id"]
    stack.run(minutes=45)
    at_time(aws, "07:20")
    assert stack.run(hours=1) == [f"{WEEKLY}: NOT good"]
    report = aws.messages[-1]["message"]
    for part in ("Now: OK", "Days: 1 bad, 6 with no record", "Checks: 1 passed", "Drills: 1 passed", "Snapshot lock: "):
        assert part in report, report
    assert "Incidents: volumes lost (from 2026-11-22" in report and f"Restores: {restore_id}" in report
    asked = aws.command("report", "--from", "2026-11-16", "--to", "2026-11-22").stdout
    assert all(line in report for line in asked.splitlines() if not line.startswith("Account "))
    aws.invoke("audit", SCHEDULED_EVENT)
    assert subjects(aws).count(f"{WEEKLY}: NOT good") == 1 and len(report) < 1300


def test_a_deleted_topic_is_critical_until_it_is_created_again(aws, stack):
    stack.add_cluster()
    aws.boto("sns").delete_topic(TopicArn=aws.default_settings()["ALERT_TOPIC_ARN"])
    run = aws.command("audit")
    assert run.returncode == 3 and "doesn't exist" in run.stdout
    run_commands(aws, run.stdout, "aws sns create-topic")
    assert "doesn't exist" not in aws.command("audit").stdout


@pytest.mark.parametrize("is_pending", cases([False], [True]))
def test_a_topic_without_a_confirmed_subscriber_is_critical_after_a_day(aws, stack, is_pending):
    stack.add_cluster()
    if is_pending:
        aws.unconfirmed_addresses = {"team@mycompany.tld"}
    else:
        unsubscribe(aws)
    aws.invoke("audit", CHANGES)
    assert channel_findings(aws) == ["warning"]
    aws.advance(hours=24)
    run = aws.command("audit")
    assert channel_findings(aws) == ["critical"] and run.returncode == 3 and "don't click it" in run.stdout


@pytest.mark.parametrize("is_own", [True, False])
def test_ok_needs_the_subscribers_of_the_stacks_own_topic(aws, stack, is_own):
    aws.settings |= {} if is_own else {"EXISTING_TOPIC_ARN": aws.default_settings()["ALERT_TOPIC_ARN"]}
    stack.add_cluster()
    down(aws, "sns", "ListSubscriptionsByTopic", "AuthorizationError", 403)
    assert stack.run(minutes=30) == []
    assert stack.text.startswith("OK") != is_own
    assert ("Whether the alerts arrive was not checked" in stack.text) == is_own


def test_for_an_existing_topic_only_a_failed_message_is_evidence(aws):
    stack = Stack(aws, EXISTING_TOPIC_ARN=aws.default_settings()["ALERT_TOPIC_ARN"])
    stack.add_cluster()
    unsubscribe(aws)
    stack.run(minutes=15)
    aws.advance(hours=25)
    assert channel_findings(aws) == []
    aws.settings["WEEKLY_REPORT"] = "true"
    failure = down(aws, "sns", "Publish", "AuthorizationError", 403)
    with pytest.raises(Exception, match="AuthorizationError"):
        aws.invoke("audit", SCHEDULED_EVENT)
    assert channel_findings(aws) == ["critical"]
    failure.count = 0
    assert stack.run(minutes=30) == ["Alerts arrive again"] and channel_findings(aws) == []


def test_converge_subscribes_again_and_only_ends_its_own_subscription(aws):
    Stack(aws, ALERT_EMAIL="team@mycompany.tld")
    aws.boto("sns").subscribe(TopicArn=aws.default_settings()["ALERT_TOPIC_ARN"], Protocol="email", Endpoint="a@b.tld")
    for hours, is_gone, asked in [(1, False, 0), (1, True, 1), (1, True, 1), (46, False, 1), (1, False, 2)]:
        if is_gone:
            unsubscribe(aws)
        aws.advance(hours=hours)
        aws.invoke("converge", SCHEDULED_EVENT)
        assert len(calls_of(aws, "Subscribe")) == asked
    for address, expected in [("a@b.tld", {"a@b.tld"}), ("c@d.tld", {"a@b.tld", "c@d.tld"}), ("", {"a@b.tld"})]:
        aws.invoke("converge", SCHEDULED_EVENT, settings={"ALERT_EMAIL": address})
        assert subscriptions(aws).keys() == expected


def test_converge_asks_a_pending_address_again_when_its_link_has_expired(aws):
    aws.unconfirmed_addresses = {"team@mycompany.tld"}
    Stack(aws, ALERT_EMAIL="team@mycompany.tld")
    for hours, asked in [(47, 0), (1, 1), (1, 1), (46, 1), (1, 2)]:
        aws.advance(hours=hours)
        aws.invoke("converge", SCHEDULED_EVENT)
        assert len(calls_of(aws, "Subscribe")) == asked
    aws.unconfirmed_addresses = set()
    aws.advance(days=3)
    aws.invoke("converge", SCHEDULED_EVENT)
    assert len(calls_of(aws, "Subscribe")) == 2


def test_converge_may_only_subscribe_that_address_to_its_own_topic():
    permissions = read_policies(policies("converge", {"ALERT_EMAIL": "a@b.tld", "ALERT_TOPIC_ARN": "own"}))
    for topic, address, expected in [("own", "a@b.tld", True), ("own", "c@d.tld", False), ("other", "a@b.tld", False)]:
        need = Need("sns:Subscribe", topic, {"sns:protocol": ["email"], "sns:endpoint": [address]})
        assert permissions.allows(need) == expected


@pytest.mark.parametrize("hangs", cases([False], [True]))
def test_the_messages_of_a_restore_arrive_later_and_do_not_hold_it_up(aws, hangs):
    small_cluster(aws)
    failure, began_at = down(aws, "sns", "Publish"), aws.now
    failure.hangs = hangs
    assert aws.command("restore", NAME, "--yes").returncode == 0 and (aws.now - began_at).seconds < 120
    aws.advance(minutes=15)
    assert channel_findings(aws) == ["critical"]
    failure.count = 0
    for _ in range(2):
        aws.invoke("restore", SCHEDULED_EVENT)
    assert subjects(aws) == [f"The restore of {NAME} has begun", f"The restore of {NAME} is done"]
    assert "could not be sent then" in aws.messages[0]["message"] and channel_findings(aws) == []


def test_a_message_of_converge_arrives_later(aws, stack):
    aws.boto("dlm").update_lifecycle_policy(PolicyId=next(iter(aws.policies)), State="DISABLED")
    failure = down(aws, "sns", "Publish")
    with pytest.raises(Exception, match="sns:Publish"):
        aws.invoke("converge", SCHEDULED_EVENT)
    failure.count = 0
    assert converged_twice(aws) == ["WARNING: etcd backup settings were changed"]


@pytest.mark.parametrize(
    "settings",
    cases(
        [{"RETAIN_COUNT": "20"}],
        [{"START_TIME": "03:00"}, {"TAGS_TO_ADD": "a=b"}, {"HOURLY_RETAIN_COUNT": "48"}, {"ROLE_NAME": "new"}],
    ),
    ids=str,
)
@pytest.mark.parametrize("is_also_edited", [False, True])
def test_a_new_parameter_is_no_drift(aws, stack, settings, is_also_edited):
    if is_also_edited:
        aws.boto("dlm").update_lifecycle_policy(PolicyId=next(iter(aws.policies)), State="DISABLED")
    aws.settings |= settings
    plain, warning = "New parameters of the etcd backups were applied", "WARNING: etcd backup settings were changed"
    assert converged_twice(aws) == [warning if is_also_edited else plain]


@pytest.mark.parametrize(("number", "fits"), [(48, True), (49, False)])
def test_a_volume_whose_snapshots_would_have_too_many_tags(aws, stack, number, fits):
    volume = stack.add_cluster().volumes["main/a"]
    tags = aws.ec2.tags[volume]
    tags |= {f"tag-{index}": "x" for index in range(number - len(tags))}
    assert ("would need 51 tags" not in aws.command("audit").stdout) == fits
    aws.advance(hours=24)
    assert any(snapshot.volume_id == volume for snapshot in aws.ec2.snapshots.values()) == fits


def test_a_root_volume_with_too_many_tags(aws, stack):
    [node] = stack.add_cluster().control_plane_nodes
    root = aws.ec2.get_instance(node).block_device_mapping["/dev/xvda"].volume_id
    aws.ec2.tags[root] |= {f"tag-{index}": "x" for index in range(50 - len(aws.ec2.tags[root]))}
    assert "would need 52 tags" in aws.command("audit").stdout
