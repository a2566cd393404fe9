"""Tests the findings about kops's tags on volumes and snapshots, and pastes their commands."""

import re
from itertools import product

import pytest

from harness.emulated_aws.ec2 import tag_list
from harness.invariants import invoke_offered, run_commands
from harness.restore_helpers import ask, plan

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


def audit_and_paste(aws, **event):
    """Returns the kinds of the findings."""
    audit = aws.invoke("audit", event)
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


def unlisted(aws, cluster):
    listed = aws.command("list", NAME, "--all").stdout
    own = [one.id for one in aws.ec2.snapshots.values() if one.volume_id == cluster.volumes["main/a"]]
    return [id for id in own if id not in listed]


@pytest.mark.parametrize("clusters", [[], [NAME]])
def test_the_snapshots_of_a_policy_that_copied_no_tags_become_backups(aws, clusters):
    cluster = aws.cluster(NAME, control_plane_nodes=1)
    aws.settings["HOURLY_RETAIN_COUNT"] = "2"
    policy = aws.policies[aws.invoke("converge", {})["policy_id"]]
    for schedule in policy.details["Schedules"]:
        schedule["CopyTags"] = False
    aws.advance(days=3)
    aws.invoke("converge", {})
    aws.advance(hours=3)
    ask(aws, cluster, "check")
    assert len(unlisted(aws, cluster)) == 3
    assert {*audit_and_paste(aws, clusters=clusters)} == {"snapshot_tag_wrong"}
    assert unlisted(aws, cluster) == [] and audit_and_paste(aws, clusters=clusters) == []


def test_the_snapshots_of_a_schedule_that_a_migration_has_renamed_become_backups(aws):
    """The schedule is that of Terraform's own example."""
    cluster = aws.cluster(NAME, control_plane_nodes=1)
    policy = aws.policies[aws.invoke("converge", {}, settings={"HOURLY_RETAIN_COUNT": "0"})["policy_id"]]
    policy.tags.clear()
    [ours] = policy.details["Schedules"]
    for name, days in [("2 weeks of daily snapshots", 14), (ours["Name"], 0)]:
        details = policy.details | {"Schedules": [ours | {"Name": name, "CopyTags": False}]}
        aws.advance(seconds=1)
        aws.boto("dlm").update_lifecycle_policy(PolicyId=policy.id, PolicyDetails=details)
        aws.advance(days=days)
    aws.plan_and_converge()
    aws.advance(days=1)
    ask(aws, cluster, "check")
    assert len(unlisted(aws, cluster)) == 14
    assert "Plan to delete" not in aws.command("prune", NAME, "--dry-run").stdout
    assert {*audit_and_paste(aws)} == {"snapshot_tag_wrong"}
    assert unlisted(aws, cluster) == [] and audit_and_paste(aws) == []
    assert "Plan to delete" in aws.command("prune", NAME, "--dry-run").stdout


def test_the_daily_snapshot_gets_its_tags_back_and_keeps_its_label(aws):
    _, volume, _ = backed_up(aws, control_plane_nodes=1)
    aws.advance(hours=21.5)
    own = [one.id for one in aws.ec2.snapshots.values() if one.volume_id == volume]
    [daily] = [id for id in own if "Daily" in aws.ec2.tags[id]["aws:dlm:lifecycle-schedule-name"]]
    spoil(aws, daily, "Name", "before the upgrade")
    right = tags_of(aws, *own)
    spoil(aws, daily, "SnapshotCreator", None)
    spoil(aws, daily, "k8s.io/role/master", "0")
    assert audit_and_paste(aws) == ["snapshot_tag_wrong"]
    assert audit_and_paste(aws) == [] and tags_of(aws, *own) == right


def test_no_command_brings_back_the_data_that_a_restore_by_hand_has_discarded(aws):
    """The old volume only loses its etcd tag, so DLM goes on. Later, Terraform adds that tag again."""
    cluster, old, snapshot = backed_up(aws, control_plane_nodes=1)
    ec2, tags = aws.boto("ec2"), tag_list(aws.ec2.tags[old])
    new = ec2.create_volume(SnapshotId=snapshot, AvailabilityZone=f"{aws.region}a")["VolumeId"]
    spoil(aws, old, "k8s.io/etcd/main", None)
    ec2.terminate_instances(InstanceIds=cluster.control_plane_nodes)
    ec2.create_tags(Resources=[new], Tags=tags)
    aws.advance(hours=3)
    ec2.create_tags(Resources=[old], Tags=tags)
    audit = aws.invoke("audit", {})
    assert [finding["kind"] for finding in audit["findings"]] == ["volume_duplicated"]
    run_commands(aws, re.search(f"To keep {new} .*:\n(.*)", audit["text"])[1])
    assert aws.ec2.snapshots[plan(aws, cluster)["backup"]["id"]].volume_id == new


SLIPS = [
    {"Name": f"b.etcd-main.{NAME}"},
    {"Name": f"a.etcd-events.{NAME}"},
    {"Name": f"old-a.etcd-main.{NAME}"},
    {"k8s.io/etcd/main": "b/a,b,c"},
]


@pytest.mark.parametrize("members", [1, 3])
def test_no_command_guesses_the_member_of_a_volume(aws, members):
    cluster, volume, _ = backed_up(aws, control_plane_nodes=members)
    right = dict(aws.ec2.tags[volume])
    for slip in SLIPS:
        aws.ec2.tags[volume] = right | slip
        # The audit repeats the refusal of a check, with its commands.
        ask(aws, cluster, "check")
        text = aws.invoke("audit", {})["text"]
        assert f"{volume}: its tags name two members.\nThe Name of {volume} says" in text, text
        assert "\naws " not in text, text


@pytest.mark.parametrize(("members", "lost"), [(1, ["main/a"]), (3, ["main/b", "main/c"])])
def test_a_loss_beside_a_volume_that_names_two_members_still_says_how_to_restore(aws, members, lost):
    cluster, *_ = backed_up(aws, control_plane_nodes=members)
    volume = cluster.volumes["events/a"]
    cluster.lose_volumes(*lost)
    spoil(aws, volume, "Name", f"old-a.etcd-events.{NAME}")
    aws.invoke("audit", {})
    [alert] = [one["message"] for one in aws.messages if one["subject"].startswith("CRITICAL")]
    assert "and audit again.\nOnly if a volume is still missing then:\nRestore the cluster." in alert
    spoil(aws, volume, "Name", f"a.etcd-events.{NAME}")
    assert invoke_offered(aws, alert.partition("\n\n")[0])["backup"]
