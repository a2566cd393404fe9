"""The things that happen by themselves: volumes become available, instances are terminated, autoscaling groups replace
them, and control-plane nodes attach their etcd volumes.

Control-plane nodes look for volumes like etcd-manager (`pkg/volumes/boot.go`, `pkg/volumes/aws/volumes.go`), or like
protokube in kops before 1.12 (`protokube/pkg/protokube/aws_volume.go`). Both look once a minute for volumes in their
own zone by their tags, but not by `Name`. The tags depend on the version of kops. etcd-manager stops when it has a
volume of each etcd cluster. protokube never stops, so it also attaches a new volume if somebody removes the tags of the
old one.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from moto.ec2.models.instances import InstanceState
from moto.ec2.utils import convert_tag_spec

from harness.images import with_new_member_id

from .ec2 import volume_state

if TYPE_CHECKING:
    from .aws import EmulatedAws

ETCD_TAG = "k8s.io/etcd/"
_ROLES = ("k8s.io/role/master", "k8s.io/role/control-plane")


@dataclass
class WatchedCluster:
    """A cluster whose control-plane nodes look for volumes, as in this version of kops."""

    name: str
    etcd_clusters: list[str]
    kops: str

    @property
    def has_protokube(self) -> bool:
        return _minor(self.kops) < 12

    def finds(self, tags: dict[str, str]) -> Iterator[tuple[str, str]]:
        """The etcd clusters and members for which control-plane nodes would attach a volume with these tags."""
        owner, role = f"kubernetes.io/cluster/{self.name}", "master" if _minor(self.kops) < 26 else "control-plane"
        if self.has_protokube:
            is_found = tags.get("KubernetesCluster") == self.name and "k8s.io/role/master" in tags
        else:
            is_found = tags.get(owner) == "owned" and tags.get(f"k8s.io/role/{role}") == "1"
        if is_found:
            for key, value in tags.items():
                if key.startswith(ETCD_TAG):
                    yield key.removeprefix(ETCD_TAG), value.partition("/")[0]


def _minor(kops: str) -> int:
    return int(kops.split(".")[1])


def kops_tags(cluster: str, kops: str) -> dict[str, str]:
    """The tags by which control-plane nodes and kops find a cluster's resources, as this version of kops
    writes them.
    """
    tags = {"KubernetesCluster": cluster, "k8s.io/role/master": "1"}
    if _minor(kops) >= 9:
        tags[f"kubernetes.io/cluster/{cluster}"] = "owned"
    if _minor(kops) >= 26:
        tags["k8s.io/role/control-plane"] = "1"
    return tags


# Volumes


def begin_creating(aws: "EmulatedAws", volume: Any) -> None:
    """The volume gets the final state that the test has set in `next_volumes`."""
    volume.state = "creating"
    outcome = aws.next_volumes.pop(0) if aws.next_volumes else "available"

    def end() -> None:
        if outcome == "vanished":
            aws.ec2.volumes.pop(volume.id, None)
            aws.ec2.tags.pop(volume.id, None)
        else:
            volume.state = outcome

    aws.clock.after(aws.volume_creating_seconds, end)


def found_by_nodes(aws: "EmulatedAws", volume_id: str) -> list[tuple[str, str]]:
    """The clusters and members (`main/a`) for which control-plane nodes would attach this volume now."""
    tags = aws.ec2.tags.get(volume_id, {})
    return [
        (cluster.name, f"{etcd_cluster}/{member}")
        for cluster in aws.watched_clusters.values()
        for etcd_cluster, member in cluster.finds(tags)
    ]


def findable(aws: "EmulatedAws") -> dict[tuple[str, str], list[str]]:
    """The etcd volumes that control-plane nodes find now, by cluster and member."""
    found = defaultdict(list)
    for id in aws.ec2.volumes:
        for member in found_by_nodes(aws, id):
            found[member].append(id)
    return dict(found)


# Instances and autoscaling groups


def begin_terminating(aws: "EmulatedAws", instance: Any) -> None:
    """The instance shuts down. Its volumes stay attached until it is terminated.

    If one of these processes is suspended, the autoscaling group keeps the instance, and launches no other.
    """
    if instance.state in ("shutting-down", "terminated"):
        return
    instance._state = InstanceState("shutting-down", 32)
    for device in instance.block_device_mapping.values():
        aws.ec2.volumes[device.volume_id].live_until = aws.now

    def end() -> None:
        instance.terminate()
        for group in aws.autoscaling.autoscaling_groups.values():
            if {"HealthCheck", "ReplaceUnhealthy", "Terminate"} & {*group._suspended_processes}:
                continue
            group.instance_states = [member for member in group.instance_states if member.instance is not instance]

    aws.clock.after(aws.terminating_seconds, end)


def replace_instances(aws: "EmulatedAws") -> None:
    """Autoscaling groups launch missing instances. If a zone has no capacity, they try again later."""
    for group in aws.autoscaling.autoscaling_groups.values():
        lacks = len(group.instance_states) < (group.desired_capacity or 0)
        may_launch = "Launch" not in group._suspended_processes
        if lacks and may_launch and not getattr(group, "is_launching", False):
            group.is_launching = True
            aws.clock.after(aws.launching_seconds, lambda group=group: _launch(aws, group))


def _launch(aws: "EmulatedAws", group: Any) -> None:
    group.is_launching = False
    if group.name in aws.autoscaling.autoscaling_groups and not aws.zones_without_capacity & {
        *group.availability_zones
    }:
        group.set_desired_capacity(group.desired_capacity)


def complete_launches(aws: "EmulatedAws") -> None:
    """Corrects new instances: moto creates a second root volume, and ignores the tags in the launch template."""
    for group in aws.autoscaling.autoscaling_groups.values():
        for instance in [member.instance for member in group.instance_states]:
            if getattr(instance, "is_complete", False):
                continue
            instance.is_complete = True
            if "/dev/sda1" in instance.block_device_mapping and len(instance.block_device_mapping) > 1:
                extra = instance.block_device_mapping["/dev/sda1"].volume_id
                aws.ec2.detach_volume(extra, instance.id, "/dev/sda1")
                aws.ec2.delete_volume(extra)
            data = group.ec2_launch_template.latest_version().data if group.ec2_launch_template else {}
            tags = convert_tag_spec(data.get("TagSpecifications", [])).get("volume", {})
            for device in instance.block_device_mapping.values():
                aws.ec2.tags[device.volume_id].update(tags)
            if root := instance.block_device_mapping.get("/dev/xvda"):
                cluster = tags.get("KubernetesCluster")
                instance.cannot_boot = cluster in aws.cannot_boot
                aws.ec2.volumes[root.volume_id].keys = None if instance.cannot_boot else aws.keys[cluster]


# Control-plane nodes


def running_nodes(aws: "EmulatedAws", cluster: str) -> list[Any]:
    """The running instances of the cluster's autoscaling groups for control-plane nodes, oldest first."""
    return [
        member.instance
        for group in aws.autoscaling.autoscaling_groups.values()
        if _is_for_control_plane({tag["Key"]: tag["Value"] for tag in group.tags}, cluster)
        for member in group.instance_states
        if member.instance.state == "running"
    ]


def _is_for_control_plane(tags: dict[str, str], cluster: str) -> bool:
    return tags.get("KubernetesCluster") == cluster and any(role in tags for role in _ROLES)


def let_nodes_look(aws: "EmulatedAws") -> None:
    """If a control-plane node has no volume for an etcd cluster, the nodes look for volumes again and again."""

    def look() -> None:
        aws.nodes_look_soon = False
        for cluster in aws.watched_clusters.values():
            for node in running_nodes(aws, cluster.name):
                look_for_volumes(aws, cluster, node)

    if not aws.nodes_look_soon and any(
        _lacking(aws, cluster, node)
        for cluster in aws.watched_clusters.values()
        for node in running_nodes(aws, cluster.name)
    ):
        aws.nodes_look_soon = True
        aws.clock.after(aws.nodes_look_seconds, look)


def _lacking(aws: "EmulatedAws", cluster: WatchedCluster, node: Any) -> list[str]:
    """The etcd clusters for which the control-plane node has no volume."""
    if getattr(node, "cannot_boot", False):
        return []
    if cluster.has_protokube:
        attached = [device.volume_id for device in node.block_device_mapping.values()]
        has = {etcd_cluster for id in attached for etcd_cluster, _ in cluster.finds(aws.ec2.tags.get(id, {}))}
    else:
        has = getattr(node, "etcd_clusters", set())
    return [name for name in cluster.etcd_clusters if name not in has]


def look_for_volumes(aws: "EmulatedAws", cluster: WatchedCluster, node: Any) -> None:
    """Attaches an available volume for each etcd cluster for which the control-plane node has none."""
    for etcd_cluster in _lacking(aws, cluster, node):
        for volume in aws.ec2.volumes.values():
            is_wanted = etcd_cluster in dict(cluster.finds(aws.ec2.tags.get(volume.id, {}))) and aws.is_accepted(volume)
            if is_wanted and volume.availability_zone == node.availability_zone and volume_state(volume) == "available":
                devices = (f"/dev/xvd{letter}" for letter in "uvwxyzabcdefgh")
                device = next(device for device in devices if device not in node.block_device_mapping)
                aws.ec2.attach_volume(volume.id, node.id, device)
                node.etcd_clusters = {*getattr(node, "etcd_clusters", set()), etcd_cluster}
                if action := aws.after_attaching.get(cluster.name):
                    action(etcd_cluster, volume.id)
                fill_blank_members(aws, cluster.name, etcd_cluster)
                break


def fill_blank_members(aws: "EmulatedAws", cluster: str, etcd_cluster: str) -> None:
    """etcd copies its data to blank volumes while a quorum has data. The images of all members are side by side."""
    found = {
        member: aws.ec2.volumes[id] for (name, member), ids in findable(aws).items() for id in ids if name == cluster
    }
    attached = [(*member.split("/"), volume) for member, volume in found.items() if volume.attachment]
    volumes = {member: volume for other, member, volume in attached if other == etcd_cluster}
    images = [volume.image for volume in volumes.values() if volume.image]
    for member, volume in volumes.items():
        members = aws.ec2.tags[volume.id][ETCD_TAG + etcd_cluster].split(",")
        if not volume.image and len(images) > len(members) / 2 and f"{etcd_cluster}/{member}" not in aws.never_join:
            image = Path(images[0]).with_name(f"{member}.img")
            volume.image = str(image) if image.exists() else images[0]
            # etcd-manager removes the member, and adds it again. Only the ids of `main` are looked at.
            for other in volumes.values():
                if other.image and etcd_cluster == "main":
                    other.image = str(with_new_member_id(other.image, member))
