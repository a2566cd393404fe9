"""kops leaves the volumes of removed members behind. They are no outage, and they hide none."""

import json

import pytest

from harness.copies import Backups, Data
from harness.images import put_on, sound_image
from harness.invariants import assert_runs_on, run_commands, volumes_of
from harness.restore_helpers import apply, ask, changes, refusal
from harness.shell import blocks, run_bash
from harness.stack import STORE

pytestmark = pytest.mark.slow

NAME = "k8s.mycompany.tld"
DOWN = f"CRITICAL: etcd is down for {NAME}"
LOST = f"CRITICAL: etcd is down, volumes lost for {NAME}"
MEMBER_LOST = f"CRITICAL: one of three members lost for {NAME}"
REMOVED = "kops's spec no longer has this member"
PAGE = "docs/runbooks/change-members.md"


def running(stack, nodes=3):
    cluster = stack.add_cluster(control_plane_nodes=nodes)
    cluster.write_spec(STORE)
    cluster.back_up()
    assert stack.run(minutes=30) == []
    return cluster


@pytest.fixture
def cluster(stack):
    return running(stack)


def remove_from_etcd(aws, cluster, members="a"):
    """`etcdctl member remove` for all other members. Their volumes keep the old list of members."""
    put_on(aws, cluster, {f"main/{member}": sound_image("main", members, member) for member in members})


def shrink(cluster, members="a"):
    """With kops alone, so etcd keeps its members."""
    cluster.delete_groups("".join({*"abcde"} - {*members}))
    cluster.update_by_kops(members=members)
    cluster.write_spec(STORE)


def remove_tags(aws, cluster, members):
    """With the command on the page."""
    [untag] = blocks("docs/runbooks/one-lost-member.md", "Take a volume out of the cluster")
    for member, id in cluster.volumes.items():
        if member[-1] in members:
            run_bash(aws, untag.replace("vol-0123456789abcdef0", id))


def audit(aws):
    """The text of an audit with a fresh check."""
    return json.loads(aws.command("audit", "-o", "json").stdout)["text"]


def two_hours_later(aws, cluster):
    aws.advance(hours=2)
    cluster.back_up()
    cluster.back_up_by_kops(STORE)


def test_of_three_members_that_are_left_only_two_lost_ones_need_a_restore(aws, stack):
    cluster = running(stack)
    # The node of d must not attach the volume of c.
    cluster.update_by_kops(members="abd", zones=("a", "b", "a"))
    shrink(cluster, "abd")
    cluster.back_up()
    assert audit(aws) and stack.run(minutes=30) == [] and stack.text.startswith("OK")
    cluster.lose_volumes("main/a")
    assert stack.run(minutes=30) == [MEMBER_LOST] and "so don't restore while kubectl works" in stack.text
    cluster.lose_volumes("main/b")
    assert stack.run(minutes=30) == [LOST] and "Restore the cluster." in stack.text


@pytest.mark.usefixtures("restore_rules")
def test_after_a_loss_the_audit_says_to_restore_but_the_name_alone_only_plans(aws, stack, cluster):
    shrink(cluster)
    cluster.lose_volumes("main/a", "events/a")
    assert stack.run(minutes=30) == [LOST] and "Restore the cluster." in stack.text
    calls = len(aws.calls)
    planned = aws.invoke("restore", {"cluster": NAME})
    assert (planned["stage"], planned["cluster_state"], changes(aws, calls)) == ("planned", "no_quorum", [])
    assert_runs_on(aws, cluster, volumes_of(apply(aws, planned)))
    assert cluster.members == ["events/a", "main/a"]
    assert stack.run(minutes=30) == [f"RESOLVED: volumes lost for {NAME}"]


@pytest.mark.usefixtures("restore_rules")
@pytest.mark.parametrize("lost", ["", "abd"])
def test_a_restore_builds_the_member_that_has_taken_the_zone_of_a_removed_one(aws, cluster, lost):
    cluster.update_by_kops(members="abd")
    aws.advance(minutes=3)
    shrink(cluster, "abd")
    for member in lost:
        cluster.lose_volumes(f"main/{member}", f"events/{member}")
    restored = volumes_of(apply(aws, ask(aws, cluster, "plan")))
    assert_runs_on(aws, cluster, restored)
    cluster.update_by_kops()
    assert {member[-1] for member in cluster.members} == {*"abd"} and cluster.volumes.items() <= restored.items()


def test_copies_from_before_two_members_were_replaced_still_give_a_quorum(aws, cluster):
    before = f"{aws.now:%FT%TZ}"
    cluster.update_by_kops(members="ade")
    aws.advance(minutes=3)
    shrink(cluster, "ade")
    planned = ask(aws, cluster, "plan", copy=True, at=before)
    assert {member[-1] for member, id in volumes_of(apply(aws, planned)).items() if id} == {*"abc"}


def test_a_cluster_with_a_left_over_volume_is_not_deleted(aws, cluster):
    shrink(cluster)
    cluster.delete_groups("a")
    cluster.lose_volumes("main/a", "events/a")
    assert "lost its quorum: main/a has no volume." in refusal(ask, aws, cluster, "accept").message


def test_the_warning_removes_the_tags_of_a_removed_member_unless_main_is_silent(aws, cluster):
    remove_from_etcd(aws, cluster)
    shrink(cluster)
    two_hours_later(aws, cluster)
    aws.advance(hours=1)
    silent = audit(aws)
    assert silent.count(REMOVED) == 2 and "delete-tags" not in silent

    cluster.back_up_by_kops(STORE)
    text = audit(aws)
    assert text.startswith("WARNING") and text.count(REMOVED) == 2
    assert text.count("lacks the member in both main and events") == text.count("explain change-members") == 2
    run_commands(aws, text, "aws ec2 delete-tags")
    aws.advance(minutes=15)
    cluster.back_up_by_kops(STORE)  # Until now, the emulation has taken kops's backups from a removed volume.
    assert cluster.members == ["events/a", "main/a"] and audit(aws).startswith("OK")


def test_a_removed_member_that_lacks_changes_is_no_reason_to_restore(aws, stack, tmp_path):
    backups = Backups(aws, tmp_path)
    old = Data(1000, aws.now)
    shrink(backups.cluster)
    backups.by_kops(new := Data(2000, aws.now))
    for member, data in {"a": new, "b": old, "c": old}.items():
        backups.snapshot(member, data)
    assert audit(aws).startswith("OK")


def test_without_a_spec_removed_members_count_until_their_tags_are_removed(aws, stack, cluster):
    shrink(cluster)
    aws.boto("s3").put_object(**cluster.file_in(STORE, "cluster-completed.spec"), Body="[")
    assert stack.run(minutes=30) == [DOWN]

    remove_tags(aws, cluster, "bc")
    # etcd still counts them.
    assert [one for one in stack.run(minutes=30) if "etcd warning" not in one] == [f"RESOLVED: etcd is down for {NAME}"]


# The ways out in docs/runbooks/change-members.md


def test_if_all_members_were_replaced_the_first_ones_count_until_their_tags_are_removed(aws, stack, cluster):
    cluster.update_by_kops(members="def")
    aws.advance(minutes=3)
    put_on(aws, cluster, {f"main/{member}": sound_image("main", "def", member) for member in "def"})
    cluster.delete_groups("abc")
    cluster.write_spec(STORE)
    assert stack.run(minutes=30) == [DOWN]
    remove_tags(aws, cluster, "abc")
    assert stack.run(minutes=30) == [f"RESOLVED: etcd is down for {NAME}"]


@pytest.mark.usefixtures("restore_rules")
def test_three_of_five_members_that_lose_a_volume_are_restored(aws, stack):
    cluster = running(stack, nodes=5)
    shrink(cluster, "abc")
    stack.working.clear()
    cluster.lose_volumes("main/a")
    assert stack.run(minutes=30) == [MEMBER_LOST] and "don't restore while kubectl works" in stack.text
    assert aws.command("restore", NAME, "--yes").returncode == 0
    assert cluster.validate_by_kops(minutes=5) and {member[-1] for member in cluster.members} == {*"abc"}


@pytest.mark.usefixtures("restore_rules")
def test_a_cluster_whose_new_members_never_joined_is_restored(aws, stack, cluster):
    stack.working.clear()
    cluster.update_by_kops(members="ade")
    aws.advance(minutes=3)
    shrink(cluster, "ade")
    put_on(aws, cluster, {member: None for member in cluster.members if member[-1] in "de"})
    cluster.back_up()
    assert not cluster.validate_by_kops(minutes=5)
    assert aws.command("restore", NAME, "--yes").returncode == 0
    assert cluster.validate_by_kops(minutes=5) and {member[-1] for member in cluster.members} == {*"ade"}


def test_a_backup_and_a_restore_bring_back_the_newer_data_of_a_left_over_volume(aws, stack, tmp_path):
    backups = Backups(aws, tmp_path)
    backups.by_kops(old := Data(1000, aws.now))
    aws.advance(minutes=10)
    new = Data(2000, aws.now)
    shrink(cluster := backups.cluster)
    put_on(aws, cluster, {f"main/{name}": backups._image(name, old if name == "a" else new) for name in "abc"})
    aws.ec2.volumes[cluster.volumes["main/a"]].live_until = old.at
    run_bash(aws, *blocks(PAGE, "If it has gone wrong"))
    aws.advance(minutes=1)
    left_over = {cluster.volumes[member] for member in ("main/b", "main/c")}
    done = json.loads(aws.command("restore", NAME, "--yes", "-o", "json").stdout)
    assert done["stage"] == "done" and aws.ec2.snapshots[done["backup"]["id"]].volume_id in left_over


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_control_plane_grows_again_on_blank_volumes(aws, stack, cluster, is_adopted):
    left_over = {cluster.volumes[member] for member in ("main/b", "main/c", "events/b", "events/c")}
    remove_from_etcd(aws, cluster)
    shrink(cluster)
    assert stack.run(minutes=30) == []
    if is_adopted:
        cluster.update_by_kops(members="abc")
        aws.advance(minutes=3)
        assert left_over < {*cluster.volumes.values()}
    nodes = [node for member, node in cluster.attached().items() if member in ("main/b", "main/c")]
    remove_tags(aws, cluster, "bc")
    cluster.update_by_kops(members="abc")
    cluster.write_spec(STORE)
    for node in nodes:
        aws.boto("ec2").terminate_instances(InstanceIds=[node])
    if not is_adopted:
        assert "lost its quorum" in audit(aws)
    aws.advance(minutes=10)
    # This is etcd-manager's part.
    put_on(aws, cluster, {key: sound_image(key[:-2], "abc", key[-1]) for key in cluster.members})
    cluster.back_up_by_kops(STORE)
    assert len(cluster.attached()) == 6 and not left_over & {*cluster.volumes.values()}
    assert "\nOK: " in run_bash(aws, blocks(PAGE, "Grow the control plane")[-1])
