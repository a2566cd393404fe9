"""Restores of clusters that have leftovers of earlier times, or of which little more than kops's spec is left."""

import re

import pytest

from harness.emulated_aws.ec2 import tag_list
from harness.invariants import assert_runs_on, invoke_offered, volumes_of
from harness.restore_helpers import group_of, plan, small_cluster
from harness.shell import run_bash

pytestmark = pytest.mark.usefixtures("restore_rules")


@pytest.fixture
def cluster(aws):
    """Only kops has made a backup."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    return cluster


def test_lost_volumes_get_the_cloud_labels_except_those_that_would_do_harm(aws, cluster):
    labels = {"team": "shop", "cost": "42", "SnapshotCreator": "kops", "k8s.io/etcd/events": "a/a", "Name": "k8s"}
    cluster.write_spec(aws.settings["STATE_STORE"], more={"cloudLabels": labels})
    before = dict(aws.ec2.tags[cluster.volumes["main/a"]])
    cluster.lose_volumes()
    new = volumes_of(aws.restore({"cluster": cluster.name}))["main/a"]
    assert aws.ec2.tags[new] == before | {"team": "shop", "cost": "42"}


def test_terraform_imports_a_volume_whose_predecessor_it_has_forgotten(aws, shell):
    cluster = small_cluster(aws)
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name})
    [line] = re.findall("^terraform .*", answer["text"], re.MULTILINE)
    printed = run_bash(aws, f'terraform() {{ [ "$1" = import ] && echo "$3"; }}\n{line}', shell)
    assert printed.split() == [volumes_of(answer)["main/a"]]


def test_an_old_group_of_size_0_does_not_count(aws):
    cluster = small_cluster(aws)
    live, autoscaling = group_of(aws, cluster.control_plane_nodes[0]), aws.boto("autoscaling")
    name = f"master-eu-west-2a.masters.{cluster.name}"
    autoscaling.create_auto_scaling_group(
        AutoScalingGroupName=name,
        LaunchTemplate={"LaunchTemplateName": live.name, "Version": "$Latest"},
        MinSize=0,
        MaxSize=0,
        DesiredCapacity=0,
        AvailabilityZones=["eu-west-2a"],
        Tags=[{"Key": tag["Key"], "Value": tag["Value"], "PropagateAtLaunch": True} for tag in live.tags],
    )
    autoscaling.suspend_processes(AutoScalingGroupName=name, ScalingProcesses=["Launch"])
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert (answer["stage"], answer["warnings"]) == ("done", [])


def test_a_backup_that_is_newer_than_the_spec_is_not_from_before_an_upgrade(aws, cluster):
    aws.advance(minutes=15)
    cluster.back_up_by_kops(aws.settings["STATE_STORE"], etcd="3.6.5")
    cluster.write_spec(aws.settings["STATE_STORE"], etcd="3.5.21")
    [warning] = plan(aws, cluster)["warnings"]
    assert re.match("The backup is from a newer version .* has etcd 3.6.5, but kops's spec has 3.5.21", warning)


def test_a_restore_ends_although_a_stray_snapshot_names_another_etcd_cluster(aws):
    cluster = small_cluster(aws)
    volume = cluster.volumes["main/a"]
    tags = {key.replace("/main", "/cilium"): value for key, value in aws.ec2.tags[volume].items() if key != "Name"}
    aws.take_snapshot(volume, tags)
    aws.advance(minutes=10)
    cluster.lose_volumes()
    answer = aws.restore({"cluster": cluster.name})
    [warning] = answer["warnings"]
    assert answer["stage"] == "done" and "If the cluster has no etcd cluster cilium" in warning
    cluster.lose_volumes("cilium/a")
    assert_runs_on(aws, cluster, {"main/a": volumes_of(answer)["main/a"]})


def test_nodes_that_run_but_attach_nothing_are_no_reason_to_delete_a_volume(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.nodes_look_seconds = 24 * 3600
    answer = aws.plan_and_restore({"cluster": cluster.name})
    unattached = [warning for warning in answer["warnings"] if "has attached the volume" in warning]
    assert cluster.control_plane_nodes and len(unattached) == 2
    for warning in unattached:
        assert "autoscaling group" in warning and warning.endswith("\njournalctl -u kops-configuration")


def test_a_plan_for_a_new_cluster_names_the_copies_from_another_region(aws, cluster):
    [original] = cluster.back_up().values()
    tags = [{"ResourceType": "snapshot", "Tags": tag_list(aws.ec2.tags[original])}]
    copy = aws.boto("ec2").copy_snapshot(SourceRegion=aws.region, SourceSnapshotId=original, TagSpecifications=tags)
    assert plan(aws, cluster)["warnings"] == []

    aws.boto("ec2").delete_snapshot(SnapshotId=original)
    aws.advance(minutes=5)
    cluster.back_up()
    [warning] = plan(aws, cluster)["warnings"]
    assert f"--backup {copy['SnapshotId']}" in invoke_offered(aws, warning)["text"]
    assert plan(aws, cluster, backup=copy["SnapshotId"])["warnings"] == []
