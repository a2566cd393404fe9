"""Tests that the event with only a cluster's name takes no older backup because a newer one can't be read."""

import json
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.restore_helpers import apply, calls_of, changes, deny, plan

STORE = "s3://my-kops-state"


@pytest.fixture
def cluster(aws):
    return aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))


def lose_after_backup_of_kops(aws, cluster, minutes):
    """Returns the id of that backup."""
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.advance(minutes=minutes)
    newest = cluster.back_up_by_kops(STORE)
    cluster.lose_volumes("main/a")
    return newest


def fail_downloads(aws, seconds=10**6, file="etcd.backup.gz", hangs=False):
    until = aws.now + timedelta(seconds=seconds)

    def fail(call):
        if call.operation == "GetObject" and file in str(call.parameters) and aws.now < until:
            aws.fail("s3", "GetObject", code="ServiceUnavailable", status=503).hangs = hangs

    aws.before_each_call.append(fail)


def fail_listings(aws):
    aws.fail("s3", "ListObjectsV2", count=10**6, code="AccessDenied", status=403)


def restored(aws, cluster, how="event", **fields):
    """The id of the backup that is restored without a question."""
    if how == "--yes":
        answer = json.loads(aws.command("restore", cluster.name, "--yes", "-o", "json").stdout)
    else:
        answer = aws.restore({"cluster": cluster.name, **fields})
    assert answer["stage"] == "done", answer["text"]
    return answer["backup"]["id"]


def only_planned(aws, cluster):
    answer = aws.invoke("restore", {"cluster": cluster.name})
    assert answer["stage"] == "planned" and answer["warnings"] and not changes(aws)
    assert "The restore has not begun, because not all backups could be read." in answer["text"]
    assert answer["next_steps"][0].startswith("Newer backups may exist.")
    return answer


@pytest.mark.parametrize(("how", "seconds", "has_snapshot"), cases([("event", 40, True)], [("--yes", 40, False)]))
def test_a_plan_waits_for_the_download(aws, cluster, how, seconds, has_snapshot):
    if has_snapshot:
        cluster.back_up()
    newest = lose_after_backup_of_kops(aws, cluster, minutes=45)
    fail_downloads(aws, seconds)
    assert restored(aws, cluster, how) == newest


# Each file, the backup, or its description.
HANGING_FILES = cases([""], ["etcd.backup.gz", "_etcd_backup.meta"])


@pytest.mark.parametrize("file", HANGING_FILES)
def test_the_event_returns_a_plan_if_downloads_get_no_answer(aws, cluster, file):
    snapshot = cluster.back_up()["main/a"]
    lose_after_backup_of_kops(aws, cluster, minutes=45)
    cluster.write_spec(STORE)
    fail_downloads(aws, file=file, hangs=True)
    planned = only_planned(aws, cluster)
    assert planned["backup"]["id"] == snapshot and "no answer in time" in planned["text"]


@pytest.mark.slow
@pytest.mark.parametrize("file", HANGING_FILES)
def test_yes_only_plans_if_downloads_get_no_answer(aws, cluster, file):
    snapshot = cluster.back_up()["main/a"]
    lose_after_backup_of_kops(aws, cluster, minutes=45)
    fail_downloads(aws, file=file, hangs=True)
    run = aws.command("restore", cluster.name, "--yes", "-o", "json")
    assert (run.returncode, json.loads(run.stdout)["backup"]["id"]) == (1, snapshot) and not changes(aws)


@pytest.mark.parametrize("file", HANGING_FILES)
def test_the_daily_run_locks_a_snapshot_if_downloads_get_no_answer(aws, cluster, file):
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.write_spec(STORE)
    aws.invoke("converge", {})
    aws.advance(hours=24)
    cluster.back_up_by_kops(STORE)
    fail_downloads(aws, file=file, hangs=True)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert [call.parameters["LockDuration"] for call in calls_of(aws, "LockSnapshot")] == [7]


@pytest.mark.parametrize("file", HANGING_FILES)
def test_a_plan_outlasts_a_hang_of_two_minutes(aws, cluster, file):
    cluster.back_up()
    newest = lose_after_backup_of_kops(aws, cluster, minutes=45)
    cluster.write_spec(STORE)
    fail_downloads(aws, 120, file, hangs=True)
    assert plan(aws, cluster)["backup"]["id"] == newest


def back_up_in_moved_store(aws, cluster):
    """Only kops's spec has the type io2, and the place of this backup. Returns its id."""
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.advance(minutes=45)
    moved = cluster.write_control_files("my-kops-state", "moved")
    backup_store = f"{moved}/{cluster.name}/backups/etcd"
    cluster.write_spec(STORE, backup_store=backup_store, volumeType="io2", volumeIops=100, volumeSize=4)
    return cluster.back_up_by_kops(moved)


@pytest.mark.parametrize(("seconds", "hangs"), cases([(70, True)], [(320, True), (40, False)]))
def test_the_event_waits_for_the_spec(aws, cluster, seconds, hangs):
    cluster.back_up()
    newest = back_up_in_moved_store(aws, cluster)
    cluster.lose_volumes()
    fail_downloads(aws, seconds, file="" if hangs else "cluster-completed.spec", hangs=hangs)
    assert restored(aws, cluster) == newest
    assert aws.ec2.volumes[cluster.volumes["main/a"]].volume_type == "io2"


@pytest.mark.parametrize(("failure", "seconds_max"), [("denied", 10), ("unavailable", 150), ("hangs", 400)])
def test_the_wait_for_the_spec_ends(aws, cluster, failure, seconds_max):
    back_up_in_moved_store(aws, cluster)
    if failure == "denied":
        deny(aws, "s3:GetObject", "*/cluster-completed.spec")
    else:
        fail_downloads(aws, file="cluster-completed.spec", hangs=failure == "hangs")
    began = aws.now
    assert "cluster-completed.spec is ignored" in plan(aws, cluster)["text"]
    assert aws.now - began < timedelta(seconds=seconds_max)


@pytest.mark.slow
@pytest.mark.parametrize("file", ["", "cluster-completed.spec"])
def test_a_daily_run_ends_its_drill_if_downloads_get_no_answer(aws, file):
    cluster = aws.cluster()
    cluster.write_control_files("my-kops-state")
    aws.take_usual_time()
    aws.invoke("converge", {})
    aws.advance(hours=24)
    back_up_in_moved_store(aws, cluster)
    fail_downloads(aws, file=file, hangs=True)
    aws.invoke("restore", SCHEDULED_EVENT, settings={"DRILL_INTERVAL_DAYS": "7"})
    assert calls_of(aws, "LockSnapshot") and len(calls_of(aws, "DeleteVolume")) == 6


def test_a_backup_that_arrives_slowly_gets_through(aws, cluster):
    def send_in_100_seconds(connection, answer):
        size = len(answer) // 100 + 1
        for second in range(100):
            aws.clock.after(second, partial(connection.sendall, answer[second * size :][:size]))

    def slow_down(call):
        if f"{newest}/etcd.backup.gz" in str(call.parameters):
            call.request.connection = SimpleNamespace(sendall=partial(send_in_100_seconds, call.request.connection))

    newest, began = lose_after_backup_of_kops(aws, cluster, minutes=45), aws.now
    aws.before_each_call.append(slow_down)
    assert plan(aws, cluster)["backup"]["id"] == newest
    assert aws.now - began > timedelta(seconds=90)


def test_a_plan_keeps_the_newest_backup_if_later_downloads_fail(aws, cluster):
    """The search for a loss also reads the oldest backup."""
    cluster.write_control_files("my-kops-state")
    aws.advance(hours=2)
    cluster.back_up()
    newest = lose_after_backup_of_kops(aws, cluster, minutes=45)
    aws.after_each_call.append(lambda call: f"{newest}/etcd.backup.gz" in str(call.parameters) and fail_downloads(aws))
    planned = plan(aws, cluster)
    assert planned["backup"]["id"] == newest and "s3:GetObject failed" in planned["text"]
    assert "Newer backups may exist" not in planned["text"]


@pytest.mark.parametrize(("fail", "minutes"), [(fail_listings, 1), (fail_downloads, 16)])
def test_the_event_only_plans_if_newer_backups_of_kops_stay_unread(aws, cluster, fail, minutes):
    snapshot = cluster.back_up()["main/a"]
    lose_after_backup_of_kops(aws, cluster, minutes)
    fail(aws)
    done = apply(aws, only_planned(aws, cluster))
    assert (done["stage"], done["backup"]["id"]) == ("done", snapshot)


def test_the_event_only_plans_while_the_newest_snapshot_is_denied(aws, cluster):
    older = cluster.back_up()["main/a"]
    aws.advance(days=3)
    newest = cluster.back_up()["main/a"]
    cluster.lose_volumes("main/a")
    deny(aws, "ebs:*", f"*/{newest}")
    assert only_planned(aws, cluster)["backup"]["id"] == older
    # Neither an unreadable older one nor the lack of a state store matters.
    deny(aws, "ebs:*", f"*/{older}")
    assert restored(aws, cluster) == newest


@pytest.mark.slow
def test_the_event_restores_if_the_unread_backup_is_hardly_newer(aws, cluster):
    snapshot = cluster.back_up()["main/a"]
    lose_after_backup_of_kops(aws, cluster, minutes=14)
    fail_downloads(aws)
    assert restored(aws, cluster) == snapshot


@pytest.mark.slow
def test_the_event_restores_if_the_newer_backup_is_damaged(aws, cluster):
    newest = lose_after_backup_of_kops(aws, cluster, minutes=45)
    aws.boto("s3").put_object(**cluster.file_in(STORE, f"backups/etcd/main/{newest}/etcd.backup.gz"), Body=b"junk")
    assert restored(aws, cluster) != newest


@pytest.mark.slow
def test_a_named_backup_and_copies_go_on(aws, cluster):
    snapshot = cluster.back_up()["main/a"]
    lose_after_backup_of_kops(aws, cluster, minutes=45)
    fail_listings(aws)
    for choice in ({"backup": snapshot}, {"copy": True}):
        assert "Newer backups may exist" not in plan(aws, cluster, **choice)["text"]
    assert restored(aws, cluster, backup=snapshot) == snapshot
