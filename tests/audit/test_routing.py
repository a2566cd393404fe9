"""A pager hears of each new fault, and a team can filter the messages about its own clusters."""

import json

from harness.restore_helpers import calls_of
from harness.stack import at_time, metric

NAME = "prod.mycompany.tld"


def test_each_new_critical_finding_counts_for_its_cluster_and_has_attributes(aws, stack):
    cluster, _ = stack.add_cluster(NAME), stack.add_cluster("dev.io")
    stack.run(minutes=30)
    cluster.lose_volumes("events/a")
    stack.run(minutes=45, only=("audit",))
    cluster.lose_volumes("main/a")
    stack.run(minutes=45, only=("audit",))
    assert metric(aws, "NewFindingsCritical", Cluster=NAME) == [1, 1]
    assert metric(aws, "NewFindingsCritical", Cluster="dev.io") == []
    sent = calls_of(aws, "Publish")[-1].parameters["MessageAttributes"]
    attributes = {name: attribute["StringValue"] for name, attribute in sent.items()}
    assert (attributes["type"], attributes["severity"]) == ("alert", "critical")
    assert (json.loads(attributes["clusters"]), json.loads(attributes["kinds"])) == ([NAME], ["volume_missing"])


def test_no_reminder_repeats_an_alert_of_the_last_hour(aws, stack):
    cluster = stack.add_cluster(NAME)
    at_time(aws, "07:05")
    stack.run(minutes=15)
    cluster.lose_volumes()
    assert len(stack.run(hours=1)) == 1
    at_time(aws, "07:50")
    stack.run(minutes=15)
    assert any("reminder" in message["subject"] for message in aws.messages[-2:])


def test_a_row_of_the_audit_is_only_split_on_a_terminal_without_room(aws, stack):
    stack.add_cluster(NAME)
    stack.run(minutes=15)
    for options, is_split in [
        ({}, False),
        ({"terminal": True, "columns": 120}, False),
        ({"terminal": True, "columns": 80}, True),
    ]:
        lines = aws.command("audit", **options).stdout.splitlines()
        assert (NAME in map(str.strip, lines)) == is_split, lines
