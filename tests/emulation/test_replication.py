"""Tests that the emulated S3 replicates as AWS documents it."""

import pytest

from harness.emulated_aws.permissions import read_policies
from harness.replica import BUCKET, REGION, Replica, versions

SOURCE = "my-kops-state"


@pytest.fixture
def s3(aws):
    s3 = aws.boto("s3")
    s3.create_bucket(Bucket=SOURCE, CreateBucketConfiguration={"LocationConstraint": aws.region})
    s3.put_bucket_versioning(Bucket=SOURCE, VersioningConfiguration={"Status": "Enabled"})
    return s3


def test_only_new_objects_arrive_late_and_with_their_times(aws, s3):
    s3.put_object(Bucket=SOURCE, Key="old", Body=b"old")
    Replica(aws, f"s3://{SOURCE}")
    s3.put_object(Bucket=SOURCE, Key="new", Body=b"new")
    aws.advance(seconds=aws.replication_seconds - 1)
    assert not versions(aws)
    aws.advance(seconds=1)
    new, _old = versions(aws, SOURCE, aws.region)
    assert versions(aws) == [new]
    assert aws.boto("s3", REGION).get_object(Bucket=BUCKET, Key="new")["Body"].read() == b"new"


def test_delete_markers_arrive_but_the_deletion_of_a_version_never_does(aws, s3):
    Replica(aws, f"s3://{SOURCE}")
    s3.put_object(Bucket=SOURCE, Key="file", Body=b"data")
    aws.advance(seconds=1)
    s3.delete_objects(Bucket=SOURCE, Delete={"Objects": [{"Key": "file"}]})
    both = versions(aws, SOURCE, aws.region)
    aws.advance(minutes=1)
    for name, _, id in both:
        s3.delete_object(Bucket=SOURCE, Key=name, VersionId=id)
    aws.advance(minutes=1)
    assert not versions(aws, SOURCE, aws.region) and versions(aws) == both and len(both) == 2
    assert "Contents" not in aws.boto("s3", REGION).list_objects_v2(Bucket=BUCKET)


def test_a_rule_must_ask_for_the_prefix_for_delete_markers_and_for_kms(aws, s3):
    Replica(aws, f"s3://{SOURCE}").start(Filter={"Prefix": "in/"}, DeleteMarkerReplication={"Status": "Disabled"})
    s3.put_object(Bucket=SOURCE, Key="out/file")
    s3.put_object(Bucket=SOURCE, Key="in/kms", ServerSideEncryption="aws:kms")
    id = s3.put_object(Bucket=SOURCE, Key="in/file")["VersionId"]
    s3.delete_object(Bucket=SOURCE, Key="in/file")
    aws.advance(minutes=1)
    assert [id for *_, id in versions(aws)] == [id]


@pytest.mark.parametrize("missing", ["rule", "role's policy", "bucket's policy"])
def test_nothing_arrives_without_the_rule_or_a_permission(aws, s3, missing):
    replica = Replica(aws, f"s3://{SOURCE}")
    {
        "rule": replica.stop,
        "role's policy": lambda: aws.boto("iam").delete_role_policy(RoleName="replication", PolicyName="replication"),
        "bucket's policy": lambda: aws.foreign_buckets.update({BUCKET: read_policies([])}),
    }[missing]()
    s3.put_object(Bucket=SOURCE, Key="file")
    aws.advance(minutes=1)
    assert not versions(aws)
