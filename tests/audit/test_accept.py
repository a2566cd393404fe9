"""The stack remembers whose data a cluster has, and only a person or a restore changes that."""

import json
import re
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.command import QUESTION
from harness.copies import Backups, Data, emptied
from harness.images import database_in, put_on, replaced_image, sound_image, with_other_uid
from harness.invariants import invoke_offered, run_commands
from harness.lambda_runtime import ROOT
from harness.restore_helpers import ask, calls_of, plan, protect_node, refusal, resources, stopped_at, when_first
from harness.shell import blocks, run_bash
from harness.stack import STORE, Stack, metric

NAME = "k8s.mycompany.tld"
EMPTIED = f"CRITICAL: data may be lost for {NAME}"
RESOLVED = f"RESOLVED: data may be lost for {NAME}"
ACCEPTED = f"A change of {NAME} was accepted"
OFF = [{"Key": "etcd-backup", "Value": "off"}]


@pytest.fixture
def cluster(aws, stack):
    cluster = stack.add_cluster()
    assert stack.run(minutes=30) == []
    aws.advance(minutes=1)
    return cluster


def empty_etcd(aws, cluster, image=None):
    put_on(aws, cluster, {"main/a": image or replaced_image("main", "a", "a")})
    aws.boto("s3").put_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"), Body="{}")


def accept(aws, *options, code=0, name=NAME):
    done = aws.command("accept", name, *options, "-o", "json")
    assert done.returncode == code, done
    return json.loads(done.stdout)


def record(aws):
    key = {"cluster": {"S": f"{NAME}/accepted"}}
    return aws.boto("dynamodb").get_item(TableName="restores", Key=key, ConsistentRead=True).get("Item")


def consent(aws, cluster):
    return ask(aws, cluster, "accept")["next_event"]


def refused(aws, **options):
    before = record(aws), len(aws.messages)
    error = accept(aws, "--yes", code=1, **options)
    assert (record(aws), len(aws.messages)) == before
    return error["errorType"], error["errorMessage"]


def pages(aws):
    return sum(metric(aws, "NewFindingsCritical"))


def offered(text):
    return re.findall(r"^ *etcd-backup (restore|accept) ", text, re.MULTILINE)


def reads(aws):
    """How often a backup was read."""
    of_kops = [call for call in calls_of(aws, "GetObject") if call.parameters["Key"].endswith(".gz")]
    return len(of_kops) + sum("NextToken" not in call.parameters for call in calls_of(aws, "ListSnapshotBlocks"))


# Other data


def test_a_rebuilt_cluster_pages_once_and_is_ok_after_accept(aws):
    aws.advance(hours=1)
    stack = Stack(aws, DRILL_INTERVAL_DAYS="1")
    cluster = stack.add_cluster()
    stack.run(minutes=15)
    aws.advance(hours=23, minutes=30)
    old = cluster.back_up()["main/a"]
    stack.delete(cluster)
    stack.create(cluster)
    assert stack.run(minutes=45) == [EMPTIED]
    alert = aws.messages[-1]["message"]
    assert offered(alert)[:2] == ["restore", "accept"] and "explain on-purpose" in alert and "--yes" not in alert
    assert stack.text.startswith("CRITICAL: 1 of 1 cluster may have lost its data") and "can't be restored" not in alert
    assert "lock-snapshot" not in alert, "DLM can't delete the snapshots of a volume that is gone"

    before = record(aws), resources(aws)
    shown = accept(aws, "--dry-run")
    assert shown["outcome"] == accept(aws)["outcome"] == "planned" and "--yes" not in shown["text"]
    assert re.search(r"Before .* namespaces, .* pod.*\n +Now .* namespaces", shown["text"]), shown["text"]
    assert aws.command("accept", NAME, typed="yes\n").returncode == 1 and record(aws) == before[0]
    done = aws.command("accept", NAME, typed=f"{NAME}\n")
    assert done.returncode == 0 and "can be restored" in done.stdout and resources(aws) == before[1]
    assert aws.messages[-1]["subject"] == ACCEPTED and "etcd-backup-role" in aws.messages[-1]["message"]
    assert accept(aws, "--yes")["outcome"] == "unchanged"

    aws.calls.clear()
    assert stack.run(hours=2) == [] and stack.text.startswith("OK") and pages(aws) == 1
    assert calls_of(aws, "CreateVolume"), "there was no drill"
    assert invoke_offered(aws, shown["text"])["backup"]["id"] == old
    cluster.lose_volumes()
    restored = aws.restore({"cluster": NAME})
    assert (restored["stage"], restored["backup"]["kind"]) == ("done", "kops")


def test_after_a_rebuild_a_backup_and_accept_leave_no_finding(aws, stack, cluster):
    stack.delete(cluster)
    stack.create(cluster)
    assert aws.command("backup", NAME).returncode == 0
    aws.advance(minutes=1)
    assert accept(aws, "--yes")["outcome"] == "accepted"
    assert aws.invoke("audit", {"alert": False})["findings"] == []


@pytest.mark.parametrize("taken_by", ["DLM", "backup"])
def test_a_lock_is_only_advised_if_dlm_can_delete_the_snapshot(aws, stack, cluster, taken_by):
    aws.advance(hours=1)
    if taken_by == "backup":
        ask(aws, cluster, "backup")
        aws.advance(minutes=1)
    empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    text = aws.command("audit").stdout
    assert "may have lost its data" in text and ("lock-snapshot" in text) == (taken_by == "DLM"), text


def test_accept_says_which_backup_is_locked_and_which_it_would_restore(aws, stack, cluster):
    locked = cluster.back_up()["main/a"]
    assert ask(aws, cluster, "check")["restorable"]
    aws.boto("ec2").lock_snapshot(SnapshotId=locked, LockMode="governance", LockDuration=7)
    aws.advance(hours=2)
    last, at = cluster.back_up_by_kops(STORE), aws.now
    aws.advance(minutes=1)
    empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    text = accept(aws, "--dry-run")["text"]
    assert re.search(
        f"{locked} from .* is locked .* To restore the last backup .* from {at:%F %R} UTC:\n.*{last}", text
    )


@pytest.mark.parametrize("lost", [("main/a", "main/b"), ()], ids=["quorum", "all"])
def test_without_a_backup_of_the_earlier_cluster_only_what_works_is_offered(aws, stack, lost):
    cluster = stack.add_cluster(control_plane_nodes=3)
    stack.run(minutes=15)
    wipe(aws, stack, cluster)
    stack.create(cluster)
    assert stack.run(minutes=45) == [EMPTIED]
    assert offered(aws.messages[-1]["message"])[0] == "accept"

    cluster.lose_volumes(*lost)
    for text in (aws.invoke("audit", {"alert": False})["text"], refusal(plan, aws, cluster).message):
        assert {*offered(text)} == {"restore"} and invoke_offered(aws, text)["stage"] == "planned"


def test_an_emptied_etcd_stays_critical_until_its_data_is_back(aws, stack, cluster, tmp_path):
    empty_etcd(aws, cluster)
    assert stack.run(minutes=30) == [EMPTIED]
    aws.advance(days=9, hours=22)
    assert stack.run(hours=1) == [EMPTIED] and pages(aws) == 1, "only the daily list has it"
    for command in (
        ["download", NAME, str(tmp_path / "db")],
        ["prune", NAME, "-y"],
        ["restore", NAME, "--local", "-y"],
    ):
        assert json.loads(aws.command(*command, "--state", STORE, "-o", "json").stdout)["errorType"] == "BackupDoubtful"
    assert refusal(aws.invoke, "restore", {"cluster": NAME}).type == "BackupDoubtful"
    assert "another Kubernetes cluster" in plan(aws, cluster, copy=True)["text"]
    assert any(backup["doubtful"] for backup in ask(aws, cluster, "list")["backups"])

    # As with etcd-manager-ctl restore-backup.
    put_on(aws, cluster, {"main/a": sound_image("main", "a", "a")})
    assert stack.run(hours=2) == [RESOLVED]


def test_after_a_restore_the_snapshots_of_the_emptied_etcd_are_history(aws):
    aws.advance(hours=1)
    stack = Stack(aws, STATE_STORE="none")
    cluster = aws.cluster(control_plane_nodes=1)
    good = cluster.back_up()["main/a"]
    stack.run(minutes=15)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(days=4)
    assert stack.run(minutes=30) == [EMPTIED]
    at = f"{aws.now.isoformat()}Z"
    assert aws.plan_and_restore({"cluster": NAME, "backup": good})["stage"] == "done"
    aws.calls.clear()
    assert ask(aws, cluster, "check")["restorable"] and reads(aws) <= 3
    assert aws.invoke("audit", {})["findings"] == []
    assert not any(backup["doubtful"] for backup in ask(aws, cluster, "list")["backups"])
    copied, emptied = plan(aws, cluster, copy=True), plan(aws, cluster, at=at)
    assert copied["backup"]["id"] == good != emptied["backup"]["id"] and "another Kubernetes" not in copied["text"]
    for planned in (emptied, plan(aws, cluster, backup=emptied["backup"]["id"]), plan(aws, cluster, at=at, copy=True)):
        assert (
            "another Kubernetes cluster than the present one" in planned["text"] and "The file" not in planned["text"]
        )
    [warning] = plan(aws, cluster, backup=good)["warnings"]
    assert "already restored" in warning


def test_a_restored_etcd_that_is_emptied_in_place_is_a_loss(aws, stack, cluster, tmp_path):
    assert aws.plan_and_restore({"cluster": NAME})["stage"] == "done"
    assert stack.run(minutes=30) == []
    aws.advance(minutes=1)
    empty_etcd(aws, cluster, with_other_uid(aws.ec2.volumes[cluster.volumes["main/a"]].image, tmp_path, 1))
    assert stack.run(hours=2) == [EMPTIED] and offered(stack.text)[0] == "restore"


def test_after_a_restore_of_another_clusters_file_accept_comes_first(aws, stack, cluster, tmp_path):
    (tmp_path / "db").write_bytes(database_in(replaced_image("main", "a", "a")))
    done = json.loads(
        aws.command("restore", NAME, "--file", tmp_path / "db", "--state", STORE, "-y", "-o", "json").stdout
    )
    assert offered(done["next_steps"][-1]) == ["accept"] and "--local" not in done["next_steps"][-1]
    assert not aws.invoke("audit", {"alert": False})["text"].startswith("OK")
    assert stack.run(minutes=30)[-1] == EMPTIED and offered(stack.text) == ["accept", "restore"]
    # A warning would advise --local, with which the stack isn't told.
    for line in (done["next_steps"][-1].splitlines()[-1].split()[1:], ["accept", NAME, "--state", STORE]):
        shown = aws.command(*line)
        assert "Nothing has been accepted" in shown.stdout and "Warning" not in shown.stderr, shown
    accept(aws, "--yes")
    assert stack.run(minutes=45) == [] and stack.text.startswith("OK")
    assert "another Kubernetes cluster" not in aws.command("status", NAME, "--local", "-o", "json").stdout


def test_a_file_that_brings_the_accepted_cluster_back_is_resolved_with_its_first_backup(aws, stack, cluster, tmp_path):
    assert aws.command("download", NAME, tmp_path / "db", "--state", STORE).returncode == 0
    empty_etcd(aws, cluster)
    assert stack.run(minutes=30) == [EMPTIED]
    # The schedule sees the new volumes before etcd has a backup. kops backs up the old etcd once more meanwhile.
    when_first(aws, "CreateVolume", lambda: aws.clock.after(3, lambda: cluster.back_up_by_kops(STORE)))
    aws.first_backup_seconds = (150, 4)
    with aws.schedule():
        line = ("restore", NAME, "--file", tmp_path / "db", "--state", STORE)
        assert aws.command(*line, typed=f"{NAME}\n").returncode == 0
        aws.advance(minutes=2)
    assert aws.invoke("audit", {"alert": "changes"})["findings"] == []
    assert stack.run(minutes=30) == [RESOLVED]


def test_after_a_copy_of_the_emptied_etcd_the_restore_still_comes_first(aws, stack, cluster):
    empty_etcd(aws, cluster)
    cluster.back_up()
    assert not ask(aws, cluster, "check")["restorable"]
    assert aws.plan_and_restore({"cluster": NAME, "copy": True})["stage"] == "done"
    cluster.back_up()
    assert offered(ask(aws, cluster, "check")["text"])[:2] == ["restore", "accept"]


def test_an_encrypted_etcd_that_was_emptied_stays_doubtful_however_it_grows(aws, tmp_path):
    backups = Backups(aws, tmp_path, control_plane_nodes=1)
    encrypted = {"encrypted": b"/registry/"}
    backups.snapshot("a", Data(300, aws.now, config_maps=0, pods=1, **encrypted))
    plan(aws, backups.cluster)
    backups.snapshot("a", Data(9_000, aws.now, **encrypted))
    plan(aws, backups.cluster)
    backups.snapshot("a", emptied(aws.now, **encrypted))
    assert refusal(plan, aws, backups.cluster).type == "BackupDoubtful"
    aws.advance(days=9)
    grown = backups.snapshot("a", Data(99_000, aws.now, etcd="replaced-3", **encrypted))
    assert refusal(plan, aws, backups.cluster).type == "BackupDoubtful"
    accept(aws, "--yes")
    assert plan(aws, backups.cluster)["backup"]["id"] == grown


def test_without_a_stack_a_loss_that_was_seen_stays_until_accept(aws):
    aws.has_stack = False
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    for days in (1, 9):
        aws.advance(days=days)
        cluster.back_up()
        assert "another Kubernetes cluster" in aws.command("restore", NAME, "--dry-run", "--state", "none").stderr
    assert accept(aws, "--yes", "--state", "none")["outcome"] == "accepted"
    assert aws.command("restore", NAME, "--dry-run", "--state", "none").returncode == 0


# Consent


def test_data_that_is_emptied_again_before_the_answer_is_not_accepted(aws, stack, cluster, tmp_path):
    empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    asking = aws.command_in_background("accept", NAME, terminal=True)
    asking.wait_for(QUESTION)
    before = record(aws)
    aws.advance(minutes=1)
    empty_etcd(aws, cluster, with_other_uid(replaced_image("main", "a", "a"), tmp_path, 1))
    cluster.back_up_by_kops(STORE)
    asking.type(f"{NAME}\n")
    done = asking.result()
    assert done.returncode == 1 and "has changed again" in done.stdout and record(aws) == before


def test_a_second_loss_right_after_accept_pages_again(aws, stack, cluster, tmp_path):
    empty_etcd(aws, cluster)
    assert stack.run(minutes=30) == [EMPTIED]
    accept(aws, "--yes")
    aws.advance(minutes=1)
    empty_etcd(aws, cluster, with_other_uid(replaced_image("main", "a", "a"), tmp_path, 1))
    assert stack.run(minutes=45) == [EMPTIED] and pages(aws) == 2


def test_a_slow_check_does_not_undo_accept(aws, stack, cluster):
    empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    retries = aws.fail("dynamodb", "PutItem", count=2)
    slow = aws.invoke_in_background("restore", {"cluster": NAME, "action": "check"})
    aws.wait(until=lambda: retries.seen > 0)
    with aws.functions[calls_of(aws, "PutItem")[-1].access_key_id].suspended():
        retries.count = 0
        assert aws.invoke("restore", consent(aws, cluster))["outcome"] == "accepted"
    assert slow.result()["restorable"] is False
    assert ask(aws, cluster, "check")["restorable"]


def test_an_accept_that_a_later_one_overtakes_says_so(aws, stack, cluster, tmp_path):
    empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    agreed = consent(aws, cluster)
    retries = aws.fail("dynamodb", "PutItem", count=2)
    slow = aws.invoke_in_background("restore", agreed)
    aws.wait(until=lambda: retries.seen > 0)
    with aws.functions[calls_of(aws, "PutItem")[-1].access_key_id].suspended():
        retries.count = 0
        # `advance` would wait for the suspended function.
        with aws.server.lock:
            aws.clock.move_to(aws.now + timedelta(seconds=5))
        empty_etcd(aws, cluster, with_other_uid(replaced_image("main", "a", "a"), tmp_path, 1))
        cluster.back_up_by_kops(STORE)
        assert aws.invoke("restore", consent(aws, cluster))["outcome"] == "accepted"
    assert refusal(slow.result).type == "PlanOutdated"
    assert [message["subject"] for message in aws.messages] == [ACCEPTED]


@pytest.mark.parametrize(("service", "operation"), [("lambda", "Invoke"), ("dynamodb", "GetItem")])
def test_local_warns_if_the_stack_does_not_tell_its_accepted_cluster(aws, stack, cluster, service, operation):
    local_plan = ["restore", NAME, "--dry-run", "--local", "--state", STORE]
    assert "may go unseen" not in aws.command(*local_plan).stderr
    aws.fail(service, operation, code="AccessDeniedException", status=403, count=99)
    done = aws.command(*local_plan)
    assert done.returncode == 0 and "may go unseen" in done.stderr, done


def test_a_check_that_cannot_read_the_record_accepts_nothing(aws, stack, cluster):
    empty_etcd(aws, cluster)
    aws.advance(days=8)
    cluster.back_up_by_kops(STORE)

    def deny(call):
        if call.operation == "GetItem" and "/accepted" in str(call.parameters):
            aws.before_each_call.remove(deny)
            aws.fail("dynamodb", "GetItem", code="AccessDeniedException", status=400)

    aws.before_each_call.append(deny)
    assert [refusal(plan, aws, cluster).type for _ in range(2)] == ["AwsError", "BackupDoubtful"]


def test_the_example_event_only_shows_and_has_the_event_that_agrees(aws, stack, cluster):
    empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    before = record(aws)
    shown = aws.invoke("restore", json.loads((ROOT / "events/restore/accept.json").read_text()))
    assert shown["outcome"] == "planned" and record(aws) == before and not aws.messages
    assert json.loads(shown["text"].rpartition("etcd-backup-restore with ")[2]) == shown["next_event"]
    assert aws.invoke("restore", shown["next_event"])["outcome"] == "accepted"


def test_the_alias_only_shows(aws, stack, cluster):
    empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    event = {"cluster": NAME, "action": "accept"}
    shown = aws.invoke("restore:nondestructive", event | {"dry_run": True})
    for destructive in (event, shown["next_event"]):
        assert refusal(aws.invoke, "restore:nondestructive", destructive).type == "InvalidEvent"
    assert aws.invoke("restore", shown["next_event"])["outcome"] == "accepted"


def test_what_accept_refuses(aws, stack):
    cluster = stack.add_cluster(control_plane_nodes=3)
    stack.run(minutes=15)
    assert refused(aws, name="k8s.mycompany.tdl")[0] == "ClusterNotFound"
    assert accept(aws, "--yes")["outcome"] == "unchanged"

    aws.advance(minutes=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "abc", "a")})
    cluster.back_up()
    assert "different Kubernetes clusters" in refused(aws)[1]
    cluster.lose_volumes()
    assert "all volumes of main are lost" in refused(aws)[1]
    aws.advance(minutes=1)
    cluster.update_by_kops()
    kind, message = refused(aws)
    assert kind == "NoBackup" and "etcd-backup backup" in message


def test_accept_waits_for_a_restore(aws, stack, cluster):
    stopped_at(aws, cluster, "creating_volumes")
    assert refused(aws)[0] == "RestoreInProgress"

    aws.fail("ec2", "DeleteVolume", count=99, code="UnauthorizedOperation", status=403)
    assert ask(aws, cluster, "cancel")["stage"] == "cancelled"
    [left] = [id for id in aws.ec2.volumes if "etcd-backup/unused" in aws.ec2.tags[id]]
    kind, message = refused(aws)
    assert kind == "RestoreInProgress" and left in message
    run_commands(aws, invoke_offered(aws, message)["text"], "aws ec2 delete-volume")
    assert accept(aws, "--yes")["outcome"] == "unchanged"


# Deleted clusters


def wipe(aws, stack, cluster):
    stack.delete(cluster)
    for id in [*aws.ec2.snapshots]:
        aws.ec2.delete_snapshot(id)


def test_looking_at_a_wiped_cluster_does_not_end_its_incident_but_accept_does(aws, stack, cluster):
    keys = cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml")
    stack.add_cluster("other.mycompany.tld")
    wipe(aws, stack, cluster)
    # With a backup in the state store, the cluster is found, and the plan is refused because it was deleted.
    aws.boto("s3").put_object(**keys, Body=b"secret")
    backup = cluster.file_in(STORE, "backups/etcd/main/2026-11-01T00:00:00Z-000001/_etcd_backup.meta")
    for key in backup["Key"], backup["Key"].replace("_etcd_backup.meta", "etcd.backup.gz"):
        aws.boto("s3").put_object(**{**backup, "Key": key}, Body=b"{}")
    assert stack.run(minutes=30) == [f"CRITICAL: cluster was deleted for {NAME}"]
    assert offered(stack.text) == ["accept"] and "etcd-backup=off" in stack.text
    assert "was deleted" in aws.command("restore", NAME, "--dry-run").stderr
    assert stack.run(hours=1) == [] and stack.text.startswith("CRITICAL")

    aws.boto("s3").delete_object(**backup)
    assert [accept(aws, "--yes")["outcome"] for _ in range(2)] == ["accepted", "unchanged"]
    assert stack.run(hours=1) == [] and stack.text.startswith("OK: 1 cluster")


@pytest.mark.parametrize("has_blank_volumes", [False, True])
def test_after_an_accepted_deletion_the_backups_from_before_are_named(aws, stack, cluster, tmp_path, has_blank_volumes):
    last = cluster.back_up()["main/a"]
    stack.delete(cluster)
    accept(aws, "--yes")
    lines = [["download", NAME, tmp_path / "db", "--state", STORE]]
    if has_blank_volumes:
        aws.advance(days=7)
        cluster.create_by_kops(STORE)
        # With this file, as after step 2a of the runbook, no empty etcd starts.
        for name in ("main", "events"):
            created = cluster.file_in(STORE, f"backups/etcd/{name}/control/etcd-cluster-created")
            aws.boto("s3").put_object(**created, Body="{}")
        aws.advance(minutes=10)
        lines.append(["restore", NAME, "--dry-run"])
    for line in lines:
        error = json.loads(aws.command(*line, "-o", "json").stdout)
        assert error["errorType"] == "NoBackup" and "only has backups from before its deletion" in error["errorMessage"]
        assert last in invoke_offered(aws, error["errorMessage"])["text"]
        assert aws.command(*line, "--backup", last).returncode == 0


def test_only_the_accepted_deletion_was_on_purpose(aws, stack, cluster):
    cluster.back_up()
    stack.delete(cluster)
    accept(aws, "--yes")
    assert "deleted on purpose" in aws.invoke("audit", {"alert": False})["text"]
    stack.create(cluster)
    stack.run(minutes=30)
    stack.delete(cluster)
    aws.advance(days=5)
    assert "deleted over 4 days ago" in aws.invoke("audit", {"alert": False})["text"]


@pytest.mark.parametrize(("state_store", "boot_minutes"), [(STORE, 1), (STORE, 40), ("none", 1)])
def test_a_name_that_is_used_again_after_months_causes_no_alert(aws, stack, cluster, state_store, boot_minutes):
    aws.settings["STATE_STORE"] = state_store
    old = cluster.back_up()["main/a"]
    stack.delete(cluster)
    aws.advance(days=120)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert record(aws) is None and old in aws.ec2.snapshots

    aws.empty_etcd_seconds = boot_minutes * 60
    cluster.create_by_kops(STORE, etcd="3.5.21")
    aws.invoke("restore", SCHEDULED_EVENT)
    while not cluster.validate_by_kops(minutes=1):
        assert stack.run(minutes=15) == [] and not stack.text.startswith("OK")
    stack.working.append(cluster)
    assert stack.run(minutes=105) == [] and stack.text.startswith("OK"), stack.text
    cluster.lose_volumes()
    restored = aws.restore({"cluster": NAME})
    assert restored["stage"] == "done" and restored["backup"]["id"] != old


@pytest.mark.parametrize("evidence", ["control file", "seen as lost"])
def test_blank_volumes_of_a_cluster_that_was_lost_weeks_ago_are_no_new_cluster(aws, stack, evidence):
    cluster = stack.add_cluster()
    cluster.back_up()
    cluster.lose_volumes()
    aws.advance(days=20)
    stack.working.clear()
    if evidence == "seen as lost":
        aws.settings["STATE_STORE"] = "none"
        stack.run(minutes=15)
    cluster.update_by_kops()
    stack.run(minutes=30)
    assert "Blank volumes have replaced" in stack.text


@pytest.mark.parametrize(
    ("loss", "days_to_blank_volumes", "days_to_stack"),
    [("lost", 0, 8), ("lost", 6, 2), ("lost", 10, 0), ("deleted", 10, 0)],
)
@pytest.mark.slow
def test_a_loss_from_before_the_stack_stays_critical_when_an_empty_etcd_starts(
    aws, loss, days_to_blank_volumes, days_to_stack
):
    cluster, s3 = aws.cluster(NAME, control_plane_nodes=1), aws.boto("s3")
    cluster.write_control_files("my-kops-state")
    cluster.back_up()
    cluster.lose_volumes() if loss == "lost" else cluster.delete_by_kops(STORE)
    aws.advance(days=days_to_blank_volumes)
    # Step 2a of the runbook for a deleted cluster.
    for marker in s3.list_object_versions(Bucket="my-kops-state").get("DeleteMarkers", []):
        s3.delete_object(Bucket="my-kops-state", Key=marker["Key"], VersionId=marker["VersionId"])
    cluster.create_by_kops(STORE, etcd="3.5.21")
    aws.advance(days=days_to_stack, hours=1)
    stack = Stack(aws)
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]

    for name in ("main", "events"):
        s3.delete_object(**cluster.file_in(STORE, f"backups/etcd/{name}/control/etcd-cluster-created"))
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    assert cluster.validate_by_kops(minutes=20)
    stack.working.append(cluster)
    assert stack.run(hours=1) == [EMPTIED] and "may have lost its data" in stack.text
    cluster.lose_volumes()
    assert refusal(aws.invoke, "restore", {"cluster": NAME}).type == "BackupDoubtful"


def test_a_name_that_is_used_again_does_not_hide_a_lost_volume(aws, stack):
    aws.settings["STATE_STORE"] = "none"
    cluster = stack.add_cluster(control_plane_nodes=3)
    cluster.back_up()
    stack.delete(cluster)
    aws.advance(days=20)
    stack.create(cluster)
    cluster.lose_volumes("main/a", "main/b")
    assert "main/a of k8s.mycompany.tld has no volume" in aws.invoke("audit", {"alert": False})["text"]


def test_the_first_check_accepts_an_old_snapshot_of_a_volume_that_is_still_in_use(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    aws.advance(days=8)
    assert ask(aws, cluster, "check")["restorable"]
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up()
    assert refusal(plan, aws, cluster).type == "BackupDoubtful"


def test_a_cluster_that_is_deleted_soon_after_it_was_excluded_is_silent(aws, stack, cluster):
    stack.add_cluster("other.mycompany.tld")
    cluster.back_up()
    aws.boto("ec2").create_tags(Resources=[*cluster.volumes.values()], Tags=OFF)
    aws.invoke("restore", SCHEDULED_EVENT)
    stack.delete(cluster)
    assert stack.run(hours=1) == []


@pytest.mark.parametrize("state_store", [STORE, "none"])
def test_a_pipeline_that_accepts_each_deletion_causes_no_alert(aws, stack, cluster, state_store):
    aws.settings["STATE_STORE"] = state_store
    stack.add_cluster("other.mycompany.tld")
    agreed = None
    for _ in range(2):
        last = cluster.back_up()["main/a"]
        stack.delete(cluster)
        assert not agreed or refusal(aws.invoke, "restore", agreed).type == "PlanOutdated"
        agreed = accept(aws, "--dry-run")["next_event"]
        assert last in accept(aws, "--yes")["summary"]
        assert stack.run(minutes=30) == []
        aws.advance(hours=22)
        stack.create(cluster)
        assert stack.run(minutes=90) == []
    assert pages(aws) == 0 and not [one for one in calls_of(aws, "LockSnapshot") if one.parameters["LockDuration"] > 7]
    assert aws.command("audit").stdout.startswith("OK: 2 clusters")


def test_the_page_prunes_all_deleted_clusters_of_a_pipeline(aws, stack):
    kept = stack.add_cluster("ci-running.mycompany.tld")
    for number in range(2):
        cluster = stack.add_cluster(f"ci-{number}.mycompany.tld")
        aws.advance(hours=2)
        stack.delete(cluster)
    aws.advance(days=15)
    run_bash(aws, *blocks("docs/guides/costs.md", "Delete the snapshots of a deleted cluster")[1:])
    assert {aws.ec2.tags[id]["KubernetesCluster"] for id in aws.ec2.snapshots} == {kept.name}


@pytest.mark.slow
def test_records_expire_90_days_after_their_cluster_is_gone(aws):
    stack = Stack(aws, HOURLY_RETAIN_COUNT="0", DRILL_INTERVAL_DAYS="7")
    deleted, parked = stack.add_cluster(), stack.add_cluster("parked.mycompany.tld")
    stack.run(only=("restore",), minutes=45)
    assert aws.plan_and_restore({"cluster": NAME})["stage"] == "done"
    parked.scale_groups(0)
    stack.delete(deleted)

    def clusters_after(days):
        aws.advance(days=days)
        aws.invoke("restore", SCHEDULED_EVENT)
        items = aws.boto("dynamodb").scan(TableName="restores")["Items"]
        # The keys of the account's own records begin with the slash.
        return {item["cluster"]["S"].partition("/")[0] for item in items} - {""}

    assert clusters_after(89) == {NAME, parked.name}
    assert clusters_after(2) == {parked.name} and "expired" in aws.logs("restore")


# Cost


@pytest.mark.parametrize("cause", ["protected node", "emptied"])
def test_a_refusal_that_lasts_reads_at_most_one_backup_an_hour(aws, stack, cluster, cause):
    protect_node(aws, cluster) if cause == "protected node" else empty_etcd(aws, cluster)
    cluster.back_up_by_kops(STORE)
    # Otherwise the first snapshot after the loss is read too, for its trashcan.
    cluster.back_up()
    assert ask(aws, cluster, "check")["restorable"] is False
    aws.calls.clear()
    stack.run(only=("restore",), hours=5)
    assert reads(aws) <= 5


def test_the_earlier_data_stays_as_long_as_the_policy_says(aws, stack, cluster):
    stack.run(hours=2)
    [policy] = aws.policies.values()
    policy.details["Schedules"][0]["RetainRule"] = {"Count": 3}
    empty_etcd(aws, cluster)
    cluster.back_up()
    assert f"until about {aws.now + timedelta(days=3):%F}" in ask(aws, cluster, "accept")["summary"]
