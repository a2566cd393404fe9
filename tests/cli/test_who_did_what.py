"""What the team and its auditor can see: who has restored or agreed, restores without the stack, and drills."""

import json
import re

import pytest

from harness import template
from harness.aws import SCHEDULED_EVENT
from harness.images import database_in, sound_image
from harness.invariants import event_to_apply, invoke_offered, volumes_of
from harness.restore_helpers import ask, calls_of, plan, refusal
from harness.shell import blocks

pytestmark = pytest.mark.usefixtures("restore_rules")

NAME = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
ARN = "arn:aws:sts::123456789012:assumed-role/etcd-backup-role/etcd-backup"
REPORTED = f"{ARN} (as reported by the caller)"
WITHOUT_THE_STACK = f"A restore of {NAME} was made without the stack"
REPLACED = "A later restore has replaced its volumes"
WHO_DID_WHAT, DRILLS = blocks("docs/guides/security.md", "For auditors", "text")


@pytest.fixture
def cluster(aws):
    aws.settings |= {"AWS_LAMBDA_LOG_FORMAT": "JSON", "DRILL_INTERVAL_DAYS": "0"}
    return create(aws, control_plane_nodes=1)


def create(aws, **options):
    aws.snapshot_pending_seconds = aws.terminating_seconds = aws.launching_seconds = 4
    aws.first_backup_seconds = (4, 4)
    cluster = aws.cluster(NAME, etcd_clusters=("main",), **options)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.write_spec(STORE)
    aws.advance(minutes=12)
    return cluster


def run(aws, line):
    done = aws.command(*line.split(), "-o", "json", environment={"KOPS_STATE_STORE": STORE})
    assert done.returncode == 0, done
    return json.loads(done.stdout)


def query(aws, text, function):
    """Runs a query of Logs Insights on the log of a function. Each row has the fields that exist."""
    condition, display = text.split("|")
    [field], values = re.findall("`(.*?)`", condition), re.findall('"(.*?)"', condition)
    rows = []
    for line in map(json.loads, re.findall("^{.*", aws.logs(function), re.MULTILINE)):
        flat = {f"{outer}.{name}": value for outer in ("fields", "span") for name, value in line.get(outer, {}).items()}
        if flat.get(field) in values:
            assert any("requestId" in span for span in line["spans"])
            rows.append({name.partition(".")[2]: flat[name] for name in re.findall("`(.*?)`", display) if name in flat})
    return rows


def test_messages_and_the_status_say_who_has_restored(aws, cluster):
    assert run(aws, f"restore {NAME} --yes")["started_by"] == ARN
    assert [REPORTED in message["message"] for message in aws.messages] == [True, True]
    assert f"Begun by  {REPORTED}" in ask(aws, cluster, "status")["text"]


def test_the_log_says_who_has_begun_and_who_has_cancelled_a_restore(aws, cluster):
    event = event_to_apply(plan(aws, cluster))
    aws.fail("ec2", "CreateVolume", count=3, code="VolumeLimitExceeded", status=400)
    assert aws.invoke("restore", event | {"caller": {"arn": "arn:other"}})["problem"]
    cancelled = run(aws, f"cancel {NAME}")
    assert (cancelled["started_by"], cancelled["cancelled_by"]) == ("arn:other", ARN)
    assert f"Ended by  {REPORTED}" in aws.messages[-1]["message"]
    about = {"cluster": NAME}
    assert query(aws, WHO_DID_WHAT, "restore") == [
        about | {"action": "restore", "reported_caller": "arn:other", "restore": event["restore_id"]},
        about | {"action": "cancel", "reported_caller": ARN},
    ]


def test_a_restore_does_not_need_sts(aws, cluster):
    aws.fail("sts", "GetCallerIdentity", count=99, code="ServiceUnavailable", status=503)
    done = run(aws, f"restore {NAME} --yes")
    assert done["stage"] == "done" and "started_by" not in done and "Begun by" not in done["text"]


@pytest.mark.parametrize("arn", ["alice", "arn:a\n  kubectl delete ns shop", "arn:a (verified)", "arn:" + "a" * 3000])
def test_only_an_arn_is_accepted_as_the_caller(aws, arn):
    error = refusal(aws.invoke, "restore", {"cluster": NAME, "caller": {"arn": arn}})
    assert error.type == "InvalidEvent" and "expected the ARN" in error.message


def test_the_topic_and_the_log_say_who_has_agreed_to_a_lower_retention(aws, cluster):
    aws.invoke("converge", {})
    aws.settings["RETAIN_COUNT"] = "20"
    run(aws, "converge --yes")
    assert not aws.messages, "that needs no consent"
    aws.settings["RETAIN_COUNT"] = "7"
    run(aws, "converge --yes")
    [message], [row] = aws.messages, query(aws, WHO_DID_WHAT, "converge")
    assert row["reported_caller"] == ARN and {"20", "7"} <= {*re.findall(r"\d+", row["agreed"])}
    assert f"{REPORTED} has agreed to this:" in message["message"] and row["agreed"] in message["message"]


def test_the_log_has_a_year_of_drills(aws, cluster):
    assert template.properties("Logs")["RetentionInDays"] == 400
    passed = ask(aws, cluster, "drill")
    aws.fail("ec2", "CreateVolume", count=3, code="VolumeLimitExceeded", status=400)
    failed = ask(aws, cluster, "drill")
    about = {"cluster": NAME, "backup": passed["backup"]["id"]}
    assert query(aws, DRILLS, "restore") == [
        about | {"drill": passed["restore_id"], "passed": True, "seconds": passed["seconds"]},
        about | {"drill": failed["restore_id"], "passed": False, "problem": failed["problem"]},
    ]


def announcements(aws):
    """Runs the schedule of restore twice. Returns the messages so far about restores without the stack."""
    for _ in range(2):
        aws.advance(minutes=1)
        aws.invoke("restore", SCHEDULED_EVENT)
    return [message["message"] for message in aws.messages if message["subject"] == WITHOUT_THE_STACK]


@pytest.mark.parametrize(("option", "is_lost"), [("--file", False), ("--local", True)])
def test_the_topic_and_the_status_show_a_restore_without_the_stack(aws, cluster, tmp_path, option, is_lost):
    earlier = aws.plan_and_restore({"cluster": NAME})
    status = ask(aws, cluster, "status")["text"]
    assert "etcd was healthy then" in status and REPLACED not in status
    assert announcements(aws) == []

    if is_lost:
        cluster.lose_volumes()
        assert REPLACED not in ask(aws, cluster, "status")["text"]
    (tmp_path / "etcd.db").write_bytes(database_in(sound_image("main", "a", "a")))
    planned = run(aws, f"restore {NAME} --dry-run {option} {tmp_path / 'etcd.db' if option == '--file' else ''}")
    later = run(aws, f"restore {NAME} --id {planned['restore_id']} --local --yes")
    assert later["started_by"] == ARN
    aws.fail("sns", "Publish", code="AuthorizationError", status=403)
    [message] = announcements(aws)
    assert f"AttributeValue={volumes_of(later)['main/a']}" in message and announcements(aws) == [message]

    status = run(aws, f"status {NAME}")
    assert status["restore_id"] == earlier["restore_id"] and REPLACED in status["text"]
    assert volumes_of(earlier)["main/a"] not in status["text"] and not status["next_steps"]

    # The tags of the replaced volumes show it, too.
    cluster.lose_volumes()
    assert (REPLACED in ask(aws, cluster, "status")["text"]) == (not is_lost)


def test_the_status_offers_no_import_of_replaced_volumes_but_a_plan_after_a_loss(aws, cluster):
    earlier = aws.plan_and_restore({"cluster": NAME})
    assert "terraform import" in ask(aws, cluster, "status")["text"]
    aws.launching_seconds = 200
    id = run(aws, f"restore {NAME} --dry-run --local")["restore_id"]
    later = aws.command_in_background("restore", NAME, "--id", id, "--local", "--state", STORE, "--yes")
    aws.wait(until=lambda: cluster.volumes not in ({}, volumes_of(earlier)))
    status = run(aws, f"status {NAME}")
    assert not cluster.attached() and REPLACED in status["text"] and status["next_steps"] == []
    assert later.result().returncode == 0

    cluster.lose_volumes()
    status = run(aws, f"status {NAME}")
    [step] = status["next_steps"]
    assert REPLACED in status["text"] and invoke_offered(aws, step)["stage"] == "planned"


def test_whoever_forgets_local_is_told_where_the_restore_is(aws, cluster):
    id = run(aws, f"restore {NAME} --yes --local")["restore_id"]
    for command in ("status", "restore"):
        error = json.loads(aws.command(command, NAME, "--id", id, "-o", "json").stdout)
        assert error["errorType"] == "RestoreNotFound" and error["errorMessage"].startswith(
            f"{NAME} has no restore or plan {id} here. One with --local or --file is only found with --local, on its "
            "computer. Only the last"
        )
        assert run(aws, f"{command} {NAME} --id {id} --local")["stage"] == "done"


def test_a_restore_is_announced_once_if_the_schedule_sees_its_volumes_one_by_one(aws):
    aws.settings["DRILL_INTERVAL_DAYS"] = "0"
    create(aws, control_plane_nodes=3)
    volumes = [*volumes_of(run(aws, f"restore {NAME} --yes --local")).values()]
    hidden = {id: aws.ec2.tags[id].pop("k8s.io/etcd/main") for id in volumes}
    for id, member in hidden.items():
        aws.ec2.tags[id]["k8s.io/etcd/main"] = member
        assert len(announcements(aws)) == 1


def test_a_new_stack_does_not_announce_an_old_restore(aws, cluster):
    run(aws, f"restore {NAME} --yes --local")
    aws.advance(hours=25)
    assert announcements(aws) == [] and calls_of(aws, "CreateVolume")
