"""Tests the findings about retention, about a full policy, and about snapshots that DLM doesn't delete."""

import re

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.invariants import invoke_offered
from harness.restore_helpers import calls_of
from harness.terraform import create_unmanaged_policy


def age(text):
    number, unit = text.split()
    return {"Interval": int(number), "IntervalUnit": unit}


def managed_cluster(aws, daily_age=None, **settings):
    """With an age, the policy is like an adopted one, to which converge has added the hourly schedule."""
    aws.settings |= settings
    cluster = aws.cluster(control_plane_nodes=1)
    policy = aws.policies[aws.invoke("converge", {})["policy_id"]]
    if daily_age:
        policy.details["Schedules"] = [policy.details["Schedules"][0] | {"RetainRule": age(daily_age)}]
        aws.advance(seconds=1)
        aws.invoke("converge", SCHEDULED_EVENT)
        set_daily_age(aws, daily_age)
    return cluster


def set_daily_age(aws, text):
    [policy] = aws.policies.values()
    daily, *others = policy.details["Schedules"]
    aws.advance(seconds=1)
    details = policy.details | {"Schedules": [daily | {"RetainRule": age(text)}, *others]}
    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy.id, PolicyDetails=details)


def daily_snapshots(aws, cluster, member="main/a"):
    of_volume = [one.id for one in aws.ec2.snapshots.values() if one.volume_id == cluster.volumes[member]]
    return [id for id in of_volume if "Daily" in aws.ec2.tags[id].get("aws:dlm:lifecycle-schedule-name", "")]


def found_after(aws, **duration):
    """The kinds of the findings. The stack first checks the cluster and locks a snapshot, if that is due."""
    aws.advance(**duration)
    aws.invoke("restore", SCHEDULED_EVENT)
    return [finding["kind"] for finding in aws.invoke("audit", {})["findings"]]


def unmanaged_cluster(aws, **schedule):
    """A policy has taken its snapshots for 15 days. Then the stack was deployed."""
    aws.settings |= {"SNAPSHOT_LOCK": "none", "HOURLY_RETAIN_COUNT": "0"}
    cluster = aws.cluster(control_plane_nodes=1)
    policy = create_unmanaged_policy(aws, **schedule)
    assert found_after(aws, days=15) == ["policy_unmanaged"]
    return cluster, policy


def adopt(aws, policy):
    """With the hourly schedule, which changes the policy."""
    del aws.settings["HOURLY_RETAIN_COUNT"]
    aws.plan_and_converge()
    assert len(policy.details["Schedules"]) == 2


def delete_oldest(aws, cluster):
    for id in daily_snapshots(aws, cluster)[:12]:
        aws.boto("ec2").delete_snapshot(SnapshotId=id)


def audited(aws, alert="changes"):
    """The cell DAILY, and the kinds of the findings."""
    aws.advance(minutes=15)
    audit = aws.invoke("audit", {"alert": alert})
    return " ".join([*re.findall(r" (\d+/\d+) ", audit["text"]), *(found["kind"] for found in audit["findings"])])


def test_deleted_snapshots_are_told_around_an_adoption_and_a_repair(aws):
    cluster, policy = unmanaged_cluster(aws)
    assert audited(aws) == "14/14 policy_unmanaged"
    delete_oldest(aws, cluster)
    assert audited(aws) == "2/14 retention_wrong policy_unmanaged"

    adopt(aws, policy)

    assert {audited(aws, alert) for alert in ("changes", False, "changes")} == {"2/14 retention_wrong"}
    assert "lacks the snapshots of 12 of the last 14 daily runs" in aws.messages[-1]["message"]

    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy.id, State="DISABLED")
    assert audited(aws) == "2/14 policy_missing retention_wrong"
    aws.invoke("converge", SCHEDULED_EVENT)
    assert audited(aws) == "2/14 retention_wrong"


def set_count(aws, count):
    """This also adopts the policy."""
    aws.settings["RETAIN_COUNT"] = str(count)
    aws.plan_and_converge()


def test_a_raised_age_is_silent_although_older_snapshots_still_expire(aws):
    managed_cluster(aws, "3 DAYS", RETAIN_COUNT="3", HOURLY_RETAIN_COUNT="0", SNAPSHOT_LOCK="none")
    audited(aws)
    assert found_after(aws, days=5) == []
    set_daily_age(aws, "14 DAYS")
    aws.settings["RETAIN_COUNT"] = "14"
    assert found_after(aws, days=2) == []


def test_a_new_count_is_silent_if_a_short_interval_skips_a_run(aws):
    aws.dlm_awaits_start_time = True
    managed_cluster(aws, INTERVAL_HOURS="12", HOURLY_RETAIN_COUNT="0", SNAPSHOT_LOCK="none")
    audited(aws)
    assert found_after(aws, days=2) == []
    set_count(aws, 30)
    assert found_after(aws, days=2) == []


def test_an_age_that_is_too_short_warns_until_it_or_the_setting_is_changed(aws):
    managed_cluster(aws, "1 WEEKS")
    assert found_after(aws, days=1) == ["policy_unmanaged"]
    assert "for 1 week, which is too short for the 14" in aws.messages[-1]["message"]
    assert not aws.invoke("audit", {}, settings={"RETAIN_COUNT": "7"})["findings"]
    assert aws.command("audit", "--local", "--state", "none").stdout.startswith("OK")

    set_daily_age(aws, "1 MONTHS")
    assert not aws.invoke("audit", {}, settings={"RETAIN_COUNT": "31"})["findings"]
    assert len(aws.invoke("audit", {}, settings={"RETAIN_COUNT": "32", "HOURLY_RETAIN_COUNT": "25"})["findings"]) == 2


@pytest.mark.parametrize("by_age", [False, True])
@pytest.mark.parametrize(("hours", "days", "lock_days"), [(24, 4, 2), (3, 9, 7)])
def test_a_retention_that_is_too_short_for_locks_warns_until_it_is_raised(aws, by_age, hours, days, lock_days):
    settings = {"INTERVAL_HOURS": str(hours), "RETAIN_COUNT": str(48 // hours), "HOURLY_RETAIN_COUNT": "0"}
    managed_cluster(aws, "2 DAYS" if by_age else None, **settings)
    assert found_after(aws, days=3) == ["lock_failed"] and not calls_of(aws, "LockSnapshot")
    assert "for 48 hours, so none gets a daily lock" in aws.messages[-1]["message"]
    if by_age:
        set_daily_age(aws, f"{days} DAYS")
    else:
        set_count(aws, days * 24 // hours)
    assert found_after(aws, minutes=1) == found_after(aws, days=1) == []
    assert [call.parameters["LockDuration"] for call in calls_of(aws, "LockSnapshot")] == [lock_days]


def test_a_short_retention_only_warns_if_locks_were_promised(aws):
    managed_cluster(aws, RETAIN_COUNT="2", SNAPSHOT_LOCK="compliance")
    assert found_after(aws, days=1) == ["lock_failed"]
    assert not aws.invoke("audit", {}, settings={"SNAPSHOT_LOCK": "none"})["findings"]
    assert aws.command("audit", "--local", "--state", "none").stdout.startswith("OK")
    next(iter(aws.policies.values())).tags.clear()
    assert found_after(aws, minutes=1) == ["policy_unmanaged"]


def test_a_short_retention_only_warns_once_the_policy_has_it(aws):
    managed_cluster(aws, HOURLY_RETAIN_COUNT="0")
    aws.settings["RETAIN_COUNT"] = "2"
    aws.invoke("converge", SCHEDULED_EVENT)
    assert found_after(aws, days=1) == ["policy_unmanaged"]
    aws.plan_and_converge()
    assert found_after(aws, minutes=1) == ["lock_failed"]


def test_each_way_out_of_a_full_policy_ends_its_warning(aws):
    def lacking(schedules, **settings):
        aws.advance(hours=1)
        aws.boto("dlm").update_lifecycle_policy(
            PolicyId=policy.id, PolicyDetails=policy.details | {"Schedules": schedules}
        )
        aws.invoke("converge", SCHEDULED_EVENT, settings=settings)
        return re.findall(r'no room for the schedule "(\w+)', aws.invoke("audit", {}, settings=settings)["text"])

    managed_cluster(aws)
    [policy] = aws.policies.values()
    aws.advance(hours=1)
    theirs = [policy.details["Schedules"][0] | {"Name": name} for name in "ABCD"]
    assert lacking(theirs) == ["Daily", "Hourly"]
    assert aws.command("audit", "--local", "--state", "none").stdout.startswith("OK")
    assert lacking(theirs[1:]) == ["Hourly"]
    assert lacking(policy.details["Schedules"], HOURLY_RETAIN_COUNT="0") == []
    assert lacking(policy.details["Schedules"][1:]) == []
    assert found_after(aws, days=1) == []


@pytest.mark.parametrize("daily_age", [None, "14 DAYS"])
def test_snapshots_that_dlm_does_not_delete_warn_until_they_are_pruned(aws, daily_age):
    cluster = managed_cluster(aws, daily_age)
    aws.dlm_deletes_nothing = True
    assert found_after(aws, days=3) == ["retention_wrong"]
    assert "DLM hasn't deleted" in aws.messages[-1]["message"]
    assert "Plan to delete" in invoke_offered(aws, aws.messages[-1]["message"])["text"]
    assert aws.command("prune", cluster.name, "--yes").returncode == 0
    assert found_after(aws, minutes=1) == []


@pytest.mark.parametrize("daily_age", [None, "14 DAYS"])
@pytest.mark.slow
def test_a_lowered_retention_leaves_no_surplus(aws, daily_age):
    cluster = managed_cluster(aws, daily_age, HOURLY_RETAIN_COUNT="0")
    for _ in range(5):
        assert found_after(aws, days=1) == []
    aws.settings["RETAIN_COUNT"] = "2"
    if daily_age:
        set_daily_age(aws, "2 DAYS")
    aws.plan_and_converge()
    for _ in range(4):
        assert found_after(aws, days=2) == ["lock_failed"], "2 days are too short for a lock, but leave no surplus"
    assert len(daily_snapshots(aws, cluster)) == 5 + 2
