"""Each rule fires and clears with its own sources, whatever else fails. Two audits of one moment confirm nothing."""

import json
from itertools import product

import pytest

from harness.cases import cases
from harness.kops_backups import FILES
from harness.lambda_runtime import ROOT
from harness.stack import STORE, Stack, at_time, down, metric

NAME = "k8s.mycompany.tld"
LOST = f"CRITICAL: etcd is down, volumes lost for {NAME}"
CHANGES = {"alert": "changes"}
AUDIT = ("audit",)


def running(aws, settings=None, **options):
    """It is 09:00, and DLM has worked for two days."""
    stack = Stack(aws, **settings or {})
    cluster = stack.add_cluster(**options)
    cluster.write_spec(STORE)
    aws.advance(days=2, hours=1)
    assert stack.run(minutes=30) == []
    return stack, cluster


def pages(subjects):
    return [subject for subject in subjects if subject.startswith(("CRITICAL", "RESOLVED")) or "never" in subject]


@pytest.mark.parametrize("service", cases(["dynamodb"], ["s3", "autoscaling"]))
def test_a_loss_alerts_without(aws, service):
    stack, cluster = running(aws)
    stack.working.clear()
    cluster.lose_volumes()
    down(aws, service, "*")
    assert LOST in stack.run(minutes=30, only=AUDIT)


def test_a_table_that_takes_no_writes_sets_off_the_alarm(aws):
    stack, _ = running(aws)
    points = len(metric(aws, "NewFindingsCritical"))
    down(aws, "dynamodb", "PutItem", "AccessDeniedException", 400)
    stack.run(minutes=30, only=AUDIT)
    assert len(metric(aws, "NewFindingsCritical")) == points > 0


def test_volumes_that_lose_their_etcd_tag_page_once(aws):
    stack, cluster = running(aws)
    stack.working.clear()
    del aws.ec2.tags[cluster.volumes["main/a"]]["k8s.io/etcd/main"]
    subjects = []
    for number in range(6):
        subjects += stack.run(minutes=15, only=AUDIT)
        for etcd, file in product(("main", "events"), FILES):
            name = f"backups/etcd/{etcd}/{aws.now:%FT%TZ}-{number:06}/{file}"
            aws.boto("s3").put_object(**cluster.file_in(STORE, name), Body="{}")
    assert len(pages(subjects)) == 1


def test_pending_snapshots_are_a_warning_for_48_hours(aws):
    stack, _ = running(aws, {"HOURLY_RETAIN_COUNT": "0"})
    at_time(aws, "05:00")
    aws.snapshot_pending_seconds = 3 * 86400
    at_time(aws, "07:15")
    assert {*stack.run(hours=1)} == {f"WARNING: snapshots are still pending for {NAME}"}
    aws.advance(days=2)
    assert f"CRITICAL: snapshot missing for {NAME}" in stack.run(minutes=30)


def begin_incident(aws, incident):
    """Returns the stack, and what ends the incident."""
    stack, cluster = running(aws)
    key, s3 = cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml"), aws.boto("s3")
    if incident == "lost":
        cluster.lose_volumes()
        return stack, lambda: aws.restore({"cluster": NAME})
    if incident == "no-keys":
        s3.delete_object(**key)
        return stack, lambda: s3.put_object(**key, Body=b"secret")
    aws.dlm_misses_runs = True
    at_time(aws, "07:20")
    return stack, lambda: setattr(aws, "dlm_misses_runs", False)


@pytest.mark.parametrize("incident", cases(["lost"], ["no-keys", "dead-dlm"]))
def test_an_update_from_the_first_records_of_format_2_repeats_no_alert_and_resolves_once(aws, incident):
    """Commit 1a62017d has stored these after the same steps. Their runs are left out, because ids are random."""
    stack, mend = begin_incident(aws, incident)
    stack.run(minutes=45, only=("restore",))
    for key, record in json.loads((ROOT / "tests/fixtures/alerts-format-2.json").read_text())[incident].items():
        item = {"cluster": {"S": key}, "version": {"S": "1"}, "record": {"S": json.dumps(record)}}
        aws.boto("dynamodb").put_item(TableName="restores", Item=item)
    assert stack.run(minutes=30) == []
    mend()
    assert [subject.partition(":")[0] for subject in pages(stack.run(minutes=90))] == ["RESOLVED"]
