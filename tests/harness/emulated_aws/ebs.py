"""The EBS direct APIs. They read and write the blocks of an image file.

The attribute `image` of a volume or snapshot has the path of the file. Without an image, the volume is blank. Blocks
that have only zeros don't exist, unless they were written with these APIs.

Kubernetes renews its Leases as long as etcd runs. So `live_until` says how new the data in an image is: in the Leases
that the emulated AWS returns, this is the API server's stamp of the last renewal. The revision stays as it is,
unless the snapshot has `changes`: see living_etcd.py. The databases in etcd-manager's trashcan never change.

Names of JSON files are those of recordings of the real AWS, in github.com/radkawar/stackd, `testdata/aws/ebs/`.
"""

import base64
import hashlib
import json
import os
import random
import re
import subprocess
import tempfile
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from moto.ec2.models.elastic_block_store import Snapshot
from moto.ec2.utils import random_snapshot_id

from .call import Answer, AwsError, Call
from .kms import key_for_ebs, key_state

if TYPE_CHECKING:
    from .aws import EmulatedAws

BLOCK_BYTES = 512 * 1024
# The API server's stamp in the managedFields of a Lease: the API version, and the seconds as a varint of 5 bytes.
_RENEWED = re.compile(rb"(\x12\x06Update\x1a\x16coordination\.k8s\.io/v1\".\x08).{5}", re.DOTALL)
# The last change in the sound images of `main`. It has its revision twice, and an encrypted value that nobody reads.
_LAST_CHANGE = re.compile(
    rb'(?P<revision>\0{6}..)(?P<key>_\0{8}\n"/registry/secrets/shop/payment-key\x10..\x18)..'
    rb"(?P<version> \x01\*)(?P<size>..)(?P<prefix>k8s:enc:aescbc:v1:key1:)...",
    re.DOTALL,
)
# Images are mostly zeros, where that pattern would begin to match at each byte. So it is only tried around its key.
_LAST_KEY = b"/registry/secrets/shop/payment-key"
_BYTES_BEFORE_KEY = 19


def list_blocks(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """A written block of zeros is listed, and a hole isn't. Tokens last a week, and survive a listing (blocks.json)."""
    snapshot = _snapshot(aws, call)
    size = min(call.parameters.get("MaxResults") or 10_000, aws.blocks_page_size)
    start = int(call.parameters.get("NextToken") or call.parameters.get("StartingBlockIndex") or 0)
    indexes = [
        index for index in getattr(snapshot, "blocks", None) or _written_blocks(snapshot.image) if index >= start
    ]
    expires = aws.now.replace(tzinfo=UTC) + timedelta(days=7)
    return {
        "Blocks": [{"BlockIndex": index, "BlockToken": _token(snapshot, index)} for index in indexes[:size]],
        "BlockSize": BLOCK_BYTES,
        "VolumeSize": snapshot.volume_size,
        "ExpiryTime": expires.timestamp(),
        **({"NextToken": str(indexes[size])} if len(indexes) > size else {}),
    }


def get_block(aws: "EmulatedAws", call: Call) -> Answer:
    """Returns a block. If the test damages it on the way, the checksum is still that of the original block."""
    snapshot = _snapshot(aws, call)
    _use_key(aws, snapshot.kms_key_id)
    index = int(call.parameters["BlockIndex"])
    if call.parameters.get("BlockToken") != _token(snapshot, index):
        raise AwsError("ValidationException", "The block token is invalid.")
    data, checksum, is_living = _block(snapshot.image, index, os.stat(snapshot.image).st_mtime_ns)
    if is_living:
        at, changes = getattr(snapshot, "live_until", None), getattr(snapshot, "changes", 0)
        living = bytearray(with_changes(renewed(data, at), changes))
        for offset in _in_trashcan(snapshot.image, os.stat(snapshot.image).st_mtime_ns):
            if 0 <= (start := offset - index * BLOCK_BYTES) < BLOCK_BYTES:
                living[start : start + 4096] = data[start : start + 4096]
        data = bytes(living)
        checksum = _checksum(data)
    headers = {
        "Content-Type": "application/octet-stream",
        "x-amz-Data-Length": str(len(data)),
        "x-amz-Checksum": checksum,
        "x-amz-Checksum-Algorithm": "SHA256",
    }
    if aws.damaged_blocks:
        data = aws.damaged_blocks.pop(0)(data)
    return Answer(200, headers, data)


@lru_cache(maxsize=128)
def _block(path: str, index: int, _changed_ns: int) -> tuple[bytes, str, bool]:
    """The data in an image, its checksum, and whether it has Leases or the last change."""
    with open(path, "rb") as image:
        data = os.pread(image.fileno(), BLOCK_BYTES, index * BLOCK_BYTES).ljust(BLOCK_BYTES, b"\0")
    return data, _checksum(data), bool(_RENEWED.search(data)) or _LAST_KEY in data


@lru_cache(maxsize=128)
def _in_trashcan(path: str, _changed_ns: int) -> list[int]:
    """The offsets of the pages of the databases in the trashcan. Such a file system has blocks of 4 KiB."""

    def debugfs(command: str) -> str:
        return subprocess.run(["debugfs", "-R", command, path], capture_output=True, text=True).stdout

    tokens = re.findall(r"/([\w-]+)//$", debugfs("ls -p /data-trashcan"), re.MULTILINE)
    return [4096 * int(n) for token in tokens for n in debugfs(f"blocks /data-trashcan/{token}/member/snap/db").split()]


@lru_cache(maxsize=32)
def _checksum(data: bytes) -> str:
    return base64.b64encode(hashlib.sha256(data).digest()).decode()


def renewed(data: bytes, at: datetime | None) -> bytes:
    """The data with Leases that were renewed at this time."""
    if at is None:
        return data
    varint = _varint_of(5, int(at.replace(tzinfo=UTC).timestamp()))
    return _RENEWED.sub(lambda lease: lease[1] + varint, data)


def with_changes(data: bytes, changes: int) -> bytes:
    """The data with a revision that is so much higher. The last value loses the 3 bytes that the number needs."""

    def raised(change: re.Match[bytes]) -> bytes:
        revision = int.from_bytes(change["revision"]) + changes
        size = _varint_of(2, (change["size"][0] & 127 | change["size"][1] << 7) - 3)
        record = [change["key"], _varint_of(5, revision), change["version"], size, change["prefix"]]
        return revision.to_bytes(8) + b"".join(record)

    changed, position = bytearray(data), 0
    while changes and (position := data.find(_LAST_KEY, position + 1)) > 0:
        if change := _LAST_CHANGE.match(data, position - _BYTES_BEFORE_KEY):
            changed[change.start() : change.end()] = raised(change)
    return bytes(changed)


def _varint_of(size: int, number: int) -> bytes:
    """A number in protobuf, with exactly so many bytes."""
    return bytes([*(number >> 7 * index & 127 | 128 for index in range(size - 1)), number >> 7 * (size - 1)])


def start_snapshot(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """Begins a snapshot without a volume. It fails if it gets no block for `Timeout` minutes, and isn't completed."""
    parameters = call.parameters
    token = parameters.get("ClientToken")
    if token in aws.snapshot_tokens:  # The same snapshot is returned, always as pending (blocks.json).
        snapshot, started_with = aws.snapshot_tokens[token]
        if started_with != parameters:
            raise AwsError("ConflictException", "The client token was used before with other parameters.", 409)
        return _started(aws, snapshot)
    if not 10 <= parameters.get("Timeout", 60) <= 4320:
        raise AwsError("ValidationException", "Timeout must be from 10 to 4320 minutes.")
    if parameters.get("KmsKeyArn") and not parameters.get("Encrypted"):
        raise AwsError("ValidationException", "KmsKeyArn requires Encrypted.")
    _use_key(aws, parameters.get("KmsKeyArn"))
    volume = SimpleNamespace(id="vol-ffffffff", size=parameters["VolumeSize"])
    key = key_for_ebs(aws, parameters.get("KmsKeyArn"), parameters.get("Encrypted"))
    snapshot = Snapshot(
        aws.ec2, random_snapshot_id(), volume, parameters.get("Description", ""), encrypted=bool(key), kms_key_id=key
    )
    snapshot.status, snapshot.written = "pending", set()
    # Even if it is completed earlier (blocks.json, encryption_contract.json).
    snapshot.readable_at = aws.now + timedelta(seconds=aws.snapshot_unreadable_seconds)
    handle, snapshot.image = tempfile.mkstemp(suffix=".img", dir=aws.images.name)
    os.truncate(handle, volume.size << 30)
    os.close(handle)
    aws.ec2.snapshots[snapshot.id] = snapshot
    aws.ec2.tags[snapshot.id].update({tag["Key"]: tag["Value"] for tag in parameters.get("Tags", [])})
    if token:
        aws.snapshot_tokens[token] = snapshot, parameters
    snapshot.timeout, snapshot.written_at = timedelta(minutes=parameters.get("Timeout", 60)), aws.now
    _give_up_if_idle(aws, snapshot)
    return _started(aws, snapshot)


def _give_up_if_idle(aws: "EmulatedAws", snapshot: Any) -> None:
    if snapshot.written is None:
        return
    if aws.now < snapshot.written_at + snapshot.timeout:
        aws.clock.at(snapshot.written_at + snapshot.timeout, lambda: _give_up_if_idle(aws, snapshot))
    else:
        snapshot.status, snapshot.written = "error", None


def _started(aws: "EmulatedAws", snapshot: Any) -> dict[str, Any]:
    return {
        "SnapshotId": snapshot.id,
        "OwnerId": aws.account,
        "Status": "pending",
        "StartTime": snapshot.start_time.replace(tzinfo=UTC).timestamp(),
        "VolumeSize": snapshot.volume_size,
        "BlockSize": BLOCK_BYTES,
    }


def put_block(aws: "EmulatedAws", call: Call) -> Answer:
    """The errors are from blocks.json, and so is that a repeated block counts once."""
    snapshot, headers = _existing_snapshot(aws, call), call.request.headers
    if getattr(snapshot, "written", None) is None:
        raise AwsError("ValidationException", "The snapshot can't be written any more.", Reason="INVALID_SNAPSHOT_ID")
    _use_key(aws, snapshot.kms_key_id)
    index, data = int(call.parameters["BlockIndex"]), call.request.body
    is_whole = len(data) == BLOCK_BYTES and headers["x-amz-data-length"] == str(BLOCK_BYTES)
    if not is_whole or not 0 <= index < snapshot.volume_size << 11:
        raise AwsError(
            "ValidationException", "The block has a wrong size or position.", Reason="INVALID_PARAMETER_VALUE"
        )
    checksum = _checksum(data)
    if headers["x-amz-checksum"] != checksum:
        raise AwsError("InvalidSignatureException", "The checksum is wrong.", 403)
    with open(snapshot.image, "r+b") as image:
        os.pwrite(image.fileno(), aws.change_written_block(data), index * BLOCK_BYTES)
    snapshot.written.add(index)
    snapshot.written_at = aws.now
    return Answer(201, {"x-amz-Checksum": checksum, "x-amz-Checksum-Algorithm": "SHA256"}, b"")


def complete_snapshot(aws: "EmulatedAws", call: Call) -> Answer:
    """Also answers 202 if it is repeated, comes too late or has a wrong count (blocks.json, blocks_lineage.json).

    After a wrong count, the snapshot here stays pending until its timeout.
    """
    snapshot = _existing_snapshot(aws, call)
    written = getattr(snapshot, "written", None)
    if written is not None and call.request.headers["x-amz-changedblockscount"] == str(len(written)):
        if snapshot.encrypted:
            _add_noise(snapshot)
        snapshot.blocks, snapshot.written = sorted(written), None
        # No snapshot with more than 4 blocks was recorded.
        seconds = 2 if len(written) <= 4 else aws.snapshot_pending_seconds
        aws.clock.after(seconds, lambda: setattr(snapshot, "status", "completed"))
    return Answer(202, {"Content-Type": "application/json"}, json.dumps({"Status": snapshot.status}).encode())


def _add_noise(snapshot: Any) -> None:
    """On an encrypted volume, blocks that were never written read as noise (coldsnap, issues 395 and 470).

    Here only the first block of each hole does, so that the image stays small.
    """
    with open(snapshot.image, "r+b") as image:
        for index in {index + 1 for index in snapshot.written} - snapshot.written - {snapshot.volume_size << 11}:
            os.pwrite(image.fileno(), random.Random(index).randbytes(BLOCK_BYTES), index * BLOCK_BYTES)


def hide_new_snapshots(aws: "EmulatedAws", seconds: float) -> None:
    """From now on, each of these APIs says for some time that a snapshot doesn't exist (coldsnap, issues 43 and 141).

    The time begins when the API is first asked for the snapshot.
    """
    asked_at: dict[tuple[str, str], datetime] = {}

    def hide(call: Call) -> None:
        if call.service == "ebs" and (id := call.parameters.get("SnapshotId")):
            if call.at < asked_at.setdefault((call.operation, id), call.at) + timedelta(seconds=seconds):
                aws.fail("ebs", call.operation).error = _snapshot_not_found(id)

    aws.before_each_call.append(hide)


def _existing_snapshot(aws: "EmulatedAws", call: Call) -> Any:
    id = call.parameters["SnapshotId"]
    if id not in aws.ec2.snapshots:
        raise _snapshot_not_found(id)
    return aws.ec2.snapshots[id]


def _snapshot(aws: "EmulatedAws", call: Call) -> Any:
    """A snapshot whose blocks can be listed. A pending one isn't found (blocks.json)."""
    snapshot = _existing_snapshot(aws, call)
    if snapshot.status == "pending" or aws.now < getattr(snapshot, "readable_at", aws.now):
        raise _snapshot_not_found(snapshot.id)
    if snapshot.status != "completed" or snapshot.storage_tier == "archive":
        raise AwsError("ValidationException", f"The snapshot {snapshot.id} has failed, or is archived.")
    if key_state(aws, snapshot.kms_key_id) == "gone":
        raise key_not_found()
    return snapshot


def _snapshot_not_found(id: str) -> AwsError:
    return AwsError("ResourceNotFoundException", f"The snapshot {id} does not exist.", 404, Reason="SNAPSHOT_NOT_FOUND")


def key_not_found() -> AwsError:
    """The answer to a read without permission (encryption_authorization_contract.json). No deleted key was recorded."""
    return AwsError("ResourceNotFoundException", "KMS key not found", 404, Reason="DEPENDENCY_RESOURCE_NOT_FOUND")


def _use_key(aws: "EmulatedAws", key: str | None) -> None:
    """A disabled key allows a listing, but no block (encryption_authorization.json).

    There, StartSnapshot and a former reader still succeeded in the first second. Here, that second is always over.
    """
    state = key_state(aws, key)
    if state == "gone":
        raise key_not_found()
    if state != "Enabled":
        raise AwsError("ValidationException", "The KMS key is disabled.", Reason="INVALID_DEPENDENCY_REQUEST")


def _token(snapshot: Any, index: int) -> str:
    return base64.b64encode(f"{snapshot.id} {index}".encode()).decode()


def _written_blocks(image: str | None) -> list[int]:
    return _scan(image, os.stat(image).st_mtime_ns) if image else []


@lru_cache(maxsize=64)
def _scan(path: str, _changed_ns: int) -> list[int]:
    """The indexes of all blocks that have data. Holes in a sparse file are skipped."""
    found = []
    with open(path, "rb") as image:
        position, end = 0, os.fstat(image.fileno()).st_size
        while position < end:
            try:
                index = os.lseek(image.fileno(), position, os.SEEK_DATA) // BLOCK_BYTES
            except OSError:  # the rest of the file is a hole
                break
            block = os.pread(image.fileno(), BLOCK_BYTES, index * BLOCK_BYTES)
            if block != bytes(len(block)):
                found.append(index)
            position = (index + 1) * BLOCK_BYTES
    return found


OPERATIONS = {
    "ebs:ListSnapshotBlocks": list_blocks,
    "ebs:GetSnapshotBlock": get_block,
    "ebs:StartSnapshot": start_snapshot,
    "ebs:PutSnapshotBlock": put_block,
    "ebs:CompleteSnapshot": complete_snapshot,
}
