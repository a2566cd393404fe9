"""Tests what a restore checks: kops's spec, the state store, what it has written, and whether etcd is healthy."""

import re
from datetime import timedelta

import pytest

from harness.fleet import FULL_SIZE, SECRET_IN_SPEC
from harness.images import node, put_on, sound_image, with_objects
from harness.invariants import assert_runs_on, volumes_of
from harness.restore_helpers import ask, changes, refusal, when_first, work_on

pytestmark = pytest.mark.usefixtures("restore_rules")

BUCKET = "my-kops-state"
STORE = f"s3://{BUCKET}"
COMMAND = "backups/etcd/main/control/2026-11-22T07:31:00Z-000000/_command.json"


def cluster_with_store(aws, control_plane_nodes=1, **options):
    cluster = aws.cluster(control_plane_nodes=control_plane_nodes, **options)
    aws.settings["STATE_STORE"] = cluster.write_control_files(BUCKET)
    return cluster


def restore(aws, cluster, **fields):
    return aws.plan_and_restore({"cluster": cluster.name, **fields})


def files(aws):
    return [file["Key"] for file in aws.boto("s3").list_objects_v2(Bucket=BUCKET).get("Contents", [])]


def backed_up_by_nodes(aws):
    return {file.split("/")[3] for file in files(aws) if file.endswith("-000001/_etcd_backup.meta")}


def kinds_of_volumes(aws, answer):
    volumes = [aws.ec2.volumes[id] for id in volumes_of(answer).values()]
    return {(volume.volume_type, volume.size, bool(volume.encrypted)) for volume in volumes}


# Other etcd clusters


def test_all_etcd_clusters_start_after_kops_has_replaced_lost_volumes_by_blank_ones(aws):
    cluster = cluster_with_store(aws, control_plane_nodes=3, etcd_clusters=("main", "events", "cilium"))
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes[:2])
    cluster.lose_volumes(*(member for member in cluster.members if not member.endswith("/c")))
    cluster.update_by_kops()
    aws.advance(minutes=5)
    cluster.back_up()
    assert len(cluster.attached()) == 9 and not backed_up_by_nodes(aws)

    answer = restore(aws, cluster)

    assert (answer["stage"], answer["healthy"]) == ("done", True)
    assert backed_up_by_nodes(aws) == {"main", "events", "cilium"}
    assert volumes_of(answer) == cluster.volumes
    assert_runs_on(aws, cluster, volumes_of(answer))


# kops's spec


def test_the_spec_says_which_etcd_clusters_there_are_and_what_their_volumes_are_like(aws):
    volume = {"type": "io2", "size": 30, "iops": 500, "encrypted": True}
    cluster = cluster_with_store(aws, etcd_clusters=("main", "cilium"), volume=volume)
    cluster.lose_volumes()
    # The folder of cilium stays in the state store, and events has none yet.
    cluster.update_by_kops(etcd_clusters=("main", "events"))
    cluster.lose_volumes()
    key = aws.boto("kms").create_key()["KeyMetadata"]["Arn"]
    cluster.write_spec(STORE, kmsKeyId=key)

    answer = aws.restore({"cluster": cluster.name})

    assert (answer["stage"], volumes_of(answer).keys()) == ("done", {"main/a", "events/a"})
    assert kinds_of_volumes(aws, answer) == {("io2", 30, True)}
    assert {(aws.ec2.volumes[id].iops, aws.ec2.volumes[id].kms_key_id) for id in volumes_of(answer).values()} == {
        (500, key)
    }
    assert "cilium" not in answer["text"]
    assert_runs_on(aws, cluster, volumes_of(answer))


@pytest.mark.parametrize("has_spec", [True, False])
def test_volumes_are_encrypted_unless_something_says_that_they_were_not(aws, has_spec):
    cluster = cluster_with_store(aws, volume=FULL_SIZE)
    if has_spec:
        cluster.write_spec(STORE)
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name})
    assert kinds_of_volumes(aws, answer) == {("gp3", 20, not has_spec)}


def test_a_plan_warns_if_it_differs_from_the_spec(aws):
    cluster = cluster_with_store(aws)
    cluster.back_up()
    cluster.write_spec(STORE)
    assert ask(aws, cluster, "plan")["warnings"] == []

    key = aws.boto("kms").create_key()["KeyMetadata"]["Arn"]
    [warning] = ask(aws, cluster, "plan", kms_key_id=key)["warnings"]
    assert "encrypt" in warning and "kops update cluster" in warning

    cluster.write_spec(STORE, encryptedVolume=True)
    [warning] = ask(aws, cluster, "plan")["warnings"]
    assert "encrypt" in warning and "kops update cluster" in warning

    cluster.write_spec(STORE, backup_store="s3://elsewhere/etcd")
    [warning] = [warning for warning in ask(aws, cluster, "plan")["warnings"] if "s3://elsewhere/etcd/main" in warning]
    assert "--local" in warning
    assert {call.parameters["Bucket"] for call in aws.calls if call.service == "s3"} == {BUCKET}


def test_the_spec_is_never_quoted(aws):
    cluster = cluster_with_store(aws)
    cluster.write_spec(STORE)
    file = cluster.file_in(STORE, "cluster-completed.spec")
    sound = aws.boto("s3").get_object(**file)["Body"].read().decode()
    # Parsers quote the line or the value at which they fail.
    broken = [
        sound.replace("host: ", 'host: ["', 1),
        f"spec:\n  etcdClusters: {SECRET_IN_SPEC}\n",
        sound.replace("    - instanceGroup:", f"    - volumeSize: {SECRET_IN_SPEC}\n      instanceGroup:"),
    ]
    assert sound not in broken
    answers = []
    for spec in [*broken, sound]:
        aws.boto("s3").put_object(**file, Body=spec)
        answers += [ask(aws, cluster, "plan"), aws.invoke("audit", {})]
    answers.append(work_on(aws, answers[-2]))
    assert any(call.parameters.get("Key") == file["Key"] for call in aws.calls if call.service == "s3")
    written = [call.parameters for call in aws.calls if call.service in ("dynamodb", "sns")]
    assert SECRET_IN_SPEC not in f"{answers} {written} {aws.logs('restore')} {aws.logs('audit')}"


@pytest.mark.parametrize(
    ("kubernetes", "etcd"), [("1.34.3", "3.5.21"), ("1.33.9", "3.6.12")], ids=["Kubernetes", "etcd"]
)
def test_a_backup_from_before_an_upgrade_gets_the_steps_in_the_right_order(aws, tmp_path, kubernetes, etcd):
    cluster = cluster_with_store(aws)
    # Only the control-plane nodes' version counts.
    nodes = (
        node("i-0a", "v1.33.4")
        | node("i-0b", "v1.31.0", is_control_plane=False)
        | node("i-0c", "v1.35.0", is_control_plane=False)
    )
    put_on(aws, cluster, {"main/a": with_objects(sound_image("main", "a", "a"), tmp_path, nodes)})
    aws.advance(minutes=15)
    backups = [cluster.back_up()["main/a"], cluster.back_up_by_kops(STORE, etcd="3.5.21")]
    cluster.write_spec(STORE, kubernetes="1.33.9", etcd="3.5.25")
    planned = ask(aws, cluster, "plan")
    assert planned["warnings"] == [] and "1.33.4" in planned["text"]

    cluster.write_spec(STORE, kubernetes=kubernetes, etcd=etcd)
    for backup in backups:
        [warning] = ask(aws, cluster, "plan", backup=backup)["warnings"]
        assert all(version in warning for version in (["1.33", "1.34"] if etcd == "3.5.21" else ["3.5", "3.6"]))
        assert "set the old version in kops before you restore, without a rolling update" in warning
        assert warning.endswith("explain failed-upgrade")


def test_a_restore_during_an_upgrade_does_not_look_like_a_mistake(aws):
    cluster = cluster_with_store(aws)
    cluster.write_spec(STORE, etcd="3.6.12")
    cluster.lose_volumes()
    done = aws.restore({"cluster": cluster.name})
    [warning] = done["warnings"]
    assert done["stage"] == "done" and "nodes start the newer version. To undo the upgrade instead" in warning
    assert "Before you restore" not in warning and "must be replaced" not in warning


def test_the_version_of_etcd_in_a_backup_of_kops_is_the_one_that_ran(aws):
    cluster = cluster_with_store(aws)
    cluster.write_spec(STORE, etcd="3.5.21")
    aws.advance(minutes=15)
    cluster.back_up_by_kops(STORE, etcd="3.4.13")  # its `clusterSpec` wants 3.5 already
    [warning] = ask(aws, cluster, "plan")["warnings"]
    assert "3.4" in warning and "upgraded" in warning


# The state store


def test_control_plane_nodes_stay_if_the_folder_in_the_state_store_is_deleted(aws):
    cluster = cluster_with_store(aws)
    cluster.back_up()
    before, planned = (cluster.volumes, cluster.control_plane_nodes), ask(aws, cluster, "plan")

    def delete_folder():
        for file in files(aws):
            aws.boto("s3").delete_object(Bucket=BUCKET, Key=file)

    when_first(aws, "CreateVolume", delete_folder)
    answer = work_on(aws, planned)
    assert (answer["stage"], answer["problem_type"]) == ("creating_volumes", "StateStoreUnsafe")
    error = refusal(ask, aws, cluster, "plan")
    assert error.type == "StateStoreUnsafe"
    assert f"{STORE} has no files" in error.message and "delete" not in error.message
    assert (cluster.volumes, cluster.control_plane_nodes) == before


@pytest.mark.parametrize(
    "operation", ["CreateVolume", "CreateSnapshot"], ids=["at first", "without control-plane nodes"]
)
def test_a_command_that_appears_in_the_state_store_stops_a_restore(aws, operation):
    """New control-plane nodes would apply it, and overwrite the restored data."""
    cluster = cluster_with_store(aws)
    before, command = cluster.volumes, cluster.file_in(STORE, COMMAND)
    when_first(aws, operation, lambda: aws.boto("s3").put_object(**command, Body="{}"))

    answer = restore(aws, cluster)

    assert answer["problem_type"] == "StateStoreUnsafe" and "_command.json" in answer["problem"]
    aws.advance(minutes=5)
    assert cluster.volumes == (before if operation == "CreateVolume" else {})
    aws.boto("s3").delete_object(**command)
    answer = work_on(aws, answer)
    assert (answer["stage"], answer["healthy"]) == ("done", True)


# Reading back


@pytest.mark.parametrize("nth", [1, 3])
def test_a_block_that_changes_on_its_way_into_a_snapshot_is_noticed(aws, nth):
    """The change is within a value, so the file system and the database are still sound."""
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    name, seen = b"pv-invoices", []

    def change(block):
        seen.extend([block] if name in block else [])
        return block.replace(name, b"pv-invoicez") if name in block and len(seen) == nth else block

    aws.change_written_block = change
    answer = restore(aws, cluster)
    assert (answer["stage"], answer["problem_type"]) == ("creating_volumes", "VolumeFailed")
    assert not {"DeleteTags", "TerminateInstances"} & {*changes(aws)}

    answer = work_on(aws, answer)
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))  # all members have the same database


# Whether etcd is healthy


def test_etcd_serves_when_kops_has_backed_up_every_etcd_cluster(aws):
    cluster = cluster_with_store(aws)
    aws.first_backup_seconds = (10, 240)
    answer = restore(aws, cluster)
    assert (answer["stage"], answer["healthy"], answer["warnings"]) == ("done", True, [])
    assert backed_up_by_nodes(aws) == {"main", "events"}


@pytest.mark.parametrize("reason", ["no control-plane node", "events does not start", "main has other data"])
def test_etcd_does_not_count_as_healthy_if(aws, restore_rules, reason):
    cluster = cluster_with_store(aws)
    old = aws.ec2.volumes[cluster.volumes["main/a"]].image
    if reason == "no control-plane node":
        aws.zones_without_capacity = {"eu-west-2a"}
    else:
        restore_rules.copies_volumes = True
        member, image = ("events/a", None) if "events" in reason else ("main/a", old)

        def change_data(call):
            if call.operation == "CreateTags" and "TerminateInstances" in changes(aws):
                put_on(aws, cluster, {member: image})

        aws.after_each_call.append(change_data)

    answer = restore(aws, cluster)

    assert (answer["stage"], answer["healthy"]) == ("done", False)
    tagged_at = max(call.at for call in aws.calls if call.operation == "CreateTags")
    assert aws.now - tagged_at < timedelta(minutes=15)
    assert reason == "main has other data" or aws.now - tagged_at >= timedelta(minutes=10)
    [warning] = [
        warning for warning in answer["warnings"] if re.search("could not be confirmed|have the restored data", warning)
    ]
    assert ("events" if "events" in reason else "main") in warning
    assert warning in answer["text"] and warning in aws.messages[-1]["message"]


@pytest.mark.parametrize("reason", ["copy", "no state store", "no etcd-cluster-spec"])
def test_nobody_knows_whether_etcd_is_healthy_with(aws, reason):
    cluster = cluster_with_store(aws)
    cluster.back_up()
    if reason == "no state store":
        aws.settings.clear()
    elif reason == "no etcd-cluster-spec":
        aws.boto("s3").delete_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-spec"))
    began = aws.now
    answer = restore(aws, cluster, **({"copy": True} if reason == "copy" else {}))
    assert (answer["stage"], answer["healthy"]) == ("done", None)
    assert cluster.attached().keys() == volumes_of(answer).keys() == {"main/a", "events/a"}
    assert aws.now - began < timedelta(minutes=10)
