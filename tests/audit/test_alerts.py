"""With the template's schedules, a fault is told soon and once, its end is told too, and ordinary days are silent."""

import json

import pytest

from harness import template
from harness.aws import SCHEDULED_EVENT
from harness.images import put_on, replaced_image
from harness.lambda_runtime import ROOT
from harness.restore_helpers import calls_of, deny, refusal, resources
from harness.stack import STORE, Stack, metric

CHANGES = json.loads((ROOT / "events/audit/changes.json").read_text())
NAME = "k8s.mycompany.tld"
LOST = f"CRITICAL: volume missing for {NAME}"


@pytest.fixture
def stack(aws):
    """It was deployed after the daily audit."""
    aws.advance(hours=1)
    return Stack(aws)


@pytest.fixture
def cluster(stack):
    cluster = stack.add_cluster()
    assert stack.run(minutes=30) == []
    return cluster


def test_ordinary_days_are_silent(aws):
    aws.take_usual_time()
    aws.dlm_delay_seconds = (50 * 60, 58 * 60)
    aws.dlm_awaits_start_time = True
    stack = Stack(aws, DRILL_INTERVAL_DAYS="7")
    large = stack.add_cluster(control_plane_nodes=3)
    assert stack.run(hours=1) == []
    small = stack.add_cluster("dev.mycompany.tld")
    assert stack.run(hours=1) == []
    assert all(cluster["last_drill"]["seconds"] for cluster in stack.audits[-1]["clusters"])

    # An audit sees each node of these rolling updates while it is gone.
    for node in [*large.control_plane_nodes, *small.control_plane_nodes]:
        aws.advance(minutes=14)
        aws.boto("ec2").terminate_instances(InstanceIds=[node])
        assert stack.run(minutes=15) == [] and "isn't attached" in stack.text
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")

    # It is switched off until just before the daily audit.
    stack.audits.clear()
    small.scale_groups(0)
    assert stack.run(hours=20, minutes=45) == [] and f"{small.name}  stopped" in stack.text
    aws.advance(minutes=12)
    aws.nodes_look_seconds = 240
    small.scale_groups(1)
    assert stack.run(minutes=15) == [] and "starting" in stack.text and aws.now.hour == 8
    assert stack.run(hours=2) == [] and stack.text.startswith("OK")
    assert not any(audit["findings"] for audit in stack.audits)


def test_a_loss_is_told_once_and_does_not_hide_the_next(aws, stack, cluster):
    other = stack.add_cluster("other.mycompany.tld")
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [LOST]
    assert stack.run(minutes=30) == []
    other.lose_volumes()
    assert stack.run(minutes=30) == [f"CRITICAL: volume missing for {other.name}"]
    alarm = template.properties("FindingsCritical")
    assert metric(aws, alarm["MetricName"])[-6:] == [0, 1, 0, 0, 0, 1]
    assert metric(aws, "FindingsCritical", Cluster=other.name) == [0, 0, 0, 0, 1, 1]

    assert aws.restore({"cluster": NAME})["stage"] == "done"
    assert stack.run(minutes=45) == [f"RESOLVED: volume missing for {NAME}"]


def test_an_emptied_etcd_stays_critical_whoever_checks_it(aws, stack, cluster):
    aws.advance(minutes=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    write_created(aws, cluster)
    assert aws.command("audit").returncode == 3
    assert stack.run(minutes=30) == [f"CRITICAL: not restorable for {NAME}"]
    assert stack.run(minutes=45) == [] and "another Kubernetes cluster" in stack.text


def test_an_emptied_etcd_is_not_hidden_by_a_failed_drill(aws, stack, cluster):
    aws.fail("ebs", "StartSnapshot", code="AccessDeniedException", status=403)
    assert aws.command("drill", NAME).returncode == 1
    assert stack.run(minutes=30) == [f"CRITICAL: not restorable for {NAME}"]
    aws.advance(minutes=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    write_created(aws, cluster)
    assert stack.run(minutes=30) == [f"CRITICAL: not restorable for {NAME}"]
    assert "empty" in aws.messages[-1]["message"]


def test_an_emptied_etcd_is_not_resolved_by_time(aws, stack, cluster):
    aws.advance(minutes=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    write_created(aws, cluster)
    assert len(stack.run(minutes=30)) == 1
    aws.advance(days=8)
    assert stack.run(minutes=45) == [] and not stack.audits[-1]["findings"]


def test_a_change_of_the_policy_does_not_resolve_lost_snapshots(aws, stack, cluster):
    aws.advance(days=3)
    for snapshot in [one for one in aws.ec2.snapshots.values() if one.start_time.day == 23]:
        aws.boto("ec2").delete_snapshot(SnapshotId=snapshot.id)
    assert stack.run(minutes=30) == [f"WARNING: retention wrong for {NAME}"]
    aws.settings["RETAIN_COUNT"] = "20"
    assert not any("RESOLVED" in subject for subject in stack.run(minutes=75))


def test_a_daily_check_that_aws_has_refused_is_repeated(aws, stack):
    stack.add_cluster()
    denial = aws.fail("ec2", "CreateVolume", count=99, code="UnauthorizedOperation", status=403)
    assert stack.run(minutes=15) == [] and stack.text.startswith("CRITICAL")
    denial.count = 0
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")


def test_a_harmless_repair_of_the_control_file_ends_by_itself(aws, stack, cluster):
    aws.advance(minutes=1)
    write_created(aws, cluster)
    assert aws.command("audit").returncode == 3
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")


def write_created(aws, cluster):
    aws.boto("s3").put_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"), Body="{}")


@pytest.mark.parametrize("is_filled", [True, False])
def test_a_lost_member_is_only_resolved_when_it_has_data(aws, stack, is_filled):
    cluster = stack.add_cluster(control_plane_nodes=3)
    stack.run(minutes=15)
    node = cluster.attached()["main/b"]
    cluster.lose_volumes("main/b")
    assert stack.run(minutes=30) == [LOST]
    cluster.update_by_kops()
    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    aws.advance(minutes=2)
    if is_filled:
        assert stack.run(minutes=75) == [f"RESOLVED: volume missing for {NAME}"]
        return
    put_on(aws, cluster, {"main/b": None})
    assert stack.run(hours=2) == [] and "explain one-lost-member" in stack.text
    cluster.lose_volumes("main/c")
    stack.working.clear()
    assert stack.run(minutes=30) == [LOST]
    assert "etcd has lost its quorum" in stack.text and "etcd-backup restore" in stack.text


def test_a_member_with_damaged_data_does_not_count_for_the_quorum(aws, stack):
    cluster = stack.add_cluster(control_plane_nodes=3)
    aws.advance(hours=1)
    put_on(aws, cluster, {"main/b": None})
    cluster.back_up()
    cluster.lose_volumes("main/c")
    text = aws.command("audit").stdout
    assert "may have lost its quorum" in text and "from main/b" in text


def test_stopped_backups_are_not_resolved_while_nobody_can_see_them(aws, stack, cluster):
    stack.working.clear()
    assert stack.run(minutes=75) == [f"CRITICAL: backups stopped for {NAME}"]
    outage = aws.fail("s3", "*", count=10**6)
    assert stack.run(minutes=30) == []
    outage.count = 0
    aws.after_attaching.clear()  # etcd doesn't start on the new node either
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    assert stack.run(minutes=30) == []
    stack.working.append(cluster)
    assert stack.run(minutes=30) == [f"RESOLVED: backups stopped for {NAME}"]


def test_stopped_and_lost_clusters_do_not_list_the_account_again(aws, stack):
    stopped, lost = stack.add_cluster(), stack.add_cluster("lost.mycompany.tld")
    stopped.scale_groups(0)
    lost.lose_volumes()
    aws.advance(minutes=10)
    aws.calls.clear()
    assert "stopped" in aws.invoke("audit", CHANGES)["text"]
    filters = [str(call.parameters["Filters"]) for call in aws.calls if call.operation == "DescribeVolumes"]
    assert sum("k8s.io/etcd/*" in one for one in filters) == 1 and not any(stopped.name in one for one in filters)


def test_nodes_that_do_not_come_back_are_critical(aws, stack, cluster):
    aws.zones_without_capacity = {"eu-west-2a"}
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down for {NAME}"]

    # The node comes back, but etcd doesn't.
    stack.working.clear()
    aws.after_attaching.clear()
    aws.advance(minutes=10)
    aws.zones_without_capacity = set()
    assert stack.run(minutes=60) == [f"CRITICAL: backups stopped for {NAME}"]
    assert not any(audit["text"].startswith("OK") for audit in stack.audits[-3:])


@pytest.mark.parametrize(
    ("fault", "kind"), [("denied", "not_restorable"), ("blank", "not_restorable"), ("daily", "lock_failed")]
)
def test_good_backups_of_kops_do_not_hide_bad_snapshots(aws, stack, cluster, fault, kind):
    aws.advance(hours=22)
    if fault == "denied":
        aws.fail("ebs", "ListSnapshotBlocks", count=10**6, code="AccessDeniedException", status=403)
    for snapshot in aws.ec2.snapshots.values():
        if fault == "blank" or (fault == "daily" and "Daily" in snapshot.description):
            snapshot.image = None
    assert len(stack.run(minutes=30)) == 1
    assert [finding["kind"] for finding in stack.audits[-1]["findings"]] == [kind]


def test_good_snapshots_do_not_hide_that_kops_backups_cannot_be_read(aws, stack, cluster):
    cluster.back_up()
    cluster.back_up_by_kops(STORE)
    deny(aws, "s3:GetObject", "*.gz")
    assert aws.command("audit").stdout.startswith("WARNING")


def test_a_stack_without_a_cluster_warns(stack):
    assert stack.run(minutes=30) == ["WARNING: cluster missing"]


def test_the_next_daily_run_repeats_a_failed_drill(aws):
    stack = Stack(aws, DRILL_INTERVAL_DAYS="7")
    stack.add_cluster()
    outage = aws.fail("ebs", "StartSnapshot", count=10**6)
    assert stack.run(minutes=30) == [f"CRITICAL: not restorable for {NAME}"]
    outage.count = 0
    aws.advance(hours=23)
    assert stack.run(minutes=30) == [f"RESOLVED: not restorable for {NAME}"]


def test_drills_leave_nothing_although_reads_lag_and_two_are_kept(aws, cluster):
    aws.reads_lag_seconds = 1
    before = resources(aws)
    for _ in range(3):
        assert aws.invoke("restore", {"cluster": NAME, "action": "drill"})["warnings"] == []
    assert resources(aws) == before and len(calls_of(aws, "DeleteVolume")) > 6
    item = aws.boto("dynamodb").get_item(TableName="restores", Key={"cluster": {"S": f"{NAME}/drill"}})["Item"]
    assert len(json.loads(item["record"]["S"])["entries"]) == 2


# The record


def test_the_daily_alert_counts_as_sent_and_those_of_people_do_not(aws, stack, cluster):
    cluster.lose_volumes()
    aws.calls.clear()
    for event in ({}, {"alert": False}, {"widgetContext": {}}):
        aws.invoke("audit", event)
    assert not calls_of(aws, "PutItem")
    assert all(aws.invoke("audit", SCHEDULED_EVENT)["alerted"] for _ in range(2))
    assert metric(aws, "NewFindingsCritical")[-3:] == [0, 1, 0]
    assert stack.run(minutes=30) == []


@pytest.mark.parametrize("event", [{"alert": "all"}, {**CHANGES, "clusters": [NAME]}])
def test_wrong_events_are_refused(aws, event):
    assert refusal(aws.invoke, "audit", event).type == "InvalidEvent"


def test_a_message_that_could_not_be_published_comes_with_the_next_audit(aws, stack, cluster):
    cluster.lose_volumes()
    stack.run(minutes=15)
    aws.fail("sns", "Publish", code="AuthorizationError", status=403)
    assert "sns:Publish" in refusal(aws.invoke, "audit", CHANGES).message
    assert stack.run(minutes=15) == [LOST]


@pytest.mark.parametrize("operation", ["GetItem", "PutItem", "*"])
def test_a_denied_record_loses_no_alert(aws, cluster, operation):
    cluster.lose_volumes()
    aws.fail("dynamodb", operation, count=10**6, code="AccessDeniedException", status=400)
    for event in (CHANGES, SCHEDULED_EVENT):
        assert "Alerts may be repeated" in aws.invoke("audit", event)["text"]
    assert [message["subject"].startswith(LOST) for message in aws.messages] == [True, True]


def test_an_unreadable_record_is_replaced(aws, stack, cluster):
    item = {"cluster": {"S": "/alerts"}, "version": {"S": "1"}, "record": {"S": "nonsense"}}
    aws.boto("dynamodb").put_item(TableName="restores", Item=item)
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [LOST]
    assert stack.run(minutes=15) == []


def test_an_audit_that_is_overtaken_by_another_loses_no_alert(aws, stack, cluster):
    """The first has seen a healthy cluster, and saves that after the second has sent the loss."""
    retries = aws.fail("dynamodb", "PutItem", count=2)
    slow = aws.invoke_in_background("audit", CHANGES)
    aws.wait(until=lambda: retries.seen > 0)
    with aws.functions[calls_of(aws, "PutItem")[-1].access_key_id].suspended():
        cluster.lose_volumes()
        retries.count = 0
        assert aws.invoke("audit", SCHEDULED_EVENT)["alerted"]
    slow.result()
    assert stack.run(minutes=30) == []
    aws.restore({"cluster": NAME})
    assert stack.run(minutes=30) == [f"RESOLVED: volume missing for {NAME}"]
