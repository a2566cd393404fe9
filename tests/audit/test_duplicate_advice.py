"""The advice about volumes never favours one without evidence of its data."""

import re

import pytest

from harness.cases import cases
from harness.images import sound_image
from harness.invariants import run_commands
from harness.restore_helpers import apply, plan, small_cluster


def audit(aws):
    return aws.invoke("audit", {"alert": False})["text"]


def choices(text):
    return re.findall(r"To keep (vol-\w+)", text)


def replace_nodes(aws, cluster):
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=10)


def put_blank_in_place(aws, cluster):
    """The volumes lose their tags, kops creates blank ones, and new nodes attach those. The tags then come back."""
    hidden = {id: aws.ec2.tags[id] for id in cluster.volumes.values()}
    aws.ec2.tags.update({id: {} for id in hidden})
    cluster.update_by_kops()
    replace_nodes(aws, cluster)
    return hidden, cluster.volumes


@pytest.mark.parametrize("has_our_tag", [True, False])
def test_a_volume_that_a_restore_has_replaced_is_no_choice(aws, has_our_tag):
    cluster = small_cluster(aws)
    old = cluster.volumes["main/a"]
    tags = dict(aws.ec2.tags[old])
    apply(aws, plan(aws, cluster))
    new = cluster.volumes["main/a"]
    aws.ec2.tags[old] = tags | (aws.ec2.tags[old] if has_our_tag else {})
    of_new, aws.ec2.tags[new] = aws.ec2.tags[new], {}
    replace_nodes(aws, cluster)
    aws.ec2.tags[new] = of_new

    text = audit(aws)
    assert choices(text) == [new] and re.search(f"{old} .*replaced by a restore", text)
    assert cluster.control_plane_nodes[0] in text.partition("To keep")[2]
    run_commands(aws, text, "aws ec2 delete-tags")
    assert cluster.volumes == {"main/a": new}


def test_a_blank_volume_is_no_choice(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    real, _ = put_blank_in_place(aws, cluster)
    aws.ec2.tags.update(real)
    text = audit(aws)
    assert {*choices(text)} == {*real} and "blank" in text and "usually the attached" not in text


def test_a_restored_volume_is_not_advised_if_etcd_has_filled_a_blank_one_since(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    apply(aws, plan(aws, cluster))
    cluster.back_up()
    aws.advance(hours=1)
    restored, filled = put_blank_in_place(aws, cluster)
    for member, id in filled.items():
        aws.ec2.volumes[id].image = str(sound_image(member.partition("/")[0], "a", "a"))
    aws.advance(hours=1)
    cluster.back_up()
    aws.ec2.tags.update(restored)
    text = aws.command("audit").stdout
    assert {*filled.values()} <= {*choices(text)} and "Don't keep" not in text
    assert re.search(f"To keep {filled['main/a']} .*data of {aws.now:%F %H}", text)
    assert "the other volumes are stale" in text


@pytest.mark.parametrize("etcd_clusters", [("main",), ("main", "events")], ids=str)
def test_a_lost_member_beside_a_node_that_is_away(aws, etcd_clusters):
    cluster = small_cluster(aws, control_plane_nodes=3, etcd_clusters=etcd_clusters)
    cluster.lose_volumes("main/c")
    cluster.stop_node("main/b")
    aws.advance(minutes=30)
    text = audit(aws)
    assert "Its volumes are still there" not in text and "before another one fails" not in text
    assert "main/c has no volume" in text and "The volumes of main/b are still there" in text


def test_a_volume_of_events_that_was_replaced_long_ago_is_not_called_blank(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    aws.advance(days=2)
    old = cluster.volumes["events/a"]
    tags, aws.ec2.tags[old] = aws.ec2.tags[old], {}
    cluster.update_by_kops()
    replace_nodes(aws, cluster)
    new = cluster.volumes["events/a"]
    aws.advance(days=20)
    aws.ec2.tags[old] = tags
    assert {*choices(audit(aws))} == {old, new}


@pytest.mark.parametrize("state", cases(["filled"], ["parked", "blank", "filling"]))
def test_new_volumes_that_etcd_may_have_filled_are_only_judged_by_a_snapshot(aws, state):
    cluster = small_cluster(aws, control_plane_nodes=3, etcd_clusters=("main", "events"))
    aws.advance(hours=1)
    old, new = put_blank_in_place(aws, cluster)
    for member, id in new.items() if state != "blank" else []:
        if (state, member) == ("filling", "main/a"):
            continue
        aws.ec2.volumes[id].image = str(sound_image(member.partition("/")[0], "abc", member[-1]))
    if state == "parked":
        cluster.scale_groups(0)
        aws.advance(minutes=5)
    aws.ec2.tags.update(old)
    advice = aws.command("audit").stdout.partition("volume_duplicated")[2].partition("More:")[0]
    assert "etcd-backup backup" in advice and not re.search("Don't keep|delete-tags|terminate", advice)

    run_commands(aws, advice, "etcd-backup backup")
    text = aws.command("audit").stdout
    if state == "filling":
        assert "etcd-backup backup" in text and not choices(text)
    else:
        assert {*choices(text)} == {*old} if state == "blank" else {*new.values()} <= {*choices(text)}
    assert ("Don't keep" in text) == (state == "blank")
