"""Answers S3's most frequent calls from moto's state, several times faster than moto.

Each audit lists hundreds of kops's backups. tests/emulation/test_s3_reads.py compares the answers with moto's.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from datetime import datetime
from functools import lru_cache
from typing import Any
from urllib.parse import quote
from xml.sax.saxutils import escape

from moto.s3.models import FakeKey
from moto.settings import get_s3_default_max_keys

from .call import Answer, Call, without_control_codes


def list_objects(bucket: Any, parameters: dict[str, Any]) -> Answer:
    prefix, delimiter = parameters.get("Prefix", ""), parameters.get("Delimiter")
    size, encoding = int(parameters.get("MaxKeys", get_s3_default_max_keys())), parameters.get("EncodingType")
    token = parameters.get("ContinuationToken")
    after = urlsafe_b64decode(token).decode() if token else parameters.get("StartAfter", "")
    entries = _entries(bucket, prefix, delimiter)
    names = sorted(name for name in entries if name > after)
    page, is_truncated = names[:size], len(names) > size > 0

    def shown(name: str) -> str:
        return quote(name) if encoding else name

    fields = _elements(
        Name=bucket.name,
        Prefix=shown(prefix),
        MaxKeys=size,
        KeyCount=len(page),
        IsTruncated=str(is_truncated).lower(),
        Delimiter=delimiter or None,
        EncodingType=encoding,
        NextContinuationToken=urlsafe_b64encode(page[-1].encode()).decode() if is_truncated else None,
        StartAfter=None if token else after or None,
    )
    files = [
        _file(shown(name), file.last_modified, file.etag, file.size, file.storage_class, file.checksum_algorithm)
        for name in page
        if (file := entries[name])
    ]
    folders = [_folder(shown(name)) for name in page if not entries[name]]
    body = "".join(["<ListBucketResult>", fields, *files, *folders, "</ListBucketResult>"])
    return Answer(200, {"Content-Type": "application/xml"}, body.encode())


def read_object(file: Any, call: Call) -> Answer:
    headers = {**file.metadata, **file.response_dict, "Accept-Ranges": "bytes"}
    if "ChecksumMode" in call.parameters and file.checksum_algorithm:
        headers[f"x-amz-checksum-{file.checksum_algorithm.lower()}"] = file.checksum_value
        headers |= {"x-amz-checksum-type": file.checksum_type} if file.checksum_type else {}
    body = file.value if call.operation == "GetObject" else b""
    return Answer(200, {name: str(value) for name, value in headers.items()}, body)


def get_versioning(bucket: Any) -> Answer:
    """moto gives the outer element another name than S3 does."""
    body = f"<VersioningConfiguration>{_elements(Status=bucket.versioning_status)}</VersioningConfiguration>"
    return Answer(200, {"Content-Type": "application/xml"}, body.encode())


def _entries(bucket: Any, prefix: str, delimiter: str | None) -> dict[str, Any]:
    """The newest version of each file by its name. A folder has None."""
    entries: dict[str, Any] = {}
    # moto's own `items` copies the whole bucket.
    for name, versions in dict.items(bucket.keys):
        if name.startswith(prefix):
            if delimiter and (end := name.find(delimiter, len(prefix))) >= 0:
                entries[name[:end] + delimiter] = None
            elif isinstance(versions[-1], FakeKey):
                entries[name] = versions[-1]
    return entries


@lru_cache(maxsize=50_000)
def _file(name: str, changed: datetime, etag: str, size: int, storage_class: str, checksum: str | None) -> str:
    at = f"{changed:%Y-%m-%dT%H:%M:%S}.000Z"
    fields = _elements(
        Key=name, LastModified=at, ETag=etag, Size=size, StorageClass=storage_class, ChecksumAlgorithm=checksum
    )
    return f"<Contents>{fields}</Contents>"


@lru_cache(maxsize=50_000)
def _folder(name: str) -> str:
    return f"<CommonPrefixes>{_elements(Prefix=name)}</CommonPrefixes>"


def _elements(**fields: object) -> str:
    elements = (f"<{name}>{escape(str(value))}</{name}>" for name, value in fields.items() if value is not None)
    return without_control_codes("".join(elements))
