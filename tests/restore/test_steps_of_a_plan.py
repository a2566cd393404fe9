"""The steps of a plan say when a restore may be needless, or may be undone by Argo CD or Flux."""

import json

import pytest

from harness.cases import cases
from harness.invariants import assert_runs_on, invoke_offered
from harness.restore_helpers import changes, plan
from harness.shell import blocks, run_bash
from harness.stack import STORE, Stack

NAME = "k8s.mycompany.tld"
AUDIT_FIRST = (
    "may lack a working volume. That alone needs no restore while kubectl works. Unless the audit or a runbook has "
    f"sent you here, audit first:\netcd-backup audit {NAME} --region eu-west-2"
)
STILL_EXIST = "volumes still exist"
GITOPS = "If Argo CD or Flux has made the mistake"


def running(aws, nodes=3):
    cluster = Stack(aws).add_cluster(control_plane_nodes=nodes)
    cluster.write_spec(STORE)
    cluster.back_up()
    return cluster


def steps_of(aws, *options):
    run = aws.command("restore", NAME, "--dry-run", "-o", "json", *options)
    assert run.returncode == 0, run
    return json.loads(run.stdout)["next_steps"]


@pytest.mark.parametrize(("nodes", "lost", "has_blank"), cases([(3, "c", False)], [(3, "c", True), (5, "bd", False)]))
def test_a_lost_member_is_named_first(aws, nodes, lost, has_blank):
    cluster, members = running(aws, nodes), [f"main/{member}" for member in lost]
    cluster.lose_volumes(*members)
    if has_blank:
        cluster.update_by_kops()
        aws.advance(minutes=1)
    answer = aws.invoke("restore", {"cluster": NAME})
    assert answer["stage"] == "planned" and f"1. {', '.join(members)} {AUDIT_FIRST}" in answer["text"]
    for first, second, *_ in (answer["next_steps"], steps_of(aws)):
        assert first == f"{', '.join(members)} {AUDIT_FIRST}"
        assert "first take a backup" in second and STILL_EXIST not in second
    assert not changes(aws)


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
        warning, *_, apply = steps_of(aws, *options)
        assert warning.startswith(GITOPS) and apply.startswith("Apply this plan"), options
    assert GITOPS not in str(steps_of(aws))

    restored = aws.plan_and_restore({"cluster": NAME})
    assert GITOPS not in str(steps_of(aws, "--backup", restored["restore_id"]))
    cluster.lose_volumes()
    assert GITOPS not in str(steps_of(aws, *at))
