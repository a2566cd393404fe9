"""Clusters as kops creates them: etcd volumes, and control-plane nodes in autoscaling groups."""

import gzip
import hashlib
import json
from collections import Counter
from datetime import timedelta
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any

import yaml

from harness.emulated_aws.aws import EmulatedAws
from harness.emulated_aws.control_plane import (
    ETCD_TAG,
    WatchedCluster,
    kops_tags,
    look_for_volumes,
    running_nodes,
)
from harness.emulated_aws.ebs import renewed, with_changes
from harness.emulated_aws.ec2 import tag_list, volume_state
from harness.emulated_aws.living_etcd import LivingEtcd
from harness.images import database_in, put_on, read_file, replaced_image, sound_image, with_trashcan
from harness.written_volume import etcd_on

# The version of kops that the tests use by default.
KOPS = "1.36"
FLEETS = Path(__file__).parents[1] / "fixtures/fleets.json"
# The etcd volumes that kops creates by default: `aws.cluster(volume=FULL_SIZE)`.
FULL_SIZE = {"size": 20}
# Each spec has this. No message and no log may quote it.
SECRET_IN_SPEC = "hunter2-of-the-proxy"
# The fields of a member in the spec, and the values for which kops leaves them out.
_IN_SPEC = {
    "encrypted": ("encryptedVolume", False),
    "kms_key_id": ("kmsKeyId", None),
    "size": ("volumeSize", 20),
    "type": ("volumeType", "gp3"),
    "iops": ("volumeIops", None),
    "throughput": ("volumeThroughput", None),
}


class Cluster:
    """A cluster in the emulated AWS. Its members have names such as `main/a`."""

    def __init__(self, aws: EmulatedAws, name: str, volumes: list[dict[str, Any]], options: dict[str, Any]) -> None:
        """`volumes` are the volumes in the cluster's kops configuration, and `options` those of `make_cluster`."""
        self._aws, self.name, self._wanted, self._options = aws, name, volumes, options
        # By member, what it will have when etcd-manager lifts the quarantine.
        self._after_quarantine: dict[str, Path] = {}

    @property
    def volumes(self) -> dict[str, str]:
        """The volumes that control-plane nodes find now, by member. Fails if a member has several."""
        found = self.findable()
        assert all(len(ids) == 1 for ids in found.values()), found
        return {member: ids[0] for member, ids in found.items()}

    @property
    def members(self) -> list[str]:
        return sorted(self.findable())

    @property
    def control_plane_nodes(self) -> list[str]:
        """The ids of the running control-plane nodes, oldest first."""
        return [instance.id for instance in running_nodes(self._aws, self.name)]

    @property
    def groups(self) -> list[str]:
        """The names of its autoscaling groups."""
        return [name for name in self._aws.autoscaling.autoscaling_groups if name.endswith(f".{self.name}")]

    def let_etcd_live(self, changes_per_second: int = 20) -> LivingEtcd:
        """From now on, the data of `main` changes while most of its members run."""
        self._aws.living_etcds[self.name] = LivingEtcd(self._aws, self.name, changes_per_second)
        return self._aws.living_etcds[self.name]

    def replace_etcd(self, images: dict[str, Path], is_quarantined: bool = False) -> None:
        """etcd-manager starts a new etcd for members such as `main/a`, and moves the old data to its trashcan.

        It quarantines the new etcd while it copies a backup into it, and makes no backups meanwhile.
        """
        aws = self._aws
        living, directory = aws.living_etcds.get(self.name), Path(aws.replaced_images.name)
        if living:
            living.settle()
        for member, image in images.items():
            volume = aws.ec2.volumes[self.volumes[member]]
            old = volume.image or str(image)
            last = with_changes(renewed(database_in(old), aws.now), int(living.changes) if living else 0)
            if is_quarantined:
                self._after_quarantine[member] = with_trashcan(image, old, last, False, directory)
            volume.image = str(with_trashcan(image, old, last, is_quarantined, directory) if volume.image else image)

    def lift_quarantine(self) -> None:
        """The copy has ended, or somebody has deleted the command."""
        put_on(self._aws, self, {**self._after_quarantine})
        self._after_quarantine.clear()

    def stop_node(self, member: str) -> None:
        """Terminates the node of a member such as `main/a`. Its group only launches another after `start_node`."""
        self._group_of(member).desired_capacity = 0
        self._aws.boto("ec2").terminate_instances(InstanceIds=[self.attached()[member]])

    def start_node(self, member: str) -> None:
        self._group_of(member).desired_capacity = 1

    def _group_of(self, member: str) -> Any:
        [name] = [name for name in self.groups if name.partition(".")[0].endswith(member.replace("main/", "-"))]
        return self._aws.autoscaling.autoscaling_groups[name]

    def scale_groups(self, size: int) -> None:
        """Stops the control plane with 0, or starts it again with 1."""
        nodes = self.control_plane_nodes
        for name in self.groups:
            self._aws.autoscaling.autoscaling_groups[name].desired_capacity = size
        if size == 0:
            self._aws.boto("ec2").terminate_instances(InstanceIds=nodes)

    def add_etcd_cluster(self, name: str, store: str) -> None:
        """`kops update cluster --yes` with one more etcd cluster. Only new nodes look for its volumes."""
        for node in self.control_plane_nodes:
            self._aws.ec2.get_instance(node).etcd_clusters.add(name)
        self.update_by_kops(etcd_clusters=(*self._options.get("etcd_clusters", ("main", "events")), name))
        self.create_by_kops(store, etcd="3.5.21")

    def put_in_standby(self) -> None:
        """The nodes go on running, but their groups want none."""
        for name in self.groups:
            self._aws.autoscaling.autoscaling_groups[name].desired_capacity = 0

    def delete_groups(self, members: str) -> None:
        """`kops delete instancegroup` for members such as `bc`. Their volumes stay, detached and with their tags."""
        for name in self.groups:
            if name.partition(".")[0][-1] in members:
                group = self._aws.autoscaling.autoscaling_groups.pop(name)
                ec2 = self._aws.boto("ec2")
                ec2.terminate_instances(InstanceIds=[member.instance.id for member in group.instance_states])
                ec2.delete_launch_template(LaunchTemplateName=name)
        self._aws.advance(minutes=3)

    def findable(self) -> dict[str, list[str]]:
        """All volumes that control-plane nodes find now, by member."""
        found = self._aws.findable()
        return {member: sorted(ids) for (cluster, member), ids in sorted(found.items()) if cluster == self.name}

    def attached(self) -> dict[str, str]:
        """The control-plane nodes that have the members' volumes attached."""
        volumes = self._aws.ec2.volumes
        attachments = {member: volumes[id].attachment for member, id in self.volumes.items()}
        return {member: attachment.instance_id for member, attachment in attachments.items() if attachment}

    def lose_volumes(self, *members: str) -> None:
        """Deletes the volumes of these members, even if they are attached. Without members, deletes all volumes."""
        with self._aws.server.lock:
            for member in members or self.members:
                for id in self.findable()[member]:
                    if attachment := self._aws.ec2.volumes[id].attachment:
                        self._aws.ec2.detach_volume(id, attachment.instance_id, attachment.device)
                    self._aws.ec2.delete_volume(id)
                    self._aws.ec2.tags.pop(id, None)

    def back_up(self, **tags: str) -> dict[str, str]:
        """Takes a snapshot of each volume like DLM: seconds apart, with the volume's tags.

        Waits until all are completed.
        """
        snapshots = {}
        for member, volume_id in self.volumes.items():
            volume_tags = self._aws.ec2.tags[volume_id]
            copied = {key: value for key, value in volume_tags.items() if not key.startswith("aws:")}
            snapshots[member] = self._aws.take_snapshot(volume_id, {**copied, "SnapshotCreator": "DLM", **tags}).id
            self._aws.advance(seconds=self._aws.seconds_between_snapshots)
        self._aws.advance(seconds=self._aws.snapshot_pending_seconds)
        return snapshots

    def back_up_by_velero(self, snapshots: int, volumes: int) -> None:
        """Adds volumes of pods, and their snapshots. Velero copies the tags of a volume, with those of the cluster."""
        aws = self._aws
        of_cluster = {"KubernetesCluster": self.name, f"kubernetes.io/cluster/{self.name}": "owned"}
        tags = [
            tag_list(of_cluster | {"kubernetes.io/created-for/pv/name": f"pvc-{number}"}) for number in range(volumes)
        ]
        aws.only_listed["Volumes"] += [
            {"VolumeId": f"vol-f{number:016x}", "State": "available", "CreateTime": aws.now - timedelta(days=100)}
            | {"AvailabilityZone": f"{aws.region}a", "Size": 8, "VolumeType": "gp3", "Tags": tags[number]}
            for number in range(volumes)
        ]
        for number in range(snapshots):
            backup = tag_list({"velero.io/backup": f"hourly-{number // volumes}"})
            aws.only_listed["Snapshots"].append(
                {"SnapshotId": f"snap-f{number:016x}", "VolumeId": f"vol-f{number % volumes:016x}", "VolumeSize": 8}
                | {"State": "completed", "StartTime": aws.now, "Tags": tags[number % volumes] + backup}
            )

    def write_control_files(self, bucket: str, prefix: str = "", region: str = EmulatedAws.region) -> str:
        """Writes what kops and etcd-manager keep in the state store, with a backup of now. Returns the store.

        The bucket is created with versioning if it doesn't exist. From now on, control-plane nodes make a backup when
        they have started etcd.
        """
        s3 = self._aws.boto("s3", region)
        if bucket not in [found["Name"] for found in s3.list_buckets()["Buckets"]]:
            location = {"CreateBucketConfiguration": {"LocationConstraint": region}} if region != "us-east-1" else {}
            s3.create_bucket(Bucket=bucket, **location)
            s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        folder = f"{prefix}/{self.name}".lstrip("/")
        s3.put_object(Bucket=bucket, Key=f"{folder}/pki/private/kubernetes-ca/keyset.yaml", Body=b"secret")
        for etcd_cluster, count in Counter(member.partition("/")[0] for member in self.members).items():
            control = f"{folder}/backups/etcd/{etcd_cluster}/control"
            spec = {"memberCount": count, "etcdVersion": "3.5.1"}
            created = {"timestamp": "1638935701000000000"}
            for name, content in {"etcd-cluster-created": created, "etcd-cluster-spec": spec}.items():
                s3.put_object(Bucket=bucket, Key=f"{control}/{name}", Body=json.dumps(content))
        store = f"s3://{bucket}/{prefix}".rstrip("/")
        self.back_up_by_kops(store, region)
        self._aws.after_attaching[self.name] = partial(self._start_etcd, store, region)
        return store

    def write_spec(
        self,
        store: str,
        region: str = EmulatedAws.region,
        *,
        kubernetes: str = "1.34.3",
        etcd: str = "3.5.21",
        backup_store: str | None = None,
        more: dict[str, Any] | None = None,
        retention_days: int | None = None,
        **member: Any,
    ) -> None:
        """Writes cluster-completed.spec, with the members and volumes of the cluster's configuration.

        `backup_store` is the folder with the backups of all etcd clusters. `more` has other fields for the spec, and
        `member` for each member, such as `encryptedVolume=True`.
        """
        members: dict[str, list[dict[str, Any]]] = {}
        for volume in self._wanted:
            [(key, value)] = [tag for tag in volume["tags"].items() if tag[0].startswith(ETCD_TAG)]
            name = value.partition("/")[0]
            found = {"name": name, "instanceGroup": f"control-plane-{volume['zone']}-{name}"}
            found |= {
                field: volume[option]
                for option, (field, default) in _IN_SPEC.items()
                if volume.get(option) not in (None, default)
            }
            members.setdefault(key.removeprefix(ETCD_TAG), []).append(found | member)
        backups = backup_store or f"{store.rstrip('/')}/{self.name}/backups/etcd"
        spec = {
            "configBase": f"{store.rstrip('/')}/{self.name}",
            "egressProxy": {"httpProxy": {"host": f"admin:{SECRET_IN_SPEC}@proxy.mycompany.tld", "port": 3128}},
            "etcdClusters": [
                {"name": name, "version": etcd, "backups": {"backupStore": f"{backups}/{name}"}, "etcdMembers": found}
                for name, found in members.items()
            ],
            "kubernetesVersion": kubernetes,
            **(more or {}),
        }
        for etcd_cluster in spec["etcdClusters"] if retention_days else ():
            etcd_cluster["manager"] = {"backupRetentionDays": retention_days}
        cluster = {
            "apiVersion": "kops.k8s.io/v1alpha2",
            "kind": "Cluster",
            "metadata": {"name": self.name},
            "spec": spec,
        }
        s3, secret = self._aws.boto("s3", region), self.file_in(store, "secrets/encryptionconfig")
        # kops refuses such a spec until it has the secret.
        if (
            spec.get("encryptionConfig")
            and not s3.list_objects_v2(Bucket=secret["Bucket"], Prefix=secret["Key"])["KeyCount"]
        ):
            s3.put_object(**secret, Body=b"secret")
        s3.put_object(**self.file_in(store, "cluster-completed.spec"), Body=yaml.safe_dump(cluster))

    def file_in(self, store: str, path: str) -> dict[str, str]:
        """`Bucket` and `Key` of a file in the cluster's folder in the state store."""
        bucket, _, prefix = store.rstrip("/").removeprefix("s3://").partition("/")
        return {"Bucket": bucket, "Key": f"{prefix}/{self.name}/{path}".lstrip("/")}

    def back_up_by_kops(self, store: str, region: str = EmulatedAws.region, etcd: str = "3.5.1") -> str:
        """Writes a backup of each etcd cluster to the state store, like etcd-manager every 15 minutes.

        Returns its name.
        """
        name = f"{self._aws.now:%Y-%m-%dT%H:%M:%SZ}-000042"
        volumes = {member: self._aws.ec2.volumes[id] for member, id in self.volumes.items()}
        # A blank volume has no etcd that could make one.
        filled_last = sorted(volumes.items(), key=lambda pair: pair[1].image is not None)
        images = {member.partition("/")[0]: volume.image for member, volume in filled_last if volume.image}
        if living := self._aws.living_etcds.get(self.name):
            for id in living.serving().values():
                images["main"] = self._aws.ec2.volumes[id].image
        if self._after_quarantine:
            del images["main"]
        for etcd_cluster, image in images.items():
            self._write_backup(store, region, f"{etcd_cluster}/{name}", database_in(image), etcd)
        return name

    def _write_backup(self, store: str, region: str, folder: str, database: bytes, etcd: str) -> None:
        database = renewed(database, self._aws.now)
        if living := self._aws.living_etcds.get(self.name):
            database = with_changes(database, int(living.changes))
        # The version at the top is the one that ran. The one in `clusterSpec` is only the wanted one.
        meta = {
            "etcdVersion": etcd,
            "timestamp": "1638935701000000000",
            "clusterSpec": {"memberCount": 3, "etcdVersion": "3.5.1"},
        }
        for name, content in {
            "etcd.backup.gz": _packed(database),
            "_etcd_backup.meta": json.dumps(meta).encode(),
        }.items():
            self._aws.put_file(region, **self.file_in(store, f"backups/etcd/{folder}/{name}"), Body=content)

    def _start_etcd(self, store: str, region: str, etcd_cluster: str, volume_id: str) -> None:
        """If the volume that was just attached completes a quorum, etcd-manager starts etcd and soon makes a backup."""
        aws, image = self._aws, self._aws.ec2.volumes[volume_id].image
        etcd = etcd_on(image)
        if etcd is None:
            aws.clock.after(aws.empty_etcd_seconds, lambda: self._start_empty_etcd(store, region, etcd_cluster))
            return
        quorum = etcd.members // 2 + 1

        def running() -> int:
            found = [ids for member, ids in self.findable().items() if member.startswith(f"{etcd_cluster}/")]
            volumes = [aws.ec2.volumes[id] for ids in found for id in ids]
            attached = [
                volume for volume in volumes if volume.attachment and volume.attachment.instance.state == "running"
            ]
            return sum(etcd_on(volume.image) == etcd for volume in attached)

        def back_up() -> None:
            spec = self.file_in(store, f"backups/etcd/{etcd_cluster}/control/etcd-cluster-spec")
            if running() >= quorum and _exists(aws.boto("s3", region), spec):
                database = read_file(image, f"/data/{etcd.token}/member/snap/db")
                self._write_backup(
                    store, region, f"{etcd_cluster}/{aws.now:%Y-%m-%dT%H:%M:%SZ}-000001", database, etcd.version
                )

        if running() == quorum:
            aws.clock.after(aws.first_backup_seconds[etcd_cluster != "main"], back_up)

    def _start_empty_etcd(self, store: str, region: str, etcd_cluster: str) -> None:
        """etcd-manager only does this on blank volumes if `etcd-cluster-created` is missing.

        Otherwise it logs "must issue restore-backup command", and waits (`pkg/controller/controller.go`). It backs up
        the new etcd at once, before an API server has used it. So that backup has no namespace `kube-system`.
        """
        s3, control = self._aws.boto("s3", region), f"backups/etcd/{etcd_cluster}/control"
        created, spec = [self.file_in(store, f"{control}/etcd-cluster-{name}") for name in ("created", "spec")]
        volumes = self._volumes_of(etcd_cluster)
        are_blank = volumes and all(volume.attachment and not volume.image for volume in volumes.values())
        if are_blank and _exists(s3, spec) and not _exists(s3, created):
            for member, volume in volumes.items():
                volume.image = str(replaced_image(etcd_cluster, volumes, member))
            s3.put_object(**created, Body=json.dumps({"timestamp": "1638935701000000000"}))
            name = f"{etcd_cluster}/{self._aws.now:%Y-%m-%dT%H:%M:%SZ}-000001"
            unused = database_in(str(sound_image("events", volumes, member)))
            self._write_backup(store, region, name, unused, etcd_on(volume.image).version)

    def _volumes_of(self, etcd_cluster: str) -> dict[str, Any]:
        """By the names of the members, such as `a`."""
        found = {member: ids[0] for member, ids in self.findable().items() if member.startswith(f"{etcd_cluster}/")}
        return {member.partition("/")[2]: self._aws.ec2.volumes[id] for member, id in found.items()}

    def validate_by_kops(self, minutes: int) -> bool:
        """`kops validate cluster --wait`. The API server needs a quorum of each etcd cluster."""

        def has_quorum(etcd_cluster: str) -> bool:
            volumes = self._volumes_of(etcd_cluster).values()
            return 2 * sum(bool(volume.attachment and etcd_on(volume.image)) for volume in volumes) > len(volumes)

        for _ in range(minutes):
            self._aws.advance(minutes=1)
            if all(map(has_quorum, self._aws.watched_clusters[self.name].etcd_clusters)):
                return True
        return False

    def create_by_kops(self, store: str, **spec: Any) -> None:
        """`kops update cluster --yes` if the cluster doesn't exist. Its volumes are blank.

        kops keeps the private keys that the state store has. `spec` has the options of `write_spec`.
        """
        aws, s3 = self._aws, self._aws.boto("s3")
        if not _exists(s3, key := self.file_in(store, "pki/private/kubernetes-ca/keyset.yaml")):
            s3.put_object(**key, Body=b"new secret")
            aws.keys[self.name] += 1
        self.update_by_kops(region=aws.region)
        for etcd_cluster, count in Counter(member.partition("/")[0] for member in self.members).items():
            file = self.file_in(store, f"backups/etcd/{etcd_cluster}/control/etcd-cluster-spec")
            s3.put_object(**file, Body=json.dumps({"memberCount": count, "etcdVersion": spec.get("etcd", "3.5.1")}))
        self.write_spec(store, aws.region, **spec)
        aws.after_attaching[self.name] = partial(self._start_etcd, store, aws.region)

    def delete_by_kops(self, store: str) -> None:
        """`kops delete cluster --yes`. Only the snapshots are left, and the versions that the bucket keeps."""
        aws, nodes = self._aws, self.control_plane_nodes
        self.lose_volumes()
        for name in self.groups:
            del aws.autoscaling.autoscaling_groups[name]
            aws.boto("ec2").delete_launch_template(LaunchTemplateName=name)
        aws.boto("ec2").terminate_instances(InstanceIds=nodes)
        aws.advance(minutes=3)
        bucket, folder = self.file_in(store, "").values()
        for file in aws.boto("s3").list_objects_v2(Bucket=bucket, Prefix=folder)["Contents"]:
            aws.boto("s3").delete_object(Bucket=bucket, Key=file["Key"])

    def update_by_kops(self, **changes: Any) -> None:
        """Does the same to etcd volumes as `kops update cluster --yes` (`upup/pkg/fi/cloudup/awstasks/ebsvolume.go`).

        kops looks for each volume by `Name` and `KubernetesCluster`. If there is none, it creates a blank volume. If
        there is one, it adds all missing tags. If there are several, it reports an error.

        `changes` are new options of `make_cluster`, such as `control_plane_nodes=3` or a newer `kops`.
        """
        if changes:
            self._options |= changes
            self._wanted, groups = _configuration(self.name, **self._options)
            _watch(self._aws, self.name, self._wanted, self._options.get("kops", KOPS))
            for group in groups:
                if group["name"] not in self._aws.autoscaling.autoscaling_groups:
                    _create_group(self._aws, group)
        for wanted in self._wanted:
            key = {name: wanted["tags"][name] for name in ("Name", "KubernetesCluster")}
            tags = self._aws.ec2.tags
            found = [id for id in self._aws.ec2.volumes if key.items() <= tags.get(id, {}).items()]
            if not found:
                _create_volume(self._aws, wanted)
            elif len(found) == 1:
                self._aws.boto("ec2").create_tags(Resources=found, Tags=tag_list(wanted["tags"]))


@lru_cache(maxsize=4)
def _packed(database: bytes) -> bytes:
    """The SHA-256 is behind the database."""
    return gzip.compress(database + hashlib.sha256(database).digest(), 1)


def _exists(s3: Any, file: dict[str, str]) -> bool:
    try:
        s3.head_object(**file)
    except s3.exceptions.ClientError:
        return False
    return True


def make_cluster(aws: EmulatedAws, name: str, **options: Any) -> Cluster:
    """Creates a cluster. `_configuration` has the options."""
    volumes, groups = _configuration(name, **options)
    return _create(aws, name, volumes, groups, options)


def _configuration(
    name: str,
    etcd_clusters: tuple[str, ...] = ("main", "events"),
    control_plane_nodes: int = 3,
    kops: str = KOPS,
    zones: tuple[str, ...] = ("a", "b", "c"),
    volume: dict[str, Any] | None = None,
    region: str = EmulatedAws.region,
    members: str = "",
    has_second_disk: bool = False,
) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """The volumes and groups that this version of kops creates. `volume` changes the etcd volumes.

    `members` has a letter for each member, such as `abd`, instead of a number of nodes. A second disk of the nodes,
    from `spec.volumes`, has the same tags as their root volume.
    """
    letters = members or "abcde"[:control_plane_nodes]
    zone_of = {letter: region + zones[index % len(zones)] for index, letter in enumerate(letters)}
    common = kops_tags(name, kops)
    volumes = [
        {
            "zone": zone_of[letter],
            "size": 1,  # the file system of kops's 20 GiB has three times as many blocks to write
            "type": "gp3",
            **(volume or {}),
            "tags": {
                **common,
                "Name": f"{letter}.etcd-{etcd_cluster}.{name}",
                f"{ETCD_TAG}{etcd_cluster}": f"{letter}/{','.join(letters)}",
            },
        }
        for etcd_cluster in etcd_clusters
        for letter in letters
    ]
    groups = [
        {
            "name": f"control-plane-{zone}-{letter}.masters.{name}",
            "zones": [zone],
            "max": 1,
            "root": {"volume_size": 64, "volume_type": "gp3"},
            "root_tagged": True,
            "has_second_disk": has_second_disk,
            "tags": {
                **common,
                "Name": f"control-plane-{zone}-{letter}.masters.{name}",
                "kops.k8s.io/instancegroup": f"control-plane-{zone}-{letter}",
            },
        }
        for letter, zone in zone_of.items()
    ]
    return volumes, groups


def kops_fleets() -> list[dict[str, Any]]:
    """80 clusters from kops's own tests, in the emulated Region."""
    return _kops_fleets(EmulatedAws.region)


@cache
def _kops_fleets(region: str) -> list[dict[str, Any]]:
    text = FLEETS.read_text().replace("us-test-1", region).replace("us-west-2", region)
    return json.loads(text)["fleets"]


def make_kops_fleet(aws: EmulatedAws, fleet: dict[str, Any]) -> Cluster:
    """Creates one of the clusters in `kops_fleets()`."""
    options = {"kops": fleet["versions"][0].replace("master", KOPS)}
    return _create(aws, fleet["cluster"], fleet["volumes"], fleet["groups"], options)


def _create(
    aws: EmulatedAws, name: str, volumes: list[dict[str, Any]], groups: list[dict[str, Any]], options: dict[str, Any]
) -> Cluster:
    for volume in volumes:
        id = _create_volume(aws, volume)
        [(key, value)] = [tag for tag in volume["tags"].items() if tag[0].startswith(ETCD_TAG)]
        member, _, members = value.partition("/")
        aws.ec2.volumes[id].image = str(sound_image(key.removeprefix(ETCD_TAG), members.split(","), member))
    aws.advance(seconds=aws.volume_creating_seconds)
    for group in groups:
        _create_group(aws, group)
    cluster = _watch(aws, name, volumes, options.get("kops", KOPS))
    for node in running_nodes(aws, name):
        look_for_volumes(aws, cluster, node)
    unattached = [id for id, volume in aws.ec2.volumes.items() if volume_state(volume) != "in-use"]
    assert not unattached, f"{name}: no control-plane node took {unattached}"
    return Cluster(aws, name, volumes, options)


def _watch(aws: EmulatedAws, name: str, volumes: list[dict[str, Any]], kops: str) -> WatchedCluster:
    """From now on, the cluster's control-plane nodes look for these volumes."""
    etcd_clusters = {
        key.removeprefix(ETCD_TAG) for volume in volumes for key in volume["tags"] if key.startswith(ETCD_TAG)
    }
    aws.watched_clusters[name] = cluster = WatchedCluster(name, sorted(etcd_clusters), kops)
    return cluster


def _create_volume(aws: EmulatedAws, volume: dict[str, Any]) -> str:
    """Creates a blank volume and returns its id."""
    optional = {
        "Iops": volume.get("iops"),
        "Throughput": volume.get("throughput"),
        "KmsKeyId": volume.get("kms_key_id"),
    }
    created = aws.boto("ec2").create_volume(
        AvailabilityZone=volume["zone"],
        Size=volume["size"],
        VolumeType=volume["type"],
        Encrypted=volume.get("encrypted", False),
        TagSpecifications=[{"ResourceType": "volume", "Tags": tag_list(volume["tags"])}],
        **{key: value for key, value in optional.items() if value and not (key == "Iops" and volume["type"] == "gp2")},
    )
    return created["VolumeId"]


def _create_group(aws: EmulatedAws, group: dict[str, Any]) -> None:
    """Creates an autoscaling group and its launch template."""
    root = {
        "VolumeSize": group["root"]["volume_size"],
        "VolumeType": group["root"]["volume_type"],
        "DeleteOnTermination": True,
    }
    data: dict[str, Any] = {
        "ImageId": "ami-12345678",
        "InstanceType": "m5.large",
        "BlockDeviceMappings": [{"DeviceName": "/dev/xvda", "Ebs": root}],
    }
    if group.get("has_second_disk"):
        data["BlockDeviceMappings"].append({"DeviceName": "/dev/xvdd", "Ebs": root})
    if group["root_tagged"]:
        data["TagSpecifications"] = [{"ResourceType": "volume", "Tags": tag_list(group["tags"])}]
    aws.boto("ec2").create_launch_template(LaunchTemplateName=group["name"], LaunchTemplateData=data)
    aws.boto("autoscaling").create_auto_scaling_group(
        AutoScalingGroupName=group["name"],
        LaunchTemplate={"LaunchTemplateName": group["name"], "Version": "$Latest"},
        MinSize=group["max"],
        MaxSize=group["max"],
        DesiredCapacity=group["max"],
        AvailabilityZones=group["zones"],
        Tags=[{**tag, "PropagateAtLaunch": True} for tag in tag_list(group["tags"])],
    )
