"""Gives converge random DLM policies and settings. Without consent, no snapshot may be deleted sooner than before.

The oracle knows nothing of converge's rule. It lists the runs of each schedule, and finds the one that deletes each
snapshot.

SCENARIOS=50 .venv/bin/python -m pytest tests/converge/test_random_policies.py
"""

import copy
import os
import random
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.emulated_aws.dlm import next_run
from harness.invariants import event_to_agree

pytestmark = pytest.mark.slow

SCENARIOS = int(os.environ.get("SCENARIOS", "8"))
POLICIES = 40
OURS = ["Daily 2 week etcd snapshots", "Hourly etcd snapshots"]
INTERVALS = [1, 2, 3, 4, 6, 8, 12, 24]
COUNTS = [2, 3, 7, 13, 14, 15, 24, 28, 30, 56, 1000]
CRONS = ["cron(0 6 ? * SUN *)", "cron(30 6 * * ? *)", "cron(0 3 1 * ? *)", "cron(0 9 ? * MON,THU *)"]
DAYS = {"DAYS": 1, "WEEKS": 7, "MONTHS": 30, "YEARS": 365}


def random_time(rng):
    return f"{rng.randrange(24):02}:{rng.choice(['00', '30'])}"


def random_schedule(rng, name, by_age):
    def retention(*more):
        if by_age:
            return {"Interval": rng.choice([1, 3, 14, *more]), "IntervalUnit": rng.choice([*DAYS])}
        return {"Count": rng.choice([1, *COUNTS[:-1], *more])}

    at_intervals = {"Interval": rng.choice(INTERVALS), "IntervalUnit": "HOURS", "Times": [random_time(rng)]}
    create_rule = rng.choice([at_intervals, at_intervals, {"CronExpression": rng.choice(CRONS)}])
    schedule = {"Name": name, "CreateRule": create_rule, "RetainRule": retention()}
    if rng.random() < 0.25:
        schedule["ArchiveRule"] = {"RetainRule": {"RetentionArchiveTier": retention()}}
        schedule["RetainRule"] = retention(0, 0)  # with 0, a snapshot is archived at once
    return schedule


def random_schedules(rng):
    names = [name for name in OURS if rng.random() < 0.8] + ["Weekly", "Monthly", "Yearly"][: rng.randrange(4)]
    by_age = rng.random() < 0.25
    return [random_schedule(rng, name, by_age) for name in rng.sample(names, min(len(names), 4)) or ["Other"]]


def random_settings(rng):
    return {
        "INTERVAL_HOURS": str(rng.choice([*INTERVALS, 24, 24])),
        "START_TIME": random_time(rng),
        "RETAIN_COUNT": str(rng.choice(COUNTS)),
        "HOURLY_RETAIN_COUNT": str(rng.choice([0, 0, 1, *COUNTS])),
        "TARGET_TAGS": rng.choice(["k8s.io/role/master=1", "backup=etcd"]),
        "TAGS_TO_ADD": rng.choice(["SnapshotCreator=DLM", ""]),
    }


def tiers(schedule):
    archive = schedule.get("ArchiveRule")
    return [schedule["RetainRule"], *([archive["RetainRule"]["RetentionArchiveTier"]] if archive else [])]


def deletions(schedule, now, snapshots):
    """When a schedule deletes each of this many snapshots that it has by now, newest first."""
    if "Count" not in schedule["RetainRule"]:
        return [now + timedelta(days=sum(tier["Interval"] * DAYS[tier["IntervalUnit"]] for tier in tiers(schedule)))]
    kept, runs = sum(tier["Count"] for tier in tiers(schedule)), [now]
    for _ in range(max(kept, 1)):
        runs.append(next_run(schedule["CreateRule"], runs[-1]))
    return [runs[max(kept - newer, 1)] for newer in range(snapshots)]


def deleted_sooner(before, after, now):
    """The names of the schedules that are gone, or that delete a snapshot sooner."""
    after = {schedule["Name"]: schedule for schedule in after}
    names = []
    for old in before:
        new = after.get(old["Name"])
        if new is None:
            names.append(old["Name"])
            continue
        # Another start time moves each run by less than one interval.
        hours = min(schedule["CreateRule"].get("Interval", 0) for schedule in (old, new))
        slack = timedelta(hours=hours, minutes=-1) if hours and old["CreateRule"] != new["CreateRule"] else timedelta()
        snapshots = sum(tier.get("Count", 0) for tier in tiers(old))
        pairs = zip(deletions(old, now, snapshots), deletions(new, now, snapshots), strict=True)
        has_fewer = sum(tier.get("Count", 0) for tier in tiers(new)) < snapshots
        if has_fewer or any(will < would - slack for would, will in pairs):
            names.append(old["Name"])
    return names


@pytest.mark.parametrize("seed", range(SCENARIOS))
def test_without_consent_no_snapshot_is_deleted_sooner(aws, seed):
    rng, dlm = random.Random(seed), aws.boto("dlm")
    created = aws.invoke("converge", {})
    earlier_plan, shortened, corrected = {"plan_id": "c-0"}, 0, 0
    for _ in range(POLICIES):
        aws.policies.clear()
        is_adopted = rng.random() < 0.85
        targets = [{"Key": "k8s.io/role/master", "Value": "1"}]
        id = dlm.create_lifecycle_policy(
            Description="etcd data lifecycle policy",
            ExecutionRoleArn=created["role_arn"],
            State=rng.choice(["ENABLED", "DISABLED"]),
            PolicyDetails={"ResourceTypes": ["VOLUME"], "TargetTags": targets, "Schedules": random_schedules(rng)},
            Tags={"managed-by": "etcd-backup"} if is_adopted else {"team": "platform"},
        )["PolicyId"]
        policy, aws.settings = aws.policies[id], aws.settings | random_settings(rng)
        before = copy.deepcopy(policy.details["Schedules"])
        print(before, aws.settings)

        events = [SCHEDULED_EVENT, {}, {"action": "apply"}, event_to_agree(earlier_plan)]
        for event in rng.sample(events, len(events)):
            aws.invoke("converge", event)
            assert not deleted_sooner(before, policy.details["Schedules"], aws.now), (event, policy.details)
        # A converge that changes nothing would pass so far.
        assert policy.state == "ENABLED" or not is_adopted
        corrected += policy.details["Schedules"] != before

        plan = aws.invoke("converge", {"action": "plan"})
        aws.invoke("converge", event_to_agree(plan))
        for name in deleted_sooner(before, policy.details["Schedules"], aws.now):
            assert f'"{name}"' in plan["text"].partition("This waits for your consent")[2], plan["text"]
            shortened += 1
        assert aws.invoke("converge", {"action": "plan"})["outcome"] == "unchanged"
        earlier_plan = plan if "plan_id" in plan else earlier_plan
    assert shortened > POLICIES / 8 and corrected > POLICIES / 2
