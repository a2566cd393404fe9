"""Images of etcd volumes, made from the fixtures. The emulated EBS direct APIs return their blocks.

Each cluster is created with sound data on its volumes (`sound_image`). Tests can replace it:

    put_on(aws, cluster, {"main/a": path})                from now on, snapshots of this volume have this data
    with_objects(image, tmp_path, node("i-0a", "v1.33.4"))   a copy of an image with more objects of Kubernetes
"""

import gzip
import hashlib
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any

import zstandard

FIXTURES = Path(__file__).parents[1] / "fixtures"
_UNPACKED = Path(__file__).parents[2] / os.environ.get("CARGO_TARGET_DIR", "target") / "etcd-images"
# The beginning of a ClusterRole's record in the database: its key, its revisions and version, and the size of its
# value.
_CLUSTER_ROLE = re.compile(
    rb"\n./registry/clusterroles/[\w:.-]+(?P<revisions>(?:[\x10\x18\x20][\x80-\xff]*[\0-\x7f]){3})\*(?P<size>[\x80-\xff][\0-\x7f])",
    re.DOTALL,
)
# Python only has these filters since 3.11.4, and warns without one since 3.12.
tarfile.TarFile.extraction_filter = staticmethod(getattr(tarfile, "data_filter", lambda member, path: member))


def put_on(aws: Any, cluster: Any, images: dict[str, Path | None]) -> None:
    """None makes a volume blank."""
    for member, volume_id in cluster.volumes.items():
        if member in images:
            aws.ec2.volumes[volume_id].image = images[member] and str(images[member])


def sound_image(etcd_cluster: str, members: Iterable[str], member: str) -> Path:
    """The volume of one of 1, 3 or 5 members.

    `main` has the objects of a Kubernetes cluster, and others have events.
    """
    return _image("main" if etcd_cluster == "main" else "events", etcd_cluster, members, member)


def replaced_image(etcd_cluster: str, members: Iterable[str], member: str) -> Path:
    """The same after etcd lost its data and Kubernetes was installed anew, with another UID of `kube-system`."""
    return _image("replaced" if etcd_cluster == "main" else "events", etcd_cluster, members, member)


def emptied_image(members: Iterable[str], member: str) -> Path:
    """A volume of `main` after etcd was emptied under a running API server. It has some keys, but no `kube-system`."""
    return _image("events", "main", members, member)


def _image(contents: str, etcd_cluster: str, members: Iterable[str], member: str) -> Path:
    """An image in etcd-manager's layout. etcd's own data doesn't depend on the members' names."""
    members = sorted(members)
    token = f"{contents}-{len(members)}"
    prefix = "etcd" if etcd_cluster == "main" else f"etcd-{etcd_cluster}"

    def make(directory: Path) -> None:
        state = _state(token, [f"{prefix}-{name}" for name in members])
        for letter, name in zip("abcde", members, strict=False):
            files = directory / "files"
            shutil.copytree(_etcd_data() / token / f"etcd-{letter}", files / "data" / token)
            (files / "state").write_bytes(state)
            _make_filesystem(files, directory / f"{name}.img", "16M")
            shutil.rmtree(files)

    return _make(f"{contents}-{prefix}-{','.join(members)}", make) / f"{member}.img"


def with_trashcan(new: Path | str, old: str, database: bytes, is_quarantined: bool, directory: Path) -> Path:
    """The volume `old` after etcd-manager has started the etcd of `new` on it. `database` is the last one of `old`."""
    files = Path(tempfile.mkdtemp(dir=directory))
    for image, path in ((str(new), "/data"), (old, "/data-trashcan")):
        _debugfs(image, f"rdump {path} {files}")
    trashcan = files / "data-trashcan"
    trashcan.mkdir(exist_ok=True)
    for token in {*files_in(old, "/data")} - {".", ".."}:
        _debugfs(old, f"rdump /data/{token} {trashcan}")
        (trashcan / token / "member/snap/db").write_bytes(database)
        # The real tokens never repeat.
        (trashcan / token).rename(trashcan / f"{token}-{len([*trashcan.iterdir()])}")
    (files / "state").write_bytes(read_file(str(new), "/state") + message((4, int(is_quarantined))))
    _make_filesystem(files, files.with_suffix(".img"), "256M", "-b", "4096", "-J", "size=4")
    shutil.rmtree(files)
    return files.with_suffix(".img")


def _state(token: str, members: list[str]) -> bytes:
    """What etcd-manager writes to /state."""
    nodes = [(7, message((1, name.encode()))) for name in members]
    return message((2, message((1, len(members)), (5, token.encode()), *nodes)), (3, b"3.5.21"))


def _etcd_data() -> Path:
    def unpack(directory: Path) -> None:
        with (
            zstandard.open(FIXTURES / "etcd-data/clusters.tar.zst") as file,
            tarfile.open(fileobj=file, mode="r|") as archive,
        ):
            archive.extractall(directory)

    return _make("etcd-data", unpack)


def message(*fields: tuple[int, int | bytes]) -> bytes:
    """Encodes a protobuf message."""
    encoded = b""
    for number, value in fields:
        if isinstance(value, int):
            encoded += _varint(number << 3) + _varint(value)
        else:
            encoded += _varint(number << 3 | 2) + _varint(len(value)) + value
    return encoded


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])


def damaged_volume(name: str) -> Path:
    """One of the images in the fixture damaged-volumes."""

    def unpack(directory: Path) -> None:
        archive = FIXTURES / "damaged-volumes/volumes.tar.zst"
        with zstandard.open(archive) as file, tarfile.open(fileobj=file, mode="r|") as images:
            image = next(image for image in images if image.name == f"{name}.img")
            images.extract(image, directory)

    return _make(f"damaged-volumes-{name}", unpack) / f"{name}.img"


def trashcan_set(name: str) -> dict[str, Path]:
    """The volumes of a set in the fixture trashcans, for `put_on`."""

    def unpack(directory: Path) -> None:
        with (
            zstandard.open(FIXTURES / f"trashcans/{name}.tar.zst") as file,
            tarfile.open(fileobj=file, mode="r|") as archive,
        ):
            archive.extractall(directory)

    return {f"main/{member}": _make(f"trashcans-{name}", unpack) / name / f"{member}.img" for member in "abc"}


def kubernetes_objects(name: str) -> Path:
    """The image of a volume with the database `before` or `after` of the fixture kubernetes-objects."""

    def make(directory: Path) -> None:
        database = directory / "files/data/token/member/snap/db"
        database.parent.mkdir(parents=True)
        database.write_bytes(gzip.decompress((FIXTURES / f"kubernetes-objects/{name}.db.gz").read_bytes()))
        _make_filesystem(directory / "files", directory / "a.img", "64M")

    return _make(f"kubernetes-objects-{name}", make) / "a.img"


def damaged(image: Path, directory: Path) -> Path:
    """A copy with a damaged database. Each leaf page of the bucket `key` is partly overwritten."""
    copy = directory / image.name
    subprocess.run(["cp", "--sparse=always", image, copy], check=True)
    # The leaf pages (type 2) without overflow whose first key has 17 bytes, the length of a revision.
    leaves = [
        at
        for at, page in _pages(copy)
        if page[8:10] == b"\2\0" and page[12:20] == bytes(8) and page[24:28] == b"\x11\0\0\0"
    ]
    assert leaves
    with copy.open("r+b") as file:
        for at in leaves:
            file.seek(at + 16)
            file.write(b"\xff" * 64)
    return copy


def with_other_uid(image: Path | str, directory: Path, number: int) -> Path:
    """A copy in which Kubernetes was installed anew in the same etcd. The UID of `kube-system` begins with the number."""
    copy = Path(tempfile.mkdtemp(dir=directory)) / Path(image).name
    subprocess.run(["cp", "--sparse=always", image, copy], check=True)
    uid = uid_on(image)
    with copy.open("r+b") as file:
        for at, page in _pages(copy):
            if uid in page:
                os.pwrite(file.fileno(), page.replace(uid, b"%08x" % number + uid[8:]), at)
    assert uid_on(copy) != uid
    return copy


def with_new_member_id(image: str, member: str) -> Path:
    """A copy in which a member such as `c` has joined again. Its id is one higher, and the log isn't changed."""
    entry = re.compile(rb'([0-9a-f]{15,16})\{"id":(\d+)(,[^{}]*"name":"etcd-%s")' % member.encode())

    def raised(old: re.Match[bytes]) -> bytes:
        return b'%0*x{"id":%d%s' % (len(old[1]), int(old[2]) + 1, int(old[2]) + 1, old[3])

    def make(directory: Path) -> None:
        copy = directory / Path(image).name
        subprocess.run(["cp", "--sparse=always", image, copy], check=True)
        with copy.open("r+b") as file:
            for at, page in _pages(copy):
                if entry.search(page):
                    os.pwrite(file.fileno(), entry.sub(raised, page), at)

    digest = hashlib.sha256(f"{image} {os.stat(image).st_mtime_ns} {member}".encode()).hexdigest()
    return _make(f"joined-{digest[:16]}", make) / Path(image).name


def uid_on(image: Path | str) -> bytes:
    """The UID of the namespace `kube-system`, which identifies the Kubernetes cluster."""
    return re.search(rb'\n\x0bkube-system\x12\0\x1a\0"\0\*\$([-0-9a-f]{36})', database_in(str(image)))[1]


def with_objects(image: Path, directory: Path, objects: dict[str, bytes]) -> Path:
    """A copy of a sound image of `main` with these keys and values.

    Each takes the place and the size of a ClusterRole.
    """
    copy = Path(tempfile.mkdtemp(dir=directory)) / image.name
    subprocess.run(["cp", "--sparse=always", image, copy], check=True)
    left = list(objects.items())
    with copy.open("r+b") as file:
        for at, page in _pages(image):
            for role in _CLUSTER_ROLE.finditer(page):
                end = role.end() + (role["size"][0] & 127 | role["size"][1] << 7)
                if left and end <= len(page) and (record := _padded(*left[-1], role["revisions"], end - role.start())):
                    os.pwrite(file.fileno(), record, at + role.start())
                    left.pop()
    assert not left, f"there is no room for {left}"
    return copy


def _padded(key: str, value: bytes, revisions: bytes, size: int) -> bytes | None:
    """etcd's record of a key with exactly this size, if there is one.

    The padding is a field that Kubernetes ignores.
    """
    records = (
        message((1, key.encode())) + revisions + message((5, value + message((15, bytes(n))))) for n in range(size)
    )
    return next((record for record in records if len(record) == size), None)


def node(
    name: str,
    kubelet: str = "v1.34.3",
    is_control_plane: bool = True,
    instance: str = "i-0123456789abcdef0",
    in_tree: Iterable[str] = (),
) -> dict[str, bytes]:
    """The key and the value of a Node. `in_tree` are the volumes that are attached to it without CSI."""
    role = message((1, b"node-role.kubernetes.io/" + (b"control-plane" if is_control_plane else b"node")), (2, b""))
    spec = message((3, f"aws:///eu-west-2a/{instance}".encode()))
    attached = [(10, message((1, f"kubernetes.io/aws-ebs/aws://eu-west-2a/{id}".encode()))) for id in in_tree]
    status = message((7, message((7, kubelet.encode()))), *attached)
    return {f"/registry/minions/{name}": _object("v1", "Node", message((1, name.encode()), (11, role)), spec, status)}


def attached_volume(name: str, volume_id: str, node: str) -> dict[str, bytes]:
    """The keys and values of a PersistentVolume and of its VolumeAttachment, which have the same name."""
    metadata, driver = message((1, name.encode())), (1, b"ebs.csi.aws.com")
    volume = message((2, message((22, message(driver, (2, volume_id.encode()))))))
    attachment = message(driver, (2, metadata), (3, node.encode()))
    return {
        f"/registry/persistentvolumes/{name}": _object("v1", "PersistentVolume", metadata, volume),
        f"/registry/volumeattachments/{name}": _object("storage.k8s.io/v1", "VolumeAttachment", metadata, attachment),
    }


def volume_before_csi(name: str, volume_id: str) -> dict[str, bytes]:
    """The key and the value of a PersistentVolume of Kubernetes's own driver for EBS."""
    volume = message((2, message((2, message((1, f"aws://eu-west-2a/{volume_id}".encode()))))))
    return {
        f"/registry/persistentvolumes/{name}": _object("v1", "PersistentVolume", message((1, name.encode())), volume)
    }


def _object(version: str, kind: str, *parts: bytes) -> bytes:
    """An object as the API server stores it. `parts` are its metadata, its spec and its status."""
    return b"k8s\0" + message(
        (1, message((1, version.encode()), (2, kind.encode()))), (2, message(*enumerate(parts, 1)))
    )


def volume_with(data: Path, directory: Path, size: str = "256M") -> Path:
    """A volume with a data directory of etcd, in etcd-manager's layout."""
    files, image = directory / "files", directory / "volume.img"
    shutil.copytree(data, files / "data/token")
    (files / "state").write_bytes(_state("token", ["etcd-a"]))
    _make_filesystem(files, image, size)
    return image


def protokube_image() -> Path:
    """A volume of kops before 1.12, which has no /state."""

    def make(directory: Path) -> None:
        shutil.copytree(_etcd_data() / "main-1/etcd-a", directory / "files/var/etcd/data-old")
        _make_filesystem(directory / "files", directory / "a.img", "16M")

    return _make("protokube", make) / "a.img"


def database_in(image: str) -> bytes:
    """The database of etcd on a volume."""
    return _database_in(image, os.stat(image).st_mtime_ns)


@lru_cache(maxsize=32)
def _database_in(image: str, _changed_ns: int) -> bytes:
    tokens = [name for name in files_in(image, "/data") if name not in (".", "..")]
    if not tokens:
        return b""
    [token] = tokens
    return read_file(image, f"/data/{token}/member/snap/db")


def files_in(image: str, directory: str) -> list[str]:
    """The names in a directory of a volume."""
    listed = _debugfs(image, f"ls -p {directory}").decode()
    return [line.split("/")[5] for line in listed.splitlines() if line.startswith("/")]


def read_file(image: str, path: str) -> bytes:
    return _debugfs(image, f"cat {path}")


def _debugfs(image: str, command: str) -> bytes:
    return subprocess.run(["debugfs", "-R", command, image], capture_output=True, check=True).stdout


def _make_filesystem(files: Path, image: Path, size: str, *options: str) -> None:
    command = ["mke2fs", "-q", "-t", "ext4", *options, "-d", files, image, size]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def _pages(path: Path) -> Any:
    """The pages of 4 KiB with their offsets. Holes are skipped."""
    with path.open("rb") as file:
        at, end = 0, path.stat().st_size
        while at < end:
            try:
                at = os.lseek(file.fileno(), at, os.SEEK_DATA)
            except OSError:  # the rest of the file is a hole
                return
            yield at, os.pread(file.fileno(), 4096, at)
            at += 4096


def _make(name: str, make: Callable[[Path], None]) -> Path:
    """Returns a directory. `make` fills it the first time. Several test processes may do this at the same time."""
    made = _UNPACKED / name
    if not made.exists():
        _UNPACKED.mkdir(parents=True, exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=_UNPACKED))
        make(unfinished)
        try:
            unfinished.rename(made)
        except OSError:  # another process was faster
            shutil.rmtree(unfinished)
    return made
