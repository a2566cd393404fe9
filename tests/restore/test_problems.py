"""Tests problems during a restore, and why a plan is refused."""

import re

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.invariants import assert_runs_on, event_to_apply, invoke_offered, run_commands, volumes_of
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import (
    apply,
    ask,
    begin,
    deny,
    group_of,
    operations,
    plan,
    problem_of,
    protect_node,
    refusal,
    restore_as_offered,
    small_cluster,
    status_of,
    when_first,
    writes,
)

pytestmark = pytest.mark.usefixtures("restore_rules")


# Problems during a restore


@pytest.mark.parametrize("outcome", ["error", "vanished"])
def test_a_volume_that_fails_is_created_again(aws, outcome):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    old = cluster.volumes
    aws.next_volumes = ["available", outcome]
    assert "have failed" in problem_of(aws, event_to_apply(plan(aws, cluster)))
    assert_runs_on(aws, cluster, old)
    assert any("have failed" in message["message"] for message in aws.messages)
    aws.advance(minutes=100)
    audit = aws.invoke("audit", {})["text"]
    assert "has stopped" in invoke_offered(aws, audit.partition("See how to finish the restore")[2])["text"]

    answer = restore_as_offered(aws, aws.messages[1]["message"].partition("Then resume the restore:")[2])
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert operations(aws).count("CreateVolume") == len(old) + 1


@pytest.mark.parametrize("stage", ["creating_volumes", "replacing_control_plane"])
def test_a_stopped_restore_checks_the_control_plane_nodes_again_before_it_goes_on(aws, stage):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    event = event_to_apply(plan(aws, cluster))
    if stage == "creating_volumes":
        aws.next_volumes = ["error"]
    else:
        aws.fail("ec2", "CreateTags", code="UnauthorizedOperation", status=403)
    problem_of(aws, event)
    suspend_group(aws, cluster)
    run_commands(aws, problem_of(aws, event))
    assert "TerminateInstances" not in operations(aws)
    assert aws.restore(event)["stage"] == "done"


def test_a_new_volume_that_is_lost_is_created_again_for_a_new_control_plane_node(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    old = cluster.volumes
    with aws.schedule():
        running = begin(aws, cluster)
        aws.wait(until=lambda: "TerminateInstances" in operations(aws) and len(cluster.findable()) == 3)
        cluster.lose_volumes("main/a")
        stopped = running.result()
        assert stopped["problem"]
        answer = apply(aws, stopped)
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    rollback = {call.parameters["VolumeId"] for call in aws.calls if call.operation == "CreateSnapshot"}
    assert rollback == {*old.values()}


def test_a_blank_volume_that_kops_creates_during_a_restore_is_reported(aws, restore_rules):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    cluster.lose_volumes()
    aws.after_each_call.append(lambda call: call.operation == "CreateVolume" and cluster.update_by_kops())
    problem = problem_of(aws, {"cluster": cluster.name})
    aws.after_each_call.pop()
    run_commands(aws, problem)
    answer = apply(aws, status_of(aws, cluster))
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_kops_has_nothing_to_do(aws, cluster)


def test_kops_update_during_a_restore_does_no_harm(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    aws.after_each_call.append(lambda call: cluster.update_by_kops())
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_restore_works_if_ec2_shows_changes_late(aws):
    aws.take_usual_time()
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    aws.reads_lag_seconds = 12
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))


CALLS = [
    ("dynamodb", "GetItem"),
    ("dynamodb", "PutItem"),
    ("dynamodb", "UpdateItem"),
    ("dynamodb", "Scan"),
    ("autoscaling", "DescribeAutoScalingGroups"),
    ("dlm", "GetLifecyclePolicies"),
    ("ec2", "DescribeSnapshots"),
    ("ec2", "DescribeVolumes"),
    ("ec2", "DescribeInstances"),
    ("ec2", "DescribeInstanceAttribute"),
    ("ec2", "DescribeLaunchTemplateVersions"),
    ("ec2", "DescribeImages"),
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
    cluster = aws.cluster(etcd_clusters=("main",))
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
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert {call.name for call in aws.calls} == {":".join(call) for call in CALLS} | {"sns:Publish"}
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_an_error_names_the_denied_call_and_the_same_event_continues(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    services = {operation: service for service, operation in CALLS}
    # A plan can do without the other calls of these operations that it makes at the same time.
    needed = {
        "GetItem": {"Key": {"cluster": {"S": cluster.name}}},
        "DescribeInstanceAttribute": {"Attribute": "disableApiTermination"},
    }

    def refuse(operation, count=1):
        """Returns a pattern for the error."""
        fault = aws.fail(
            services[operation],
            operation,
            count=count,
            code="AccessDenied",
            status=403,
            message="Ask your administrator.",
        )
        fault.parameters = needed.get(operation, {})
        return f"{services[operation]}:{operation} failed: Ask your administrator.*request ID"

    in_order = ["GetItem", "DescribeAutoScalingGroups", "DescribeSnapshots", "DescribeVolumes", "DescribeInstances"]
    for operation in [*in_order, "DescribeInstanceAttribute", "PutItem"]:
        with pytest.raises(FunctionError, match=refuse(operation)):
            plan(aws, cluster)
    event = event_to_apply(plan(aws, cluster))
    with pytest.raises(FunctionError, match=refuse("PutItem")):
        aws.invoke("restore", event)
    in_order = ["StartSnapshot", "PutSnapshotBlock", "CompleteSnapshot", "CreateVolume", "CreateTags", "DeleteTags"]
    for operation in [*in_order, "TerminateInstances"]:
        # The function tries the volume with an initialization rate, and then without.
        pattern = refuse(operation, count=2 if operation == "CreateVolume" else 1)
        problem = problem_of(aws, event)
        assert re.search(pattern, problem)
        assert f"Allow {services[operation]}:{operation}," in problem
    assert aws.restore(event)["stage"] == "done"


# Refusals


def detach_node(aws, cluster):
    group = group_of(aws, cluster.control_plane_nodes[0])
    group.min_size = 0
    aws.boto("autoscaling").detach_instances(
        InstanceIds=[cluster.control_plane_nodes[0]],
        AutoScalingGroupName=group.name,
        ShouldDecrementDesiredCapacity=True,
    )
    group.desired_capacity = 1


def suspend_group(aws, cluster):
    name = group_of(aws, cluster.control_plane_nodes[0]).name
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
    """Control-plane nodes find the volume by another tag."""
    aws.ec2.tags[cluster.volumes["main/a"]]["KubernetesCluster"] += " "


def claim_neighbours_volume(aws, cluster):
    """The volume of another cluster has the tags of both. Its control-plane nodes must be left alone."""
    volume = next(id for id, tags in aws.ec2.tags.items() if tags.get("Name") == f"a.etcd-main.{NEIGHBOUR}")
    aws.ec2.tags[volume][f"kubernetes.io/cluster/{cluster.name}"] = "owned"


def damage_backups(aws, cluster):
    """They are of blank volumes."""
    for snapshot in aws.ec2.snapshots.values():
        snapshot.image = None


def delete_snapshots(aws, cluster):
    for id in list(aws.ec2.snapshots):
        aws.boto("ec2").delete_snapshot(SnapshotId=id)


def lose_control_plane(aws, cluster):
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
    "unknown restore": (nothing, {"action": "restore", "restore_id": "r-0"}, "RestoreNotFound", "r-0"),
    "unknown restore to go back": (nothing, {"backup": "r-0"}, "RestoreNotFound", "r-0"),
    "never restored": (nothing, {"action": "status"}, "RestoreNotFound", "never restored"),
    "unknown cluster": (nothing, {"cluster": "k8s.mycompany.com"}, "ClusterNotFound", "Region"),
    "no snapshot": (delete_snapshots, {}, "NoBackup", "take a backup"),
    "too early": (nothing, {"at": "2026-11-01T00:00:00Z"}, "NoBackup", "from 2026-11-01"),
    "damaged": (damage_backups, {}, "NoBackup", "no good backup"),
    "no control-plane nodes": (
        lose_control_plane,
        {},
        "ZoneUnknown",
        "was deleted",
    ),
    "control-plane node without group": (
        detach_node,
        {},
        "ControlPlaneNotReplaceable",
        "isn't in an autoscaling group",
    ),
}


@pytest.mark.parametrize(("arrange", "event", "error", "message"), REFUSED.values(), ids=REFUSED)
def test_a_refusal_changes_nothing(aws, arrange, event, error, message):
    cluster = aws.cluster()
    cluster.back_up()
    arrange(aws, cluster)
    with pytest.raises(FunctionError, match=message) as refused:
        aws.invoke("restore", {"cluster": cluster.name, **event})
    assert refused.value.type == error
    assert re.search(f"\nMore: etcd-backup explain ({error}|deleted-cluster)$", refused.value.message)
    # The table remembers the check, and what was found in the backups.
    assert {call.operation for call in writes(aws)} <= {"PutItem", "UpdateItem"}
    if re.search("^etcd-backup ", refused.value.message, re.MULTILINE):
        run_commands(aws, refused.value.message, "etcd-backup ")


@pytest.mark.parametrize("name", ["k8s", "k8s.mycompany.tdl"])
def test_a_short_or_mistyped_name_only_gets_the_right_one(aws, name):
    cluster = small_cluster(aws)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    what, _ = refusal(aws.invoke, "restore", {"cluster": name}).message.splitlines()
    assert what.endswith(f"Did you mean {cluster.name}?")


@pytest.mark.parametrize("command", ["restore", "backup", "drill"])
def test_a_cluster_in_another_region_does_not_count_as_deleted(aws, command):
    cluster = small_cluster(aws)
    store = cluster.write_control_files("my-kops-state")
    cluster.write_spec(store, more={"subnets": [{"name": "a", "zone": "us-east-1a"}]})
    lose_control_plane(aws, cluster)
    aws.settings["STATE_STORE"] = store
    what, again, _ = aws.command(command, cluster.name).stderr.partition("Error: ")[2].splitlines()
    assert what.startswith(f"{cluster.name} is in us-east-1")
    assert re.fullmatch(f"etcd-backup {command} {cluster.name} (--dry-run )?--region us-east-1", again)
    # No event follows, because it would go to this Region's function.
    assert refusal(ask, aws, cluster, command.replace("restore", "plan")).message.splitlines()[:-1] == [what, again]


def attach_second_volume(aws, cluster):
    duplicate_member(aws, cluster)
    *_, second = aws.ec2.volumes
    aws.ec2.attach_volume(second, cluster.control_plane_nodes[0], "/dev/xvdz")


@pytest.mark.parametrize("arrange", [detach_node, attach_second_volume])
def test_the_command_in_the_message_terminates_a_control_plane_node_that_is_in_the_way(aws, arrange):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    [node] = cluster.control_plane_nodes
    arrange(aws, cluster)
    with pytest.raises(FunctionError) as refused:
        plan(aws, cluster)
    run_commands(aws, refused.value.message)
    aws.advance(minutes=5)
    assert node not in cluster.control_plane_nodes
    assert plan(aws, cluster)["stage"] == "planned"


def test_without_any_group_nothing_offers_to_terminate_a_node(aws):
    """The nodes of Spotinst are in no autoscaling group."""
    cluster = aws.cluster()
    cluster.back_up()
    aws.autoscaling.autoscaling_groups.clear()
    refused = refusal(plan, aws, cluster)
    assert refused.type == "ControlPlaneNotReplaceable"
    for text in (refused.message, aws.invoke("audit", {})["text"]):
        assert "There is no autoscaling group" in text and "terminate-instances" not in text


def test_a_group_that_may_not_launch_is_refused_even_if_no_control_plane_node_runs(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    suspend_group(aws, cluster)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=5)
    assert not cluster.control_plane_nodes
    with pytest.raises(FunctionError, match="suspended: .*Launch"):
        plan(aws, cluster)


def test_no_node_is_terminated_if_its_image_is_deregistered(aws):
    cluster = small_cluster(aws)
    planned = plan(aws, cluster)
    when_first(aws, "CreateVolume", lambda: aws.deregistered_images.add("ami-12345678"))
    assert apply(aws, planned)["problem_type"] == "ControlPlaneNotReplaceable"
    assert "TerminateInstances" not in operations(aws)
    refused = refusal(plan, aws, cluster)
    assert refused.type == "ControlPlaneNotReplaceable" and "ami-12345678" in refused.message

    aws.deregistered_images.clear()
    aws.fail("ec2", "DescribeImages", code="InvalidAMIID.NotFound", status=400)
    assert refusal(plan, aws, cluster).type == "ControlPlaneNotReplaceable"


@pytest.mark.parametrize("action", ["ec2:DescribeLaunchTemplateVersions", "ec2:DescribeImages"])
def test_a_plan_goes_on_if_the_image_cannot_be_looked_up(aws, action):
    cluster, words = small_cluster(aws), deny(aws, action)
    [warning] = plan(aws, cluster)["warnings"]
    assert "image" in warning and words in warning


def test_all_protected_control_plane_nodes_are_named_and_a_warm_pool_is_no_obstacle(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    for node in cluster.control_plane_nodes:
        aws.boto("ec2").modify_instance_attribute(InstanceId=node, DisableApiTermination={"Value": True})
    # Auto Scaling doesn't list the instances of a warm pool among those of their group.
    tags = [{"Key": "KubernetesCluster", "Value": cluster.name}, {"Key": "k8s.io/role/apiserver", "Value": "1"}]
    specification = {"ResourceType": "instance", "Tags": tags}
    aws.boto("ec2").run_instances(ImageId="ami-12345678", MinCount=1, MaxCount=1, TagSpecifications=[specification])
    with pytest.raises(FunctionError) as refused:
        plan(aws, cluster)
    run_commands(aws, refused.value.message, "aws ec2 modify-instance-attribute")
    assert plan(aws, cluster)["stage"] == "planned"


def protect_against_stop(aws, cluster):
    aws.boto("ec2").modify_instance_attribute(InstanceId=cluster.control_plane_nodes[0], DisableApiStop={"Value": True})


def test_a_plan_goes_on_if_stop_protection_cannot_be_looked_up(aws):
    cluster = small_cluster(aws)
    fault = aws.fail("ec2", "DescribeInstanceAttribute", code="InvalidParameterValue", status=400)
    fault.parameters = {"Attribute": "disableApiStop"}
    assert plan(aws, cluster)["warnings"] == [] and fault.seen == 1


def test_the_audit_offers_a_plan_instead_of_the_stored_command_for_a_duplicate(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    aws.invoke("converge", {})
    volume = cluster.volumes["main/a"]
    mistype_tag(aws, cluster)
    run_commands(aws, refusal(plan, aws, cluster).message)
    aws.invoke("audit", {})
    alert = aws.messages[-1]["message"]
    assert f"didn't know: {volume}." in alert and "aws ec2" not in alert
    assert invoke_offered(aws, alert)["stage"] == "planned"
    assert not aws.invoke("audit", {})["findings"]


def test_only_a_restore_that_can_be_resumed_has_the_command_for_a_duplicate(aws, restore_rules):
    cluster = small_cluster(aws)
    restore_rules.changed_by_others.add(aws.cluster(NEIGHBOUR, control_plane_nodes=1).volumes["main/a"])
    when_first(aws, "StartSnapshot", lambda: claim_neighbours_volume(aws, cluster))
    assert "aws ec2 delete-tags" in problem_of(aws, event_to_apply(plan(aws, cluster)))
    aws.advance(hours=3)
    idle = status_of(aws, cluster)["text"]
    aws.invoke("restore", SCHEDULED_EVENT)
    for text in (idle, status_of(aws, cluster)["text"], aws.messages[-1]["message"]):
        assert "the restore didn't know: vol-" in text and "delete-tags" not in text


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
        (damage_record, "RecordUnreadable"),
        (protect_node, "ControlPlaneNotReplaceable"),
        (protect_against_stop, "ControlPlaneNotReplaceable"),
        (suspend_group, "ControlPlaneNotReplaceable"),
        (attach_elsewhere, "ControlPlaneNotReplaceable"),
        (delete_on_termination, "VolumeWouldBeDeleted"),
    ],
)
def test_the_command_in_the_message_solves_the_problem(aws, arrange, error):
    cluster, neighbour = aws.cluster(control_plane_nodes=1), aws.cluster(NEIGHBOUR, control_plane_nodes=1)
    cluster.back_up()
    volumes, control_plane_nodes = neighbour.volumes, neighbour.control_plane_nodes
    tags = {id: dict(aws.ec2.tags[id]) for id in volumes.values()}
    arrange(aws, cluster)
    with pytest.raises(FunctionError) as refused:
        aws.plan_and_restore({"cluster": cluster.name})
    assert refused.value.type == error
    assert "CreateVolume" not in operations(aws)

    run_commands(aws, refused.value.message)
    answer = aws.plan_and_restore({"cluster": cluster.name})

    assert answer["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert_kops_has_nothing_to_do(aws, cluster)
    assert (neighbour.attached().keys(), neighbour.control_plane_nodes) == (volumes.keys(), control_plane_nodes)
    assert {id: dict(aws.ec2.tags[id]) for id in volumes.values()} == tags
