"""The journal has what has happened on each day, and `report` shows it."""

import csv
import json
import re
from datetime import UTC, datetime, timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.cases import cases
from harness.emulated_aws.permissions import Need, read_policies
from harness.lambda_runtime import FunctionError
from harness.large_account import large_account
from harness.restore_helpers import calls_of
from harness.stack import STORE, Stack, at_time, down, report, snapshots_of_dlm
from harness.template import policies

NAME = "k8s.mycompany.tld"


def mornings(aws, stack, days=1):
    for _ in range(days):
        at_time(aws, "07:20")
        stack.run(minutes=30)


def column(aws, field, **event):
    return [day[field] for day in report(aws, **event)["days"]]


def incidents(aws, name=NAME):
    return [*{one["began_at"]: one for day in column(aws, "incidents", clusters=[name]) for one in day}.values()]


def restores(aws):
    return [[one["result"] for one in day] for day in column(aws, "restores")]


def journal_fails(aws):
    fault = down(aws, "dynamodb", "*")
    fault.parameters = {"TableName": "journal"}
    return fault


def test_counts_are_true_after_a_change_and_a_day_without_an_audit_has_no_record(aws, stack):
    stack.add_cluster()
    stack.run(minutes=15)
    stack.skim_until("07:20")
    stack.run(minutes=30)
    stack.skim_until("00:05")
    mornings(aws, stack)
    aws.advance(days=1)
    mornings(aws, stack)
    aws.settings["RETAIN_COUNT"] = "15"
    aws.invoke("converge", SCHEDULED_EVENT)
    aws.dlm_misses_runs = True
    mornings(aws, stack, 2)
    assert column(aws, "daily_run") == ["not_due", "taken", "taken", "no_record", "taken", "missed", "missed"]
    assert column(aws, "verdict") == ["good", "good", "unproven", "no_record", "unproven", "bad", "bad"]
    assert "Daily runs: 3 of 5\nMissed on: 2026-11-27, 2026-11-28" in report(aws)["text"] and " 4/6 " in stack.text
    assert report(aws, to="2026-11-23")["verdict"] == "good" and report(aws, to="2026-11-26")["verdict"] == "incomplete"

    rows = [*csv.DictReader(aws.command("report", NAME, "-o", "csv").stdout.splitlines())]
    days = json.loads(aws.command("report", "-o", "json").stdout)["days"]
    assert len(rows) == 30 and [row["daily_run"] for row in rows] == [day["daily_run"] for day in days]
    assert rows[0]["verdict"] == "no_record" and rows[0]["runs_due"] == "" and rows[-5]["locked_until"]


def test_a_deleted_snapshot_was_still_taken(aws, stack):
    stack.add_cluster()
    aws.settings["SNAPSHOT_LOCK"] = "none"
    mornings(aws, stack)
    for snapshot in snapshots_of_dlm(aws, "Daily"):
        aws.ec2.delete_snapshot(snapshot.id)
    stack.run(minutes=30)
    today = report(aws)["days"][-1]
    assert (today["daily_run"], today["lost_snapshots"], today["verdict"]) == ("taken", 2, "bad")


def test_a_deleted_snapshot_counts_once_while_the_ledger_is_not_saved(aws, stack):
    cluster = stack.add_cluster()
    mornings(aws, stack)
    at_time(aws, "23:20")
    fault = down(aws, "dynamodb", "PutItem", "AccessDeniedException", 400)
    fault.parameters = {"TableName": aws.default_settings()["RESTORES_TABLE"]}
    [snapshot] = [one for one in snapshots_of_dlm(aws, "Daily") if one.volume_id == cluster.volumes["events/a"]]
    aws.ec2.delete_snapshot(snapshot.id)
    stack.run(hours=1, only=("audit",))
    assert column(aws, "lost_snapshots") == [None, 1, 0]


def test_a_day_whose_only_audit_came_before_its_check_is_unproven(aws, stack):
    cluster = stack.add_cluster()
    stack.run(minutes=15)
    stack.skim_until("23:50")
    stack.run(minutes=15)
    assert column(aws, "verdict") == ["good", "good"]
    cluster.lose_volumes("main/a")
    aws.advance(hours=23, minutes=55)
    stack.run(minutes=30)
    assert column(aws, "verdict") == ["good", "unproven", "bad"]


def test_each_day_of_an_incident_says_how_it_has_ended(aws, stack):
    cluster = stack.add_cluster()
    stack.run(minutes=15)
    cluster.lose_volumes()
    stack.run(minutes=30)
    mornings(aws, stack, 2)
    aws.restore({"cluster": NAME})
    stack.run(hours=1)
    assert [one["end"] for [one] in column(aws, "incidents")] == ["resolved"] * 3
    assert "open at the end of this report" in report(aws, to="2026-11-22")["text"]


def test_a_run_before_midnight_is_judged_on_the_next_day(aws):
    stack = Stack(aws, START_TIME="23:30")
    stack.add_cluster()
    stack.run(minutes=15)
    aws.dlm_misses_runs = True
    at_time(aws, "23:40")
    stack.run(minutes=15)
    assert column(aws, "daily_run") == ["not_due"]
    stack.run(hours=2)
    assert column(aws, "daily_run") == ["missed", "not_due"]


def test_it_has_the_clusters_that_are_gone_and_names_the_excluded_ones(aws):
    stack = Stack(aws, WEEKLY_REPORT="true")
    gone, accepted, excluded = (stack.add_cluster(name) for name in ("gone.io", "accepted.io", "off.io"))
    aws.boto("ec2").create_tags(Resources=[*excluded.volumes.values()], Tags=[{"Key": "etcd-backup", "Value": "off"}])
    mornings(aws, stack)
    stack.delete(gone)
    stack.delete(accepted)
    stack.run(minutes=30)
    assert aws.command("accept", "accepted.io", "--yes").returncode == 0
    mornings(aws, stack, 7)
    assert [one["end"] for name in ("gone.io", "accepted.io") for one in incidents(aws, name)] == [
        "never_restored",
        "accepted",
    ]
    stack.run(minutes=15)
    weekly = aws.messages[-1]
    assert "prune" not in weekly["message"]
    assert "NOT good" in weekly["subject"] and "gone.io: NOT good, deleted" in weekly["message"]
    assert "NEVER RESTORED" in weekly["message"] and "resolved" not in weekly["message"]
    assert "Excluded by the tag etcd-backup=off: off.io" in weekly["message"]


@pytest.mark.parametrize("is_sent_later", cases([False], [True]))
def test_it_has_an_incident_whose_alert_sns_never_took(aws, stack, is_sent_later):
    cluster = stack.add_cluster()
    stack.run(minutes=15)
    fault = down(aws, "sns", "Publish", "AuthorizationError", 403)
    cluster.lose_volumes()
    stack.run(minutes=15)
    for _ in range(2):
        with pytest.raises(FunctionError):
            stack.run(minutes=15)
    [open] = incidents(aws)
    assert (open["end"], open["alert_sent"]) == ("open", False)
    if is_sent_later:
        fault.count = 0
        stack.run(minutes=15)
    aws.restore({"cluster": NAME})
    fault.count = 0
    stack.run(hours=1)
    [ended] = incidents(aws)
    assert (ended["began_at"], ended["end"], ended["alert_sent"]) == (open["began_at"], "resolved", is_sent_later)


@pytest.mark.parametrize(("is_local", "days_down"), [(True, 3), (False, 0)])
def test_a_restore_is_only_done_with_evidence_that_etcd_runs(aws, stack, is_local, days_down):
    cluster = stack.add_cluster()
    mornings(aws, stack)
    cluster.lose_volumes()
    stack.run(minutes=30)
    if is_local:
        assert aws.command("restore", NAME, "--local", "--state", STORE, "--yes").returncode == 0
    else:
        # Without the state store, it can't see kops's first backup.
        assert aws.restore({"cluster": NAME}, settings={"STATE_STORE": "none"})["stage"] == "done"
    aws.advance(minutes=1)
    cluster.stop_node("main/a")
    stack.run(minutes=30)
    mornings(aws, stack, days_down)
    assert restores(aws) == [[], *[["unproven"]] * (days_down + 1)]
    cluster.start_node("main/a")
    stack.run(minutes=45)
    assert restores(aws)[-1] == ["done"]

    # A later outage doesn't take that back, and the next day has no restore.
    cluster.stop_node("main/a")
    stack.run(minutes=15)
    mornings(aws, stack)
    assert restores(aws)[-2:] == [["done"], []]
    assert re.search(r"^Restores: [^(]+ at 2026-11-23 \S+ UTC \(done\)$", report(aws)["text"], re.MULTILINE)


def test_a_failure_of_the_journal_stops_no_alert_and_hides_no_incident(aws):
    stack = Stack(aws, WEEKLY_REPORT="true")
    cluster = stack.add_cluster()
    stack.run(minutes=15)
    fault = journal_fails(aws)
    cluster.lose_volumes()
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    aws.restore({"cluster": NAME})
    assert stack.run(minutes=45) == [f"RESOLVED: volumes lost for {NAME}"]
    at_time(aws, "07:40")
    assert stack.run(minutes=30) == ["Weekly report of the etcd backups: incomplete"]
    assert aws.command("report").returncode == 1
    aws.advance(days=1)
    fault.count = 0
    stack.run(minutes=15)
    assert column(aws, "verdict") == ["bad", "no_record", "unproven"] and incidents(aws)[0]["end"] == "resolved"


def test_only_the_audit_writes_entries_which_expire_and_it_reads_two_days(aws, stack):
    stack.add_cluster()
    mornings(aws, stack, 3)
    aws.calls.clear()
    stack.run(minutes=15, only=("restore",))
    aws.invoke("audit", {"alert": "changes"})
    assert len(calls_of(aws, "Query")) == 2
    assert not [call for call in calls_of(aws, "PutItem") if call.parameters["TableName"] == "journal"]
    for item in aws.boto("dynamodb").scan(TableName="journal")["Items"]:
        end = datetime.fromisoformat(item["day"]["S"]).replace(tzinfo=UTC) + timedelta(days=401)
        assert int(item["expires_at"]["N"]) == end.timestamp()
    table = f"arn:aws:dynamodb:{aws.region}:{aws.account}:table/journal"
    for function in ("audit", "restore", "converge"):
        permissions = read_policies(policies(function, aws.default_settings()))
        assert permissions.allows(Need("dynamodb:PutItem", table, {})) == (function == "audit")


def test_what_is_refused(aws, stack):
    with pytest.raises(FunctionError, match="etcd-backup report"):
        aws.invoke("audit", {"now": f"{aws.now - timedelta(minutes=61):%FT%TZ}"})
    for arguments, code, why in [
        (["--from", "22.11.2026"], 2, "expected a date like"),
        (["--to", "26-11-22"], 2, "expected a date like"),
        (["--from", "2026-11-02", "--to", "2026-11-01"], 1, "is after the last day"),
        (["--from", "2020-01-01"], 1, "keeps 400 days"),
        (["--local"], 1, "Only a stack keeps a journal"),
    ]:
        run = aws.command("report", *arguments)
        assert run.returncode == code and why in run.stderr, run.stderr
    assert aws.command("audit", "-o", "csv").returncode == 2
    assert f"{NAME}: no record" in aws.command("report", NAME).stdout


@pytest.mark.slow
def test_a_quarter_of_500_clusters_comes_in_parts(aws):
    with large_account(aws, 1, days=1) as account:
        [entries] = account.journal.days.values()
        text = json.dumps(entries.pop("k000.mycompany.tld"))
        entries |= {f"k{n:03}.mycompany.tld": json.loads(text.replace("k000", f"k{n:03}")) for n in range(500)}
        account.journal.repeat_last_day(92)
        first = min(account.journal.days)
        part = report(aws, **{"from": first})
        assert part["next_event"] and len(json.dumps(part)) < 5_000_000
        rows = aws.command("report", "--from", first, "-o", "csv").stdout.splitlines()
    assert len({*rows}) == 1 + 500 * 92 and not [row for row in rows if "no_record" in row]
