"""Drills, and restores on an AWS that is as unreliable as the real one."""

import json
import re
from datetime import timedelta
from types import SimpleNamespace

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.crashes import Killer, recorded_restores, send
from harness.emulated_aws.ebs import hide_new_snapshots
from harness.etcd import Member, free_port
from harness.images import database_in, put_on, volume_with
from harness.invariants import run_commands
from harness.programs import require
from harness.restore_helpers import (
    KEY,
    ask,
    calls_of,
    changes,
    deny,
    plan,
    refusal,
    resources,
    small_cluster,
    stopped_at,
    work_on,
)
from harness.written_volume import is_accepted

pytestmark = pytest.mark.usefixtures("restore_rules")


def deployed_cluster(aws, **options):
    """A cluster in an account with a stack."""
    aws.settings["DRILL_INTERVAL_DAYS"] = "7"
    aws.invoke("converge", {})
    return small_cluster(aws, etcd_clusters=("main", "events"), **options)


def is_drilled_by_schedule(aws):
    earlier = len(aws.calls)
    aws.invoke("restore", SCHEDULED_EVENT)
    return "StartSnapshot" in changes(aws, earlier)


def audit(aws):
    """The only cluster in the audit's answer, and the kinds of the findings."""
    answer = aws.invoke("audit", SCHEDULED_EVENT)
    [cluster] = answer["clusters"]
    return cluster, [finding["kind"] for finding in answer["findings"]]


def test_a_drill_writes_reads_back_creates_and_deletes(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    before = resources(aws)
    answer = ask(aws, cluster, "drill")
    assert (answer["stage"], answer["problem"], answer["warnings"]) == ("done", None, [])
    assert answer["seconds"] >= aws.snapshot_pending_seconds + aws.volume_creating_seconds
    assert resources(aws) == before and not aws.messages

    made = [operation for operation in changes(aws) if operation != "PutSnapshotBlock"]
    assert sorted(made) == sorted(
        2 * ["StartSnapshot", "CompleteSnapshot", "CreateVolume", "DeleteVolume", "DeleteSnapshot"]
    )
    assert not [call for call in aws.calls if call.operation == "StartSnapshot" and call.parameters["Timeout"] != 10]
    created = calls_of(aws, "CreateVolume")
    read = {
        call.parameters["SnapshotId"] for call in aws.calls[: created[0].number] if call.operation == "GetSnapshotBlock"
    }
    assert read & {call.parameters["SnapshotId"] for call in created}

    [line] = re.findall(".*drill ended.*", aws.logs("restore"))
    assert answer["restore_id"] in line and answer["backup"]["id"] in line
    assert ask(aws, cluster, "status", restore_id=answer["restore_id"])["seconds"] == answer["seconds"]


def test_a_drill_keeps_the_warnings_of_its_plan_but_takes_over_no_restore(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    aws.advance(minutes=10)
    at = f"{aws.now - timedelta(minutes=1):%FT%TZ}"
    [of_plan] = plan(aws, cluster, at=at)["warnings"]
    stopped_at(aws, cluster, "creating_volumes")
    drill = ask(aws, cluster, "drill", at=at)
    assert (drill["stage"], drill["warnings"]) == ("done", [of_plan])


def test_a_killed_drill_leaves_nothing(aws):
    cluster = small_cluster(aws)
    before, drills = resources(aws), SimpleNamespace(name=f"{cluster.name}/drill")
    aws.default_settings()  # creates the table
    killer = Killer(aws, drills)
    send(aws, drills, {"cluster": cluster.name, "action": "drill"})
    for _ in range(200):
        if recorded_restores(aws, drills)[-1]["stage"] != "creating_volumes":
            break
        aws.advance(minutes=1)
        run = aws.invoke_in_background("restore", SCHEDULED_EVENT)
        aws.wait(until=lambda run=run: run.is_done or run.has_crashed())
    assert recorded_restores(aws, drills)[-1]["stage"] == "done"
    assert resources(aws) == before
    written = {"ebs:StartSnapshot", "ebs:PutSnapshotBlock", "ebs:CompleteSnapshot", "ebs:GetSnapshotBlock"}
    assert killer.calls_in("creating_volumes") >= written | {
        "ec2:CreateVolume",
        "ec2:DeleteVolume",
        "ec2:DeleteSnapshot",
    }


def test_the_first_check_is_a_drill_and_then_one_in_each_week(aws):
    cluster = small_cluster(aws)
    aws.settings["DRILL_INTERVAL_DAYS"] = "7"
    drilled = []
    for day in range(15):
        drilled += [day] if is_drilled_by_schedule(aws) else []
        aws.advance(hours=24)
    assert drilled == [0, 7, 14]

    aws.advance(days=7)
    aws.settings["DRILL_INTERVAL_DAYS"] = "0"
    assert not is_drilled_by_schedule(aws)
    assert len(aws.ec2.volumes) == 2 * len(
        cluster.control_plane_nodes
    )  # the control-plane node's root volume, and that of etcd


def test_a_drill_does_not_delay_a_restore(aws):
    cluster = small_cluster(aws)
    aws.settings["DRILL_INTERVAL_DAYS"] = "7"
    aws.next_volumes = ["creating"]
    drill = aws.invoke_in_background("restore", SCHEDULED_EVENT)
    aws.wait(until=lambda: "CreateVolume" in changes(aws))
    [of_drill] = [volume for volume in aws.ec2.volumes.values() if volume.snapshot_id]

    answer = work_on(aws, plan(aws, cluster))
    assert (answer["stage"], answer["warnings"], drill.is_done) == ("done", [], False)
    assert of_drill.id not in json.dumps(answer)

    # The drill only deletes what is its own.
    of_drill.state, after_restore = "available", resources(aws)
    drill.result()
    assert after_restore.keys() - resources(aws).keys() == {of_drill.id, of_drill.snapshot_id}
    assert ask(aws, cluster, "status")["restore_id"] == answer["restore_id"]


def use_up_quota(aws):
    message = "You have exceeded your maximum gp3 storage limit of 50 TiB in this region."
    # Both volumes are tried with an initialization rate, and then the first one without it.
    aws.fail("ec2", "CreateVolume", count=3, code="VolumeLimitExceeded", status=400, message=message)
    return message


OBSTACLES = {
    "key only decrypts": lambda aws: deny(aws, "kms:GenerateDataKey"),
    "StartSnapshot": lambda aws: deny(aws, "ebs:StartSnapshot"),
    "CreateVolume": lambda aws: deny(aws, "ec2:CreateVolume"),
    "tags of snapshots": lambda aws: deny(aws, "ec2:CreateTags", "*:snapshot/*"),
    "tags of volumes": lambda aws: deny(aws, "ec2:CreateTags", "*:volume/*"),
    "quota": use_up_quota,
    "unusable key": lambda aws: aws.key_states.update({KEY: "Disabled"}) or "KMS key is disabled",
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_an_obstacle_reaches_the_alert_topic_with_the_words_of_aws(aws, obstacle):
    cluster = deployed_cluster(aws, volume={"encrypted": True, "kms_key_id": KEY} if "key" in obstacle else None)
    before, words = resources(aws), OBSTACLES[obstacle](aws)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert resources(aws) == before
    found, kinds = audit(aws)
    assert "not_restorable" in kinds and found["restorable"] is False
    alert = aws.messages[-1]["message"]
    assert words in alert
    assert "key" not in obstacle or "KmsKeyArns" in alert

    if obstacle == "quota":  # it has been raised by now
        assert f"etcd-backup drill {cluster.name}" in alert
        seconds = ask(aws, cluster, "drill")["seconds"]
        found, kinds = audit(aws)
        assert "not_restorable" not in kinds and (found["restorable"], found["last_drill"]["seconds"]) == (
            True,
            seconds,
        )


def test_leftovers_come_with_commands_and_stop_further_drills(aws):
    cluster = deployed_cluster(aws)
    before = resources(aws)
    deny(aws, ["ec2:DeleteVolume", "ec2:DeleteSnapshot"])
    [warning] = ask(aws, cluster, "drill")["warnings"]
    assert "is not authorized to perform: ec2:Delete" in warning
    audit(aws)
    assert "aws ec2 delete-volume" in aws.messages[-1]["message"]
    run_commands(aws, warning)
    assert resources(aws) == before

    aws.permissions.clear()
    aws.advance(days=8)
    assert not is_drilled_by_schedule(aws)
    assert ask(aws, cluster, "drill")["warnings"] == []
    aws.advance(days=8)
    assert is_drilled_by_schedule(aws)


def test_a_new_snapshot_may_not_exist_for_two_minutes_for_each_api(aws):
    cluster = small_cluster(aws)
    [newest] = cluster.back_up().values()
    hide_new_snapshots(aws, seconds=120)
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert (answer["stage"], answer["problem"], answer["backup"]["id"]) == ("done", None, newest)
    assert changes(aws).count("StartSnapshot") == 1


@pytest.mark.parametrize("seconds", [55, 90])
@pytest.mark.parametrize("operation", ["PutSnapshotBlock", "GetSnapshotBlock"])
def test_the_tags_of_a_written_snapshot_may_take_a_minute_to_count(aws, operation, seconds):
    cluster, denied_at = small_cluster(aws), []

    def deny_at_first(call):
        if call.operation == operation and "etcd-backup/restore" in aws.ec2.tags[call.parameters["SnapshotId"]]:
            denied_at.append(aws.now)
            if aws.now < denied_at[0] + timedelta(seconds=seconds):
                aws.fail("ebs", operation, code="AccessDeniedException", status=403)

    aws.before_each_call.append(deny_at_first)
    answer = ask(aws, cluster, "drill")
    if seconds < 60:
        assert (answer["stage"], answer["problem"]) == ("done", None)
    else:
        assert answer["stage"] == "cancelled" and f"ebs:{operation} failed" in answer["problem"]


def test_passing_errors_do_not_stop_a_drill(aws):
    cluster = small_cluster(aws)
    aws.fail("ebs", "StartSnapshot", count=3, code="ConcurrentLimitExceededException", status=400)
    aws.fail("ebs", "PutSnapshotBlock", count=3, code="ValidationException", status=400)
    aws.fail("ebs", "CompleteSnapshot", code="RequestThrottled", status=400)
    aws.fail("ebs", "ListSnapshotBlocks", code="RequestTimeout", status=400)
    # These last longer than the SDK tries by itself.
    aws.fail("ec2", "DescribeVolumes", count=20, code="RequestThrottled", status=400)
    aws.fail("ec2", "DeleteVolume", count=10, code="RequestTimeout", status=400)

    def lack_capacity_for_the_rate(call):
        if call.operation == "CreateVolume" and "VolumeInitializationRate" in call.parameters:
            aws.fail("ec2", "CreateVolume", code="InsufficientVolumeCapacity", status=500)

    aws.before_each_call.append(lack_capacity_for_the_rate)
    before, answer = resources(aws), ask(aws, cluster, "drill")
    assert (answer["stage"], answer["problem"], answer["warnings"]) == ("done", None, [])
    assert resources(aws) == before
    has_rate = ["VolumeInitializationRate" in call.parameters for call in calls_of(aws, "CreateVolume")]
    assert has_rate[0] and not has_rate[-1]


def test_zeros_stay_zeros_on_an_encrypted_volume(aws, tmp_path):
    """Blocks that were never written read as noise there."""
    require("etcd")
    value = b"before" + bytes(1_400_000) + b"after"
    source = Member("etcd-a", tmp_path / "source", free_port())
    try:
        source.put("/registry/namespaces/kube-system", "k8s:enc:aescbc:v1:key1:secret")
        source.put("/zeros", value)
    finally:
        source.stop()
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume={"encrypted": True})
    put_on(aws, cluster, {"main/a": volume_with(tmp_path / "source", tmp_path)})
    cluster.back_up()
    assert aws.plan_and_restore({"cluster": cluster.name})["stage"] == "done"
    volume = aws.ec2.volumes[cluster.volumes["main/a"]]
    assert volume.encrypted and is_accepted(volume) and value in database_in(volume.image)


def test_an_event_that_names_a_drill_as_a_restore_is_told_so(aws):
    cluster = small_cluster(aws)
    id = ask(aws, cluster, "drill")["restore_id"]
    error = refusal(ask, aws, cluster, "restore", restore_id=id)
    assert error.type == "RestoreNotFound" and f"{id} is a drill" in error.message
