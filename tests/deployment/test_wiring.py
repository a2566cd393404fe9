"""Tests that the parts of each template fit each other, the code and the pages. test_template.py has the permissions."""

import json
import operator
import re
import statistics

import pytest

from harness import template
from harness.aws import SCHEDULED_EVENT, Aws
from harness.emulated_aws.permissions import Need, read_policies
from harness.lambda_runtime import ROOT
from harness.stack import is_due, metric
from harness.template import REPLICA, Deployed, triggers

FUNCTIONS = ["converge", "audit", "restore"]
EMAIL = "team@mycompany.tld"
THEIR_TOPIC = "arn:aws:sns:eu-west-2:111111111111:theirs"
HOUR, DAY = 60, 24 * 60


def functions(stack):
    return stack.of_type("AWS::Serverless::Function")


def allows(document, action, resource="*", service=None, **context):
    """With `service`, this is a trust policy or that of a resource. `context` has condition keys without `aws:`."""
    statements = [{"Resource": "*"} | one for one in document["Statement"]]
    statements = [one for one in statements if one.pop("Principal", {}).get("Service") == service]
    need = Need(action, resource, {f"aws:{key.lower()}": [value] for key, value in context.items()})
    return read_policies([{"Statement": statements}]).allows(need)


def addresses(stack, topic):
    """Who gets a topic's messages by e-mail."""
    inline = stack.of_type("AWS::SNS::Topic").get(topic, {}).get("Subscription", [])
    others = [one for one in stack.of_type("AWS::SNS::Subscription").values() if one["TopicArn"] == topic]
    return [one["Endpoint"] for one in inline + others if one["Protocol"] == "email" and "FilterPolicy" not in one]


# Parameters and functions


def test_each_setting_that_the_code_reads_gets_the_parameter_of_its_name():
    code = (ROOT / "shared/core/src/settings.rs").read_text()
    names = re.findall(r'(?:read\s*\.\w+|variable)\(\s*"([A-Z_]+)"', code)
    stack = Deployed(**{name: f"the value of {name}" for name in Deployed().parameters})
    values = stack.parameters | {"RestoresTable": stack.values["Restores"], "JournalTable": stack.values["Journal"]}
    values["ExistingTopicArn"] = values["AlertTopicArn"]
    assert stack.outputs["RestoresTable"] == values["RestoresTable"]
    assert stack["RestoreFunction"]["MemorySize"] == values["RestoreMemorySize"]
    for function in functions(stack).values():
        variables = function["Environment"]["Variables"]
        assert names and all(variables[name] == values[name.title().replace("_", "")] for name in names), variables


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_function_has_the_name_that_the_command_invokes_and_runs_its_own_code(name):
    stack, id = Deployed(), f"{name.title()}Function"
    assert f'{name.title()} => "{stack[id]["FunctionName"]}"' in (ROOT / "cli/src/client.rs").read_text()
    assert template.program(name) == name and (ROOT / stack[id]["CodeUri"] / "functions" / name).is_dir()
    # cargo-lambda builds a program that brings its own runtime.
    assert "cargolambda" in stack.resources[id]["Metadata"]["BuildMethod"] and "provided" in stack[id]["Runtime"]
    assert stack[id]["LoggingConfig"]["LogGroup"] == stack.values["Logs"]
    level = stack[id]["LoggingConfig"].get("ApplicationLogLevel")
    assert level not in ("WARN", "ERROR", "FATAL"), "the log has the metrics, and says who has restored"
    assert stack[id].get("ReservedConcurrentExecutions") != 0


@pytest.mark.parametrize("name", FUNCTIONS)
def test_a_function_has_the_time_for_all_attempts_of_a_call(aws, name):
    fault = aws.fail("ec2", "DescribeVolumes", count=7)
    fault.hangs = True
    aws.invoke(name, SCHEDULED_EVENT)
    assert fault.seen > fault.count


def test_restore_has_the_limits_of_the_page_and_gets_no_event_late_or_twice():
    restore, page = Deployed()["RestoreFunction"], (ROOT / "docs/reference/limits.md").read_text()
    assert f"a disk of {restore['EphemeralStorage']['Size'] // 1024} GiB" in page
    assert f"end within {restore['Timeout'] // 60} minutes" in page
    assert restore["EventInvokeConfig"]["MaximumRetryAttempts"] == 0
    assert restore["EventInvokeConfig"]["MaximumEventAgeInSeconds"] < restore["Timeout"]


def test_all_roles_get_the_boundary():
    arn = f"arn:aws:iam::{Aws.account}:policy/team/boundary"
    for value, wanted in {"": None, "none": None, "team/boundary": arn, arn: arn}.items():
        stack = Deployed(PermissionsBoundary=value)
        with_roles = functions(stack) | stack.of_type("AWS::IAM::Role")
        assert {one.get("PermissionsBoundary") for one in with_roles.values()} == {wanted}


@pytest.mark.parametrize("path", ["/", "/service-role/"])
def test_converge_may_adopt_a_role_with_any_name_and_give_it_a_boundary_by_its_arn(aws, path):
    document = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "ec2:*", "Resource": "*"}]}
    arn = aws.boto("iam").create_policy(PolicyName="boundary", PolicyDocument=json.dumps(document))["Policy"]["Arn"]
    aws.boto("iam").create_role(RoleName="other", Path=path, AssumeRolePolicyDocument="{}")
    assert aws.plan_and_converge(settings={"PERMISSIONS_BOUNDARY": arn, "ROLE_NAME": "other"})["policy_id"]


def test_each_optional_permission_depends_only_on_its_own_parameter():
    def allowed(settings, key=""):
        policies = [policy for name in FUNCTIONS for policy in template.policies(name, settings, key)]
        return [one for one in read_policies(policies).statements if one["Effect"] == "Allow"]

    nothing = {"SNAPSHOT_LOCK": "none"}
    without, with_all = allowed(nothing), allowed({"STATE_STORE": "s3://state"}, "the-key")
    optional = [one for one in with_all if one not in without]
    for word, statements in {
        "s3:": allowed(nothing | {"STATE_STORE": "s3://state"}),
        "the-key": allowed(nothing, "the-key"),
        "ec2:LockSnapshot": allowed({}),
    }.items():
        assert word not in str(without)
        assert [one for one in statements if one not in without] == [one for one in optional if word in str(one)] != []
    assert "ec2:LockSnapshot" not in str(template.policies("restore", nothing | {"STATE_STORE": "s3://state"}))


# Schedules and events


def runs(function, event):
    """The minutes of a day at which a schedule sends an event. `None` is Scheduler's own event."""
    expressions = [expression for expression, sent in template.schedules(function) if sent == event]
    return [minute for minute in range(DAY) for expression in expressions if is_due(expression, minute)]


def runs_for_changes():
    return runs("audit", json.loads((ROOT / "events/audit/changes.json").read_text()))


def test_the_functions_run_as_often_as_the_pages_and_the_code_say():
    assert len(runs("converge", None)) == DAY / HOUR, "converge corrects a change within an hour, and alerts once a day"
    assert len(runs("restore", None)) == DAY, "a restore is resumed within a minute"
    code = (ROOT / "functions/audit/src/memory/history.rs").read_text()
    assert len(runs_for_changes()) == DAY / int(re.search(r"const AUDITED_EVERY.*from_mins\((\d+)", code)[1])
    [daily] = runs("audit", None)
    assert f"each day at {daily // HOUR:02}:{daily % HOUR:02} UTC" in (ROOT / "README.md").read_text()
    schedules = triggers(Deployed(AuditSchedule="rate(6 hours)")["AuditFunction"], "ScheduleV2")
    assert [one["ScheduleExpression"] for one in schedules if "Input" not in one] == ["rate(6 hours)"]


def test_scheduler_may_invoke_the_target_of_each_schedule():
    stack = Deployed()
    for arn, function in functions(stack).items():
        for schedule in triggers(function, "ScheduleV2"):
            assert schedule.get("ScheduleExpressionTimezone", "UTC") == "UTC"
            assert not schedule.keys() & {"StartDate", "EndDate"}
            assert schedule.get("FlexibleTimeWindow", {}).get("Mode") != "FLEXIBLE"
            role = stack.of_type("AWS::IAM::Role")[schedule["RoleArn"]]
            assume = role["AssumeRolePolicyDocument"], "sts:AssumeRole", "*", "scheduler.amazonaws.com"
            assert allows(*assume, SourceAccount=Aws.account) and not allows(*assume, SourceAccount="1" * 12)
            permissions = read_policies([policy["PolicyDocument"] for policy in role["Policies"]])
            assert permissions.allows(Need("lambda:InvokeFunction", arn, {}))


def test_converge_gets_the_event_of_a_policy_that_dlm_has_stopped():
    def matches(pattern, value):
        if isinstance(pattern, list):
            return value in pattern
        return all(key in value and matches(pattern[key], value[key]) for key in pattern)

    [rule] = triggers(Deployed()["ConvergeFunction"], "EventBridgeRule")
    assert matches(rule["Pattern"], json.loads((ROOT / "events/converge/policy-error.json").read_text()))
    assert not matches(rule["Pattern"], SCHEDULED_EVENT)
    assert rule.get("EventBusName", "default") == "default", "AWS's services only send events to that bus"
    assert not any(key.startswith("Input") for key in rule), "only the event has DLM's cause"


# Alerts and alarms


@pytest.mark.parametrize("email", ["", EMAIL])
@pytest.mark.parametrize("their_topic", ["", THEIR_TOPIC])
def test_all_alerts_and_alarms_go_to_one_topic(their_topic, email):
    stack = Deployed(AlertTopicArn=their_topic, AlertEmail=email)
    [topic] = filter(None, [their_topic, *stack.of_type("AWS::SNS::Topic")])
    assert stack.outputs["AlertTopic"] == topic
    assert addresses(stack, topic) == ([email] if email and not their_topic else [])
    assert allows(stack["SendAlerts"]["PolicyDocument"], "sns:Publish", topic)
    assert ("kms:" in str(stack["SendAlerts"]["PolicyDocument"])) == bool(their_topic), "only theirs may be encrypted"
    for function in functions(stack).values():
        assert function["Environment"]["Variables"]["ALERT_TOPIC_ARN"] == topic
        assert stack.values["SendAlerts"] in function["Policies"]
    for name in ("FindingsCritical", "NoAudit", "ScheduledFunctionFailed"):
        assert stack[name]["AlarmActions"] == [topic]
    assert stack["NoAudit"]["OKActions"] == [topic]


STATISTICS = {"Sum": sum, "SampleCount": len, "Maximum": max, "Minimum": min, "Average": statistics.mean}
COMPARISONS = {
    "GreaterThanThreshold": operator.gt,
    "GreaterThanOrEqualToThreshold": operator.ge,
    "LessThanThreshold": operator.lt,
    "LessThanOrEqualToThreshold": operator.le,
}


def rings(alarm, values):
    """The minutes of a day at which an alarm goes off. `values` has those of its metric, by minute.

    Source: CloudWatch user guide, "Evaluating an alarm". This leaves out that it looks further back for missing data.
    """

    def is_breaching(start):
        found = [values[minute] for minute in range(start, start + period) if minute in values]
        if not found:
            return alarm.get("TreatMissingData") == "breaching"
        return COMPARISONS[alarm["ComparisonOperator"]](STATISTICS[alarm["Statistic"]](found), alarm["Threshold"])

    assert alarm.get("ActionsEnabled", True) is True and "Unit" not in alarm
    period, count = alarm["Period"] // 60, alarm["EvaluationPeriods"]
    breaching, in_alarm = [], []
    for start in range(0, DAY, period):
        breaching.append(is_breaching(start))
        if sum(breaching[-count:]) >= alarm.get("DatapointsToAlarm", count):
            in_alarm.append(start + period)
    return [minute for minute in in_alarm if minute - period not in in_alarm]


def watched(alarm):
    return alarm["Namespace"], alarm["MetricName"], {one["Name"]: one["Value"] for one in alarm.get("Dimensions", [])}


def written(aws, namespace, name, dimensions):
    return metric(aws, name, **dimensions) if namespace == "EtcdBackup" else []


def test_the_alarms_ring_for_each_new_critical_finding_and_if_the_audits_stop(aws):
    aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    # The second audit sends that there is no DLM policy. That of a pipeline must feed no alarm.
    for event in [{"alert": "changes"}, {"alert": "changes"}, {}]:
        aws.invoke("audit", event)
        aws.advance(minutes=15)
    critical, no_audit, audits = Deployed()["FindingsCritical"], Deployed()["NoAudit"], runs_for_changes()

    quiet, new = written(aws, *watched(critical))
    assert new and rings(critical, dict.fromkeys(audits, quiet)) == []
    assert len(rings(critical, dict.fromkeys(audits, quiet) | dict.fromkeys(audits[5:7], 1))) == 2

    quiet, _ = written(aws, *watched(no_audit))
    assert rings(no_audit, dict.fromkeys(audits[:5] + audits[6:], quiet)) == [], "one failure does no harm"
    assert COMPARISONS[no_audit["ComparisonOperator"]](0, no_audit["Threshold"]), "no audit is too few"
    hours = re.search(r"hasn't succeeded for (\d+) hours", (ROOT / "docs/runbooks/alerts.md").read_text())[1]
    assert rings(no_audit, dict.fromkeys(audits[:5], quiet)) == [audits[5] + int(hours) * HOUR]
    assert audits[1] <= no_audit["WarmUpConfiguration"]["WarmUpPeriodDurationInMinutes"] <= int(hours) * HOUR


def test_an_alarm_rings_once_if_converge_fails():
    stack, minutes = Deployed(), runs("converge", None)
    alarm = stack["ScheduledFunctionFailed"]
    # Lambda writes 0 or 1 to this metric for each invocation.
    assert watched(alarm) == ("AWS/Lambda", "Errors", {"FunctionName": stack["ConvergeFunction"]["FunctionName"]})
    assert rings(alarm, dict.fromkeys(minutes, 0)) == []
    for failures in (minutes[3:4], minutes[3:]):
        assert len(rings(alarm, dict.fromkeys(minutes, 0) | dict.fromkeys(failures, 1))) == 1


def test_the_dashboard_shows_what_the_audit_writes(aws):
    stack, cluster = Deployed(), aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.invoke("audit", {})
    assert aws.region in stack["Dashboard"]["DashboardName"], "all Regions share the names of dashboards"
    widgets = [widget["properties"] for widget in json.loads(stack["Dashboard"]["DashboardBody"])["widgets"]]
    assert [one["endpoint"] for one in widgets if "endpoint" in one] == [stack.values["AuditFunction.Arn"]]
    assert {one["region"] for one in widgets if "metrics" in one} == {aws.region}
    for line in [line for widget in widgets for line in widget.get("metrics", [])]:
        if search := re.search(r"SEARCH\('{(\w+),(\w+)} (\w+)'", json.dumps(line)):
            assert written(aws, search[1], search[3], {search[2]: cluster.name}), line
        else:
            assert written(aws, *line[:2], {}), line


# The replica


@pytest.fixture
def replica():
    return Deployed(REPLICA, BucketName="my-replica", ClusterAccount="1" * 12, AlertEmail=EMAIL, RetainDays=45)


def test_the_replica_has_the_values_of_its_parameters_and_outlives_its_stack(replica):
    bucket, name = replica["Bucket"], replica.parameters["BucketName"]
    assert bucket["BucketName"] == replica["BucketPolicy"]["Bucket"] == name
    assert replica.outputs["Replica"] == f"s3://{name}"
    rules = [rule for rule in bucket["LifecycleConfiguration"]["Rules"] if "Prefix" in rule]
    assert {rule["NoncurrentVersionExpiration"]["NoncurrentDays"] for rule in rules} == {
        replica.parameters["RetainDays"]
    }
    for id in ("Bucket", "BucketPolicy"):
        assert replica.resources[id]["DeletionPolicy"] == replica.resources[id]["UpdateReplacePolicy"] == "Retain"
    assert "BucketOwnerEnforced" in str(bucket["OwnershipControls"]), "otherwise the writer may read what it wrote"


def test_the_address_hears_if_no_backup_arrives_in_the_replica(aws, replica):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    backup = cluster.back_up_by_kops(cluster.write_control_files("my-kops-state"))
    files = [file["Key"] for file in aws.boto("s3").list_objects_v2(Bucket="my-kops-state")["Contents"]]
    [notification] = replica["Bucket"]["NotificationConfiguration"]["TopicConfigurations"]
    for rule in notification["Filter"]["S3Key"]["Rules"]:
        matches = {"prefix": str.startswith, "suffix": str.endswith}[rule["Name"]]
        files = [file for file in files if matches(file, rule["Value"])]
    assert any(backup in file for file in files) and all("Z-0000" in file for file in files)
    assert "s3:ObjectCreated:Put".startswith(notification["Event"].removesuffix("*"))

    # S3 checks its permission when the bucket is created.
    assert "ArrivalsPolicy" in replica.resources["Bucket"]["DependsOn"]
    arrivals, policy = notification["Topic"], replica["ArrivalsPolicy"]
    source = {"SourceArn": replica.values["Bucket.Arn"], "SourceAccount": aws.account}
    assert policy["Topics"] == [arrivals] and addresses(replica, arrivals) == []
    assert allows(policy["PolicyDocument"], "sns:Publish", arrivals, "s3.amazonaws.com", **source)

    alarm, topic = replica["NothingArrives"], replica.outputs["AlertTopic"]
    assert watched(alarm) == ("AWS/SNS", "NumberOfMessagesPublished", {"TopicName": arrivals.rpartition(":")[2]})
    assert rings(alarm, dict.fromkeys(range(0, DAY, HOUR), 1)) == []
    hours = re.search(r"no backup .*?for (\d+) hours", (ROOT / "docs/guides/disaster-recovery.md").read_text())[1]
    assert rings(alarm, {}) == rings(alarm, dict.fromkeys(range(DAY), 0)) == [int(hours) * HOUR]
    assert alarm["AlarmActions"] == alarm["OKActions"] == [topic] and addresses(replica, topic) == [EMAIL]


def accepts(name, value):
    parameter = template.parameter(name)
    return re.fullmatch(parameter["AllowedPattern"], value) and len(value) <= parameter.get("MaxLength", 4096)


@pytest.mark.parametrize("stores", [1, 30])
def test_each_policy_fits_into_iam_with_the_longest_parameters(stores):
    keys, store = ["k" * 90] * 30, "s3://abc/".ljust(1025 // stores - 1, "p")
    longest = {"KmsKeyArns": ", ".join(keys), "StateStore": ",".join([store] * stores)}
    assert all(accepts(name, value) and not accepts(name, f"{value},{store}") for name, value in longest.items())
    assert not accepts("KmsKeyArns", "k" * 91)
    longest |= {
        "Replica": ",".join([store] * stores),
        "RoleName": "r" * 64,
        "PermissionsBoundary": "arn:aws-us-gov:iam::123456789012:policy/".ljust(680, "b"),
        "AlertTopicArn": THEIR_TOPIC.ljust(310, "t"),
    }
    stack = Deployed(**longest)
    assert stack["ReadKeys"]["PolicyDocument"]["Statement"][0]["Resource"] == keys

    def size(document):
        text = json.dumps(document, separators=(",", ":"))
        # The longest partition and Region.
        return len(text.replace("arn:aws:", "arn:aws-us-gov:").replace("eu-west-2", "ap-southeast-1"))

    assert max(size(one["PolicyDocument"]) for one in stack.of_type("AWS::IAM::ManagedPolicy").values()) <= 6144
    for function in functions(stack).values():
        assert sum(size(policy) for policy in function["Policies"] if isinstance(policy, dict)) <= 10240


def test_the_stated_length_of_the_parameters_fits_into_the_environment_of_lambda(aws):
    stated = re.search(r"about ([\d,]+) characters together", (ROOT / "docs/reference/limits.md").read_text())[1]
    names = re.findall(r"^        ([A-Z_]+): !", (ROOT / "template.yaml").read_text(), re.MULTILINE)
    others = {name: aws.default_settings().get(name, "") for name in names}
    assert int(stated.replace(",", "")) + len(json.dumps(others)) <= 4096
