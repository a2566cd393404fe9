"""Tests that the emulated AWS answers as the real one was recorded. Its code names the recordings."""

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from harness.restore_helpers import small_cluster

VOLUME = {"AvailabilityZone": "eu-west-2a", "Size": 20}
ONLY_READ = {"Statement": {"Effect": "Allow", "Action": "ec2:Describe*", "Resource": "*"}}


def error_of(call, **parameters):
    with pytest.raises(ClientError) as error:
        call(**parameters)
    return error.value.response["Error"]


def ec2_of_a_program(aws):
    """Unlike the tests' own client, it needs permissions, and is limited."""
    key = aws.environment_of("script")["AWS_ACCESS_KEY_ID"]
    credentials = {"aws_access_key_id": key, "aws_secret_access_key": "-"}
    config = Config(retries={"total_max_attempts": 1})
    return boto3.client("ec2", region_name=aws.region, endpoint_url=aws.endpoint, config=config, **credentials)


def test_a_dry_run_checks_the_request_first_and_then_the_permissions(aws):
    create = ec2_of_a_program(aws).create_volume
    assert error_of(create, **VOLUME, DryRun=True)["Code"] == "DryRunOperation"
    aws.allow("script", [ONLY_READ])
    reserved = [{"ResourceType": "volume", "Tags": [{"Key": "aws:mine", "Value": ""}]}]
    for request, code in [
        ({"AvailabilityZone": "eu-west-2x"}, "InvalidZone.NotFound"),
        ({"VolumeType": "gp9"}, "UnknownVolumeType"),
        ({"VolumeType": "st1"}, "InvalidParameterValue"),
        ({"VolumeType": "io1"}, "InvalidParameterCombination"),
        ({"VolumeType": "io1", "Iops": 1001}, "InvalidParameterValue"),
        ({"VolumeType": "standard", "Iops": 100}, "InvalidParameterCombination"),
        ({"VolumeType": "gp3", "Throughput": 751}, "InvalidParameterValue"),
        ({"VolumeInitializationRate": 300}, "InvalidParameterCombination"),
        ({"TagSpecifications": reserved}, "InvalidParameterValue"),
        ({}, "UnauthorizedOperation"),
    ]:
        assert [error_of(create, **VOLUME | request, DryRun=dry)["Code"] for dry in (True, False)] == [code] * 2
    words, _, code = error_of(create, **VOLUME)["Message"].partition(" Encoded authorization failure message: ")
    assert words.endswith(":volume/* because no identity-based policy allows the ec2:CreateVolume action.")
    assert len(code) > 700


def test_a_volume_is_deleted_while_it_is_created_and_its_token_is_used_up(aws):
    ec2 = aws.boto("ec2")
    id = ec2.create_volume(**VOLUME, ClientToken="token")["VolumeId"]
    ec2.delete_volume(VolumeId=id)
    assert [volume["State"] for volume in ec2.describe_volumes(VolumeIds=[id])["Volumes"]] == ["deleting"]
    aws.advance(seconds=10)
    assert error_of(ec2.describe_volumes, VolumeIds=[id])["Code"] == "InvalidVolume.NotFound"
    assert error_of(ec2.create_volume, **VOLUME, ClientToken="token")["Code"] == "IdempotentParameterMismatch"


def test_snapshots_of_a_volume_need_a_pause_and_a_smaller_size_is_raised(aws):
    aws.take_usual_time()
    ec2 = ec2_of_a_program(aws)
    id = ec2.create_volume(**VOLUME)["VolumeId"]
    request = VOLUME | {"SnapshotId": ec2.create_snapshot(VolumeId=id)["SnapshotId"], "Size": 10}
    aws.advance(seconds=12)
    assert error_of(ec2.create_snapshot, VolumeId=id)["Code"] == "SnapshotCreationPerVolumeRateExceeded"
    assert error_of(ec2.create_volume, **request)["Code"] == "IncorrectState"
    aws.advance(seconds=48)
    assert ec2.create_snapshot(VolumeId=id)["State"] == "pending"
    assert ec2.create_volume(**request)["Size"] == 20


def test_a_pending_copy_shows_neither_its_size_nor_its_encryption(aws):
    small_cluster(aws, volume={"encrypted": True})
    ec2, [source] = aws.boto("ec2"), aws.ec2.snapshots
    id = ec2.copy_snapshot(SourceSnapshotId=source, SourceRegion=aws.region)["SnapshotId"]

    def shown():
        [copy] = ec2.describe_snapshots(SnapshotIds=[id])["Snapshots"]
        return copy["VolumeId"], copy["VolumeSize"], copy["Encrypted"]

    assert shown() == ("vol-ffffffff", 0, False)
    aws.advance(seconds=aws.snapshot_pending_seconds)
    assert shown() == ("vol-ffffffff", 1, True)


def test_a_message_in_json_needs_a_default(aws):
    topic = aws.default_settings()["ALERT_TOPIC_ARN"]
    error = error_of(aws.boto("sns").publish, TopicArn=topic, MessageStructure="json", Message='{"https": "a"}')
    assert error["Code"] == "InvalidParameter"
