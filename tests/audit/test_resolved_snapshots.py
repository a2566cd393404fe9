"""After `snapshot_missing` has paged, RESOLVED needs a snapshot, and comes when there is one."""

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.offers import send_offered
from harness.restore_helpers import ask
from harness.stack import Stack, delete_policy
from harness.terraform import create_unmanaged_policy

NAME = "k8s.mycompany.tld"
PAGE = f"CRITICAL: snapshot missing for {NAME}"
RESOLVED = f"RESOLVED: snapshot missing for {NAME}"


def running(aws, nodes=1, **settings):
    """It is 08:00, and the cluster has no snapshot yet."""
    stack = Stack(aws, **settings)
    cluster = stack.add_cluster(control_plane_nodes=nodes)
    assert stack.run(minutes=30) == []
    return stack, cluster


def paged(aws, working_hours=36, **options):
    """DLM works for some hours, by default until an evening. It is 08:00 after the run that it has missed."""
    stack, cluster = running(aws, **options)
    aws.advance(hours=working_hours)
    aws.dlm_misses_runs = True
    aws.advance(hours=(23 - working_hours) % 24, minutes=15)
    assert stack.run(minutes=30) == [PAGE]
    stack.run(minutes=15)
    return stack, cluster


def replace_policy(aws):
    delete_policy(aws)
    aws.invoke("converge", SCHEDULED_EVENT)
    assert aws.policies


def resolved(stack, **duration):
    return [subject for subject in stack.run(**duration) if subject.startswith("RESOLVED")]


@pytest.mark.parametrize(("hourly", "idle_hours"), cases([("24", 0)], [("0", 19)]))
def test_a_new_policy_is_only_resolved_by_its_snapshots(aws, hourly, idle_hours):
    stack, _ = paged(aws, HOURLY_RETAIN_COUNT=hourly)
    delete_policy(aws)
    assert stack.run(minutes=45) == ["CRITICAL: policy missing"]
    assert resolved(stack, minutes=75) == ["RESOLVED: policy missing"]
    assert stack.audits[-1]["worst"] == "critical"

    aws.dlm_misses_runs = False
    aws.advance(hours=idle_hours)
    assert resolved(stack, hours=4) == [RESOLVED]


@pytest.mark.slow
def test_if_the_new_policy_is_dead_too_the_finding_stays_open(aws):
    stack, _ = paged(aws)
    replace_policy(aws)
    assert resolved(stack, hours=1) == []
    aws.advance(hours=22)
    assert stack.run(minutes=45) == [] and stack.text.startswith("CRITICAL: snapshot missing")


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [True, False])
@pytest.mark.parametrize("start_time", ["03:00", "12:00", "22:00"])
def test_another_start_time_resolves_nothing(aws, start_time, is_replaced):
    """With 12:00, the due run is yesterday's, from before the last hourly snapshots."""
    stack, _ = paged(aws)
    aws.settings["START_TIME"] = start_time
    if is_replaced:
        delete_policy(aws)
    aws.plan_and_converge()
    assert resolved(stack, hours=1) == [] and stack.audits[-1]["worst"] == "critical"
    aws.dlm_misses_runs = False
    assert resolved(stack, hours=3) == [RESOLVED]


@pytest.mark.slow
def test_a_schedule_that_the_audit_no_longer_knows_resolves_nothing(aws):
    """The audit then takes the schedule of the settings, whose run of 06:00 has its snapshot."""
    policy = create_unmanaged_policy(aws, CreateRule={"Interval": 12, "IntervalUnit": "HOURS", "Times": ["06:00"]})
    stack = Stack(aws)
    stack.add_cluster()
    aws.advance(hours=52)
    aws.dlm_misses_runs = True
    aws.advance(hours=7, minutes=30)
    assert PAGE in stack.run(hours=1)
    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy.id, Description="Retired")
    assert resolved(stack, hours=1) == []
    aws.dlm_misses_runs = False
    aws.advance(hours=8)
    assert resolved(stack, hours=3) == [RESOLVED]


@pytest.mark.slow
def test_a_snapshot_since_the_page_is_not_enough_if_another_run_is_due(aws):
    stack, cluster = paged(aws)
    aws.settings["START_TIME"] = "03:00"
    aws.plan_and_converge()
    ask(aws, cluster, "backup")
    aws.advance(days=1)
    replace_policy(aws)
    assert resolved(stack, hours=1) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_cluster_that_has_never_had_a_snapshot_is_resolved_by_the_first_of_dlm(aws, is_replaced):
    stack, _ = paged(aws, working_hours=0)
    alert = aws.messages[-1]["message"]
    assert "It has none at all" in alert
    if is_replaced:
        delete_policy(aws)
    aws.settings["RETAIN_COUNT"] = "20"
    aws.invoke("converge", SCHEDULED_EVENT)
    assert resolved(stack, hours=1) == []
    send_offered(aws, alert, "backup")
    assert resolved(stack, hours=1) == []
    aws.dlm_misses_runs = False
    assert resolved(stack, hours=2) == [RESOLVED]


@pytest.mark.slow
def test_a_pending_snapshot_is_a_warning_until_it_is_completed(aws):
    stack, _ = running(aws, HOURLY_RETAIN_COUNT="0")
    aws.advance(hours=21)
    aws.snapshot_pending_seconds = 3 * 3600
    aws.advance(hours=2)
    # The daily list doesn't repeat an alert of the last hour.
    assert stack.run(hours=4) == [f"WARNING: snapshots are still pending for {NAME}"]
    assert stack.text.startswith("OK")


@pytest.mark.slow
def test_after_a_loss_and_a_restore_resolved_waits_for_the_next_snapshot(aws):
    stack, cluster = paged(aws)
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    assert aws.restore({"cluster": NAME})["stage"] == "done"
    assert resolved(stack, hours=2) == []
    aws.dlm_misses_runs = False
    assert len(resolved(stack, hours=2)) == 1
    assert f"snapshot_missing of {NAME} is resolved" in aws.messages[-1]["message"]


@pytest.mark.slow
def test_each_member_of_main_needs_a_snapshot_but_no_other(aws):
    stack, cluster = paged(aws, nodes=3)
    replace_policy(aws)
    for member, id in cluster.volumes.items():
        if member not in ("main/a", "main/b"):
            aws.planned_snapshots[id] = ["missing"] * 100
    aws.dlm_misses_runs = False
    assert resolved(stack, hours=2) == []
    aws.planned_snapshots[cluster.volumes["main/c"]].clear()
    assert resolved(stack, hours=2) == [RESOLVED]


@pytest.mark.slow
def test_another_finding_is_resolved_without_a_snapshot(aws):
    stack, cluster = running(aws, HOURLY_RETAIN_COUNT="0")
    cluster.lose_volumes()
    stack.run(minutes=30)
    assert aws.restore({"cluster": NAME})["stage"] == "done"
    assert resolved(stack, hours=1) == [f"RESOLVED: volumes lost for {NAME}"]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["accept", "deletion", "off"])
def test_the_other_ends_need_no_snapshot(aws, end):
    stack, cluster = paged(aws)
    stack.add_cluster("other.mycompany.tld")
    replace_policy(aws)
    assert resolved(stack, hours=1) == []
    if end == "off":
        tags = [{"Key": "etcd-backup", "Value": "off"}]
        aws.boto("ec2").create_tags(Resources=[*cluster.volumes.values()], Tags=tags)
        assert stack.run(minutes=30) == [f"WARNING: {NAME} is no longer audited"]
    elif end == "deletion":
        stack.delete(cluster)
        aws.advance(days=5)
        assert f"WARNING: {NAME} was never restored" in stack.run(minutes=30)
    else:
        stack.delete(cluster)
        stack.create(cluster)
        stack.run(minutes=45)
        assert aws.invoke("restore", ask(aws, cluster, "accept")["next_event"])["outcome"] == "accepted"
        assert stack.run(minutes=45) == []
    aws.dlm_misses_runs = False
    assert not any(NAME in subject for subject in stack.run(hours=2))


@pytest.mark.slow
@pytest.mark.parametrize("hourly", ["24", "0"])
@pytest.mark.parametrize("hour", [5, 6, 7, 9])
def test_a_policy_that_is_replaced_while_dlm_works_pages_nobody(aws, hourly, hour):
    stack, _ = running(aws, HOURLY_RETAIN_COUNT=hourly)
    aws.advance(hours=40 + hour)
    replace_policy(aws)
    subjects = stack.run(hours=10 - hour)
    aws.advance(hours=21)
    subjects += stack.run(hours=2)
    assert not any(subject.startswith(("CRITICAL", "RESOLVED")) for subject in subjects)
