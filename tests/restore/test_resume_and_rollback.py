"""Tests how a restore resumes, plans, the rollback, and events that come at the same time."""

import re
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT, STAGES_ON_THE_WAY
from harness.images import database_in, put_on, replaced_image
from harness.invariants import assert_runs_on, event_to_apply, invoke_offered, run_commands, volumes_of
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import (
    apply,
    assert_all_is_encrypted,
    begin,
    changes,
    group_of,
    operations,
    plan,
    protect_node,
    refusal,
    restore_as_offered,
    status_of,
    when_first,
    writes,
)

pytestmark = pytest.mark.usefixtures("restore_rules")


# A restore resumes by itself


@pytest.mark.parametrize("slow", ["nothing", "reading", "EC2"])
def test_a_person_gets_an_answer_in_time_and_the_restore_goes_on(aws, slow):
    aws.snapshot_unreadable_seconds = 60
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    planned = plan(aws, cluster)
    throttling = aws.fail("ebs", "GetSnapshotBlock", count=0, code="RequestThrottledException")
    if slow == "reading":
        when_first(aws, "CompleteSnapshot", lambda: setattr(throttling, "count", 9999))
    aws.volume_creating_seconds = 150 if slow == "EC2" else 5
    before = cluster.volumes
    answer = aws.invoke("restore", event_to_apply(planned), timeout_seconds=40 if slow == "nothing" else 120)
    assert (answer["stage"], answer["problem"]) == ("creating_volumes", None)
    assert "has been running" in answer["text"] and answer["progress"]
    assert cluster.attached().keys() == before.keys(), "it must cost no downtime if the next run is late"

    throttling.count = 0
    answer = aws.finish_restore(cluster.name, lost_runs=5)
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_status_shows_what_happens_next(aws):
    aws.take_usual_time()
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    aws.launching_seconds = 200
    lines = []
    with aws.schedule():
        begin(aws, cluster)
        answer = status_of(aws, cluster)
        while answer["stage"] != "done":
            lines += [line for line in answer["text"].splitlines() if line.startswith("Now: ")]
            aws.advance(seconds=20)
            answer = status_of(aws, cluster)
    attached_at = max(aws.ec2.volumes[id].attachment.attach_time for id in volumes_of(answer).values())
    assert aws.now - attached_at < timedelta(minutes=1), "it is done as soon as the last volume is attached"
    assert run_commands(aws, answer["text"], "kubectl ") == "get nodes\n"
    progress = "\n".join(dict.fromkeys(lines))
    assert re.search("EC2 is terminating the old control-plane nodes i-", progress)
    assert "0 of 3 volumes. Those in eu-west-2a, eu-west-2b, eu-west-2c usually follow within 5 minutes" in progress


def test_without_a_schedule_the_status_says_how_to_go_on(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    begin(aws, cluster).kill()
    aws.advance(minutes=4)
    answer = invoke_offered(aws, status_of(aws, cluster)["text"])
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_plan_that_cannot_be_finished_restores_nothing(aws):
    """Not even later, when AWS works again."""
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    cluster.lose_volumes()
    throttling = aws.fail("ebs", "GetSnapshotBlock", count=9999, code="RequestThrottledException")
    with pytest.raises(FunctionError, match="GetSnapshotBlock"):
        aws.invoke("restore", {"cluster": cluster.name})
    throttling.count = 0
    with aws.schedule():
        aws.advance(minutes=4)
    assert plan(aws, cluster)["stage"] == "planned"
    assert "StartSnapshot" not in operations(aws)


def test_an_obstacle_that_appears_after_the_plan_is_named_with_its_command(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    event = event_to_apply(plan(aws, cluster))
    protect_node(aws, cluster)
    refused = refusal(aws.invoke, "restore", event)
    assert (refused.type, changes(aws)) == ("ControlPlaneNotReplaceable", [])
    run_commands(aws, refused.message)
    assert aws.restore(event)["stage"] == "done"


def test_people_are_told_once_that_a_restore_takes_long(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.snapshot_pending_seconds = 33 * 60
    restore_id = begin(aws, cluster, timeout_seconds=60).result()["restore_id"]
    plan(aws, cluster)
    aws.advance(minutes=29)
    assert aws.finish_restore(cluster.name)["restore_id"] == restore_id, "a plan must not hide the end"
    begun, late, done = aws.messages
    assert "has begun" in begun["subject"] and "etcd-backup cancel" in begun["message"]
    assert "unusually long" in late["subject"] and "0 of 1 new snapshots" in late["message"]
    assert "is done" in done["subject"]


def test_the_command_for_a_control_plane_node_that_hangs(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    [node] = cluster.control_plane_nodes
    aws.terminating_seconds = 3600
    with aws.schedule():
        begin(aws, cluster)
        aws.advance(minutes=13)
    text = status_of(aws, cluster)["text"]
    assert f"--force --instance-ids {node}\n" in text
    run_commands(aws, text)


def test_a_daily_check_that_cannot_be_saved_restores_nothing(aws):
    """DynamoDB fails just when the plan is ready, and for longer than the SDK tries."""
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()

    def fail_from_now(call):
        if call.operation == "DescribeInstanceAttribute":
            aws.fail("dynamodb", "PutItem", count=10, code="InternalServerError", status=500)

    aws.after_each_call.append(fail_from_now)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert {call.service for call in writes(aws)} == {"dynamodb"}


def test_a_long_failure_is_shown_in_the_words_of_aws(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    message = "There is no capacity for this volume."
    aws.fail("ec2", "CreateVolume", count=999, code="InsufficientVolumeCapacity", status=500, message=message)
    with aws.schedule():
        begin(aws, cluster)
        aws.advance(minutes=15)
    text = status_of(aws, cluster)["text"]
    assert re.search(rf"Since 2026-11-22 07:3\d UTC, .*{message}", text)


def test_a_zone_without_capacity_only_delays_the_end(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    aws.zones_without_capacity = {"eu-west-2a"}
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    [warning] = answer["warnings"]
    assert "No control-plane node has attached the volume of main/a in eu-west-2a" in warning
    run_commands(aws, warning)
    aws.zones_without_capacity = set()
    aws.advance(minutes=5)
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_the_status_names_a_group_that_cannot_launch_a_control_plane_node(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    group = group_of(aws, cluster.control_plane_nodes[0])
    aws.zones_without_capacity = {"eu-west-2a"}
    begin(aws, cluster, timeout_seconds=540).result()
    [warning] = status_of(aws, cluster)["warnings"]
    assert "have no control-plane node" in warning and f"--auto-scaling-group-name {group.name}\n" in warning
    run_commands(aws, warning)


def test_a_write_goes_on_while_the_record_cannot_be_saved(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    planned = plan(aws, cluster)

    def slow_down():
        """The write takes over a minute. One renewal of the lock fails for longer than the SDK tries."""
        delay = aws.fail("ebs", "PutSnapshotBlock", count=9999, code="ResourceNotFoundException", status=404)
        aws.clock.after(70, lambda: setattr(delay, "count", 0))
        aws.fail("dynamodb", "PutItem", count=8, code="InternalServerError")

    when_first(aws, "StartSnapshot", slow_down)
    assert aws.invoke("restore", event_to_apply(planned))["stage"] == "done"
    assert changes(aws).count("StartSnapshot") == 1


def test_restores_of_several_clusters_run_side_by_side(aws):
    aws.take_usual_time()
    clusters = [aws.cluster(f"{name}.mycompany.tld", control_plane_nodes=1) for name in ("k8s", "other")]
    for cluster in clusters:
        cluster.back_up()
    with aws.schedule():
        for cluster in clusters:
            begin(aws, cluster, timeout_seconds=40)
        aws.advance(minutes=12)
    for cluster in clusters:
        answer = status_of(aws, cluster)
        assert answer["stage"] == "done"
        assert_runs_on(aws, cluster, volumes_of(answer))


# Plans, and the rollback


def test_a_plan_is_carried_out_as_it_was_shown(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    planned = plan(aws, cluster)
    assert planned["stage"] == "planned"
    plan(aws, cluster, at=f"{aws.now:%FT%TZ}")
    assert {call.operation for call in writes(aws)} == {"UpdateItem", "PutItem"}
    aws.advance(minutes=55)
    cluster.back_up()
    answer = restore_as_offered(aws, planned["text"].partition("Apply")[2])
    assert answer["stage"] == "done"
    for field in ("restore_id", "backup"):
        assert answer[field] == planned[field]
    assert volumes_of(answer, "old_volume_id") == volumes_of(planned, "old_volume_id")


@pytest.mark.parametrize("change", ["a restore", "an hour"])
def test_an_outdated_plan_is_refused(aws, change):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    planned = plan(aws, cluster)
    if change == "a restore":
        aws.plan_and_restore({"cluster": cluster.name})
    else:
        aws.advance(minutes=61)
    aws.calls.clear()
    event = event_to_apply(planned)
    with pytest.raises(FunctionError) as error:
        aws.invoke("restore", event)
    assert error.value.type == "PlanOutdated"
    assert aws.invoke("restore", {**event, "action": "status"})["problem"] == error.value.message
    assert not writes(aws)
    assert invoke_offered(aws, error.value.message)["stage"] == "planned"


def test_the_rollback_is_a_restore_of_the_replaced_data(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    old = {member: aws.ec2.volumes[id].image for member, id in cluster.volumes.items()}
    aws.advance(hours=1)
    put_on(aws, cluster, {f"main/{name}": replaced_image("main", "abc", name) for name in "abc"})
    restored = aws.plan_and_restore({"cluster": cluster.name})
    assert restored["stage"] == "done"
    *_, last = aws.ec2.snapshots.values()
    last.status = "error"  # one of the three is enough
    planned = invoke_offered(aws, restored["text"].partition("go back")[2])
    assert f"to roll back the restore {restored['restore_id']}" in planned["text"].splitlines()[0]
    back = apply(aws, planned)
    assert back["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(back))
    assert old.keys() == cluster.volumes.keys()
    # Only the replaced data has this Kubernetes cluster.
    assert b"5e1c0de5-0000-4000-8000-000000000002" in database_in(aws.ec2.volumes[cluster.volumes["main/a"]].image)


@pytest.mark.parametrize(
    "operation", ["StartSnapshot", "CreateVolume", "DeleteTags", "TerminateInstances", "AttachVolume"]
)
def test_a_new_plan_replaces_an_unfinished_restore(aws, operation):
    """AttachVolume isn't a call of the function. It means that control-plane nodes have attached the first volumes."""
    cluster = aws.cluster(control_plane_nodes=3 if operation == "AttachVolume" else 1, etcd_clusters=("main",))
    cluster.back_up()
    aws.advance(hours=2)
    with aws.schedule():
        running = begin(aws, cluster)
        if operation == "AttachVolume":
            aws.wait(
                until=lambda: len(cluster.findable()) == 3 and cluster.attached() and "CreateTags" in operations(aws)
            )
        else:
            aws.wait(until=lambda: operation in operations(aws))
        unfinished = aws.invoke("restore", {"cluster": cluster.name, "at": "2026-11-22T09:00:00Z"})
        assert unfinished["stage"] in STAGES_ON_THE_WAY
        planned = plan(aws, cluster, at="2026-11-22T09:00:00Z")
        answer = apply(aws, planned)
        assert answer["stage"] == "done"
        assert_runs_on(aws, cluster, volumes_of(answer))
        assert running.result()["restore_id"] == unfinished["restore_id"]
    aws.calls.clear()
    for action in ("status", "restore"):
        assert aws.invoke("restore", {**event_to_apply(unfinished), "action": action})["stage"] == "replaced"
    assert {call.service for call in writes(aws)} <= {"dynamodb"}


def test_an_event_that_still_reads_does_not_undo_a_restore_that_overtakes_it(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    cluster.lose_volumes()
    throttling = aws.fail("ebs", "GetSnapshotBlock", count=9999, code="RequestThrottledException")
    slow = aws.invoke_in_background("restore", {"cluster": cluster.name})
    aws.wait(until=lambda: "GetSnapshotBlock" in operations(aws))
    slow_caller = aws.calls[-1].access_key_id
    aws.before_each_call.append(
        lambda call: setattr(throttling, "count", 9999 if call.access_key_id == slow_caller else 0)
    )
    answer = aws.invoke("restore", {"cluster": cluster.name})
    assert (answer["stage"], slow.is_done) == ("done", False)
    aws.before_each_call.pop()
    throttling.count = 0
    try:
        assert slow.result()["stage"] == "planned"
    except FunctionError as error:
        assert error.type == "PlanOutdated"
    assert operations(aws).count("CreateVolume") == 1
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_members_and_encryption_are_known_while_no_volume_has_their_tags(aws):
    """The only backup is from the time when the cluster had one member."""
    cluster = aws.cluster(
        control_plane_nodes=1, etcd_clusters=("main",), volume={"encrypted": True, "kms_key_id": "key-1"}
    )
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.update_by_kops(control_plane_nodes=5)
    aws.advance(minutes=5)
    with aws.schedule():
        begin(aws, cluster)
        aws.wait(until=lambda: "TerminateInstances" in operations(aws))
        answer = aws.plan_and_restore({"cluster": cluster.name})
    assert len(volumes_of(answer)) == 5
    assert_all_is_encrypted(aws, "key-1")
    assert_runs_on(aws, cluster, volumes_of(answer))


@pytest.mark.parametrize("code", ["SnapshotLimitExceeded", "ConcurrentSnapshotLimitExceeded"])
def test_etcd_starts_even_if_ec2_takes_no_snapshot_of_the_old_volumes(aws, code):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes["main/a"]
    failure = aws.fail("ec2", "CreateSnapshot", count=9999, code=code, status=400)
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    [warning] = answer["warnings"]
    failure.count = 0
    run_commands(aws, warning)
    aws.advance(minutes=5)
    *_, taken = aws.ec2.snapshots.values()
    assert taken.volume.id == old
    assert plan(aws, cluster, backup=taken.id)["stage"] == "planned"


def test_a_restore_that_was_replaced_is_completed_after_a_failure(aws):
    """The old volumes are untagged already, and AWS throttles the first invocation of the new restore."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes["main/a"]
    with aws.schedule():
        running = begin(aws, cluster)
        aws.wait(until=lambda: "TerminateInstances" in operations(aws))
        planned = plan(aws, cluster)
        throttling = aws.fail("ebs", "StartSnapshot", count=9999, code="RequestThrottledException")
        answer = aws.invoke("restore", event_to_apply(planned), timeout_seconds=40)
        assert (answer["restore_id"], answer["stage"]) == (planned["restore_id"], "creating_volumes")
        throttling.count = 0
        answer = aws.finish_restore(cluster.name)
        running.result()
    assert answer["stage"] == "done"
    assert answer["members"][0]["old_volume_id"] == old
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_stopped_restore_need_not_lose_the_changes_since_its_backup(aws):
    """The old volumes have lost their tags, but the old control-plane nodes still use them."""
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    old = cluster.volumes
    with aws.schedule():
        running = begin(aws, cluster)
        denied = aws.fail("ec2", "TerminateInstances", count=0, code="UnauthorizedOperation", status=403)
        when_first(aws, "DeleteTags", lambda: setattr(denied, "count", 999))
        running.result()
        aws.advance(hours=1)
    status = status_of(aws, cluster)
    assert "TerminateInstances" in status["problem"]
    taken = invoke_offered(aws, status["text"].partition("To keep them")[2])
    assert {f"{backup['etcd_cluster']}/{backup['member']}" for backup in taken["backups"]} == old.keys()
    aws.advance(minutes=10)
    with pytest.raises(FunctionError, match="may not terminate the control-plane nodes"):
        plan(aws, cluster)
    denied.count = 0
    planned = plan(aws, cluster)
    assert planned["backup"]["id"] in {backup["id"] for backup in taken["backups"]}
    answer = apply(aws, planned)
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


# The same event again, and others at the same time


@pytest.mark.parametrize("lost", [False, True], ids=["a plan's id", "the name of a lost cluster"])
def test_a_repeated_event_changes_nothing_more(aws, lost):
    """The AWS CLI repeats an invocation if the answer is late, and people do, too."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    if lost:
        cluster.lose_volumes()
    event = {"cluster": cluster.name} if lost else event_to_apply(plan(aws, cluster))
    invocations = [aws.invoke_in_background("restore", event) for _ in range(2)]
    aws.wait(until=lambda: "CreateVolume" in operations(aws))
    late = aws.invoke("restore", event)
    first, second = [invocation.result() for invocation in invocations]
    answer = aws.finish_restore(cluster.name)
    assert first["restore_id"] == second["restore_id"] == late["restore_id"] == answer["restore_id"]
    assert operations(aws).count("CreateVolume") == 1
    assert_runs_on(aws, cluster, volumes_of(answer))

    aws.calls.clear()
    if lost:
        assert aws.invoke("restore", event)["stage"] == "planned"
    else:
        assert aws.invoke("restore", event) == {**answer, "action": "restore"}
        assert not writes(aws)
        assert aws.plan_and_restore({"cluster": cluster.name, "backup": answer["restore_id"]})["stage"] == "done"
        aws.calls.clear()
        assert aws.invoke("restore", event)["restore_id"] == answer["restore_id"]
    assert {call.service for call in writes(aws)} <= {"dynamodb"}, "this would undo what came after the event"
