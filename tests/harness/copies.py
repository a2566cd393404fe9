"""Backups whose revision, times and faults a test chooses.

The objects are those of the fixture kubernetes-objects with other times, and the members and their logs are those of
the fixture etcd-data. The emulation doesn't renew the Leases in these backups.
"""

import gzip
import json
import random
import re
import shutil
import tempfile
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

from harness.images import _etcd_data, _varint, damaged, message, volume_with
from harness.large_database import _real_objects, _Writer
from harness.written_volume import fields, records

UID = b"015ae028-2768-44d1-95b6-7eb643566a81"
INSTALLED = datetime(2026, 10, 1)
# A time in protobuf has 5 bytes for the seconds. All times in the fixture are from the same hour.
_SECONDS = re.compile(rb"(?<=\x08)[\x80-\xff]{2}\x9b\xd9\x06(?=\x10)")
_TIME_IN_JSON = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")
_NOSPACE, _CORRUPT = 1, 2


@dataclass(frozen=True)
class Data:
    """What a member has in its database."""

    revision: int
    # The API server's stamp in the Leases, and the creation of the newest pod, unless `pod_at` is given.
    at: datetime
    pod_at: datetime | None = None
    # The stamp in the Lease of one node, and its `renewTime`, which is by the node's own clock.
    node_stamp: datetime | None = None
    node_clock: datetime | None = None
    # The cluster in the fixture etcd-data whose members this etcd has.
    etcd: str = "main-3"
    uid: bytes = UID
    pods: int = 10
    config_maps: int = 150
    has_leases: bool = True
    # Values are encrypted with `key` if their keys begin like this.
    encrypted: bytes = b"/registry/secrets/"
    key: bytes = b"key1"
    # The members that an alarm CORRUPT names.
    corrupt: str = ""
    is_full: bool = False
    # "protobuf", "prefix" or "json" flips a bit in an object. "pages" damages the database of a volume.
    broken: str = ""
    # The revision at which `kube-system` was created.
    installed: int = 2
    # Members whose entries from before a restore by hand are still in the database.
    zombies: str = ""


def emptied(at: datetime, **others: Any) -> Data:
    """A new etcd, in which Kubernetes was installed anew."""
    return Data(222, at, **{"etcd": "replaced-3", "uid": UID[::-1], "pods": 1, "config_maps": 0, **others})


class Backups:
    """Makes backups of a cluster that only has the etcd cluster `main`."""

    def __init__(self, aws: Any, directory: Path, control_plane_nodes: int = 3) -> None:
        self._aws, self._directory = aws, directory
        self.cluster = aws.cluster(control_plane_nodes=control_plane_nodes, etcd_clusters=("main",))
        self.store = aws.settings["STATE_STORE"] = self.cluster.write_control_files("my-kops-state")
        # Only the test makes backups.
        del aws.after_attaching[self.cluster.name]
        s3, folder = aws.boto("s3"), self.cluster.file_in(self.store, "backups/etcd/main/2")
        for file in s3.list_objects_v2(Bucket=folder["Bucket"], Prefix=folder["Key"])["Contents"]:
            s3.delete_object(Bucket=folder["Bucket"], Key=file["Key"])

    def snapshot(self, member: str, data: Data | None, volume_id: str | None = None) -> str:
        """A snapshot with the tags of a member, by default of its volume. Without data, it is blank."""
        own = self.cluster.volumes[f"main/{member}"]
        snapshot = self._aws.take_snapshot(volume_id or own, {**self._aws.ec2.tags[own], "SnapshotCreator": "DLM"})
        snapshot.image, snapshot.live_until = data and str(self._image(member, data)), None
        self._aws.advance(seconds=self._aws.snapshot_pending_seconds + 1)
        return snapshot.id

    def by_kops(self, data: Data, named: datetime | None = None) -> str:
        name = f"{named or self._aws.now:%Y-%m-%dT%H:%M:%SZ}-000042"
        files = {
            "etcd.backup.gz": gzip.compress(self._database(data), 1),
            "_etcd_backup.meta": json.dumps({"etcdVersion": "3.5.21"}),
        }
        for file, content in files.items():
            self._aws.boto("s3").put_object(
                **self.cluster.file_in(self.store, f"backups/etcd/main/{name}/{file}"), Body=content
            )
        self._aws.advance(seconds=1)
        return name

    def _image(self, member: str, data: Data) -> Path:
        directory = Path(tempfile.mkdtemp(dir=self._directory))
        shutil.copytree(_etcd_data() / data.etcd / f"etcd-{member}", directory / "data")
        (directory / "data/member/snap/db").write_bytes(self._database(data)[:-32])
        image = volume_with(directory / "data", directory, "8M")
        return damaged(image, directory / "data") if data.broken == "pages" else image

    def _database(self, data: Data) -> bytes:
        objects, ids, path = _objects(data), _member_ids(data.etcd), self._directory / "db"
        writer = _Writer(path, first_revision=data.revision + 1 - len(objects))
        writer.created[b"/registry/namespaces/kube-system"] = data.installed
        writer.add(objects.items())
        listed = [*ids.items(), *((name, ord(name)) for name in data.zombies)]
        writer.finish(
            members={b"%x" % id: json.dumps({"id": id, "name": f"etcd-{name}"}).encode() for name, id in listed},
            alarm={message((1, ids[name]), (2, _CORRUPT)): b"" for name in data.corrupt}
            | ({message((1, ids["a"]), (2, _NOSPACE)): b""} if data.is_full else {}),
        )
        return path.read_bytes()


@cache
def _member_ids(etcd: str) -> dict[str, int]:
    logs = {name: next((_etcd_data() / etcd / f"etcd-{name}/member/wal").glob("*.wal")) for name in "abc"}
    return {name: fields(records(log.read_bytes()[:56])[1])[1][0] for name, log in logs.items()}


def _objects(data: Data) -> dict[bytes, bytes]:
    objects = {
        key: _dated(value, INSTALLED)
        for prefix in (b"namespaces", b"secrets", b"example.com")
        for key, value in _real(prefix)
    }
    objects[b"/registry/namespaces/kube-system"] = objects[b"/registry/namespaces/kube-system"].replace(UID, data.uid)
    config_map = _dated(min((value for _, value in _real(b"configmaps")), key=len), INSTALLED)
    objects |= {b"/registry/configmaps/shop/%d" % number: config_map for number in range(data.config_maps)}
    pods = _real(b"pods")[: data.pods]
    objects |= {key: _dated(value, INSTALLED) for key, value in pods}
    pod, value = pods[-1]
    objects[pod] = _dated(value, data.pod_at or data.at)
    if data.has_leases:
        [(key, lease)] = _real(b"leases")
        objects[key] = _dated(lease, INSTALLED, data.at)
        stamp = data.node_stamp or data.at
        objects[b"/registry/leases/kube-node-lease/node-1"] = _dated(lease, INSTALLED, stamp, data.node_clock or stamp)
    if data.broken == "protobuf":
        # The length of the pod's metadata then exceeds the pod.
        objects[pod] = _flipped(objects[pod], objects[pod].index(b"Pod\x12") + 8)
    if data.broken == "prefix":
        objects[pod] = _flipped(objects[pod], 1)
    if data.broken == "json":
        objects[b"/registry/example.com/regions/north"] = _flipped(objects[b"/registry/example.com/regions/north"], 1)
    for key, value in objects.items():
        if key.startswith(data.encrypted):
            objects[key] = b"k8s:enc:aescbc:v1:%s:" % data.key + random.Random(value).randbytes(
                len(value) // 16 * 16 + 32
            )
    return objects


def _flipped(value: bytes, at: int) -> bytes:
    return value[:at] + bytes([value[at] ^ 64]) + value[at + 1 :]


def _dated(value: bytes, *times: datetime) -> bytes:
    """An object with these times, in this order. The last one is also for the rest.

    A Lease has three: its creation, the API server's stamp, and `renewTime`.
    """
    seconds = [_varint(int(time.replace(tzinfo=UTC).timestamp())) for time in times]
    value = _SECONDS.sub(lambda _: seconds.pop(0) if len(seconds) > 1 else seconds[0], value)
    assert len(seconds) == 1
    return _TIME_IN_JSON.sub(f"{times[0]:%Y-%m-%dT%H:%M:%SZ}".encode(), value)


@cache
def _real(resource: bytes) -> list[tuple[bytes, bytes]]:
    return [(key, value) for key, value in _real_objects().items() if key.split(b"/")[2] == resource]
