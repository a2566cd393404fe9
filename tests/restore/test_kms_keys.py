"""KMS keys that are denied, disabled or gone, and other reasons not to wait or to write again."""

import json
import re
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.restore_helpers import KEY, apply, ask, calls_of, deny, plan, refusal, small_cluster, when_first
from harness.shell import blocks, section

pytestmark = pytest.mark.usefixtures("restore_rules")

ENCRYPTED = {"encrypted": True, "kms_key_id": KEY}
FAULTS = ["denied", "Disabled", "gone"]


def break_key(aws, fault, key=KEY):
    if fault == "denied":
        deny(aws, "kms:*", key)
        aws.permissions["etcd-backup"] = aws.permissions["restore"]
    else:
        aws.key_states[key] = fault


def names_key(text):
    return KEY in text and "KmsKeyArns" in text


@pytest.mark.parametrize("fault", FAULTS)
def test_an_unusable_key_is_named_within_seconds_after_one_snapshot(aws, fault):
    cluster = small_cluster(aws, volume=ENCRYPTED)
    cluster.back_up()
    cluster.back_up()
    break_key(aws, fault)
    began = aws.now
    assert names_key(refusal(plan, aws, cluster).message)
    assert len(calls_of(aws, "ListSnapshotBlocks")) == 1
    assert names_key(refusal(ask, aws, cluster, "drill").message)
    assert names_key(aws.command("get", cluster.name).stderr)
    assert aws.now - began < timedelta(seconds=10)


@pytest.mark.parametrize("has_snapshot", [True, False], ids=["verified before", "no snapshot"])
@pytest.mark.parametrize("fault", FAULTS)
def test_the_audit_names_the_key_although_a_backup_of_kops_is_good(aws, fault, has_snapshot):
    aws.invoke("converge", {})
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume=ENCRYPTED)
    if has_snapshot:
        cluster.back_up()
        aws.advance(minutes=20)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    assert plan(aws, cluster)["warnings"] == []
    break_key(aws, fault)
    assert plan(aws, cluster)["backup"]["kind"] == "kops"
    aws.invoke("restore", SCHEDULED_EVENT, settings={"DRILL_INTERVAL_DAYS": "0"})
    answer = aws.invoke("audit", {})
    assert answer["clusters"][0]["restorable"] is False and names_key(answer["text"])


def test_the_key_of_aws_needs_no_permission_to_describe_it(aws):
    kms = aws.boto("kms")
    key = kms.describe_key(KeyId="alias/aws/ebs")["KeyMetadata"]["Arn"]
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume={**ENCRYPTED, "kms_key_id": key})
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    by_arn = {"Null": {"kms:RequestAlias": "true"}}
    statements = [{"Effect": "Allow", "Action": "*", "Resource": "*"}]
    statements.append({"Effect": "Deny", "Action": "kms:DescribeKey", "Resource": "*", "Condition": by_arn})
    aws.allow("restore", [{"Statement": statements}])
    assert plan(aws, cluster)["warnings"] == []


def test_a_drill_that_has_passed_with_a_key_does_not_say_that_the_key_will_fail(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume=ENCRYPTED)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.fail("kms", "DescribeKey", count=99, code="AccessDeniedException", status=400)
    assert "will probably fail" in plan(aws, cluster)["text"]
    drill = ask(aws, cluster, "drill")
    assert (drill["stage"], drill["warnings"]) == ("done", [])


def test_nobody_waits_for_a_snapshot_that_was_deleted(aws):
    cluster = small_cluster(aws)
    [older] = aws.ec2.snapshots
    [newest] = cluster.back_up().values()
    aws.before_each_call.append(lambda call: call.service == "ebs" and aws.ec2.snapshots.pop(newest, None))
    began = aws.now
    assert plan(aws, cluster)["backup"]["id"] == older
    assert aws.now - began < timedelta(seconds=5)


@pytest.mark.parametrize("failure", ["key", "refused block", "failed snapshot", "outage"])
def test_a_failure_while_writing_stops_the_restore(aws, failure):
    planned = plan(aws, small_cluster(aws, volume=ENCRYPTED))
    match failure:
        case "key":
            when_first(aws, "PutSnapshotBlock", lambda: break_key(aws, "Disabled"))
        case "refused block":
            aws.fail("ebs", "PutSnapshotBlock", count=9999, code="ValidationException", status=400)
        case "failed snapshot":
            when_first(aws, "StartSnapshot", lambda: setattr([*aws.ec2.snapshots.values()][-1], "status", "error"))
        case "outage":
            outage = aws.fail("ebs", "CompleteSnapshot", count=9999)
    stopped = apply(aws, planned)
    assert stopped["problem"] and names_key(stopped["problem"]) == (failure == "key")
    assert len(calls_of(aws, "StartSnapshot")) == (5 if failure == "outage" else 1)
    if failure == "outage":
        outage.count = 0
        assert apply(aws, stopped)["stage"] == "done"


def test_a_volume_that_vanishes_is_named_with_its_key_within_a_minute(aws):
    planned = plan(aws, small_cluster(aws, volume=ENCRYPTED))
    deny(aws, "kms:CreateGrant")
    stopped = apply(aws, planned)
    assert stopped["problem_type"] == "VolumeFailed" and names_key(stopped["problem"])
    [created] = calls_of(aws, "CreateVolume")
    assert calls_of(aws, "Publish")[1].at - created.at < timedelta(minutes=1)


def test_the_documented_permissions_are_enough_with_a_customers_key(aws):
    aws.has_stack = False
    cluster = small_cluster(aws, volume=ENCRYPTED)
    listed = re.findall(r"`((?:ec2|ebs|s3|kms):\w+)`", section("docs/guides/security.md", "Look into backups"))
    policy = json.loads(*blocks("docs/guides/security.md", "Run without a stack", "json"))
    parts = [one | {"Action": [name for name in listed if name in one["Action"]]} for one in policy["Statement"]]
    aws.allow("etcd-backup", [{"Statement": parts}])
    run = aws.command("get", cluster.name)
    assert run.returncode == 0, run.stderr

    permissions = aws.allow("etcd-backup", [policy])
    run = aws.command("restore", cluster.name, "--yes")
    assert run.returncode == 0, run.stderr
    assert permissions.denied == []
    assert not [action for _, action in permissions.unused() if action.startswith("kms:")]
