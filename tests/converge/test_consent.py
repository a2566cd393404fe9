"""The changes that converge only makes after a person has agreed. test_converge.py has the adoption."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.emulated_aws.other_services import POLICY_FOR_DLM

APPLY = {"action": "apply"}
ROLE = {"RoleName": "dlm-lifecycle-role"}
COPY = {"Target": "eu-west-1", "Encrypted": True, "RetainRule": {"Interval": 1, "IntervalUnit": "MONTHS"}}


@pytest.fixture
def policy(aws):
    return aws.policies[aws.invoke("converge", {})["policy_id"]]


def wait_a_day(aws):
    """Returns the writes of converge, which include its alerts."""
    aws.calls.clear()
    for _ in range(24):
        answer = aws.invoke("converge", SCHEDULED_EVENT)
        assert (answer["outcome"], answer["needs_decision"]) == ("drifted", True)
        aws.advance(hours=1)
    return [call.operation for call in aws.calls if call.is_write]


def findings(aws):
    return {found["kind"]: json.dumps(found) for found in aws.invoke("audit", {"alert": False})["findings"]}


def permissions(aws):
    iam, arn = aws.boto("iam"), f"arn:aws:iam::{aws.account}:policy/dlm-policy"
    version = iam.get_policy(PolicyArn=arn)["Policy"]["DefaultVersionId"]
    return iam.get_policy_version(PolicyArn=arn, VersionId=version)["PolicyVersion"]["Document"]["Statement"][0][
        "Action"
    ]


def boundary(aws):
    return aws.boto("iam").get_role(**ROLE)["Role"].get("PermissionsBoundary", {}).get("PermissionsBoundaryArn")


def test_a_lower_retention_waits_while_all_else_is_corrected(aws, policy):
    aws.settings["RETAIN_COUNT"] = "2"
    policy.state = "DISABLED"
    assert "--yes" not in findings(aws)["policy_missing"], "that would also agree to the retention"
    answer = aws.invoke("converge", SCHEDULED_EVENT)
    assert (answer["outcome"], answer["needs_decision"], policy.state) == ("changed", True, "ENABLED")
    assert wait_a_day(aws) == []
    assert "from 14 snapshots (336 hours) to 2" in findings(aws)["policy_unmanaged"]
    plan = aws.command("converge", "--dry-run")
    assert plan.returncode == 3 and "retain_rule.count: 14 → 2" in plan.stdout
    assert aws.command("converge", "--dry-run", "--yes").returncode == 2
    assert policy.details["Schedules"][0]["RetainRule"]["Count"] == 14

    assert aws.command("converge", "--yes").returncode == 0
    assert policy.details["Schedules"][0]["RetainRule"]["Count"] == 2
    assert "policy_unmanaged" not in findings(aws)


def test_each_destination_of_snapshots_needs_its_own_consent(aws, policy):
    share, copy = "ec2:ModifySnapshotAttribute", "ec2:CopySnapshot"
    granted = set()
    for rule, destination, action in [
        ({"ShareRules": [{"TargetAccounts": ["111111111111"]}]}, "111111111111", share),
        ({"ShareRules": [{"TargetAccounts": ["111111111111", "222222222222"]}]}, "222222222222", share),
        ({"CrossRegionCopyRules": [COPY]}, "eu-west-1", copy),
    ]:
        policy.details["Schedules"][0] |= rule
        waiting = aws.invoke("converge", SCHEDULED_EVENT)
        assert waiting["outcome"] == "drifted" and destination in waiting["text"]
        assert destination in findings(aws)["policy_unmanaged"]
        assert {share, copy} & {*permissions(aws)} == granted

        aws.invoke("converge", APPLY)
        granted.add(action)
        agreed = aws.invoke("converge", SCHEDULED_EVENT)
        assert agreed["outcome"] == "unchanged" and destination in agreed["text"]
        assert {share, copy} & {*permissions(aws)} == granted and "policy_unmanaged" not in findings(aws)


def test_a_forged_tag_gets_no_permission(aws, policy):
    policy.details["Schedules"][0]["CrossRegionCopyRules"] = [COPY]
    policy.tags["etcd-backup/allowed/eu-west-1"] = "yes"
    assert wait_a_day(aws) == ["Publish"]
    assert "ec2:CopySnapshot" in aws.messages[0]["message"]


def test_an_existing_role_only_gets_the_default_boundary_with_consent(aws):
    none = {"PERMISSIONS_BOUNDARY": "none"}
    aws.invoke("converge", {}, settings=none)
    assert wait_a_day(aws) == ["Publish"] and boundary(aws) is None
    aws.invoke("converge", APPLY)
    assert "Remove it in IAM" in aws.invoke("converge", APPLY, settings=none)["text"]
    assert boundary(aws) == POLICY_FOR_DLM


def test_dlm_keeps_its_role_while_the_next_one_waits_for_consent(aws, policy):
    iam, before = aws.boto("iam"), policy.role_arn
    trust = json.dumps(iam.get_role(**ROLE)["Role"]["AssumeRolePolicyDocument"])
    other = iam.create_role(RoleName="other", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
    aws.settings["ROLE_NAME"] = "other"
    assert aws.invoke("converge", SCHEDULED_EVENT)["needs_decision"] and policy.role_arn == before
    aws.invoke("converge", APPLY)
    assert policy.role_arn == other


def test_the_stack_of_another_region_undoes_nothing(aws, policy, monkeypatch):
    iam = aws.boto("iam")
    statement = {"Effect": "Allow", "Action": ["ec2:CopySnapshot"], "Resource": "*"}
    document = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    first, second = [iam.create_policy(PolicyName=name, PolicyDocument=document)["Policy"]["Arn"] for name in "ab"]
    policy.details["Schedules"][0]["CrossRegionCopyRules"] = [COPY]
    aws.invoke("converge", APPLY, settings={"PERMISSIONS_BOUNDARY": first})
    before = permissions(aws)

    aws.policies.clear()
    monkeypatch.setattr(aws, "region", "eu-west-1")
    aws.settings["AWS_REGION"] = aws.region
    assert [change["resource"] for change in aws.invoke("converge", {})["changes"]] == ["dlm-policy"]
    # Not even if it has to write the IAM policy again.
    arn = f"arn:aws:iam::{aws.account}:policy/dlm-policy"
    iam.create_policy_version(PolicyArn=arn, PolicyDocument=document, SetAsDefault=True)
    for event, setting in [({}, ""), (APPLY, ""), (APPLY, "none"), ({}, second)]:
        aws.invoke("converge", event, settings={"PERMISSIONS_BOUNDARY": setting})
        assert (boundary(aws), permissions(aws)) == (first, before)
