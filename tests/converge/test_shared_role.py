"""A role with another permissions boundary, whose trust policy converge may not correct."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT

ROLE = {"RoleName": "dlm-lifecycle-role"}
IAM_POLICY_ARN = "arn:aws:iam::123456789012:policy/dlm-policy"
DLM = {"Service": "dlm.amazonaws.com"}
STRANGER = {"AWS": "arn:aws:iam::111111111111:root"}
SUBJECT = "WARNING: others can assume DLM's role"
WARNING = (
    "The trust policy of the role dlm-lifecycle-role names others than DLM, but converge may not change a role with "
    "another permissions boundary. Unless they need the role, remove them in IAM.\nMore: etcd-backup explain security"
)


def statement(principal, effect="Allow"):
    return {"Effect": effect, "Action": "sts:AssumeRole", "Principal": principal}


def trust(aws, statements):
    document = json.dumps({"Version": "2012-10-17", "Statement": statements})
    aws.boto("iam").update_assume_role_policy(**ROLE, PolicyDocument=document)


@pytest.fixture
def policy(aws):
    """converge manages it. Its role has another boundary, and also trusts another account."""
    policy, iam = aws.policies[aws.invoke("converge", {})["policy_id"]], aws.boto("iam")
    limit = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "ec2:*", "Resource": "*"}]}
    boundary = iam.create_policy(PolicyName="limit", PolicyDocument=json.dumps(limit))["Policy"]["Arn"]
    iam.put_role_permissions_boundary(**ROLE, PermissionsBoundary=boundary)
    trust(aws, [statement(DLM), statement(STRANGER)])
    return policy


def alerts_of_a_day(aws):
    aws.messages.clear()
    for _ in range(24):
        aws.invoke("converge", SCHEDULED_EVENT)
        aws.advance(hours=1)
    return [message["subject"].partition(" in ")[0] for message in aws.messages]


def warnings(aws):
    return aws.invoke("converge", {"action": "plan"})["warnings"]


def test_others_in_the_trust_policy_are_told_once_a_day_until_they_are_removed(aws, policy):
    before = aws.boto("iam").get_role(**ROLE)["Role"]
    assert alerts_of_a_day(aws) == [SUBJECT] and aws.messages[0]["message"] == WARNING
    assert [call.at.hour for call in aws.calls if call.operation == "Publish"] == [6]
    assert aws.boto("iam").get_role(**ROLE)["Role"] == before
    trust(aws, [statement(DLM)])
    assert alerts_of_a_day(aws) == []


@pytest.mark.parametrize(
    ("statements", "names_others"),
    [
        (statement(DLM | STRANGER), True),
        ([statement({"Service": ["dlm.amazonaws.com", "ec2.amazonaws.com"]})], True),
        ([statement(DLM), statement("*")], True),
        (statement(DLM), False),
        ([statement({"Service": ["dlm.amazonaws.com"]})], False),
        ([statement({"Service": ["dlm.amazonaws.com"] * 2})], False),
        ([statement(DLM), statement(STRANGER, "Deny")], False),
    ],
)
def test_only_an_allow_for_others_than_dlm_counts(aws, policy, statements, names_others):
    trust(aws, statements)
    aws.advance(hours=23)  # the hour of the daily alerts
    [warning] = aws.invoke("converge", SCHEDULED_EVENT)["warnings"]
    assert warning == WARNING if names_others else "If DLM works, you can leave it." in warning
    assert len(aws.messages) == names_others


def test_a_role_without_our_iam_policy_is_not_reported(aws, policy):
    aws.boto("iam").detach_role_policy(**ROLE, PolicyArn=IAM_POLICY_ARN)
    assert alerts_of_a_day(aws) == [] and "If DLM works, you can leave it." in warnings(aws)[0]


def test_a_role_that_consent_would_correct_only_waits_for_that(aws, policy):
    aws.boto("iam").delete_role_permissions_boundary(**ROLE)
    assert alerts_of_a_day(aws) == ["WARNING: a change of DLM's role needs consent"] and warnings(aws) == []
    aws.settings["RETAIN_COUNT"] = "2"  # The audit reports that something waits.
    assert alerts_of_a_day(aws) == []


def test_before_the_adoption_only_the_plan_warns_and_it_promises_no_closed_role(aws, policy):
    policy.tags.clear()
    assert alerts_of_a_day(aws) == [] and warnings(aws) == [WARNING]
    for principal in (STRANGER, DLM):
        trust(aws, [statement(DLM), statement(principal)])
        text = aws.invoke("converge", {"action": "plan"})["text"]
        assert "corrects them every hour, except the role, which has another permissions boundary.\n" in text
    aws.boto("iam").delete_role_permissions_boundary(**ROLE)
    assert "every hour, and only DLM can use the role.\n" in aws.invoke("converge", {"action": "plan"})["text"]


def test_the_alert_about_a_repair_has_the_warning_instead(aws, policy):
    aws.advance(hours=23)
    policy.state = "DISABLED"
    assert alerts_of_a_day(aws) == ["WARNING: etcd backup settings were changed"]
    assert WARNING in aws.messages[0]["message"]


def test_a_retention_that_waits_for_consent_does_not_hide_the_warning(aws, policy):
    aws.settings["RETAIN_COUNT"] = "2"
    assert alerts_of_a_day(aws) == [SUBJECT] and aws.messages[0]["message"] == WARNING


def test_the_way_out_of_the_security_guide_keeps_the_snapshots_going(aws, policy):
    def snapshots_of_a_day():
        before = {*aws.ec2.snapshots}
        return alerts_of_a_day(aws), len(aws.ec2.snapshots.keys() - before) >= 24

    aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    iam, aws.settings["ROLE_NAME"] = aws.boto("iam"), "etcd-snapshots"
    assert snapshots_of_a_day() == (["New parameters of the etcd backups were applied"], True)
    iam.detach_role_policy(**ROLE, PolicyArn=IAM_POLICY_ARN)
    assert snapshots_of_a_day() == ([], True) and policy.role_arn.endswith("/etcd-snapshots")
    roles = iam.list_entities_for_policy(PolicyArn=IAM_POLICY_ARN)["PolicyRoles"]
    assert [role["RoleName"] for role in roles] == ["etcd-snapshots"]
