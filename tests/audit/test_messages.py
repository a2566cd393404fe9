"""An alert is about one matter, and its subject says the effect."""

import json
import re

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.invariants import run_commands
from harness.stack import STORE, at_time, metric, snapshots_of_dlm

NAME = "k8s.mycompany.tld"


def last_text(aws):
    return aws.messages[-1]["message"]


def morning(aws, stack, days=1):
    sent = []
    for _ in range(days):
        at_time(aws, "07:20")
        sent += stack.run(minutes=30)
    return sent


def test_the_subject_says_the_effect_the_worst_first(aws, stack):
    dev, stage, prod = (stack.add_cluster(name, nodes) for name, nodes in [("a.io", 1), ("b.io", 3), ("c.io", 1)])
    stack.run(minutes=15)
    stack.delete(dev)
    prod.lose_volumes()
    assert stack.run(minutes=30) == ["CRITICAL: etcd is down, volumes lost for c.io; cluster was deleted for a.io"]
    assert last_text(aws).startswith("CRITICAL  c.io  volume_missing\nc.io is down.")
    assert "\nc.io: DOWN, restorable" in last_text(aws) and "\na.io: deleted," in last_text(aws)
    stage.lose_volumes("main/b")
    assert stack.run(minutes=30) == ["CRITICAL: one of three members lost for b.io"]


def test_one_lost_member_of_main_does_not_hide_that_events_is_down(aws, stack):
    cluster = stack.add_cluster(control_plane_nodes=3)
    stack.run(minutes=15)
    cluster.lose_volumes("main/a", "events/a", "events/b")
    assert stack.run(minutes=30) == [f"CRITICAL: etcd of events is down, volumes lost for {NAME}"]


def test_an_alert_only_has_the_clusters_concerned(aws, stack):
    prod, dev, _ = (stack.add_cluster(name) for name in (NAME, "dev.io", "healthy.io"))
    aws.advance(days=1)
    stack.run(minutes=15)
    stack.delete(dev)
    stack.run(minutes=30)
    assert aws.command("accept", "dev.io", "--yes").returncode == 0
    stack.run(minutes=30)
    prod.lose_volumes()
    assert len(stack.run(minutes=30)) == 1
    assert not re.search("dev.io|healthy.io|deleted-cluster", last_text(aws)) and "dev.io" in stack.text
    assert len(metric(aws, "BackupAgeHours", Cluster=NAME)) == len(stack.audits)


def test_the_daily_list_is_a_reminder_and_each_message_is_a_line_of_the_log(aws, stack):
    cluster = stack.add_cluster()
    morning(aws, stack)
    at_time(aws, "06:05")
    stack.run(minutes=15)
    cluster.lose_volumes()
    stack.run(minutes=105)
    aws.restore({"cluster": NAME})
    aws.settings["RETAIN_COUNT"] = "20"
    stack.run(hours=2)
    logs = [function.logs() for name in ("audit", "restore", "converge") for function in aws._started[name]]
    lines = {it.pop("subject"): it for it in map(json.loads, re.findall(r'^{.*"subject".*', "\n".join(logs), re.M))}
    assert aws.messages[1]["subject"].startswith(f"CRITICAL: reminder: etcd is down, volumes lost for {NAME} in")
    loss = {"clusters": [NAME], "kinds": ["volume_missing"]}
    restore = {"type": "restore", "severity": "info", "clusters": [NAME], "kinds": []}
    expected = [
        {"type": "alert", "severity": "critical", **loss},
        {"type": "reminder", "severity": "critical", **loss},
        {"type": "resolved", "severity": "info", **loss},
        {"type": "notice", "severity": "info", "clusters": [], "kinds": []},
        restore,
        restore,
    ]
    found = [lines[message["subject"]] for message in aws.messages]
    assert len(found) == len(expected) and all(line in found for line in expected), found


@pytest.mark.parametrize("hourly", cases(["24"], ["0"]))
def test_resolved_names_the_missed_runs_and_no_warning_repeats_them(aws, stack, hourly):
    aws.settings["HOURLY_RETAIN_COUNT"] = hourly
    aws.plan_and_converge()
    stack.add_cluster()
    morning(aws, stack, 2)
    aws.dlm_misses_runs = True
    assert f"CRITICAL: snapshot missing for {NAME}" in morning(aws, stack, 2)
    aws.dlm_misses_runs = False
    assert morning(aws, stack) + stack.run(hours=2) == [f"RESOLVED: snapshot missing for {NAME}"]
    assert "DLM has missed 2 daily runs: 2026-11-25 06:00 UTC, 2026-11-26 06:00 UTC." in last_text(aws)
    assert morning(aws, stack) == [] and " 4/6 " in stack.text


def test_a_daily_run_that_is_missed_after_an_outage_is_news(aws, stack):
    cluster = stack.add_cluster()
    morning(aws, stack)
    aws.dlm_misses_runs = True
    morning(aws, stack)
    aws.dlm_misses_runs = False
    stack.run(hours=2)
    at_time(aws, "06:20")
    for snapshot in snapshots_of_dlm(aws, "Daily"):
        if snapshot.start_time.date() == aws.now.date() and snapshot.volume_id == cluster.volumes["main/a"]:
            aws.ec2.delete_snapshot(snapshot.id)
    assert f"WARNING: retention wrong for {NAME}" in morning(aws, stack)


@pytest.mark.parametrize("is_one_left", [True, False])
def test_a_deletion_says_which_members_lack_snapshots_and_which_days_are_left(aws, stack, is_one_left):
    aws.settings |= {"STATE_STORE": "none", "SNAPSHOT_LOCK": "none"}
    cluster = stack.add_cluster(control_plane_nodes=3)
    aws.advance(days=5)
    stack.run(minutes=15)
    volumes = [cluster.volumes[f"main/{member}"] for member in ("bc" if is_one_left else "abc")]
    for snapshot in snapshots_of_dlm(aws, "Daily"):
        if snapshot.volume_id in volumes and snapshot.start_time.day in (23, 24):
            aws.ec2.delete_snapshot(snapshot.id)
    stack.run(minutes=30)
    who, effect = ("main/b, main/c lack", "can still be") if is_one_left else (f"{NAME} lacks", "and can't be")
    assert re.search(f"{who} the snapshots of 2 of the last .* {effect} restored", last_text(aws)), last_text(aws)


def test_the_alert_and_the_plan_agree_about_a_lost_events(aws, stack):
    cluster = stack.add_cluster()
    stack.run(minutes=15)
    cluster.lose_volumes("events/a")
    assert stack.run(minutes=30) == [f"CRITICAL: etcd of events is down, volumes lost for {NAME}"]
    plan = aws.command("restore", NAME, "--dry-run").stdout
    assert "Restore the cluster" in last_text(aws) and "needs a restore" in plan
    assert "may not help" not in plan and "are in use" not in plan


@pytest.mark.parametrize("members", cases(["main/a"], ["main/a events/a", "events/a"]))
def test_the_alert_names_a_detached_volume_that_has_lost_all_its_tags(aws, stack, members):
    cluster = stack.add_cluster()
    morning(aws, stack)
    volumes = dict(cluster.volumes)
    aws.boto("ec2").delete_tags(Resources=[volumes[member] for member in members.split()])
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=15)
    etcd, first = "etcd" if "main" in members else "etcd of events", members.split()[0]
    assert stack.run(minutes=30) == [f"CRITICAL: {etcd} is down, tags of volumes lost for {NAME}"]
    assert f"{volumes[first]} ({first})" in last_text(aws) and "has no volumes" not in last_text(aws)
    run_commands(aws, last_text(aws), "aws ec2 create-tags")
    assert [one for one in stack.run(hours=2) if "RESOLVED" in one] and cluster.volumes == volumes
    assert stack.text.startswith("OK")


def test_a_restore_of_blank_volumes_offers_no_rollback(aws, stack):
    cluster = stack.add_cluster()
    stack.run(minutes=15)
    assert "To go back" in aws.plan_and_restore({"cluster": NAME})["text"]
    aws.advance(hours=1)
    cluster.back_up_by_kops(STORE)
    aws.advance(minutes=5)
    cluster.lose_volumes()
    cluster.update_by_kops()
    restored = aws.plan_and_restore({"cluster": NAME})
    assert restored["stage"] == "done" and "To go back" not in restored["text"]


def test_a_lower_count_waits_for_consent(aws, stack):
    stack.add_cluster()
    aws.settings["RETAIN_COUNT"] = "7"
    aws.invoke("converge", SCHEDULED_EVENT)
    assert stack.run(minutes=30) == ["WARNING: a change waits for consent"]


@pytest.mark.parametrize("has_earlier_outage", cases([False], [True]))
def test_a_warning_about_hourly_runs_hides_no_missed_daily_run(aws, stack, has_earlier_outage):
    stack.add_cluster()
    morning(aws, stack)
    for start in ["13:00"] * has_earlier_outage + ["01:50"]:
        at_time(aws, start)
        aws.dlm_misses_runs = True
        aws.advance(hours=4)
        stack.run(minutes=45)
        aws.dlm_misses_runs = False
        sent = stack.run(minutes=90)
    assert f"WARNING: retention wrong for {NAME}" in sent


def test_resolved_names_a_daily_run_that_is_not_yet_judged(aws, stack):
    stack.add_cluster()
    morning(aws, stack)
    at_time(aws, "05:20")
    aws.boto("dlm").update_lifecycle_policy(PolicyId=next(iter(aws.policies)), State="DISABLED")
    assert stack.run(only=("audit",), hours=1) == ["CRITICAL: policy missing"]
    aws.invoke("converge", SCHEDULED_EVENT)
    assert stack.run(minutes=30) == ["RESOLVED: policy missing"]
    assert "The daily run of 2026-11-24 06:00 UTC has left no snapshot" in last_text(aws)


def test_tags_are_not_offered_if_etcd_would_still_lack_its_quorum(aws, stack):
    cluster = stack.add_cluster(control_plane_nodes=3)
    morning(aws, stack)
    volume = cluster.volumes["main/a"]
    cluster.lose_volumes("main/b", "main/c")
    aws.boto("ec2").delete_tags(Resources=[volume])
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=15)
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    assert volume in last_text(aws) and "create-tags" not in last_text(aws)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_tags_are_not_offered_for_one_of_two_volumes_of_a_member(aws, stack, is_deleted):
    cluster, ec2 = stack.add_cluster(), aws.boto("ec2")
    morning(aws, stack)
    real = cluster.volumes["main/a"]
    [old] = [snapshot for snapshot in snapshots_of_dlm(aws, "Daily") if snapshot.volume_id == real]
    tags = [{"ResourceType": "volume", "Tags": [{"Key": key, "Value": it} for key, it in aws.ec2.tags[real].items()]}]
    stale = ec2.create_volume(SnapshotId=old.id, AvailabilityZone="eu-west-2a", TagSpecifications=tags)["VolumeId"]
    at_time(aws, "08:45")
    ec2.delete_tags(Resources=[stale])
    if is_deleted:
        cluster.lose_volumes("main/a")
    else:
        ec2.delete_tags(Resources=[real])
        ec2.terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=15)
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    text = last_text(aws)
    assert "create-tags" not in text and "may have old data" in text
    assert f"{stale} (main/a)" in text and (real in text) != is_deleted


def test_resolved_names_no_run_of_an_earlier_outage(aws, stack):
    stack.add_cluster()
    morning(aws, stack)
    aws.dlm_misses_runs = True
    morning(aws, stack)
    assert stack.run(minutes=30) == []
    assert aws.messages[-1]["subject"].startswith(f"CRITICAL: snapshot missing for {NAME}")
    aws.dlm_misses_runs = False
    assert stack.run(hours=2) == [f"RESOLVED: snapshot missing for {NAME}"] and "has missed" in last_text(aws)
    aws.boto("dlm").update_lifecycle_policy(PolicyId=next(iter(aws.policies)), State="DISABLED")
    assert stack.run(only=("audit",), minutes=30) == ["CRITICAL: policy missing"]
    assert stack.run(hours=2)[-1] == "RESOLVED: policy missing" and "has missed" not in last_text(aws)


def test_resolved_has_the_worst_loss_and_the_weekly_report_is_no_all_clear(aws, stack):
    aws.settings["WEEKLY_REPORT"] = "true"
    cluster = stack.add_cluster(control_plane_nodes=3)
    at_time(aws, "07:05")
    stack.run(minutes=15)
    cluster.lose_volumes("main/a", "main/b")
    assert "backups: CRITICAL now; the week was" in stack.run(minutes=45)[-1] and f"({NAME})" in last_text(aws)
    cluster.lose_volumes("events/c")
    stack.run(minutes=30)
    aws.plan_and_restore({"cluster": NAME})
    assert stack.run(hours=1) == [f"RESOLVED: volumes lost for {NAME}"]
