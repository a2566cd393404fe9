"""The steps of a plan say when a restore may be needless, or may be undone by Argo CD or Flux."""

import json
import re

import pytest

from harness.cases import cases
from harness.invariants import assert_runs_on, invoke_offered
from harness.offers import OFFER
from harness.restore_helpers import changes, plan
from harness.shell import blocks, run_bash
from harness.stack import STORE, Stack

NAME = "k8s.mycompany.tld"
STILL_EXIST = "The volumes of main still exist, so a restore may not help."
MAY_LACK = "may lack a working volume. That alone needs no restore while kubectl works."
AUDIT_FIRST = f"""Unless the audit or a runbook has sent you here, audit first:
etcd-backup audit {NAME} --region eu-west-2
The audit can say OK while etcd is down or empty, so also read the runbook.
More: etcd-backup explain lost-cluster"""
UNDO = """If only some namespaces or objects were added, changed or deleted, undo that instead.
More: etcd-backup explain undo-a-deletion"""
BACK_UP = (
    "The old volumes may have newer data. If you have just taken a backup, skip this step. Otherwise, to keep that "
    f"data, first take a backup, and then plan again:\netcd-backup backup {NAME} --region eu-west-2"
)
GITOPS = (
    "If Argo CD or Flux has made the mistake, pause it, and revert the wrong commit in Git. Restore to just before the "
    "wrong commit reached the deployed branch. If you only sync by hand, restore to just before you synced that "
    "commit."
)


def running(aws, nodes=3):
    cluster = Stack(aws).add_cluster(control_plane_nodes=nodes)
    cluster.write_spec(STORE)
    cluster.back_up()
    return cluster


def steps_of(aws, *options):
    run = aws.command("restore", NAME, "--dry-run", "-o", "json", *options)
    assert run.returncode == 0, run
    return json.loads(run.stdout)["next_steps"]


def assert_steps_begin_with(aws, *steps):
    """The README's event and the command have these steps before the two that each plan ends with."""
    answer = aws.invoke("restore", {"cluster": NAME})
    assert answer["stage"] == "planned" and not changes(aws)
    text, *of_event = [re.sub(f"\n{OFFER}.*", "", part) for part in (answer["text"], *answer["next_steps"])]
    assert "".join(f"\n{number}. {step}" for number, step in enumerate(steps, 1)) in text
    for *first, pause, apply in (of_event, steps_of(aws)):
        assert first == [*steps] and pause.startswith("Pause kops") and apply.startswith("Apply this plan")


@pytest.mark.parametrize("nodes", cases([1], [3]))
def test_for_a_cluster_in_use_other_remedies_come_before_the_backup(aws, nodes):
    running(aws, nodes)
    assert_steps_begin_with(aws, f"{STILL_EXIST} {AUDIT_FIRST}", UNDO, BACK_UP)


@pytest.mark.parametrize(("nodes", "away"), cases([(3, "bc")], [(1, "a")]))
def test_detached_volumes_only_lead_to_the_audit(aws, nodes, away):
    cluster = running(aws, nodes)
    for member in away:
        cluster.stop_node(f"main/{member}")
    aws.advance(minutes=3)
    assert_steps_begin_with(aws, f"{STILL_EXIST} {AUDIT_FIRST}", BACK_UP)
    assert len(steps_of(aws, "--at", f"{aws.now:%FT%TZ}")) == 2


@pytest.mark.parametrize(
    ("lost", "then"), cases([("abc", "blank")], [("a", "detached"), ("bc", "nothing"), ("bc", "blank")])
)
def test_a_real_loss_gets_no_other_remedy(aws, lost, then):
    cluster = running(aws)
    cluster.lose_volumes(*(f"main/{member}" for member in lost))
    if then == "blank":
        cluster.update_by_kops()
    elif then == "detached":
        cluster.stop_node("main/b")
    aws.advance(minutes=3)
    assert_steps_begin_with(aws, *([] if lost == "abc" else [BACK_UP]))


@pytest.mark.slow
def test_a_lost_cluster_gets_no_other_remedy_and_the_event_restores_it(aws):
    running(aws, nodes=1).lose_volumes()
    assert len(steps_of(aws)) == 2
    assert aws.invoke("restore", {"cluster": NAME})["stage"] == "done"


@pytest.mark.parametrize(("nodes", "lost", "has_blank"), cases([(3, "c", False)], [(3, "c", True), (5, "bd", False)]))
def test_a_lost_member_is_named_first(aws, nodes, lost, has_blank):
    cluster, members = running(aws, nodes), [f"main/{member}" for member in lost]
    cluster.lose_volumes(*members)
    if has_blank:
        cluster.update_by_kops()
        aws.advance(minutes=1)
    assert_steps_begin_with(aws, f"{', '.join(members)} {MAY_LACK} {AUDIT_FIRST}", UNDO, BACK_UP)


@pytest.mark.slow
def test_the_plan_leads_through_the_audit_to_a_repair_without_a_restore(aws):
    cluster = running(aws)
    others, node = cluster.volumes, cluster.attached()["main/c"]
    cluster.lose_volumes("main/c")
    del others["main/c"]
    audit = invoke_offered(aws, plan(aws, cluster)["text"])["text"]
    assert "explain one-lost-member" in audit and "etcd-backup restore" not in audit

    _, back_up, _, terminate, *_ = blocks("docs/runbooks/one-lost-member.md")
    run_bash(aws, back_up)
    cluster.update_by_kops()
    run_bash(aws, terminate.replace("i-0123456789abcdef0", node))
    assert_runs_on(aws, cluster, others)
    cluster.back_up_by_kops(STORE)
    run_bash(aws, back_up)
    assert STILL_EXIST in steps_of(aws)[0]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["healthy", "events is lost", "shrunk", "no quorum", "at"])
def test_other_plans_name_no_member(aws, case):
    cluster = running(aws)
    if case == "shrunk":
        cluster.delete_groups("bc")
        cluster.update_by_kops(members="a")
        cluster.write_spec(STORE)
        # The tags of c's left-over volume still name b.
        cluster.lose_volumes("main/b")
    if lost := {"events is lost": ["events/c"], "no quorum": ["main/b", "main/c"], "at": ["main/c"]}.get(case):
        cluster.lose_volumes(*lost)
    answer = plan(aws, cluster, **{"at": f"{aws.now:%FT%TZ}"} if case == "at" else {})
    assert answer["cluster_state"] == ("no_quorum" if case == "no quorum" else "in_use")
    assert "may lack" not in answer["text"]
    assert (STILL_EXIST in answer["text"]) == (case not in ("no quorum", "at"))


@pytest.mark.slow
def test_only_a_chosen_backup_for_a_cluster_in_use_warns_of_argo_cd_and_flux(aws, tmp_path):
    cluster, file = running(aws, nodes=1), str(tmp_path / "etcd.db")
    snapshot = cluster.back_up()["main/a"]
    assert aws.command("download", NAME, file).returncode == 0
    at = ["--at", f"{aws.now:%FT%TZ}"]
    for options in (at, ["--backup", snapshot], ["--file", file, "--state", STORE]):
        warning, _, apply = steps_of(aws, *options)
        assert warning.startswith(GITOPS) and apply.startswith("Apply this plan"), options
    assert GITOPS not in str(steps_of(aws))

    restored = aws.plan_and_restore({"cluster": NAME})
    assert GITOPS not in str(steps_of(aws, "--backup", restored["restore_id"]))
    cluster.lose_volumes()
    assert GITOPS not in str(steps_of(aws, *at))
