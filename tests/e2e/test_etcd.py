"""Starts a real etcd from the volumes that a restore has written. This needs `etcd` on the PATH, for example from the
Debian package etcd-server.
"""

import base64
import json
import socket
import subprocess
import threading
from contextlib import contextmanager, suppress

import pytest

from harness.etcd import Member, encode, free_port
from harness.fleet import FULL_SIZE
from harness.images import attached_volume, node, put_on, read_file, volume_with
from harness.invariants import assert_runs_on, run_commands, volumes_of
from harness.programs import require
from harness.trashcans import emptied_cluster
from harness.written_volume import fields


class Proxy:
    """Connects to the members by their names in a kops cluster, which can't be resolved here."""

    def __init__(self, ports: dict[str, int]) -> None:
        self._ports = ports
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                threading.Thread(target=self._connect, args=(connection,), daemon=True).start()

    def _connect(self, connection: socket.socket) -> None:
        # A member that stops may close its connection without a request.
        with suppress(OSError, IndexError):
            request = connection.recv(65536).decode()
            peer = socket.create_connection(("127.0.0.1", self._ports[request.split()[1]]))
            connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            threading.Thread(target=_copy, args=(peer, connection), daemon=True).start()
            _copy(connection, peer)

    def close(self) -> None:
        self._listener.close()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    for end in (source, target):
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


@contextmanager
def started(aws, cluster, tmp_path):
    """The three members of `main`, from their volumes."""
    ports = {name: free_port() for name in "abc"}
    proxy = Proxy({f"etcd-{name}.internal.{cluster.name}:2380": port + 1 for name, port in ports.items()})
    members = []
    try:
        for name, port in ports.items():
            written = aws.ec2.volumes[cluster.volumes[f"main/{name}"]].image
            token = fields(fields(read_file(written, "/state"))[2][0])[5][0].decode()
            subprocess.run(
                ["debugfs", "-R", f"rdump /data/{token} {tmp_path}", written], check=True, capture_output=True
            )
            (tmp_path / token).rename(tmp_path / name)
            members.append(Member(f"etcd-{name}", tmp_path / name, port, proxy.url))

        yield members
    finally:
        for member in members:
            member.stop()
        proxy.close()


@pytest.mark.parametrize("kind", ["snapshot", "file"])
def test_three_members_start_from_what_a_restore_has_written(aws, tmp_path, kind):
    require("etcd")
    require("etcdctl")
    source = Member("etcd-a", tmp_path / "source", free_port())
    lease = source.call("lease/grant", {"TTL": 36000, "ID": 4711})["ID"]
    source.put("/registry/namespaces/kube-system", "k8s:enc:aescbc:v1:key1:secret")
    for version in range(3):
        for number in range(200):
            source.put(f"/registry/configmaps/shop/{number:03}", f"{version} " * number * 20)
    source.put("/registry/leased", "x", lease=lease)
    source.put("/registry/masterleases/10.0.0.1", "x")
    source.call("kv/deleterange", {"key": encode("/registry/configmaps/shop/007")})
    entries = [entry for entry in source.entries() if "masterleases" not in base64.b64decode(entry["key"]).decode()]
    revision = source.revision()
    file = str(tmp_path / "snapshot.db")
    saved = subprocess.run(["etcdctl", f"--endpoints=127.0.0.1:{source.port}", "snapshot", "save", file])
    version = source.call("maintenance/status", {})["version"]
    source.stop()
    saved.check_returncode()

    if kind == "file":
        cluster = aws.cluster(etcd_clusters=("main",))
        store = cluster.write_control_files("my-kops-state")
        spec = cluster.file_in(store, "backups/etcd/main/control/etcd-cluster-spec")
        aws.boto("s3").put_object(**spec, Body=json.dumps({"memberCount": 3, "etcdVersion": version}))
        restore = ("restore", cluster.name, "--state", store, "-o", "json")
        planned = json.loads(aws.command(*restore, "--file", file, "--dry-run").stdout)
        answer = json.loads(aws.command(*restore, "--id", planned["restore_id"], "--local", "--yes").stdout)
        assert "No object shows the time of the data" in answer["text"]
    else:
        cluster = aws.cluster(volume=FULL_SIZE)
        image = volume_with(tmp_path / "source", tmp_path)
        put_on(aws, cluster, {f"main/{name}": image for name in "abc"})
        cluster.back_up()
        answer = aws.plan_and_restore({"cluster": cluster.name})
    assert_runs_on(aws, cluster, volumes_of(answer))

    with started(aws, cluster, tmp_path) as members:
        assert all(member.entries() == entries for member in members)
        assert len(members[0].call("cluster/member/list", {})["members"]) == 3
        assert members[0].call("lease/timetolive", {"ID": 4711, "keys": True})["keys"] == [encode("/registry/leased")]
        assert members[0].revision() > revision
        assert int(members[1].watch(revision)["compact_revision"]) > revision

        members[2].put("/registry/new", "x")
        # The hash includes the cluster's version, which etcd may raise between two of these calls.
        rounds = (
            {member.call("maintenance/hash", {})["hash"] for member in members if member.entries()} for _ in range(3)
        )
        assert any(len(hashes) == 1 for hashes in rounds)


def test_etcd_serves_the_last_change_before_it_was_emptied(aws, tmp_path):
    require("etcd")
    cluster = emptied_cluster(aws, "emptied")
    cluster.back_up()
    assert aws.plan_and_restore({"cluster": cluster.name})["stage"] == "done"

    with started(aws, cluster, tmp_path) as members:
        # The fixture has 62 keys at revision 180. A restore leaves out the address of the old API server.
        assert all(len(member.entries()) == 61 for member in members)
        assert max(int(entry["mod_revision"]) for entry in members[0].entries()) == 180


def test_nodes_and_volumes_that_have_changed_since_the_backup_are_listed(aws, tmp_path):
    """The pod with the volume has moved to a node that was launched since."""
    require("etcd")
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    tags = [{"Key": "KubernetesCluster", "Value": cluster.name}, {"Key": "k8s.io/role/node", "Value": "1"}]
    zone, specification = {"AvailabilityZone": "eu-west-2a"}, {"ResourceType": "instance", "Tags": tags}
    started = aws.boto("ec2").run_instances(
        ImageId="ami-12345678", MinCount=2, MaxCount=2, Placement=zone, TagSpecifications=[specification]
    )
    old, new = [instance["InstanceId"] for instance in started["Instances"]]
    volumes = [aws.boto("ec2").create_volume(Size=8, **zone)["VolumeId"] for _ in range(3)]
    aws.advance(seconds=10)
    aws.ec2.attach_volume(volumes[0], old, "/dev/xvdba")
    aws.ec2.attach_volume(volumes[1], new, "/dev/xvdba")

    etcd = Member("etcd-a", tmp_path / "source", free_port())
    etcd.put("/registry/namespaces/kube-system", "x")
    objects = node("node-1", is_control_plane=False, instance=old)
    for number, volume in enumerate(volumes):
        objects |= attached_volume(f"csi-{number}", volume, "node-1")
    for key, value in objects.items():
        etcd.put(key, value)
    etcd.stop()
    put_on(aws, cluster, {"main/a": volume_with(tmp_path / "source", tmp_path)})
    cluster.back_up()

    text = aws.plan_and_restore({"cluster": cluster.name})["text"]

    assert f"\naws ec2 terminate-instances --region eu-west-2 --instance-ids {new}\n" in text
    detach = f"aws ec2 detach-volume --region eu-west-2 --volume-id {volumes[1]} --instance-id {new} && kubectl delete volumeattachment csi-1"
    assert f"\n{detach}\nkubectl delete volumeattachment csi-2\n" in text
    assert "csi-0" not in text
    printed = run_commands(aws, text, "aws |kubectl ")
    assert "delete volumeattachment csi-1" in printed
    assert not aws.ec2.volumes[volumes[1]].attachment
