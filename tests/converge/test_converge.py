"""Tests the whole function `converge`. Its decisions are tested with plain data in functions/converge/src/tests.rs."""

import copy
import json
from pathlib import Path

import pytest

from harness.invariants import run_commands
from harness.lambda_runtime import FunctionError
from harness.terraform import create_unmanaged_policy

ROLE_ARN = "arn:aws:iam::123456789012:role/dlm-lifecycle-role"
IAM_POLICY_ARN = "arn:aws:iam::123456789012:policy/dlm-policy"
# Without conditions, as in the examples of Terraform's provider.
TRUST = json.dumps(
    {
        "Version": "2012-10-17",
        "Statement": [{"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"Service": "dlm.amazonaws.com"}}],
    }
)
EVENTS = Path(__file__).parents[2] / "events/converge"
SCHEDULE = json.loads((EVENTS / "scheduler.json").read_text())


def changes(answer):
    """A short text for each change, such as `update dlm-policy state`."""
    return [
        " ".join(
            [change["operation"], change["resource"], *(difference["field"] for difference in change["differences"])]
        )
        for change in answer["changes"]
    ]


def writes(aws):
    return [call.operation for call in aws.calls if call.is_write]


def only_policy(aws):
    [policy] = aws.policies.values()
    return policy


def test_everything_is_created_once(aws):
    plan = aws.invoke("converge", {"action": "plan"})
    assert plan["outcome"] == "drifted"
    assert plan["policy_id"] is None
    assert not writes(aws)

    answer = aws.invoke("converge", {})

    assert answer["outcome"] == "changed"
    assert changes(answer) == changes(plan)
    assert changes(answer) == ["create iam-role", "create iam-policy", "create iam-attachment", "create dlm-policy"]
    policy = only_policy(aws)
    assert (answer["policy_id"], answer["role_arn"]) == (policy.id, ROLE_ARN)
    assert (policy.state, policy.role_arn, policy.tags) == ("ENABLED", ROLE_ARN, {"managed-by": "etcd-backup"})
    assert policy.description == "etcd data lifecycle policy"
    assert policy.details["TargetTags"] == [{"Key": "k8s.io/role/master", "Value": "1"}]
    schedules = [(schedule["Name"], schedule["RetainRule"]["Count"]) for schedule in policy.details["Schedules"]]
    assert schedules == [("Daily 2 week etcd snapshots", 14), ("Hourly etcd snapshots", 24)]

    written = writes(aws)
    answer = aws.invoke("converge", {})
    assert (answer["outcome"], answer["changes"]) == ("unchanged", [])
    assert answer["text"].splitlines() == [
        "Nothing to change.",
        "",
        f"  Policy   etcd data lifecycle policy ({answer['policy_id']}), enabled",
        "  Volumes  0, with the tag k8s.io/role/master=1",
        "  Daily    at 06:00 UTC, 14 kept",
        "  Hourly   24 kept",
        "  Role     dlm-lifecycle-role",
    ]
    assert writes(aws) == written
    assert not aws.messages


def test_converge_waits_until_dlm_can_assume_a_new_role(aws):
    aws.role_assumable_after_seconds = 115
    began = aws.now
    aws.invoke("converge", {})
    assert only_policy(aws).state == "ENABLED"
    assert 110 < (aws.now - began).total_seconds() < 130


@pytest.mark.parametrize("operation", ["AttachRolePolicy", "UpdateAssumeRolePolicy"])
def test_converge_waits_until_iam_sees_the_boundary_but_reports_a_real_denial(aws, operation):
    if operation == "UpdateAssumeRolePolicy":
        aws.invoke("converge", {})
        aws.boto("iam").update_assume_role_policy(RoleName="dlm-lifecycle-role", PolicyDocument=TRUST)
    # This outlasts the first invocation, and ends early in the second.
    aws.fail("iam", operation, count=16, code="AccessDenied", status=403)
    began = aws.now
    with pytest.raises(FunctionError, match=f"iam:{operation} failed.*AccessDenied"):
        aws.invoke("converge", {})
    assert (aws.now - began).total_seconds() < 90
    assert aws.invoke("converge", {})["outcome"] == "changed"
    assert aws.invoke("converge", {})["outcome"] == "unchanged"


def test_the_role_gets_the_tags_of_the_function_if_the_organization_demands_tags(aws):
    iam, owner = aws.boto("iam"), [{"Key": "owner", "Value": "platform"}]
    aws.demanded_role_tags = {"owner"}
    with pytest.raises(FunctionError, match="service control policy"):
        aws.invoke("converge", {})
    iam.create_role(RoleName="converge-role", AssumeRolePolicyDocument="{}", Tags=owner)
    assert aws.invoke("converge", {})["policy_id"]
    assert iam.list_role_tags(RoleName="dlm-lifecycle-role")["Tags"] == owner


def test_a_role_that_dlm_can_never_assume_is_an_error(aws):
    aws.role_assumable_after_seconds = 1_000_000
    with pytest.raises(FunctionError, match="cannot be assumed by DLM. .*request ID") as error:
        aws.invoke("converge", {})
    assert error.value.type == "AwsError"


def test_copy_rules_and_other_schedules_stay_when_changes_are_reverted(aws):
    aws.invoke("converge", {})
    policy, dlm = only_policy(aws), aws.boto("dlm")
    details = policy.details
    retention = {"Interval": 1, "IntervalUnit": "MONTHS"}
    copies = [{"Target": "eu-west-1", "Encrypted": True, "CopyTags": True, "RetainRule": retention}]
    details["Schedules"][0]["CrossRegionCopyRules"] = copies
    weekly = {"Name": "Weekly", "CreateRule": {"CronExpression": "cron(0 6 ? * SUN *)"}, "RetainRule": {"Count": 8}}
    details["Schedules"].append(weekly)
    details["Parameters"] = {"ExcludeBootVolume": True}
    dlm.update_lifecycle_policy(PolicyId=policy.id, PolicyDetails=details)
    assert changes(aws.plan_and_converge()) == ["update iam-policy document"]
    assert aws.invoke("converge", {})["outcome"] == "unchanged"
    wanted = copy.deepcopy(policy.details)

    def change_details(change):
        changed = copy.deepcopy(wanted)
        change(changed, changed["Schedules"][0])
        dlm.update_lifecycle_policy(PolicyId=policy.id, PolicyDetails=changed)

    for expected, change_policy in [
        ("state", lambda: dlm.update_lifecycle_policy(PolicyId=policy.id, State="DISABLED")),
        (
            "target_tags",
            lambda: change_details(lambda details, _: details.update(TargetTags=[{"Key": "a", "Value": "b"}])),
        ),
        (
            "Daily 2 week etcd snapshots, retain_rule.count",
            lambda: change_details(lambda _, ours: ours.update(RetainRule={"Count": 1})),
        ),
        (
            "Daily 2 week etcd snapshots, create_rule.times",
            lambda: change_details(lambda _, ours: ours["CreateRule"].update(Times=["23:00"])),
        ),
        ("Daily 2 week etcd snapshots, tags_to_add", lambda: change_details(lambda _, ours: ours.update(TagsToAdd=[]))),
    ]:
        change_policy()
        assert changes(aws.invoke("converge", {})) == [f"update dlm-policy {expected}"]
        assert policy.details == wanted
        assert policy.state == "ENABLED"


def test_nothing_that_exists_is_changed_without_consent(aws):
    """All resources exist already, as after a migration. They have other values than converge would choose."""
    aws.invoke("converge", {})
    policy = only_policy(aws)
    policy.tags.clear()
    policy.details["Schedules"][0]["RetainRule"]["Count"] = 7
    aws.boto("iam").update_assume_role_policy(RoleName="dlm-lifecycle-role", PolicyDocument=TRUST)
    aws.calls.clear()

    plan = aws.invoke("converge", {"action": "plan"})
    for event in ({}, SCHEDULE):
        answer = aws.invoke("converge", event)
        # Only the plan has the event that agrees.
        text = plan["text"].replace(f'"apply","plan_id":"{plan["plan_id"]}"', '"plan"')
        assert (answer["outcome"], answer["text"]) == ("drifted", text)
    assert not writes(aws) and not aws.messages

    # The tag is written first. If the run ends there, the next scheduled run goes on.
    aws.after_each_call.append(
        lambda call: call.operation == "TagResource" and aws.functions[call.access_key_id].kill()
    )
    with pytest.raises(FunctionError, match="ExitError"):
        aws.plan_and_converge()
    assert writes(aws) == ["TagResource"]
    answer = aws.invoke("converge", SCHEDULE)
    assert changes(answer) == [
        "update iam-role trust_policy",
        "update dlm-policy Daily 2 week etcd snapshots, retain_rule.count",
    ]
    assert aws.invoke("converge", {})["outcome"] == "unchanged"


def test_another_policy_for_the_same_volumes_prevents_a_second_one(aws):
    aws.invoke("converge", {})
    policy = only_policy(aws)
    policy.tags.clear()
    policy.description = "backups"
    answer = aws.invoke("converge", SCHEDULE)
    assert (answer["outcome"], answer["policy_id"], changes(answer)) == ("drifted", None, ["create dlm-policy"])
    assert policy.id in answer["warnings"][0]

    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy.id, State="DISABLED")
    aws.advance(hours=23)
    assert aws.invoke("converge", SCHEDULE)["policy_id"] is None
    assert "nothing takes etcd snapshots" in aws.messages[-1]["subject"]

    # The warning says how to adopt it.
    plan = run_commands(aws, answer["warnings"][0], "aws |etcd-backup ")
    run_commands(aws, plan, "etcd-backup ", typed="yes\n")
    assert (only_policy(aws).state, policy.tags) == ("ENABLED", {"managed-by": "etcd-backup"})


def test_a_policy_with_our_tag_is_preferred(aws):
    """It may be younger and have another description."""
    aws.invoke("converge", {})
    policy = only_policy(aws)
    policy.tags.clear()
    aws.advance(minutes=1)
    tagged = aws.boto("dlm").create_lifecycle_policy(
        Description="renamed",
        ExecutionRoleArn=ROLE_ARN,
        State="ENABLED",
        PolicyDetails=policy.details,
        Tags={"managed-by": "etcd-backup"},
    )["PolicyId"]
    answer = aws.invoke("converge", {})
    assert (changes(answer), answer["policy_id"]) == (["update dlm-policy description"], tagged)
    [warning] = answer["warnings"]
    assert policy.id in warning


def test_a_managed_policy_gets_its_description_back(aws):
    aws.invoke("converge", {})
    policy = only_policy(aws)
    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy.id, Description="renamed")
    for _ in range(2):
        aws.invoke("converge", SCHEDULE)
    [message] = aws.messages
    assert "description: renamed → etcd data lifecycle policy" in message["message"]
    assert policy.description == "etcd data lifecycle policy"


def test_a_policy_without_our_tag_keeps_its_description(aws):
    theirs = create_unmanaged_policy(aws)
    theirs.description = "backups"
    before = copy.deepcopy(theirs)
    aws.invoke("converge", SCHEDULE)
    assert aws.plan_and_converge()["policy_id"] != theirs.id and theirs == before


def test_the_role_of_the_dlm_console_can_be_used(aws):
    name = "AWSDataLifecycleManagerDefaultRole"
    role = aws.boto("iam").create_role(RoleName=name, Path="/service-role/", AssumeRolePolicyDocument=TRUST)["Role"]
    answer = aws.plan_and_converge(settings={"ROLE_NAME": name})
    assert answer["role_arn"] == only_policy(aws).role_arn == role["Arn"]


def test_the_oldest_unused_version_of_the_iam_policy_is_deleted(aws):
    aws.invoke("converge", {})
    iam = aws.boto("iam")
    statement = {"Effect": "Allow", "Action": "ec2:*", "Resource": "*"}
    document = json.dumps({"Version": "2012-10-17", "Statement": statement})
    for _ in range(4):
        aws.advance(minutes=1)
        iam.create_policy_version(PolicyArn=IAM_POLICY_ARN, PolicyDocument=document, SetAsDefault=True)
    assert changes(aws.invoke("converge", {})) == ["update iam-policy document"]
    versions = iam.list_policy_versions(PolicyArn=IAM_POLICY_ARN)["Versions"]
    assert sorted(version["VersionId"] for version in versions) == ["v2", "v3", "v4", "v5", "v6"]
    assert aws.invoke("converge", {})["outcome"] == "unchanged"


def test_a_policy_that_somebody_else_creates_meanwhile_is_used(aws):
    schedule = {"Name": "A", "CreateRule": {"Interval": 24, "IntervalUnit": "HOURS"}, "RetainRule": {"Count": 14}}
    details = {"ResourceTypes": ["VOLUME"], "TargetTags": [{"Key": "a", "Value": "b"}], "Schedules": [schedule]}

    def create_policy(call):
        if call.operation == "AttachRolePolicy":
            aws.role_assumable_after_seconds = 0
            aws.boto("dlm").create_lifecycle_policy(
                Description="etcd data lifecycle policy",
                ExecutionRoleArn=ROLE_ARN,
                State="ENABLED",
                PolicyDetails=details,
            )

    aws.after_each_call.append(create_policy)
    assert aws.invoke("converge", {})["policy_id"] == only_policy(aws).id


def test_the_next_invocation_completes_one_that_was_killed(aws):
    aws.invoke("converge", {})
    calls = len(aws.calls)
    for when in ("before", "after"):
        for call in range(1, calls + 1):
            aws.reset()
            aws.kill_at(call, when)
            with pytest.raises(FunctionError, match="ExitError"):
                aws.invoke("converge", {})
            aws.invoke("converge", {})
            assert aws.invoke("converge", {})["outcome"] == "unchanged"
            assert only_policy(aws).state == "ENABLED"


def test_a_lost_answer_creates_no_second_policy(aws):
    aws.fail("dlm", "CreateLifecyclePolicy", drop_answer=True)
    with pytest.raises(FunctionError, match="dlm:CreateLifecyclePolicy"):
        aws.invoke("converge", {})
    assert aws.invoke("converge", {})["policy_id"] == only_policy(aws).id


def test_a_scheduled_run_publishes_what_it_changed(aws):
    aws.invoke("converge", SCHEDULE)
    assert "After a first deployment, there is nothing to do" in aws.messages.pop()["message"]
    only_policy(aws).details["Schedules"][0]["RetainRule"]["Count"] = 1
    aws.invoke("converge", SCHEDULE)
    [message] = aws.messages
    assert message["subject"] == "WARNING: etcd backup settings were changed in eu-west-2, account 123456789012"
    assert "retain_rule.count: 1 → 14" in message["message"]
    assert "converge has made the changes above." in message["message"] and "explain settings" in message["message"]
    aws.invoke("converge", SCHEDULE)
    assert len(aws.messages) == 1


def test_the_topic_hears_that_a_deleted_policy_was_created_again(aws):
    aws.invoke("converge", {})
    aws.policies.clear()
    for _ in range(2):
        aws.invoke("converge", SCHEDULE)
    [message] = aws.messages
    assert message["subject"].startswith("A DLM policy for etcd snapshots was created")
    assert only_policy(aws).id in message["message"] and "monthly" in message["message"]
    assert "If an earlier policy was deleted, add your own schedules again" in message["message"]


@pytest.mark.parametrize("resource", ["iam-attachment", "iam-role", "iam-policy"])
def test_the_topic_hears_that_a_deleted_part_of_the_role_was_created_again(aws, resource):
    aws.invoke("converge", {})
    iam = aws.boto("iam")
    iam.detach_role_policy(RoleName="dlm-lifecycle-role", PolicyArn=IAM_POLICY_ARN)
    if resource == "iam-role":
        iam.delete_role(RoleName="dlm-lifecycle-role")
    if resource == "iam-policy":
        iam.delete_policy(PolicyArn=IAM_POLICY_ARN)
    for _ in range(2):
        aws.invoke("converge", SCHEDULE)
    [message] = aws.messages
    assert message["subject"].startswith("WARNING: etcd backup settings") and f"create {resource}" in message["message"]


def test_the_topic_hears_which_policies_converge_has_looked_for(aws):
    aws.invoke("converge", {}, settings={"TARGET_TAGS": "env=alpha"})
    other = only_policy(aws)
    other.description, other.tags = "All of alpha", {}
    aws.invoke("converge", SCHEDULE)
    [message] = aws.messages
    assert len(aws.policies) == 2 and "no DLM policy for kops's tags or for TargetTags" in message["message"]


def test_there_is_no_warning_in_the_second_region_of_an_account(aws, monkeypatch):
    """The role exists already, and must suit both Regions."""
    aws.invoke("converge", SCHEDULE)
    aws.policies.clear()
    monkeypatch.setattr(aws, "region", "eu-west-1")
    answer = aws.invoke("converge", SCHEDULE, settings={"AWS_REGION": aws.region})
    assert changes(answer) == ["create dlm-policy"]
    assert aws.calls[-1].region == "eu-west-1"
    assert [message["subject"].startswith("A DLM policy") for message in aws.messages] == [True, True]


def test_a_policy_that_keeps_snapshots_by_age_is_repaired(aws):
    """DLM accepts only one kind of retention in a policy."""
    aws.invoke("converge", {})
    policy, retention = only_policy(aws), {"Interval": 2, "IntervalUnit": "WEEKS"}
    del policy.details["Schedules"][1]
    policy.details["Schedules"][0]["RetainRule"] = retention
    policy.state = "DISABLED"
    aws.invoke("converge", SCHEDULE)
    rules = [schedule["RetainRule"] for schedule in policy.details["Schedules"]]
    assert (policy.state, rules) == ("ENABLED", [retention, {"Interval": 1, "IntervalUnit": "DAYS"}])
    assert "  Hourly   kept for 1 day\n" in aws.invoke("converge", {"action": "plan"})["text"]
    assert aws.invoke("converge", SCHEDULE)["outcome"] == "unchanged"


def test_a_role_that_belongs_to_something_else_is_reported_once_a_day(aws):
    """Its name is the one in the example of Terraform's provider. Each of the two ways out works."""
    role = {"RoleName": "dlm-lifecycle-role", "AssumeRolePolicyDocument": TRUST.replace("dlm.", "backup.")}
    aws.boto("iam").create_role(**role)
    for _ in range(48):
        assert aws.invoke("converge", SCHEDULE)["policy_id"] is None
        aws.advance(hours=1)
    assert [message["subject"].partition(" in ")[0] for message in aws.messages] == [
        "CRITICAL: nothing takes etcd snapshots"
    ] * 2
    assert aws.invoke("converge", SCHEDULE, settings={"ROLE_NAME": "etcd-snapshots"})["outcome"] == "changed"
    aws.policies.clear()
    run_commands(aws, aws.messages[0]["message"], "etcd-backup ", typed="yes\n")
    assert only_policy(aws).role_arn == ROLE_ARN


def test_a_policy_in_error_is_enabled_and_published(aws):
    aws.invoke("converge", {})
    policy = only_policy(aws)
    event = json.loads((EVENTS / "policy-error.json").read_text())
    aws.invoke("converge", event)
    assert not aws.messages, "it is another team's policy"

    # DLM's event came after the policy had been enabled again.
    ours = {
        **event,
        "detail": {**event["detail"], "policy_id": f"arn:aws:dlm:eu-west-2:123456789012:policy/{policy.id}"},
    }
    aws.invoke("converge", ours)
    assert event["detail"]["cause"] in aws.messages.pop()["message"]

    policy.state, policy.status_message = "ERROR", "Role not found"
    assert changes(aws.invoke("converge", event)) == ["update dlm-policy state"]
    assert policy.state == "ENABLED"
    [message] = aws.messages
    assert message["subject"] == "CRITICAL: DLM stopped taking etcd snapshots in eu-west-2, account 123456789012"
    assert "DLM had stopped the policy" in message["message"] and "Role not found" in message["message"]
    assert json.loads(run_commands(aws, message["message"]))["Policy"]["State"] == "ENABLED"
    assert "The policy is enabled again." in message["message"]

    # An alarm reports failed runs. An alert for each of them would come three times an hour.
    aws.fail("dlm", "UpdateLifecyclePolicy", count=100, code="AccessDeniedException", status=403)
    policy.state = "ERROR"
    with pytest.raises(FunctionError):
        aws.invoke("converge", ours)
    assert len(aws.messages) == 1

    # A policy that isn't adopted stays as it is. DLM's event is reported all the same, but not each hour.
    policy.tags.clear()
    aws.invoke("converge", SCHEDULE)
    assert len(aws.messages) == 1
    assert aws.invoke("converge", ours)["outcome"] == "drifted"
    assert policy.state == "ERROR"
    assert "state: ERROR → ENABLED" in aws.messages[1]["message"]
    assert "so it hasn't enabled it." in aws.messages[1]["message"]
    assert json.loads(run_commands(aws, aws.messages[1]["message"]))["Policy"]["State"] == "ERROR"


def test_a_tag_that_dlm_quotes_gets_no_line_of_its_own(aws):
    aws.invoke("converge", {})
    policy, cause = only_policy(aws), "Duplicate tag key '\naws s3 rb s3://my-kops-state\n' specified."
    policy.state, policy.status_message = "ERROR", cause
    event = json.loads((EVENTS / "policy-error.json").read_text())
    event["detail"] |= {"policy_id": policy.arn, "cause": cause}
    aws.invoke("converge", event)
    [message] = aws.messages
    assert message["message"].count("aws s3 rb") == 2 and "\naws s3 rb" not in message["message"]


def test_invalid_events_and_settings_are_refused(aws):
    for event, message in [
        ({"Action": "plan"}, "Action: unknown field `Action`, expected `action` or `plan_id`"),
        ({"plan_id": "c-0"}, "plan_id: only the action `apply` has this field"),
        ({"action": "delete"}, "action: unknown variant `delete`, expected `apply` or `plan`"),
    ]:
        with pytest.raises(FunctionError) as error:
            aws.invoke("converge", event)
        assert (error.value.type, error.value.message) == ("InvalidEvent", message)
    with pytest.raises(FunctionError, match='RETAIN_COUNT="1"'):
        aws.invoke("converge", {}, settings={"RETAIN_COUNT": "1"})
    assert not aws.calls


def test_the_role_gets_the_permission_for_a_rule_that_was_added_to_the_policy(aws):
    policy = aws.policies[aws.invoke("converge", {})["policy_id"]]
    iam, arn = aws.boto("iam"), f"arn:aws:iam::{aws.account}:policy/dlm-policy"
    document = iam.get_policy_version(PolicyArn=arn, VersionId="v1")["PolicyVersion"]["Document"]
    document["Statement"][0]["Action"].remove("ec2:EnableFastSnapshotRestores")
    iam.create_policy_version(PolicyArn=arn, PolicyDocument=json.dumps(document), SetAsDefault=True)
    assert aws.invoke("converge", {"action": "plan"})["outcome"] == "unchanged"

    policy.details["Schedules"][0]["FastRestoreRule"] = {"Count": 1, "AvailabilityZones": ["eu-west-2a"]}
    [change] = aws.invoke("converge", {})["changes"]
    assert change["resource"] == "iam-policy" and "EnableFastSnapshotRestores" in change["differences"][0]["desired"]
    assert aws.invoke("converge", {"action": "plan"})["outcome"] == "unchanged"


def test_the_role_of_other_volumes_need_not_be_taken_over(aws):
    aws.cluster(control_plane_nodes=1)
    aws.boto("iam").create_role(RoleName="dlm-lifecycle-role", AssumeRolePolicyDocument=TRUST)
    assert "RoleName" in aws.invoke("converge", {})["text"] and "RoleName" in aws.invoke("audit", {})["text"]


def test_a_new_role_name_is_the_way_out_of_a_role_with_another_boundary(aws):
    aws.invoke("converge", {})
    iam, role = aws.boto("iam"), {"RoleName": "dlm-lifecycle-role"}
    iam.put_role_permissions_boundary(**role, PermissionsBoundary=IAM_POLICY_ARN)
    iam.update_assume_role_policy(**role, PolicyDocument=TRUST)
    theirs = iam.get_role(**role)["Role"]
    aws.advance(hours=23)  # the hour of the daily alerts
    [warning] = aws.invoke("converge", SCHEDULE)["warnings"]
    assert "RoleName a new name" in warning and not aws.messages
    assert "If DLM works, you can leave it." in warning and "may not use KMS" in warning

    answer = aws.invoke("converge", SCHEDULE, settings={"ROLE_NAME": "etcd-snapshots"})
    assert changes(answer) == ["create iam-role", "create iam-attachment", "update dlm-policy execution_role_arn"]
    assert only_policy(aws).role_arn.endswith("/etcd-snapshots") and not answer["warnings"]
    assert iam.get_role(**role)["Role"] == theirs
