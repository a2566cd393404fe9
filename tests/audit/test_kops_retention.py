"""The audit notices if kops's backups go before the retention in the cluster's spec ends.

SEEDS=30 .venv/bin/python -m pytest -n 2 tests/audit/test_kops_retention.py
"""

import json
import os
import random
from datetime import timedelta

import pytest

from harness.cases import cases
from harness.kops_backups import KopsBackups
from harness.lambda_runtime import FunctionError
from harness.programs import require
from harness.restore_helpers import ask, plan
from harness.shell import blocks, run_bash
from harness.stack import STORE, Stack, report

NAME = "k8s.mycompany.tld"


def with_40_days(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster(etcd_clusters=("main",))
    cluster.write_spec(STORE, retention_days=90)
    backups = KopsBackups(aws, cluster, STORE)
    backups.write_days(39)
    assert stack.run(minutes=30) == []
    return stack, cluster, backups


def test_a_script_that_deletes_most_days_is_critical_once_and_ends_when_they_are_back(aws):
    stack, _, backups = with_40_days(aws)
    assert stack.text.splitlines()[3].endswith(" 39 days")
    assert "The oldest is 39 days old. kops keeps one of each day for 90 days." in aws.command("list", NAME).stdout
    aws.boto("s3").put_bucket_versioning(Bucket="my-kops-state", VersioningConfiguration={"Status": "Enabled"})
    backups.delete(lambda at: aws.now - at > timedelta(days=3))
    assert stack.run(hours=1) == [f"CRITICAL: kops's backups are being deleted for {NAME}"]
    text = aws.messages[-1]["message"]
    assert "37 days" in text and "2026-10-14 to 2026-11-19" in text and "versioning" in text
    assert report(aws)["days"][-1]["critical_findings"] == ["retention_wrong"]
    require("jq")
    [undelete] = blocks("docs/guides/retention.md", "If kops's backups are deleted too early")
    run_bash(aws, undelete)
    assert stack.run(minutes=30) == [f"RESOLVED: kops's backups are being deleted for {NAME}"]


def test_a_lower_retention_is_a_warning_until_a_person_accepts_the_days_that_were_shown(aws):
    stack, cluster, backups = with_40_days(aws)
    aws.boto("s3").put_bucket_versioning(Bucket="my-kops-state", VersioningConfiguration={"Status": "Enabled"})
    cluster.write_spec(STORE, retention_days=9)
    assert stack.run(minutes=30, only=("audit",)) == [f"WARNING: a lower retention deletes backups for {NAME}"]
    shown = ask(aws, cluster, "accept")
    assert "31 days: 2026-10-14 to 2026-11-13" in shown["summary"]
    backups.delete(lambda at: at.day == 18)
    assert "changed again" in str(pytest.raises(FunctionError, aws.invoke, "restore", shown["next_event"]).value)
    assert "2026-11-18" in aws.command("accept", NAME, "--yes").stdout + aws.messages[-1]["message"]
    backups.thin_out(9)
    assert stack.run(minutes=30, only=("audit",)) == [] and "retention_wrong" not in stack.text
    versions = aws.boto("s3").list_object_versions(Bucket="my-kops-state", Prefix=f"{NAME}/backups/etcd/main/2026-11-0")
    assert not versions.get("Versions") and not versions.get("DeleteMarkers")


@pytest.mark.slow
def test_archived_backups_hold_nothing_and_can_be_restored(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster()
    cluster.back_up_by_kops(STORE)
    s3, files = aws.boto("s3"), [file for _, file in KopsBackups(aws, cluster, STORE).files()]
    for file in files:
        s3.put_object(**file, Body=s3.get_object(**file)["Body"].read(), StorageClass="GLACIER")
    aws.advance(hours=2)
    assert stack.run(minutes=15) == [] and stack.text.startswith("OK")
    listed = ask(aws, cluster, "list")
    [old] = [one for one in listed["backups"] if one["archived"]]
    assert "archived" in listed["text"]
    cluster.lose_volumes()
    assert "held_because" not in plan(aws, cluster)
    for named in ({"backup": old["id"]}, {"at": old["at"]}):
        refusal = pytest.raises(FunctionError, plan, aws, cluster, **named).value.message
        assert refusal.count("restore-object") == 2 and "--copy" not in refusal
    for file in files:
        s3.restore_object(**file, RestoreRequest={"Days": 7})
    assert plan(aws, cluster, backup=old["id"])["backup"]["id"] == old["id"]


@pytest.mark.slow
def test_a_moved_state_store_is_only_refused(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster()
    cluster.write_control_files("old-state")
    cluster.back_up_by_kops("s3://old-state")
    aws.settings["STATE_STORE"] = f"s3://old-state,{STORE}"
    aws.advance(hours=1)
    assert stack.run(minutes=30, only=("audit",)) == [f"CRITICAL: state store unsafe for {NAME}"]
    assert "backups_stopped" not in stack.text and "remove the old bucket" in stack.text


class World:
    """Only the audit runs, so all findings but those about kops's retention are ignored."""

    def __init__(self, aws, seed):
        self.aws, self.chance, self.log = aws, random.Random(seed), []
        self.stack = Stack(aws, HOURLY_RETAIN_COUNT="0", RETAIN_COUNT="3")
        self.cluster = self.stack.add_cluster(etcd_clusters=("main",))
        self.in_spec = self.on_nodes = self.chance.choice([8, 12, 20])
        self.cluster.write_spec(STORE, retention_days=self.in_spec)
        self.backups = KopsBackups(aws, self.cluster, STORE)
        self.backups.write_days(self.in_spec - 1)
        self.is_parked = False
        # Whether a day has gone too early, and not by a deletion.
        self.has_expired = False
        self.audits()

    def audits(self):
        """Three audits. Returns the messages about kops's retention."""
        earlier = len(self.aws.messages)
        for _ in range(3):
            self.aws.advance(minutes=15)
            self.aws.invoke("audit", {"alert": "changes"})
            if not self.is_parked:
                self.backups.write(self.aws.now)
                promised = self.promised(hours=0)
                self.backups.thin_out(self.on_nodes)
                self.has_expired |= bool(promised - self.backups.days())
        texts = [f"{one['subject']}\n{one['message']}" for one in self.aws.messages[earlier:]]
        texts = [text for text in texts if "kops's" in text and "its spec keeps" in text or "ower retention" in text]
        self.log += texts
        return "\n".join(texts)

    def promised(self, hours):
        """The days that must stay for some more hours."""
        first = (self.aws.now + timedelta(hours=hours) - timedelta(days=self.in_spec)).date()
        return {day for day in self.backups.days() if day > first}

    def check(self, condition, what):
        assert condition, "\n".join([*self.log, f"{self.aws.now:%F %R} {what}"])

    def expect_no_loss(self, notices=0):
        told = self.audits()
        self.check("has lost kops's backups" not in told, "a false loss")
        self.check("go too early" not in told or self.has_expired, "a false warning")
        self.check(told.count("A lower retention") <= notices, "a notice without a lower retention")
        return told

    def pass_time(self):
        self.aws.advance(hours=self.chance.choice([5, 16, 23, 47, 120]))
        self.expect_no_loss()

    def change_retention(self):
        before, self.in_spec = self.in_spec, self.chance.choice([8, 12, 20])
        self.cluster.write_spec(STORE, retention_days=self.in_spec)
        first = (self.aws.now + timedelta(hours=3) - timedelta(days=before)).date()
        at_risk = {day for day in self.backups.days() - self.promised(hours=0) if day > first}
        if self.is_parked or self.chance.random() < 0.5:
            self.on_nodes = self.in_spec
        told = self.expect_no_loss(notices=self.in_spec < before)
        self.check(("ower retention" in told) == (self.in_spec < before), "not one message for a lower retention")
        self.check("WARNING: a lower retention" in told or not at_risk, f"no warning for {at_risk}")
        if "WARNING: a lower retention" in told:
            self.accept()

    def accept(self):
        """The ledger's side of `accept`, which would read the empty backups."""
        table, key = {"TableName": "restores"}, {"cluster": {"S": f"{NAME}/days"}}
        lost = {"gone": [], "at_risk": [], "retention": f"PT{self.in_spec * 24}H"}
        record = json.dumps({"format": 1, "entries": [{"at": f"{self.aws.now:%FT%TZ}", "lost": lost}]})
        self.aws.boto("dynamodb").put_item(**table, Item=key | {"record": {"S": record}})
        # A warning is only news again after a day without it.
        self.expect_no_loss()
        self.aws.advance(hours=24)
        self.expect_no_loss()

    def replace_nodes(self):
        self.on_nodes = self.in_spec
        self.expect_no_loss()

    def park_or_start(self):
        self.is_parked = not self.is_parked
        self.cluster.scale_groups(int(not self.is_parked))
        self.on_nodes = self.in_spec
        self.expect_no_loss()

    def delete_days(self):
        # The oldest days may count as expired, and kops writes today's again.
        days = sorted(self.promised(hours=3) - {self.aws.now.date()})[1:]
        days = [day for day in days if self.aws.now.date() - day < timedelta(days=self.on_nodes - 2)]
        deleted = self.chance.sample(days, min(len(days), self.chance.choice([1, 2, 20])))
        self.backups.delete(lambda at: at.date() in deleted)
        told = self.audits()
        self.check(told.count("has lost kops's backups") == bool(deleted), f"not one alert for {deleted}")


@pytest.mark.parametrize("seed", cases([], range(int(os.environ.get("SEEDS", "2")))))
def test_no_false_alert_and_no_hidden_deletion(aws, seed):
    world = World(aws, seed)
    steps = [world.change_retention, world.replace_nodes, world.park_or_start, world.delete_days] * 2
    steps += [world.pass_time] * 7
    for step in world.chance.sample(steps, len(steps)):
        world.log.append(f"{aws.now:%F %R} {step.__name__}: {world.in_spec}, {world.on_nodes}, {world.is_parked}")
        step()
