"""A restore whose plan nobody has read never takes older or foreign data."""

import json
from datetime import timedelta

import pytest
from moto.s3.models import s3_backends

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.images import damaged, put_on, replaced_image, sound_image
from harness.invariants import run_commands
from harness.restore_helpers import apply, changes, plan, refusal, small_cluster
from harness.stack import STORE, Stack, down

NAME = "k8s.mycompany.tld"


def held(aws, *options, **fields):
    """Neither `--yes` nor the event restores. Returns the plan."""
    calls = len(aws.calls)
    run = aws.command("restore", NAME, *options, "--yes", "-o", "json")
    of_command, of_event = json.loads(run.stdout), aws.invoke("restore", {"cluster": NAME, **fields})
    assert (run.returncode, of_command["stage"], of_event["stage"]) == (1, "planned", "planned"), run
    assert of_command["held_because"] in run.stderr and of_event["held_because"] in of_event["text"]
    assert not changes(aws, calls)
    return of_command


@pytest.mark.parametrize(("is_lost", "has_time"), cases([(True, False)], [(False, False), (True, True)]))
def test_backups_of_kops_that_cannot_be_downloaded(aws, is_lost, has_time):
    cluster = small_cluster(aws)
    aws.advance(minutes=45)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    if is_lost:
        cluster.lose_volumes()
    down(aws, "s3", "GetObject", "ServiceUnavailable", 503)
    at = f"{aws.now:%FT%TZ}"
    planned = held(aws, "--at", at, at=at) if has_time else held(aws)
    assert planned["held_because"] == "not all backups could be read"


def test_days_of_damaged_backups(aws, tmp_path):
    cluster = small_cluster(aws)
    good_at = aws.now
    put_on(aws, cluster, {"main/a": damaged(sound_image("main", "a", "a"), tmp_path)})
    for _ in range(3):
        aws.advance(days=1)
        cluster.back_up()
    cluster.lose_volumes()
    planned = held(aws)
    assert (
        f"lose the changes from {good_at:%F}" in planned["held_because"] and f"{aws.now:%F}" in planned["held_because"]
    )
    assert aws.command("restore", NAME, "--id", planned["restore_id"], "--yes").returncode == 0


def test_snapshots_of_blank_volumes_hold_nothing_up_and_need_no_backup(aws):
    cluster = small_cluster(aws)
    cluster.lose_volumes()
    cluster.update_by_kops()
    aws.advance(hours=3)
    assert "first take a backup" not in plan(aws, cluster)["text"]
    cluster.back_up()
    assert aws.command("restore", NAME, "--yes").returncode == 0


@pytest.mark.parametrize(("first", "second"), cases([((), ())], [(("--local",), ()), ((), ("--local",))]))
def test_the_same_backup_is_not_restored_again_while_the_cluster_is_in_use(aws, first, second):
    cluster = small_cluster(aws)
    backup = cluster.back_up()["main/a"]
    assert aws.command("restore", NAME, "--backup", backup, *first, "--yes").returncode == 0
    for days in (1, 40):
        aws.advance(days=days, hours=1)
        newer = cluster.back_up()["main/a"]
        assert "already" in held(aws, "--backup", backup, *second, backup=backup)["held_because"]
    assert aws.command("restore", NAME, "--backup", newer, "--yes").returncode == 0
    cluster.lose_volumes()
    assert aws.command("restore", NAME, "--backup", backup, "--yes").returncode == 0


@pytest.mark.parametrize("kept", cases([""], ["KubernetesCluster"]))
def test_a_detached_volume_that_has_lost_its_tags(aws, kept):
    cluster = small_cluster(aws)
    volume = cluster.volumes["main/a"]
    aws.ec2.tags[volume] = {key: aws.ec2.tags[volume][key] for key in kept.split()}
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(hours=2)
    planned = held(aws)
    assert volume in planned["held_because"]
    run_commands(aws, planned["text"], "aws ec2 create-snapshot")
    aws.advance(minutes=5)
    taken = [*aws.ec2.snapshots][-1]
    assert aws.ec2.snapshots[taken].volume_id == volume
    assert apply(aws, plan(aws, cluster, backup=taken))["stage"] == "done"


def test_data_that_the_last_restore_has_discarded(aws):
    cluster = small_cluster(aws)
    wanted = cluster.back_up()["main/a"]
    aws.advance(hours=1)
    cluster.back_up()
    apply(aws, plan(aws, cluster, backup=wanted))
    cluster.lose_volumes()
    assert "discarded" in held(aws)["held_because"]


@pytest.mark.parametrize("is_checked_first", cases([True], [False]))
def test_the_state_store_of_another_cluster_with_the_same_name(aws, is_checked_first):
    stack = Stack(aws)
    cluster = stack.add_cluster()
    stack.working.clear()

    def run_with_staging(hours):
        sent = []
        for _ in range(hours * 4):
            put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
            cluster.back_up_by_kops(STORE)
            put_on(aws, cluster, {"main/a": sound_image("main", "a", "a")})
            sent += stack.run(minutes=15)
        return sent

    s3, folder = aws.boto("s3"), cluster.file_in(STORE, "backups/etcd/main/2")
    for file in s3.list_objects_v2(Bucket=folder["Bucket"], Prefix=folder["Key"])["Contents"]:
        s3.delete_object(Bucket=folder["Bucket"], Key=file["Key"])
    if not is_checked_first:
        cluster.back_up()
    sent = run_with_staging(1)
    aws.advance(hours=23)
    sent += run_with_staging(2)
    assert {subject for subject in sent if "restorable" in subject} == {f"CRITICAL: not restorable for {NAME}"}
    assert "Check that the state store" in stack.text and "earlier cluster" not in stack.text
    cluster.lose_volumes()
    aws.invoke("restore", SCHEDULED_EVENT)
    assert refusal(aws.invoke, "restore", {"cluster": NAME}).type == "BackupDoubtful"
    at = f"{aws.now:%FT%TZ}"
    assert "another Kubernetes cluster" in held(aws, "--at", at, at=at)["held_because"]


@pytest.mark.parametrize("has_run", [False, True])
def test_volumes_from_old_snapshots_only_win_if_etcd_has_run_on_them(aws, has_run):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.let_etcd_live()
    morning, tags = cluster.back_up()["main/a"], dict(aws.ec2.tags[cluster.volumes["main/a"]])
    aws.advance(hours=8)
    by_kops = cluster.back_up_by_kops(STORE)
    cluster.lose_volumes()
    del aws.after_attaching[NAME], aws.living_etcds[NAME]
    cluster.scale_groups(0)
    if has_run:
        cluster.scale_groups(1)
    aws.advance(minutes=20)
    specification = {"ResourceType": "volume", "Tags": [{"Key": key, "Value": value} for key, value in tags.items()]}
    aws.boto("ec2").create_volume(SnapshotId=morning, AvailabilityZone="eu-west-2a", TagSpecifications=[specification])
    aws.advance(hours=1)
    assert bool(cluster.attached()) == has_run
    if has_run:
        cluster.back_up_by_kops(STORE)
        aws.advance(minutes=5)
    snapshot = cluster.back_up()["main/a"]
    assert plan(aws, cluster)["backup"]["id"] == (snapshot if has_run else by_kops)
    cluster.lose_volumes()
    assert plan(aws, cluster)["backup"]["id"] == (snapshot if has_run else by_kops)


@pytest.mark.parametrize(("damaged_members", "is_held"), cases([("b", False)], [("bc", True)]))
def test_a_damaged_member_only_counts_if_etcd_may_have_gone_on(aws, tmp_path, damaged_members, is_held):
    cluster = aws.cluster(etcd_clusters=("main",))
    put_on(aws, cluster, {f"main/{one}": damaged(sound_image("main", "abc", one), tmp_path) for one in damaged_members})
    cluster.let_etcd_live()
    aws.advance(minutes=30)
    cluster.scale_groups(0)
    aws.advance(hours=5)
    cluster.back_up()
    cluster.lose_volumes()
    cluster.scale_groups(1)
    assert ("held_because" in plan(aws, cluster)) == is_held


def test_snapshots_of_blank_volumes_that_were_deleted_again_hold_nothing_up(aws):
    cluster = small_cluster(aws)
    cluster.lose_volumes()
    cluster.update_by_kops()
    aws.advance(hours=2)
    cluster.back_up()
    cluster.lose_volumes()
    assert aws.restore({"cluster": NAME})["stage"] == "done"


@pytest.mark.parametrize("ahead", cases(["snapshot"], ["kops", "node"]))
def test_backups_from_the_future_only_hold_if_this_clock_is_behind(aws, ahead):
    cluster = small_cluster(aws)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    [named], later = aws.ec2.snapshots, aws.now + timedelta(hours=1)
    if ahead == "snapshot":
        aws.ec2.snapshots[cluster.back_up()["main/a"]].start_time = later
    else:
        file = cluster.file_in(STORE, f"backups/etcd/main/{later:%FT%TZ}-000043/_etcd_backup.meta")
        for key in file["Key"], file["Key"].replace("_etcd_backup.meta", "etcd.backup.gz"):
            aws.boto("s3").put_object(Bucket=file["Bucket"], Key=key, Body="{}")
            if ahead == "kops":
                s3_backends[aws.account]["aws"].buckets[file["Bucket"]].keys[key].last_modified = later
    cluster.lose_volumes()
    assert "clock" not in plan(aws, cluster, backup=named).get("held_because", "")
    if ahead == "node":
        assert aws.restore({"cluster": NAME})["stage"] == "done"
    else:
        assert "clock" in held(aws)["held_because"]


def test_an_etcd_that_may_have_been_emptied_while_older_backups_cannot_be_read(aws):
    cluster = small_cluster(aws)
    denial = aws.fail("ebs", "ListSnapshotBlocks", count=99, code="AccessDeniedException", status=403)
    denial.parameters = {"SnapshotId": next(iter(aws.ec2.snapshots))}
    aws.advance(hours=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up()
    cluster.lose_volumes()
    assert "emptied" in held(aws)["held_because"]


@pytest.mark.slow
def test_one_unreadable_snapshot_of_a_run_holds_nothing_up(aws):
    cluster = small_cluster(aws, control_plane_nodes=3)
    aws.advance(days=1)
    denial = aws.fail("ebs", "ListSnapshotBlocks", count=99, code="AccessDeniedException", status=403)
    denial.parameters = {"SnapshotId": cluster.back_up()["main/a"]}
    cluster.lose_volumes()
    assert "held_because" not in plan(aws, cluster)


@pytest.mark.parametrize("has_leases", cases([True], [False]))
def test_the_survivor_of_a_lost_quorum_is_backed_up_first(aws, has_leases):
    """Without Leases that stand still, only the first plan shows that etcd had stopped before the backup."""
    cluster = aws.cluster(etcd_clusters=("main",))
    if has_leases:
        cluster.let_etcd_live()
    cluster.back_up()
    aws.advance(minutes=12)
    cluster.lose_volumes("main/a", "main/b")
    aws.advance(minutes=2)
    run_commands(aws, held(aws)["next_steps"][0], "etcd-backup backup")
    aws.advance(minutes=2)
    taken = [*aws.ec2.snapshots][-1]
    done = json.loads(aws.command("restore", NAME, "--yes", "-o", "json").stdout)
    assert (done["stage"], done["backup"]["id"]) == ("done", taken)


@pytest.mark.parametrize("then", cases(["apply"], ["replace the volume"]))
def test_a_time_whose_log_is_only_on_the_volume(aws, then):
    cluster = small_cluster(aws)
    aws.advance(minutes=15)
    at = f"{aws.now - timedelta(minutes=1):%FT%TZ}"
    planned = held(aws, "--at", at, at=at)
    if then == "apply":
        done = aws.command("restore", NAME, "--id", planned["restore_id"], "--yes", "-o", "json")
    else:
        cluster.lose_volumes()
        cluster.update_by_kops()
        done = aws.command("restore", NAME, "--at", at, "--yes", "-o", "json")
    text = json.loads(done.stdout)["text"]
    assert done.returncode == 0 and "the newest one before that time" in text and "try again" not in text, done


def test_backups_of_kops_in_a_place_that_the_functions_may_not_read(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster()
    named = cluster.back_up()["main/a"]
    cluster.write_spec(STORE, backup_store="s3://other/etcd")
    assert {*stack.run(minutes=45)} == {f"WARNING: state store needs attention for {NAME}"}
    cluster.lose_volumes()
    assert "s3://other/etcd/main" in held(aws)["text"]
    assert "held_because" not in plan(aws, cluster, backup=named)
