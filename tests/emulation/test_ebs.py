"""The EBS direct APIs and KMS keys answer as in the recordings that harness/emulated_aws/ebs.py names."""

import base64
import hashlib

import pytest
from botocore.exceptions import ClientError

from harness.emulated_aws.ebs import BLOCK_BYTES
from harness.restore_helpers import KEY

NO_SNAPSHOT = (404, "ResourceNotFoundException", "SNAPSHOT_NOT_FOUND")
DISABLED = (400, "ValidationException", "INVALID_DEPENDENCY_REQUEST")


def refusal(call, *arguments, **parameters):
    with pytest.raises(ClientError) as error:
        call(*arguments, **parameters)
    answer = error.value.response
    return answer["ResponseMetadata"]["HTTPStatusCode"], answer["Error"]["Code"], answer.get("Reason")


def start(aws, **parameters):
    return aws.boto("ebs").start_snapshot(VolumeSize=1, Timeout=10, **parameters)["SnapshotId"]


def put(aws, id, data=bytes(BLOCK_BYTES), checksum_of=None):
    checksum = base64.b64encode(hashlib.sha256(checksum_of or data).digest()).decode()
    aws.boto("ebs").put_snapshot_block(
        SnapshotId=id, BlockIndex=7, BlockData=data, DataLength=len(data), Checksum=checksum, ChecksumAlgorithm="SHA256"
    )


def complete(aws, id, count=1):
    return aws.boto("ebs").complete_snapshot(SnapshotId=id, ChangedBlocksCount=count)["Status"]


def test_a_written_snapshot_is_completed_before_it_can_be_read(aws):
    aws.take_usual_time()
    ebs, id = aws.boto("ebs"), start(aws, ClientToken="token")
    assert refusal(put, aws, id, b"short") == (400, "ValidationException", "INVALID_PARAMETER_VALUE")
    assert refusal(put, aws, id, checksum_of=b"other")[:2] == (403, "InvalidSignatureException")
    put(aws, id)
    put(aws, id)
    assert refusal(ebs.list_snapshot_blocks, SnapshotId=id) == NO_SNAPSHOT
    assert complete(aws, id) == "pending"
    aws.advance(seconds=3)
    assert complete(aws, id) == "completed"
    assert refusal(put, aws, id) == (400, "ValidationException", "INVALID_SNAPSHOT_ID")
    assert refusal(ebs.list_snapshot_blocks, SnapshotId=id) == NO_SNAPSHOT
    aws.advance(minutes=1)
    assert [block["BlockIndex"] for block in ebs.list_snapshot_blocks(SnapshotId=id)["Blocks"]] == [7]

    again = ebs.start_snapshot(VolumeSize=1, Timeout=10, ClientToken="token")
    assert (again["SnapshotId"], again["Status"]) == (id, "pending")
    assert refusal(start, aws, ClientToken="token", Description="other")[:2] == (409, "ConflictException")


def test_a_wrong_count_completes_nothing(aws):
    id = start(aws)
    assert complete(aws, id, count=3) == "pending"
    aws.advance(minutes=11)
    assert complete(aws, id, count=0) == "error"


def test_a_disabled_key_allows_a_listing_but_no_block_and_no_volume(aws):
    ebs = aws.boto("ebs")
    id, unfinished = (start(aws, Encrypted=True, KmsKeyArn=KEY) for _ in range(2))
    put(aws, id)
    complete(aws, id)
    aws.key_states[KEY] = "Disabled"
    aws.advance(minutes=2)
    [block] = ebs.list_snapshot_blocks(SnapshotId=id)["Blocks"]
    assert refusal(ebs.get_snapshot_block, SnapshotId=id, **block) == DISABLED
    assert refusal(put, aws, unfinished) == DISABLED
    volume = aws.boto("ec2").create_volume(SnapshotId=id, AvailabilityZone=f"{aws.region}a")
    assert volume["State"] == "creating"
    aws.advance(seconds=10)
    assert volume["VolumeId"] not in aws.ec2.volumes


def test_encryption_by_default_gives_one_key_to_all_that_is_new(aws):
    ec2, zone = aws.boto("ec2"), {"AvailabilityZone": "eu-west-2a"}
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    aws.encrypts_by_default = True
    [of_old_volume] = cluster.back_up().values()
    assert not aws.ec2.snapshots[of_old_volume].encrypted

    copy = ec2.copy_snapshot(SourceRegion=aws.region, SourceSnapshotId=of_old_volume)["SnapshotId"]
    aws.advance(minutes=10)
    new = ec2.describe_snapshots(SnapshotIds=[copy, start(aws)])["Snapshots"]
    new += [ec2.create_volume(SnapshotId=of_old_volume, **zone), ec2.create_volume(Size=1, Encrypted=False, **zone)]
    key = aws.boto("kms").describe_key(KeyId="alias/aws/ebs")["KeyMetadata"]["Arn"]
    assert [(one["Encrypted"], one.get("KmsKeyId")) for one in new] == [(True, key)] * 4
