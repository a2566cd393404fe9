"""Tests that the emulated AWS behaves like the real one, where the functions need this and moto is different."""

from datetime import timedelta
from types import SimpleNamespace

import boto3
import pytest
from botocore.exceptions import ClientError

from harness import fleet
from harness.images import put_on, sound_image
from harness.lambda_runtime import Process
from harness.shell import run_bash

TRUST = '{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"sts:AssumeRole","Principal":{"Service":"dlm.amazonaws.com"}}]}'
SCHEDULE = {
    "Name": "Daily",
    "CopyTags": True,
    "TagsToAdd": [{"Key": "SnapshotCreator", "Value": "DLM"}],
    "CreateRule": {"Interval": 24, "IntervalUnit": "HOURS", "Times": ["06:00"]},
    "RetainRule": {"Count": 2},
}
DETAILS = {
    "ResourceTypes": ["VOLUME"],
    "TargetTags": [{"Key": "k8s.io/role/master", "Value": "1"}],
    "Schedules": [SCHEDULE],
}


def error_of(call, **parameters) -> str:
    with pytest.raises(ClientError) as error:
        call(**parameters)
    return error.value.response["Error"]["Code"]


def tags_of(resource) -> dict[str, str]:
    return {tag["Key"]: tag["Value"] for tag in resource["Tags"]}


def create_policy(aws, **details) -> str:
    role = aws.boto("iam").create_role(RoleName="dlm", AssumeRolePolicyDocument=TRUST)["Role"]["Arn"]
    aws.advance(seconds=aws.role_assumable_after_seconds)
    policy = aws.boto("dlm").create_lifecycle_policy(
        ExecutionRoleArn=role, Description="etcd", State="ENABLED", PolicyDetails={**DETAILS, **details}
    )
    return policy["PolicyId"]


# EC2


def test_filters_accept_wildcards_and_several_values(aws):
    aws.cluster("one.tld", control_plane_nodes=1)
    aws.cluster("two.tld", control_plane_nodes=1)

    def found(**filters: list[str]) -> int:
        requested = [{"Name": name.replace("_", "-"), "Values": values} for name, values in filters.items()]
        return len(aws.boto("ec2").describe_volumes(Filters=requested)["Volumes"])

    assert found(tag_key=["k8s.io/etcd/*"]) == 4
    assert found(tag_key=["k8s.io/etcd/main", "k8s.io/etcd/events"]) == 4
    assert found(**{"tag:KubernetesCluster": ["one.*"], "tag-key": ["k8s.io/etcd/ma?n"]}) == 1
    assert (
        error_of(aws.boto("ec2").describe_volumes, Filters=[{"Name": "colour", "Values": ["red"]}])
        == "InvalidParameterValue"
    )


def test_pages_are_cut_first_and_filtered_afterwards(aws):
    """https://github.com/aws/aws-sdk-php/issues/699"""
    aws.cluster().back_up()
    newest = list(aws.ec2.snapshots)[-1]
    pages = (
        aws.boto("ec2")
        .get_paginator("describe_snapshots")
        .paginate(Filters=[{"Name": "snapshot-id", "Values": [newest]}], PaginationConfig={"PageSize": 5})
    )
    assert [len(page["Snapshots"]) for page in pages] == [0, 1]


def test_a_client_token_creates_only_one_volume(aws):
    create = aws.boto("ec2").create_volume
    request = {"AvailabilityZone": "eu-west-2a", "Size": 20, "ClientToken": "token"}
    first, second = create(**request), create(**request)
    assert first["VolumeId"] == second["VolumeId"]
    assert error_of(create, **{**request, "Size": 30}) == "IdempotentParameterMismatch"


def test_creating_a_volume_takes_time_and_may_fail(aws):
    aws.next_volumes = ["available", "error", "vanished"]
    created = [aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", Size=20) for _ in range(3)]
    states = lambda: [volume["State"] for volume in aws.boto("ec2").describe_volumes()["Volumes"]]
    assert [volume["State"] for volume in created] == states() == ["creating"] * 3
    aws.advance(seconds=aws.volume_creating_seconds)
    assert states() == ["available", "error"]


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        ({"AvailabilityZone": "eu-west-2x", "Size": 20}, "InvalidZone.NotFound"),
        ({"SnapshotId": "snap-0123456789abcdef0"}, "InvalidSnapshot.NotFound"),
        ({"SnapshotId": "given", "VolumeInitializationRate": 301}, "InvalidParameterValue"),
        ({"Size": 20, "VolumeType": "gp2", "Iops": 100}, "InvalidParameterCombination"),
        ({"Size": 20, "VolumeType": "gp2", "Throughput": 125}, "InvalidParameterCombination"),
        ({"Size": 20, "KmsKeyId": "alias/etcd"}, "InvalidParameterDependency"),
        ({"Size": 20, "VolumeInitializationRate": 300}, "InvalidParameterCombination"),
    ],
)
def test_invalid_volumes_are_refused(aws, request_, code):
    if request_.get("SnapshotId") == "given":
        request_ = {
            **request_,
            "SnapshotId": aws.cluster(control_plane_nodes=1, volume=fleet.FULL_SIZE).back_up()["main/a"],
        }
    assert error_of(aws.boto("ec2").create_volume, **{"AvailabilityZone": "eu-west-2a", **request_}) == code


def test_a_volume_from_an_encrypted_snapshot_is_encrypted_with_its_key(aws):
    key = "arn:aws:kms:eu-west-2:123456789012:key/1"
    cluster = aws.cluster(control_plane_nodes=1, volume={"encrypted": True, "kms_key_id": key})
    volume = aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", SnapshotId=cluster.back_up()["main/a"])
    assert (volume["Encrypted"], volume["KmsKeyId"]) == (True, key)


def test_tags_have_limits(aws):
    volume = aws.cluster(control_plane_nodes=1).volumes["main/a"]
    create = lambda *tags: error_of(aws.boto("ec2").create_tags, Resources=[volume], Tags=list(tags))
    assert create({"Key": "aws:mine", "Value": ""}) == "InvalidParameterValue"
    assert create({"Key": "k" * 129, "Value": ""}) == "InvalidParameterValue"
    assert create(*[{"Key": str(number), "Value": ""} for number in range(50)]) == "TagLimitExceeded"
    code = error_of(aws.boto("ec2").delete_tags, Resources=["vol-0123456789abcdef0"], Tags=[{"Key": "Name"}])
    assert code == "InvalidVolume.NotFound"


def test_reads_lag_behind_writes(aws):
    aws.reads_lag_seconds = 5
    volume = aws.cluster(control_plane_nodes=1).volumes["main/a"]
    aws.advance(seconds=10)
    aws.boto("ec2").create_tags(Resources=[volume], Tags=[{"Key": "colour", "Value": "red"}])
    shown = lambda: tags_of(aws.boto("ec2").describe_volumes(VolumeIds=[volume])["Volumes"][0]).get("colour")
    assert shown() is None
    aws.advance(seconds=6)
    assert shown() == "red"


# Control-plane nodes


# What control-plane nodes look for: protokube, etcd-manager up to kops 1.25, and since.
GENERATIONS = {"1.11": "k8s.io/role/master", "1.25": "k8s.io/role/master", "1.26": "k8s.io/role/control-plane"}


@pytest.mark.parametrize(("kops", "role"), GENERATIONS.items())
def test_a_new_control_plane_node_waits_for_volumes_and_attaches_them(aws, kops, role):
    cluster = aws.cluster(kops=kops)
    old_nodes, volumes = cluster.control_plane_nodes, cluster.volumes
    removed = [{"Key": "k8s.io/role/master"}, {"Key": "k8s.io/role/control-plane"}]
    aws.boto("ec2").delete_tags(Resources=list(volumes.values()), Tags=removed)
    aws.boto("ec2").terminate_instances(InstanceIds=old_nodes)
    assert cluster.control_plane_nodes == []
    aws.advance(hours=1)
    assert len(cluster.control_plane_nodes) == 3 and not {*cluster.control_plane_nodes} & {*old_nodes}
    assert cluster.findable() == {}

    aws.boto("ec2").create_tags(Resources=[volumes["main/b"]], Tags=[{"Key": role, "Value": "1"}])
    assert cluster.attached() == {}
    aws.advance(minutes=1)
    [node] = cluster.attached().values()
    [instance] = aws.boto("ec2").describe_instances(InstanceIds=[node])["Reservations"][0]["Instances"]
    assert instance["Placement"]["AvailabilityZone"] == "eu-west-2b"


def test_protokube_attaches_a_new_volume_on_a_running_control_plane_node(aws):
    for kops in ("1.11", "1.12"):
        cluster = aws.cluster(f"kops-{kops}.tld", control_plane_nodes=1, kops=kops)
        old = cluster.volumes["main/a"]
        tags = aws.ec2.tags[old].copy()
        aws.boto("ec2").delete_tags(Resources=[old], Tags=[{"Key": "k8s.io/etcd/main"}])
        specification = [{"ResourceType": "volume", "Tags": fleet.tag_list(tags)}]
        aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", Size=20, TagSpecifications=specification)
        aws.advance(minutes=5)
        assert ("main/a" in cluster.attached()) == (kops == "1.11")


def test_control_plane_nodes_need_the_tags_of_their_own_version_of_kops(aws):
    cluster = aws.cluster(control_plane_nodes=1, kops="1.25")
    volumes = cluster.volumes
    aws.watched_clusters[cluster.name].kops = "1.26"
    assert cluster.volumes == {}
    cluster.update_by_kops(kops="1.26")
    assert cluster.volumes == volumes


def test_a_cluster_grows(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.update_by_kops(control_plane_nodes=3, etcd_clusters=("main", "cilium"))
    aws.advance(minutes=5)
    assert [*cluster.attached()] == [f"{name}/{member}" for name in ("cilium", "main") for member in "abc"]


@pytest.mark.parametrize("protection", ["DisableApiTermination", "DisableApiStop"])
def test_a_protected_control_plane_node_survives_and_the_others_do_not(aws, protection):
    aws.take_usual_time()
    first, *others = aws.cluster().control_plane_nodes
    aws.boto("ec2").modify_instance_attribute(InstanceId=first, **{protection: {"Value": True}})
    assert error_of(aws.boto("ec2").terminate_instances, InstanceIds=[first, *others]) == "OperationNotPermitted"
    aws.advance(minutes=1)
    instances = {instance.id: instance.state for instance in aws.instances()}
    assert instances == {first: "running"} | dict.fromkeys(others, "terminated")


def test_groups_launch_no_instance_without_capacity_or_while_suspended(aws):
    cluster = aws.cluster()
    for letter, process in [("a", "Launch"), ("b", "ReplaceUnhealthy")]:
        group = f"control-plane-eu-west-2{letter}-{letter}.masters.{cluster.name}"
        aws.boto("autoscaling").suspend_processes(AutoScalingGroupName=group, ScalingProcesses=[process])
    aws.zones_without_capacity = {"eu-west-2c"}
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(hours=1)
    assert cluster.control_plane_nodes == []
    aws.zones_without_capacity = set()
    aws.advance(minutes=5)
    assert len(cluster.control_plane_nodes) == 1


@pytest.mark.slow
def test_every_cluster_of_kops_tests_can_be_created(aws):
    for kops_fleet in fleet.kops_fleets():
        aws.reset()
        cluster = aws.kops_fleet(kops_fleet)
        assert len(cluster.attached()) == len(kops_fleet["volumes"]), kops_fleet["name"]


# Lifecycle Manager


def test_lifecycle_manager_takes_snapshots_and_deletes_old_ones(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    policy = create_policy(aws)
    aws.advance(days=4)
    volume = cluster.volumes["main/a"]
    snapshots = aws.boto("ec2").describe_snapshots(Filters=[{"Name": "volume-id", "Values": [volume]}])["Snapshots"]
    assert [(snapshot["StartTime"].day, snapshot["StartTime"].hour) for snapshot in snapshots] == [(25, 6), (26, 6)]
    volume_tags = aws.ec2.tags[volume]
    managed = {
        "aws:dlm:lifecycle-policy-id": policy,
        "aws:dlm:lifecycle-schedule-name": "Daily",
        "dlm:managed": "true",
    }
    assert tags_of(snapshots[0]) == volume_tags | managed | {"SnapshotCreator": "DLM"}


def test_snapshots_of_a_volume_that_is_no_longer_targeted_stay(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    create_policy(aws)
    aws.advance(days=2)
    volume = cluster.volumes["main/a"]
    aws.boto("ec2").delete_tags(Resources=[volume], Tags=[{"Key": "k8s.io/role/master"}])
    aws.advance(days=9)
    assert len([snapshot for snapshot in aws.ec2.snapshots.values() if snapshot.volume_id == volume]) == 2


def test_schedules_keep_their_own_snapshots_and_share_a_run_at_the_same_time(aws):
    volume = aws.cluster(control_plane_nodes=1).volumes["main/a"]
    hourly = {
        "Name": "Hourly",
        "CopyTags": True,
        "TagsToAdd": [{"Key": "often", "Value": "1"}],
        "CreateRule": {"Interval": 1, "IntervalUnit": "HOURS", "Times": ["00:00"]},
        "RetainRule": {"Count": 3},
    }
    create_policy(aws, Schedules=[SCHEDULE, hourly])
    aws.advance(days=2, hours=3)
    snapshots = [snapshot for snapshot in aws.ec2.snapshots.values() if snapshot.volume_id == volume]
    times = {"Daily": [], "Hourly": []}
    for snapshot in snapshots:
        times[aws.ec2.tags[snapshot.id]["aws:dlm:lifecycle-schedule-name"]].append(snapshot.start_time.hour)
    assert times == {"Daily": [6, 6], "Hourly": [8, 9, 10]}
    assert {"often": "1", "SnapshotCreator": "DLM"}.items() <= aws.ec2.tags[snapshots[0].id].items()


def test_lifecycle_manager_refuses_a_role_that_is_too_new(aws):
    role = aws.boto("iam").create_role(RoleName="dlm", AssumeRolePolicyDocument=TRUST)["Role"]["Arn"]
    request = {"ExecutionRoleArn": role, "Description": "etcd", "State": "ENABLED", "PolicyDetails": DETAILS}
    assert error_of(aws.boto("dlm").create_lifecycle_policy, **request) == "InvalidRequestException"
    aws.advance(seconds=aws.role_assumable_after_seconds)
    aws.boto("dlm").create_lifecycle_policy(**request)


@pytest.mark.parametrize(
    "schedules",
    [
        [SCHEDULE | {"CreateRule": {"Interval": 5, "IntervalUnit": "HOURS"}}],
        [SCHEDULE | {"CreateRule": {"Interval": 24, "IntervalUnit": "HOURS", "Times": ["06:00", "18:00"]}}],
        [SCHEDULE | {"CreateRule": {"Interval": 24, "IntervalUnit": "HOURS", "Times": ["25:00"]}}],
        [SCHEDULE | {"RetainRule": {"Count": 1001}}],
        [SCHEDULE | {"RetainRule": {"Interval": 14, "IntervalUnit": "DAYS"}}],  # the policy has a count
        [SCHEDULE | {"Name": name} for name in "abcde"],
    ],
)
def test_lifecycle_manager_refuses_bad_schedules(aws, schedules):
    policy = create_policy(aws)
    details = {**DETAILS, "Schedules": schedules}
    code = error_of(aws.boto("dlm").update_lifecycle_policy, PolicyId=policy, PolicyDetails=details)
    assert code == "InvalidRequestException"


# S3


def test_s3_over_http(aws):
    """Functions have no permission to list all files in the bucket, as in the stack."""
    cluster = aws.cluster()
    store = cluster.write_control_files("store", prefix="kops", region="us-east-1")
    folder = f"kops/{cluster.name}/backups/etcd/main/"
    created = f"{folder}control/etcd-cluster-created"
    assert store == "s3://store/kops"
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "kops/"}, "Expiration": {"Days": 90}}
    aws.boto("s3", "us-east-1").put_bucket_lifecycle_configuration(
        Bucket="store", LifecycleConfiguration={"Rules": [rule]}
    )
    aws.allow(
        "script",
        [
            {
                "Statement": [
                    {
                        "Effect": "Allow",
                        "Action": "s3:ListBucket",
                        "Resource": "arn:aws:s3:::store",
                        "Condition": {"StringLike": {"s3:prefix": "*/backups/etcd/*"}},
                    },
                    {
                        "Effect": "Allow",
                        "Action": "s3:GetObject",
                        "Resource": "arn:aws:s3:::store/*/backups/etcd/*/control/etcd-cluster-*",
                    },
                ]
            }
        ],
    )
    key = aws.environment_of("script")["AWS_ACCESS_KEY_ID"]

    def client(region: str, key: str = key):
        return boto3.client(
            "s3", region_name=region, endpoint_url=aws.endpoint, aws_access_key_id=key, aws_secret_access_key="-"
        )

    s3 = client("us-east-1")
    head = s3.head_object(Bucket="store", Key=created)
    assert head["Expiration"] == 'expiry-date="Sun, 21 Feb 2027 00:00:00 GMT", rule-id="old"'
    assert s3.get_object(Bucket="store", Key=created)["Body"].read() == b'{"timestamp": "1638935701000000000"}'
    listed = s3.list_objects_v2(Bucket="store", Prefix=folder)["Contents"]
    assert [file["Key"].removeprefix(folder) for file in listed] == [
        "2026-11-22T07:30:05Z-000042/_etcd_backup.meta",
        "2026-11-22T07:30:05Z-000042/etcd.backup.gz",
        "control/etcd-cluster-created",
        "control/etcd-cluster-spec",
    ]
    assert error_of(s3.head_object, Bucket="store", Key=f"{created}-2") == "403"
    assert error_of(s3.get_object, Bucket="store", Key=listed[0]["Key"]) == "AccessDenied"
    assert error_of(s3.list_objects_v2, Bucket="store") == "AccessDenied"
    s3 = client("us-east-1", aws.environment_of("administrator")["AWS_ACCESS_KEY_ID"])
    assert s3.get_object(Bucket="store", Key=listed[0]["Key"])["Body"].read()
    assert error_of(s3.head_object, Bucket="store", Key=f"{created}-2") == "404"
    assert error_of(s3.list_objects_v2, Bucket="store-2") == "NoSuchBucket"

    # boto3 follows redirects by itself, so look at the answer.
    events = []
    s3 = client("eu-west-2")
    s3.meta.events.register(
        "needs-retry.s3", lambda response, **_: events.append(response[0].headers), unique_id="look"
    )
    s3.list_objects_v2(Bucket="store", Prefix=folder)
    assert events[0]["x-amz-bucket-region"] == "us-east-1"


# DynamoDB, SNS, IAM


def test_only_a_consistent_read_sees_the_last_write(aws):
    table = aws.default_settings()["RESTORES_TABLE"]
    dynamodb = aws.boto("dynamodb")
    key = {"cluster": {"S": "k8s.mycompany.tld"}}
    dynamodb.put_item(TableName=table, Item=key)
    assert "Item" not in dynamodb.get_item(TableName=table, Key=key)
    assert dynamodb.get_item(TableName=table, Key=key, ConsistentRead=True)["Item"] == key


def test_sns_refuses_subjects_that_emails_cannot_have(aws):
    topic = aws.default_settings()["ALERT_TOPIC_ARN"]
    publish = aws.boto("sns").publish
    publish(TopicArn=topic, Subject="s" * 100, Message="text")
    assert aws.messages[0]["message"] == "text"
    for subject in ["s" * 101, "für", "two\nlines"]:
        assert error_of(publish, TopicArn=topic, Subject=subject, Message="text") == "InvalidParameter"


def test_a_policy_keeps_five_versions(aws):
    document = '{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"ec2:*","Resource":"*"}]}'
    iam = aws.boto("iam")
    arn = iam.create_policy(PolicyName="p", PolicyDocument=document)["Policy"]["Arn"]
    for _ in range(4):
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=document)
    assert error_of(iam.create_policy_version, PolicyArn=arn, PolicyDocument=document) == "LimitExceeded"


# Time


def test_planned_actions_happen_at_their_own_time(aws):
    begin, seen = aws.now, []
    aws.clock.after(60, lambda: seen.append(aws.now - begin))
    aws.clock.after(
        30, lambda: (seen.append(aws.now - begin), aws.clock.after(5, lambda: seen.append(aws.now - begin)))
    )
    aws.advance(hours=1)
    assert [round(duration / timedelta(seconds=1)) for duration in seen] == [30, 35, 60]


def test_a_schedule_runs_while_a_script_polls(aws, monkeypatch):
    runs, begin = [], aws.now

    def invoke(name, event):
        if "source" in event:
            runs.append((name, event["source"], aws.now - begin))
        answer = {"text": f"{name} {event} after {len(runs)} runs"}
        return SimpleNamespace(is_done=True, result=lambda: answer)

    monkeypatch.setattr(aws, "invoke_in_background", invoke)
    script = """
        while sleep 45; do
            aws lambda invoke --function-name etcd-backup-restore --payload '{"action":"status"}' /dev/stdout |
                jq -r '.text | select(.)' | grep 'after 3 runs' && exit
        done
    """
    with aws.schedule(lost_runs=3):
        printed = run_bash(aws, script)
    aws.advance(minutes=5)
    assert printed == "restore {'action': 'status'} after 3 runs\n"
    assert runs == [("restore", "aws.scheduler", timedelta(minutes=minute)) for minute in (1, 2, 4)]


def test_only_a_volume_that_is_not_attached_can_be_deleted(aws):
    ec2, cluster = aws.boto("ec2"), aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    snapshot = cluster.back_up()["main/a"]
    tags = [{"ResourceType": "volume", "Tags": [{"Key": "etcd-backup/unused", "Value": "1"}]}]
    id = ec2.create_volume(AvailabilityZone="eu-west-2a", SnapshotId=snapshot, TagSpecifications=tags)["VolumeId"]
    found = ec2.describe_volumes(Filters=[{"Name": "tag:etcd-backup/unused", "Values": ["1"]}])["Volumes"]
    assert [volume["VolumeId"] for volume in found] == [id]
    assert error_of(ec2.delete_volume, VolumeId=cluster.volumes["main/a"]) == "VolumeInUse"
    ec2.delete_volume(VolumeId=id)
    ec2.delete_snapshot(SnapshotId=snapshot)
    assert error_of(ec2.delete_volume, VolumeId=id) == "InvalidVolume.NotFound"
    assert error_of(ec2.delete_snapshot, SnapshotId=snapshot) == "InvalidSnapshot.NotFound"


def test_new_control_plane_nodes_make_one_backup_of_each_etcd_cluster_that_can_start(aws):
    cluster = aws.cluster(etcd_clusters=("main", "events", "cilium", "leases"))
    store = cluster.write_control_files("my-kops-state")
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.boto("s3").delete_object(**cluster.file_in(store, "backups/etcd/leases/control/etcd-cluster-spec"))
    cluster.lose_volumes("main/a", "events/a", "events/b")
    cluster.update_by_kops()
    put_on(aws, cluster, {"cilium/a": sound_image("main", "abc", "a"), "cilium/b": sound_image("cilium", "abcde", "b")})
    aws.advance(hours=1)
    assert len(cluster.attached()) == 12
    files = [file["Key"] for file in aws.boto("s3").list_objects_v2(Bucket="my-kops-state")["Contents"]]
    assert [file.split("/")[3] for file in files if file.endswith("-000001/_etcd_backup.meta")] == ["main"]


def test_no_time_passes_if_a_command_ends_while_the_tests_look_whether_it_waits(aws, monkeypatch):
    waits_until, began = Process.waits_until, aws.now

    def look_after_its_end(process):
        process._process.wait()
        return waits_until(process)

    monkeypatch.setattr(Process, "waits_until", look_after_its_end)
    assert (aws.command("--version").returncode, aws.now) == (0, began)


def test_a_listing_takes_time_for_what_it_returns(aws):
    aws.cluster(control_plane_nodes=1).back_up_by_velero(snapshots=50, volumes=1)
    aws.listed_item_seconds = 0.5
    caller = aws.environment_of("person")["AWS_ACCESS_KEY_ID"]
    keys = {"aws_access_key_id": caller, "aws_secret_access_key": caller}
    ec2 = boto3.client("ec2", aws.region, endpoint_url=aws.endpoint, **keys)
    for options, seconds in [({}, 25), ({"MaxResults": 10}, 5)]:
        began = aws.now
        ec2.describe_snapshots(**options)
        assert (aws.now - began).total_seconds() == seconds
