"""Snapshots of a large cluster for the benchmark. Each of its namespaces is a copy of `shop` in the fixture
kubernetes-objects.

This writes bbolt's format itself, because the real etcd would take minutes. Source: bbolt, `internal/common`.
"""

import gzip
import hashlib
import itertools
import os
import random
import shutil
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

import google_crc32c

from harness.images import FIXTURES, _make, _make_filesystem, _state, _varint, message
from harness.written_volume import fields

PAGE = 4096
BRANCH, LEAF, META, FREELIST = 1, 2, 4, 16
# A key and its value. None deletes the key.
Change = tuple[bytes, bytes | None]


def snapshots(objects: int, megabytes: int) -> tuple[Path, Path]:
    """Two snapshots.

    Before the second, 20 namespaces were deleted and 20 created, and 1,000 Deployments got a new image.
    """

    def make(directory: Path) -> None:
        # Events are in an etcd of their own.
        real = {key: value for key, value in _real_objects().items() if not key.startswith(b"/registry/events/")}
        shop = {key: value for key, value in real.items() if b"shop" in key.split(b"/")}
        count = -(-objects // len(shop))

        def copies(numbers: Iterable[int], prefix: bytes = b"") -> Iterator[Change]:
            for number in numbers:
                name = namespace(number).encode()
                for key, value in shop.items():
                    if key.startswith(prefix):
                        yield key.replace(b"shop", name), value.replace(b"shop", name)

        later = [(key, None) for key, _ in copies(range(count - 20, count))] + list(copies(range(count, count + 20)))
        later += [
            (key, value.replace(b"web:1", b"web:2")) for key, value in copies(range(1000), b"/registry/deployments/")
        ]
        for name, changes in (("before.db", []), ("after.db", later)):
            writer = _Writer(directory / name)
            writer.add(item for item in real.items() if item[0] not in shop)
            writer.add(copies(range(count)))
            # Old versions of pods fill the rest, as they do between two compactions.
            pods = copies(itertools.cycle(range(count)), b"/registry/pods/")
            writer.add(itertools.takewhile(lambda _, file=writer.file: file.tell() < megabytes * 1e6, pods))
            writer.add(changes)
            writer.finish()

    directory = _make(f"large-database-{objects}-{megabytes}", make)
    return directory / "before.db", directory / "after.db"


def volume(directory: Path, size: int, keys: int | None = None) -> Path:
    """The image of a volume whose database is a little larger than `size` bytes. It can't be compressed.

    It is full of Secrets. With `keys`, there are only so many, and the rest are their old versions.
    """
    writer, encrypted, noise = _Writer(_member(directory) / "snap/db"), b"k8s:enc:aescbc:v1:key1:", random.Random(0)
    numbers = itertools.cycle(range(keys)) if keys else itertools.count()
    secrets = ((b"/registry/secrets/shop/%d" % number, encrypted + noise.randbytes(16_000)) for number in numbers)
    writer.add(_real_objects().items())
    writer.add(itertools.takewhile(lambda _: writer.file.tell() < size, secrets))
    writer.finish()
    return _image(directory, size)


def volumes_with_log(directory: Path, megabytes: int, log_megabytes: int, began: int) -> tuple[Path, Path, int]:
    """Two volumes with 500 objects for each MB, and the seconds between them. `began` is in seconds since 1970.

    In the log of the second, 1,000 Leases are renewed every 10 s, as those of nodes are. Its database is compacted.
    """
    real, members = _real_objects(), {b"a": b'{"id":10,"name":"etcd-a"}'}
    shop = [(key, value) for key, value in real.items() if b"shop" in key.split(b"/") and b"/events/" not in key]
    writers = []
    for name in ("earlier", "later"):
        writers.append(writer := _Writer(_member(directory / name) / "snap/db"))
        names = (namespace(number).encode() for number in itertools.cycle(range(megabytes * 500 // len(shop))))
        copies = ((key.replace(b"shop", name), value.replace(b"shop", name)) for name in names for key, value in shop)
        writer.add(real.items())
        writer.add(itertools.takewhile(lambda _, file=writer.file: file.tell() < megabytes * 1e6, copies))
    earlier, later = writers
    earlier.finish(members=members)

    [(lease_key, lease)] = [item for item in real.items() if item[0].startswith(b"/registry/leases/")]
    old_name, metadata = lease_key.rpartition(b"/")[2], fields(fields(fields(lease[4:])[2][0])[1][0])
    old_time = _varint(fields(metadata[8][0])[1][0])
    log, first, records = _Log(directory / "later/files/data/token/member/wal"), next(later.revisions), {}
    for number in itertools.takewhile(lambda _: log.bytes < log_megabytes * 1e6, itertools.count()):
        (renewals, node), revision, seconds = divmod(number, 1000), first + number, number // 100
        name = b"node-%0*d" % (len(old_name) - 5, node)
        key, value = lease_key.replace(old_name, name), lease.replace(old_name, name)
        value = value.replace(old_time, _varint(began + node // 100), 1).replace(old_time, _varint(began + seconds))
        # The API server writes if the key's revision is the one that it has read, and otherwise reads again.
        unchanged = message((2, 2), (3, key), (6, revision - 1000 if renewals else 0))
        put, read = message((2, message((1, key), (2, value)))), message((1, message((1, key))))
        log.add(message((6, message((1, unchanged), (2, put), (3, read))), (100, message((1, revision)))))
        records[node] = (
            revision,
            b"",
            message((1, key), (2, first + node), (3, revision), (4, renewals + 1), (5, value)),
        )
    log.file.close()
    later.add_records(sorted(records.values()))
    later.finish(members=members, meta={b"consistent_index": log.index.to_bytes(8, "big")})
    size = (megabytes + log_megabytes) << 20
    return _image(directory / "earlier", size), _image(directory / "later", size), seconds + 1


def _member(directory: Path) -> Path:
    """Begins the files of a volume, and returns etcd's folder `member`."""
    member = directory / "files/data/token/member"
    (member / "snap").mkdir(parents=True)
    (directory / "files/state").write_bytes(_state("token", ["etcd-a"]))
    return member


def _image(directory: Path, size: int) -> Path:
    """Turns the files of a volume, which have about `size` bytes, into its image."""
    files, image = directory / "files", directory / "volume.img"
    database = files / "data/token/member/snap/db"
    os.truncate(database, database.stat().st_size // PAGE * PAGE)  # only a snapshot has a checksum
    # As on a real volume. With the smaller blocks of a small image, the zeros in pages would become thousands of holes.
    _make_filesystem(files, image, f"{(size >> 20) * 9 // 8 + 64}M", "-b", str(PAGE))
    shutil.rmtree(files)
    return image


def namespace(number: int) -> str:
    """As long as `shop`, so that the lengths in protobuf stay right."""
    return f"{number:04x}"


def _real_objects() -> dict[bytes, bytes]:
    database = gzip.decompress((FIXTURES / "kubernetes-objects/before.db.gz").read_bytes())

    def entries(page: int) -> Iterator[tuple[bytes, bytes]]:
        kind, count = struct.unpack_from("<HH", database, page * PAGE + 8)
        for at in range(page * PAGE + 16, page * PAGE + 16 + count * 16, 16):
            if kind == BRANCH:
                yield from entries(*struct.unpack_from("<Q", database, at + 8))
            else:
                offset, key_size, size = struct.unpack_from("<III", database, at + 4)
                yield struct.unpack_from(f"{key_size}s{size}s", database, at + offset)

    _, root = max(struct.unpack_from("<Q24xQ", database, page * PAGE + 32)[::-1] for page in (0, 1))
    records = (fields(record) for _, record in entries(*struct.unpack_from("<Q", dict(entries(root))[b"key"])))
    newest = {record[1][0]: record.get(5) for record in records}
    return {key: value[0] for key, value in newest.items() if value}


class _Log:
    """Writes etcd's write-ahead log, from index 2 on. Source: etcd, `server/storage/wal`."""

    METADATA, ENTRY, STATE, CHECKSUM = 1, 2, 3, 4

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.index, self.bytes = 1, 0
        self._directory, self._sequence, self._checksum = directory, itertools.count(), 0
        self._begin_file()

    def add(self, request: bytes) -> None:
        if self.file.tell() >= 64e6:
            self.file.close()
            self._begin_file()
        self.index += 1
        self._record(self.ENTRY, message((1, 0), (2, 1), (3, self.index), (4, request)))
        self._record(self.STATE, message((1, 1), (3, self.index)))

    def _begin_file(self) -> None:
        self.file = (self._directory / f"{next(self._sequence):016x}-{self.index + 1:016x}.wal").open("wb")
        self._record(self.CHECKSUM, b"")
        self._record(self.METADATA, message((1, 10), (2, 1)))

    def _record(self, kind: int, data: bytes) -> None:
        self._checksum = google_crc32c.extend(self._checksum, data)
        record = message((1, kind), (2, self._checksum), (3, data))
        padding = -len(record) % 8
        self.bytes += self.file.write(
            struct.pack("<I3xB", len(record), padding and 0x80 | padding) + record + bytes(padding)
        )


class _Writer:
    """Writes a snapshot as `etcdctl snapshot save` does: a database and its SHA-256."""

    def __init__(self, path: Path, first_revision: int = 2) -> None:
        self.file = path.open("w+b")
        self.file.seek(2 * PAGE)
        self.revisions = itertools.count(first_revision)
        # The keys that were created at an earlier revision than that of their change.
        self.created: dict[bytes, int] = {}
        # The first name and the number of each page of the bucket `key`.
        self._pages: list[tuple[bytes, int]] = []

    def add(self, changes: Iterable[Change]) -> None:
        self.add_records(
            (revision, b"", message((1, key), (2, self.created.get(key, revision)), (3, revision), (4, 1), (5, value)))
            if value
            else (revision, b"t", message((1, key)))
            for (key, value), revision in zip(changes, self.revisions, strict=False)
        )

    def add_records(self, records: Iterable[tuple[int, bytes, bytes]]) -> None:
        """Each has a revision, the mark `t` if it is a deletion, and what etcd stores."""
        entries, size = [], 0
        for revision, mark, record in records:
            name = struct.pack(">QcQ", revision, b"_", 0) + mark
            # Like bbolt, this puts at least two entries on a page.
            if len(entries) > 1 and size + len(record) > 0.9 * PAGE:
                self._pages.append((entries[0][0], self._leaf(entries)))
                entries, size = [], 0
            entries.append((name, record))
            size += 16 + len(name) + len(record)
        if entries:
            self._pages.append((entries[0][0], self._leaf(entries)))

    def finish(self, **more_buckets: dict[bytes, bytes]) -> None:
        pages = self._pages
        while len(pages) > 1:
            pages = [(pages[at][0], self._branch(pages[at : at + 100])) for at in range(0, len(pages), 100)]
        buckets = {
            b"key": pages[0][1],
            b"lease": self._leaf([]),
            b"meta": self._leaf([(b"consistent_index", (1).to_bytes(8, "big"))]),
        }
        buckets |= {name.encode(): self._leaf(sorted(entries.items())) for name, entries in more_buckets.items()}
        root = self._leaf([(name, struct.pack("<QQ", page, 0)) for name, page in sorted(buckets.items())], flags=1)
        freelist = self._page(FREELIST, 0, b"")
        self.file.seek(0)
        for transaction in (0, 1):
            meta = struct.pack("<4I5Q", 0xED0CDAED, 2, PAGE, 0, root, 0, freelist, freelist + 1, transaction)
            fnv = 0xCBF29CE484222325
            for byte in meta:
                fnv = (fnv ^ byte) * 0x100000001B3 % 2**64
            self._page(META, 0, meta + struct.pack("<Q", fnv))
        self.file.seek(0)
        self.file.write(hashlib.file_digest(self.file, "sha256").digest())
        self.file.close()

    def _leaf(self, entries: list[tuple[bytes, bytes]], flags: int = 0) -> int:
        heads = data = b""
        for name, value in entries:
            heads += struct.pack("<4I", flags, 16 * len(entries) - len(heads) + len(data), len(name), len(value))
            data += name + value
        return self._page(LEAF, len(entries), heads + data)

    def _branch(self, children: list[tuple[bytes, int]]) -> int:
        heads = data = b""
        for name, page in children:
            heads += struct.pack("<IIQ", 16 * len(children) - len(heads) + len(data), len(name), page)
            data += name
        return self._page(BRANCH, len(children), heads + data)

    def _page(self, kind: int, count: int, body: bytes) -> int:
        number, overflow = self.file.tell() // PAGE, (15 + len(body)) // PAGE
        self.file.write(
            (struct.pack("<QHHI", number, kind, count, overflow) + body).ljust((overflow + 1) * PAGE, b"\0")
        )
        return number
