"""A report has the audit's verdict, what an auditor asks for, and only true facts."""

import csv
import json

import pytest

from harness.kops_backups import KopsBackups
from harness.replica import Replica
from harness.stack import STORE, Stack, at_time, report

NAME = "k8s.mycompany.tld"


def rows(aws, *arguments):
    return [*csv.DictReader(aws.command("report", "--from", "2026-11-22", *arguments, "-o", "csv").stdout.splitlines())]


def test_a_row_says_whose_it_is_what_was_kept_and_how_much_could_have_been_lost(aws, stack):
    cluster = stack.add_cluster()
    cluster.write_spec(STORE, retention_days=35)
    stack.run(minutes=45)
    KopsBackups(aws, cluster, STORE).write_days(20)
    # Nothing runs for 50 minutes, except a backup by hand after 30.
    aws.advance(minutes=30)
    cluster.back_up()
    aws.advance(minutes=20)
    stack.run(minutes=15)
    for _ in range(2):
        assert aws.command("drill", NAME).returncode == 0
    restored = aws.command("restore", NAME, "--dry-run", "-o", "json")
    assert aws.command("restore", NAME, "--id", json.loads(restored.stdout)["restore_id"], "--yes").returncode == 0
    stack.run(minutes=30)

    whole, [row] = report(aws), rows(aws)
    assert (whole["account"], whole["region"]) == (row["account"], row["region"]) == (aws.account, aws.region)
    assert whole["version"] in aws.command("--version").stdout and whole["made_at"].startswith("2026-11-22T")
    assert (row["snapshot_retention_days"], row["kops_retention_days"], row["encrypted"]) == ("14", "35", "false")
    assert (
        row["oldest_backup"].startswith("2026-11-02T00:05")
        and row["checked_backup"]
        and int(row["checked_backup_bytes"])
    )
    assert (row["longest_audit_gap_minutes"], whole["longest_audit_gap_minutes"]) == ("60", 60)
    assert 15 < int(row["longest_backup_gap_minutes"]) <= 30
    [day] = whole["days"]
    assert [(drill["result"], drill["seconds"] > 0) for drill in day["drills"]] == [("passed", True)] * 2
    [restore] = day["restores"]
    assert restore["started_by"].startswith("arn:") and restore["data_at"] < restore["started_at"] < restore["ended_at"]


def test_a_day_on_which_the_replica_got_nothing_is_a_warning(aws):
    stack = Stack(aws)
    stack.add_cluster().write_spec(STORE)
    replica = Replica(aws, STORE)
    replica.copy_existing_files()
    aws.settings["REPLICA"] = replica.url
    stack.run(minutes=45)
    assert report(aws)["verdict"] == "good"
    replica.stop()
    stack.run(hours=3)
    whole = report(aws)
    [day] = whole["days"]
    assert (whole["verdict"], day["verdict"], day["warnings"]) == ("warning", "warning", ["replica_stale"])
    assert day["replica_age_minutes"] >= 180 and "Warnings: replica_stale" in whole["text"]


def test_an_unknown_name_is_refused_and_an_unreadable_day_is_no_evidence(aws, stack):
    stack.add_cluster()
    stack.run(minutes=30)
    run = aws.command("report", "k8s")
    assert run.returncode == 1 and f"Did you mean {NAME}?" in run.stderr
    at_time(aws, "07:20")
    stack.run(minutes=30)
    for record in ("{", json.dumps({"format": 99, "entry": {}})):
        item = {"day": {"S": "2026-11-22"}, "cluster": {"S": NAME}, "record": {"S": record}}
        aws.boto("dynamodb").put_item(TableName="journal", Item=item)
        whole = report(aws)
        assert (whole["verdict"], whole["days"][0]["unrecorded_because"]) == ("incomplete", "unreadable")
    assert "1 day before the stack's first audit" in report(aws, **{"from": "2026-11-21"})["text"]


def test_a_deletion_on_purpose_makes_no_day_bad_and_leaves_no_rows(aws, stack):
    stack.add_cluster()
    test, off = (stack.add_cluster(name) for name in ("test.io", "off.io"))
    aws.boto("ec2").create_tags(Resources=[*off.volumes.values()], Tags=[{"Key": "etcd-backup", "Value": "off"}])
    test.back_up()
    stack.run(minutes=15)
    stack.delete(test)
    stack.delete(off)
    assert len(stack.run(minutes=30)) == 1
    at_time(aws, "09:31")
    assert aws.command("accept", "test.io", "--yes").returncode == 0
    stack.run(minutes=45)
    assert "deleted on purpose" in stack.text
    for _ in range(2):
        stack.skim_until("07:20")
        stack.run(minutes=30)
    assert "deleted on purpose" not in stack.text
    whole = report(aws)
    assert whole["verdict"] == "good", whole["text"]
    assert [(day["cluster"], day["verdict"]) for day in whole["days"] if day["cluster"] != NAME] == [
        ("off.io", "deleted"),
        ("test.io", "deleted"),
    ]
    assert "Deleted on purpose: accepted at 2026-11-22 09:31 UTC by arn:" in whole["text"]
    assert "accepted by a person at 2026-11-22 09:31 UTC" in whole["text"]


def test_a_cluster_that_is_created_again_on_the_day_of_its_deletion_is_judged_as_usual(aws, stack):
    cluster, _ = stack.add_cluster(), stack.add_cluster("other.io")
    stack.run(minutes=30)
    stack.delete(cluster)
    stack.run(minutes=30)
    assert aws.command("accept", NAME, "--yes").returncode == 0
    stack.run(hours=3)
    stack.create(cluster)
    stack.run(hours=1)
    [day] = report(aws, clusters=[NAME])["days"]
    assert (day["state"], day["verdict"]) == ("audited", "good"), json.dumps(day)
    assert day["longest_backup_gap_minutes"] < 60


def test_a_loss_stays_bad_if_the_cluster_is_deleted_and_accepted_afterwards(aws, stack):
    cluster = stack.add_cluster()
    stack.run(minutes=30)
    cluster.lose_volumes()
    stack.run(minutes=30)
    stack.delete(cluster)
    stack.run(minutes=30)
    assert aws.command("accept", NAME, "--yes").returncode == 0
    stack.run(minutes=45)
    assert report(aws)["verdict"] == "bad"


@pytest.mark.parametrize("time", ["23:05", "23:35"])
def test_a_cluster_that_is_created_before_midnight_has_a_good_first_day(aws, stack, time):
    at_time(aws, time)
    cluster = stack.add_cluster()
    # Its etcd hasn't started yet, so it has no backup.
    backups = KopsBackups(aws, cluster, STORE)
    backups.delete(lambda _: True)
    assert not backups.files()
    stack.working.remove(cluster)
    stack.run(minutes=15)
    stack.working.append(cluster)
    stack.run(hours=2)
    stack.skim_until("07:20")
    stack.run(minutes=30)
    assert [day["verdict"] for day in report(aws)["days"]] == ["good", "good"]
