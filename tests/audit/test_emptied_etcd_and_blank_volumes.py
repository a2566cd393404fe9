"""Backups show whether etcd has lost its data, and whether a blank volume has got any."""

import json
from dataclasses import replace

import pytest

from harness.copies import Backups, Data
from harness.emulated_aws.control_plane import fill_blank_members
from harness.images import emptied_image, put_on, replaced_image
from harness.restore_helpers import ask, calls_of, plan, refusal
from harness.stack import STORE, Stack, at_time, delete_policy, down

pytestmark = pytest.mark.slow

NAME = "k8s.mycompany.tld"
LOST = f"CRITICAL: data may be lost for {NAME}"


def running(stack, nodes=1):
    cluster = stack.add_cluster(control_plane_nodes=nodes)
    cluster.back_up()
    assert stack.run(minutes=30) == []
    stack.aws.advance(minutes=1)
    return cluster


def beginning_with(word, subjects):
    return [subject for subject in subjects if subject.startswith(word)]


def test_deleted_keys_are_critical_and_stay_so_without_the_state_store(aws, stack):
    cluster = running(stack)
    put_on(aws, cluster, {"main/a": emptied_image("a", "a")})
    assert stack.run(minutes=90) == [LOST] and "etcd-backup accept" not in stack.text
    assert "kube-system" in refusal(ask, aws, cluster, "accept").message
    assert ask(aws, cluster, "check")["restorable"] is False
    aws.dlm_misses_runs = True
    down(aws, "s3", "*", "AccessDenied", 403)
    assert not beginning_with("RESOLVED", stack.run(minutes=90)) and "may have lost its data" in stack.text


def test_a_new_control_file_alone_is_no_loss(aws, stack):
    cluster = running(stack)
    aws.boto("s3").put_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"), Body="{}")
    assert stack.run(minutes=30, only=("audit",)) + stack.run(minutes=30) == []


def test_one_emptied_member_cannot_be_accepted(aws, stack):
    cluster = running(stack, nodes=3)
    put_on(aws, cluster, {"main/c": replaced_image("main", "abc", "c")})
    stack.working.clear()
    cluster.back_up()
    aws.ec2.tags[cluster.volumes["main/c"]].clear()
    cluster.back_up_by_kops(STORE)
    audit = aws.command("audit").stdout
    assert "may have lost its data" in audit and "etcd-backup accept" not in audit
    assert refusal(ask, aws, cluster, "accept").type == "BackupDoubtful"


@pytest.mark.parametrize(("change", "expected"), [({}, [LOST]), ({"etcd": "replaced-3"}, [])])
def test_an_encrypted_kube_system_that_is_created_again(aws, stack, tmp_path, change, expected):
    """In another etcd, that is what `etcd-manager-ctl` does in a restore."""
    aws.dlm_misses_runs = True
    backups, sent = Backups(aws, tmp_path), []
    backups.cluster.write_spec(STORE)
    for quarter in range(9):
        data = Data(50_000 + 1_000 * quarter, aws.now, encrypted=b"/registry/")
        backups.by_kops(replace(data, installed=51_500, **change) if quarter > 1 else data)
        sent += stack.run(minutes=15)
    assert beginning_with("CRITICAL", sent) == expected
    backups.cluster.lose_volumes()
    if expected:
        assert refusal(aws.invoke, "restore", {"cluster": NAME}).type == "BackupDoubtful"


def replace_volume(aws, stack, cluster, member):
    node = cluster.attached()[member]
    cluster.lose_volumes(member)
    assert beginning_with("CRITICAL", stack.run(minutes=30))
    aws.never_join.add(member)
    cluster.update_by_kops()
    aws.boto("ec2").terminate_instances(InstanceIds=[node])


def join(aws, member):
    aws.never_join.clear()
    fill_blank_members(aws, NAME, member.partition("/")[0])


def test_a_member_of_events_is_lost_until_its_new_volume_has_a_database(aws, stack):
    cluster = running(stack, nodes=3)
    replace_volume(aws, stack, cluster, "events/c")
    assert not beginning_with("RESOLVED", stack.run(hours=2, minutes=30)) and "events/c" in stack.text
    assert stack.text.startswith("CRITICAL") and "events/c" in cluster.attached()
    join(aws, "events/c")
    assert aws.command("backup", NAME).returncode == 0
    assert beginning_with("RESOLVED", stack.run(minutes=45)) and stack.text.startswith("OK")
    read = {aws.ec2.snapshots[call.parameters["SnapshotId"]].volume_id for call in calls_of(aws, "ListSnapshotBlocks")}
    assert not read & {cluster.volumes["events/a"], cluster.volumes["events/b"]}


def test_time_alone_does_not_show_that_a_member_of_events_has_joined(aws, stack):
    cluster = running(stack, nodes=3)
    replace_volume(aws, stack, cluster, "events/c")
    delete_policy(aws)
    aws.advance(hours=49)
    assert not beginning_with("RESOLVED", stack.run(minutes=45, only=("restore", "audit")))


def test_a_member_that_joins_just_after_the_hourly_snapshots_alerts_no_second_time(aws, stack):
    cluster = running(stack, nodes=3)
    at_time(aws, "09:16")
    replace_volume(aws, stack, cluster, "main/c")
    sent = stack.run(minutes=45)
    at_time(aws, "10:36")
    join(aws, "main/c")
    assert [subject.partition(":")[0] for subject in sent + stack.run(hours=1)] == ["RESOLVED"]


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_new_cluster_whose_nodes_cannot_launch_is_a_warning_for_a_day(aws, nodes):
    cluster = aws.cluster(control_plane_nodes=nodes)
    cluster.write_control_files("my-kops-state")
    cluster.delete_by_kops(STORE)
    stack = Stack(aws)
    aws.zones_without_capacity = {f"eu-west-2{zone}" for zone in "abc"}
    aws.cannot_boot.add(NAME)
    cluster.create_by_kops(STORE)
    sent = stack.run(hours=3)
    aws.advance(hours=20)
    sent += stack.run(minutes=45)
    assert {*sent} == {f"WARNING: etcd has never run for {NAME}"}
    assert "etcd-cluster-created" not in json.dumps([*map(dict, aws.messages)], default=str)
    assert beginning_with("CRITICAL", stack.run(minutes=45))


def test_zombies_in_the_list_of_members_are_not_counted(aws, stack, tmp_path):
    aws.dlm_misses_runs = True
    backups = Backups(aws, tmp_path)
    backups.cluster.write_spec(STORE)
    for quarter in range(8):
        backups.by_kops(Data(50_000 + quarter, aws.now, zombies="abcd"))
        assert stack.run(minutes=15) == []
    reads = [call for call in calls_of(aws, "GetObject") if call.parameters["Key"].endswith(".gz")]
    assert stack.text.startswith("OK") and len(reads) <= 4


@pytest.mark.parametrize("zombies", ["a", "bc"])
def test_zombies_hide_no_member_whose_volume_is_lost(aws, stack, tmp_path, zombies):
    aws.dlm_misses_runs = True
    backups = Backups(aws, tmp_path)
    backups.by_kops(Data(50_000, aws.now, zombies=zombies))
    stack.run(minutes=15)
    if zombies == "bc":
        backups.cluster.stop_node("main/a")
    backups.cluster.lose_volumes("main/b", "main/c")
    aws.advance(minutes=1)
    planned = plan(aws, backups.cluster)
    assert planned["cluster_state"] == "no_quorum" and backups.cluster.volumes["main/a"] in planned["held_because"]


def test_a_cluster_that_is_rebuilt_with_fewer_members_can_be_accepted_without_a_state_store(aws):
    stack = Stack(aws, STATE_STORE="none")
    stack.delete(running(stack, nodes=3))
    aws.advance(minutes=10)
    smaller = aws.cluster(control_plane_nodes=1)
    put_on(aws, smaller, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(minutes=40)
    smaller.back_up()
    assert aws.command("accept", NAME, "--yes").returncode == 0
