"""Follows both ways of docs/runbooks/deleted-cluster.md, and the advice of plan and audit, after `kops delete cluster`."""

import json
import re
import subprocess

import pytest

from harness.images import put_on, replaced_image
from harness.invariants import assert_runs_on
from harness.restore_helpers import ask, plan, refusal
from harness.shell import blocks, kops_of, run_bash, run_with_real_cli

pytestmark = pytest.mark.usefixtures("restore_rules")

PAGE = "docs/runbooks/deleted-cluster.md"
BUCKET = "my-kops-state"
STORE = f"s3://{BUCKET}"
VARIABLES, LOOK, UNDELETE, IMPORT_KEYS, ENCRYPT, LIST, CHOOSE, CREATE, WAIT, RESTORE, _ = blocks(PAGE)


def make_cluster(aws, *, versions, snapshot=True):
    """A cluster from whose folder somebody has deleted a file on purpose an hour ago."""
    s3 = aws.boto("s3")
    if not versions:
        s3.create_bucket(Bucket=BUCKET, CreateBucketConfiguration={"LocationConstraint": aws.region})
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = cluster.write_control_files(BUCKET)
    cluster.write_spec(STORE, more={"encryptionConfig": True})
    s3.put_object(**cluster.file_in(STORE, "instancegroup/old"), Body=b"")
    s3.delete_object(**cluster.file_in(STORE, "instancegroup/old"))
    aws.advance(hours=1)
    cluster.back_up_by_kops(STORE)
    if snapshot:
        cluster.back_up()
    return cluster


def files(aws):
    return [file["Key"] for file in aws.boto("s3").list_objects_v2(Bucket=BUCKET).get("Contents", [])]


def audit(aws, cluster):
    return aws.invoke("audit", {"clusters": [cluster.name]})


def leads_to_page(text):
    """Whether a text names the page, and has no command that would do harm if the cluster is only elsewhere."""
    assert not re.search("--zone|nobody may run|delete-objects|kops create cluster|\nkops update", text), text
    return "explain deleted-cluster" in text


def paste(aws, script):
    return run_with_real_cli(script, aws.environment_of("person"))


def follow(aws, cluster, backup, create):
    """Follows the steps 3 to 5. `create` has the commands of step 4."""
    assert backup in run_bash(aws, VARIABLES + LIST)
    run_bash(aws, VARIABLES + create, kops=kops_of(cluster, more={"encryptionConfig": True}))
    chosen = re.sub(r"snap-\w+", backup, CHOOSE)
    return " ".join(run_bash(aws, VARIABLES + chosen + RESTORE, typed=f"{cluster.name}\n").split())


def test_the_way_with_versions_needs_no_snapshot_and_no_stack(aws):
    cluster = make_cluster(aws, versions=True, snapshot=False)
    aws.has_stack = False
    aws.allow("etcd-backup", [json.loads(*blocks("docs/guides/security.md", "Run without a stack", "json"))])
    before = files(aws)
    cluster.delete_by_kops(STORE)
    aws.advance(hours=1)
    for command in ("restore", "audit"):
        refused = aws.command(command, cluster.name, "--state", STORE)
        assert refused.returncode == 1 and "name kops's state store" not in refused.stderr
        assert "If it was deleted" in refused.stderr and "explain ClusterNotFound" in refused.stderr

    assert "Enabled" in run_bash(aws, VARIABLES + LOOK)
    paste(aws, VARIABLES + UNDELETE)
    assert files(aws) == before
    found = json.loads(aws.command("audit", cluster.name, "--state", STORE, "-o", "json").stdout)
    assert found["clusters"][0]["backups"] == 2 and leads_to_page(found["text"])

    newest = json.loads(aws.command("list", cluster.name, "--state", STORE, "-o", "json").stdout)["backups"][0]
    printed = follow(aws, cluster, newest["id"], CREATE)
    assert "etcd was healthy" in printed and "new CA" not in printed, printed
    assert_runs_on(aws, cluster, {})


def test_with_its_control_files_a_cluster_is_not_ready_before_the_restore(aws):
    cluster = make_cluster(aws, versions=True)
    cluster.delete_by_kops(STORE)
    paste(aws, VARIABLES + UNDELETE)
    with pytest.raises(subprocess.CalledProcessError):
        run_bash(aws, VARIABLES + CREATE + WAIT, kops=kops_of(cluster))
    assert cluster.attached()
    assert aws.plan_and_restore({"cluster": cluster.name})["healthy"] and cluster.validate_by_kops(minutes=1)


def test_the_way_without_versions(aws):
    cluster = make_cluster(aws, versions=False)
    [snapshot] = [id for id in aws.ec2.snapshots if "k8s.io/etcd/main" in aws.ec2.tags[id]]
    cluster.delete_by_kops(STORE)
    for text in (refusal(plan, aws, cluster).message, audit(aws, cluster)["text"]):
        assert "keeps no versions" in text and leads_to_page(text)
    assert "Enabled" not in run_bash(aws, VARIABLES + LOOK)
    assert run_bash(aws, f'{VARIABLES}kops() {{ echo "$@"; }}\n{IMPORT_KEYS}{ENCRYPT}').count(cluster.name) == 4

    aws.empty_etcd_seconds = 900
    printed = follow(aws, cluster, snapshot, CREATE + WAIT)
    assert "etcd was healthy" in printed and snapshot in printed and "new CA" in printed, printed
    assert "encryptionConfig" not in printed and "Secrets need the old encryption key key1" in " ".join(printed.split())
    assert_runs_on(aws, cluster, {})


@pytest.mark.parametrize("deployed", ["before the loss", "after the loss", "weeks after the loss"])
def test_a_stack_takes_the_restored_data_for_the_right_one(aws, restore_rules, deployed):
    cluster = make_cluster(aws, versions=False)
    [snapshot] = [id for id in aws.ec2.snapshots if "k8s.io/etcd/main" in aws.ec2.tags[id]]
    if deployed == "before the loss":
        assert ask(aws, cluster, "check")["restorable"]
    cluster.delete_by_kops(STORE)
    aws.advance(days=20 if "weeks" in deployed else 1)
    run_bash(aws, VARIABLES + CREATE + WAIT, kops=kops_of(cluster, more={"encryptionConfig": True}))
    aws.advance(minutes=15)
    cluster.back_up_by_kops(STORE)
    # The empty etcd has a lower revision, which no restore has caused.
    restore_rules.copies_volumes = True
    assert ask(aws, cluster, "check")["restorable"] == ("weeks" in deployed)
    restore_rules.copies_volumes = False

    run_bash(aws, VARIABLES + re.sub(r"snap-\w+", snapshot, CHOOSE) + RESTORE, typed=f"{cluster.name}\n")
    assert ask(aws, cluster, "check")["restorable"] and ask(aws, cluster, "accept")["outcome"] == "unchanged"


def test_a_plan_warns_of_the_empty_cluster_and_of_a_missing_encryption_config(aws):
    cluster = make_cluster(aws, versions=False)
    [snapshot] = [id for id in aws.ec2.snapshots if "k8s.io/etcd/main" in aws.ec2.tags[id]]
    cluster.delete_by_kops(STORE)
    cluster.update_by_kops(control_plane_nodes=1)
    aws.advance(minutes=5)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.write_control_files(BUCKET)
    cluster.write_spec(STORE)
    assert f"--backup {snapshot}" in refusal(plan, aws, cluster).message
    *_, encryption, keys = plan(aws, cluster, backup=snapshot)["warnings"]
    assert "key key1, but kops's spec has no encryptionConfig" in encryption and "new CA" in keys


def test_what_the_audit_sees_overrules_an_older_check_until_the_deletion_counts_as_wanted(aws):
    cluster = make_cluster(aws, versions=True)
    aws.invoke("converge", {})
    id = plan(aws, cluster)["restore_id"]
    assert audit(aws, cluster)["clusters"][0]["restorable"]
    cluster.delete_by_kops(STORE)

    found, refused = aws.invoke("audit", {}), refusal(plan, aws, cluster)
    status = ask(aws, cluster, "status", restore_id=id)
    assert (found["clusters"][0]["restorable"], status["cluster_state"]) == (False, "deleted")
    assert [finding["kind"] for finding in found["findings"]] == ["volume_missing"]
    for text in (found["text"], refused.message, status["text"]):
        assert "was deleted" in text and "Don't run kops create" in text and leads_to_page(text)

    aws.fail("s3", "GetBucketVersioning", code="AccessDenied", status=403)
    assert "Don't run kops create" in refusal(plan, aws, cluster).message
    without_store = refusal(plan, aws, cluster, settings={"STATE_STORE": "none"}).message
    assert "weren't looked for" in without_store and leads_to_page(without_store)

    aws.advance(days=4)
    named = audit(aws, cluster)
    assert aws.invoke("audit", {})["findings"] == named["findings"] == []
    assert leads_to_page(named["text"])


def test_the_page_only_brings_back_the_files_that_were_lost_with_the_keys(aws):
    cluster = make_cluster(aws, versions=True)
    before = files(aws)
    for key in before:
        aws.boto("s3").delete_object(Bucket=BUCKET, Key=key)
    assert refusal(plan, aws, cluster).type == "StateStoreUnsafe"
    paste(aws, VARIABLES + UNDELETE)
    assert files(aws) == before
    assert plan(aws, cluster)["stage"] == "planned"
