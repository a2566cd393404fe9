"""Tests clusters of kops before 1.12, whose snapshots can only be copied."""

import json
import re
import shutil

import pytest

from harness.cases import cases
from harness.images import protokube_image, put_on, sound_image
from harness.invariants import assert_runs_on, invoke_offered
from harness.restore_helpers import apply, ask, calls_of, changes, deny, plan, refusal, stopped_at, when_first
from harness.shell import blocks
from harness.stack import STORE, Stack
from harness.terraform import create_unmanaged_policy

ADD_TIME = "Then add --at with a time before that to the command below."


def with_protokube(aws, **options):
    """kops 1.8 only writes the four tags."""
    cluster = aws.cluster(kops="1.8", **options)
    put_on(aws, cluster, dict.fromkeys(cluster.volumes, protokube_image()))
    return cluster


@pytest.fixture
def cluster(aws):
    cluster = with_protokube(aws)
    cluster.back_up()
    aws.advance(hours=1)
    return cluster


def in_store(aws, cluster, *files):
    """The state store has the cluster's private keys, and these files."""
    aws.settings["STATE_STORE"] = STORE
    s3, bucket = aws.boto("s3"), STORE.removeprefix("s3://")
    if not s3.list_buckets()["Buckets"]:
        s3.create_bucket(Bucket=bucket, CreateBucketConfiguration={"LocationConstraint": aws.region})
    for file in ("pki/private/ca/keyset.yaml", *files):
        s3.put_object(**cluster.file_in(STORE, file), Body=b"x")


def refused(aws, cluster, **fields):
    """The message for an event, which must change nothing."""
    earlier = len(aws.calls)
    error = refusal(aws.invoke, "restore", {"cluster": cluster.name, **fields})
    assert error.type == "NoBackup" and " --copy " in error.message and not changes(aws, earlier), error.message
    return error.message


def findings_of(audit, cluster):
    return {f"{one['severity']} {one['kind']}" for one in audit["findings"] if one.get("cluster") == cluster.name}


def checked(aws, cluster):
    ask(aws, cluster, "check")
    return aws.invoke("audit", {})


def test_a_cluster_with_protokube_from_the_migration_to_its_restore(aws, restore_rules):
    restore_rules.copies_volumes = True
    cluster = with_protokube(aws)
    tags = {member: dict(aws.ec2.tags[id]) for member, id in cluster.volumes.items()}
    assert [len(own) for own in tags.values()] == [4] * 6
    create_unmanaged_policy(aws)
    aws.advance(days=14)
    stack = Stack(aws, STATE_STORE="none")
    subjects = stack.run(minutes=30)
    aws.plan_and_converge()
    subjects += stack.run(minutes=45)
    assert subjects and not [subject for subject in subjects if subject.startswith("CRITICAL")]
    assert findings_of(stack.audits[-1], cluster) == {"warning not_restorable"}
    assert f"protokube runs the etcd of {cluster.name}" in stack.text and " 14/14 " in stack.text
    assert stack.audits[-1]["clusters"][0]["restorable"] is None

    newest = {one.volume_id: one.id for one in aws.ec2.snapshots.values()}
    newest = {member: newest[id] for member, id in cluster.volumes.items()}
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {cluster.name}"]

    [event] = re.findall("--payload '(.*)'", blocks("README.md", "Restore a cluster")[0])
    answer = aws.invoke("restore", json.loads(event))
    assert answer["stage"] == "done" and "Replace the other nodes" in answer["text"]
    assert_runs_on(aws, cluster, cluster.volumes)
    assert {member: aws.ec2.volumes[id].snapshot_id for member, id in cluster.volumes.items()} == newest
    assert all(tags[member].items() <= aws.ec2.tags[id].items() for member, id in cluster.volumes.items())
    assert stack.run(minutes=30) == [f"WARNING: {cluster.name} is back, with unverified data"]
    assert findings_of(stack.audits[-1], cluster) == {"warning not_restorable"}
    assert "ended with unverified data" in aws.command("report").stdout


def test_only_the_event_without_a_choice_copies(aws, cluster):
    cluster.lose_volumes()
    for action in ("plan", "drill"):
        assert re.search(f"{ADD_TIME}\nIf this can't be solved, copy", refused(aws, cluster, action=action))
    assert ADD_TIME not in refused(aws, cluster, at=f"{aws.now:%FT%TZ}")
    assert ask(aws, cluster, "check")["restorable"] is False
    assert json.loads(aws.command("restore", cluster.name, "--yes", "-o", "json").stdout)["errorType"] == "NoBackup"
    assert not changes(aws)


def test_commands_that_offer_no_copy_do_not_mention_blank_volumes(aws, cluster):
    for run in (aws.command("get", cluster.name, "pods"), aws.command("prune", cluster.name, "--dry-run")):
        assert run.returncode == 1 and "protokube" in run.stderr and "--at" not in run.stderr


def test_the_event_only_plans_a_copy_if_a_volume_is_left(aws, cluster):
    cluster.lose_volumes("main/a", "main/b")
    answer = aws.invoke("restore", {"cluster": cluster.name, "zones": {"a": "eu-west-2a"}})
    assert (answer["stage"], answer["options"]) == ("planned", {"copy": True, "zones": {"a": "eu-west-2a"}})
    assert not changes(aws)


def test_the_event_only_plans_a_copy_while_newer_snapshots_are_pending(aws, cluster):
    aws.snapshot_pending_seconds = 3600
    ask(aws, cluster, "backup")
    cluster.lose_volumes()
    assert aws.invoke("restore", {"cluster": cluster.name})["stage"] == "planned"


def test_a_repeated_event_copies_once(aws, cluster):
    """The plan of the first event stands still while the second one begins the restore."""
    cluster.lose_volumes()
    aws.volume_creating_seconds = 120
    aws.fail("ebs", "ListSnapshotBlocks").hangs = True
    first = aws.invoke_in_background("restore", {"cluster": cluster.name})
    aws.wait(until=lambda: calls_of(aws, "ListSnapshotBlocks"))
    second = aws.invoke("restore", {"cluster": cluster.name})
    assert (second["stage"], second["restore_id"]) == ("done", first.result()["restore_id"])
    assert len(calls_of(aws, "CreateVolume")) == 6


@pytest.mark.parametrize("has_started", cases([True], [False]))
def test_after_blank_volumes_the_advice_brings_the_data_back(aws, cluster, tmp_path, has_started):
    before = aws.now
    cluster.lose_volumes()
    aws.advance(minutes=5)
    cluster.update_by_kops()
    aws.advance(minutes=5)
    if has_started:
        put_on(aws, cluster, dict.fromkeys(cluster.volumes, shutil.copy(protokube_image(), tmp_path / "empty.img")))
    cluster.back_up()
    refused(aws, cluster)
    assert "critical volume_missing" in findings_of(checked(aws, cluster), cluster)
    cluster.lose_volumes()
    _, found, below = refused(aws, cluster).partition(ADD_TIME)
    assert found
    planned = invoke_offered(aws, below.replace(" --copy ", f" --copy --at {before:%FT%TZ} "))
    assert apply(aws, planned)["stage"] == "done"
    assert [aws.ec2.volumes[id].image for id in cluster.volumes.values()] == [str(protokube_image())] * 6


@pytest.mark.parametrize(("member", "deleted"), [("main/b", 1), ("events/c", 1), ("main/b", 2)])
def test_snapshots_that_are_not_of_one_run_are_not_copied_unasked(aws, cluster, member, deleted):
    cluster.back_up()
    own = [one.id for one in aws.ec2.snapshots.values() if one.volume_id == cluster.volumes[member]]
    for id in own[-deleted:]:
        aws.boto("ec2").delete_snapshot(SnapshotId=id)
    cluster.lose_volumes()
    refused(aws, cluster)


@pytest.mark.slow
def test_discarded_snapshots_are_not_copied_unasked(aws, cluster):
    def cancel_copy(**fields):
        stopped_at(aws, cluster, "creating_volumes", copy=True, **fields)
        assert ask(aws, cluster, "cancel")["stage"] == "cancelled"

    def copy_and_lose(**fields):
        assert apply(aws, plan(aws, cluster, copy=True, **fields))["stage"] == "done"
        cluster.lose_volumes()

    before = f"{aws.now:%FT%TZ}"
    aws.advance(minutes=5)
    cluster.back_up()
    cancel_copy(at=before)
    refused(aws, cluster)
    copy_and_lose(at=before)
    refused(aws, cluster)
    cancel_copy()
    refused(aws, cluster)
    copy_and_lose()
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"


@pytest.mark.parametrize(
    "sign", ["blank", "denied", "spec", "invalid spec", "control file", "unlisted", "unread spec", "accepted"]
)
def test_a_cluster_that_may_have_etcd_manager_is_refused_and_critical(aws, cluster, sign):
    in_store(aws, cluster)
    match sign:
        case "blank":
            put_on(aws, cluster, {"main/b": None})
            cluster.back_up()
        case "denied":
            deny(aws, "ebs:*", f"*/{cluster.back_up()['main/b']}")
        case "spec":
            cluster.write_spec(STORE)
        case "invalid spec":
            in_store(aws, cluster, "cluster-completed.spec")
        case "control file":
            in_store(aws, cluster, "backups/etcd/events/control/etcd-cluster-created")
        case "unlisted":
            deny(aws, "s3:ListBucket")
        case "unread spec":
            cluster.write_spec(STORE)
            deny(aws, "s3:GetObject")
        case "accepted":
            put_on(aws, cluster, {f"main/{member}": sound_image("main", "abc", member) for member in "abc"})
            upgraded = cluster.back_up()
            assert apply(aws, plan(aws, cluster))["stage"] == "done"
            for id in upgraded.values():
                aws.boto("ec2").delete_snapshot(SnapshotId=id)
    assert "critical not_restorable" in findings_of(checked(aws, cluster), cluster)
    cluster.lose_volumes()
    refused(aws, cluster)


def test_an_old_snapshot_that_is_deleted_while_the_others_are_read_changes_nothing(aws, cluster):
    def expire_during_the_next_plan():
        oldest = next(one.id for one in aws.ec2.snapshots.values() if one.volume_id == cluster.volumes["main/a"])
        cluster.back_up()
        when_first(aws, "ListSnapshotBlocks", lambda: aws.ec2.delete_snapshot(oldest))

    expire_during_the_next_plan()
    assert "warning not_restorable" in findings_of(checked(aws, cluster), cluster)
    aws.advance(hours=1)
    expire_during_the_next_plan()
    cluster.lose_volumes()
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"


def test_an_account_with_both_kinds_of_cluster_keeps_its_findings(aws, cluster):
    newer = Stack(aws).add_cluster("new.mycompany.tld")
    aws.advance(hours=2)
    newer.back_up_by_kops(STORE)
    in_store(aws, cluster)
    aws.boto("s3").delete_object(**newer.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"))
    audit = checked(aws, cluster)
    assert findings_of(audit, cluster) == {"critical state_store_unsafe", "warning not_restorable"}
    assert findings_of(audit, newer) == {"critical state_store_unsafe"}
    assert "then don't write them. If all your clusters are that old" in audit["text"]
    assert "Upgrade the cluster to etcd-manager." in audit["text"]
    cluster.lose_volumes()
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"


def test_a_cluster_without_snapshots_is_not_taken_for_one_with_protokube(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.advance(days=1)
    assert "critical not_restorable" in findings_of(checked(aws, cluster), cluster)
