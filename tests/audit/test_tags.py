"""Tests the findings about kops's tags on volumes and snapshots, and pastes their commands."""

import re
from itertools import product

import pytest

from harness.invariants import run_commands

NAME = "k8s.mycompany.tld"
FOUR_TAGS = ["KubernetesCluster", "Name", "k8s.io/etcd/main", "k8s.io/role/master"]
NEWER_TAGS = [f"kubernetes.io/cluster/{NAME}", "k8s.io/role/control-plane"]


def backed_up(aws, **options):
    """Returns a cluster, the volume of its `main/a`, and the latest snapshot of that."""
    cluster = aws.cluster(NAME, **options)
    aws.invoke("converge", {})
    aws.advance(hours=3)
    volume = cluster.volumes["main/a"]
    snapshots = [one for one in aws.ec2.snapshots.values() if one.volume_id == volume]
    return cluster, volume, max(snapshots, key=lambda one: one.start_time).id


def tags_of(aws, *ids):
    return {id: dict(aws.ec2.tags[id]) for id in ids}


def spoil(aws, id, key, value):
    """`None` removes the tag."""
    del aws.ec2.tags[id][key]
    if value is not None:
        aws.ec2.tags[id][key] = value


def audit_and_paste(aws):
    """Returns the kinds of the findings."""
    audit = aws.invoke("audit", {})
    changing = "aws (?!ec2 describe-)"
    if re.search(f"\n{changing}", audit["text"]):
        run_commands(aws, audit["text"], changing)
    return [finding["kind"] for finding in audit["findings"]]


@pytest.mark.parametrize("members", [1, 3])
def test_each_missing_or_wrong_tag_is_found_and_corrected(aws, members):
    _, volume, snapshot = backed_up(aws, control_plane_nodes=members)
    right = tags_of(aws, *aws.ec2.volumes, *aws.ec2.snapshots)
    faults = {(volume, key): "volume_tag_wrong" for key in FOUR_TAGS + NEWER_TAGS}
    faults |= {(volume, "k8s.io/role/master"): "volume_not_targeted"}
    faults |= {(snapshot, key): "snapshot_tag_wrong" for key in FOUR_TAGS}
    for (id, key), value in product(faults, [None, "wrong"]):
        spoil(aws, id, key, value)
        assert audit_and_paste(aws) == [faults[id, key]], (id, key, value)
        assert tags_of(aws, *right) == right, (id, key, value)
    assert audit_and_paste(aws) == []


@pytest.mark.parametrize("members", [1, 3])
def test_a_volume_with_only_four_tags_never_passes_its_mistake_to_a_snapshot(aws, members):
    """With another `KubernetesCluster`, the first command makes the volume's tags fit together, but wrongly."""
    _, volume, _ = backed_up(aws, control_plane_nodes=members, kops="1.8")
    of_volume, of_snapshots = dict(aws.ec2.tags[volume]), tags_of(aws, *aws.ec2.snapshots)
    assert sorted(of_volume) == FOUR_TAGS
    for key, value in product(FOUR_TAGS, [None, "wrong"]):
        aws.ec2.tags[volume] = dict(of_volume)
        spoil(aws, volume, key, value)
        assert audit_and_paste(aws), (key, value)
        audit_and_paste(aws)
        assert tags_of(aws, *of_snapshots) == of_snapshots, (key, value)


@pytest.mark.parametrize("value", [None, "keep this one"])
def test_the_volume_is_corrected_before_its_snapshot(aws, value):
    _, volume, snapshot = backed_up(aws, control_plane_nodes=1)
    right = tags_of(aws, volume, snapshot)
    spoil(aws, volume, "Name", "wrong")
    spoil(aws, snapshot, "Name", value)
    assert audit_and_paste(aws) == ["volume_tag_wrong"]
    assert audit_and_paste(aws) == ["snapshot_tag_wrong"]
    assert tags_of(aws, *right) == right


@pytest.mark.parametrize(
    ("of_volume", "of_snapshot"),
    [
        ({"Name": f"a.etcd-events.{NAME}"}, {}),
        ({"Name": f"c.etcd-main.{NAME}"}, {"Name": f"c.etcd-main.{NAME}"}),
        ({"KubernetesCluster": "other.mycompany.tld"}, {"Name": "keep this one"}),
    ],
)
def test_a_snapshot_does_not_follow_its_volume_to_another_member(aws, of_volume, of_snapshot):
    _, volume, snapshot = backed_up(aws, control_plane_nodes=1, etcd_clusters=("main",), kops="1.8")
    aws.ec2.tags[volume].update(of_volume)
    aws.ec2.tags[snapshot].update(of_snapshot)
    before = tags_of(aws, snapshot)
    assert "volume_tag_wrong" in audit_and_paste(aws)
    audit_and_paste(aws)
    assert tags_of(aws, snapshot) == before


def test_a_renamed_snapshot_keeps_the_members_of_its_time(aws):
    cluster, _, snapshot = backed_up(aws, control_plane_nodes=1)
    right = tags_of(aws, snapshot)
    spoil(aws, snapshot, "Name", "keep this one")
    cluster.update_by_kops(control_plane_nodes=3)
    audit_and_paste(aws)
    assert tags_of(aws, snapshot) == right


def test_snapshots_from_before_an_upgrade_or_new_members_are_right(aws):
    cluster, *_ = backed_up(aws, control_plane_nodes=1, kops="1.25")
    for change in [{"kops": "1.26"}, {"control_plane_nodes": 3}]:
        cluster.update_by_kops(**change)
        assert "_tag_wrong" not in aws.invoke("audit", {})["text"], change


def test_a_tag_that_hides_no_snapshot_is_not_blamed_for_a_missed_run(aws):
    _, volume, snapshot = backed_up(aws, control_plane_nodes=1)
    aws.dlm_misses_runs = True
    aws.advance(days=1)
    spoil(aws, snapshot, "Name", "keep this one")
    spoil(aws, volume, "k8s.io/role/control-plane", None)
    found = {(one["severity"], one["kind"]) for one in aws.invoke("audit", {})["findings"]}
    assert {
        ("critical", "snapshot_missing"),
        ("warning", "snapshot_tag_wrong"),
        ("warning", "volume_tag_wrong"),
    } <= found
