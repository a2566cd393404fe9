"""With the template's schedules, a fault is told soon and once, its end is told too, and ordinary days are silent."""

import json
import re
from datetime import timedelta

import pytest

from harness import template
from harness.aws import SCHEDULED_EVENT
from harness.copies import Backups, Data
from harness.images import put_on, replaced_image
from harness.invariants import invoke_offered
from harness.lambda_runtime import ROOT
from harness.restore_helpers import apply, ask, calls_of, deny, plan, refusal, resources, stopped_at
from harness.stack import STORE, Stack, metric

CHANGES = json.loads((ROOT / "events/audit/changes.json").read_text())
NAME = "k8s.mycompany.tld"
LOST = f"CRITICAL: etcd is down, volumes lost for {NAME}"
MEMBER_LOST = f"CRITICAL: one of three members lost for {NAME}"
DELETED = f"CRITICAL: cluster was deleted for {NAME}"
NOT_RESTORABLE = f"CRITICAL: not restorable for {NAME}"
EMPTIED = f"CRITICAL: data may be lost for {NAME}"
NEVER_RESTORED = f"WARNING: {NAME} was never restored"


@pytest.fixture
def cluster(stack):
    cluster = stack.add_cluster()
    assert stack.run(minutes=30) == []
    return cluster


@pytest.mark.slow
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
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {other.name}"]
    alarm = template.properties("FindingsCritical")
    assert metric(aws, alarm["MetricName"])[-6:] == [0, 1, 0, 0, 0, 1]
    assert metric(aws, "FindingsCritical", Cluster=other.name) == [0, 0, 0, 0, 1, 1]

    assert aws.restore({"cluster": NAME})["stage"] == "done"
    assert stack.run(minutes=45) == [f"RESOLVED: volumes lost for {NAME}"]


def test_an_emptied_etcd_stays_critical_whoever_checks_it(aws, stack, cluster):
    aws.advance(minutes=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    write_created(aws, cluster)
    cluster.back_up_by_kops(STORE)
    assert aws.command("audit").returncode == 3
    assert stack.run(minutes=30) == [f"CRITICAL: data may be lost for {NAME}"]
    assert stack.run(minutes=45) == [] and "another Kubernetes cluster" in stack.text


def test_an_emptied_etcd_is_not_hidden_by_a_failed_drill(aws, stack, cluster):
    aws.fail("ebs", "StartSnapshot", code="AccessDeniedException", status=403)
    assert aws.command("drill", NAME).returncode == 1
    assert stack.run(minutes=30) == [f"CRITICAL: not restorable for {NAME}"]
    aws.advance(minutes=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    write_created(aws, cluster)
    assert stack.run(minutes=30) == [f"CRITICAL: data may be lost for {NAME}"]
    assert "empty" in aws.messages[-1]["message"]


def test_a_daily_check_that_aws_has_refused_is_repeated(aws, stack):
    stack.add_cluster()
    denial = aws.fail("ec2", "CreateVolume", count=99, code="UnauthorizedOperation", status=403)
    assert stack.run(minutes=15) == [] and stack.text.startswith("CRITICAL")
    denial.count = 0
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")


def test_a_harmless_repair_of_the_control_file_is_no_loss(aws, stack, cluster):
    aws.advance(minutes=1)
    write_created(aws, cluster)
    assert aws.command("audit").returncode == 0
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")


def write_created(aws, cluster):
    aws.boto("s3").put_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"), Body="{}")


def test_a_lost_member_is_only_resolved_when_it_has_data(aws, stack):
    cluster = stack.add_cluster(control_plane_nodes=3)
    stack.run(minutes=15)
    node = cluster.attached()["main/b"]
    cluster.lose_volumes("main/b")
    assert stack.run(minutes=30) == [MEMBER_LOST]
    cluster.update_by_kops()
    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    aws.advance(minutes=2)
    assert stack.run(minutes=75) == [f"RESOLVED: member lost for {NAME}"]


def test_a_member_with_damaged_data_does_not_count_for_the_quorum(aws, stack):
    cluster = stack.add_cluster(control_plane_nodes=3)
    aws.advance(hours=1)
    put_on(aws, cluster, {"main/b": None})
    cluster.back_up()
    cluster.lose_volumes("main/c")
    text = aws.command("audit").stdout
    assert "may have lost its quorum" in text and "from main/b" in text


def test_stopped_and_lost_clusters_do_not_list_the_account_again(aws, stack):
    stopped, lost = stack.add_cluster(), stack.add_cluster("lost.mycompany.tld")
    stopped.scale_groups(0)
    lost.lose_volumes()
    aws.advance(minutes=10)
    aws.calls.clear()
    assert "stopped" in aws.invoke("audit", CHANGES)["text"]
    filters = [str(call.parameters["Filters"]) for call in aws.calls if call.operation == "DescribeVolumes"]
    assert sum("k8s.io/etcd/*" in one for one in filters) == 1 and not any(stopped.name in one for one in filters)


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_cluster_that_may_never_have_run_is_warned_of_the_control_file(aws, stack, has_backup):
    """Without a backup, the state store is as kops has left it for etcd-manager, which may not write to it."""
    cluster, s3 = stack.add_cluster(), aws.boto("s3")
    stack.working.clear()
    for file in s3.list_objects_v2(Bucket="my-kops-state")["Contents"]:
        if file["Key"].endswith("-created") or (file["Key"].endswith((".meta", ".gz")) and not has_backup):
            s3.delete_object(Bucket="my-kops-state", Key=file["Key"])
    aws.advance(hours=1)
    assert stack.run(minutes=30) == [f"CRITICAL: state store unsafe for {cluster.name}"]
    [step] = re.findall("Write the file at once.*?\nE=", aws.messages[-1]["message"], re.DOTALL)
    if has_backup:
        assert step == "Write the file at once:\nE="
    else:
        assert "new cluster that has never run" in step and "/var/log/etcd.log" in step


def test_an_etcd_cluster_that_was_just_added_waits_for_the_rolling_update(aws, stack, cluster):
    [node] = cluster.control_plane_nodes
    cluster.add_etcd_cluster("cilium", STORE)
    aws.advance(days=1)
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")

    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    assert cluster.validate_by_kops(minutes=20)
    assert stack.run(hours=2) == [] and stack.text.startswith("OK")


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


@pytest.mark.slow
def test_the_next_daily_run_repeats_a_failed_drill(aws):
    aws.advance(hours=1)
    stack = Stack(aws, DRILL_INTERVAL_DAYS="7")
    stack.add_cluster()
    outage = aws.fail("ebs", "StartSnapshot", count=10**6)
    assert stack.run(minutes=45) == [f"CRITICAL: not restorable for {NAME}"]
    outage.count = 0
    aws.advance(hours=23)
    assert stack.run(minutes=30) == [f"RESOLVED: not restorable for {NAME}"]


def test_drills_leave_nothing_although_reads_lag_and_two_are_kept(aws, cluster):
    aws.reads_lag_seconds = 1
    before = resources(aws)
    for _ in range(3):
        assert aws.invoke("restore", {"cluster": NAME, "action": "drill"})["warnings"] == []
    assert resources(aws) == before and len(calls_of(aws, "DeleteVolume")) > 6
    # The journal has had an hour to record them.
    aws.advance(hours=1)
    aws.invoke("restore", {"cluster": NAME, "action": "drill"})
    item = aws.boto("dynamodb").get_item(TableName="restores", Key={"cluster": {"S": f"{NAME}/drill"}})["Item"]
    assert len(json.loads(item["record"]["S"])["entries"]) == 2


# News is never hidden, and RESOLVED is never false


def pages(aws):
    return sum(metric(aws, template.properties("FindingsCritical")["MetricName"]))


def set_versioning(aws, status):
    aws.boto("s3").put_bucket_versioning(Bucket="my-kops-state", VersioningConfiguration={"Status": status})


def test_a_failed_drill_does_not_hide_a_refused_call(aws, stack, cluster):
    aws.fail("ebs", "StartSnapshot", count=99, code="AccessDeniedException", status=403)
    assert ask(aws, cluster, "drill")["problem"] and stack.run(minutes=30) == [NOT_RESTORABLE]
    aws.fail("ec2", "CreateVolume", count=99, code="UnauthorizedOperation", status=403)
    ask(aws, cluster, "check")
    assert stack.run(minutes=30) == [NOT_RESTORABLE] and "ec2:CreateVolume" in aws.messages[-1]["message"]


def test_a_change_that_waits_for_consent_does_not_hide_the_next(aws, stack, cluster):
    aws.settings["RETAIN_COUNT"] = "7"
    assert stack.run(minutes=30) == [UNMANAGED := "WARNING: a change waits for consent"]
    [policy] = aws.policies.values()
    for stranger in ("111111111111", "222222222222"):
        policy.details["Schedules"][0].setdefault("ShareRules", []).append({"TargetAccounts": [stranger]})
        assert stack.run(minutes=30) == [UNMANAGED] and stranger in aws.messages[-1]["message"]


def test_a_second_outage_is_told_although_the_state_store_cannot_be_read(aws, stack, cluster):
    cluster.write_spec(STORE)
    aws.fail("s3", "GetObject", count=10**6, code="AccessDenied", status=403)
    assert stack.run(minutes=30) == [f"WARNING: state store needs attention for {NAME}"]
    assert stack.run(hours=1) == [f"WARNING: restore check needs attention for {NAME}"]  # from the hourly read
    for _ in range(2):
        stack.working.clear()
        assert stack.run(minutes=75) == [f"CRITICAL: backups stopped for {NAME}"]
        stack.working.append(cluster)
        assert stack.run(minutes=30) == [f"RESOLVED: backups stopped for {NAME}"]


def test_a_state_store_that_is_denied_resolves_nothing(aws, stack, cluster):
    stack.working.clear()
    assert len(stack.run(minutes=75)) == 1
    aws.fail("s3", "*", count=10**6, code="AccessDenied", status=403)
    assert stack.run(minutes=45) == [f"WARNING: state store needs attention for {NAME}"]


@pytest.mark.parametrize("backup_store", ["s3://elsewhere/etcd", "s3://denied/backups/etcd"])
def test_resolved_names_a_backup_store_that_may_not_be_read(aws, stack, cluster, backup_store):
    cluster.back_up()
    cluster.write_spec(STORE, backup_store=backup_store)
    allow = {"Effect": "Allow", "Action": "*", "Resource": "*"}
    for function in ("audit", "restore"):
        aws.allow(function, [{"Statement": [allow, {**allow, "Effect": "Deny", "Resource": "arn:aws:s3:::denied*"}]}])
    stack.run(minutes=30)
    aws.zones_without_capacity = {"eu-west-2a"}
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down for {NAME}"]
    aws.zones_without_capacity = set()
    assert stack.run(minutes=45) == [f"RESOLVED: etcd is down for {NAME}"]
    assert backup_store.split("/")[2] in aws.messages[-1]["message"] and not stack.text.startswith("OK")


def test_an_empty_etcd_on_blank_volumes_resolves_nothing(aws, stack, cluster):
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [LOST]
    cluster.update_by_kops()
    put_on(aws, cluster, {f"{etcd}/a": replaced_image(etcd, "a", "a") for etcd in ("main", "events")})
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    assert stack.run(hours=2) == [EMPTIED]
    assert apply(aws, invoke_offered(aws, stack.text))["stage"] == "done"
    assert stack.run(minutes=90) == [f"RESOLVED: volumes lost for {NAME}"]


@pytest.mark.parametrize(("retained", "end"), [(2, "time"), (2, "restore")])
@pytest.mark.slow
def test_a_loss_of_data_outlasts_the_last_good_backup(aws, retained, end):
    aws.advance(hours=2)
    settings = {"RETAIN_COUNT": str(retained), "HOURLY_RETAIN_COUNT": "0", "SNAPSHOT_LOCK": "none"}
    stack = Stack(aws, STATE_STORE="none", **settings)
    cluster = aws.cluster(control_plane_nodes=1)

    def next_day():
        aws.advance(hours=23, minutes=30)
        return stack.run(minutes=30)

    assert next_day() == []
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    assert [subject for _ in range(5) for subject in next_day()] == [EMPTIED]
    assert stack.text.startswith("CRITICAL") and refusal(plan, aws, cluster).type == "BackupDoubtful"
    if end == "restore":
        assert apply(aws, invoke_offered(aws, stack.text.partition("anyway")[2]))["stage"] == "done"
    last = [] if end == "time" else [f"RESOLVED: data may be lost for {NAME}"]
    assert [subject for _ in range(4) for subject in next_day()] == last
    assert stack.text.startswith("CRITICAL") == (end == "time")


def test_a_warning_does_not_delay_resolved(aws, stack, cluster):
    set_versioning(aws, "Suspended")
    assert stack.run(minutes=30) == [f"WARNING: state store needs attention for {NAME}"]
    file = cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-spec")
    spec = aws.boto("s3").get_object(**file)["Body"].read()
    aws.boto("s3").delete_object(**file)
    assert stack.run(minutes=30) == [f"CRITICAL: state store unsafe for {NAME}"]
    aws.boto("s3").put_object(**file, Body=spec)
    assert stack.run(minutes=30) == [f"RESOLVED: state store unsafe for {NAME}"]
    assert "These warnings stand: state_store_unsafe." in aws.messages[-1]["message"]
    set_versioning(aws, "Enabled")
    assert stack.run(minutes=30) == []


def test_the_account_gets_its_own_resolved(aws, stack, cluster):
    [policy] = aws.policies.values()
    policy.state = "DISABLED"
    assert stack.run(minutes=45) == ["CRITICAL: policy missing"]
    assert stack.run(minutes=30) == ["WARNING: etcd backup settings were changed", "RESOLVED: policy missing"]


# Every excuse has a limit


def wipe(aws, stack, cluster):
    stack.working.remove(cluster)
    cluster.delete_by_kops(STORE)
    for id in [id for id in aws.ec2.snapshots if aws.ec2.tags[id].get("KubernetesCluster") == cluster.name]:
        aws.ec2.delete_snapshot(id)


def test_a_cluster_that_is_wiped_with_all_its_snapshots_is_missed_for_four_days(aws, stack, cluster):
    stack.add_cluster("other.mycompany.tld")
    wipe(aws, stack, cluster)
    assert stack.run(minutes=30) == [DELETED]
    assert aws.command("audit").returncode == aws.command("audit", NAME).returncode == 3
    outage = aws.fail("dynamodb", "Scan", count=10**6, code="AccessDeniedException", status=400)
    assert [aws.invoke("audit", CHANGES)["worst"] for _ in range(3)] == ["warning"] * 3
    assert "never restored" not in str(aws.messages)
    outage.count = 0
    aws.advance(days=4)
    assert stack.run(minutes=45) == [NEVER_RESTORED] and stack.text.startswith("OK: 1 cluster")


def test_a_restore_that_has_stopped_does_not_hide_a_loss(aws, stack, cluster):
    stopped_at(aws, cluster, "creating_volumes")
    assert stack.run(minutes=60) == [f"CRITICAL: restore unfinished for {NAME}"]
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [LOST]


def test_only_a_drill_without_options_counts(aws, stack, cluster):
    cluster.back_up()
    denial = aws.fail("ebs", "StartSnapshot", count=10**6, code="AccessDeniedException", status=403)
    assert ask(aws, cluster, "drill")["problem"] and stack.run(minutes=30) == [NOT_RESTORABLE]
    for _ in range(2):
        assert ask(aws, cluster, "drill", copy=True)["stage"] == "done"
    assert stack.run(minutes=30) == [] and stack.text.startswith("CRITICAL")
    assert aws.plan_and_restore({"cluster": NAME, "copy": True})["stage"] == "done"
    assert stack.run(minutes=30) == [] and stack.text.startswith("CRITICAL")
    denial.count = 0
    assert ask(aws, cluster, "drill")["stage"] == "done"
    assert stack.run(minutes=30) == [f"RESOLVED: not restorable for {NAME}"]


def test_the_alarm_nospace_is_critical_until_a_backup_lacks_it(aws, stack, tmp_path):
    backups = Backups(aws, tmp_path)
    backups.cluster.write_spec(STORE)

    def run(steps, is_full):
        return [
            subject
            for _ in range(steps)
            if backups.by_kops(Data(5_000, aws.now, is_full=is_full))
            for subject in stack.run(minutes=15)
        ]

    for volume in backups.cluster.volumes.values():
        aws.planned_snapshots[volume] = ["missing"] * 10
    assert run(2, is_full=True) == [f"CRITICAL: etcd is full for {NAME}"] and "explain etcd-is-full" in stack.text
    assert run(5, is_full=False) == [f"RESOLVED: etcd is full for {NAME}"]


def test_a_region_without_clusters_and_stack_fails_the_command(aws):
    aws.has_stack = False
    run = aws.command("audit", "--state", "none")
    assert run.returncode == 3 and "No clusters were found in eu-west-2" in run.stdout


# Noise


@pytest.mark.parametrize("cause", ["other bucket", "deleted keys"])
def test_a_refused_check_does_not_outlast_its_cause(aws, stack, cause):
    cluster, s3 = stack.add_cluster(), aws.boto("s3")
    keys = cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml")
    if cause == "other bucket":
        s3.create_bucket(Bucket="other", CreateBucketConfiguration={"LocationConstraint": aws.region})
        aws.settings["STATE_STORE"] = "s3://other"
    else:
        s3.delete_object(**keys)
    assert stack.run(hours=1) == [f"CRITICAL: state store unsafe for {NAME}"]
    assert ("parameter StateStore" in aws.messages[-1]["message"]) == (cause == "other bucket")
    aws.settings["STATE_STORE"] = STORE
    s3.put_object(**keys, Body=b"secret")
    assert stack.run(minutes=45) == [f"RESOLVED: state store unsafe for {NAME}"]


def test_the_snapshot_of_another_schedule_at_the_same_time_counts(aws, stack, cluster):
    """The emulated DLM runs no cron rules, so this one is daily, too. It keeps its snapshots longer."""
    [policy] = aws.policies.values()
    policy.details["Schedules"].append(policy.details["Schedules"][0] | {"Name": "Ours", "RetainRule": {"Count": 60}})
    aws.advance(days=3)
    assert stack.run(minutes=30) == [] and "3/3" in stack.text
    assert stack.audits[-1]["clusters"][0]["locked_until"].startswith(f"{aws.now + timedelta(days=7):%F}")


def test_a_tag_that_stops_dlm_is_told_once_and_pages(aws, stack, cluster):
    tags = aws.ec2.tags[cluster.volumes["main/a"]]
    tags["SnapshotCreator"] = "kops"
    assert stack.run(hours=2) == ["CRITICAL: volume tag wrong"] and pages(aws) == 1
    del tags["SnapshotCreator"]
    assert stack.run(hours=2)[-1] == "RESOLVED: volume tag wrong"


def test_dlm_that_keeps_stopping_pages_once_with_its_cause(aws, stack, cluster):
    other = stack.add_cluster("other.mycompany.tld")
    event = json.loads((ROOT / "events/converge/policy-error.json").read_text())
    [policy] = aws.policies.values()
    event["detail"]["policy_id"] = policy.arn
    aws.dlm_error = cause = event["detail"]["cause"]
    for step in range(10):
        stack.run(minutes=15)
        if policy.state == "ERROR":
            aws.invoke("converge", event)
        assert step < 7 or pages(aws) == 1
    subjects = sorted(message["subject"].partition(" in ")[0] for message in aws.messages)
    assert subjects == ["CRITICAL: DLM stopped taking etcd snapshots", "CRITICAL: policy missing"]
    assert all(cause in message["message"] for message in aws.messages)

    aws.dlm_error, before = None, set(aws.ec2.snapshots)
    for _ in range(12):
        if told := stack.run(minutes=15):
            break
    assert told == ["RESOLVED: policy missing"] and aws.ec2.snapshots.keys() - before
    # Any cluster's snapshot shows that DLM works.
    for id in [id for id in aws.ec2.snapshots if aws.ec2.tags[id].get("KubernetesCluster") == other.name]:
        aws.ec2.delete_snapshot(id)
    assert "policy_missing" not in aws.invoke("audit", {"clusters": [other.name]})["text"]


# The record


def test_only_the_audit_of_every_15_minutes_has_a_record_and_feeds_the_alarms(aws, stack, cluster):
    cluster.lose_volumes()
    # The daily list only has an unconfirmed finding if the other audits have stopped.
    aws.advance(minutes=45)
    alarms = [template.properties(name)["MetricName"] for name in ("FindingsCritical", "NoAudit")]
    before = [metric(aws, name) for name in alarms]
    aws.calls.clear()
    for event in ({}, {"alert": False}, {"widgetContext": {}}):
        aws.invoke("audit", event)
    assert all(aws.invoke("audit", SCHEDULED_EVENT)["alerted"] for _ in range(2))
    assert not calls_of(aws, "PutItem") and [metric(aws, name) for name in alarms] == before
    assert stack.run(minutes=30) == [LOST]
    assert [metric(aws, name)[len(before[0]) :] for name in alarms] == [[0, 1], [0, 1]]


@pytest.mark.parametrize("event", [{"alert": "all"}, {**CHANGES, "clusters": [NAME]}])
def test_wrong_events_are_refused(aws, event):
    assert refusal(aws.invoke, "audit", event).type == "InvalidEvent"


@pytest.mark.parametrize("operation", ["GetItem", "PutItem", "*"])
def test_a_denied_record_loses_no_alert(aws, cluster, operation):
    cluster.lose_volumes()
    aws.fail("dynamodb", operation, count=10**6, code="AccessDeniedException", status=400)
    for event in (CHANGES, SCHEDULED_EVENT):
        assert ("Alerts may be repeated" in aws.invoke("audit", event)["text"]) == (event == CHANGES)
        aws.advance(minutes=45)
    critical = [message["subject"] for message in aws.messages if not message["subject"].startswith("WARNING")]
    assert [subject.startswith(LOST) for subject in critical] == [True, True]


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
        assert not aws.invoke("audit", CHANGES)["alerted"]
        with aws.server.lock:
            aws.clock.move_to(aws.now + timedelta(minutes=10))
        assert aws.invoke("audit", CHANGES)["alerted"]
    slow.result()
    assert stack.run(minutes=30) == []
    aws.restore({"cluster": NAME})
    assert stack.run(minutes=30) == [f"RESOLVED: volumes lost for {NAME}"]
