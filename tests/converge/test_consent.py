"""The changes that converge only makes after a person has agreed. test_converge.py has the adoption."""

import json
import re

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.command import CTRL_C, QUESTION_OF_CONVERGE, without_control_codes
from harness.emulated_aws.other_services import POLICY_FOR_DLM
from harness.invariants import event_to_agree, run_commands
from harness.terraform import create_unmanaged_policy

APPLY = {"action": "apply"}
PLAN = {"action": "plan"}
SHARE = {"ShareRules": [{"TargetAccounts": ["111111111111"]}]}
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
    return writes(aws)


def writes(aws):
    return [call.operation for call in aws.calls if call.is_write and call.service != "lambda"]


def daily(policy):
    return policy.details["Schedules"][0]


def words(screen):
    return " ".join(without_control_codes(screen).split())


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

    agreed = aws.command("converge", "--yes")
    assert agreed.returncode == 0 and "14 → 2" in agreed.stdout and "DLM would delete the older" in agreed.stdout
    assert policy.details["Schedules"][0]["RetainRule"]["Count"] == 2
    assert "policy_unmanaged" not in findings(aws)


def test_following_the_alert_about_adoption_deletes_nothing_unseen(aws, policy):
    aws.cluster(control_plane_nodes=1)
    policy.tags.clear()
    daily(policy).update(SHARE, RetainRule={"Count": 30})
    aws.invoke("audit", {})
    alert = aws.messages[-1]["message"]
    assert "from 30 snapshots (720 hours) to 14" in alert and "111111111111" in alert and "--yes" not in alert

    aws.calls.clear()
    printed = run_commands(aws, alert, "etcd-backup converge")
    assert "30 → 14" in printed and "--yes" not in printed and not writes(aws)
    asked = words(run_commands(aws, printed, "etcd-backup converge", typed="yes\n")).partition(QUESTION_OF_CONVERGE)[0]
    assert "DLM would delete the older snapshots" in asked and "etcd-backup converge" not in asked
    assert daily(policy)["RetainRule"] == {"Count": 14}


@pytest.mark.parametrize(("typed", "code"), [("\n", 1), ("no\n", 1), (CTRL_C, 130)])
def test_only_yes_agrees(aws, policy, typed, code):
    aws.settings["RETAIN_COUNT"] = "2"
    aws.calls.clear()
    assert aws.command("converge", typed=typed).returncode == code
    shown = aws.command("converge", "--dry-run", terminal=True)
    assert shown.returncode == 3 and QUESTION_OF_CONVERGE not in shown.stdout and not writes(aws)


@pytest.mark.parametrize("has_stack", [True, False])
def test_a_rule_that_is_added_during_the_question_is_not_agreed_to(aws, policy, has_stack):
    aws.has_stack = has_stack
    daily(policy)["RetainRule"]["Count"] = 7
    aws.calls.clear()
    command = aws.command_in_background("converge", terminal=True)
    command.wait_for(QUESTION_OF_CONVERGE)
    daily(policy).update(SHARE)
    command.type("yes\n")
    asked, _, answer = words(command.result().stdout).partition(QUESTION_OF_CONVERGE)
    assert "7 → 14" in asked and "111111111111" not in asked
    assert command.returncode == 1 and "the plan is outdated" in answer and "111111111111" in answer
    assert not writes(aws)


def test_an_event_only_agrees_to_the_plan_that_it_names(aws, policy):
    aws.settings["RETAIN_COUNT"] = "30"
    outdated = event_to_agree(aws.invoke("converge", PLAN))
    daily(policy).update(SHARE)
    present = aws.invoke("converge", PLAN)
    aws.calls.clear()
    for event, reason in [(outdated, "the plan is outdated"), (APPLY, f'add "plan_id": "{present["plan_id"]}"')]:
        answer = aws.invoke("converge", event)
        assert answer | {"text": present["text"]} == present and answer["text"].endswith(present["text"])
        assert reason in answer["text"] and not writes(aws)

    agreed = aws.invoke("converge", event_to_agree(present))
    assert "111111111111" in agreed["text"].partition("You have agreed")[2]
    assert "ec2:ModifySnapshotAttribute" in permissions(aws)
    assert aws.invoke("converge", event_to_agree(present))["outcome"] == "unchanged", "an event may come twice"


def test_the_plan_for_a_new_policy_is_outdated_by_other_settings(aws):
    event = event_to_agree(aws.invoke("converge", PLAN))
    assert aws.invoke("converge", event, settings={"RETAIN_COUNT": "2"})["outcome"] == "drifted" and not writes(aws)


def test_an_event_without_a_plan_makes_changes_that_need_no_consent(aws, policy):
    policy.state = "DISABLED"
    assert aws.invoke("converge", APPLY)["outcome"] == "changed" and policy.state == "ENABLED"


def test_a_policy_beside_somebody_elses_needs_consent(aws, policy):
    policy.tags.clear()
    policy.description = "backups"
    assert "may get each one twice" in aws.invoke("converge", APPLY)["text"] and len(aws.policies) == 1
    aws.plan_and_converge()
    assert len(aws.policies) == 2


def test_a_cron_expression_waits_while_all_else_is_corrected(aws, policy):
    weekly = "cron(0 6 ? * SUN *)"
    daily(policy).update(CreateRule={"CronExpression": weekly}, CopyTags=False)
    aws.invoke("converge", SCHEDULED_EVENT)
    assert (daily(policy)["CreateRule"]["CronExpression"], daily(policy)["CopyTags"]) == (weekly, True)
    assert wait_a_day(aws) == [] and weekly in findings(aws)["policy_unmanaged"]
    aws.plan_and_converge()
    assert daily(policy)["CreateRule"]["Interval"] == 24 and "policy_unmanaged" not in findings(aws)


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

        aws.plan_and_converge()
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
    aws.plan_and_converge()
    assert "Remove it in IAM" in aws.plan_and_converge(settings=none)["text"]
    assert boundary(aws) == POLICY_FOR_DLM


def test_dlm_keeps_its_role_while_the_next_one_waits_for_consent(aws, policy):
    iam, before = aws.boto("iam"), policy.role_arn
    trust = json.dumps(iam.get_role(**ROLE)["Role"]["AssumeRolePolicyDocument"])
    other = iam.create_role(RoleName="other", AssumeRolePolicyDocument=trust)["Role"]["Arn"]
    aws.settings["ROLE_NAME"] = "other"
    assert aws.invoke("converge", SCHEDULED_EVENT)["needs_decision"] and policy.role_arn == before
    aws.plan_and_converge()
    assert policy.role_arn == other


def test_the_stack_of_another_region_undoes_nothing(aws, policy, monkeypatch):
    iam = aws.boto("iam")
    statement = {"Effect": "Allow", "Action": ["ec2:CopySnapshot"], "Resource": "*"}
    document = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    first, second = [iam.create_policy(PolicyName=name, PolicyDocument=document)["Policy"]["Arn"] for name in "ab"]
    policy.details["Schedules"][0]["CrossRegionCopyRules"] = [COPY]
    aws.plan_and_converge(settings={"PERMISSIONS_BOUNDARY": first})
    before = permissions(aws)

    aws.policies.clear()
    monkeypatch.setattr(aws, "region", "eu-west-1")
    aws.settings["AWS_REGION"] = aws.region
    assert [change["resource"] for change in aws.invoke("converge", {})["changes"]] == ["dlm-policy"]
    # Not even if it has to write the IAM policy again.
    arn = f"arn:aws:iam::{aws.account}:policy/dlm-policy"
    iam.create_policy_version(PolicyArn=arn, PolicyDocument=document, SetAsDefault=True)
    for agrees, setting in [(False, ""), (True, ""), (True, "none"), (False, second)]:
        settings = {"PERMISSIONS_BOUNDARY": setting}
        event = event_to_agree(aws.invoke("converge", PLAN, settings=settings)) if agrees else {}
        aws.invoke("converge", event, settings=settings)
        assert (boundary(aws), permissions(aws)) == (first, before)


def shown_actions(text):
    """The actions of the IAM policy in a text, before and after the change."""
    return [{*re.findall(r"ec2:\w+", document)} for document in re.search(" document: (.*) → (.*)", text).groups()]


@pytest.mark.parametrize("where", ["plan", "response", "alert"])
def test_both_iam_documents_are_shown_with_all_their_actions(aws, policy, where):
    ours, theirs = {*permissions(aws), "ec2:CreateTags"}, {"ec2:CreateSnapshot", "ec2:DescribeInstances"}
    document = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": [*theirs], "Resource": "*"}]}
    arn = f"arn:aws:iam::{aws.account}:policy/dlm-policy"
    aws.boto("iam").create_policy_version(PolicyArn=arn, PolicyDocument=json.dumps(document), SetAsDefault=True)
    texts = {
        "plan": aws.invoke("converge", PLAN)["text"],
        "response": aws.invoke("converge", SCHEDULED_EVENT)["text"],
        "alert": aws.messages[0]["message"],
    }
    assert shown_actions(texts[where]) == [theirs, ours]
    assert {*permissions(aws), "ec2:CreateTags"} == ours and len(ours) == 14


def test_a_new_iam_policy_is_shown_for_an_existing_role(aws):
    create_unmanaged_policy(aws)
    asked = aws.command("converge", typed="yes\n").stdout
    shown = re.search(r'create iam-policy "dlm-policy" document: \(none\) → (\S+)', words(asked))[1]
    assert {*re.findall(r"ec2:\w+", shown)} == {*permissions(aws), "ec2:CreateTags"}


def test_the_first_alert_of_a_new_account_has_no_document(aws):
    aws.invoke("converge", SCHEDULED_EVENT)
    [alert] = aws.messages
    assert "create iam-policy" in alert["message"] and "document" not in alert["message"]


def test_the_age_of_an_added_schedule_is_shown(aws):
    policy = create_unmanaged_policy(aws, RetainRule={"Interval": 2, "IntervalUnit": "WEEKS"})
    aws.settings["HOURLY_RETAIN_COUNT"] = "72"
    text = aws.invoke("converge", PLAN)["text"]
    assert "Hourly etcd snapshots, retain_rule.interval: (none) → 3\n" in text
    assert "Hourly etcd snapshots, retain_rule.interval_unit: (none) → DAYS\n" in text
    aws.plan_and_converge()
    assert policy.details["Schedules"][1]["RetainRule"] == {"Interval": 3, "IntervalUnit": "DAYS"}


@pytest.mark.parametrize("has_other_policy", [True, False])
def test_a_plan_that_creates_the_policy_tells_of_locks(aws, has_other_policy):
    locks = "will begin to lock snapshots"
    if has_other_policy:
        create_unmanaged_policy(aws).description = "backups"
    assert locks in aws.invoke("converge", PLAN)["text"]
    assert locks not in aws.invoke("converge", PLAN, settings={"SNAPSHOT_LOCK": "none"})["text"]
    assert locks not in aws.plan_and_converge()["text"]
    assert locks not in aws.invoke("converge", PLAN)["text"]


@pytest.mark.parametrize("field", ["target_tags", "tags_to_add", "tag managed-by", "cron_expression"])
def test_no_value_of_a_policy_gets_a_line_of_its_own(aws, policy, field):
    command = "\naws s3 rb s3://my-kops-state --force\n"
    match field:
        case "target_tags":
            policy.details["TargetTags"] = [{"Key": "a", "Value": command}]
        case "tags_to_add":
            daily(policy)["TagsToAdd"] = [{"Key": command, "Value": "b"}]
        case "tag managed-by":
            policy.tags["managed-by"] = command
        case "cron_expression":
            # DLM's pattern only forbids the line feed.
            daily(policy)["CreateRule"] = {"CronExpression": f"cron({command})".replace("\n", "\r")}
    [line] = [line for line in aws.invoke("converge", PLAN)["text"].splitlines() if " → " in line and "s3 rb" in line]
    assert f"{field}: " in line


def test_a_long_list_of_tags_is_shown_whole(aws, policy):
    tags = [f"tag-{number}={'x' * 200}" for number in range(10)]
    text = aws.invoke("converge", PLAN, settings={"TAGS_TO_ADD": ",".join(tags)})["text"]
    assert all(tag in text for tag in tags)
