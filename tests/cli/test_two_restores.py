"""Nobody replaces a restore without knowing it."""

import json

import pytest

from harness.command import QUESTION
from harness.invariants import assert_runs_on, invoke_offered, volumes_of
from harness.restore_helpers import calls_of, small_cluster, status_of, stopped_at

pytestmark = pytest.mark.usefixtures("restore_rules")

NAME = "k8s.mycompany.tld"
EARLIER = ("--at", "2026-11-22T08:00:00Z")


@pytest.fixture
def cluster(aws):
    cluster = small_cluster(aws)
    aws.advance(hours=2)
    cluster.back_up()
    return cluster


def begin(aws, operation):
    """A colleague's restore of the newest backup, after it has made this call. It then waits for some minutes."""
    aws.snapshot_pending_seconds = aws.terminating_seconds = 200
    running = aws.command_in_background("restore", NAME, "--yes", "-o", "json")
    aws.wait(until=lambda: calls_of(aws, operation))
    aws.snapshot_pending_seconds = aws.terminating_seconds = 8
    return running


@pytest.mark.parametrize(("operation", "where"), [("CompleteSnapshot", ()), ("TerminateInstances", ("--local",))])
def test_a_plan_names_a_running_restore_and_yes_does_not_replace_it(aws, cluster, where, operation):
    running = begin(aws, operation)
    other = status_of(aws, cluster)
    planned = json.loads(aws.command("restore", NAME, *EARLIER, *where, "--dry-run", "-o", "json").stdout)
    [warning] = [warning for warning in planned["warnings"] if other["restore_id"] in warning]
    assert warning == planned["warnings"][0] and other["started_by"] in warning and other["backup"]["id"] in warning
    assert other["restore_id"] in planned["text"].splitlines()[0]

    for options in (EARLIER, ("--id", planned["restore_id"])):
        refused = aws.command("restore", NAME, *options, *where, "--yes", "-o", "json")
        error = json.loads(refused.stdout)
        assert (refused.returncode, error["errorType"]) == (1, "RestoreInProgress")
        assert f"etcd-backup status {NAME}" in error["errorMessage"] and "--local" not in error["errorMessage"]
        assert ("etcd-backup cancel" in error["errorMessage"]) == (operation == "CompleteSnapshot")
    answer = json.loads(running.result().stdout)
    assert (answer["restore_id"], answer["stage"]) == (other["restore_id"], "done")


def test_the_topic_hears_of_a_restore_that_a_person_has_agreed_to_replace(aws, cluster):
    running = begin(aws, "CompleteSnapshot")
    id = status_of(aws, cluster)["restore_id"]
    assert aws.command("restore", NAME, *EARLIER, typed=f"{NAME}\n").returncode == 0
    assert json.loads(running.result().stdout)["stage"] == "replaced"
    [mail] = [mail for mail in aws.messages if "was replaced" in mail["subject"]]
    assert id in mail["message"]


def test_yes_replaces_a_restore_that_has_stopped(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    earlier = ("--backup", cluster.back_up()["main/a"])
    aws.advance(hours=1)
    stopped = stopped_at(aws, cluster, "replacing_control_plane")
    answer = json.loads(
        aws.command("restore", NAME, *earlier, "--kms-key", "alias/aws/ebs", "--yes", "-o", "json").stdout
    )
    assert answer["stage"] == "done" and stopped["restore_id"] in answer["warnings"][0]
    assert "unfinished" not in answer["text"] and status_of(aws, cluster)["warnings"] == []
    assert_runs_on(aws, cluster, volumes_of(answer))


@pytest.mark.parametrize("where", [(), ("--local",)])
def test_yes_does_not_replace_a_restore_on_another_computer_until_that_must_have_ended(aws, cluster, tmp_path, where):
    aws.terminating_seconds = 200
    colleague = aws.command_in_background("restore", NAME, "--local", "--yes", environment={"XDG_STATE_HOME": tmp_path})
    aws.wait(until=lambda: calls_of(aws, "TerminateInstances"))
    planned = json.loads(aws.command("restore", NAME, *where, "--dry-run", "-o", "json").stdout)
    [other] = planned["other_restores"]
    for options in ((), ("--id", planned["restore_id"])):
        error = json.loads(aws.command("restore", NAME, *options, *where, "--yes", "-o", "json").stdout)
        assert error["errorType"] == "RestoreInProgress" and other in error["errorMessage"]

    colleague.kill()
    aws.terminating_seconds = 8
    aws.advance(hours=2)
    assert aws.command("restore", NAME, *where, "--yes").returncode == 0


def test_a_restore_that_a_local_one_has_replaced_invites_no_third(aws, cluster):
    running = begin(aws, "TerminateInstances")
    local = aws.command_in_background("restore", NAME, *EARLIER, "--local", terminal=True)
    local.wait_for(QUESTION)
    local.type(f"{NAME}\n")
    assert json.loads(running.result().stdout)["stage"] == "replaced"
    [mail] = [mail["message"] for mail in aws.messages if "was replaced" in mail["subject"]]
    assert "Another restore is at work" in mail and "Look first" in mail and "new plan" not in mail
    assert invoke_offered(aws, mail)["stage"] == "replaced"
    assert local.result().returncode == 0
