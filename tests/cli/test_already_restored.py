"""A plan says that the cluster was restored in the last 24 hours, and `--yes` refuses such a plan."""

import json

import pytest

from harness.command import QUESTION, without_control_codes
from harness.images import database_in, sound_image
from harness.invariants import assert_runs_on, invoke_offered, volumes_of
from harness.restore_helpers import calls_of, changes, resources, small_cluster, status_of, stopped_at

pytestmark = pytest.mark.usefixtures("restore_rules")

NAME = "k8s.mycompany.tld"
ALREADY = "The cluster was already restored"
FIELD = "already_restored_at"
LOCAL = ("--local",)


@pytest.fixture
def cluster(aws):
    return small_cluster(aws)


def restore(aws, *options):
    run = aws.command("restore", NAME, *options, "-o", "json")
    assert run.returncode == 0, run
    return json.loads(run.stdout)


def warnings(aws, *options):
    plan = restore(aws, *options, "--dry-run")
    found = [warning for warning in plan["warnings"] if ALREADY in warning]
    assert plan["stage"] == "planned" and plan["text"].count(ALREADY) == len(found) == (FIELD in plan)
    return found


def refused(aws, *options):
    """The error of `--yes`, which must change nothing in EC2."""
    before, calls = resources(aws), len(aws.calls)
    run = aws.command("restore", NAME, *options, "--yes", "-o", "json")
    assert run.returncode == 1 and not changes(aws, calls) and resources(aws) == before, run
    return json.loads(run.stdout)


def test_it_stands_before_the_question_after_a_dropped_connection(aws, cluster):
    assert not warnings(aws)
    run = aws.command_in_background("restore", NAME, "--yes")
    aws.wait(until=lambda: calls_of(aws, "StartSnapshot"))
    run.kill()
    done = aws.finish_restore(NAME)

    for options in ((), ("--id", restore(aws, "--dry-run")["restore_id"])):
        screen = without_control_codes(aws.command("restore", NAME, *options, typed="no\n").stdout)
        assert screen.index(ALREADY) < screen.index(done["restore_id"]) < screen.index(QUESTION)
    assert len(calls_of(aws, "TerminateInstances")) == 1


@pytest.mark.parametrize(("has_stack", "first", "second"), [(True, (), ()), (True, LOCAL, ()), (False, (), ())])
def test_the_volumes_decide_and_the_record_names_the_restore(aws, cluster, has_stack, first, second):
    aws.has_stack = has_stack
    done = restore(aws, *first, "--yes")
    [created] = calls_of(aws, "CreateVolume")
    aws.advance(hours=3)

    [warning] = warnings(aws, *second)
    sentences = f"{ALREADY}, at {created.at:%F %R} UTC. If it has the data that you want, don't restore again."
    if first == second:
        assert warning.startswith(sentences) and done["restore_id"] in warning
        assert "terraform import" in invoke_offered(aws, warning)["text"]
    else:
        assert warning == sentences
    assert not warnings(aws, *second, "--backup", done["restore_id"])
    aws.advance(hours=21)
    assert not warnings(aws, *second)


def test_a_rollback_that_is_repeated_gets_it(aws, cluster):
    first = restore(aws, "--yes")["restore_id"]
    aws.advance(minutes=10)
    restore(aws, *LOCAL, "--backup", first, "--yes")
    [warning] = warnings(aws, "--backup", first)
    assert first not in warning


@pytest.mark.parametrize("way", ["stack", "--local", "no stack", "--file"])
def test_yes_does_not_restore_twice(aws, cluster, tmp_path, way):
    aws.has_stack = way != "no stack"
    (tmp_path / "etcd.db").write_bytes(database_in(sound_image("main", "a", "a")))
    options = {"--local": LOCAL, "--file": ("--file", str(tmp_path / "etcd.db"), "--state", "none")}.get(way, ())
    restore(aws, *options, "--yes")
    [created] = calls_of(aws, "CreateVolume")

    error = refused(aws, *options)
    assert error["errorType"] == "AlreadyRestored" and error["errorMessage"].splitlines() == [
        f"{NAME} was already restored, at {created.at:%F %R} UTC, so --yes is refused for 24 hours. Nothing has been "
        "changed. To restore it anyway, leave out --yes, and answer the question.",
        "More: etcd-backup explain AlreadyRestored",
    ]
    assert restore(aws, *options, "--dry-run")[FIELD] == f"{created.at:%FT%TZ}"
    old = cluster.volumes
    assert aws.command("restore", NAME, *options, typed=f"{NAME}\n").returncode == 0 and cluster.volumes != old


def test_yes_is_refused_with_any_backup_until_24_hours_have_passed(aws, cluster):
    at = f"{aws.now:%FT%TZ}"
    first = restore(aws, "--id", restore(aws, "--at", at, "--dry-run")["restore_id"], "--yes")
    aws.advance(hours=23, minutes=50)
    for options in (("--at", at), ("--backup", first["backup"]["id"]), ("--copy",), LOCAL):
        assert refused(aws, *options)["errorType"] == "AlreadyRestored"
    aws.advance(minutes=10)
    assert "already restored" in refused(aws, "--at", at)["held_because"]
    assert_runs_on(aws, cluster, volumes_of(restore(aws, "--backup", cluster.back_up()["main/a"], "--yes")))


@pytest.mark.parametrize("second", ["a rollback", "of a lost cluster", "resumed"])
def test_yes_is_not_refused_if_the_second_restore_is(aws, second):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    first = restore(aws, "--yes")
    if second == "of a lost cluster":
        cluster.lose_volumes()
    stopped = stopped_at(aws, cluster, "creating_volumes") if second == "resumed" else None

    done = restore(aws, "--yes", *(("--backup", first["restore_id"]) if second == "a rollback" else ()))
    assert done["restore_id"] != first["restore_id"] and (not stopped or done["restore_id"] == stopped["restore_id"])
    assert_runs_on(aws, cluster, volumes_of(done))


def test_a_plan_that_is_named_restores_again_and_only_the_plan_has_it(aws, cluster):
    first = restore(aws, "--yes")
    drill = aws.command("drill", NAME)
    assert drill.returncode == 0 and ALREADY not in drill.stdout + drill.stderr

    run = aws.command("restore", NAME, "--id", restore(aws, "--dry-run")["restore_id"], "--yes", "-o", "json")
    second = json.loads(run.stdout)
    assert run.returncode == 0 and run.stderr.count(ALREADY) == 1 and volumes_of(second) != volumes_of(first)
    assert ALREADY not in f"{second} {status_of(aws, cluster)} {aws.messages}"
    assert FIELD not in first | second | status_of(aws, cluster)
    assert_runs_on(aws, cluster, volumes_of(second))


def test_a_local_plan_has_both_warnings_while_the_stack_waits_for_etcd(aws, cluster):
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.after_attaching.clear()  # kops makes no backup, so the restore waits
    old = cluster.volumes
    aws.command_in_background("restore", NAME, "--yes")
    aws.wait(until=lambda: cluster.volumes != old and cluster.attached())
    plan = restore(aws, *LOCAL, "--dry-run")
    assert plan["cluster_state"] == "in_use" and "is unfinished" in plan["warnings"][0]
    assert len(warnings(aws, *LOCAL)) == 1
    assert refused(aws, *LOCAL)["errorType"] == "RestoreInProgress"


def test_local_yes_is_refused_if_the_stack_is_stuck_while_the_restored_etcd_runs(aws, cluster):
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    old, event = cluster.volumes, restore(aws, "--dry-run")["next_event"]
    invocation = aws.invoke_in_background("restore", event)
    aws.wait(until=lambda: cluster.volumes != old and cluster.attached())
    invocation.kill()
    aws.advance(minutes=30)

    said = aws.command("restore", NAME, *LOCAL, "--dry-run").stderr
    assert said.index(f"The restore {event['restore_id']} is unfinished") < said.index(ALREADY)
    assert refused(aws, *LOCAL)["errorType"] == "AlreadyRestored"


def test_the_event_without_an_action_says_it_once(aws, cluster):
    done = restore(aws, "--yes")
    text = aws.invoke("restore", {"cluster": NAME})["text"]
    assert text.startswith(f"The restore {done['restore_id']} of {NAME} is done") and ALREADY not in text
    aws.advance(hours=3)
    assert aws.invoke("restore", {"cluster": NAME})["text"].count(ALREADY) == 1
