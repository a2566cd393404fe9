"""Tests snapshot locks. Which snapshot is locked is also tested in functions/restore/src/locks/decide.rs."""

import re
from contextlib import suppress

import pytest
from botocore.exceptions import ClientError

from harness.aws import SCHEDULED_EVENT
from harness.images import put_on, replaced_image
from harness.invariants import assert_runs_on, volumes_of
from harness.restore_helpers import apply, ask, calls_of, deny

OFF = [{"Key": "etcd-backup", "Value": "off"}]


def managed_cluster(aws, nodes=1, **settings):
    """A cluster with its first daily snapshots. There are no hourly ones."""
    aws.settings |= {"HOURLY_RETAIN_COUNT": "0", **settings}
    cluster = aws.cluster(control_plane_nodes=nodes)
    aws.invoke("converge", {})
    aws.advance(days=1)
    return cluster


def check(aws, days=0):
    """Lets the stack make its check now, or on each of the next days."""
    for _ in range(days or 1):
        aws.advance(days=min(days, 1))
        aws.invoke("restore", SCHEDULED_EVENT)


def locks(aws):
    """The mode and the days of each lock that hasn't ended."""
    found = aws.boto("ec2").describe_locked_snapshots()["Snapshots"]
    return {
        lock["SnapshotId"]: (lock["LockState"], lock["LockDuration"])
        for lock in found
        if lock["LockState"] != "expired"
    }


def snapshots_of(aws, volume):
    return [snapshot.id for snapshot in aws.ec2.snapshots.values() if snapshot.volume_id == volume]


def findings(aws):
    return {finding["kind"]: finding for finding in aws.invoke("audit", {})["findings"]}


def empty_etcd(aws, cluster):
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})


@pytest.mark.parametrize(("settings", "mode"), [({}, "governance"), ({"SNAPSHOT_LOCK": "compliance"}, "compliance")])
def test_each_day_one_daily_snapshot_is_read_and_locked(aws, settings, mode):
    cluster = managed_cluster(aws, nodes=3, HOURLY_RETAIN_COUNT="2", **settings)
    assert aws.invoke("audit", {})["clusters"][0]["locked_until"] is None
    check(aws)
    check(aws, days=1)

    assert [*locks(aws).values()] == [(mode, 7)] * 2
    listed = {backup["id"]: backup for backup in ask(aws, cluster, "list")["backups"]}
    for id in locks(aws):
        assert aws.ec2.tags[id]["aws:dlm:lifecycle-schedule-name"].startswith("Daily") and listed[id]["good"]
    assert {id for id, backup in listed.items() if "locked_until" in backup} == {*locks(aws)}
    text = ask(aws, cluster, "list")["text"]
    assert {*re.findall(r"(snap-\w+) \+2 +locked until 2026-1", text)} == {*locks(aws)}
    assert max(len(line) for line in text.splitlines() if line.startswith("  ")) <= 80, text
    aws.page_size = 1
    audit = aws.invoke("audit", {})
    assert audit["clusters"][0]["locked_until"].startswith("2026-12-01T07:3") and not audit["findings"]
    assert re.search(f"^{cluster.name} .* 2026-12-01 ", audit["text"], re.MULTILINE)
    assert "locked until 2026-12-01 07:3" in aws.invoke("audit", {"widgetContext": {}})


def test_a_damaged_snapshot_is_not_locked_and_its_lock_does_not_count(aws):
    cluster = managed_cluster(aws)
    [snapshot] = snapshots_of(aws, cluster.volumes["main/a"])
    aws.ec2.snapshots[snapshot].image = None
    check(aws)
    assert not locks(aws)
    aws.boto("ec2").lock_snapshot(SnapshotId=snapshot, LockMode="governance", LockDuration=7)
    assert aws.invoke("audit", {})["clusters"][0]["locked_until"] is None


@pytest.mark.parametrize(
    ("rule", "hours", "days"),
    [
        ({"Count": 5}, 24, [3]),
        ({"Count": 8}, 12, [2]),
        ({"Count": 3}, 24, [1]),
        ({"Count": 25}, 2, [1]),
        ({"Count": 24}, 2, []),
        ({"Count": 2}, 24, []),
        ({"Interval": 2, "IntervalUnit": "DAYS"}, 24, []),
        ({"Interval": 4, "IntervalUnit": "DAYS"}, 24, [2]),
        ({"Interval": 1, "IntervalUnit": "WEEKS"}, 24, [5]),
        ({"Interval": 1, "IntervalUnit": "MONTHS"}, 24, [7]),
    ],
)
def test_the_policy_itself_limits_the_lock(aws, rule, hours, days):
    managed_cluster(aws)
    [policy] = aws.policies.values()
    [schedule] = policy.details["Schedules"]
    schedule["RetainRule"], schedule["CreateRule"]["Interval"] = rule, hours
    check(aws)
    assert [duration for _, duration in locks(aws).values()] == days
    assert ("lock_failed" in findings(aws)) == (not days)


def test_only_a_lower_retention_leaves_orphans(aws):
    volume = managed_cluster(aws, RETAIN_COUNT="5").volumes["main/a"]
    check(aws, days=7)
    assert len(snapshots_of(aws, volume)) == 5

    last = snapshots_of(aws, volume)[-1]
    aws.plan_and_converge(settings={"RETAIN_COUNT": "2"})
    aws.advance(days=6)
    assert not locks(aws) and last in snapshots_of(aws, volume)[:-2]


def test_three_weeks_after_etcd_was_emptied_its_data_comes_back(aws, restore_rules):
    cluster = managed_cluster(aws, SNAPSHOT_LOCK="compliance")
    check(aws)
    [good] = locks(aws)
    empty_etcd(aws, cluster)
    check(aws, days=2)
    assert locks(aws) == {good: ("compliance", 90)}
    audit = aws.invoke("audit", {})
    [finding] = audit["findings"]
    assert re.search(f"{good} of .* is locked until 2027-02-21", finding["message"])
    assert "lock-snapshot" not in audit["text"]

    check(aws, days=19)
    assert [call.parameters["LockDuration"] for call in calls_of(aws, "LockSnapshot")].count(90) == 1
    assert [*findings(aws)] == ["not_restorable"]
    assert re.findall(r"(snap-\w+) +locked until 2027-02-21", ask(aws, cluster, "list")["text"]) == [good]
    done = apply(aws, ask(aws, cluster, "plan", backup=good))
    assert (done["stage"], done["backup"]["id"]) == ("done", good)


def test_the_last_snapshot_of_a_lost_cluster_is_locked_once_for_each_loss(aws):
    cluster = managed_cluster(aws)
    last = cluster.back_up()["main/a"]
    cluster.lose_volumes()
    assert "is locked" not in aws.invoke("audit", {})["text"]
    check(aws, days=1)
    assert locks(aws) == {last: ("governance", 90)}
    assert re.search(f"{last} of .* is locked until 2027-02-22", findings(aws)["volume_missing"]["message"])

    # Only EC2 knows that the lock is gone.
    aws.boto("ec2").unlock_snapshot(SnapshotId=last)
    check(aws, days=2)
    text = aws.invoke("audit", {})["text"]
    assert not locks(aws) and "is locked" not in text

    assert aws.restore({"cluster": cluster.name})["stage"] == "done"
    later = cluster.back_up()["main/a"]
    cluster.lose_volumes()
    check(aws, days=1)
    assert locks(aws) == {later: ("governance", 90)}


def test_the_last_good_snapshot_is_locked_if_the_data_is_destroyed_on_volumes_that_stay(aws):
    cluster = managed_cluster(aws, RETAIN_COUNT="4")
    check(aws)
    [good] = locks(aws)
    aws.ec2.volumes[cluster.volumes["main/a"]].image = None
    check(aws, days=2)
    aws.advance(days=3)
    check(aws, days=1)
    assert locks(aws) == {good: ("governance", 90)}
    assert ask(aws, cluster, "plan")["backup"]["id"] == good


def test_a_plan_of_a_person_cancels_neither_the_lock_nor_the_drill_of_that_day(aws):
    cluster = managed_cluster(aws, DRILL_INTERVAL_DAYS="7")
    ask(aws, cluster, "plan")
    check(aws)
    assert locks(aws) and calls_of(aws, "DeleteVolume")


def test_a_longer_lock_of_a_person_stays(aws):
    cluster = managed_cluster(aws)
    [snapshot] = snapshots_of(aws, cluster.volumes["main/a"])
    aws.boto("ec2").lock_snapshot(SnapshotId=snapshot, LockMode="governance", LockDuration=365)
    check(aws)
    cluster.lose_volumes()
    check(aws, days=1)
    assert not calls_of(aws, "LockSnapshot")
    assert "is locked until 2027-11-23" in findings(aws)["volume_missing"]["message"]


def test_a_lock_that_a_person_sets_meanwhile_stays(aws):
    managed_cluster(aws, HOURLY_RETAIN_COUNT="24")

    def lock_while_it_is_read(call):
        if call.operation == "ListSnapshotBlocks" and calls_of(aws, "DescribeLockedSnapshots"):
            snapshot = call.parameters["SnapshotId"]
            aws.boto("ec2").lock_snapshot(SnapshotId=snapshot, LockMode="governance", LockDuration=365)

    aws.after_each_call.append(lock_while_it_is_read)
    check(aws)
    assert [*locks(aws).values()] == [("governance", 365)] and not calls_of(aws, "LockSnapshot")


def test_a_snapshot_that_dlm_deletes_sooner_is_not_locked(aws):
    managed_cluster(aws)
    [policy] = aws.policies.values()
    [daily] = policy.details["Schedules"]
    short = {"Name": "Short", "CreateRule": daily["CreateRule"] | {"Times": ["06:45"]}, "RetainRule": {"Count": 2}}
    policy.details["Schedules"].append(daily | short)
    check(aws, days=1)
    schedules = {id: aws.ec2.tags[id].get("aws:dlm:lifecycle-schedule-name") for id in aws.ec2.snapshots}
    assert "Short" in schedules.values() and [schedules[id] for id in locks(aws)] == [daily["Name"]]


def test_another_start_time_is_no_loss(aws):
    managed_cluster(aws)
    aws.settings["START_TIME"] = "06:20"
    assert aws.invoke("converge", {})["outcome"] == "changed"
    check(aws)
    assert [*locks(aws).values()] == [("governance", 7)]


@pytest.mark.parametrize("why", ["none", "no stack", "not managed", "off", "deleted"])
def test_when_nothing_is_locked(aws, why):
    cluster = managed_cluster(aws, SNAPSHOT_LOCK="none" if why == "none" else "governance")
    aws.has_stack = why != "no stack"
    if why == "not managed":
        next(iter(aws.policies.values())).tags.clear()
    if why == "off":
        aws.boto("ec2").create_tags(Resources=[*cluster.volumes.values()], Tags=OFF)
        aws.advance(days=1)
    if why != "deleted":
        check(aws) if aws.has_stack else aws.command("audit")
    cluster.lose_volumes()
    if why == "deleted":
        aws.autoscaling.autoscaling_groups.clear()
    if aws.has_stack:
        check(aws, days=1)
    assert "is locked" not in aws.command("audit").stdout
    assert not calls_of(aws, "LockSnapshot")


def test_the_plan_for_an_existing_policy_says_that_locks_will_begin(aws):
    policy = aws.policies[aws.invoke("converge", {})["policy_id"]]
    assert "lock" not in aws.invoke("converge", {"action": "plan"})["text"]
    policy.tags.clear()
    assert "will begin to lock snapshots" in aws.invoke("converge", {"action": "plan"})["text"]
    assert "lock" not in aws.invoke("converge", {"action": "plan"}, settings={"SNAPSHOT_LOCK": "none"})["text"]


@pytest.mark.parametrize("action", ["ec2:LockSnapshot", "ec2:DescribeLockedSnapshots"])
@pytest.mark.slow
def test_a_failed_lock_is_a_warning_and_stops_nothing(aws, action):
    cluster = managed_cluster(aws, DRILL_INTERVAL_DAYS="7")
    refusal = deny(aws, action)
    check(aws)
    assert ask(aws, cluster, "plan")["stage"] == "planned"
    audit = aws.invoke("audit", {})
    [finding], [summary] = audit["findings"], audit["clusters"]
    assert (finding["kind"], finding["severity"]) == ("lock_failed", "warning") and refusal in finding["message"]
    assert summary["restorable"] and summary["last_drill"]["seconds"] is not None
    assert ("are unknown" in ask(aws, cluster, "list")["text"]) == ("Describe" in action)

    cluster.lose_volumes()
    check(aws, days=1)
    assert "lock_failed" in findings(aws)
    assert aws.restore({"cluster": cluster.name})["stage"] == "done"
    del aws.permissions["restore"]
    check(aws, days=1)
    assert not findings(aws)


def test_the_audit_says_if_it_cannot_see_the_locks(aws):
    managed_cluster(aws)
    check(aws)
    aws.fail("ec2", "DescribeLockedSnapshots", code="UnauthorizedOperation", status=403)
    audit = aws.invoke("audit", {})
    assert audit["clusters"][0]["locked_until"] is None and "locks of the snapshots were not checked" in audit["text"]


def test_a_lost_answer_is_no_failure(aws):
    managed_cluster(aws, SNAPSHOT_LOCK="compliance")
    aws.fail("ec2", "LockSnapshot", drop_answer=True)
    check(aws)
    assert len(calls_of(aws, "LockSnapshot")) == 2 and len(locks(aws)) == 1 and not findings(aws)


def test_the_cluster_comes_back_after_somebody_has_deleted_all_that_can_be_deleted(aws, restore_rules):
    cluster = managed_cluster(aws, nodes=3, SNAPSHOT_LOCK="compliance")
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    check(aws)
    ec2, s3 = aws.boto("ec2"), aws.boto("s3")

    cluster.lose_volumes()
    for id in [*aws.ec2.snapshots]:
        with suppress(ClientError):
            ec2.unlock_snapshot(SnapshotId=id)
        with suppress(ClientError):
            ec2.delete_snapshot(SnapshotId=id)
    for file in s3.list_object_versions(Bucket="my-kops-state")["Versions"]:
        if re.search(r"/backups/etcd/\w+/\d", file["Key"]):
            s3.delete_object(Bucket="my-kops-state", Key=file["Key"], VersionId=file["VersionId"])
    [left] = aws.ec2.snapshots

    done = aws.restore({"cluster": cluster.name})
    assert (done["stage"], done["healthy"], done["backup"]["id"]) == ("done", True, left)
    assert len(volumes_of(done)) == 6
    assert_runs_on(aws, cluster, volumes_of(done))
