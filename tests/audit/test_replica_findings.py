"""The audit watches a replica that the emulated S3 makes, under the policy of deployment/replica.yaml."""

import json
import re

import pytest

from harness.command import without_control_codes
from harness.programs import require
from harness.replica import BUCKET, REGION, Replica
from harness.shell import run_bash
from harness.stack import STORE

NAME = "k8s.mycompany.tld"
KEY = "pki/private/kubernetes-ca/keyset.yaml"
OF_KOPS = ["config", "instancegroup/nodes", "pki/ssh/public/admin/1", "secrets/encryptionconfig"]
CONTROL_FILES = ["backups/etcd/main/control/etcd-cluster-created", "backups/etcd/events/control/etcd-cluster-spec"]


@pytest.fixture
def cluster(aws, stack):
    """Its files are old enough to be expected in a replica."""
    cluster = stack.add_cluster()
    cluster.write_spec(STORE)
    write(aws, *OF_KOPS)
    aws.advance(hours=2)
    cluster.back_up_by_kops(STORE)
    return cluster


@pytest.fixture
def replica(aws, stack, cluster):
    """It is complete, and has a new backup."""
    replica = Replica(aws, STORE)
    replica.copy_existing_files()
    aws.settings["REPLICA"] = replica.url
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")
    return replica


def findings(audit):
    return [f"{finding['severity']} {finding['kind']}" for finding in audit["findings"]]


def write(aws, *paths, content=b"secret"):
    for path in paths:
        aws.boto("s3").put_object(Bucket=STORE.removeprefix("s3://"), Key=f"{NAME}/{path}", Body=content)


def run_printed_command(aws, text):
    require("aws")
    run_bash(aws, re.search("^aws .*", text, re.MULTILINE)[0], caller="administrator")


def calls_to_replica(aws):
    return [call for call in aws.calls if call.parameters.get("Bucket") == BUCKET]


def test_old_keys_are_missed_until_the_printed_command_has_copied_them(aws, stack, cluster):
    aws.settings["REPLICA"] = Replica(aws, STORE).url
    assert stack.run(minutes=15) == [] and findings(stack.audits[-1]) == ["warning replica_stale"]
    assert stack.audits[-1]["clusters"][0]["latest_replica"] is None and " none " in stack.text
    assert stack.run(minutes=30) == [f"WARNING: replica incomplete for {NAME}"] and "config" in stack.text
    run_printed_command(aws, stack.text)
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")


def test_made_up_backups_do_not_hide_that_replication_has_stopped(aws, cluster, replica):
    replica.stop()
    aws.advance(hours=5)
    cluster.back_up_by_kops(STORE)
    for file in ("etcd.backup.gz", "_etcd_backup.meta"):
        key = f"{NAME}/backups/etcd/main/{aws.now:%Y-%m-%dT%H:%M:%SZ}-000099/{file}"
        aws.boto("s3", REGION).put_object(Bucket=BUCKET, Key=key)
    assert findings(aws.invoke("audit", {})) == ["warning replica_stale"]


def test_each_file_that_a_cluster_needs_is_missed_if_it_is_deleted_or_overwritten(aws, replica):
    s3 = aws.boto("s3", REGION)
    for path in [KEY, "cluster-completed.spec", *OF_KOPS, *CONTROL_FILES]:
        for damage in (s3.delete_object, s3.put_object):
            file = {"Bucket": BUCKET, "Key": f"{NAME}/{path}"}
            version = damage(**file)["VersionId"]
            audit = aws.invoke("audit", {})
            assert findings(audit) == ["warning replica_incomplete"] and f": {path}." in audit["text"]
            s3.delete_object(**file, VersionId=version)


def test_a_key_that_was_rotated_while_replication_was_off_is_missed(aws, stack, replica):
    replica.stop()
    write(aws, KEY, content=b"SECRET")
    replica.start()
    assert stack.run(minutes=105) == [f"Keys of {NAME} were overwritten"] and stack.text.startswith("OK")
    assert stack.run(minutes=45) == [f"WARNING: replica incomplete for {NAME}"] and KEY in stack.text
    replica.copy_existing_files()
    assert findings(aws.invoke("audit", {})) == []


def test_an_overwritten_backup_or_new_key_is_told_at_once_and_copied_by_the_printed_command(aws, cluster, replica):
    write(aws, KEY)
    backup = f"backups/etcd/main/{cluster.back_up_by_kops(STORE)}/etcd.backup.gz"
    aws.advance(minutes=1)
    for path in (KEY, backup):
        aws.boto("s3", REGION).put_object(Bucket=BUCKET, Key=f"{NAME}/{path}")
    audit = aws.invoke("audit", {})
    assert findings(audit) == ["warning replica_incomplete"] and f"{KEY}, {backup}." in audit["text"]
    run_printed_command(aws, audit["text"])
    assert findings(aws.invoke("audit", {})) == []


def test_weeks_of_updates_rotations_and_deletions_are_quiet_with_a_slow_s3(aws, cluster, replica):
    s3 = aws.boto("s3")
    replica.stop()
    write(aws, "config.bak", "pki/", "addons/bootstrap-channel.yaml")
    s3.delete_object(**cluster.file_in(STORE, "instancegroup/nodes"))
    replica.start()
    for number in range(1, 8):
        aws.advance(days=3)
        aws.replication_seconds = 110 * 60
        cluster.write_spec(STORE, kubernetes=f"1.34.{10**number}")
        write(aws, "config", KEY, f"instancegroup/nodes-{number}", content=b"longer" * number)
        s3.delete_object(**cluster.file_in(STORE, f"instancegroup/nodes-{number - 1}"))
        # The backups overtake those files.
        aws.replication_seconds = 30
        for minutes in (1, 100, 30):
            cluster.back_up_by_kops(STORE)
            aws.advance(minutes=minutes)
            assert not [found for found in findings(aws.invoke("audit", {})) if "replica" in found]


def test_a_policy_that_lists_too_little_gets_one_warning_for_all_clusters(aws, stack, replica):
    [listing] = [one for one in aws.foreign_buckets[BUCKET].statements if one["Action"] == "s3:ListBucket"]
    listing["Condition"]["StringLike"]["s3:prefix"] = [
        "*/backups/etcd/*",
        "*/cluster-completed.spec",
        "*/pki/private/*",
    ]
    stack.add_cluster("dev.mycompany.tld")
    aws.advance(minutes=1)
    audit = aws.invoke("audit", {})
    assert findings(audit) == ["warning replica_stale"] and "replica.yaml" in audit["text"]
    assert all(cluster["latest_replica"] for cluster in audit["clusters"])


def test_a_state_store_without_a_replica_can_be_left_out(aws, replica):
    other = aws.cluster("dev.mycompany.tld", control_plane_nodes=1).write_control_files("dev-state")

    def warned(replicas):
        audit = aws.invoke("audit", {}, settings={"STATE_STORE": f"{other},{STORE}", "REPLICA": replicas})
        return [finding["cluster"] for finding in audit["findings"] if finding["kind"].startswith("replica")]

    assert (warned(replica.url), warned(f"none,{replica.url}")) == (["dev.mycompany.tld"], [])
    aws.boto("s3", REGION).delete_object(Bucket=BUCKET, Key=f"{NAME}/{KEY}")
    assert warned(f"none,{replica.url}") == [NAME]


def test_a_replica_that_falls_behind_is_told_once(aws, stack, replica):
    aws.advance(minutes=1)
    replica.stop()
    assert stack.run(hours=2) == [] and stack.text.startswith("OK")
    assert stack.run(minutes=45) == [f"WARNING: replica stale for {NAME}"]
    assert "REPLICA" in stack.text and "  2 h  " in stack.text
    on_terminal = without_control_codes(aws.command("audit", terminal=True, columns=80).stdout).splitlines()
    assert [len(line) <= 80 for line in on_terminal if "REPLICA" in line or "  2 h  " in line] == [True, True]
    replica.start()
    assert stack.run(minutes=30) == [] and stack.text.startswith("OK")
    assert stack.audits[-1]["clusters"][0]["latest_replica"].startswith(f"{aws.now:%F}T")


def test_a_backup_whose_data_has_not_arrived_does_not_count(aws, replica):
    s3 = aws.boto("s3", REGION)
    for file in s3.list_objects_v2(Bucket=BUCKET)["Contents"]:
        if file["Key"].endswith(".gz"):
            s3.delete_object(Bucket=BUCKET, Key=file["Key"])
    assert findings(aws.invoke("audit", {})) == ["warning replica_stale"]


def test_a_parked_cluster_has_no_finding(aws, stack, cluster, replica):
    cluster.scale_groups(0)
    aws.advance(hours=5)
    assert stack.run(minutes=30) == []
    cluster.scale_groups(1)
    assert stack.run(minutes=45) == [] and not any(audit["findings"] for audit in stack.audits[-5:])


@pytest.mark.parametrize(("url", "words"), [(f"s3://{BUCKET}", "ListBucket"), ("s3://typo", "s3://typo")])
def test_a_replica_that_cannot_be_listed_is_never_ok(aws, replica, url, words):
    aws.foreign_buckets[BUCKET] = aws.allow("nobody", [])
    audit = aws.invoke("audit", {}, settings={"REPLICA": url})
    assert findings(audit) == ["warning replica_stale"] and words in audit["text"] and "unknown" in audit["text"]


@pytest.mark.parametrize("url", ["my-replica", "s3://", "s3://one,s3://two", STORE, f"{STORE}/copy"])
def test_a_wrong_value_stops_neither_the_audit_nor_a_restore(aws, stack, cluster, url):
    aws.settings["REPLICA"] = url
    cluster.lose_volumes()
    audit = aws.invoke("audit", {})
    assert findings(audit) == ["critical volume_missing", "warning replica_stale"]
    assert f'The parameter Replica is "{url}": expected' in audit["text"]
    assert aws.restore({"cluster": NAME})["stage"] == "done"


def test_it_costs_a_few_listings_and_nothing_without_the_setting(aws, stack, replica):
    def listings(**settings):
        aws.calls.clear()
        audit = aws.invoke("audit", {}, settings=settings)
        return [call.operation for call in calls_to_replica(aws)], audit

    # In a new process, S3 first names the bucket's Region.
    few, _ = listings()
    write(aws, *(f"instancegroup/nodes-{number}" for number in range(20)))
    stack.run(hours=2)
    assert listings()[0] == few and {*few} == {"ListObjectsV2"} and len(few) <= 10
    none, audit = listings(REPLICA="")
    assert none == [] and "REPLICA" not in audit["text"] and "latest_replica" not in audit["clusters"][0]


def test_the_option_is_for_work_without_a_stack(aws, stack, cluster):
    url = Replica(aws, STORE).url
    assert "--replica is ignored" in aws.command("audit", "--replica", url).stderr
    run = aws.command("audit", "--local", "--state", STORE, "--replica", url, "-o", "json")
    audit = json.loads(run.stdout)
    assert findings(audit) == ["warning replica_stale"] and audit["clusters"][0]["latest_replica"] is None
    assert "none is set" in aws.command("audit", "--local", "--state", "none", "--replica", url).stdout
