"""Follows docs/runbooks/lost-cluster.md as it is printed. cli/test_cli.py tests the command itself."""

import json
import re

import pytest

from harness.command import CTRL_C, QUESTION
from harness.invariants import assert_runs_on
from harness.pages import FIRST_RESTORE
from harness.restore_helpers import calls_of, changes, when_first
from harness.shell import blocks, run_bash, section

pytestmark = pytest.mark.slow

RUNBOOK = "docs/runbooks/lost-cluster.md"
[PREPARE] = blocks(RUNBOOK, "1. Prepare")
AUDIT, BACK_UP, RESTORE, RESUME, WATCH = [PREPARE + block for block in blocks(RUNBOOK)[1:6]]
[AT] = re.findall("`(--at .*?)`", section(RUNBOOK, "4. Read the plan"))
TYPED = "k8s.mycompany.tld\n"


@pytest.fixture
def cluster(aws):
    """A cluster of which only kops has made a backup."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    return cluster


def last_command_in(text):
    return re.findall(r"^ *(etcd-backup .*)$", text, re.MULTILINE)[-1]


def test_a_lost_cluster_is_restored_without_a_stack(aws, cluster, shell):
    aws.has_stack = False
    aws.allow("etcd-backup", [json.loads(*blocks("docs/guides/security.md", "Run without a stack", "json"))])
    store = aws.settings["STATE_STORE"]
    before_the_mistake = cluster.back_up_by_kops(store)
    aws.advance(hours=7)
    newest = cluster.back_up_by_kops(store)
    cluster.lose_volumes()

    assert cluster.name in run_bash(aws, f"{AUDIT}[ $? = 3 ]", shell)
    refused = run_bash(aws, f"{RESTORE.rstrip()} {AT}; [ $? = 1 ]", shell, typed="yes\n")
    assert before_the_mistake in refused and not changes(aws)

    printed = run_bash(aws, RESTORE, shell, typed=TYPED)
    assert newest in printed and " is done" in printed
    assert_runs_on(aws, cluster, {})


def test_the_last_step_is_the_rollback(aws, cluster):
    aws.has_stack = False
    [old] = cluster.volumes.values()
    backed_up = run_bash(aws, BACK_UP)
    aws.advance(minutes=1)
    printed = run_bash(aws, RESTORE, typed=TYPED)
    first, snapshot = [snapshot.id for snapshot in aws.ec2.snapshots.values() if snapshot.volume_id == old]
    assert first in backed_up
    aws.advance(minutes=10)
    plan = run_bash(aws, last_command_in(printed))
    done = run_bash(aws, last_command_in(plan), typed=TYPED)
    assert " is done" in done and snapshot in done
    assert_runs_on(aws, cluster, {})


def test_a_restore_of_the_stack_is_shown_although_answers_get_lost(aws, cluster):
    when_first(aws, "StartSnapshot", lambda: aws.fail("lambda", "Invoke", count=3, code="ServiceException", status=500))
    with aws.schedule():
        printed = run_bash(aws, RESTORE, typed=TYPED)
    [done] = re.findall(r"The restore r-\w+ of \S+ is done", printed)
    assert_runs_on(aws, cluster, {})
    assert done in run_bash(aws, WATCH)


@pytest.mark.parametrize("state", ["running", "paused", "done", "never begun"])
def test_an_interrupted_restore_replaces_the_nodes_once(aws, cluster, restore_rules, state):
    local = " --local" if state == "paused" else ""
    nodes, environment = cluster.control_plane_nodes, {"KOPS_STATE_STORE": aws.settings["STATE_STORE"]}
    _, *arguments = (last_command_in(RESTORE) + local).split()
    run = aws.command_in_background(*arguments, terminal=True, environment=environment)
    run.wait_for(QUESTION)
    [id] = re.findall(r"Plan (r-\w+)", run.stdout)
    if state != "never begun":
        run.type(TYPED)
        aws.wait(until=lambda: calls_of(aws, "TerminateInstances"))
    if state == "paused":
        run.type(CTRL_C)
        run.result()
    run.kill()
    if state == "done":
        aws.finish_restore(cluster.name)

    printed = run_bash(aws, RESUME.replace(FIRST_RESTORE, id).rstrip() + local, typed=TYPED)
    done = f"The restore {id} of {cluster.name} is done"
    first = {"running": "has been running", "paused": "is paused", "done": done, "never begun": f"Plan {id}"}[state]
    assert first in printed and done in printed and (QUESTION in printed) == (state != "done")
    assert done in run_bash(aws, WATCH.rstrip() + local)
    assert [call.parameters["InstanceIds"] for call in calls_of(aws, "TerminateInstances")] == [nodes]
    assert_runs_on(aws, cluster, {})


def test_a_plan_that_takes_long_is_shown(aws):
    aws.cluster(control_plane_nodes=1, etcd_clusters=("main",)).back_up()
    aws.fail("ebs", "GetSnapshotBlock", count=100, code="RequestThrottledException")
    assert "Plan r-" in run_bash(aws, f"{RESTORE}[ $? = 1 ]", typed="\n")


def test_a_failure_is_shown_although_the_restore_waits_for_the_same(aws, cluster):
    aws.fail("ec2", "CreateVolume", count=120, code="InsufficientVolumeCapacity", status=500)
    with aws.schedule():
        printed = run_bash(aws, f"{RESTORE.rstrip()} --yes 2>&1")
    assert 0 < printed.count("InsufficientVolumeCapacity") < 3


def test_a_restore_that_has_not_begun_is_no_success(aws, cluster):
    when_first(aws, "PutItem", lambda: aws.fail("lambda", "Invoke", count=10_000, code="ServiceException", status=500))
    assert "Plan r-" in run_bash(aws, f"{RESTORE}[ $? = 1 ]", typed=TYPED)
    assert not changes(aws)
