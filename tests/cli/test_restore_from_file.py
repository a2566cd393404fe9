"""Tests `restore --file` and `drill --file`. e2e/test_etcd.py starts a real etcd from a file."""

import gzip
import hashlib
import json
import os
import re
import shlex
from pathlib import Path

import pytest

from harness.command import CTRL_C
from harness.images import damaged, database_in, put_on, replaced_image, sound_image
from harness.invariants import assert_runs_on, invoke_offered, volumes_of
from harness.programs import require
from harness.replica import REGION, Replica
from harness.restore_helpers import ask, calls_of, changes, plan, refusal, resources, work_on
from harness.shell import blocks, kops_of, run_bash, run_with_real_cli

pytestmark = pytest.mark.usefixtures("restore_rules")

NAME = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
OTHER_CLUSTER = "controllers will act on the other cluster's volumes, load balancers and DNS records"


def create(aws, bucket="my-kops-state"):
    aws.snapshot_pending_seconds = aws.terminating_seconds = aws.launching_seconds = 4
    aws.first_backup_seconds = (4, 4)
    cluster = aws.cluster(NAME, control_plane_nodes=1, etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = store = cluster.write_control_files(bucket)
    cluster.write_spec(store, more={"encryptionConfig": True})
    aws.advance(minutes=12)
    return cluster


@pytest.fixture
def cluster(aws, tmp_path, monkeypatch):
    """own.db has its data, and other.db that of another Kubernetes cluster."""
    monkeypatch.chdir(tmp_path)
    for name, image in {"own.db": sound_image, "other.db": replaced_image}.items():
        Path(name).write_bytes(with_checksum(database_in(image("main", "a", "a"))))
    return create(aws)


def with_checksum(database):
    return database + hashlib.sha256(database).digest()


def start(aws, line, **options):
    command, *rest = shlex.split(line)
    return aws.command_in_background(command, NAME, *rest, environment={"KOPS_STATE_STORE": STORE}, **options)


def answer_of(aws, line, code=0):
    done = start(aws, f"{line} -o json").result()
    assert done.returncode == code, done
    return json.loads(done.stdout)


def interrupt(aws, line, operation):
    running = start(aws, line, terminal=True)
    aws.wait(until=lambda: calls_of(aws, operation))
    running.type(CTRL_C)
    assert running.result().returncode == 130, running


def backups_by_kops(aws, bucket="my-kops-state"):
    keys = [file["Key"] for file in aws.boto("s3").list_objects_v2(Bucket=bucket)["Contents"]]
    return [{"Bucket": bucket, "Key": key} for key in keys if key.endswith((".meta", ".gz"))]


def identity(aws, *source):
    found = aws.command("get", *source, "namespace/kube-system", "-o", "yaml")
    return found.stdout.split("uid: ")[1].split()[0]


def test_a_plan_shows_the_path_the_contents_and_the_time_of_the_data(aws, cluster, tmp_path):
    path = tmp_path / "of kops.gz"
    path.write_bytes(aws.boto("s3").get_object(**backups_by_kops(aws)[-1])["Body"].read())
    of_backup = plan(aws, cluster)["backup"]
    done = start(aws, "restore --file 'of kops.gz' --dry-run -o json").result()
    answer = json.loads(done.stdout)
    assert "This runs here, as with --local" in done.stderr
    assert answer["backup"] == of_backup | {"id": str(path), "kind": "file"}
    assert f"12 minutes ago, file {path}" in answer["summary"]
    assert not answer["warnings"] and not changes(aws)


def test_a_drill_that_has_passed_warns_of_the_file_of_another_cluster(aws, cluster):
    own, other = answer_of(aws, "drill --file own.db"), answer_of(aws, "drill --file other.db")
    assert own["stage"] == other["stage"] == "done" and OTHER_CLUSTER not in own["text"]
    assert other["warnings"] == answer_of(aws, "restore --file other.db --dry-run")["warnings"]
    assert OTHER_CLUSTER in " ".join(start(aws, "drill --file other.db").result().stderr.split())


def test_the_stack_accepts_the_data_of_another_cluster_and_can_roll_it_back(aws, cluster):
    aws.invoke("converge", {})
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    for file in backups_by_kops(aws):
        aws.boto("s3").delete_object(**file)
    cluster.back_up()
    assert ask(aws, cluster, "check")["restorable"]

    planned = answer_of(aws, "restore --file own.db --dry-run")
    assert planned["warnings"][0].startswith("The file is of another") and OTHER_CLUSTER in planned["warnings"][0]
    answer = answer_of(aws, f"restore --id {planned['restore_id']} --local --yes")
    assert_runs_on(aws, cluster, volumes_of(answer))
    assert identity(aws, NAME, "--state", STORE) == identity(aws, "./own.db") != identity(aws, "./other.db")
    *_, roll_back, accept = answer["next_steps"]
    assert not ask(aws, cluster, "check")["restorable"]
    assert aws.invoke("restore", invoke_offered(aws, accept)["next_event"])["outcome"] == "accepted"
    for _ in range(2):
        assert aws.invoke("audit", {})["findings"] == []
        assert ask(aws, cluster, "check")["restorable"]
        aws.advance(hours=2)
        cluster.back_up_by_kops(STORE)

    offered = invoke_offered(aws, roll_back)
    back = aws.plan_and_restore({"cluster": NAME, "backup": answer["restore_id"]})
    assert back["backup"] == offered["backup"]
    assert identity(aws, NAME, "--state", STORE) == identity(aws, "./other.db")


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_target_tags_are_those_of_the_dlm_policy(aws, cluster, is_lost):
    aws.settings["TARGET_TAGS"] = "backup=etcd"
    aws.invoke("converge", {})
    aws.boto("ec2").create_tags(Resources=[cluster.volumes["main/a"]], Tags=[{"Key": "backup", "Value": "etcd"}])
    if is_lost:
        cluster.lose_volumes()
    new = volumes_of(answer_of(aws, "restore --file own.db --yes"))["main/a"]
    before = {*aws.ec2.snapshots}
    aws.advance(hours=2)
    assert {aws.ec2.snapshots[id].volume.id for id in aws.ec2.snapshots.keys() - before} == {new}


def test_the_guide_brings_a_cluster_back_in_an_empty_account(aws, cluster):
    require("aws")
    page = "docs/guides/disaster-recovery.md"
    [copy], (drill, restore) = blocks(page, "Other setups"), blocks(page, "Restore a file")
    _, _, create_again, *_ = blocks(page, "Recover the cluster")
    before = resources(aws)
    assert "has passed" in run_bash(aws, "aws() { :; }\n" + copy + drill) and resources(aws) == before
    run_with_real_cli("mkdir() { :; }\netcd-backup() { :; }\n" + copy, aws.environment_of("person"))

    aws.reset()
    aws.has_stack, bucket, s3 = False, "my-new-kops-state", aws.boto("s3")
    bring_back = f"CLUSTER={NAME}\nkops() {{ :; }}\n" + create_again.replace("eu-west-1", aws.region)
    run_with_real_cli(bring_back, aws.environment_of("person"), Path("copy"))
    copied = {file["Key"].split("/")[1] for file in s3.list_objects_v2(Bucket=bucket)["Contents"]}
    assert copied == {"pki", "secrets", "cluster-completed.spec"}
    cluster = create(aws, bucket)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    for file in backups_by_kops(aws, bucket):
        s3.delete_object(**file)

    [policy] = blocks("docs/guides/security.md", "Run without a stack", "json")
    aws.allow("etcd-backup", [json.loads(policy)])
    assert "AccessDenied" in answer_of(aws, f"restore --file own.db --state s3://{bucket}", 1)["errorMessage"]
    aws.allow("etcd-backup", [json.loads(policy.replace("my-kops-state", bucket))])
    printed = " ".join(run_bash(aws, "aws() { :; }\n" + bring_back + restore, typed=f"{NAME}\n").split())
    assert "No backup shows" in printed and OTHER_CLUSTER in printed and "etcd was healthy" in printed
    assert "Secrets need the old encryption key key1" in printed
    assert identity(aws, NAME, "--state", f"s3://{bucket}") == identity(aws, "./own.db")
    aws.invoke("converge", {})
    assert ask(aws, cluster, "check")["restorable"] and aws.invoke("audit", {})["findings"] == []


@pytest.mark.parametrize("missing_in", ["original", "copy"])
def test_the_control_files_are_checked_where_the_nodes_read_them(aws, cluster, missing_in):
    replica = Replica(aws, STORE)
    replica.copy_existing_files()
    replica.stop()
    aws.foreign_callers.add("etcd-backup")
    line, created = f"restore --file own.db --state {replica.url}", "backups/etcd/main/control/etcd-cluster-created"
    id = answer_of(aws, f"{line} --dry-run")["restore_id"]
    if missing_in == "copy":
        aws.boto("s3", REGION).delete_object(**cluster.file_in(replica.url, created))
        assert "etcd-cluster-created" not in answer_of(aws, f"{line} --dry-run")["text"]
        return
    aws.boto("s3").delete_object(**cluster.file_in(STORE, created))
    for refused in (line, f"restore --id {id} --local --state {replica.url}"):
        error = answer_of(aws, f"{refused} --yes", 1)
        assert error["errorType"] == "StateStoreUnsafe" and f"E={STORE}/" in error["errorMessage"]
    assert not changes(aws)

    denial = {"Effect": "Deny", "Action": "s3:*", "Resource": "arn:aws:s3:::my-kops-state*"}
    aws.allow("etcd-backup", [{"Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}, denial]}])
    warnings = answer_of(aws, f"{line} --dry-run")["warnings"]
    assert any(f"control files in {STORE}/" in warning and "weren't checked" in warning for warning in warnings)


def test_a_cluster_that_kops_has_just_created_is_waited_for(aws, cluster):
    cluster.delete_by_kops(STORE)
    aws.empty_etcd_seconds = 600
    cluster.create_by_kops(STORE)
    error = answer_of(aws, "restore --file own.db --yes", 1)
    assert error["errorType"] == "StateStoreUnsafe" and not changes(aws)
    assert "Wait until etcd has started" in error["errorMessage"] and "Write the file" not in error["errorMessage"]
    [wait] = re.findall("kops validate .*", error["errorMessage"])
    run_bash(aws, wait, kops=kops_of(cluster))
    held = answer_of(aws, "restore --file own.db --yes", 1)
    assert "may lack a key" in held["held_because"]
    assert answer_of(aws, f"restore --id {held['restore_id']} --local --yes")["healthy"]


def test_an_old_cluster_with_the_same_files_is_not_waited_for(aws, cluster):
    """A lifecycle rule has deleted the others. The next start of etcd-manager would empty its etcd."""
    aws.advance(days=2)
    for file in [*backups_by_kops(aws), cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created")]:
        aws.boto("s3").delete_object(**file)
    assert "Write the file at once" in answer_of(aws, "restore --file own.db --yes", 1)["errorMessage"]


def test_a_url_or_standard_input_gets_a_sentence_that_says_what_works(aws):
    for line, advice in {
        "restore --file s3://bucket/etcd.db": "download it first with aws s3 cp",
        "drill --file s3://bucket/etcd.db": "download it first with aws s3 cp",
        "restore --file -": "save it as a file",
        "download s3://bucket/etcd.db": "pipe the output to aws s3 cp -",
    }.items():
        done = start(aws, line).result()
        assert done.returncode == 2 and advice in done.stderr and "No such file" not in done.stderr, done
    assert "download it first" in aws.command("get", "s3://bucket/etcd.db").stderr and not aws.calls


def test_bad_input_changes_nothing(aws, cluster, tmp_path):
    good = Path("own.db").read_bytes()
    for contents, reason in [
        (b"", "isn't a database"),
        (good[:-1], "incomplete"),
        (good[: 16 * 4096], "incomplete"),
        (gzip.compress(good, 1)[:-4], "incomplete"),
        (good.replace(b"shop", b"ship"), "wrong checksum"),
        (database_in(damaged(sound_image("main", "a", "a"), tmp_path)), "of the database has"),
        (database_in(sound_image("events", "a", "a")), "Kubernetes isn't in"),
    ]:
        Path("bad.db").write_bytes(contents)
        error = answer_of(aws, "restore --file bad.db --yes", 1)
        assert error["errorType"] == "BackupDamaged" and reason in error["errorMessage"], (reason, error)
    Path("newer.db").write_bytes(good[:-32].replace(b"clusterVersion3.5", b"clusterVersion3.6"))
    for options, kind, reason in [
        ("newer.db", "InvalidEvent", f"etcd 3.6, but {NAME} runs etcd 3.5.1"),
        ("own.db --state none", "InvalidSetting", "which version of etcd"),
    ]:
        error = answer_of(aws, f"restore --file {options} --yes", 1)
        assert error["errorType"] == kind and reason in error["errorMessage"], error
    os.mkfifo("pipe")
    for path in ("missing.db", "pipe"):
        assert answer_of(aws, f"restore --file {path} --yes", 1)["errorType"] == "FileError"
    for option in ("--at 5m", "--backup snap-1", "--copy", "--id r-1"):
        done = start(aws, f"restore --file own.db {option} --yes").result()
        assert done.returncode == 2 and "cannot be used with" in done.stderr
    assert not changes(aws)


def test_no_event_makes_the_function_open_a_path(aws, cluster, tmp_path):
    for action in ({}, {"action": "plan"}, {"action": "drill"}):
        for field in ("file", "backup"):
            event = {"cluster": NAME, field: str(tmp_path / "own.db"), **action}
            assert refusal(aws.invoke, "restore", event).type == "InvalidEvent"
    assert not aws.calls


def test_a_file_that_has_changed_since_the_plan_is_refused(aws, cluster):
    id = answer_of(aws, "restore --file own.db --dry-run")["restore_id"]
    Path("other.db").rename("own.db")
    error = answer_of(aws, f"restore --id {id} --local --yes", 1)
    assert error["errorType"] == "PlanOutdated" and "has changed" in error["errorMessage"] and not changes(aws)


def test_an_interrupted_restore_resumes_from_any_directory(aws, cluster, monkeypatch, tmp_path):
    interrupt(aws, "restore --file own.db --yes", "StartSnapshot")
    id = answer_of(aws, "status --local")["restore_id"]
    monkeypatch.chdir("/")
    answer = answer_of(aws, f"restore --file {tmp_path}/own.db --yes")
    assert (answer["restore_id"], answer["healthy"]) == (id, True)


def test_a_restore_does_not_resume_with_the_old_data_of_a_replaced_file(aws, cluster):
    before = resources(aws)
    interrupt(aws, "restore --file own.db --yes", "CreateVolume")
    Path("other.db").rename("own.db")
    assert answer_of(aws, "restore --file own.db --yes", 1)["problem_type"] == "PlanOutdated"
    assert answer_of(aws, "restore --file own.db --dry-run")["stage"] == "planned"
    answer_of(aws, "cancel --local")
    assert resources(aws) == before


def test_an_interrupted_drill_of_a_backup_says_nothing_about_a_file(aws, cluster):
    interrupt(aws, "drill --local", "CreateVolume")
    assert answer_of(aws, "drill --file missing.db", 1)["errorType"] == "FileError"


def test_an_unfinished_restore_of_the_stack_is_in_the_way(aws, cluster):
    id = answer_of(aws, "restore --file own.db --dry-run")["restore_id"]
    aws.fail("ebs", "StartSnapshot", code="AccessDeniedException", status=403)
    assert work_on(aws, plan(aws, cluster))["problem"]
    calls = len(aws.calls)
    for options in ("--file own.db", "--file own.db --local", f"--id {id} --local"):
        error = answer_of(aws, f"restore {options} --yes", 1)
        assert error["errorType"] == "RestoreInProgress"
    assert invoke_offered(aws, error["errorMessage"])["stage"] == "creating_volumes" and not changes(aws, calls)
    ask(aws, cluster, "cancel")
    answer_of(aws, "restore --file own.db --dry-run")


def test_only_local_goes_on_if_the_stack_does_not_answer(aws, cluster):
    aws.fail("lambda", "Invoke", count=9, code="AccessDeniedException", status=403)
    assert "add --local" in answer_of(aws, "restore --file own.db --yes", 1)["errorMessage"]
    done = start(aws, "restore --file own.db --local --dry-run").result()
    assert done.returncode == 0 and "unknown whether a stack is restoring" in done.stderr
