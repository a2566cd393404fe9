"""Follows the advice that the pages give in prose: for some findings, and for the known limitations."""

import json
import re
from datetime import timedelta
from unittest.mock import patch

import pytest

from harness.images import put_on, replaced_image, uid_on
from harness.invariants import assert_runs_on
from harness.lambda_runtime import ROOT
from harness.restore_helpers import calls_of, plan, refusal, when_first
from harness.shell import blocks, run_bash, section
from harness.stack import STORE, Stack

NAME = "k8s.mycompany.tld"
DOUBT = "may have lost its data"

pytestmark = pytest.mark.slow


def audit(aws):
    return json.loads(aws.command("audit", "-o", "json").stdout)["text"]


def run(aws, command, *options):
    done = aws.command(command, NAME, *options)
    assert done.returncode == 0, done
    return done.stdout


def test_the_repair_of_an_emptied_member_needs_a_snapshot_30_minutes_later(aws, stack):
    cluster, ec2 = stack.add_cluster(control_plane_nodes=3), aws.boto("ec2")
    assert stack.run(minutes=30) == []
    put_on(aws, cluster, {"main/b": replaced_image("main", "abc", "b")})
    aws.advance(minutes=1)
    run(aws, "backup")
    assert DOUBT in audit(aws)

    node = cluster.attached()["main/b"]
    ec2.delete_tags(Resources=[cluster.volumes["main/b"]])
    cluster.update_by_kops()
    ec2.terminate_instances(InstanceIds=[node])
    for minutes, has_ended in [(10, False), (21, True)]:
        aws.advance(minutes=minutes)
        cluster.back_up_by_kops(STORE)
        run(aws, "backup")
        assert audit(aws).startswith("OK") == has_ended


def test_a_new_cluster_that_could_not_write_is_created_again(aws, stack):
    cluster, s3 = stack.add_cluster(), aws.boto("s3")
    stack.working.clear()
    put_on(aws, cluster, {"main/a": None, "events/a": None})
    for file in s3.list_objects_v2(Bucket="my-kops-state")["Contents"]:
        if file["Key"].endswith(("-created", ".meta", ".gz")):
            s3.delete_object(Bucket="my-kops-state", Key=file["Key"])
    assert stack.run(hours=2) == [f"WARNING: etcd has never run for {NAME}"]
    cluster.delete_by_kops(STORE)
    stack.create(cluster)
    assert stack.run(hours=2) == [] and stack.text.startswith("OK")


@pytest.mark.parametrize("way_out", ["tag", "delete"])
def test_the_volumes_of_a_cluster_that_died_long_ago_stop_paging(aws, way_out):
    dead, ec2 = aws.cluster("old.mycompany.tld", control_plane_nodes=1), aws.boto("ec2")
    running = aws.cluster(control_plane_nodes=1, zones=("b",))
    dead.delete_groups("a")
    aws.advance(days=100)
    stack = Stack(aws, STATE_STORE="none")
    running.back_up()
    assert f"CRITICAL: etcd is down for {dead.name}" in stack.run(minutes=45)
    if way_out == "tag":
        ec2.create_tags(Resources=[*dead.volumes.values()], Tags=[{"Key": "etcd-backup", "Value": "off"}])
    else:
        dead.lose_volumes()
        assert aws.command("accept", dead.name, "--yes").returncode == 0
    assert not [subject for subject in stack.run(hours=1) if subject.startswith("CRITICAL")]
    assert audit(aws).startswith("OK")


def audit_allows_the_recycle_bin(aws):
    """Whether the audit in step 2 of lost-cluster.md looks as the section on the Recycle Bin demands."""
    page = "docs/runbooks/lost-cluster.md"
    demands = section(page, "If the Recycle Bin has the volumes")
    [(restorable, words)] = re.findall('`RESTORABLE (\\w+)`, "(.*?)", and no other critical finding', demands)
    [command] = blocks(page, "2. Confirm the loss")
    printed = run_bash(aws, f"{command.strip()} || true")
    [cell] = re.findall(f"RESTORABLE .*\\n{NAME} +(\\S+)", printed)
    critical = re.findall("^CRITICAL  .*\n(.*)", printed, re.MULTILINE)
    return cell == restorable and len(critical) == 1 and words in critical[0]


def test_volumes_from_the_recycle_bin_need_no_restore_after_a_simple_loss(aws, stack):
    """The emulation has no Recycle Bin, so the test puts the volumes back."""
    cluster = stack.add_cluster(control_plane_nodes=3)
    assert stack.run(hours=1) == []
    old = cluster.volumes
    in_bin = {id: (aws.ec2.volumes[id], dict(aws.ec2.tags[id])) for id in old.values()}
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    assert audit_allows_the_recycle_bin(aws)
    for id, (volume, tags) in in_bin.items():
        aws.ec2.volumes[id], aws.ec2.tags[id] = volume, tags
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=5)
    assert_runs_on(aws, cluster, old)
    cluster.back_up_by_kops(STORE)
    assert audit(aws).startswith("OK")
    assert stack.run(minutes=30) == [f"RESOLVED: volumes lost for {NAME}"]


@pytest.mark.parametrize("since", ["blank volumes", "a restore", "no etcd-cluster-created"])
def test_the_audit_rules_out_the_recycle_bin_if_more_has_happened(aws, stack, since):
    cluster = stack.add_cluster(control_plane_nodes=3)
    cluster.lose_volumes()
    assert audit_allows_the_recycle_bin(aws)
    if since == "blank volumes":
        cluster.update_by_kops()
    elif since == "a restore":
        run(aws, "restore", "--yes")
    else:
        aws.boto("s3").delete_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"))
    assert not audit_allows_the_recycle_bin(aws)


def rebuilt(aws, days):
    """A cluster that has a snapshot, and got blank volumes and an empty etcd this many days later."""
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.write_control_files("my-kops-state")
    snapshot = cluster.back_up()["main/a"]
    cluster.delete_by_kops(STORE)
    aws.advance(days=days)
    cluster.create_by_kops(STORE, etcd="3.5.21")
    assert cluster.validate_by_kops(minutes=20)
    return cluster, snapshot


def test_a_stack_needs_its_own_accept(aws):
    cluster, _ = rebuilt(aws, days=1)
    cluster.back_up()
    run(aws, "accept", "--yes", "--local")
    Stack(aws)
    assert DOUBT in audit(aws)
    run(aws, "accept", "--yes")
    assert audit(aws).startswith("OK")


def test_the_data_from_before_an_accepted_empty_etcd_is_restored(aws):
    cluster, snapshot = rebuilt(aws, days=8)
    cluster.back_up()
    Stack(aws)
    assert audit(aws).startswith("OK")
    assert snapshot in re.findall(r"snap-\w+", run(aws, "list", "--all"))
    assert aws.command("restore", NAME, "--backup", snapshot, typed=f"{NAME}\n").returncode == 0
    assert uid_on(aws.ec2.volumes[cluster.volumes["main/a"]].image) == uid_on(aws.ec2.snapshots[snapshot].image)
    assert audit(aws).startswith("OK")


def test_accept_corrects_a_first_check_that_has_taken_an_old_snapshot(aws):
    rebuilt(aws, days=1)
    Stack(aws, STATE_STORE="none")
    assert audit(aws).startswith("CRITICAL")
    run(aws, "backup")
    assert DOUBT in audit(aws)
    run(aws, "accept", "--yes")
    assert audit(aws).startswith("OK")


def test_accept_corrects_a_first_check_that_has_read_the_state_store_of_a_namesake(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    own = aws.ec2.volumes[cluster.volumes["main/a"]].image
    cluster.write_control_files("my-kops-state")
    aws.advance(minutes=5)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    other = cluster.write_control_files("other-state")
    put_on(aws, cluster, {"main/a": own})
    Stack(aws, STATE_STORE=other)
    assert audit(aws).startswith("OK")

    aws.settings["STATE_STORE"] = STORE
    aws.advance(minutes=5)
    run(aws, "backup")
    assert DOUBT in audit(aws)
    run(aws, "accept", "--yes")
    assert audit(aws).startswith("OK")


@pytest.mark.parametrize("interrupted_at", [None, "TerminateInstances"])
def test_a_new_plan_takes_the_backup_that_a_slow_clock_has_ignored(aws, interrupted_at):
    """There is only one emulated clock, so kops is ahead instead, and waiting sets the clock."""
    cluster, local = aws.cluster(control_plane_nodes=1), ("--local", "--state", STORE, "-o", "json")
    cluster.write_control_files("my-kops-state")
    with patch.object(aws.clock, "now", return_value=aws.now + timedelta(minutes=40)):
        newest = cluster.back_up_by_kops(STORE)
    cluster.lose_volumes()
    older = json.loads(run(aws, "restore", *local))
    assert older["backup"]["id"] != newest and any(newest in warning for warning in older["warnings"])
    if interrupted_at:
        command = aws.command_in_background("restore", NAME, *local, "--yes")
        aws.wait(until=lambda: calls_of(aws, interrupted_at))
        command.kill()
    aws.advance(minutes=40)
    if interrupted_at:
        assert json.loads(run(aws, "restore", *local))["backup"] == older["backup"]
        assert newest in str(json.loads(run(aws, "status", *local))["warnings"])
    done = json.loads(run(aws, "restore", *local, "--yes", *(("--backup", newest) if interrupted_at else ())))
    assert (done["stage"], done["backup"]["id"]) == ("done", newest)


def test_members_whose_names_begin_with_a_hyphen_page_and_do_not_come_back(aws, stack):
    assert (
        "With a name such as `-2a`, the audit sends a critical alert" in (ROOT / "docs/reference/limits.md").read_text()
    )
    cluster = aws.cluster(etcd_clusters=("main",), members=["-2a", "-2b", "-2c"])
    cluster.write_control_files("my-kops-state")
    cluster.write_spec(STORE)
    cluster.back_up()
    assert stack.run(minutes=30) == [f"CRITICAL: not restorable for {NAME}", "WARNING: volume tag wrong"]
    assert "main=-2a/-2a,-2b,-2c is malformed" in refusal(plan, aws, cluster).message
    cluster.lose_volumes()
    run(aws, "restore", "--yes")
    assert cluster.members == ["main/a", "main/b", "main/c"]


def test_a_mark_for_deletion_can_be_removed_after_a_restore(aws, stack):
    cluster, mark = stack.add_cluster(), [{"Key": "delete-after", "Value": "tomorrow"}]
    aws.boto("ec2").create_tags(Resources=[cluster.volumes["main/a"]], Tags=mark)
    cluster.back_up()  # The oldest snapshot has the mark.
    run(aws, "restore", "--yes")
    assert "delete-after" in aws.ec2.tags[cluster.volumes["main/a"]]
    aws.boto("ec2").delete_tags(Resources=[cluster.volumes["main/a"]], Tags=mark)
    assert audit(aws).startswith("OK")


def test_volumes_that_vanish_during_a_check_are_a_loss_and_no_denial(aws, stack):
    cluster = stack.add_cluster()
    when_first(aws, "DescribeImages", cluster.lose_volumes)
    text = audit(aws)
    assert text.startswith("CRITICAL: etcd is down, volumes lost") and "not authorized" not in text


def test_the_question_replaces_a_restore_that_the_stack_does_not_know(aws, stack, tmp_path):
    stack.add_cluster()
    options = ("restore", NAME, "--local", "--yes", "--state", STORE)
    colleague = aws.command_in_background(*options, environment={"XDG_STATE_HOME": tmp_path})
    aws.wait(until=lambda: calls_of(aws, "TerminateInstances"))
    colleague.kill()
    assert "RestoreInProgress" in aws.command("restore", NAME, "--yes").stderr
    assert "is done" in aws.command("restore", NAME, typed=f"{NAME}\n").stdout


def test_a_pending_snapshot_is_missing_until_it_is_completed(aws, stack):
    cluster = stack.add_cluster()
    aws.snapshot_pending_seconds = 4 * 3600
    for hours, is_missing in [(24, True), (3, False)]:
        aws.advance(hours=hours)
        cluster.back_up_by_kops(STORE)
        assert ("snapshot_missing" in audit(aws)) == is_missing
