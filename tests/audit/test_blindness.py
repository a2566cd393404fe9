"""What the stack can't see becomes critical, and never hides what it still sees."""

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.images import put_on, replaced_image
from harness.invariants import run_commands
from harness.restore_helpers import apply, ask
from harness.stack import Stack, at_time, down
from harness.template import policies

NAME = "k8s.mycompany.tld"
AUDIT = ("audit",)
LOST = f"CRITICAL: etcd is down, volumes lost for {NAME}"


@pytest.fixture
def cluster(aws, stack):
    cluster = stack.add_cluster()
    at_time(aws, "08:00")
    assert stack.run(minutes=30) == []
    return cluster


def item(aws, key):
    return aws.boto("dynamodb").get_item(TableName="restores", Key={"cluster": {"S": key}}, ConsistentRead=True)["Item"]


def garble(aws, key):
    aws.boto("dynamodb").put_item(TableName="restores", Item=item(aws, key) | {"record": {"S": '{"entries": ['}})
    return item(aws, key)


def critical_until(aws, stack, hours, **options):
    """The audit runs twice at each end of these hours."""
    sent = stack.run(minutes=45, **options)
    aws.advance(hours=hours, minutes=-75)
    return [subject for subject in sent + stack.run(minutes=30, **options) if subject.startswith("CRITICAL")]


@pytest.mark.parametrize(
    ("call", "title"),
    cases(
        [(("s3", "ListObjectsV2"), f"state store can't be read for {NAME}")],
        [(("dynamodb", "Scan"), "records can't be read")],
    ),
    ids=str,
)
def test_a_source_that_is_lacking_for_two_hours_is_critical(aws, stack, cluster, call, title):
    failure = down(aws, *call, "AccessDenied", 403)
    assert not [subject for subject in stack.run(minutes=45, only=AUDIT) if "CRITICAL" in subject]
    aws.advance(minutes=75)
    assert stack.run(minutes=30, only=AUDIT) == [f"CRITICAL: {title}"]
    failure.count = 0
    assert stack.run(minutes=45) == [f"RESOLVED: {title}"]


def test_a_disabled_schedule_is_critical_within_hours(aws, stack, cluster):
    assert critical_until(aws, stack, 3.5, only=AUDIT) == [f"CRITICAL: checks have stopped for {NAME}"]
    assert stack.run(minutes=45) == [f"RESOLVED: checks have stopped for {NAME}"]


def test_an_unreadable_record_accepts_no_emptied_cluster(aws, stack, cluster):
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(days=1)
    assert stack.run(minutes=30) == [f"CRITICAL: data may be lost for {NAME}"]
    aws.advance(days=9)
    garbled = garble(aws, f"{NAME}/accepted")
    assert not [subject for subject in stack.run(minutes=45) if "RESOLVED" in subject]
    assert item(aws, f"{NAME}/accepted") == garbled and stack.text.startswith("CRITICAL")
    aws.invoke("restore", ask(aws, cluster, "accept")["next_event"])
    stack.run(minutes=30)
    assert stack.text.startswith("OK")


def test_an_unreadable_record_only_stops_restores_that_nobody_has_read(aws, stack, cluster):
    garble(aws, f"{NAME}/accepted")
    cluster.lose_volumes()
    planned = aws.invoke("restore", {"cluster": NAME})
    assert planned["stage"] == "planned" and "can't be read" in planned["held_because"]
    assert aws.command("restore", NAME, "--yes").returncode == 1 and not cluster.volumes
    assert apply(aws, ask(aws, cluster, "plan"))["stage"] == "done"
    stack.run(minutes=30)
    assert stack.text.startswith("OK")


def test_a_restore_whose_record_becomes_unreadable_is_unfinished(aws, stack, cluster):
    planned = ask(aws, cluster, "plan")
    failure = down(aws, "ec2", "CreateVolume", "UnauthorizedOperation", 403)
    aws.invoke("restore", planned["next_event"])
    failure.count = 0
    garble(aws, NAME)
    assert stack.run(minutes=30) == [f"CRITICAL: restore unfinished for {NAME}"]
    run_commands(aws, stack.text, "aws dynamodb")
    assert ask(aws, cluster, "plan")["stage"] == "planned"


@pytest.mark.parametrize("keys", cases([[f"{NAME}/alerts"]], [[f"{NAME}/alerts", "/alerts"]]), ids=len)
def test_an_incident_whose_state_is_lost_gets_a_last_message(aws, stack, cluster, keys):
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [LOST]
    aws.restore({"cluster": NAME})
    aws.invoke("restore", SCHEDULED_EVENT)
    for key in keys:
        garble(aws, key)
    [subject] = [subject for subject in stack.run(hours=1) if "was restored" not in subject]
    assert subject.startswith("RESOLVED")


@pytest.mark.slow
def test_backups_of_kops_that_never_could_be_read_stay_a_warning(aws):
    stack = Stack(aws, HOURLY_RETAIN_COUNT="0")
    stack.add_cluster()
    denial = {"Effect": "Deny", "Action": "s3:GetObject", "Resource": "*etcd.backup.gz"}
    aws.allow("restore", [*policies("restore", aws.default_settings()), {"Statement": denial}])
    at_time(aws, "07:15")
    assert not [subject for subject in stack.run(hours=5) if "CRITICAL" in subject] and stack.text.startswith("WARN")
