"""Gives converge random roles, policies and settings. The oracles know nothing of converge's rules.

Without consent, no snapshot may be deleted sooner than before. That oracle lists the runs of each schedule, and finds
the one that deletes each snapshot. functions/converge/src/tests/random.rs does the same with many more policies.

With consent, converge may only write what its plan has shown. That oracle compares all that IAM and DLM return.

SCENARIOS=50 .venv/bin/python -m pytest tests/converge/test_random_policies.py
"""

import copy
import json
import os
import random
import re
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.emulated_aws.dlm import next_run
from harness.emulated_aws.other_services import POLICY_FOR_DLM
from harness.invariants import event_to_agree

pytestmark = pytest.mark.slow

SCENARIOS = int(os.environ.get("SCENARIOS", "0"))
POLICIES = 40
ACCOUNTS = 15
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


@pytest.mark.parametrize("seed", range(SCENARIOS or 1))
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


def some(rng, values):
    return [value for value in values if rng.random() < 0.5]


def document_of(statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def random_permissions(rng):
    needed = ["CreateSnapshot", "DeleteSnapshot", "DescribeSnapshots", "DescribeVolumes"]
    others = ["CopySnapshot", "CreateSnapshots", "DescribeInstances", "ModifySnapshotAttribute", "ModifySnapshotTier"]
    actions = [f"ec2:{name}" for name in needed[: rng.choice([1, 4, 4])] + some(rng, others)]
    tagging = {"Effect": "Allow", "Action": "ec2:CreateTags", "Resource": "arn:aws:ec2:*::snapshot/*"}
    keys = {"Sid": "Keys", "Effect": "Allow", "Action": "kms:Decrypt", "Resource": "*"}
    return document_of([{"Effect": "Allow", "Action": actions, "Resource": "*"}, tagging, *some(rng, [keys])])


def create_random_role(aws, rng, name, boundaries):
    principals = [{"Service": "dlm.amazonaws.com"}, *some(rng, [{"AWS": "111111111111"}])]
    trust = document_of([{"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": one} for one in principals])
    boundary = rng.choice([{}, *({"PermissionsBoundary": arn} for arn in boundaries)])
    iam = aws.boto("iam")
    arn = iam.create_role(RoleName=name, AssumeRolePolicyDocument=trust, **boundary)["Role"]["Arn"]
    if rng.random() < 0.5:
        iam.put_role_policy(RoleName=name, PolicyName="inline", PolicyDocument=random_permissions(rng))
    return arn


def create_random_resources(aws, rng):
    iam, aws.role_assumable_after_seconds = aws.boto("iam"), 0
    limit = iam.create_policy(PolicyName="limit", PolicyDocument=random_permissions(rng))["Policy"]["Arn"]
    aws.settings |= random_settings(rng) | {"PERMISSIONS_BOUNDARY": rng.choice(["", "", "none", "limit"])}
    name = rng.choice(["dlm-lifecycle-role", "dlm-lifecycle-role", "other"])
    role_arn = create_random_role(aws, rng, name, [POLICY_FOR_DLM, limit])
    if rng.random() < 0.7:
        arn = iam.create_policy(PolicyName="dlm-policy", PolicyDocument=random_permissions(rng))["Policy"]["Arn"]
        if rng.random() < 0.8:
            iam.attach_role_policy(RoleName=name, PolicyArn=arn)
    tags = [{"Key": "k8s.io/role/master", "Value": "1"}, {"Key": "team", "Value": "platform"}]
    rules = {
        "CopyTags": True,
        "TagsToAdd": tags[1:],
        "ShareRules": [{"TargetAccounts": ["111111111111"]}],
        "FastRestoreRule": {"Count": 1, "AvailabilityZones": ["eu-west-2a"]},
    }
    schedules = [schedule | dict(some(rng, rules.items())) for schedule in random_schedules(rng)]
    aws.boto("dlm").create_lifecycle_policy(
        Description=rng.choice(["etcd data lifecycle policy", "etcd data lifecycle policy", "backups"]),
        ExecutionRoleArn=role_arn,
        State=rng.choice(["ENABLED", "DISABLED"]),
        PolicyDetails={"ResourceTypes": ["VOLUME"], "TargetTags": tags[: rng.choice([1, 2])], "Schedules": schedules},
        Tags=rng.choice([{"managed-by": "etcd-backup"}, {"team": "platform"}]),
    )


def meaning(value):
    """In IAM, neither a `Sid` nor the order of a list matters, and a list of one is that one."""
    if isinstance(value, dict):
        return {key: meaning(inner) for key, inner in sorted(value.items()) if key != "Sid"}
    if isinstance(value, list):
        return meaning(value[0]) if len(value) == 1 else sorted(map(meaning, value), key=str)
    return value


def flat(value, path=""):
    """Each value by its path. Schedules go by their names, and DLM returns 0 or [] for what isn't set."""
    if path.endswith("/Schedules"):
        value = {schedule["Name"]: schedule for schedule in value}
    if isinstance(value, dict):
        return {at: leaf for key, inner in value.items() for at, leaf in flat(inner, f"{path}/{key}").items()}
    if isinstance(value, list):
        items = (f"{one['Key']}={one['Value']}" if "Key" in one else str(one) for one in value)
        return {path: ", ".join(sorted(items))} if value else {}
    return {path: json.dumps(value, default=str).strip('"')} if value is False or value != 0 else {}


def read_resources(aws):
    """The values of each role and policy, by the kind of resource and its id."""
    iam, dlm, resources = aws.boto("iam"), aws.boto("dlm"), {}
    for name in (role["RoleName"] for role in iam.list_roles()["Roles"]):
        role = iam.get_role(RoleName=name)["Role"]
        documents = {"/TrustPolicy": meaning(role.pop("AssumeRolePolicyDocument"))}
        for inline in iam.list_role_policies(RoleName=name)["PolicyNames"]:
            documents[inline] = meaning(iam.get_role_policy(RoleName=name, PolicyName=inline)["PolicyDocument"])
        role["PermissionsBoundary"] = role.get("PermissionsBoundary", {}).get("PermissionsBoundaryArn", 0)
        resources["iam-role", name] = flat(role) | documents
        attached = iam.list_attached_role_policies(RoleName=name)["AttachedPolicies"]
        resources["iam-attachment", name] = {"attached": {policy["PolicyName"] for policy in attached}}
    for policy in iam.list_policies(Scope="Local")["Policies"]:
        version = iam.get_policy_version(PolicyArn=policy["Arn"], VersionId=policy["DefaultVersionId"])
        resources["iam-policy", policy["PolicyName"]] = {"/Document": meaning(version["PolicyVersion"]["Document"])}
    for id in (policy["PolicyId"] for policy in dlm.get_lifecycle_policies()["Policies"]):
        resources["dlm-policy", id] = flat(dlm.get_lifecycle_policy(PolicyId=id)["Policy"])
    return resources


# What a plan implies: DLM's own records, our tags for a consent, and the name and the defaults of an added schedule.
IMPLIED = re.compile(
    r"/DateModified|/StatusMessage|/Tags/(managed-by|etcd-backup/allowed/.*)"
    r"|/PolicyDetails/Schedules/[^/]*/(Name|CreateRule/IntervalUnit|CreateRule/Location)"
)


def is_shown(plan, kind, path, old, new):
    """Whether the text has a line with both values, below this kind of resource, whose field is the path's end."""

    def letters(text):
        return re.sub(r"[^a-z0-9]", "", text.lower())

    def read(text):
        return None if text in ("(none)", "0") else meaning(json.loads(text)) if text.startswith("{") else text

    lines = re.search(f"^  \\w+ {kind} .*((\n    .*)*)", plan["text"], re.MULTILINE)
    return any(
        letters(path).endswith(letters(field)) and (read(actual), read(desired)) == (old, new)
        for field, actual, desired in re.findall("(.*?): (.*) → (.*)", lines[1] if lines else "")
    )


@pytest.mark.parametrize("seed", range(SCENARIOS or 8))
def test_with_consent_only_what_was_shown_is_written(aws, seed):
    rng, changed = random.Random(seed), set()
    for _ in range(ACCOUNTS):
        aws.reset()
        create_random_resources(aws, rng)
        before = read_resources(aws)
        plan = aws.invoke("converge", {"action": "plan"})
        aws.invoke("converge", event_to_agree(plan))
        after = read_resources(aws)
        assert before.keys() <= after.keys()
        # A new IAM policy changes what an existing role may do.
        if ("iam-role", "dlm-lifecycle-role") in before:
            before.setdefault(("iam-policy", "dlm-policy"), {})
        removed = re.findall('The settings remove the schedule "(.*)"', plan["text"])

        for (kind, id), values in before.items():
            for path in values.keys() | after[kind, id].keys():
                old, new = values.get(path), after[kind, id].get(path)
                if old == new or IMPLIED.fullmatch(path) or new is None and {*removed} & {*path.split("/")}:
                    continue
                changed.add(kind)
                if kind == "iam-attachment":
                    assert old < new and all(f'create {kind} "{id}/{name}"' in plan["text"] for name in new - old)
                else:
                    assert is_shown(plan, kind, path, old, new), f"{path}: {old} → {new}\n{plan['text']}"
    # A converge that changes nothing would pass so far.
    assert changed == {"iam-role", "iam-policy", "iam-attachment", "dlm-policy"}
