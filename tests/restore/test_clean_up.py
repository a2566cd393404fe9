"""The stack deletes the expired snapshots of root volumes that are gone, and can delete no backup of etcd."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.emulated_aws.permissions import Need, read_policies
from harness.images import put_on, replaced_image
from harness.restore_helpers import apply, calls_of, plan
from harness.stack import STORE, Stack, at_time, down, snapshots_of_dlm
from harness.template import policies

SNAPSHOT = "arn:aws:ec2:eu-west-2::snapshot/snap-0123456789abcdef0"
OF_DLM = {"KubernetesCluster": "k8s", "aws:dlm:lifecycle-policy-id": "p", "k8s.io/role/master": "1"}
OF_NODE = {"kops.k8s.io/instancegroup": "a", "Name": "a.masters.k8s"}
OF_ETCD = {"Name": "a.etcd-main.k8s", "k8s.io/etcd/main": "a/a"}
MUST_STAY = {
    "etcd": OF_DLM | OF_ETCD,
    "another etcd cluster": OF_DLM | {"Name": "a.etcd-own.k8s", "k8s.io/etcd/own": "a/a"},
    "another etcd cluster, with a node's other tags": OF_DLM | OF_NODE | {"Name": "a.etcd-own.k8s"},
    "without its etcd tag": OF_DLM | {"Name": "a.etcd-main.k8s"},
    "etcd with all of a node's tags": OF_DLM | OF_ETCD | OF_NODE,
    "a pod's disk": OF_DLM | OF_NODE | {"kubernetes.io/created-for/pvc/name": "data"},
    "a pod's disk, by the driver": OF_DLM | OF_NODE | {"CSIVolumeName": "pvc-1"},
    "a worker": {"aws:dlm:lifecycle-policy-id": "p", "k8s.io/role/node": "1"} | OF_NODE,
    "a root volume, by hand": {"k8s.io/role/master": "1"} | OF_NODE,
}


def may_delete(function, tags, **settings):
    context = {f"aws:resourcetag/{key}".lower(): [value] for key, value in tags.items()}
    return read_policies(policies(function, settings)).allows(Need("ec2:DeleteSnapshot", SNAPSHOT, context))


@pytest.mark.parametrize("function", ["converge", "audit", "restore"])
def test_iam_only_lets_restore_delete_snapshots_of_root_volumes(function):
    assert [kind for kind, tags in MUST_STAY.items() if may_delete(function, tags)] == []
    assert may_delete(function, OF_DLM | OF_NODE) == (function == "restore")
    assert not may_delete(function, OF_DLM | OF_NODE, DELETE_ROOT_SNAPSHOTS="false")


def test_restore_can_add_the_tag_of_a_root_volume_nowhere_and_needs_it_nowhere(aws):
    context = {"aws:requesttag/kops.k8s.io/instancegroup": ["a"], "aws:resourcetag/k8s.io/etcd/main": ["a/a"]}
    volume = "arn:aws:ec2:eu-west-2:123456789012:volume/vol-0123456789abcdef0"
    assert not read_policies(policies("restore", {})).allows(Need("ec2:CreateTags", volume, context))
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    aws.ec2.tags[cluster.volumes["main/a"]]["kops.k8s.io/instancegroup"] = "a"
    cluster.back_up()
    assert aws.command("backup", cluster.name).returncode == 0
    done = apply(aws, plan(aws, cluster))
    assert (done["stage"], done["warnings"]) == ("done", [])


def root_of(aws, node):
    return aws.ec2.get_instance(node).block_device_mapping["/dev/xvda"].volume_id


def snapshots_of(aws, volume):
    return [id for id, snapshot in aws.ec2.snapshots.items() if snapshot.volume_id == volume]


def after_rolling_update(aws, **settings):
    """The replaced node's root volume has two daily snapshots, which are past their retention."""
    stack = Stack(aws, RETAIN_COUNT="2", HOURLY_RETAIN_COUNT="0", **settings)
    cluster = stack.add_cluster()
    [node] = cluster.control_plane_nodes
    root = root_of(aws, node)
    stack.run(minutes=15)
    aws.advance(days=2)
    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    aws.advance(days=3)
    assert len(snapshots_of(aws, root)) == 2
    return stack, cluster, root


def test_expired_snapshots_of_a_replaced_root_volume_go_and_those_of_etcd_stay(aws):
    _, cluster, root = after_rolling_update(aws)
    lost = snapshots_of(aws, cluster.volumes["events/a"])
    cluster.lose_volumes("events/a")
    cluster.update_by_kops()
    aws.advance(days=3)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert snapshots_of(aws, root) == [] and {*lost} <= {*aws.ec2.snapshots}


def change_key(aws, cluster, why):
    s3, key = aws.boto("s3"), cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml")
    if why != "rotated key":
        s3.delete_object(**key)
        aws.invoke("restore", {"cluster": cluster.name, "action": "check"})
    if why != "missing key":
        s3.put_object(**key, Body=b"another key")
    if why == "accepted key":
        assert aws.command("accept", cluster.name, "--yes").returncode == 0


KEPT = ["locked", "lost", "emptied", "switched off", "not adopted", "rotated key", "missing key", "accepted key"]


@pytest.mark.parametrize("why", cases(KEPT[:2], KEPT[2:]))
def test_what_must_stay(aws, why):
    settings = {"DELETE_ROOT_SNAPSHOTS": "false"} if why == "switched off" else {}
    stack, cluster, root = after_rolling_update(aws, **settings)
    if why == "locked":
        for id in snapshots_of(aws, root):
            aws.boto("ec2").lock_snapshot(SnapshotId=id, LockMode="governance", LockDuration=5)
    elif why == "lost":
        cluster.lose_volumes()
    elif why == "emptied":
        put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    elif why.endswith("key"):
        change_key(aws, cluster, why)
    elif why == "not adopted":
        next(iter(aws.policies.values())).tags.clear()
        assert (
            "begin to delete its snapshots of control-plane root" in aws.invoke("converge", {"action": "plan"})["text"]
        )
    stack.run(minutes=30, only=("restore",))
    assert len(snapshots_of(aws, root)) == 2 and not calls_of(aws, "DeleteSnapshot")


@pytest.mark.slow
def test_a_cluster_that_is_parked_during_the_daily_run_is_cleaned_up_later(aws):
    stack, cluster, root = after_rolling_update(aws)
    cluster.scale_groups(0)
    stack.run(minutes=30, only=("restore",))
    assert len(snapshots_of(aws, root)) == 2
    cluster.scale_groups(1)
    stack.run(minutes=30, only=("restore",))
    assert snapshots_of(aws, root) == []


def test_prune_finds_the_snapshots_of_a_volume_that_is_no_longer_targeted(aws):
    cluster = Stack(aws, RETAIN_COUNT="2", HOURLY_RETAIN_COUNT="0").add_cluster()
    aws.advance(days=2)
    root = root_of(aws, cluster.control_plane_nodes[0])
    del aws.ec2.tags[root]["k8s.io/role/master"]
    aws.advance(days=3)
    planned = json.loads(aws.command("prune", cluster.name, "--dry-run", "-o", "json").stdout)
    # The newest one has the cluster's keys.
    assert [item["id"] for item in planned["delete"]] == snapshots_of(aws, root)[:1]


FIELDS = ("verdict", "daily_run", "check", "drill", "deleted_root_snapshots")


def what_has_happened(aws, snapshots_before):
    """The `FIELDS` of today, by the emulation's snapshots and calls. No audit runs for most of the day."""
    is_taken = any(one.start_time.date() == aws.now.date() for one in snapshots_of_dlm(aws, "Daily"))
    deleted = {call.parameters["SnapshotId"] for call in calls_of(aws, "DeleteSnapshot")} & snapshots_before
    drill = "passed" if calls_of(aws, "CreateVolume") else None
    return ["unproven", "taken" if is_taken else "not_due", "passed", drill, len(deleted)]


@pytest.mark.slow
def test_60_days_with_the_defaults(aws):
    """To be cheap, the schedules only run twice each morning."""
    stack = Stack(aws, WEEKLY_REPORT="true", DRILL_INTERVAL_DAYS="7")
    cluster, numbers, truth = stack.add_cluster(), {}, {}
    for day in range(60):
        at_time(aws, "07:40")
        cluster.back_up_by_kops(STORE)
        aws.calls.clear()
        before = {*aws.ec2.snapshots}
        stack.run(minutes=30)
        numbers[day] = len(aws.ec2.snapshots)
        truth[str(aws.now.date())] = what_has_happened(aws, before)
        if day % 7 == 2:
            aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
        if day == 3:
            aws.settings["RETAIN_COUNT"] = "15"
    assert all(numbers[day] == numbers[day + 7] for day in range(21, 53)), numbers
    assert len(snapshots_of_dlm(aws, "Daily")) == 2 * 15 and len(snapshots_of_dlm(aws, "Hourly")) == 2 * 24
    sent = [message["subject"].partition(" of the etcd")[0] for message in aws.messages]
    assert sent == ["Weekly report", "New parameters", *["Weekly report"] * 8]
    report = aws.messages[-1]["message"]
    assert "Daily runs: 7 of 7" in report and "Cleaned up: 31 snapshots of root volumes that had expired" in report, (
        report
    )
    assert aws.invoke("audit", SCHEDULED_EVENT)["text"].startswith("OK")
    days = aws.invoke("audit", {"action": "report", "from": min(truth)})["days"]
    assert not any(day["warnings"] or day["critical_findings"] for day in days)
    assert {day["day"]: [day[field] for field in FIELDS] for day in days} == truth


def test_a_snapshot_that_cannot_be_deleted_holds_up_no_other_and_is_reported(aws):
    stack, _, root = after_rolling_update(aws)
    aws.fail("ec2", "DeleteSnapshot", code="InvalidSnapshot.InUse", status=400)
    stack.run(minutes=15, only=("restore",))
    aws.invoke("audit", {"alert": "changes"})
    assert len(snapshots_of(aws, root)) == 1
    assert (
        "1 snapshot of root volumes that had expired\nNot cleaned up, because ec2:DeleteSnapshot"
        in aws.command("report").stdout
    )
    aws.settings["DELETE_ROOT_SNAPSHOTS"] = "false"
    stack.run(minutes=30)
    assert "Not cleaned up" not in aws.command("report").stdout


@pytest.mark.slow
@pytest.mark.parametrize("then", ["accept", "restore"])
def test_the_keys_of_a_cluster_that_was_deleted_and_created_again_stay(aws, then):
    stack = Stack(aws, RETAIN_COUNT="3", HOURLY_RETAIN_COUNT="0")
    cluster = stack.add_cluster()
    root = root_of(aws, cluster.control_plane_nodes[0])
    aws.advance(days=1)
    stack.run(minutes=15)
    [backup] = snapshots_of(aws, cluster.volumes["main/a"])
    stack.delete(cluster)
    stack.create(cluster)
    if then == "accept":
        aws.boto("ec2").lock_snapshot(SnapshotId=backup, LockMode="governance", LockDuration=90)
        aws.settings["STATE_STORE"] = "none"
        assert aws.command("backup", cluster.name).returncode == 0
        assert aws.command("accept", cluster.name, "--yes").returncode == 0
    else:
        assert apply(aws, plan(aws, cluster, backup=backup))["stage"] == "done"
    aws.advance(days=6)
    stack.run(minutes=15, only=("restore",))
    assert aws.command("prune", cluster.name, "--yes", "--state", STORE).returncode == 0
    assert len(snapshots_of(aws, root)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("file", ["secrets/encryptionconfig", "cluster-completed.spec"])
def test_it_is_held_while_the_encryption_config_is_unknown(aws, file):
    stack, cluster, root = after_rolling_update(aws)
    cluster.write_spec(STORE, more={"encryptionConfig": True})
    aws.boto("s3").delete_object(**cluster.file_in(STORE, "secrets/encryptionconfig"))
    down(aws, "s3", "ListObjectsV2", "AccessDenied", 403).parameters = {"Prefix": cluster.file_in(STORE, file)["Key"]}
    stack.run(minutes=15, only=("restore",))
    assert len(snapshots_of(aws, root)) == 2
