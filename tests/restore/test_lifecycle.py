"""Tests how a restore begins and ends: events, plans that are outdated, cancelling, and restores that
meet each other.
"""

import re
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import node, sound_image, with_objects
from harness.invariants import UNUSED, assert_runs_on, event_to_apply, invoke_offered, volumes_of
from harness.restore_helpers import STAGES, ask, changes, refusal, resources, stopped_at, work_on

pytestmark = pytest.mark.usefixtures("restore_rules")


@pytest.fixture
def cluster(aws):
    """A healthy cluster with a backup, and with the members main/a and events/a."""
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    return cluster


def another_table(aws):
    """The settings of a second stack, or of the same one after its table was lost."""
    aws.boto("dynamodb").create_table(
        TableName="other",
        KeySchema=[{"AttributeName": "cluster", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "cluster", "AttributeType": "S"}],
        BillingMode="PAY_PER_REQUEST",
    )
    return {"RESTORES_TABLE": "other"}


# An event with only the cluster's name


def test_a_name_alone_brings_a_lost_cluster_back_without_a_schedule(aws, cluster):
    """A volume of events is left, but it is of no use without main."""
    cluster.lose_volumes("main/a")
    answer = aws.invoke("restore", {"cluster": cluster.name})
    assert (answer["stage"], answer["problem"], answer["progress"]) == ("done", None, None)
    assert_runs_on(aws, cluster, volumes_of(answer))

    # The AWS CLI repeats a call whose answer is late.
    calls = len(aws.calls)
    again = aws.invoke("restore", {"cluster": cluster.name})
    assert again["stage"] == "planned" and again["text"].startswith(answer["summary"])
    assert "not begun" not in again["text"]
    assert invoke_offered(aws, again["text"])["restore_id"] == answer["restore_id"], "a plan must not hide it"
    assert work_on(aws, answer)["stage"] == "done"
    assert not changes(aws, calls)


@pytest.mark.parametrize("removed", ["Name", "k8s.io/etcd/main"], ids=["by its tag", "by its Name"])
def test_a_name_alone_only_plans_if_a_volume_of_main_is_left(aws, removed):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    left = cluster.volumes["main/c"]
    cluster.lose_volumes("main/a", "main/b")
    del aws.ec2.tags[left][removed]
    with aws.schedule():
        answer = aws.invoke("restore", {"cluster": cluster.name})
        aws.advance(minutes=3)
    assert (answer["stage"], changes(aws)) == ("planned", [])
    assert volumes_of(answer, "old_volume_id")["main/c"] == left
    assert f"has not begun, because the volume {left}" in answer["text"]
    [command] = re.findall(f"^etcd-backup restore .* --id {answer['restore_id']} .*", answer["text"], re.MULTILINE)
    assert refusal(ask, aws, cluster, "status").type == "RestoreNotFound"
    assert (invoke_offered(aws, command)["stage"], changes(aws)) == ("planned", [])
    assert_runs_on(aws, cluster, volumes_of(invoke_offered(aws, f"{command} --yes")))


def test_a_name_alone_only_plans_while_a_newer_snapshot_is_written(aws, cluster):
    aws.advance(hours=1)
    aws.snapshot_pending_seconds = 600
    id = cluster.volumes["main/a"]
    newer = aws.take_snapshot(id, aws.ec2.tags[id])
    aws.snapshot_pending_seconds = 30
    cluster.lose_volumes()
    answer = aws.invoke("restore", {"cluster": cluster.name})
    assert (answer["stage"], newer.status, changes(aws)) == ("planned", "pending", [])
    assert newer.id in answer["text"]
    aws.advance(minutes=10)
    answer = aws.invoke("restore", {"cluster": cluster.name})
    assert (answer["stage"], answer["backup"]["id"]) == ("done", newer.id)


# Other events


def test_events_that_could_mean_two_things_are_refused(aws, cluster):
    cluster.lose_volumes()
    id = ask(aws, cluster, "plan")["restore_id"]
    for fields in [
        {"action": "restore"},
        {"restore_id": id},
        {"action": "plan", "restore_id": id},
        {"action": "restore", "restore_id": id, "at": "2026-11-22T07:00:00Z"},
        {"action": "restore", "restore_id": id, "copy": True},
        {"action": "cancel", "backup": "snap-0123456789abcdef0"},
    ]:
        assert refusal(aws.invoke, "restore", {"cluster": cluster.name, **fields}).type == "InvalidEvent", fields
    for action in ("restore", "status", "cancel"):
        assert refusal(ask, aws, cluster, action, restore_id="r-000000000000").type == "RestoreNotFound", action
    assert not changes(aws)


@pytest.mark.parametrize("fields", [{}, {"copy": True}, {"action": "plan"}, {"action": "drill"}])
def test_a_time_in_the_future_is_refused_before_anything_is_read(aws, cluster, fields):
    cluster.lose_volumes()
    at = f"{aws.now + timedelta(seconds=61):%FT%TZ}"
    refused = refusal(aws.invoke, "restore", {"cluster": cluster.name, "at": at, **fields})
    assert refused.type == "InvalidEvent" and not aws.calls
    assert re.match(f"at: .*future.* {aws.now:%F %T} UTC.*offset", refused.message)


def test_while_somebody_works_on_a_restore_others_get_its_status(aws, cluster):
    cluster.lose_volumes()
    aws.snapshot_pending_seconds = 300
    running = aws.invoke_in_background("restore", {"cluster": cluster.name})
    aws.wait(until=lambda: changes(aws).count("CompleteSnapshot") == 2)
    aws.advance(seconds=30)
    calls = len(aws.calls)
    status = ask(aws, cluster, "status")
    assert status["progress"].keys() == {"what", "done", "total"}
    for answer in (status, aws.invoke("restore", {"cluster": cluster.name}), work_on(aws, status)):
        assert (answer["stage"], answer["restore_id"]) == ("creating_volumes", status["restore_id"])
    assert ask(aws, cluster, "plan")["stage"] == "planned"
    assert not changes(aws, calls)

    done = running.result()
    assert done["stage"] == "done"
    assert ask(aws, cluster, "status", restore_id=done["restore_id"]) == {**done, "action": "status"}


def test_without_a_schedule_a_person_goes_on_where_the_time_was_up(aws, cluster):
    aws.take_usual_time()
    planned = ask(aws, cluster, "plan")
    answer = work_on(aws, planned, timeout_seconds=70)
    assert answer["stage"] in STAGES and answer["problem"] is None
    aws.advance(minutes=90)  # the plan's hour is over, but the restore has begun
    answer = work_on(aws, planned)
    assert (answer["stage"], answer["restore_id"]) == ("done", planned["restore_id"])
    assert_runs_on(aws, cluster, volumes_of(answer))


@pytest.mark.parametrize("change", ["an hour", "another restore", "other volumes", "other data"])
def test_a_plan_is_outdated_after(aws, cluster, change, tmp_path):
    planned = ask(aws, cluster, "plan")
    if change == "an hour":
        aws.advance(minutes=61)
    elif change == "another restore":
        stopped_at(aws, cluster, "creating_volumes")
        ask(aws, cluster, "cancel")  # so the volumes are still those in the plan
    elif change == "other volumes":
        cluster.lose_volumes("events/a")
        cluster.update_by_kops()
    else:
        changed = with_objects(sound_image("main", "a", "a"), tmp_path, node("i-0a"))
        aws.ec2.snapshots[planned["backup"]["id"]].image = str(changed)
    calls = len(aws.calls)
    error = refusal(work_on, aws, planned)
    assert error.type == "PlanOutdated"
    assert invoke_offered(aws, error.message)["stage"] == "planned"
    assert not changes(aws, calls)


def test_a_backup_that_is_gone_is_not_offered_again(aws, cluster):
    gone = cluster.back_up()["main/a"]
    planned = ask(aws, cluster, "plan", backup=gone)
    aws.boto("ec2").delete_snapshot(SnapshotId=gone)
    assert invoke_offered(aws, refusal(work_on, aws, planned).message)["backup"]["id"] != gone


def test_a_new_snapshot_is_only_advised_while_its_log_can_have_the_time(aws, cluster):
    at = f"{aws.now:%F}T08:00:00Z"
    for hours, is_advised in [(1, True), (33, False)]:
        aws.advance(hours=hours)
        assert ("etcd-backup backup" in ask(aws, cluster, "plan", at=at)["text"]) == is_advised


# Cancelling


@pytest.mark.parametrize("state", ["works", "has a problem", "has a problem and copies"])
def test_cancel_leaves_everything_as_it_was_before(aws, cluster, state):
    if state == "has a problem and copies":
        # A backup is never deleted, whatever tags it has.
        for id in aws.ec2.snapshots:
            aws.ec2.tags[id][UNUSED] = "another-restore"
    before = resources(aws)
    if state == "works":
        aws.volume_creating_seconds = 20
        event = event_to_apply(ask(aws, cluster, "plan"))
        running = aws.invoke_in_background("restore", event)
        aws.wait(until=lambda: "CreateVolume" in changes(aws))
    else:
        stopped_at(aws, cluster, "creating_volumes", **({"copy": True} if "copies" in state else {}))
    assert resources(aws) != before

    answer = ask(aws, cluster, "cancel")

    assert answer["stage"] == "cancelled"
    if state == "works":
        assert running.result()["stage"] == "cancelled"
    with aws.schedule():
        aws.advance(minutes=3)
    assert ask(aws, cluster, "status", restore_id=answer["restore_id"])["stage"] == "cancelled"
    assert resources(aws) == before
    assert refusal(ask, aws, cluster, "cancel").type == "RestoreNotFound"


@pytest.mark.parametrize("option", ["at", "backup"])
def test_after_cancel_the_same_backup_is_offered_again(aws, cluster, option):
    chosen = {"backup": cluster.back_up()["main/a"], "at": f"{aws.now:%FT%TZ}"}
    aws.advance(hours=1)
    cluster.back_up()
    stopped = stopped_at(aws, cluster, "creating_volumes", **{option: chosen[option]})
    for action in ("cancel", "status"):
        planned = invoke_offered(aws, ask(aws, cluster, action)["text"])
        assert (planned["stage"], planned["options"]) == ("planned", {option: chosen[option]})
        assert planned["backup"] == stopped["backup"]


@pytest.mark.parametrize("is_down", [False, True])
def test_the_options_of_a_cancelled_restore_are_offered_for_a_day(aws, cluster, is_down):
    options = {"at": f"{aws.now:%FT%TZ}"}
    aws.advance(hours=1)
    cluster.back_up()
    if is_down:
        cluster.lose_volumes()
    stopped_at(aws, cluster, "creating_volumes", **options)
    for hours, action, offered in [(0, "cancel", options), (23, "status", options), (1, "status", {})]:
        aws.advance(hours=hours)
        [step] = ask(aws, cluster, action)["next_steps"]
        assert re.findall(r"--(at) (\S+)", step) == [*offered.items()] and "--dry-run" in step


def test_cancel_is_refused_while_control_plane_nodes_are_replaced(aws, cluster):
    assert refusal(ask, aws, cluster, "cancel").type == "RestoreNotFound"
    event = event_to_apply(ask(aws, cluster, "plan"))
    running = aws.invoke_in_background("restore", event)
    aws.wait(until=lambda: "TerminateInstances" in changes(aws))
    error = refusal(ask, aws, cluster, "cancel")
    assert error.type == "RestoreInProgress"
    assert invoke_offered(aws, error.message)["restore_id"] == event["restore_id"]
    assert_runs_on(aws, cluster, volumes_of(running.result()))
    assert refusal(ask, aws, cluster, "cancel").type == "RestoreNotFound"


def test_cancel_ends_a_restore_that_is_stuck_but_deletes_no_volume_that_the_cluster_needs(aws, cluster):
    stopped = stopped_at(aws, cluster, "starting_etcd")
    answer = ask(aws, cluster, "cancel", restore_id=stopped["restore_id"])
    assert answer["stage"] == "cancelled"
    assert {*volumes_of(stopped).values()} <= aws.ec2.volumes.keys()
    planned = invoke_offered(aws, answer["text"])
    assert_runs_on(aws, cluster, volumes_of(work_on(aws, planned)))


@pytest.mark.parametrize(("stage", "is_lost"), [*((stage, True) for stage in STAGES), (STAGES[1], False)])
def test_a_plan_after_a_stopped_restore_only_offers_a_backup_that_can_be_taken(aws, cluster, stage, is_lost):
    aws.advance(minutes=10)
    at = f"{aws.now:%FT%TZ}"
    if is_lost:
        cluster.lose_volumes()
    stopped_at(aws, cluster, stage)
    # Without the record, the event with only the name makes a plan, instead of showing the stopped restore.
    aws.settings |= another_table(aws)
    # At the last stage, the new volumes have lost the tag of their restore, so etcd may have run on them.
    has_data = not is_lost or stage == "starting_etcd"
    offer = f"\netcd-backup backup {cluster.name} "

    assert (offer in ask(aws, cluster, "plan")["text"]) == has_data
    if stage != "starting_etcd":  # The new volumes don't have the log of that time.
        assert (offer in ask(aws, cluster, "plan", at=at)["text"]) == has_data
    if has_data:
        assert ask(aws, cluster, "backup")["backups"]
    else:
        assert "nothing to back up" in refusal(ask, aws, cluster, "backup").message
    is_restored = is_lost and stage == "creating_volumes"
    assert aws.invoke("restore", {"cluster": cluster.name})["stage"] == ("done" if is_restored else "planned")


# Two hours without progress


@pytest.mark.parametrize("stage", STAGES)
def test_two_hours_without_progress_end_a_restore(aws, cluster, stage):
    before = resources(aws)
    stopped = stopped_at(aws, cluster, stage)
    aws.advance(minutes=115)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert ask(aws, cluster, "status")["stage"] == stage
    aws.advance(minutes=6)
    calls, _ = len(aws.calls), aws.messages.clear()

    for _ in range(2):
        aws.invoke("restore", SCHEDULED_EVENT)

    status = ask(aws, cluster, "status", restore_id=stopped["restore_id"])
    assert status["stage"] == "cancelled"
    [alert] = [alert for alert in aws.messages if stopped["restore_id"] in alert["message"]]
    assert "cancelled" in alert["subject"]
    assert {*changes(aws, calls)} <= {"DeleteVolume", "DeleteSnapshot"}
    if stage == "creating_volumes":
        assert resources(aws) == before
        assert "not changed" in alert["message"]
    else:
        assert "not changed" not in alert["message"]
        assert_runs_on(aws, cluster, volumes_of(work_on(aws, invoke_offered(aws, alert["message"]))))


def test_a_restore_that_only_waits_ends_after_two_hours_too(aws, cluster):
    before = resources(aws)
    aws.snapshot_pending_seconds = 3 * 3600
    answer = work_on(aws, ask(aws, cluster, "plan"), timeout_seconds=60)
    for minutes, stage in [(55, "creating_volumes"), (55, "creating_volumes"), (10, "cancelled")]:
        aws.advance(minutes=minutes)
        assert work_on(aws, answer, timeout_seconds=60)["stage"] == stage
    assert resources(aws) == before


@pytest.mark.parametrize("event", ["a name", "its id"])
def test_a_forgotten_restore_does_not_overwrite_the_cluster_a_month_later(aws, cluster, event):
    before = resources(aws)
    forgotten = stopped_at(aws, cluster, "creating_volumes")
    aws.advance(days=30)
    if event == "a name":
        assert aws.invoke("restore", {"cluster": cluster.name})["stage"] in ("planned", "cancelled")
    else:
        assert work_on(aws, forgotten)["stage"] == "cancelled"
    with aws.schedule():
        aws.advance(minutes=3)
    assert ask(aws, cluster, "status", restore_id=forgotten["restore_id"])["stage"] == "cancelled"
    assert resources(aws) == before


# Restores that know nothing of each other


@pytest.mark.parametrize("stage", STAGES)
def test_a_plan_takes_over_from_a_restore_whose_record_is_gone(aws, stage):
    cluster = aws.cluster(
        control_plane_nodes=1, volume={"type": "io2", "size": 30, "iops": 500, "encrypted": True, "kms_key_id": "key-1"}
    )
    cluster.back_up()
    tags = {member: dict(aws.ec2.tags[id]) for member, id in cluster.volumes.items()}
    stopped_at(aws, cluster, stage)
    aws.settings |= another_table(aws)

    answer = work_on(aws, ask(aws, cluster, "plan"))

    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert {member: aws.ec2.tags[id] for member, id in cluster.volumes.items()} == tags
    volumes = [aws.ec2.volumes[id] for id in cluster.volumes.values()]
    assert {(volume.volume_type, volume.size, volume.kms_key_id) for volume in volumes} == {("io2", 30, "key-1")}
    # kops finds one volume for each member, and no later plan finds a volume of the first restore.
    names = [
        tags["Name"]
        for id, tags in resources(aws).items()
        if id in aws.ec2.volumes and ".etcd-" in tags.get("Name", "")
    ]
    assert len(names) == 2
    assert volumes_of(ask(aws, cluster, "plan"), "old_volume_id") == cluster.volumes


@pytest.mark.parametrize(
    ("stage", "later_is"), [*((stage, "at its beginning") for stage in STAGES), (STAGES[1], "done")]
)
def test_the_later_of_two_restores_wins(aws, cluster, stage, later_is):
    earlier = stopped_at(aws, cluster, stage)
    aws.advance(minutes=1)
    other = another_table(aws)
    aws.settings |= other
    later = (
        work_on(aws, ask(aws, cluster, "plan")) if later_is == "done" else stopped_at(aws, cluster, "creating_volumes")
    )
    aws.settings.clear()
    calls = len(aws.calls)

    replaced = work_on(aws, earlier)

    assert (replaced["stage"], changes(aws, calls)) == ("replaced", [])
    assert not re.search("^aws ", replaced["text"], re.MULTILINE), "it gives no advice about the other's volumes"
    assert_runs_on(aws, cluster, volumes_of(work_on(aws, later, settings=other)))
