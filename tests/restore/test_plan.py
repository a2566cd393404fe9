"""Tests that a plan only promises what it has checked, and says what a restore will cost."""

import re
from datetime import timedelta

import pytest

from harness.emulated_aws.ec2 import tag_list
from harness.etcd import Member, encode, free_port
from harness.images import attached_volume, node, put_on, sound_image, volume_before_csi, volume_with, with_objects
from harness.invariants import invoke_offered, run_commands
from harness.programs import require
from harness.restore_helpers import KEY, ask, changes, deny, refusal, resources, small_cluster, work_on

BUCKET = "my-kops-state"
ZONE = {"AvailabilityZone": "eu-west-2a"}


def launch_node(aws, cluster):
    tags = tag_list({"KubernetesCluster": cluster.name, "k8s.io/role/node": "1"})
    specifications = [{"ResourceType": "instance", "Tags": tags}]
    started = aws.boto("ec2").run_instances(
        ImageId="ami-12345678", MinCount=1, MaxCount=1, Placement=ZONE, TagSpecifications=specifications
    )
    return started["Instances"][0]["InstanceId"]


def tags_of_claim(cluster, name):
    claim = {"kubernetes.io/created-for/pvc/namespace": "shop", "kubernetes.io/created-for/pvc/name": name}
    return {f"kubernetes.io/cluster/{cluster.name}": "owned", **claim}


def create_volume(aws, tags=()):
    id = aws.boto("ec2").create_volume(Size=8, **ZONE)["VolumeId"]
    aws.ec2.tags[id].update(tags)
    return id


def back_up_with(aws, cluster, directory, objects):
    put_on(aws, cluster, {"main/a": with_objects(sound_image("main", "a", "a"), directory, objects)})
    cluster.back_up()


# What AWS would refuse


@pytest.mark.parametrize(
    "action", ["ec2:CreateVolume", "ec2:CreateTags", "ec2:DeleteTags", "tags of etcd", "control policy"]
)
def test_a_plan_is_refused_if_the_organization_denies(aws, action):
    cluster = small_cluster(aws)
    before = resources(aws)
    assert ask(aws, cluster, "plan")["warnings"] == []
    if (
        action == "tags of etcd"
    ):  # A new volume only gets them when the control-plane nodes are gone, so no drill would find this.
        condition = {"ForAnyValue:StringLike": {"aws:TagKeys": "k8s.io/etcd/*"}}
        statements = [{"Effect": "Allow", "Action": "*", "Resource": "*"}]
        statements.append({"Effect": "Deny", "Action": "ec2:CreateTags", "Resource": "*", "Condition": condition})
        aws.allow("restore", [{"Statement": statements}])
        words = "perform: ec2:CreateTags"
    elif action == "control policy":
        words = "with an explicit deny in a service control policy"
        aws.fail("ec2", "CreateVolume", code="UnauthorizedOperation", status=403, message=words)
    else:
        words = deny(aws, action)
    error = refusal(ask, aws, cluster, "plan")
    assert error.type == "AwsError" and words in error.message
    assert "Encoded" not in error.message
    if action == "ec2:CreateVolume":
        assert ":volume/* with an explicit deny in an identity-based policy. (UnauthorizedOperation)" in error.message
    permission = {"tags of etcd": "ec2:CreateTags", "control policy": "ec2:CreateVolume"}.get(action, action)
    assert f"\nAllow {permission}," in error.message and "kms" not in error.message.lower()
    assert not changes(aws) and resources(aws) == before


@pytest.mark.parametrize("was_readable", [False, True])
def test_a_plan_says_that_the_key_of_the_volumes_may_not_be_used(aws, was_readable):
    cluster = small_cluster(aws, volume={"encrypted": True, "kms_key_id": KEY})
    aws.advance(minutes=20)
    aws.settings["STATE_STORE"] = cluster.write_control_files(BUCKET)
    if was_readable:  # What is remembered about the snapshot hides nothing.
        assert ask(aws, cluster, "plan")["warnings"] == []
    deny(aws, "kms:*", KEY)

    planned = ask(aws, cluster, "plan")

    warning = planned["warnings"][0]
    assert planned["backup"]["kind"] == "kops"
    assert all(words in warning for words in ("will fail", "can't be used", KEY, "KMS key not found", "KmsKeyArns"))
    assert work_on(aws, planned)["problem"]
    with_other_key = invoke_offered(aws, warning)
    assert "will fail" not in with_other_key["text"]
    assert work_on(aws, with_other_key)["stage"] == "done"


def test_archived_keys_and_control_files_are_named_and_archived_backups_do_no_harm(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    aws.settings["STATE_STORE"] = cluster.write_control_files(BUCKET)
    s3 = aws.boto("s3")

    def store(path, storage_class):
        s3.put_object(Bucket=BUCKET, Key=f"{cluster.name}/{path}", Body=b"{}", StorageClass=storage_class)

    store("backups/etcd/main/2025-01-01T00:00:00Z-000001/etcd.backup.gz", "GLACIER")
    for path, storage_class in {
        "pki/private/kubernetes-ca/keyset.yaml": "GLACIER",
        "backups/etcd/main/control/etcd-cluster-created": "GLACIER",
        "backups/etcd/events/control/etcd-cluster-spec": "DEEP_ARCHIVE",
    }.items():
        store(path, storage_class)
        error = refusal(ask, aws, cluster, "plan")
        assert error.type == "StateStoreUnsafe" and storage_class in error.message
        assert re.findall(r"restore-object --bucket my-kops-state --key (\S+)", error.message) == [
            f"{cluster.name}/{path}"
        ]
        store(path, "GLACIER_IR")  # It can be read at once.
    assert ask(aws, cluster, "plan")["warnings"] == []


# What a restore will cost


def test_the_age_is_that_of_the_data(aws):
    cluster = small_cluster(aws)
    assert "  Data " not in ask(aws, cluster, "plan")["text"]
    stopped_at = aws.now + timedelta(hours=1)
    aws.advance(days=4)
    aws.ec2.snapshots[cluster.back_up()["main/a"]].live_until = stopped_at
    aws.advance(minutes=5)
    text = ask(aws, cluster, "plan")["text"]
    assert re.search(rf"Data +{stopped_at:%F %T} UTC, 3 days ago", text) and "minutes ago" not in text


def test_volumes_of_pods_that_were_created_deleted_or_moved(aws, tmp_path):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    first, second = launch_node(aws, cluster), launch_node(aws, cluster)
    names = ["stays", "moves", "deleted", "old-stays", "old-moves", "old-deleted", "old-attached", "old-idle"]
    ids = {name: create_volume(aws, tags_of_claim(cluster, name) if "old" not in name else ()) for name in names}
    orphan = create_volume(aws, tags_of_claim(cluster, "orphan"))
    objects = node("first", is_control_plane=False, instance=first, in_tree=[ids["old-stays"], ids["old-moves"]])
    objects |= node("second", is_control_plane=False, instance=second)
    for name, id in ids.items():
        objects |= volume_before_csi(name, id) if "old" in name else attached_volume(name, id, "first")
    aws.advance(minutes=1)
    back_up_with(aws, cluster, tmp_path, objects)

    now_on = {"stays": first, "old-stays": first, "moves": second, "old-moves": second, "old-attached": second}
    for letter, (name, instance) in zip("abcde", now_on.items(), strict=True):
        aws.ec2.attach_volume(ids[name], instance, f"/dev/xvdb{letter}")
    for name in ("deleted", "old-deleted"):
        aws.boto("ec2").delete_volume(VolumeId=ids[name])
    created = create_volume(aws, tags_of_claim(cluster, "new"))
    of_a_node = create_volume(aws, {"KubernetesCluster": cluster.name})

    planned = ask(aws, cluster, "plan")
    assert re.findall(r"\d+ volumes? [\w ]+(?=, wh)", planned["text"]) == [
        "1 volume created since the backup",
        "2 volumes deleted or elsewhere",
        "3 volumes moved since the backup",
    ]
    assert "All other nodes keep running" in planned["text"]
    text = work_on(aws, planned)["text"]
    assert f"{created} of the claim shop/new" in text
    assert all(f"{ids[name]} of the PersistentVolume {name}" in text for name in ("deleted", "old-deleted"))
    assert not any(id in text for id in (orphan, of_a_node, ids["stays"], ids["old-stays"], ids["old-idle"]))
    assert re.findall("delete volumeattachment (.*)", run_commands(aws, text)) == ["moves"]
    assert {name for name in now_on if aws.ec2.volumes[ids[name]].attachment} == {"stays", "old-stays"}


def test_a_volume_in_another_region_is_not_said_to_be_deleted(aws, tmp_path):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    disk = create_volume(aws, tags_of_claim(cluster, "data"))
    image = with_objects(sound_image("main", "a", "a"), tmp_path, attached_volume("data", disk, "first"))
    put_on(aws, cluster, {"main/a": image})
    aws.settings["STATE_STORE"] = cluster.write_control_files(BUCKET, region="eu-west-1")
    aws.advance(minutes=10)
    aws.move_to("eu-west-1")
    cluster.create_by_kops(aws.settings["STATE_STORE"])
    aws.advance(minutes=5)

    planned = ask(aws, cluster, "plan")
    assert "1 volume deleted or elsewhere, whose pods can't start" in planned["text"]
    [step] = [step for step in work_on(aws, planned)["next_steps"] if disk in step]
    assert step.splitlines() == [
        "These volumes of pods were deleted, or are in another Region or account, so their pods can't start. Create "
        "them again from your own snapshots. Or, if no other cluster uses them, delete their claims:",
        f"  {disk} of the PersistentVolume data",
    ]


def test_no_step_names_a_volume_or_a_node_of_another_cluster(aws, tmp_path):
    """Somebody has copied a snapshot of production, and has tagged it for this cluster."""
    cluster, production = small_cluster(aws), small_cluster(aws, name="production.mycompany.tld")
    first, second = launch_node(aws, production), launch_node(aws, production)
    untagged, detached = create_volume(aws), create_volume(aws, tags_of_claim(production, "detached"))
    objects = node("first", is_control_plane=False, instance=first)
    objects |= attached_volume("untagged", untagged, "first") | attached_volume("detached", detached, "first")
    back_up_with(aws, cluster, tmp_path, objects)
    aws.ec2.attach_volume(untagged, second, "/dev/xvdba")
    done = aws.plan_and_restore({"cluster": cluster.name, "backup": [*aws.ec2.snapshots][-1]})
    assert done["stage"] == "done" and not re.search(f"{untagged}|{second}|volumeattachment", done["text"])


def test_nodes_that_the_backup_does_not_know_are_counted_unless_it_is_encrypted(aws, tmp_path):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    back_up_with(aws, cluster, tmp_path, node("gone", is_control_plane=False))
    launch_node(aws, cluster), launch_node(aws, cluster)
    text = ask(aws, cluster, "plan")["text"]
    assert "doesn't know 2 newer nodes" in text and "Karpenter" in text and "All other nodes" not in text

    encrypted = dict.fromkeys(["/registry/minions/a", "/registry/persistentvolumes/a"], b"k8s:enc:aescbc:v1:key1:")
    back_up_with(aws, cluster, tmp_path, encrypted)
    create_volume(aws, tags_of_claim(cluster, "a"))
    text = ask(aws, cluster, "plan")["text"]
    assert "nodes are encrypted" in text and "volumes are encrypted" in text
    assert not re.search("All other nodes|newer nodes|volume created", text)


@pytest.mark.slow
def test_records_fit_into_the_table_with_5000_nodes_and_10000_volumes(aws, tmp_path, monkeypatch):
    """All nodes were replaced, and all volumes have changed. Their names are as long as Kubernetes allows."""
    require("etcd")
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    objects = {"/registry/namespaces/kube-system": b"x"}
    for number in range(5000):
        objects |= node(f"n{number}", is_control_plane=False, instance=f"i-a{number:016}")
    for number in range(10_000):
        objects |= attached_volume(f"{number:0253}", f"vol-a{number:016}", f"n{number // 2}")
    etcd = Member("etcd-a", tmp_path / "source", free_port())
    puts = [{"request_put": {"key": encode(key), "value": encode(value)}} for key, value in objects.items()]
    for start in range(0, len(puts), 128):
        etcd.call("kv/txn", {"success": puts[start : start + 128]})
    etcd.stop()
    put_on(aws, cluster, {"main/a": volume_with(tmp_path / "source", tmp_path)})
    cluster.back_up()

    # moto would take minutes to create so many, so EC2 only shows them.
    tags = tag_list({"KubernetesCluster": cluster.name, "k8s.io/role/node": "1"})
    nodes = [{"InstanceId": f"i-b{number:016}", "State": {"Name": "running"}, "Tags": tags} for number in range(5000)]
    volume = {**ZONE, "Size": 8, "State": "in-use", "VolumeType": "gp3", "CreateTime": aws.now, "Tags": []}
    moved = [
        {**volume, "VolumeId": f"vol-a{n:016}", "Attachments": [{"InstanceId": f"i-b{n // 2:016}"}]}
        for n in range(9000)
    ]
    created = [
        {**volume, "VolumeId": f"vol-b{n:016}", "Tags": tag_list(tags_of_claim(cluster, f"{n:0253}"))}
        for n in range(60)
    ]
    more, shown = {"instances": nodes, "volumes": moved + created}, aws.shown
    monkeypatch.setattr(aws, "shown", lambda kind: shown(kind) + more[kind])

    planned = ask(aws, cluster, "plan")
    assert all(
        words in planned["text"]
        for words in ("5000 newer nodes", "60 volumes created", "1000 volumes deleted", "9000 volumes moved")
    )
    assert sum(call.service == "ec2" for call in aws.calls) < 150
    answer = work_on(aws, planned)
    assert answer["stage"] == "done" and "and 8900 more" in answer["text"]
    assert len(planned["text"]) < 2600 and len(answer["text"]) < 90_000

    # A record drops its oldest entries at 250 KB. Its latest one must fit beside the others while it grows.
    items = aws.boto("dynamodb").scan(TableName="restores")["Items"]
    assert max(len(item["record"]["S"]) for item in items if "record" in item) < 150_000


def test_a_plan_that_no_record_has_room_for_is_refused_before_anything_is_written(aws):
    cluster = small_cluster(aws, control_plane_nodes=5, etcd_clusters=("main", "events", "cilium", "leases"))
    for id in cluster.volumes.values():
        aws.ec2.tags[id].update({f"{number:0128}": 256 * "x" for number in range(40)})
    error = refusal(ask, aws, cluster, "plan")
    assert error.type == "PlanTooLarge" and "can't be recorded" in error.message
