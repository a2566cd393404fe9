"""Tests the whole function `restore`: restores and plans."""

import re
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from conftest import SCHEDULED_EVENT
from function import FunctionError
from images import damaged, database_in, protokube_image, put_on, read_file, replaced_image
from restore_rules import assert_runs_on, invoke_offered, run_commands, volumes_of

pytestmark = pytest.mark.usefixtures("restore_rules")


def writes(aws):
    return [call for call in aws.calls if call.is_write and "DryRun" not in call.parameters]


def operations(aws):
    return [call.operation for call in aws.calls if "DryRun" not in call.parameters]


def restore_as_offered(aws, message):
    """Pastes the first command that a message offers, and waits until the restore is done or has a problem."""
    return aws.finish_restore(invoke_offered(aws, message)["cluster"])


def plan(aws, cluster, **options):
    settings = options.pop("settings", None)
    return aws.invoke("restore", {"cluster": cluster.name, "action": "plan", **options}, settings=settings)


# What a restore does


@pytest.mark.parametrize("lost", [False, True], ids=["volumes there", "volumes lost"])
@pytest.mark.parametrize(
    "options",
    [{}, {"masters": 1}, {"masters": 5, "etcd_clusters": ("main",), "zones": ("a", "b", "c", "a", "b")}],
    ids=["three masters", "one master", "five masters"],
)
def test_a_restore_only_needs_the_clusters_name(aws, options, lost):
    aws.page_size = 3  # so that listings have several pages
    cluster = aws.cluster(**options)
    snapshots = cluster.back_up()
    old_masters, old = cluster.masters, cluster.volumes
    if lost:
        cluster.lose_volumes()

    answer = aws.restore({"cluster": cluster.name})

    assert answer["stage"] == "done"
    # The last snapshot has the newest data.
    assert answer["backup"]["id"] == snapshots[max(member for member in snapshots if member.startswith("main/"))]
    restored = {member for member in old if lost or member.startswith("main/")}
    assert volumes_of(answer, "old_volume_id") == {member: None if lost else old[member] for member in restored}
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert sorted(answer["masters"]) == sorted(old_masters)
    assert len(cluster.masters) == len(old_masters)
    assert not {*cluster.masters} & {*old_masters}


def test_other_etcd_clusters_begin_anew_if_they_have_lost_a_quorum(aws):
    cluster = aws.cluster(etcd_clusters=("main", "events", "cilium"))
    cluster.back_up()
    old = cluster.volumes
    cluster.lose_volumes("events/a", "cilium/a", "cilium/b")
    answer = aws.restore({"cluster": cluster.name})
    assert {member.partition("/")[0] for member in volumes_of(answer)} == {"main", "cilium"}
    assert cluster.volumes == {key: id for key, id in old.items() if key[:6] == "events" and key != "events/a"} | volumes_of(answer)


@pytest.mark.parametrize("source", ["snapshots", "kops"])
def test_other_etcd_clusters_begin_anew_if_blank_volumes_took_the_place_of_theirs(aws, source):
    """etcd-manager starts nothing on blank volumes, and the API server needs events."""
    cluster = aws.cluster(masters=1)
    if source == "kops":
        aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    else:
        cluster.back_up()
    aws.advance(minutes=5)
    cluster.lose_volumes()
    cluster.update_by_kops()
    answer = aws.restore({"cluster": cluster.name})
    assert volumes_of(answer).keys() == {"main/a", "events/a"}
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert volumes_of(plan(aws, cluster, backup=answer["backup"]["id"])).keys() == {"main/a"}


@pytest.mark.parametrize("target", ["k8s.io/etcd/main=a/a", "KubernetesCluster=other.mycompany.tld"])
def test_a_target_tag_never_gives_a_volume_to_another_member(aws, target):
    """Only the state store is left, so the volumes get their tags from scratch."""
    cluster = aws.cluster(masters=1, etcd_clusters=("main", "events", "cilium"))
    aws.settings = {"STATE_STORE": cluster.write_control_files("my-kops-state"), "TARGET_TAGS": target}
    before = {member: dict(aws.ec2.tags[id]) for member, id in cluster.volumes.items()}
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name})
    assert {member: aws.ec2.tags[id] for member, id in volumes_of(answer).items()} == before


def test_old_data_gets_the_version_of_etcd_that_masters_have_now(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    before_upgrade = cluster.back_up()["main/a"]
    aws.advance(hours=1)
    after_upgrade = cluster.back_up()["main/a"]
    plan(aws, cluster, backup=before_upgrade)
    assert after_upgrade in {call.parameters["SnapshotId"] for call in aws.calls if call.service == "ebs"}

    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    spec = f"{cluster.name}/backups/etcd/main/control/etcd-cluster-spec"
    aws.boto("s3").put_object(Bucket="my-kops-state", Key=spec, Body='{"memberCount":1,"etcdVersion":"3.7.1"}')
    answer = aws.restore({"cluster": cluster.name, "backup": before_upgrade})
    assert read_file(aws.ec2.volumes[volumes_of(answer)["main/a"]].image, "/state").endswith(b"3.7.1")


@pytest.mark.parametrize("kops", ["1.11", "1.25", "1.36"])
def test_masters_of_every_kops_version_find_volumes_from_old_snapshots(aws, kops):
    """Before kops 1.26, volumes and their snapshots have only one of the two role tags."""
    cluster = aws.cluster(kops="1.25")
    cluster.back_up()
    cluster.lose_volumes()
    aws.watched_clusters[cluster.name].kops = kops
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_new_volumes_are_like_the_old_ones_and_get_their_tags(aws):
    cluster = aws.cluster(masters=1, volume={"type": "io2", "size": 30, "iops": 500, "encrypted": True, "kms_key_id": "key-1"})
    cluster.back_up()
    old = cluster.volumes["main/a"]
    # A volume can have 50 tags.
    free = 50 - len(aws.ec2.tags[old])
    aws.boto("ec2").create_tags(Resources=[old], Tags=[{"Key": f"tag-{n}", "Value": "blue"} for n in range(free)])
    tags_before = dict(aws.ec2.tags[old])

    answer = aws.restore({"cluster": cluster.name})

    new = cluster.volumes["main/a"]
    assert aws.ec2.tags[new] == tags_before
    assert aws.ec2.tags[old].keys() == {
        "KubernetesCluster",
        f"kubernetes.io/cluster/{cluster.name}",
        *(f"tag-{n}" for n in range(free)),
        "etcd-backup/replaced-by",
    }
    assert aws.ec2.tags[old]["etcd-backup/replaced-by"] == new
    created = next(call.parameters for call in aws.calls if call.operation == "CreateVolume")
    assert created["VolumeInitializationRate"] == 300
    kind = ("VolumeType", "Size", "Iops", "Encrypted", "KmsKeyId")
    assert [created[name] for name in kind] == ["io2", 30, 500, True, "key-1"]
    volume_name = f"a-etcd-main-{cluster.name.replace('.', '-')}"
    assert f"terraform import aws_ebs_volume.{volume_name} {new}" in answer["text"]


def test_the_iops_of_gp2_volumes_are_not_requested(aws):
    cluster = aws.cluster(masters=1, volume={"type": "gp2"})
    cluster.back_up()
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"
    created = [call.parameters for call in aws.calls if call.operation == "CreateVolume"]
    assert [(volume["VolumeType"], volume.get("Iops")) for volume in created] == [("gp2", None)]


def test_volumes_keep_the_tag_of_their_cluster_if_dlm_looks_for_it(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes
    answer = aws.restore({"cluster": cluster.name}, settings={"TARGET_TAGS": f"KubernetesCluster={cluster.name}"})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert all(aws.ec2.tags[id]["KubernetesCluster"] == cluster.name for id in old.values())


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 5)])
def test_a_cluster_that_has_grown_since_the_backup(aws, before, after):
    cluster = aws.cluster(masters=before, etcd_clusters=("main",))
    cluster.back_up()
    cluster.update_by_kops(masters=after)
    aws.advance(hours=2)
    answer = aws.restore({"cluster": cluster.name})
    assert len(volumes_of(answer)) == after
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_cluster_that_has_shrunk_since_the_backup(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes
    for master in cluster.masters[1:]:
        group = group_of(aws, master)
        aws.boto("autoscaling").delete_auto_scaling_group(AutoScalingGroupName=group.name, ForceDelete=True)
    answer = aws.restore({"cluster": cluster.name})
    new = volumes_of(answer)
    assert (new["main/b"], new["main/c"]) == (None, None)
    assert any("No autoscaling group launches a master for main/b, main/c" in warning for warning in answer["warnings"])
    assert_runs_on(aws, cluster, new)
    assert not [id for id in old.values() if "k8s.io/etcd/main" in aws.ec2.tags[id]]
    assert not [finding for finding in aws.invoke("audit", {})["findings"] if finding.get("etcd_cluster") == "main"]


def test_a_warning_says_if_there_are_more_masters_than_known_members(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    cluster.update_by_kops(masters=3)
    cluster.lose_volumes()
    [warning] = plan(aws, cluster)["warnings"]
    assert warning.endswith(f"\nkops update cluster --name {cluster.name} --yes")


def test_the_zones_of_members_that_were_named_by_hand_are_known_without_volumes(aws):
    """The order of the names is not that of the zones."""
    zones = {"blue-eu-west-2c": "eu-west-2c", "green-eu-west-2a": "eu-west-2a", "red-eu-west-2b": "eu-west-2b"}
    cluster = aws.cluster(etcd_clusters=("main",), zones=("c", "a", "b"))
    for name, id in zip(zones, cluster.volumes.values(), strict=True):
        aws.ec2.tags[id].update({"Name": f"{name}.etcd-main.{cluster.name}", "k8s.io/etcd/main": f"{name}/{','.join(zones)}"})
    cluster.back_up()
    cluster.lose_volumes()
    assert {member["member"]: member["zone"] for member in plan(aws, cluster)["members"]} == zones


def test_a_cluster_that_has_moved_to_other_zones(aws):
    cluster = aws.cluster(etcd_clusters=("main",), zones=("a", "b", "a"))
    cluster.back_up()
    for group in aws.autoscaling.autoscaling_groups.values():
        group.availability_zones = ["eu-west-2c"]
    answer = aws.restore({"cluster": cluster.name})
    assert {member["zone"] for member in answer["members"]} == {"eu-west-2c"}
    assert_runs_on(aws, cluster, volumes_of(answer))


# Encryption


def assert_all_is_encrypted(aws, key):
    """Checks that the function has created no unencrypted snapshot or volume."""
    written = [snapshot for snapshot in aws.ec2.snapshots.values() if "etcd-backup/restore" in aws.ec2.tags[snapshot.id]]
    created = {volume.id: volume for volume in aws.ec2.volumes.values() if volume.snapshot_id}
    assert written and created
    assert {found.kms_key_id for found in [*written, *created.values()]} == {key}


def test_new_volumes_are_encrypted_like_the_old_ones(aws):
    cluster = aws.cluster(masters=1, volume={"encrypted": True, "kms_key_id": "key-1"})
    cluster.back_up()
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_all_is_encrypted(aws, "key-1")


def test_new_volumes_are_encrypted_with_the_key_in_the_event(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    cluster.lose_volumes()
    key = aws.boto("kms").create_key()["KeyMetadata"]
    aws.boto("kms").create_alias(AliasName="alias/etcd", TargetKeyId=key["KeyId"])
    answer = aws.restore({"cluster": cluster.name, "kms_key_id": "alias/etcd"})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_all_is_encrypted(aws, key["Arn"])


def test_encryption_by_default_is_used(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    cluster.lose_volumes()
    aws.encrypts_by_default = True
    answer = aws.restore({"cluster": cluster.name})
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert all(aws.ec2.volumes[id].encrypted for id in volumes_of(answer).values())


def test_another_key_helps_if_that_of_the_old_volumes_is_gone(aws):
    """The newest good backup is one of kops's own, because no snapshot can be read any more."""
    cluster = aws.cluster(masters=1, volume={"encrypted": True, "kms_key_id": "key-1"})
    cluster.back_up()
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.lose_volumes()
    aws.unusable_keys = {"key-1"}
    with pytest.raises(FunctionError, match="kms_key_id") as error:
        raise_problem(aws.restore({"cluster": cluster.name}))
    aws.boto("kms").list_aliases()  # moto creates the keys of AWS now
    assert invoke_offered(aws, error.value.message)["stage"] == "planned"
    key = aws.boto("kms").create_key()["KeyMetadata"]
    planned = plan(aws, cluster, kms_key_id=key["KeyId"])
    answer = aws.restore({"cluster": cluster.name, "restore_id": planned["restore_id"]})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_all_is_encrypted(aws, key["Arn"])


def raise_problem(answer):
    if answer["problem"]:
        raise FunctionError("problem", answer["problem"])


# Which backup it takes


def test_blank_and_damaged_backups_are_passed_over(aws, tmp_path):
    """All volumes are lost, kops creates blank ones, and DLM takes snapshots of them."""
    cluster = aws.cluster(masters=1)
    good = cluster.back_up()["main/a"]
    image = aws.ec2.volumes[cluster.volumes["main/a"]].image
    put_on(aws, cluster, {"main/a": damaged(Path(image), tmp_path)})
    passed_over = []
    for is_lost in (False, True, False):
        if is_lost:
            cluster.lose_volumes()
            cluster.update_by_kops()
        aws.advance(hours=24)
        passed_over.append(cluster.back_up()["main/a"])
    answer = aws.restore({"cluster": cluster.name})
    assert (answer["stage"], answer["backup"]["id"]) == ("done", good)
    [warning] = answer["warnings"]
    assert all(id in warning for id in passed_over)
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_many_backups_of_blank_volumes_are_read_by_several_invocations(aws):
    cluster = aws.cluster(masters=1)
    good = cluster.back_up()["main/a"]
    cluster.lose_volumes()
    cluster.update_by_kops()
    for _ in range(24):
        aws.advance(hours=1)
        cluster.back_up()
    aws.call_seconds = 2
    with aws.schedule():
        answer = plan(aws, cluster)
        assert answer["stage"] == "reading"
        while answer["stage"] == "reading":
            aws.advance(minutes=1)
            answer = aws.invoke("restore", {"cluster": cluster.name, "action": "status"})
    assert (answer["stage"], answer["backup"]["id"]) == ("planned", good)


def test_the_newest_data_is_taken_and_not_the_newest_backup(aws):
    """a was cut off on Monday. On Thursday, only its volume is left."""
    cluster = aws.cluster(etcd_clusters=("main",))
    monday = aws.now
    for _ in range(3):
        snapshots = cluster.back_up()
        aws.ec2.snapshots[snapshots["main/a"]].live_until = monday
        aws.advance(hours=24)
    cluster.lose_volumes("main/b", "main/c")
    left = cluster.back_up()["main/a"]
    aws.ec2.snapshots[left].live_until = monday
    answer = plan(aws, cluster)
    assert answer["backup"]["id"] == snapshots["main/c"]
    assert "data of 07:3" in answer["backup"]["contents"]
    named = plan(aws, cluster, backup=left)
    assert "data of 2026-11-22 07:30" in named["text"]


@pytest.mark.parametrize("source", ["snapshots", "kops"])
def test_backups_after_etcd_lost_its_data_are_refused(aws, source):
    """etcd-manager has emptied etcd, and Kubernetes was installed anew. Nobody has read a backup before."""
    cluster = aws.cluster()
    store = cluster.write_control_files("my-kops-state")
    aws.settings = {"STATE_STORE": store} if source == "kops" else {}

    def back_up():
        aws.advance(minutes=15)
        return cluster.back_up_by_kops(store) if source == "kops" else cluster.back_up()["main/c"]

    good = [back_up() for _ in range(4)][-1]
    put_on(aws, cluster, {member: replaced_image(member.partition("/")[0], "abc", member[-1]) for member in cluster.volumes})
    for _ in range(4):
        back_up()
    with pytest.raises(FunctionError, match="another Kubernetes cluster") as error:
        aws.restore({"cluster": cluster.name})
    assert error.value.type == "BackupDoubtful"
    assert "CreateVolume" not in operations(aws)
    answer = restore_as_offered(aws, error.value.message)
    assert (answer["stage"], answer["backup"]["id"]) == ("done", good)

    later = back_up()
    assert plan(aws, cluster)["backup"]["id"] == later
    listed = aws.invoke("restore", {"cluster": cluster.name, "action": "list"})["backups"]
    assert not listed[0]["doubtful"]


def test_the_newest_data_from_before_a_loss_is_offered(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    before = cluster.back_up()
    aws.ec2.snapshots[before["main/c"]].live_until = aws.now - timedelta(days=3)
    put_on(aws, cluster, {f"main/{name}": replaced_image("main", "abc", name) for name in "abc"})
    cluster.back_up()
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster)
    assert invoke_offered(aws, error.value.message)["backup"]["id"] == before["main/b"]


def test_a_warning_says_if_a_time_or_a_copy_leads_to_a_backup_from_after_a_loss(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    before = cluster.back_up()["main/a"]
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up()
    [warning] = plan(aws, cluster, at="2026-11-22T09:00:00Z")["warnings"]
    assert invoke_offered(aws, warning)["backup"]["id"] == before
    assert "another Kubernetes cluster" in plan(aws, cluster, copy=True)["text"]

    aws.ec2.volumes[cluster.volumes["main/a"]].image = None
    blank = cluster.back_up()["main/a"]
    with pytest.raises(FunctionError, match="blank"):
        plan(aws, cluster, backup=blank)
    assert "The volume is blank" in plan(aws, cluster, copy=True)["text"]


def test_a_warning_says_if_a_loss_of_data_cannot_be_ruled_out(aws):
    cluster = aws.cluster(masters=1)
    older = cluster.back_up()["main/a"]
    cluster.back_up()
    aws.fail("ebs", "ListSnapshotBlocks", nth=2, code="AccessDeniedException", status=403)
    [warning] = plan(aws, cluster)["warnings"]
    assert older in warning


def test_a_lost_cluster_comes_back_from_kopss_newest_backup(aws):
    """There is neither a volume nor a snapshot."""
    cluster = aws.cluster()
    settings = {"STATE_STORE": cluster.write_control_files("my-kops-state", prefix="clusters", region="us-east-1") + "/"}
    first = plan(aws, cluster, settings=settings)
    assert (first["backup"]["kind"], first["backup"]["at"]) == ("kops", "2026-11-22T07:30:05Z")
    assert re.search(r"\d+ namespaces, \d+ pods, data of 07:30", first["backup"]["contents"])
    aws.advance(minutes=15)
    newest = cluster.back_up_by_kops("s3://my-kops-state/clusters", region="us-east-1")
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name}, settings=settings)
    assert (answer["stage"], answer["backup"]["id"]) == ("done", newest)
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_backup_that_was_good_is_passed_over_if_it_cannot_be_read_any_more(aws):
    cluster = aws.cluster(masters=1)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.advance(minutes=5)
    cluster.back_up()
    assert plan(aws, cluster)["backup"]["kind"] == "snapshot"
    aws.fail("ebs", "ListSnapshotBlocks", count=99, code="AccessDeniedException", status=403)
    problem = problem_of(aws, {"cluster": cluster.name})
    assert invoke_offered(aws, problem)["backup"]["kind"] == "kops"
    assert "AccessDeniedException" in problem


def test_what_was_read_once_is_not_read_again(aws):
    cluster = aws.cluster()
    cluster.back_up()
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.invoke("restore", SCHEDULED_EVENT)
    assert {"GetSnapshotBlock", "GetObject"} <= {*operations(aws)}
    aws.calls.clear()
    assert "namespaces" in plan(aws, cluster)["backup"]["contents"]
    assert not [call for call in aws.calls if call.service == "ebs" or call.parameters.get("Key", "") and "backup.gz" in call.parameters["Key"]]


def test_a_backup_of_kops_that_is_cut_off_is_damaged(aws):
    cluster = aws.cluster(masters=1)
    store = aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.advance(minutes=15)
    newest = cluster.back_up_by_kops(store)
    file = {"Bucket": "my-kops-state", "Key": f"{cluster.name}/backups/etcd/main/{newest}/etcd.backup.gz"}
    aws.boto("s3").put_object(**file, Body=aws.boto("s3").get_object(**file)["Body"].read()[:-100])
    assert newest in plan(aws, cluster)["warnings"][0]
    assert [backup["good"] for backup in aws.invoke("restore", {"cluster": cluster.name, "action": "list"})["backups"]] == [False, True]


def test_a_snapshot_that_takes_long_is_passed_over_with_a_warning_unless_it_is_named(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.snapshot_pending_seconds = 3600
    [slow] = aws.invoke("restore", {"cluster": cluster.name, "action": "backup"})["backups"]
    aws.advance(minutes=20)
    [warning] = plan(aws, cluster)["warnings"]
    assert re.search(f"{slow['id']} .* still writing", warning)
    assert plan(aws, cluster, backup=slow["id"])["stage"] == "reading"


def test_at_chooses_an_older_backup(aws):
    cluster = aws.cluster(masters=1)
    older = cluster.back_up()
    yesterday = aws.now
    aws.advance(hours=24)
    cluster.back_up()
    assert plan(aws, cluster, at=f"{yesterday.isoformat()}Z")["backup"]["id"] == older["main/a"]


@pytest.mark.parametrize("source", ["another Region", "another cluster"])
def test_a_named_snapshot_only_needs_the_tag_of_its_cluster(aws, source):
    cluster = aws.cluster()
    snapshot = aws.ec2.snapshots[cluster.back_up()["main/b"]]
    for id in [id for id in aws.ec2.snapshots if id != snapshot.id]:
        aws.boto("ec2").delete_snapshot(SnapshotId=id)
    cluster.lose_volumes()
    snapshot.volume = SimpleNamespace(id="vol-ffffffff", size=20)
    aws.ec2.tags[snapshot.id].clear()
    if source == "another cluster":
        aws.ec2.tags[snapshot.id]["KubernetesCluster"] = "old.mycompany.tld"
    with pytest.raises(FunctionError, match="tag names its cluster") as error:
        plan(aws, cluster, backup=snapshot.id)
    assert error.value.type == "InvalidEvent"
    run_commands(aws, error.value.message)
    answer = aws.restore({"cluster": cluster.name, "backup": snapshot.id})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_the_command_for_a_snapshot_without_tags_plans_its_restore(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    snapshots = cluster.back_up()
    cluster.lose_volumes()
    for id in [*snapshots.values(), *aws.ec2.volumes]:
        aws.ec2.tags[id].clear()
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster)
    assert error.value.type == "ClusterNotFound"
    printed = run_commands(aws, f"SNAPSHOT={snapshots['main/a']}\n{error.value.message}", "SNAPSHOT|aws |invoke ")
    assert re.search("^Plan r-", printed, re.MULTILINE)


def test_the_command_for_an_archived_snapshot_makes_it_readable(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    id = cluster.back_up()["main/a"]
    aws.ec2.snapshots[id].storage_tier = "archive"
    with pytest.raises(FunctionError, match="archived") as error:
        plan(aws, cluster, backup=id)
    run_commands(aws, error.value.message)
    assert plan(aws, cluster, backup=id)["stage"] == "planned"


def test_ec2_is_only_asked_for_the_snapshots_of_the_cluster(aws):
    """An account may have 100,000 snapshots. EC2 cuts them into pages before it filters them, so pages take minutes."""
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    plan(aws, cluster)
    requests = [call.parameters for call in aws.calls if call.operation == "DescribeSnapshots"]
    assert requests
    for request in requests:
        assert "MaxResults" not in request
        assert re.search(f"{cluster.name}|snapshot-id", str(request["Filters"]))


def test_a_snapshot_of_another_cluster_keeps_its_tags(aws):
    cluster, other = aws.cluster(), aws.cluster("other.mycompany.tld")
    id = other.back_up()["main/a"]
    with pytest.raises(FunctionError, match="belongs to another cluster") as error:
        plan(aws, cluster, backup=id)
    before = set(aws.ec2.snapshots)
    run_commands(aws, error.value.message)
    [copy] = set(aws.ec2.snapshots) - before
    aws.ec2.snapshots[copy].image = aws.ec2.snapshots[id].image
    aws.advance(minutes=5)
    assert plan(aws, cluster, backup=copy)["backup"]["id"] == copy
    assert plan(aws, other)["stage"] == "planned"


def test_backups_of_a_cluster_that_was_restored_on_purpose_are_not_doubtful(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.advance(hours=24)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up()
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster)
    planned = invoke_offered(aws, error.value.message.partition("all the same")[2])
    assert planned["stage"] == "planned", "the command of a plan must not restore"
    assert aws.restore({"cluster": cluster.name, "restore_id": planned["restore_id"]})["stage"] == "done"
    aws.advance(hours=24)
    later = cluster.back_up()["main/a"]
    assert plan(aws, cluster)["backup"]["id"] == later


def test_there_is_nothing_to_back_up_without_volumes(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    cluster.lose_volumes()
    with pytest.raises(FunctionError, match="no etcd volumes any more") as error:
        aws.invoke("restore", {"cluster": cluster.name, "action": "backup"})
    assert invoke_offered(aws, error.value.message)["stage"] == "planned"


def test_list_shows_the_backups_newest_first(aws):
    cluster = aws.cluster(masters=1)
    first = cluster.back_up()
    plan(aws, cluster)
    aws.advance(hours=24)
    second = cluster.back_up()
    settings = {"STATE_STORE": cluster.write_control_files("my-kops-state")}
    answer = aws.invoke("restore", {"cluster": cluster.name, "action": "list"}, settings=settings)
    found = [(backup["id"], backup["kind"], backup["good"]) for backup in answer["backups"]]
    assert found == [
        ("2026-11-23T07:31:33Z-000042", "kops", None),
        (second["main/a"], "snapshot", None),
        (first["main/a"], "snapshot", True),
    ]
    assert "namespaces" in answer["backups"][2]["contents"]
    assert invoke_offered(aws, answer["text"])["stage"] == "planned"


def test_a_backup_taken_by_hand_is_the_next_to_be_restored(aws):
    cluster = aws.cluster()
    cluster.back_up()
    aws.advance(hours=1)
    first = plan(aws, cluster)
    taken = invoke_offered(aws, first["text"].partition("To lose nothing")[2])
    assert len(re.findall(r"snap-\w+", taken["text"])) == 6
    aws.advance(minutes=1)
    assert invoke_offered(aws, taken["text"])["backup"]["id"] in taken["text"]


# Copies of disks


@pytest.mark.parametrize("reason", ["protokube", "forbidden"])
def test_volumes_can_be_copied_if_their_data_cannot_be_read(aws, restore_rules, reason):
    restore_rules.copies_volumes = True
    cluster = aws.cluster(kops="1.11" if reason == "protokube" else "1.36")
    if reason == "protokube":
        put_on(aws, cluster, dict.fromkeys(cluster.volumes, protokube_image()))
    else:
        aws.fail("ebs", "ListSnapshotBlocks", count=99, code="AccessDeniedException", status=403)
    cluster.back_up()
    cluster.lose_volumes()
    with pytest.raises(FunctionError) as error:
        aws.restore({"cluster": cluster.name})
    assert error.value.type == "NoBackup"
    assert '"copy":true' in error.value.message
    answer = restore_as_offered(aws, error.value.message)
    assert answer["stage"] == "done"
    assert any("every node" in warning for warning in answer["warnings"]), answer["warnings"]
    assert_runs_on(aws, cluster, volumes_of(answer))


# It goes on by itself


def test_most_members_are_needed_to_copy_volumes(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    snapshots = cluster.back_up()
    for member in ("main/a", "main/b"):
        aws.boto("ec2").delete_snapshot(SnapshotId=snapshots[member])
    with pytest.raises(FunctionError, match="no snapshot of main/a, main/b") as error:
        plan(aws, cluster, copy=True)
    assert error.value.type == "NoBackup"


def test_a_planned_copy_of_a_deleted_snapshot_is_refused(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    snapshots = cluster.back_up()
    planned = plan(aws, cluster, copy=True)
    aws.boto("ec2").delete_snapshot(SnapshotId=snapshots["main/b"])
    with pytest.raises(FunctionError, match="no longer exists") as error:
        aws.invoke("restore", {"cluster": cluster.name, "restore_id": planned["restore_id"]})
    assert error.value.type == "PlanOutdated"


def test_without_a_backup_one_can_be_taken_of_the_volumes(aws):
    cluster = aws.cluster(masters=1)
    with pytest.raises(FunctionError, match="volumes still exist") as error:
        plan(aws, cluster)
    invoke_offered(aws, error.value.message)
    aws.advance(minutes=10)
    assert plan(aws, cluster)["stage"] == "planned"


@pytest.mark.parametrize("slow", ["nothing", "reading", "EC2"])
def test_a_person_gets_an_answer_soon_and_the_restore_goes_on(aws, slow):
    cluster = aws.cluster()
    cluster.back_up()
    throttling = aws.fail("ebs", "GetSnapshotBlock", count=9999 if slow == "reading" else 0, code="RequestThrottledException")
    aws.volume_creating_seconds = 150 if slow == "EC2" else 5
    sent_at, before = aws.now, cluster.volumes
    answer = aws.invoke("restore", {"cluster": cluster.name})
    assert aws.now - sent_at <= timedelta(seconds=40)
    assert answer["stage"] == ("reading" if slow == "reading" else "creating_volumes")
    assert "It goes on by itself" in answer["text"]
    assert cluster.attached().keys() == before.keys(), "it must cost no downtime if the next run is late"

    throttling.count = 0
    answer = aws.finish_restore(cluster.name, lost_runs=5)
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_status_shows_what_happens_next(aws):
    cluster = aws.cluster()
    cluster.back_up()
    aws.launching_seconds = 200
    lines = []
    with aws.schedule():
        answer = aws.invoke("restore", {"cluster": cluster.name})
        while answer["stage"] != "done":
            lines += [line for line in answer["text"].splitlines() if line.startswith("Now: ")]
            aws.advance(seconds=20)
            answer = aws.invoke("restore", {"cluster": cluster.name, "action": "status"})
    attached_at = max(aws.ec2.volumes[id].attachment.attach_time for id in volumes_of(answer).values())
    assert aws.now - attached_at < timedelta(minutes=1), "it is done as soon as the last volume is attached"
    assert run_commands(aws, answer["text"], "kubectl ") == "get nodes\n"
    progress = "\n".join(dict.fromkeys(lines))
    assert re.search("EC2 is terminating the old masters i-", progress)
    assert "0 of 3 volumes of main. Those in eu-west-2a, eu-west-2b, eu-west-2c usually follow within 5 minutes" in progress


def test_without_a_schedule_the_status_says_how_to_go_on(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    aws.invoke("restore", {"cluster": cluster.name})
    aws.advance(minutes=4)
    status = {"cluster": cluster.name, "action": "status"}
    for _ in range(30):
        answer = aws.invoke("restore", status)
        if answer["stage"] == "done":
            break
        answer = invoke_offered(aws, answer["text"])
        aws.advance(minutes=4)
    assert answer["stage"] == "done"


def test_a_plan_that_is_not_ready_restores_nothing(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    throttling = aws.fail("ebs", "GetSnapshotBlock", count=9999, code="RequestThrottledException")
    planned = plan(aws, cluster)
    assert planned["text"].startswith(f"The plan {planned['restore_id']} to restore {cluster.name} isn't ready yet.")
    with pytest.raises(FunctionError, match="isn't ready yet") as error:
        aws.invoke("restore", {"cluster": cluster.name, "restore_id": planned["restore_id"]})
    assert invoke_offered(aws, error.value.message)["stage"] == "reading"
    throttling.count = 0
    aws.advance(minutes=4)
    status = aws.invoke("restore", {"cluster": cluster.name, "action": "status"})
    answer = invoke_offered(aws, status["text"])
    assert (answer["restore_id"], answer["stage"]) == (planned["restore_id"], "planned")
    assert "CreateVolume" not in operations(aws)


def test_a_plan_that_fails_later_says_how_to_make_a_new_one(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    aws.snapshot_pending_seconds = 120
    [pending] = aws.invoke("restore", {"cluster": cluster.name, "action": "backup"})["backups"]
    assert plan(aws, cluster, backup=pending["id"])["stage"] == "reading"
    protect_master(aws, cluster)
    text = aws.finish_restore(cluster.name)["text"]
    run_commands(aws, text)
    assert invoke_offered(aws, text.partition("Then make a new plan:")[2])["stage"] == "planned"


def test_people_are_told_once_that_a_restore_takes_long(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.snapshot_pending_seconds = 33 * 60
    restore_id = aws.invoke("restore", {"cluster": cluster.name})["restore_id"]
    plan(aws, cluster)
    aws.advance(minutes=29)
    assert aws.finish_restore(cluster.name)["restore_id"] == restore_id, "a plan must not hide the end"
    late, done = aws.messages
    assert "unusually long" in late["subject"] and "0 of 1 new snapshots" in late["message"]
    assert "is done" in done["subject"]


def test_the_command_for_a_master_that_hangs(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    [master] = cluster.masters
    aws.terminating_seconds = 3600
    with aws.schedule():
        aws.invoke("restore", {"cluster": cluster.name})
        aws.advance(minutes=13)
    text = aws.invoke("restore", {"cluster": cluster.name, "action": "status"})["text"]
    assert f"--force --instance-ids {master}\n" in text
    run_commands(aws, text)


def test_a_daily_check_that_cannot_be_saved_restores_nothing(aws):
    """DynamoDB fails just when the plan is ready, and for longer than the SDK tries."""
    cluster = aws.cluster(masters=1)
    cluster.back_up()

    def fail_from_now(call):
        if call.operation == "DescribeInstanceAttribute":
            aws.fail("dynamodb", "PutItem", count=10, code="InternalServerError", status=500)

    aws.after_each_call.append(fail_from_now)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert {call.service for call in writes(aws)} == {"dynamodb"}


def test_a_long_failure_is_shown_in_the_words_of_aws(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    message = "There is no capacity for this volume."
    aws.fail("ec2", "CreateVolume", count=999, code="InsufficientVolumeCapacity", status=500, message=message)
    with aws.schedule():
        aws.invoke("restore", {"cluster": cluster.name})
        aws.advance(minutes=15)
    text = aws.invoke("restore", {"cluster": cluster.name, "action": "status"})["text"]
    assert re.search(rf"Since 2026-11-22 07:3\d UTC, .*{message}", text)


@pytest.mark.parametrize("zone", ["a", "c"])
def test_a_zone_without_capacity_only_delays_the_end(aws, zone):
    cluster = aws.cluster()
    cluster.back_up()
    aws.zones_without_capacity = {f"eu-west-2{zone}"}
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    [warning] = answer["warnings"]
    assert f"No master has attached the volume of main/{zone} in eu-west-2{zone}" in warning
    run_commands(aws, warning)
    aws.zones_without_capacity = set()
    aws.advance(minutes=5)
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_restores_of_several_clusters_run_side_by_side(aws):
    clusters = [aws.cluster(f"{name}.mycompany.tld", masters=1) for name in ("k8s", "other")]
    for cluster in clusters:
        cluster.back_up()
    with aws.schedule():
        for cluster in clusters:
            aws.invoke("restore", {"cluster": cluster.name})
        aws.advance(minutes=12)
    for cluster in clusters:
        answer = aws.invoke("restore", {"cluster": cluster.name, "action": "status"})
        assert answer["stage"] == "done"
        assert_runs_on(aws, cluster, volumes_of(answer))


# Plans, and the way back


def test_a_plan_is_carried_out_as_it_was_shown(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    planned = plan(aws, cluster)
    assert planned["stage"] == "planned"
    plan(aws, cluster, at="2026-11-22T09:00:00Z")
    assert {call.operation for call in writes(aws)} == {"UpdateItem", "PutItem"}
    aws.advance(hours=20)
    cluster.back_up()
    answer = restore_as_offered(aws, planned["text"].partition("Carry out")[2])
    assert answer["stage"] == "done"
    for field in ("restore_id", "backup"):
        assert answer[field] == planned[field]
    assert volumes_of(answer, "old_volume_id") == volumes_of(planned, "old_volume_id")


@pytest.mark.parametrize("change", ["a restore", "a day"])
def test_an_outdated_plan_is_refused(aws, change):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    planned = plan(aws, cluster)
    if change == "a restore":
        aws.restore({"cluster": cluster.name})
    else:
        aws.advance(hours=25)
    aws.calls.clear()
    event = {"cluster": cluster.name, "restore_id": planned["restore_id"]}
    with pytest.raises(FunctionError) as error:
        aws.invoke("restore", event)
    assert error.value.type == "PlanOutdated"
    assert aws.invoke("restore", {**event, "action": "status"})["problem"] == error.value.message
    assert not writes(aws)
    assert invoke_offered(aws, error.value.message)["stage"] == "planned"


def test_the_way_back_is_a_restore_of_the_replaced_data(aws):
    cluster = aws.cluster()
    cluster.back_up()
    old = {member: aws.ec2.volumes[id].image for member, id in cluster.volumes.items()}
    aws.advance(hours=1)
    put_on(aws, cluster, {f"main/{name}": replaced_image("main", "abc", name) for name in "abc"})
    restored = aws.restore({"cluster": cluster.name})
    assert restored["stage"] == "done"
    *_, last = aws.ec2.snapshots.values()
    last.status = "error"  # one of the three is enough
    planned = invoke_offered(aws, restored["text"].partition("go back")[2])
    back = aws.restore({"cluster": cluster.name, "restore_id": planned["restore_id"]})
    assert back["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(back))
    assert old.keys() == cluster.volumes.keys()
    # Only the replaced data has this Kubernetes cluster.
    assert b"5e1c0de5-0000-4000-8000-000000000002" in database_in(aws.ec2.volumes[cluster.volumes["main/a"]].image)


@pytest.mark.parametrize("operation", ["StartSnapshot", "CreateVolume", "DeleteTags", "TerminateInstances", "AttachVolume"])
def test_a_new_plan_replaces_an_unfinished_restore(aws, operation):
    """AttachVolume isn't a call of the function. It means that masters have attached the first volumes."""
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    with aws.schedule():
        running = aws.invoke_in_background("restore", {"cluster": cluster.name})
        if operation == "AttachVolume":
            aws.wait(until=lambda: len(cluster.findable()) == 3 and cluster.attached() and "CreateTags" in operations(aws))
        else:
            aws.wait(until=lambda: operation in operations(aws))
        with pytest.raises(FunctionError, match="plan") as error:
            aws.invoke("restore", {"cluster": cluster.name, "at": "2026-11-22T09:00:00Z"})
        assert error.value.type == "RestoreInProgress"
        assert invoke_offered(aws, error.value.message)["action"] == "status"
        planned = invoke_offered(aws, error.value.message.partition("To replace it")[2])
        answer = aws.restore({"cluster": cluster.name, "restore_id": planned["restore_id"]})
        assert answer["stage"] == "done"
        assert_runs_on(aws, cluster, volumes_of(answer))
        first = running.result()["restore_id"]
    status = aws.invoke("restore", {"cluster": cluster.name, "action": "status", "restore_id": first})
    assert status["stage"] == "replaced"


def test_a_restore_or_a_plan_that_still_reads_is_replaced(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    throttling = aws.fail("ebs", "GetSnapshotBlock", count=9999, code="RequestThrottledException")
    slow = [aws.invoke("restore", {"cluster": cluster.name}), plan(aws, cluster, at="2026-11-22T09:00:00Z")]
    throttling.count = 0
    assert aws.restore({"cluster": cluster.name, "restore_id": plan(aws, cluster)["restore_id"]})["stage"] == "done"
    for answer in slow:
        event = {"cluster": cluster.name, "restore_id": answer["restore_id"]}
        assert (answer["stage"], aws.invoke("restore", {**event, "action": "status"})["stage"]) == ("reading", "replaced")
    with pytest.raises(FunctionError, match="replaced by another one"):
        aws.invoke("restore", event)


def test_members_and_encryption_are_known_while_no_volume_has_their_tags(aws):
    """The only backup is from the time when the cluster had one member."""
    cluster = aws.cluster(masters=1, etcd_clusters=("main",), volume={"encrypted": True, "kms_key_id": "key-1"})
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.update_by_kops(masters=5)
    aws.advance(minutes=5)
    with aws.schedule():
        aws.invoke("restore", {"cluster": cluster.name})
        aws.wait(until=lambda: "TerminateInstances" in operations(aws))
        answer = aws.restore({"cluster": cluster.name, "restore_id": plan(aws, cluster)["restore_id"]})
    assert len(volumes_of(answer)) == 5
    assert_all_is_encrypted(aws, "key-1")
    assert_runs_on(aws, cluster, volumes_of(answer))


@pytest.mark.parametrize("code", ["SnapshotLimitExceeded", "ConcurrentSnapshotLimitExceeded"])
def test_etcd_starts_even_if_ec2_takes_no_snapshot_of_the_old_volumes(aws, code):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    old = cluster.volumes["main/a"]
    refusal = aws.fail("ec2", "CreateSnapshot", count=9999, code=code, status=400)
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    [warning] = answer["warnings"]
    refusal.count = 0
    run_commands(aws, warning)
    aws.advance(minutes=5)
    *_, taken = aws.ec2.snapshots.values()
    assert taken.volume.id == old
    assert plan(aws, cluster, backup=taken.id)["stage"] == "planned"


def test_a_restore_that_was_replaced_is_completed_after_a_failure(aws):
    """The old volumes are untagged already, and AWS throttles the first invocation of the new restore."""
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes["main/a"]
    with aws.schedule():
        running = aws.invoke_in_background("restore", {"cluster": cluster.name})
        aws.wait(until=lambda: "TerminateInstances" in operations(aws))
        planned = plan(aws, cluster)
        throttling = aws.fail("autoscaling", "DescribeAutoScalingGroups", count=9999, code="Throttling")
        answer = aws.invoke("restore", {"cluster": cluster.name, "restore_id": planned["restore_id"]})
        assert answer["stage"] == "reading"
        throttling.count = 0
        answer = aws.finish_restore(cluster.name)
        running.result()
    assert answer["stage"] == "done"
    assert answer["members"][0]["old_volume_id"] == old
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_stopped_restore_need_not_lose_the_changes_since_its_backup(aws):
    """The old volumes have lost their tags, but the old masters still use them."""
    cluster = aws.cluster()
    cluster.back_up()
    old = cluster.volumes
    with aws.schedule():
        running = aws.invoke_in_background("restore", {"cluster": cluster.name})
        aws.wait(until=lambda: "DeleteTags" in operations(aws))
        denied = aws.fail("ec2", "TerminateInstances", count=999, code="UnauthorizedOperation", status=403)
        running.result()
        aws.advance(hours=1)
    status = aws.invoke("restore", {"cluster": cluster.name, "action": "status"})
    assert "TerminateInstances" in status["problem"]
    taken = invoke_offered(aws, status["text"].partition("To keep them")[2])
    assert {f"{backup['etcd_cluster']}/{backup['member']}" for backup in taken["backups"]} == old.keys()
    aws.advance(minutes=10)
    with pytest.raises(FunctionError, match="may not terminate the masters"):
        plan(aws, cluster)
    denied.count = 0
    planned = invoke_offered(aws, status["text"].partition("another backup instead")[2])
    assert planned["backup"]["id"] in {backup["id"] for backup in taken["backups"]}
    answer = aws.restore({"cluster": cluster.name, "restore_id": planned["restore_id"]})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


# The same event again, and others at the same time


def test_a_repeated_event_changes_nothing_more(aws):
    """The AWS CLI repeats an invocation if the answer is late, and people do, too."""
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    event = {"cluster": cluster.name}
    invocations = [aws.invoke_in_background("restore", event) for _ in range(2)]
    first, second = [invocation.result() for invocation in invocations]
    assert first["restore_id"] == second["restore_id"]
    answer = aws.restore(event)
    assert answer["restore_id"] == first["restore_id"]
    aws.advance(minutes=50)
    calls = len(writes(aws))
    assert aws.invoke("restore", event) == {**answer, "action": "restore"}
    assert len(writes(aws)) == calls
    assert operations(aws).count("CreateVolume") == 1
    assert_runs_on(aws, cluster, volumes_of(answer))

    back = plan(aws, cluster, backup=first["restore_id"])
    aws.restore({"cluster": cluster.name, "restore_id": back["restore_id"]})
    assert aws.invoke("restore", event)["restore_id"] == first["restore_id"], "this would undo the way back"

    aws.advance(minutes=20)
    assert aws.invoke("restore", event)["restore_id"] != first["restore_id"]


# Problems during a restore


def problem_of(aws, event):
    """Restores until there is a problem. It is the error of the first invocation, or in the status."""
    try:
        problem = aws.restore(event)["problem"]
    except FunctionError as error:
        problem = error.message
    status = aws.invoke("restore", {"cluster": event["cluster"], "action": "status"})
    assert status["problem"] == problem
    assert "has stopped" in status["text"]
    return problem


@pytest.mark.parametrize("outcome", ["error", "vanished"])
def test_a_volume_that_fails_is_created_again(aws, outcome):
    cluster = aws.cluster()
    cluster.back_up()
    old = cluster.volumes
    aws.next_volumes = ["available", outcome]
    assert "KMS key" in problem_of(aws, {"cluster": cluster.name})
    assert_runs_on(aws, cluster, old)
    assert any("KMS key" in message["message"] for message in aws.messages)
    aws.advance(hours=2)
    audit = aws.invoke("audit", {})["text"]
    assert "has stopped" in invoke_offered(aws, audit.partition("See how to finish the restore")[2])["text"]

    answer = restore_as_offered(aws, aws.messages[0]["message"].partition("Then go on:")[2])
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert operations(aws).count("CreateVolume") == 4


@pytest.mark.parametrize("stage", ["creating_volumes", "replacing_masters"])
def test_a_stopped_restore_checks_the_masters_again_before_it_goes_on(aws, stage):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    if stage == "creating_volumes":
        aws.next_volumes = ["error"]
    else:
        aws.fail("ec2", "CreateTags", code="UnauthorizedOperation", status=403)
    problem_of(aws, {"cluster": cluster.name})
    suspend_group(aws, cluster)
    run_commands(aws, problem_of(aws, {"cluster": cluster.name}))
    assert "TerminateInstances" not in operations(aws)
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"


def test_a_new_volume_that_is_lost_is_created_again_for_a_new_master(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes
    with aws.schedule():
        aws.invoke("restore", {"cluster": cluster.name})
        aws.wait(until=lambda: "TerminateInstances" in operations(aws) and len(cluster.findable()) == 3)
        cluster.lose_volumes("main/a")
        problem_of(aws, {"cluster": cluster.name})
        answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    way_back = {call.parameters["VolumeId"] for call in aws.calls if call.operation == "CreateSnapshot"}
    assert way_back == {*old.values()}


def test_a_blank_volume_that_kops_creates_during_a_restore_is_reported(aws, restore_rules):
    cluster = aws.cluster()
    cluster.back_up()
    cluster.lose_volumes()
    aws.after_each_call.append(lambda call: call.operation == "CreateVolume" and cluster.update_by_kops())
    problem = problem_of(aws, {"cluster": cluster.name})
    aws.after_each_call.pop()
    run_commands(aws, problem)
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_kops_has_nothing_to_do(aws, cluster)


def test_kops_update_during_a_restore_does_no_harm(aws):
    cluster = aws.cluster()
    cluster.back_up()
    aws.after_each_call.append(lambda call: cluster.update_by_kops())
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_volume_is_created_without_initialization_rate_if_the_quota_is_used_up(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    aws.refuses_initialization_rate = True
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"


def test_a_restore_works_if_ec2_shows_changes_late(aws):
    cluster = aws.cluster()
    cluster.back_up()
    aws.reads_lag_seconds = 12
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


CALLS = [
    ("dynamodb", "GetItem"),
    ("dynamodb", "PutItem"),
    ("dynamodb", "UpdateItem"),
    ("dynamodb", "Scan"),
    ("autoscaling", "DescribeAutoScalingGroups"),
    ("ec2", "DescribeSnapshots"),
    ("ec2", "DescribeVolumes"),
    ("ec2", "DescribeInstances"),
    ("ec2", "DescribeInstanceAttribute"),
    ("ebs", "ListSnapshotBlocks"),
    ("ebs", "GetSnapshotBlock"),
    ("ebs", "StartSnapshot"),
    ("ebs", "PutSnapshotBlock"),
    ("ebs", "CompleteSnapshot"),
    ("ec2", "CreateSnapshot"),
    ("ec2", "CreateVolume"),
    ("ec2", "CreateTags"),
    ("ec2", "DeleteTags"),
    ("ec2", "TerminateInstances"),
]


@pytest.mark.parametrize("failure", ["lost answers", "throttling", "a long outage"])
def test_temporary_failures_only_delay_a_restore(aws, failure):
    cluster = aws.cluster()
    cluster.back_up()
    for service, operation in CALLS:
        match failure:
            case "lost answers":
                aws.fail(service, operation, drop_answer=True)
                aws.fail(service, operation, nth=4, drop_answer=True)
            case "throttling":
                aws.fail(service, operation, nth=2, count=3, code="RequestLimitExceeded", status=503)
            case "a long outage" if operation != "GetItem" and service != "ebs":
                # These are more failures than the SDK's own attempts.
                aws.fail(service, operation, nth=15, count=12, code="InternalError", status=500)
    answer = aws.restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert {call.name for call in aws.calls} == {":".join(call) for call in CALLS} | {"sns:Publish"}
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_an_error_names_the_denied_call_and_the_same_event_continues(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    in_order = ["GetItem", "DescribeAutoScalingGroups", "DescribeSnapshots", "DescribeVolumes", "DescribeInstances"]
    in_order += ["UpdateItem", "DescribeInstanceAttribute", "PutItem", "StartSnapshot", "PutSnapshotBlock", "CompleteSnapshot"]
    in_order += ["CreateVolume", "CreateTags", "DeleteTags", "TerminateInstances"]
    services = {operation: service for service, operation in CALLS}
    for operation in in_order:
        # The function tries the volume with an initialization rate, and then without. It terminates after a dry run.
        count = 2 if operation in ("CreateVolume", "TerminateInstances") else 1
        message = "Ask your administrator."
        aws.fail(services[operation], operation, count=count, code="AccessDenied", status=403, message=message)
        try:
            problem = aws.restore({"cluster": cluster.name})["problem"]
        except FunctionError as error:
            problem = error.message
        assert re.search(f"{services[operation]}:{operation} failed: {message}.*request ID", problem)
        if operation == "CreateVolume":
            assert "kms_key_id" in problem, "the organization may forbid unencrypted volumes"
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"


# Refusals


def group_of(aws, master):
    groups = aws.autoscaling.autoscaling_groups.values()
    return next(group for group in groups if any(member.instance.id == master for member in group.instance_states))


def protect_master(aws, cluster):
    aws.boto("ec2").modify_instance_attribute(InstanceId=cluster.masters[0], DisableApiTermination={"Value": True})


def detach_master(aws, cluster):
    group = group_of(aws, cluster.masters[0])
    group.min_size = 0
    aws.boto("autoscaling").detach_instances(
        InstanceIds=[cluster.masters[0]], AutoScalingGroupName=group.name, ShouldDecrementDesiredCapacity=True
    )
    group.desired_capacity = 1


def suspend_group(aws, cluster):
    name = group_of(aws, cluster.masters[0]).name
    aws.boto("autoscaling").suspend_processes(AutoScalingGroupName=name, ScalingProcesses=["HealthCheck", "Launch"])


def attach_elsewhere(aws, cluster):
    volume = cluster.volumes["main/a"]
    attachment = aws.ec2.volumes[volume].attachment
    aws.ec2.detach_volume(volume, attachment.instance_id, attachment.device)
    zone = {"AvailabilityZone": "eu-west-2a"}
    started = aws.boto("ec2").run_instances(ImageId="ami-12345678", MinCount=1, MaxCount=1, Placement=zone)
    aws.ec2.attach_volume(volume, started["Instances"][0]["InstanceId"], "/dev/xvdz")


def delete_on_termination(aws, cluster):
    attachment = aws.ec2.volumes[cluster.volumes["main/a"]].attachment
    attachment.instance.block_device_mapping[attachment.device].delete_on_termination = True


def duplicate_member(aws, cluster):
    tags = [{"Key": key, "Value": value} for key, value in aws.ec2.tags[cluster.volumes["main/a"]].items()]
    aws.boto("ec2").create_volume(
        AvailabilityZone="eu-west-2a", Size=20, TagSpecifications=[{"ResourceType": "volume", "Tags": tags}]
    )


def mistype_tag(aws, cluster):
    """Masters find the volume by another tag."""
    aws.ec2.tags[cluster.volumes["main/a"]]["KubernetesCluster"] += " "


def claim_neighbours_volume(aws, cluster):
    """The volume of another cluster has the tags of both. Its masters must be left alone."""
    volume = next(id for id, tags in aws.ec2.tags.items() if tags.get("Name") == f"a.etcd-main.{NEIGHBOUR}")
    aws.ec2.tags[volume][f"kubernetes.io/cluster/{cluster.name}"] = "owned"


def damage_backups(aws, cluster):
    """They are of blank volumes."""
    for snapshot in aws.ec2.snapshots.values():
        snapshot.image = None


def delete_snapshots(aws, cluster):
    for id in list(aws.ec2.snapshots):
        aws.boto("ec2").delete_snapshot(SnapshotId=id)


def lose_masters(aws, cluster):
    """Deletes all volumes and all autoscaling groups."""
    cluster.lose_volumes()
    aws.autoscaling.autoscaling_groups.clear()


def damage_record(aws, cluster):
    table = aws.default_settings()["RESTORES_TABLE"]
    aws.boto("dynamodb").put_item(TableName=table, Item={"cluster": {"S": cluster.name}, "record": {"S": "{"}})


def nothing(aws, cluster):
    pass


NEIGHBOUR = "other.mycompany.tld"
UNKNOWN = "snap-00000000000000000"
REFUSED = {
    "unknown backup": (nothing, {"backup": UNKNOWN}, "InvalidEvent", f"no backup {UNKNOWN}"),
    "wrong zone": (nothing, {"zones": {"a": "eu-west-2d"}}, "InvalidEvent", "only in eu-west-2a"),
    "unknown restore": (nothing, {"restore_id": "r-0"}, "RestoreNotFound", "r-0"),
    "unknown restore to go back": (nothing, {"backup": "r-0"}, "RestoreNotFound", "r-0"),
    "never restored": (nothing, {"action": "status"}, "RestoreNotFound", "never restored"),
    "unknown cluster": (nothing, {"cluster": "k8s.mycompany.com"}, "ClusterNotFound", "Region"),
    "no snapshot": (delete_snapshots, {}, "NoBackup", "Recycle Bin"),
    "too early": (nothing, {"at": "2026-11-01T00:00:00Z"}, "NoBackup", "from 2026-11-01"),
    "damaged": (damage_backups, {}, "NoBackup", "no good backup"),
    "no masters": (lose_masters, {}, "ZoneUnknown", '"zones":{"a":"<zone>","b":"<zone>","c":"<zone>"}'),
    "master without group": (detach_master, {}, "MasterNotReplaceable", "isn't in an autoscaling group"),
}


@pytest.mark.parametrize(("arrange", "event", "error", "message"), REFUSED.values(), ids=REFUSED)
def test_a_refusal_changes_nothing(aws, arrange, event, error, message):
    cluster = aws.cluster()
    cluster.back_up()
    arrange(aws, cluster)
    with pytest.raises(FunctionError, match=message) as refused:
        aws.invoke("restore", {"cluster": cluster.name, **event})
    assert refused.value.type == error
    # What was found in the backups is remembered.
    assert {call.operation for call in writes(aws)} <= {"UpdateItem"}
    if re.search("^invoke ", refused.value.message, re.MULTILINE):
        run_commands(aws, refused.value.message, "invoke ")


def attach_second_volume(aws, cluster):
    duplicate_member(aws, cluster)
    *_, second = aws.ec2.volumes
    aws.ec2.attach_volume(second, cluster.masters[0], "/dev/xvdz")


@pytest.mark.parametrize("arrange", [detach_master, attach_second_volume])
def test_the_command_in_the_message_terminates_a_master_that_is_in_the_way(aws, arrange):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    [master] = cluster.masters
    arrange(aws, cluster)
    with pytest.raises(FunctionError) as refused:
        plan(aws, cluster)
    run_commands(aws, refused.value.message)
    aws.advance(minutes=5)
    assert master not in cluster.masters
    assert plan(aws, cluster)["stage"] == "planned"


def test_a_group_that_may_not_launch_is_refused_even_if_no_master_runs(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    suspend_group(aws, cluster)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.masters)
    aws.advance(minutes=5)
    assert not cluster.masters
    with pytest.raises(FunctionError, match="suspended: .*Launch"):
        plan(aws, cluster)


def test_all_protected_masters_are_named_and_a_warm_pool_is_no_obstacle(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    for master in cluster.masters:
        aws.boto("ec2").modify_instance_attribute(InstanceId=master, DisableApiTermination={"Value": True})
    # Auto Scaling doesn't list the instances of a warm pool among those of their group.
    tags = [{"Key": "KubernetesCluster", "Value": cluster.name}, {"Key": "k8s.io/role/apiserver", "Value": "1"}]
    specification = {"ResourceType": "instance", "Tags": tags}
    aws.boto("ec2").run_instances(ImageId="ami-12345678", MinCount=1, MaxCount=1, TagSpecifications=[specification])
    with pytest.raises(FunctionError) as refused:
        plan(aws, cluster)
    run_commands(aws, refused.value.message, "aws ec2 modify-instance-attribute")
    assert plan(aws, cluster)["stage"] == "planned"


def assert_kops_has_nothing_to_do(aws, cluster):
    before = {id: dict(aws.ec2.tags[id]) for id in aws.ec2.volumes}
    cluster.update_by_kops()
    assert {id: dict(aws.ec2.tags[id]) for id in aws.ec2.volumes} == before


@pytest.mark.parametrize(
    ("arrange", "error"),
    [
        (duplicate_member, "MemberDuplicated"),
        (mistype_tag, "MemberDuplicated"),
        (claim_neighbours_volume, "MemberDuplicated"),
        (damage_record, "AwsError"),
        (protect_master, "MasterNotReplaceable"),
        (suspend_group, "MasterNotReplaceable"),
        (attach_elsewhere, "MasterNotReplaceable"),
        (delete_on_termination, "VolumeWouldBeDeleted"),
    ],
)
def test_the_command_in_the_message_solves_the_problem(aws, arrange, error):
    cluster, neighbour = aws.cluster(), aws.cluster(NEIGHBOUR, masters=1)
    cluster.back_up()
    volumes, masters = neighbour.volumes, neighbour.masters
    tags = {id: dict(aws.ec2.tags[id]) for id in volumes.values()}
    arrange(aws, cluster)
    with pytest.raises(FunctionError) as refused:
        aws.restore({"cluster": cluster.name})
    assert refused.value.type == error
    assert "CreateVolume" not in operations(aws)

    run_commands(aws, refused.value.message)
    answer = aws.restore({"cluster": cluster.name})

    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_kops_has_nothing_to_do(aws, cluster)
    assert (neighbour.attached().keys(), neighbour.masters) == (volumes.keys(), masters)
    assert {id: dict(aws.ec2.tags[id]) for id in volumes.values()} == tags
