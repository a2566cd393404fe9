"""Tests `etcd-backup prune`. What it deletes and keeps is also tested in cli/src/commands/prune/tests.rs."""

import json

import pytest

from harness.command import CTRL_C, QUESTION, without_control_codes
from harness.emulated_aws.ec2 import tag_list
from harness.emulated_aws.permissions import Need
from harness.images import put_on, replaced_image
from harness.invariants import assert_runs_on, invoke_offered, volumes_of
from harness.restore_helpers import KEY, ask, calls_of, plan, resources, stopped_at, when_first
from harness.shell import blocks

NAME = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
POLICY = json.loads(*blocks("docs/guides/security.md", "Permissions for prune", "json"))


@pytest.fixture
def cluster(aws):
    """A cluster with one member, and three daily snapshots of each volume."""
    aws.settings |= {"HOURLY_RETAIN_COUNT": "0", "RETAIN_COUNT": "3"}
    cluster = aws.cluster(NAME, control_plane_nodes=1)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.invoke("converge", {})
    aws.advance(days=3)
    return cluster


def start(aws, *options, **more):
    return aws.command_in_background("prune", NAME, *options, environment={"KOPS_STATE_STORE": STORE}, **more)


def prune(aws, *options, code=0):
    done = start(aws, *options, "-o", "json").result()
    assert done.returncode == code, done
    return json.loads(done.stdout)


def refusal(aws, *options):
    before = resources(aws)
    error = prune(aws, "--yes", *options, code=1)
    assert resources(aws) == before
    return error["errorType"], error["errorMessage"]


def snapshots_of(aws, *volumes):
    return [snapshot.id for snapshot in aws.ec2.snapshots.values() if snapshot.volume_id in volumes]


def is_of_root(aws, id):
    return "kops.k8s.io/instancegroup" in aws.ec2.tags[id]


def roll(aws, cluster, days=15):
    """Replaces the control-plane node some days ago. Returns the snapshots of its root volume."""
    [node] = cluster.control_plane_nodes
    attached = {id for id, one in aws.ec2.volumes.items() if one.attachment and one.attachment.instance_id == node}
    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    aws.advance(days=days)
    orphans = snapshots_of(aws, *attached - {*cluster.volumes.values()})
    assert len(orphans) == 3
    return orphans


@pytest.mark.parametrize("has_stack", [True, False], ids=["stack", "no-stack"])
@pytest.mark.slow
def test_it_deletes_what_a_restore_has_left_and_nothing_else(aws, cluster, has_stack):
    """The person has only the permissions that the documentation asks for."""
    other = aws.cluster("other.mycompany.tld", control_plane_nodes=1, etcd_clusters=("main",))
    aws.advance(days=1)
    other.lose_volumes()
    old = cluster.volumes
    manual = [taken["id"] for taken in ask(aws, cluster, "backup")["backups"]]
    locked = snapshots_of(aws, old["main/a"])[0]
    aws.boto("ec2").lock_snapshot(SnapshotId=locked, LockMode="governance", LockDuration=90)
    aws.advance(minutes=5)
    restored = aws.plan_and_restore({"cluster": NAME})
    left = {id for id in aws.ec2.snapshots if other.name not in aws.ec2.tags[id].values()} - {locked, *manual}
    # The last snapshot of the old root volume has the keys for the snapshots that stay.
    keys = max((aws.ec2.snapshots[id] for id in left if is_of_root(aws, id)), key=lambda one: one.start_time).id
    left = left - {keys} | {*old.values()}
    aws.has_stack = has_stack
    permissions = aws.allow("etcd-backup", [POLICY])

    aws.advance(days=13)
    assert {item["reason"] for item in prune(aws, "--dry-run")["delete"]} == {"orphaned"}
    aws.advance(days=2)
    before = resources(aws)
    assert prune(aws, "--older-than", "19d", "--yes")["delete"] == []
    planned = prune(aws, "--dry-run")
    assert {item["id"] for item in planned["delete"]} == left and "no longer roll back" in planned["text"]
    assert {"id": locked, "reason": "locked"} in planned["keep"] and {"id": keys, "reason": "keys"} in planned["keep"]
    # Without a terminal, nobody can be asked.
    offered = prune(aws)["text"]
    assert resources(aws) == before

    assert {*invoke_offered(aws, offered)["deleted"]} == left == before.keys() - resources(aws).keys()
    assert prune(aws, "--yes")["delete"] == []
    # If the alias is missing, the command tries the function itself.
    assert all("lambda:InvokeFunction" in str(denial) and not has_stack for denial in permissions.denied)
    assert "Warning" not in start(aws, "--dry-run").result().stderr
    deletions = calls_of(aws, "DeleteSnapshot") + calls_of(aws, "DeleteVolume")
    assert all(call.access_key_id.startswith("AKIAETCDBACK") for call in deletions), "no function deletes"
    assert_runs_on(aws, cluster, volumes_of(restored))
    if has_stack:
        error = json.loads(aws.command("restore", NAME, "--backup", restored["restore_id"], "-o", "json").stdout)
        assert error["errorType"] == "NoBackup" and "there are no snapshots of old volumes" in error["errorMessage"]


@pytest.mark.parametrize("encrypted", ["snapshots", "state store"])
def test_its_policy_only_uses_a_customers_key_through_ec2_and_s3(aws, encrypted):
    aws.settings |= {"HOURLY_RETAIN_COUNT": "0", "RETAIN_COUNT": "3"}
    volume = {"encrypted": True, "kms_key_id": KEY} if encrypted == "snapshots" else {}
    cluster = aws.cluster(NAME, control_plane_nodes=1, volume=volume)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    if encrypted == "state store":
        rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": KEY}}
        aws.boto("s3").put_bucket_encryption(
            Bucket="my-kops-state", ServerSideEncryptionConfiguration={"Rules": [rule]}
        )
    aws.invoke("converge", {})
    aws.advance(days=3)
    orphans = roll(aws, cluster)
    cluster.back_up_by_kops(STORE)
    permissions = aws.allow("etcd-backup", [POLICY])
    assert {*prune(aws, "--yes")["deleted"]} == {*orphans} and not permissions.denied
    assert "kms:Decrypt" in {action for _, action in permissions.used}
    assert not permissions.allows(Need("kms:Decrypt", KEY, {}))


def test_its_policy_cannot_begin_cancel_or_accept_anything(aws, cluster):
    stopped = stopped_at(aws, cluster, "creating_volumes")
    cluster.lose_volumes()
    aws.allow("etcd-backup", [POLICY])
    before = resources(aws)
    for line in (["restore", "--yes"], ["restore", "--yes", "--local"], ["cancel"]):
        run = aws.command(*line, NAME)
        assert run.returncode == 1 and "not authorized" in " ".join(run.stderr.split()), run
    assert resources(aws) == before and ask(aws, cluster, "status")["problem"] == stopped["problem"]

    ask(aws, cluster, "cancel")
    cluster.update_by_kops()
    cluster.delete_by_kops(STORE)
    run = aws.command("accept", NAME, "--yes")
    assert run.returncode == 1 and "not authorized" in " ".join(run.stderr.split()), run
    assert ask(aws, cluster, "accept")["outcome"] == "planned"


@pytest.mark.parametrize("gone", ["schedule", "policy"])
def test_it_deletes_the_orphans_that_the_audit_counts(aws, cluster, gone):
    if gone == "schedule":
        aws.plan_and_converge(settings={"HOURLY_RETAIN_COUNT": "3"})
        aws.advance(hours=5)
    else:
        aws.boto("dlm").delete_lifecycle_policy(PolicyId=next(iter(aws.policies)))
    aws.plan_and_converge()
    assert "prune" not in aws.invoke("audit", {})["text"] and prune(aws, "--yes")["delete"] == []
    aws.advance(days=15)
    cluster.back_up_by_kops(STORE)
    ask(aws, cluster, "check")
    audit = aws.invoke("audit", {})
    assert "etcd-backup prune" in audit["text"]
    assert len(prune(aws, "--yes")["deleted"]) == audit["orphaned_snapshots"]["count"] == 9
    assert aws.invoke("audit", {})["orphaned_snapshots"]["count"] == 0


def test_it_only_lists_the_snapshots_of_its_cluster(aws, cluster):
    own = len(aws.ec2.snapshots)
    aws.cluster("other.mycompany.tld")
    cluster.back_up_by_velero(snapshots=60, volumes=1)
    aws.advance(days=1)
    prune(aws)
    assert max(call.listed for call in calls_of(aws, "DescribeSnapshots")) == own


def test_it_asks_for_the_name_and_stops_if_anything_changes_meanwhile(aws, cluster):
    orphans = roll(aws, cluster)

    def answer(typed, meanwhile=lambda: None):
        command = start(aws, terminal=True, columns=80)
        command.wait_for(QUESTION)
        meanwhile()
        command.type(typed)
        return command.result().returncode, without_control_codes(command.stdout)

    def lock():
        aws.boto("ec2").lock_snapshot(SnapshotId=orphans[0], LockMode="governance", LockDuration=1)

    for typed, meanwhile, expected_code, expected in [
        ("yes\n", lambda: None, 1, "nothing was done"),
        (CTRL_C, lambda: None, 130, "Nothing was deleted"),
        (f"{NAME}\n", lock, 1, "has changed"),
        (f"{NAME}\n", lambda: cluster.lose_volumes("events/a"), 1, "has changed"),
    ]:
        code, shown = answer(typed, meanwhile)
        assert (code, expected in shown, calls_of(aws, "DeleteSnapshot")) == (expected_code, True, []), shown
    code, shown = answer(f"{NAME}\n")
    assert code == 0 and "Deleted 2 snapshots" in shown and "--yes" not in shown, shown
    assert aws.ec2.snapshots.keys() & orphans == {orphans[0]}


def test_it_goes_on_after_a_refusal_and_finishes_after_a_crash(aws, cluster):
    orphans = roll(aws, cluster) + roll(aws, cluster)
    with aws.server.lock:
        command = start(aws, "--yes")
        when_first(aws, "DeleteSnapshot", command.kill)
    assert command.result().returncode == -9

    aws.fail("ec2", "DeleteSnapshot", nth=2, code="InvalidSnapshot.InUse", status=400, message="An image uses it.")
    answer = prune(aws, "--yes", code=1)
    assert [failed["id"] for failed in answer["failed"]] == [orphans[2]] == [*aws.ec2.snapshots.keys() & orphans]
    assert orphans[2] in answer["text"] and "An image uses it." in answer["text"]
    assert prune(aws, "--yes")["deleted"] == [orphans[2]]


def test_it_deletes_what_was_locked_when_the_retention_was_lowered(aws, cluster):
    volume = cluster.volumes["main/a"]
    locked = snapshots_of(aws, volume)[0]
    aws.boto("ec2").lock_snapshot(SnapshotId=locked, LockMode="governance", LockDuration=3)
    assert "prune" in aws.invoke("converge", {"action": "plan"}, settings={"RETAIN_COUNT": "2"})["text"]
    aws.settings["RETAIN_COUNT"] = "2"
    aws.plan_and_converge()
    aws.advance(days=2)
    assert {"id": locked, "reason": "locked"} in prune(aws, "--yes")["keep"]
    aws.advance(days=2)
    cluster.back_up_by_kops(STORE)
    assert "etcd-backup prune" in aws.command("audit").stdout
    assert prune(aws, "--yes")["deleted"] == [locked] and len(snapshots_of(aws, volume)) == 2

    # The last snapshots of a policy that has stopped are old, too.
    next(iter(aws.policies.values())).state = "DISABLED"
    aws.advance(days=30)
    cluster.back_up()
    assert prune(aws, "--yes")["deleted"] == []


def test_it_deletes_nothing_of_a_cluster_that_is_lost_or_emptied(aws, cluster):
    roll(aws, cluster)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(days=1)
    assert refusal(aws)[0] == "BackupDoubtful"
    cluster.lose_volumes()
    aws.advance(days=15)
    assert "all volumes of main are lost" in refusal(aws)[1]
    assert "--deleted is only for" in refusal(aws, "--deleted")[1]


@pytest.mark.parametrize("stage", ["creating_volumes", "starting_etcd"])
def test_it_deletes_nothing_while_a_restore_is_unfinished(aws, cluster, stage):
    roll(aws, cluster)
    stopped_at(aws, cluster, stage)
    assert "a restore is unfinished" in refusal(aws)[1]
    # As if the restore ran on another computer.
    aws.has_stack = False
    assert ("hasn't used or deleted it" if stage == "creating_volumes" else "is down") in refusal(aws)[1]


def test_it_deletes_nothing_without_a_backup_since_the_restore(aws, cluster):
    assert aws.plan_and_restore({"cluster": NAME}, settings={"STATE_STORE": ""})["stage"] == "done"
    # kops has backed up the restored etcd, but not here.
    kind, message = refusal(aws, "--older-than", "0s", "--state", f"{STORE}/elsewhere")
    assert kind == "NoBackup"
    invoke_offered(aws, message)
    assert prune(aws, "--yes", "--older-than", "0s", "--state", f"{STORE}/elsewhere")["deleted"]


def test_the_last_backup_from_before_a_loss_that_nobody_has_noticed_stays(aws, cluster):
    volume = cluster.volumes["main/a"]
    good = snapshots_of(aws, volume)[-1]
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(days=1)
    empty = snapshots_of(aws, volume)[-1]
    aws.plan_and_restore({"cluster": NAME, "backup": empty})
    aws.advance(days=15)
    assert {"id": good, "reason": "other_cluster"} in prune(aws, "--yes")["keep"]
    assert snapshots_of(aws, volume) == [good]
    assert prune(aws, "--yes")["delete"] == []
    assert plan(aws, cluster, backup=good)["backup"]["id"] == good


def test_the_last_backups_of_a_deleted_cluster_need_the_option(aws, cluster):
    cluster.delete_by_kops(STORE)
    aws.advance(days=15)
    permissions = aws.allow("etcd-backup", [POLICY])
    planned = invoke_offered(aws, refusal(aws)[1])
    assert "these are its last backups" in planned["text"] and len(aws.ec2.snapshots) == 9
    assert "--yes" not in planned["text"]
    assert len(prune(aws, "--deleted", "--yes")["deleted"]) == 9
    assert not aws.ec2.snapshots and not permissions.denied


@pytest.mark.parametrize("key", ["kubernetes.io/created-for/pv/name", "CSIVolumeName"])
def test_it_keeps_the_snapshots_of_a_pods_disk_that_has_the_tags_of_its_node(aws, cluster, key):
    ec2 = aws.boto("ec2")
    disk = ec2.create_volume(AvailabilityZone=f"{aws.region}a", Size=8)["VolumeId"]
    tags = {key: "pvc-1", "KubernetesCluster": NAME, "k8s.io/role/master": "1"}
    ec2.create_tags(Resources=[disk], Tags=tag_list(tags))
    aws.advance(days=1)
    [snapshot] = snapshots_of(aws, disk)
    cluster.delete_by_kops(STORE)
    ec2.delete_volume(VolumeId=disk)
    aws.advance(days=15)
    prune(aws, "--deleted", "--yes")
    assert [*aws.ec2.snapshots] == [snapshot]


def test_a_cluster_in_another_region_does_not_count_as_deleted(aws, cluster):
    cluster.write_spec(STORE, more={"subnets": [{"name": "a", "zone": f"{aws.region}a"}]})
    _, message = refusal(aws, "--region", "eu-west-1")
    assert "--deleted" not in message and invoke_offered(aws, message)["keep"]


def test_an_age_needs_a_unit_and_is_not_negative(aws):
    for age in ("14", "-1d", "1d ago", "1mo"):
        assert aws.command("prune", NAME, f"--older-than={age}").returncode == 2


def test_m_is_neither_minutes_nor_months(aws, cluster):
    for age in ("3m", "3 m", "3M", "0m", "1d3m"):
        refused = aws.command("prune", NAME, f"--older-than={age}", "--yes")
        assert refused.returncode == 2 and "12h, 30d or 4w" in refused.stderr, refused
    for age in ("12h", "30d", "4w", "1h30m", "90min"):
        assert prune(aws, f"--older-than={age}", "--dry-run")["delete"] == []
