"""Tests that a restore passes over backups that it can't use, and copies of disks."""

import re
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import damaged, protokube_image, put_on, replaced_image
from harness.invariants import assert_runs_on, event_to_apply, invoke_offered, run_commands, volumes_of
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import apply, operations, plan, plan_of_earlier_cluster

pytestmark = pytest.mark.usefixtures("restore_rules")


# Which backup it takes


def test_blank_and_damaged_backups_are_passed_over(aws, tmp_path):
    """All volumes are lost, kops creates blank ones, and DLM takes snapshots of them."""
    cluster = aws.cluster(control_plane_nodes=1)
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
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert (answer["stage"], answer["backup"]["id"]) == ("done", good)
    [warning] = answer["warnings"]
    assert all(id in warning for id in passed_over)
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_many_backups_of_blank_volumes_only_make_a_plan_take_longer(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    good = cluster.back_up()["main/a"]
    cluster.lose_volumes()
    cluster.update_by_kops()
    for _ in range(24):
        aws.advance(hours=1)
        cluster.back_up()
    aws.call_seconds = 2
    sent_at = aws.now
    answer = plan(aws, cluster)
    assert aws.now - sent_at > timedelta(minutes=1)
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
    assert "last change at 07:3" in answer["backup"]["contents"]
    named = plan(aws, cluster, backup=left)
    assert "last change at 2026-11-22 07:30" in named["text"]


@pytest.mark.parametrize("source", ["snapshots", "kops"])
def test_backups_after_etcd_lost_its_data_are_refused(aws, source):
    """etcd-manager has emptied etcd, and Kubernetes was installed anew. Nobody has read a backup before."""
    cluster = aws.cluster(etcd_clusters=("main",))
    store = cluster.write_control_files("my-kops-state")
    aws.settings = {"STATE_STORE": store} if source == "kops" else {}

    def back_up():
        aws.advance(minutes=15)
        return cluster.back_up_by_kops(store) if source == "kops" else cluster.back_up()["main/c"]

    good = [back_up() for _ in range(4)][-1]
    put_on(
        aws,
        cluster,
        {member: replaced_image(member.partition("/")[0], "abc", member[-1]) for member in cluster.volumes},
    )
    for _ in range(4):
        back_up()
    with pytest.raises(FunctionError, match="another Kubernetes cluster") as error:
        aws.restore({"cluster": cluster.name})
    assert error.value.type == "BackupDoubtful"
    assert "CreateVolume" not in operations(aws)
    assert ("Take a backup first" in error.value.message) == (source == "kops")
    answer = apply(aws, plan_of_earlier_cluster(aws, cluster))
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
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    before = cluster.back_up()["main/a"]
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up()
    aws.advance(hours=2)
    warning, without_log = plan(aws, cluster, at="2026-11-22T09:00:00Z")["warnings"]
    assert "No snapshot has etcd's log of that time" in without_log
    assert invoke_offered(aws, warning)["backup"]["id"] == before
    assert "another Kubernetes cluster" in plan(aws, cluster, copy=True)["text"]

    aws.ec2.volumes[cluster.volumes["main/a"]].image = None
    blank = cluster.back_up()["main/a"]
    with pytest.raises(FunctionError, match="blank"):
        plan(aws, cluster, backup=blank)
    assert "The volume is blank" in plan(aws, cluster, copy=True)["text"]


def test_a_warning_says_if_a_loss_of_data_cannot_be_ruled_out(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    older = cluster.back_up()["main/a"]
    cluster.back_up()
    aws.fail("ebs", "ListSnapshotBlocks", nth=2, code="AccessDeniedException", status=403)
    [warning] = plan(aws, cluster)["warnings"]
    assert older in warning


def test_a_lost_cluster_comes_back_from_kopss_newest_backup(aws):
    """There is neither a volume nor a snapshot."""
    cluster = aws.cluster(control_plane_nodes=1)
    settings = {
        "STATE_STORE": cluster.write_control_files("my-kops-state", prefix="clusters", region="us-east-1") + "/"
    }
    first = plan(aws, cluster, settings=settings)
    assert (first["backup"]["kind"], first["backup"]["at"]) == ("kops", "2026-11-22T07:30:05Z")
    assert re.search(r"\d+ namespaces, \d+ pods, last change at 07:30", first["backup"]["contents"])
    aws.advance(minutes=15)
    newest = cluster.back_up_by_kops("s3://my-kops-state/clusters", region="us-east-1")
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name}, settings=settings)
    assert (answer["stage"], answer["backup"]["id"]) == ("done", newest)
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_backup_that_was_good_is_passed_over_if_it_cannot_be_read_any_more(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.advance(minutes=5)
    cluster.back_up()
    assert plan(aws, cluster)["backup"]["kind"] == "snapshot"
    aws.fail("ebs", "ListSnapshotBlocks", count=99, code="AccessDeniedException", status=403)
    answer = plan(aws, cluster)
    assert answer["backup"]["kind"] == "kops"
    assert any("AccessDeniedException" in warning for warning in answer["warnings"])


def test_what_was_read_once_is_only_read_again_if_a_plan_takes_it(aws):
    cluster = aws.cluster()
    cluster.back_up()
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.invoke("restore", SCHEDULED_EVENT)
    assert {"GetSnapshotBlock", "GetObject"} <= {*operations(aws)}
    aws.calls.clear()
    backup = plan(aws, cluster)["backup"]
    assert "namespaces" in backup["contents"]
    read = {call.parameters["SnapshotId"] for call in aws.calls if call.service == "ebs"}
    read |= {
        call.parameters["Key"].split("/")[-2] for call in aws.calls if "backup.gz" in (call.parameters.get("Key") or "")
    }
    assert read == {backup["id"]}


def test_a_backup_of_kops_that_is_cut_off_is_damaged(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    store = aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.advance(minutes=15)
    newest = cluster.back_up_by_kops(store)
    file = {"Bucket": "my-kops-state", "Key": f"{cluster.name}/backups/etcd/main/{newest}/etcd.backup.gz"}
    aws.boto("s3").put_object(**file, Body=aws.boto("s3").get_object(**file)["Body"].read()[:-100])
    assert newest in plan(aws, cluster)["warnings"][0]
    assert [
        backup["good"] for backup in aws.invoke("restore", {"cluster": cluster.name, "action": "list"})["backups"]
    ] == [False, True]


def test_a_snapshot_that_takes_long_is_passed_over_with_a_warning_unless_it_is_named(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.snapshot_pending_seconds = 3600
    [slow] = aws.invoke("restore", {"cluster": cluster.name, "action": "backup"})["backups"]
    aws.advance(minutes=20)
    [warning] = plan(aws, cluster)["warnings"]
    assert re.search(f"{slow['id']} .* still writing", warning)
    with pytest.raises(FunctionError, match=f"still writing .*{slow['id']}"):
        plan(aws, cluster, backup=slow["id"])
    aws.advance(minutes=41)
    assert plan(aws, cluster, backup=slow["id"])["stage"] == "planned"


def test_at_chooses_an_older_backup(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    older = cluster.back_up()
    yesterday = aws.now
    aws.advance(hours=24)
    cluster.back_up()
    assert plan(aws, cluster, at=f"{yesterday.isoformat()}Z")["backup"]["id"] == older["main/a"]


@pytest.mark.parametrize("source", ["another Region", "another cluster", "the same cluster"])
def test_a_named_snapshot_only_needs_the_tags_of_its_cluster(aws, source):
    cluster = aws.cluster()
    snapshot = aws.ec2.snapshots[cluster.back_up()["main/b"]]
    for id in [id for id in aws.ec2.snapshots if id != snapshot.id]:
        aws.boto("ec2").delete_snapshot(SnapshotId=id)
    cluster.lose_volumes()
    snapshot.volume = SimpleNamespace(id="vol-ffffffff", size=20)
    aws.ec2.tags[snapshot.id].clear()
    if source == "another cluster":
        aws.ec2.tags[snapshot.id]["KubernetesCluster"] = "old.mycompany.tld"
    if source == "the same cluster":  # The snapshot of a pod's volume has this tag, too. A person may read it.
        aws.ec2.tags[snapshot.id]["KubernetesCluster"] = cluster.name
        local = aws.command("restore", cluster.name, "--backup", snapshot.id, "--dry-run", "--local", "--state", "none")
        assert local.returncode == 0, local
    with pytest.raises(FunctionError, match="tag names its cluster") as error:
        plan(aws, cluster, backup=snapshot.id)
    assert error.value.type == "InvalidEvent"
    run_commands(aws, error.value.message)
    answer = aws.restore({"cluster": cluster.name, "backup": snapshot.id})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_snapshot_without_tags_can_be_named(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    snapshots = cluster.back_up()
    cluster.lose_volumes()
    for id in [*snapshots.values(), *aws.ec2.volumes]:
        aws.ec2.tags[id].clear()
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster)
    assert error.value.type == "NoBackup" and "other Regions" in error.value.message
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster, backup=snapshots["main/a"])
    run_commands(aws, error.value.message)
    assert plan(aws, cluster, backup=snapshots["main/a"])["stage"] == "planned"


def test_the_command_for_an_archived_snapshot_makes_it_readable(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    id = cluster.back_up()["main/a"]
    aws.ec2.snapshots[id].storage_tier = "archive"
    with pytest.raises(FunctionError, match="archived") as error:
        plan(aws, cluster, backup=id)
    run_commands(aws, error.value.message)
    assert plan(aws, cluster, backup=id)["stage"] == "planned"


@pytest.mark.parametrize("left", ["copies", "archived"])
def test_snapshots_that_no_plan_takes_by_itself_are_named_with_their_commands(aws, left):
    cluster = aws.cluster(control_plane_nodes=1)
    snapshots = cluster.back_up()
    cluster.lose_volumes()
    for id in snapshots.values():
        if left == "copies":
            aws.ec2.snapshots[id].volume = SimpleNamespace(id="vol-ffffffff", size=20)
        else:
            aws.ec2.snapshots[id].storage_tier = "archive"
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster)
    assert error.value.type == "NoBackup"
    listed = aws.invoke("restore", {"cluster": cluster.name, "action": "list"})["text"]
    assert listed.partition("\n")[2] in error.value.message
    for text in (listed, error.value.message):
        assert left in text and snapshots["main/a"] in text
        assert not re.search(f"{snapshots['events/a']}|other Regions|No backup of", text)
    if left == "archived":
        run_commands(aws, listed)
    assert invoke_offered(aws, listed)["backup"]["id"] == snapshots["main/a"]


def test_a_time_between_archived_snapshots_names_the_last_one_before_it(aws):
    cluster, monthly = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",)), []
    for _ in range(9):
        monthly.append(cluster.back_up()["main/a"])
        aws.ec2.snapshots[monthly[-1]].storage_tier = "archive"
        aws.advance(days=30)
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster, at="2027-01-05T00:00:00Z")
    assert re.findall(r"snap-\w+", error.value.message) == [monthly[1], monthly[0], *[monthly[1]] * 3]
    listed = aws.invoke("restore", {"cluster": cluster.name, "action": "list", "all": True})["text"]
    assert all(id in listed for id in monthly)


def test_ec2_is_only_asked_for_the_snapshots_of_the_cluster(aws):
    """An account may have 100,000 snapshots. EC2 cuts them into pages before it filters them, so pages take minutes."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    plan(aws, cluster)
    requests = [call.parameters for call in aws.calls if call.operation == "DescribeSnapshots"]
    assert requests
    for request in requests:
        assert "MaxResults" not in request
        assert re.search(f"{cluster.name}|snapshot-id", str(request["Filters"]))


def test_a_snapshot_of_another_cluster_is_refused(aws):
    cluster, other = aws.cluster(), aws.cluster("other.mycompany.tld")
    id = other.back_up()["main/a"]
    with pytest.raises(FunctionError, match="belongs to another cluster") as error:
        plan(aws, cluster, backup=id)
    assert "aws ec2" not in error.value.message
    assert invoke_offered(aws, error.value.message)["action"] == "list"


def test_backups_of_a_cluster_that_was_restored_on_purpose_are_not_doubtful(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.advance(hours=24)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up()
    with pytest.raises(FunctionError) as error:
        plan(aws, cluster)
    planned = invoke_offered(aws, error.value.message.partition("anyway")[2])
    assert planned["stage"] == "planned", "the command of a plan must not restore"
    assert apply(aws, planned)["stage"] == "done"
    aws.advance(hours=24)
    later = cluster.back_up()["main/a"]
    assert plan(aws, cluster)["backup"]["id"] == later


def test_there_is_nothing_to_back_up_without_volumes(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    cluster.lose_volumes()
    with pytest.raises(FunctionError, match="no etcd volumes any more") as error:
        aws.invoke("restore", {"cluster": cluster.name, "action": "backup"})
    assert invoke_offered(aws, error.value.message)["stage"] == "planned"


def test_list_shows_the_backups_newest_first(aws):
    aws.take_usual_time()
    cluster = aws.cluster(control_plane_nodes=1)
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
    taken = invoke_offered(aws, first["text"].partition("first take a backup")[2])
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
        aws.restore({"cluster": cluster.name} | ({"action": "plan"} if reason == "protokube" else {}))
    assert error.value.type == "NoBackup"
    assert " --copy " in error.value.message
    answer = apply(aws, invoke_offered(aws, error.value.message))
    assert answer["stage"] == "done"
    assert any("every node" in warning for warning in answer["warnings"]), answer["warnings"]
    assert_runs_on(aws, cluster, volumes_of(answer))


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
        aws.invoke("restore", event_to_apply(planned))
    assert error.value.type == "PlanOutdated"


def test_without_a_backup_one_can_be_taken_of_the_volumes(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    with pytest.raises(FunctionError, match="volumes still exist") as error:
        plan(aws, cluster)
    invoke_offered(aws, error.value.message)
    aws.advance(minutes=10)
    assert plan(aws, cluster)["stage"] == "planned"
