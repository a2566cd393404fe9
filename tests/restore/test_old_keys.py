"""The clean-up and `prune` keep the keys of each backup, and never take a failed read for "there is none"."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.images import put_on, sound_image, with_other_uid
from harness.restore_helpers import calls_of
from harness.stack import STORE, Stack, down

NAME = "k8s.mycompany.tld"
KEY = "pki/private/kubernetes-ca/keyset.yaml"


def snapshots_of(aws, volume):
    return [id for id, snapshot in aws.ec2.snapshots.items() if snapshot.volume_id == volume]


def disks_of(aws, cluster):
    devices = aws.ec2.get_instance(cluster.control_plane_nodes[0]).block_device_mapping.values()
    return [device.volume_id for device in devices if device.volume_id not in cluster.volumes.values()]


def rebuilt_and_restored(aws, meanwhile=lambda stack, cluster: None, **options):
    """Returns the disks of the first node, whose snapshots are past their retention."""
    stack = Stack(aws, RETAIN_COUNT="3", HOURLY_RETAIN_COUNT="0", SNAPSHOT_LOCK="none")
    cluster = stack.add_cluster(**options)
    disks = disks_of(aws, cluster)
    aws.advance(days=2)
    stack.run(minutes=15)
    backup = snapshots_of(aws, cluster.volumes["main/a"])[-1]
    stack.delete(cluster)
    stack.create(cluster)
    meanwhile(stack, cluster)
    assert aws.plan_and_restore({"cluster": NAME, "backup": backup})["stage"] == "done"
    aws.advance(days=7)
    return cluster, disks


def delete_old_backups(aws, cluster):
    """Then only the state store shows that the keys have changed."""
    for id, snapshot in [*aws.ec2.snapshots.items()]:
        if snapshot.volume_id not in aws.ec2.volumes and "k8s.io/etcd/main" in aws.ec2.tags[id]:
            aws.ec2.delete_snapshot(id)


def fail_keys(aws, cluster):
    fault = down(aws, "s3", "ListObjectsV2", "ServiceUnavailable", 503)
    fault.parameters = {"Prefix": cluster.file_in(STORE, "pki/private/")["Key"]}
    return fault


def report(aws):
    aws.invoke("audit", {"alert": "changes"})
    return aws.command("report").stdout


def prune(aws, *options):
    return json.loads(aws.command("prune", NAME, "--yes", "--state", STORE, *options, "-o", "json").stdout)


@pytest.mark.parametrize("failing", cases(["keys"], ["all"]))
def test_a_failure_of_s3_holds_the_clean_up_until_it_ends(aws, failing):
    cluster, _ = rebuilt_and_restored(aws)
    [root] = disks_of(aws, cluster)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(days=4)
    fault = fail_keys(aws, cluster) if failing == "keys" else down(aws, "s3", "*", "ServiceUnavailable", 503)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert len(snapshots_of(aws, root)) == 3
    assert "the clean-up is held: s3:ListBucket" in report(aws)
    fault.count = 0
    aws.advance(minutes=15)
    aws.invoke("restore", SCHEDULED_EVENT)
    # The first one may have the keys for the rollback.
    assert len(snapshots_of(aws, root)) == 1


def test_the_keys_stay_if_the_last_node_could_not_boot(aws):
    stack = Stack(aws, RETAIN_COUNT="3", HOURLY_RETAIN_COUNT="0", SNAPSHOT_LOCK="none")
    cluster = stack.add_cluster()
    [root] = disks_of(aws, cluster)
    aws.advance(days=3)
    stack.run(minutes=15)
    aws.cannot_boot.add(NAME)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(days=1)
    with_keys = snapshots_of(aws, root)
    stack.delete(cluster)
    aws.cannot_boot.clear()
    stack.create(cluster)
    aws.advance(days=5)
    assert aws.command("accept", NAME, "--yes").returncode == 0
    aws.invoke("restore", SCHEDULED_EVENT)
    assert snapshots_of(aws, root) == with_keys
    prune(aws)
    assert snapshots_of(aws, root) == with_keys[-1:]


@pytest.mark.slow
def test_prune_keeps_the_root_snapshots_while_the_keys_cannot_be_listed(aws):
    cluster, [root] = rebuilt_and_restored(aws)
    delete_old_backups(aws, cluster)
    fail_keys(aws, cluster)
    answer = prune(aws)
    assert len(snapshots_of(aws, root)) == 2 and answer["deleted"] and "s3:ListBucket" in answer["text"]


@pytest.mark.slow
@pytest.mark.parametrize("why", ["discarded", "synced"])
def test_keys_stay_with_their_data(aws, why):
    def meanwhile(stack, cluster):
        aws.advance(days=1)
        if why == "discarded":
            stack.delete(cluster)
            stack.create(cluster)
        else:
            aws.boto("s3").put_object(**cluster.file_in(STORE, KEY), Body=b"new secret")

    _, [root] = rebuilt_and_restored(aws, meanwhile)
    first, last = snapshots_of(aws, root)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert snapshots_of(aws, root) == [first, last]
    oldest = next(id for id in aws.ec2.snapshots if "k8s.io/etcd/main" in aws.ec2.tags[id])
    backup = snapshots_of(aws, aws.ec2.snapshots[oldest].volume_id)[-1]
    aws.boto("ec2").lock_snapshot(SnapshotId=backup, LockMode="governance", LockDuration=90)
    prune(aws)
    assert snapshots_of(aws, root) == [last]


@pytest.mark.slow
@pytest.mark.parametrize("has_backups", [True, False])
def test_each_disk_of_the_node_stays(aws, has_backups):
    cluster, disks = rebuilt_and_restored(aws, has_second_disk=True)
    if not has_backups:
        delete_old_backups(aws, cluster)
    prune(aws)
    assert [len(snapshots_of(aws, disk)) for disk in disks] == [1, 1]


def test_the_snapshots_of_a_renamed_schedule_stay_for_prune(aws):
    cluster = Stack(aws, RETAIN_COUNT="2", HOURLY_RETAIN_COUNT="0").add_cluster()
    [root], [policy] = disks_of(aws, cluster), aws.policies.values()
    monthly = {"Name": "Monthly", "CopyTags": True, "RetainRule": {"Count": 12}}
    monthly["CreateRule"] = {"CronExpression": "cron(0 6 23 * ? *)"}
    for name in ("Monthly", "Each month"):
        details = policy.details | {"Schedules": [policy.details["Schedules"][0], monthly | {"Name": name}]}
        aws.boto("dlm").update_lifecycle_policy(PolicyId=policy.id, PolicyDetails=details)
        aws.advance(days=1)
    of_month, _ = snapshots_of(aws, root)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(days=15)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert snapshots_of(aws, root) == [of_month]
    assert of_month in prune(aws)["deleted"]


@pytest.mark.slow
@pytest.mark.parametrize(("record", "options"), [("alerts", []), ("accepted", ["--older-than=1d"])])
def test_nothing_is_deleted_while_a_record_is_garbled(aws, record, options):
    cluster, _ = rebuilt_and_restored(aws)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(days=4)
    key = {"cluster": {"S": f"{NAME}/{record}"}}
    aws.boto("dynamodb").put_item(TableName="restores", Item=key | {"version": {"S": "1"}, "record": {"S": "{"}})
    assert "can't be read" in prune(aws, *options).get("errorMessage", "")
    aws.invoke("restore", SCHEDULED_EVENT)
    assert not calls_of(aws, "DeleteSnapshot") and "the clean-up is held" in report(aws)


@pytest.mark.slow
def test_the_clean_up_reads_no_old_backup(aws, tmp_path):
    """The records only have room for some verifications. After 100 rebuilds, the oldest are forgotten."""
    stack = Stack(aws, RETAIN_COUNT="2", HOURLY_RETAIN_COUNT="0")
    cluster, reads = stack.add_cluster(), []
    for day in range(7):
        stack.delete(cluster)
        stack.create(cluster)
        put_on(aws, cluster, {"main/a": with_other_uid(sound_image("main", "a", "a"), tmp_path, day)})
        aws.advance(days=1)
        cluster.back_up_by_kops(STORE)
        assert aws.command("accept", NAME, "--yes").returncode == 0
        aws.boto("dynamodb").delete_item(TableName="restores", Key={"cluster": {"S": f"{NAME}/backups"}})
        aws.calls.clear()
        aws.invoke("restore", SCHEDULED_EVENT)
        reads.append(len({call.parameters["SnapshotId"] for call in calls_of(aws, "ListSnapshotBlocks")}))
    assert max(reads[3:]) <= max(reads[:3]), reads


@pytest.mark.slow
def test_prune_asks_the_stack_for_the_keys_if_no_state_store_is_named(aws):
    cluster, [root] = rebuilt_and_restored(aws)
    delete_old_backups(aws, cluster)
    assert aws.command("prune", NAME, "--yes", environment={"KOPS_STATE_STORE": None}).returncode == 0
    assert len(snapshots_of(aws, root)) == 1
