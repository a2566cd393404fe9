"""Amazon Data Lifecycle Manager (DLM), which moto doesn't have: policies, and the snapshots that they take.

Sources: the DLM API reference and https://docs.aws.amazon.com/ebs/latest/userguide/snapshot-ami-policy.html. A cron
expression needs one time of day, and has no ranges or steps. No snapshot is archived. There are no event-based,
default or AMI policies.
"""

import copy
import json
import re
import secrets
import zlib
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from botocore.model import Shape
from moto.core.utils import get_service_model
from moto.iam.models import iam_backends

from .call import AwsError, Call
from .ec2 import is_locked, volume_state

if TYPE_CHECKING:
    from .aws import EmulatedAws

_INTERVALS_HOURS = (1, 2, 3, 4, 6, 8, 12, 24)
_UNITS_HOURS = {"DAYS": 24, "WEEKS": 7 * 24, "MONTHS": 30 * 24, "YEARS": 365 * 24}


@dataclass
class Policy:
    id: str
    arn: str
    description: str
    state: str
    role_arn: str
    details: dict[str, Any]
    created: datetime
    modified: datetime
    tags: dict[str, str] = field(default_factory=dict)
    status_message: str = ""
    # The ids of the snapshots that belong to a schedule and a volume, oldest first.
    snapshots: dict[tuple[str, str], list[str]] = field(default_factory=lambda: defaultdict(list))

    def to_dict(self) -> dict[str, Any]:
        return {
            **self.to_summary(),
            "StatusMessage": self.status_message or self.state,
            "ExecutionRoleArn": self.role_arn,
            "DateCreated": self.created.isoformat() + "Z",
            "DateModified": self.modified.isoformat() + "Z",
            "PolicyDetails": _shown_details(self.details),
            "PolicyArn": self.arn,
        }

    def to_summary(self) -> dict[str, Any]:
        return {
            "PolicyId": self.id,
            "Description": self.description,
            "State": self.state,
            "Tags": self.tags,
            "PolicyType": self.details["PolicyType"],
        }


def _shown_details(details: dict[str, Any]) -> dict[str, Any]:
    """DLM returns 0 for the unused fields of a retention, although it doesn't accept 0."""
    schedules = [
        {**schedule, "RetainRule": {"Count": 0, "Interval": 0, **schedule["RetainRule"]}}
        for schedule in details["Schedules"]
    ]
    return {**details, "Schedules": schedules}


# Operations


def create(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """There is no client token, so a repeated call creates a second policy."""
    request = _request(call)
    if not request.get("PolicyDetails"):
        raise _invalid("Missing required parameter: PolicyDetails.")
    _check_role(aws, request["ExecutionRoleArn"])
    if len(aws.policies) >= 100:
        raise AwsError("LimitExceededException", "At most 100 policies are allowed per Region.", 429)
    id = "policy-0" + secrets.token_hex(8)
    policy = Policy(
        id=id,
        arn=f"arn:aws:dlm:{aws.region}:{aws.account}:policy/{id}",
        description=request["Description"],
        state=request["State"],
        role_arn=request["ExecutionRoleArn"],
        details=_checked_details(request["PolicyDetails"]),
        created=aws.now,
        modified=aws.now,
        tags=request.get("Tags", {}),
    )
    aws.policies[id] = policy
    _plan_run(aws, policy, aws.now)
    return {"PolicyId": id}


def update(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """Replaces the given fields. PolicyDetails is replaced as a whole. An update with a state ends the state ERROR."""
    request = _request(call)
    policy = _policy(aws, request["PolicyId"])
    if "PolicyDetails" in request:
        details = _checked_details(request["PolicyDetails"])
        _check_change(policy.details, details)
        policy.details = details
    if request.get("ExecutionRoleArn", policy.role_arn) != policy.role_arn:
        _check_role(aws, request["ExecutionRoleArn"])
        policy.role_arn = request["ExecutionRoleArn"]
    policy.description = request.get("Description", policy.description)
    if "State" in request:
        policy.state, policy.status_message = request["State"], ""
    policy.modified = aws.now
    _plan_run(aws, policy, aws.now)
    return {}


def get(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    return {"Policy": _policy(aws, _request(call)["PolicyId"]).to_dict()}


def get_all(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """Returns summaries without details, in one page. All policies are for volumes."""
    request = _request(call)
    tags, state = request.get("TargetTags"), request.get("State")
    found = [policy for policy in aws.policies.values() if not tags or _has_target(policy, tags)]
    return {"Policies": [policy.to_summary() for policy in found if state in (None, policy.state)]}


def _has_target(policy: Policy, wanted: list[str]) -> bool:
    return any(f"{tag['Key']}={tag['Value']}" in wanted for tag in policy.details["TargetTags"])


def delete(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """Deletes the policy, but not its snapshots."""
    del aws.policies[_policy(aws, _request(call)["PolicyId"]).id]
    return {}


def tag(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    request = _request(call)
    _policy(aws, request["ResourceArn"].rpartition("/")[2]).tags.update(request["Tags"])
    return {}


def untag(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    request = _request(call)
    tags = _policy(aws, request["ResourceArn"].rpartition("/")[2]).tags
    for key in request["TagKeys"]:
        tags.pop(key, None)
    return {}


def _policy(aws: "EmulatedAws", id: str) -> Policy:
    if id not in aws.policies:
        raise AwsError("ResourceNotFoundException", f"Policy {id} does not exist.", 404)
    return aws.policies[id]


# Checks


def _invalid(message: str) -> AwsError:
    return AwsError("InvalidRequestException", message)


def _request(call: Call) -> dict[str, Any]:
    """Checks the parameters against the service model, and returns them."""
    shape = get_service_model("dlm").operation_model(call.operation).input_shape
    _check(shape, call.parameters, "")
    return copy.deepcopy(call.parameters)


def _check(shape: Shape, value: Any, path: str) -> None:
    """Checks required members, enumerations, lengths, ranges and patterns."""
    low, high = shape.metadata.get("min"), shape.metadata.get("max")
    size = value if shape.type_name == "integer" else len(value) if shape.type_name != "boolean" else None
    if size is not None and not (low or 0) <= size <= (high or float("inf")):
        raise _invalid(f"{path} must be from {low} to {high}; it is {size}.")
    if shape.type_name == "string":
        pattern = shape.metadata.get("pattern", ".*").replace(r"[\p{all}]", r"[\s\S]")
        if value not in shape.metadata.get("enum", [value]) or not re.fullmatch(pattern, value, re.DOTALL):
            raise _invalid(f"{path} can't be '{value}'.")
    elif shape.type_name == "list":
        for item in value:
            _check(shape.member, item, path)
    elif shape.type_name == "structure":
        for name in shape.required_members:
            if value.get(name) is None:
                raise _invalid(f"Missing required parameter: {path}.{name}.")
        for name, member in value.items():
            _check(shape.members[name], member, f"{path}.{name}")


def _check_role(aws: "EmulatedAws", arn: str) -> None:
    """Checks that DLM can assume the role. A new role can't be assumed for some seconds."""
    roles = iam_backends[aws.account]["aws"].roles.values()
    role = next((role for role in roles if role.arn == arn), None)
    if role is None:
        raise _invalid(f"The execution role {arn} does not exist.")
    trust = role.assume_role_policy_document
    is_trusted = "dlm.amazonaws.com" in (trust if isinstance(trust, str) else json.dumps(trust))
    age_seconds = (aws.now - role.create_date).total_seconds()
    if not is_trusted or age_seconds < aws.role_assumable_after_seconds:
        raise _invalid(f"The execution role {arn} cannot be assumed by DLM.")


def _checked_details(details: dict[str, Any]) -> dict[str, Any]:
    """Checks the details, and adds the same defaults as AWS."""
    for name in ("ResourceTypes", "TargetTags", "Schedules"):
        if not details.get(name):
            raise _invalid(f"Missing required parameter: PolicyDetails.{name}.")
    schedules = details["Schedules"]
    if len({schedule.get("Name") for schedule in schedules}) < len(schedules):
        raise _invalid("Schedule names within a policy must be unique.")
    if len({"Count" in schedule.get("RetainRule", {}) for schedule in schedules}) > 1:
        raise _invalid("All schedules of a policy must keep snapshots either by count or by age.")
    for schedule in schedules:
        _check_rules(schedule.get("CreateRule", {}), schedule.get("RetainRule", {}))
        schedule.setdefault("CopyTags", False)
        schedule.setdefault("TagsToAdd", [])
        schedule.setdefault("VariableTags", [])
        schedule["CreateRule"].setdefault("Location", "CLOUD")
        if "Interval" in schedule["CreateRule"]:
            schedule["CreateRule"].setdefault("Times", ["09:00"])
    defaults = {"PolicyType": "EBS_SNAPSHOT_MANAGEMENT", "ResourceLocations": ["CLOUD"], "PolicyLanguage": "STANDARD"}
    return {**defaults, **details}


def _check_rules(create_rule: dict[str, Any], retain_rule: dict[str, Any]) -> None:
    if "CronExpression" in create_rule:
        if create_rule.keys() & {"Interval", "IntervalUnit", "Times"}:
            raise _invalid("CronExpression excludes Interval, IntervalUnit and Times.")
    elif create_rule.get("Interval") not in _INTERVALS_HOURS or create_rule.get("IntervalUnit") != "HOURS":
        raise _invalid(f"CreateRule: Interval must be one of {_INTERVALS_HOURS} HOURS.")
    elif len(create_rule.get("Times", ["09:00"])) != 1:
        raise _invalid("CreateRule: Times must hold exactly one time.")
    if ("Count" in retain_rule) == ("Interval" in retain_rule):
        raise _invalid("RetainRule needs either Count, or Interval and IntervalUnit.")


def _check_change(before: dict[str, Any], after: dict[str, Any]) -> None:
    for name in ("PolicyType", "ResourceTypes"):
        if before[name] != after[name]:
            raise _invalid(f"{name} cannot be changed.")
    if "Parameters" in before and "Parameters" not in after:  # policies that the console made have them
        raise _invalid("Parameters must be named in an update of a policy that has some.")
    had_count = {schedule["Name"]: "Count" in schedule["RetainRule"] for schedule in before["Schedules"]}
    for schedule in after["Schedules"]:
        has_count = "Count" in schedule["RetainRule"]
        if had_count.get(schedule["Name"], has_count) != has_count:
            raise _invalid("A schedule's retention can't be switched between count and age.")


# Runs


def _plan_run(aws: "EmulatedAws", policy: Policy, after: datetime) -> None:
    """Plans the first run after a time. Schedules that have a run at the same time share it."""
    schedules = policy.details["Schedules"]
    times = [next_run(schedule["CreateRule"], after) for schedule in schedules]
    if aws.dlm_awaits_start_time:
        starts = [next_run(schedule["CreateRule"] | {"Interval": 24}, policy.modified) for schedule in schedules]
        times = list(map(max, times, starts))
    scheduled, modified = min(times), policy.modified
    due = [schedule for schedule, time in zip(schedules, times, strict=True) if time == scheduled]
    low, high = aws.dlm_delay_seconds
    delay_seconds = low + zlib.crc32(scheduled.isoformat().encode()) % (high - low + 1)

    def is_current() -> bool:
        return aws.policies.get(policy.id) is policy and policy.modified == modified

    def run() -> None:
        if is_current() and policy.state == "ENABLED" and not aws.dlm_misses_runs:
            _run(aws, policy, due)

    def begin() -> None:
        if is_current():
            aws.clock.after(delay_seconds, run)
            _plan_run(aws, policy, scheduled)

    aws.clock.at(scheduled, begin)


def next_run(create_rule: dict[str, Any], after: datetime) -> datetime:
    """The time of a schedule's first run after a time."""
    if "CronExpression" in create_rule:
        return _next_run_of_cron(create_rule["CronExpression"], after)
    hours, minutes = map(int, create_rule["Times"][0].split(":"))
    interval = timedelta(hours=create_rule["Interval"])
    first = after.replace(hour=hours, minute=minutes, second=0, microsecond=0) - timedelta(days=1)
    return first + ((after - first) // interval + 1) * interval


@lru_cache(maxsize=10_000)
def _next_run_of_cron(expression: str, after: datetime) -> datetime:
    minute, hour, *fields = expression.removeprefix("cron(").removesuffix(")").split()
    first = after.replace(hour=int(hour), minute=int(minute), second=0, microsecond=0)
    for run in (first + timedelta(days=days) for days in range(367)):
        values = [str(run.day), str(run.month), f"{run:%a}".upper(), str(run.year)]
        if run > after and all({"*", "?", v} & {*field.split(",")} for field, v in zip(fields, values, strict=True)):
            return run
    raise NotImplementedError(expression)


def _run(aws: "EmulatedAws", policy: Policy, schedules: list[dict[str, Any]]) -> None:
    """Takes a snapshot of each volume that has any of the target tags. Deletes old snapshots ten minutes later.

    If several schedules share the run, the snapshots have the tags of all, and belong to the one that keeps them
    longest.
    """
    longest = max(schedules, key=_retention_hours)
    tags = {tag["Key"]: tag["Value"] for schedule in schedules for tag in schedule["TagsToAdd"]}
    tags |= {
        "aws:dlm:lifecycle-policy-id": policy.id,
        "aws:dlm:lifecycle-schedule-name": longest["Name"],
        "dlm:managed": "true",  # EBS user guide, "Snapshot tags"
    }
    copies_tags = any(schedule["CopyTags"] for schedule in schedules)
    targets = {(tag["Key"], tag["Value"]) for tag in policy.details["TargetTags"]}
    volumes = [
        volume.id
        for volume in aws.ec2.volumes.values()
        if volume_state(volume) in ("available", "in-use") and targets & aws.ec2.tags.get(volume.id, {}).items()
    ]

    # AWS doesn't document this, and there is no recording. The source is the notes of several public projects on their
    # incidents, which a search of GitHub for "Duplicate tag key 'Name' specified" finds.
    added = {tag["Key"] for schedule in schedules if schedule["CopyTags"] for tag in schedule["TagsToAdd"]}
    if duplicates := [key for id in volumes for key in aws.ec2.tags[id] if key in added]:
        policy.state, policy.status_message = "ERROR", f"Duplicate tag key '{duplicates[0]}' specified."
        return

    if aws.dlm_error:
        policy.state, policy.status_message = "ERROR", aws.dlm_error
        return

    def take_snapshot(volume_id: str) -> None:
        planned = aws.planned_snapshots.get(volume_id)
        outcome = planned.pop(0) if planned else "completed"
        if outcome == "missing" or volume_id not in aws.ec2.volumes:
            return
        copied = aws.ec2.tags.get(volume_id, {}) if copies_tags else {}
        all_tags = {key: value for key, value in copied.items() if not key.startswith("aws:")} | tags
        # EC2 refuses more tags. AWS doesn't document what DLM does then.
        if sum(not key.startswith("aws:") for key in all_tags) > 50:
            return
        description = f"Created for policy: {policy.id} schedule: {longest['Name']}"
        snapshot = aws.take_snapshot(volume_id, all_tags, description, outcome)
        policy.snapshots[longest["Name"], volume_id].append(snapshot.id)
        if "Interval" in longest["RetainRule"]:
            aws.clock.after(_retention_hours(longest) * 3600, lambda: _expire(aws, policy, longest["Name"], snapshot))

    for index, volume_id in enumerate(volumes):
        aws.clock.after(index * aws.seconds_between_snapshots, lambda volume_id=volume_id: take_snapshot(volume_id))
    aws.clock.after(600, lambda: _delete_old_snapshots(aws, policy, longest, volumes))


def _retention_hours(schedule: dict[str, Any]) -> int:
    rule = schedule["RetainRule"]
    if "Count" in rule:
        run = next_run(schedule["CreateRule"], datetime(2026, 1, 1))
        return rule["Count"] * (next_run(schedule["CreateRule"], run) - run) // timedelta(hours=1)
    return rule["Interval"] * _UNITS_HOURS[rule["IntervalUnit"]]


def _delete_old_snapshots(aws: "EmulatedAws", policy: Policy, schedule: dict[str, Any], volume_ids: list[str]) -> None:
    """Keeps a number of the schedule's snapshots for each targeted volume. Snapshots of other volumes stay for ever."""
    count = schedule["RetainRule"].get("Count")
    for volume_id in volume_ids if count else []:
        present = [id for id in policy.snapshots[schedule["Name"], volume_id] if id in aws.ec2.snapshots]
        for id in present[:-count]:
            _delete(aws, id)
        policy.snapshots[schedule["Name"], volume_id] = present[-count:]


def _expire(aws: "EmulatedAws", policy: Policy, schedule: str, snapshot: Any) -> None:
    """Deletes a snapshot at the age that its schedule had when it was taken. The last one of a deleted volume stays."""
    is_enabled = policy.id in aws.policies and policy.state == "ENABLED"
    has_schedule = any(one["Name"] == schedule for one in policy.details["Schedules"])
    is_last = policy.snapshots[schedule, snapshot.volume_id][-1] == snapshot.id
    if is_enabled and has_schedule and (snapshot.volume_id in aws.ec2.volumes or not is_last):
        _delete(aws, snapshot.id)


def _delete(aws: "EmulatedAws", id: str) -> None:
    """DLM abandons a snapshot that is locked when its turn comes, so that stays for ever."""
    if id in aws.ec2.snapshots and not is_locked(aws, aws.ec2.snapshots[id]) and not aws.dlm_deletes_nothing:
        aws.ec2.delete_snapshot(id)
        aws.ec2.tags.pop(id, None)


OPERATIONS = {
    "dlm:CreateLifecyclePolicy": create,
    "dlm:UpdateLifecyclePolicy": update,
    "dlm:GetLifecyclePolicy": get,
    "dlm:GetLifecyclePolicies": get_all,
    "dlm:DeleteLifecyclePolicy": delete,
    "dlm:TagResource": tag,
    "dlm:UntagResource": untag,
}
