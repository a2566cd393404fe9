"""The emulation answers listings and plain reads by itself. Its answers must be those of moto."""

from unittest.mock import patch

import pytest
from botocore.exceptions import ClientError

from harness.emulated_aws.aws import OPERATIONS

NAMES = ["a", "a/", "a/b", "a/b/c", "a/b/d", "a/b-c", "a/c&<d>/e", "a/ü +%/f", "b//c", "deleted", "gone/file"]


@pytest.fixture
def s3(aws):
    s3 = aws.boto("s3")
    s3.create_bucket(Bucket="store", CreateBucketConfiguration={"LocationConstraint": aws.region})
    s3.put_bucket_versioning(Bucket="store", VersioningConfiguration={"Status": "Enabled"})
    for name in NAMES + NAMES[:3]:
        aws.advance(seconds=1.5)
        s3.put_object(
            Bucket="store", Key=name, Body=str(aws.now), StorageClass="GLACIER" if "d" in name else "STANDARD"
        )
    for name in NAMES[-2:]:
        s3.delete_object(Bucket="store", Key=name)
    return s3


def by_moto():
    return patch.dict(OPERATIONS, {"s3:ListObjectsV2": None, "s3:HeadObject": None, "s3:GetObject": None})


@pytest.mark.parametrize("size", [{}, {"MaxKeys": 2}, {"MaxKeys": 0}])
def test_a_listing_has_the_same_pages(s3, size):
    def pages(**parameters):
        found = s3.get_paginator("list_objects_v2").paginate(Bucket="store", **parameters)
        return [page | {"ResponseMetadata": None, "NextContinuationToken": None} for page in found]

    for prefix in ("", "a", "a/", "a/ü +", "none"):
        for more in ({}, {"Delimiter": "/"}, {"StartAfter": "a/b/c"}, {"Delimiter": "/", "StartAfter": "a/b"}):
            ours = pages(Prefix=prefix, **more, **size)
            with by_moto():
                assert ours == pages(Prefix=prefix, **more, **size), (prefix, more)


def test_a_file_has_the_same_headers(s3):
    for name in NAMES[:-2]:
        ours = s3.head_object(Bucket="store", Key=name)
        with by_moto():
            motos = s3.head_object(Bucket="store", Key=name)
        assert ours | {"ResponseMetadata": None} == motos | {"ResponseMetadata": None}


def test_a_file_has_the_same_content_and_checksum(s3):
    def read(name):
        try:
            answer = s3.get_object(Bucket="store", Key=name)
        except ClientError as error:
            return error.response["Error"]["Code"]
        return answer | {"ResponseMetadata": None, "Body": answer["Body"].read()}

    ours = [*map(read, NAMES)]
    with by_moto():
        assert ours == [*map(read, NAMES)]
    assert "InvalidObjectState" in ours and "NoSuchKey" in ours and ours[0]["ChecksumCRC32"]


def test_a_range_and_a_condition_count(s3):
    assert s3.get_object(Bucket="store", Key="a", Range="bytes=0-1")["Body"].read() == b"20"
    with pytest.raises(ClientError, match="PreconditionFailed"):
        s3.get_object(Bucket="store", Key="a", IfMatch="other")


def test_an_empty_token_is_refused(s3):
    with pytest.raises(ClientError, match="InvalidArgument"):
        s3.list_objects_v2(Bucket="store", ContinuationToken="")
