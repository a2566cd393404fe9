"""Tests the whole function `restore`: the volumes that a restore creates."""

import pytest

from harness.cases import cases
from harness.emulated_aws.ec2 import tag_list
from harness.fleet import FULL_SIZE
from harness.images import read_file
from harness.invariants import assert_runs_on, invoke_offered, run_commands, volumes_of
from harness.restore_helpers import (
    age_tags,
    apply,
    assert_all_is_encrypted,
    calls_of,
    group_of,
    plan,
    problem_of,
    refusal,
    restore_as_offered,
    small_cluster,
    when_first,
    writes,
)

pytestmark = pytest.mark.usefixtures("restore_rules")


# What a restore does


@pytest.mark.parametrize(
    ("options", "lost"),
    cases(
        [({"volume": FULL_SIZE}, False)],
        [({"control_plane_nodes": 5, "etcd_clusters": ("main",), "zones": ("a", "b", "c", "a", "b")}, True)],
    ),
    ids=["three nodes", "five nodes, lost"],
)
def test_a_restore_only_needs_the_clusters_name(aws, options, lost):
    aws.page_size = 3  # so that listings have several pages
    cluster = aws.cluster(**options)
    snapshots = cluster.back_up()
    old_nodes, old = cluster.control_plane_nodes, cluster.volumes
    if lost:
        cluster.lose_volumes()

    answer = aws.restore({"cluster": cluster.name})
    if not lost:
        assert (answer["stage"], cluster.control_plane_nodes) == ("planned", old_nodes)
        assert {call.service for call in writes(aws)} == {"dynamodb"}
        answer = restore_as_offered(aws, answer["text"].partition("Apply")[2])

    assert answer["stage"] == "done"
    # The last snapshot has the newest data.
    assert answer["backup"]["id"] == snapshots[max(member for member in snapshots if member.startswith("main/"))]
    assert volumes_of(answer, "old_volume_id") == {member: None if lost else old[member] for member in old}
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert sorted(answer["control_plane_nodes"]) == sorted(old_nodes)
    assert len(cluster.control_plane_nodes) == len(old_nodes)
    assert not {*cluster.control_plane_nodes} & {*old_nodes}


@pytest.mark.parametrize("source", ["snapshots", "kops"])
def test_other_etcd_clusters_begin_anew_if_blank_volumes_took_the_place_of_theirs(aws, source):
    """etcd-manager starts nothing on blank volumes, and the API server needs events."""
    cluster = aws.cluster(control_plane_nodes=1)
    if source == "kops":
        aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    else:
        cluster.back_up()
    aws.advance(minutes=5)
    cluster.lose_volumes()
    cluster.update_by_kops()
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert volumes_of(answer).keys() == {"main/a", "events/a"}
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert volumes_of(plan(aws, cluster, backup=answer["backup"]["id"])).keys() == {"main/a", "events/a"}


@pytest.mark.parametrize("target", ["k8s.io/etcd/main=a/a", "KubernetesCluster=other.mycompany.tld"])
def test_a_target_tag_never_gives_a_volume_to_another_member(aws, target):
    """Only the state store is left, so the volumes get their tags from scratch."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main", "events", "cilium"))
    aws.settings = {"STATE_STORE": cluster.write_control_files("my-kops-state"), "TARGET_TAGS": target}
    before = {member: dict(aws.ec2.tags[id]) for member, id in cluster.volumes.items()}
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name})
    assert {member: aws.ec2.tags[id] for member, id in volumes_of(answer).items()} == before


@pytest.mark.parametrize(
    ("kops", "role", "others"), [("1.36", "control-plane", {"backup": "etcd"}), ("1.25", "master", {})]
)
def test_a_target_tag_never_overwrites_a_tag_by_which_nodes_find_a_volume(aws, kops, role, others):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), kops=kops)
    aws.settings["TARGET_TAGS"] = ",".join([f"k8s.io/role/{role}=true", *map("=".join, others.items())])
    cluster.back_up()
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert aws.ec2.tags[cluster.volumes["main/a"]].items() >= (others | {f"k8s.io/role/{role}": "1"}).items()


def test_old_data_gets_the_version_of_etcd_that_control_plane_nodes_have_now(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    before_upgrade = cluster.back_up()["main/a"]
    aws.advance(hours=1)
    after_upgrade = cluster.back_up()["main/a"]
    plan(aws, cluster, backup=before_upgrade)
    assert after_upgrade in {call.parameters["SnapshotId"] for call in aws.calls if call.service == "ebs"}

    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    spec = f"{cluster.name}/backups/etcd/main/control/etcd-cluster-spec"
    aws.boto("s3").put_object(Bucket="my-kops-state", Key=spec, Body='{"memberCount":1,"etcdVersion":"3.7.1"}')
    answer = aws.plan_and_restore({"cluster": cluster.name, "backup": before_upgrade})
    assert read_file(aws.ec2.volumes[volumes_of(answer)["main/a"]].image, "/state").endswith(b"3.7.1")


@pytest.mark.parametrize("kops", ["1.11", "1.25", "1.36"])
def test_control_plane_nodes_of_every_kops_version_find_volumes_from_old_snapshots(aws, kops):
    """Before kops 1.26, volumes and their snapshots have only one of the two role tags."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), kops="1.25")
    cluster.back_up()
    cluster.lose_volumes()
    aws.watched_clusters[cluster.name].kops = kops
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


@pytest.mark.parametrize(
    "changed",
    [{"Name": "data"}, {"k8s.io/etcd/main": None, "k8s.io/role/master": None}],
    ids=["another Name", "only Name"],
)
def test_iam_allows_each_change_of_tags_whichever_tag_shows_the_member(aws, changed):
    cluster = small_cluster(aws, kops="1.25")  # It has only one role tag, which leaves the least room.
    old = cluster.volumes["main/a"]
    tags = {key: value for key, value in (aws.ec2.tags[old] | changed).items() if value}
    assert "k8s.io/role/control-plane" not in tags
    aws.ec2.tags[old] = tags | {f"tag-{n}": "blue" for n in range(50 - len(tags))}
    age_tags(aws, old)
    if "Name" not in changed:
        run_commands(aws, refusal(plan, aws, cluster).message)
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert (answer["stage"], answer["warnings"]) == ("done", []), answer["text"]
    assert [call.parameters["VolumeId"] for call in calls_of(aws, "CreateSnapshot")] == [old]
    assert aws.ec2.tags[old]["etcd-backup/replaced-by"] == volumes_of(answer)["main/a"]
    assert "Name" not in aws.ec2.tags[old]


def test_new_volumes_are_like_the_old_ones_and_get_their_tags(aws):
    cluster = aws.cluster(
        control_plane_nodes=1, volume={"type": "io2", "size": 30, "iops": 500, "encrypted": True, "kms_key_id": "key-1"}
    )
    cluster.back_up()
    old = cluster.volumes["main/a"]
    # A volume can have 50 tags.
    free = 50 - len(aws.ec2.tags[old])
    aws.boto("ec2").create_tags(Resources=[old], Tags=[{"Key": f"tag-{n}", "Value": "blue"} for n in range(free)])
    tags_before = dict(aws.ec2.tags[old])
    age_tags(aws, old)

    answer = aws.plan_and_restore({"cluster": cluster.name})

    new = cluster.volumes["main/a"]
    assert aws.ec2.tags[new] == tags_before
    assert aws.ec2.tags[old].keys() == {
        "KubernetesCluster",
        f"kubernetes.io/cluster/{cluster.name}",
        *(f"tag-{n}" for n in range(free)),
        "etcd-backup/replaced-by",
    }
    assert aws.ec2.tags[old]["etcd-backup/replaced-by"] == new
    created = next(call.parameters for call in calls_of(aws, "CreateVolume"))
    assert created["VolumeInitializationRate"] == 300
    kind = ("VolumeType", "Size", "Iops", "Encrypted", "KmsKeyId")
    assert [created[name] for name in kind] == ["io2", 30, 500, True, "key-1"]
    volume_name = f"a-etcd-main-{cluster.name.replace('.', '-')}"
    assert f"terraform import aws_ebs_volume.{volume_name} {new}" in answer["text"]


@pytest.mark.parametrize("renamed", ["snapshot", "volume"])
def test_kops_finds_the_new_volume_although_somebody_has_changed_a_name(aws, renamed):
    cluster = small_cluster(aws)
    [id] = aws.ec2.snapshots if renamed == "snapshot" else cluster.volumes.values()
    aws.ec2.tags[id]["Name"] = "keep this one"
    if renamed == "snapshot":
        cluster.lose_volumes()
    answer = aws.plan_and_restore({"cluster": cluster.name})
    volumes = {*aws.ec2.volumes}
    cluster.update_by_kops()
    assert {*aws.ec2.volumes} == volumes
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_the_iops_of_gp2_volumes_are_not_requested(aws):
    cluster = aws.cluster(control_plane_nodes=1, volume={"type": "gp2"})
    cluster.back_up()
    assert aws.plan_and_restore({"cluster": cluster.name})["stage"] == "done"
    created = [call.parameters for call in calls_of(aws, "CreateVolume")]
    assert [(volume["VolumeType"], volume.get("Iops")) for volume in created] == [("gp2", None)] * 2


@pytest.mark.parametrize(
    ("volume", "expected"),
    [
        ({"type": "io1", "size": 4, "iops": 100}, (100, None)),
        ({"type": "io2", "size": 4, "iops": 100}, (100, None)),
        ({"type": "gp3"}, (3000, 125)),
        ({"type": "standard"}, (None, None)),
        ({"type": "st1", "size": 125}, (None, None)),
    ],
    ids=["io1", "io2", "gp3", "standard", "st1"],
)
def test_each_type_of_volume_is_restored_as_kops_would_create_it(aws, volume, expected):
    cluster = small_cluster(aws, volume=volume)
    aws.settings["STATE_STORE"] = store = cluster.write_control_files("my-kops-state")
    cluster.write_spec(store, volumeIops=50, volumeThroughput=50)
    assert plan(aws, cluster)["stage"] == "planned"
    cluster.lose_volumes()
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"
    [created] = [call.parameters for call in calls_of(aws, "CreateVolume")]
    assert (created["VolumeType"], created.get("Iops"), created.get("Throughput")) == (volume["type"], *expected)


def test_a_plan_refuses_what_the_dry_run_refuses(aws):
    cluster = small_cluster(aws)
    aws.settings["STATE_STORE"] = store = cluster.write_control_files("my-kops-state")
    cluster.write_spec(store, volumeType="st1")
    cluster.lose_volumes()
    error = refusal(plan, aws, cluster)
    assert error.type == "AwsError" and "st1 volumes must be at least 125 GiB in size" in error.message
    assert "KMS" not in error.message


@pytest.mark.parametrize(("code", "status"), [("RequestLimitExceeded", 503), ("InternalError", 500)])
def test_a_dry_run_that_fails_for_now_is_not_repeated(aws, code, status):
    cluster = small_cluster(aws)
    operations = ["CreateVolume", "CreateTags", "DeleteTags"]
    faults = [aws.fail("ec2", operation, count=99, code=code, status=status) for operation in operations]
    for fault in faults:
        fault.in_dry_runs = True
    assert plan(aws, cluster)["stage"] == "planned"
    assert [fault.seen for fault in faults] == [1] * 3


def test_a_volume_that_is_deleted_before_its_id_is_known_is_created_again(aws):
    cluster = small_cluster(aws)
    aws.refuses_initialization_rate = True
    aws.fail("ec2", "CreateVolume", nth=2, drop_answer=True)

    def delete_it(call):
        if call.operation == "CreateVolume" and len(calls_of(aws, "CreateVolume")) == 2:
            aws.boto("ec2").delete_volume(VolumeId=list(aws.ec2.volumes)[-1])

    aws.after_each_call.append(delete_it)
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_backup_and_the_rollback_wait_if_ec2_has_just_taken_a_snapshot(aws):
    cluster = small_cluster(aws)
    old = cluster.volumes["main/a"]
    aws.snapshot_interval_seconds = 60
    [taken] = aws.invoke("restore", {"cluster": cluster.name, "action": "backup"})["backups"]
    assert taken["id"] in aws.ec2.snapshots and len(calls_of(aws, "CreateSnapshot")) > 1

    earlier = len(calls_of(aws, "CreateSnapshot"))
    when_first(aws, "TerminateInstances", lambda: aws.take_snapshot(old, {}))
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert len(calls_of(aws, "CreateSnapshot")) > earlier + 1
    assert not any("no snapshot" in warning for warning in answer["warnings"])
    assert plan(aws, cluster, backup=answer["restore_id"])["stage"] == "planned"


def test_volumes_keep_the_tag_of_their_cluster_if_dlm_looks_for_it(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes
    answer = aws.plan_and_restore(
        {"cluster": cluster.name}, settings={"TARGET_TAGS": f"KubernetesCluster={cluster.name}"}
    )
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert all(aws.ec2.tags[id]["KubernetesCluster"] == cluster.name for id in old.values())


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 5)])
def test_a_cluster_that_has_grown_since_the_backup(aws, before, after):
    cluster = aws.cluster(control_plane_nodes=before, etcd_clusters=("main",))
    cluster.back_up()
    cluster.update_by_kops(control_plane_nodes=after)
    aws.advance(hours=2)
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert len(volumes_of(answer)) == after
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_cluster_that_has_shrunk_since_the_backup(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes
    for node in cluster.control_plane_nodes[1:]:
        group = group_of(aws, node)
        aws.boto("autoscaling").delete_auto_scaling_group(AutoScalingGroupName=group.name, ForceDelete=True)
    answer = aws.plan_and_restore({"cluster": cluster.name})
    new = volumes_of(answer)
    assert (new["main/b"], new["main/c"]) == (None, None)
    assert any(
        "No autoscaling group launches a control-plane node for main/b, main/c" in warning
        for warning in answer["warnings"]
    )
    assert_runs_on(aws, cluster, new)
    assert not [id for id in old.values() if "k8s.io/etcd/main" in aws.ec2.tags[id]]
    assert not [finding for finding in aws.invoke("audit", {})["findings"] if finding.get("etcd_cluster") == "main"]


def test_a_warning_says_if_there_are_more_control_plane_nodes_than_known_members(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    cluster.update_by_kops(control_plane_nodes=3)
    cluster.lose_volumes()
    [warning] = plan(aws, cluster)["warnings"]
    assert warning.endswith(f"\nkops update cluster --name {cluster.name} --yes")


def test_the_zones_of_members_that_were_named_by_hand_are_known_without_volumes(aws):
    """The order of the names is not that of the zones."""
    zones = {"blue-eu-west-2c": "eu-west-2c", "green-eu-west-2a": "eu-west-2a", "red-eu-west-2b": "eu-west-2b"}
    cluster = aws.cluster(etcd_clusters=("main",), zones=("c", "a", "b"))
    for name, id in zip(zones, cluster.volumes.values(), strict=True):
        aws.ec2.tags[id].update(
            {"Name": f"{name}.etcd-main.{cluster.name}", "k8s.io/etcd/main": f"{name}/{','.join(zones)}"}
        )
    cluster.back_up()
    cluster.lose_volumes()
    assert {member["member"]: member["zone"] for member in plan(aws, cluster)["members"]} == zones


def test_a_cluster_that_has_moved_to_other_zones(aws):
    cluster = aws.cluster(etcd_clusters=("main",), zones=("a", "b", "a"))
    cluster.back_up()
    for group in aws.autoscaling.autoscaling_groups.values():
        group.availability_zones = ["eu-west-2c"]
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert {member["zone"] for member in answer["members"]} == {"eu-west-2c"}
    assert_runs_on(aws, cluster, volumes_of(answer))


# Encryption


def test_new_volumes_are_encrypted_like_the_old_ones(aws):
    cluster = aws.cluster(control_plane_nodes=1, volume={"encrypted": True, "kms_key_id": "key-1"})
    cluster.back_up()
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_all_is_encrypted(aws, "key-1")


def test_new_volumes_are_encrypted_with_the_key_in_the_event(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    cluster.lose_volumes()
    key = aws.boto("kms").create_key()["KeyMetadata"]
    aws.boto("kms").create_alias(AliasName="alias/etcd", TargetKeyId=key["KeyId"])
    answer = aws.restore({"cluster": cluster.name, "kms_key_id": "alias/etcd"})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_all_is_encrypted(aws, key["Arn"])


def test_a_pending_copy_is_no_sign_that_the_volumes_were_not_encrypted(aws):
    cluster = small_cluster(aws, volume={"encrypted": True, "kms_key_id": "key-1"})
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    ec2, [source] = aws.boto("ec2"), aws.ec2.snapshots
    aws.snapshot_pending_seconds = 3600
    tags = [{"ResourceType": "snapshot", "Tags": tag_list(aws.ec2.tags[source])}]
    ec2.copy_snapshot(SourceSnapshotId=source, SourceRegion=aws.region, TagSpecifications=tags)
    ec2.delete_snapshot(SnapshotId=source)
    cluster.lose_volumes()
    plan(aws, cluster)
    asked = [call.parameters for call in aws.calls if call.operation == "CreateVolume"]
    assert {(volume["Size"], volume.get("Encrypted")) for volume in asked} == {(20, True)}


def test_encryption_by_default_is_used(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    cluster.lose_volumes()
    aws.encrypts_by_default = True
    answer = aws.restore({"cluster": cluster.name})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert all(aws.ec2.volumes[id].encrypted for id in volumes_of(answer).values())


@pytest.mark.parametrize(
    ("was_encrypted", "in_spec", "warnings"), [(False, False, 1), (False, True, 1), (True, True, 0)]
)
def test_a_restore_warns_once_if_the_account_has_encrypted_its_volumes(aws, was_encrypted, in_spec, warnings):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume={"encrypted": was_encrypted})
    store = aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.write_spec(store, encryptedVolume=in_spec)
    aws.encrypts_by_default = True
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert len(answer["warnings"]) == answer["text"].count("Terraform would destroy them") == warnings


def test_another_key_helps_if_that_of_the_old_volumes_is_gone(aws):
    """The newest good backup is one of kops's own, because no snapshot can be read any more."""
    cluster = aws.cluster(control_plane_nodes=1, volume={"encrypted": True, "kms_key_id": "key-1"})
    cluster.back_up()
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.lose_volumes()
    aws.key_states["key-1"] = "gone"
    problem = problem_of(aws, {"cluster": cluster.name})
    assert "--kms-key" in problem
    assert invoke_offered(aws, problem)["stage"] == "planned"
    key = aws.boto("kms").create_key()["KeyMetadata"]
    planned = plan(aws, cluster, kms_key_id=key["KeyId"])
    answer = apply(aws, planned)
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_all_is_encrypted(aws, key["Arn"])


def test_a_volume_that_is_still_listed_after_its_deletion_is_no_missing_permission(aws, restore_rules):
    cluster = small_cluster(aws)
    aws.advance(minutes=1)
    aws.reads_lag_seconds = 8
    # The emulation remembers the state of each call.
    aws.invoke("restore", {"action": "list"})
    cluster.lose_volumes()
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
