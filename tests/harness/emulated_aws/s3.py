"""The parts of S3 in which moto differs from the real S3: buckets in other Regions, and the dates of
lifecycle rules.

Recordings: github.com/radkawar/stackd, testdata/aws/s3/lifecycle_header_authority_replay.json, for `x-amz-expiration`.
LocalStack's test_s3 and test_s3_api for two things that moto gets right: a bucket that never had versioning has no
Status, and an archived file is refused with 403 InvalidObjectState.
"""

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from moto.core.utils import get_service_model
from moto.s3.models import FakeKey, s3_backends

from . import s3_reads
from .by_moto import answer_by_moto
from .call import Answer, AwsError, Call

if TYPE_CHECKING:
    from .aws import EmulatedAws


def bucket_of(aws: "EmulatedAws", call: Call) -> Any:
    """The bucket that the call is about, or None if it doesn't exist."""
    return s3_backends[aws.account]["aws"].buckets.get(call.parameters.get("Bucket"))


def region_header(aws: "EmulatedAws", call: Call) -> dict[str, str]:
    """S3 tells the Region of a bucket to everybody, even if it refuses the call."""
    bucket = bucket_of(aws, call) if call.service == "s3" else None
    return {"x-amz-bucket-region": bucket.region_name} if bucket else {}


def check_region(aws: "EmulatedAws", call: Call) -> None:
    bucket = bucket_of(aws, call)
    if bucket and bucket.region_name != call.region:
        message = "The bucket you are attempting to access must be addressed using the specified endpoint."
        raise AwsError("PermanentRedirect", message, 301)


def answer(aws: "EmulatedAws", call: Call) -> Answer:
    bucket, name = bucket_of(aws, call), call.parameters.get("Key")
    is_usual = "FetchOwner" not in call.parameters and call.parameters.get("ContinuationToken") != ""
    if bucket and call.operation == "ListObjectsV2" and is_usual:
        return s3_reads.list_objects(bucket, call.parameters)
    if bucket and call.operation == "GetBucketVersioning":
        return s3_reads.get_versioning(bucket)
    is_whole = not any(header.startswith(("range", "if-")) for header in call.request.headers)
    is_plain = (
        bucket and not bucket.policy and is_whole and call.parameters.keys() - {"ChecksumMode"} == {"Bucket", "Key"}
    )
    file = bucket.keys.get(name) if is_plain and call.operation in ("HeadObject", "GetObject") else None
    if isinstance(file, FakeKey) and file.storage_class == "STANDARD" and not file.multipart:
        answer = s3_reads.read_object(file, call)
    else:
        answer = answer_by_moto(call)
    if call.operation in ("HeadObject", "GetObject") and answer.status == 200:
        if expirations := sorted(_expirations(bucket, name)):
            date, rule = expirations[0][0], quote(expirations[0][1])
            answer.headers["x-amz-expiration"] = f'expiry-date="{date:%a, %d %b %Y %H:%M:%S GMT}", rule-id="{rule}"'
    return answer


def _expirations(bucket: Any, name: str) -> list[tuple[datetime, str]]:
    """When which lifecycle rules will delete the object. Rules with tags or sizes aren't supported."""
    changed = bucket.keys[name].last_modified
    return [
        ((changed + timedelta(days=int(rule.expiration_days) + 1)).replace(hour=0, minute=0, second=0), rule.id)
        for rule in bucket.rules
        if rule.status == "Enabled"
        and rule.expiration_days
        and name.startswith(rule.prefix or (rule.filter and rule.filter.prefix) or "")
    ]


OPERATIONS = {f"s3:{name}": answer for name in get_service_model("s3").operation_names}
