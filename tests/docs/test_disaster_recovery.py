"""Follows docs/guides/disaster-recovery.md with the real AWS CLI, rclone and Terraform.

cli/test_restore_from_file.py follows its way with a file.
"""

import json
import re
import subprocess
from datetime import datetime
from fnmatch import fnmatch

import pytest
import yaml

from harness.images import put_on, replaced_image
from harness.invariants import assert_runs_on, volumes_of
from harness.lambda_runtime import ROOT
from harness.programs import require
from harness.replica import BUCKET, REGION, Replica, deploy_bucket, versions
from harness.restore_helpers import STAGES, ask, stopped_at
from harness.shell import blocks, kops_of, run_bash, section
from harness.stack import Stack
from harness.template import policies
from harness.terraform import start_terraform

pytestmark = pytest.mark.slow

PAGE = "docs/guides/disaster-recovery.md"
NAME = "k8s.mycompany.tld"
SOURCE = "my-kops-state"
STORE = f"s3://{SOURCE}"
VARIABLES, DEPLOY, ROLE, RULE, COPY, AUDIT = blocks(PAGE, "Set it up")
[REHEARSE] = blocks(PAGE, "Rehearse it")
DOWNLOAD, EDIT, CREATE, RESTORE, RESTART, VALIDATE = blocks(PAGE, "Recover the cluster")
[COMPARE] = blocks(PAGE, "Find out when an attack began")


@pytest.fixture
def cluster(aws, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    aws.has_stack = False
    cluster = aws.cluster(NAME, control_plane_nodes=1)
    cluster.write_control_files(SOURCE)
    cluster.write_spec(STORE, more={"encryptionConfig": True, "subnets": [{"zone": "eu-west-2a"}]})
    config = {"spec": {"configBase": f"{STORE}/{NAME}", "subnets": [{"name": "eu-west-2a", "zone": "eu-west-2a"}]}}
    for name, content in {"config": config, "instancegroup/nodes": {}, "instancegroup/old": {}}.items():
        aws.boto("s3").put_object(**cluster.file_in(STORE, name), Body=yaml.safe_dump(content))
    return cluster


def paste(aws, caller, script, **options):
    return run_bash(aws, f"set -e\n{script}", caller=caller, **options)


def deploy(aws):
    """The emulated AWS has no CloudFormation."""
    line = run_bash(aws, f'aws() {{ echo "$@"; }}\n{VARIABLES}{DEPLOY}')
    assert f"--template-file replica.yaml --region {REGION} " in line
    deploy_bucket(aws, **dict(re.findall(r"(\w+)=(\S+)", line)))


def wait_until(aws, time):
    aws.advance(seconds=(datetime.fromisoformat(f"2026-11-22T{time}") - aws.now).total_seconds())


def identity(aws, store):
    found = aws.command("get", NAME, "namespace/kube-system", "-o", "yaml", "--state", store)
    return found.stdout.split("uid: ")[1].split()[0]


def attack(aws, cluster):
    """Changes etcd, overwrites all files, and deletes the cluster and all versions."""
    s3 = aws.boto("s3")
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up_by_kops(STORE)
    for file in s3.list_objects_v2(Bucket=SOURCE)["Contents"]:
        s3.put_object(Bucket=SOURCE, Key=file["Key"], Body=b"pay us")
    cluster.delete_by_kops(STORE)
    for name, _, id in versions(aws, SOURCE, aws.region):
        s3.delete_object(Bucket=SOURCE, Key=name, VersionId=id)
    aws.advance(hours=1)
    assert not versions(aws, SOURCE, aws.region) and not aws.ec2.snapshots
    assert "Contents" not in aws.boto("s3", REGION).list_objects_v2(Bucket=BUCKET)


@pytest.mark.parametrize("deployed", ["before the loss", "after the loss"])
def test_a_cluster_comes_back_in_another_region_as_it_was_before_an_attack(aws, cluster, tmp_path, deployed):
    require("aws", "rclone")
    aws.advance(minutes=10)
    before = versions(aws, SOURCE, aws.region)
    deploy(aws)
    paste(aws, "person", VARIABLES + ROLE + RULE + COPY)
    assert versions(aws, SOURCE, aws.region) == before
    assert {name for name, *_ in versions(aws)} == {name for name, *_ in before if "Z-0000" not in name}

    aws.advance(minutes=1)
    aws.boto("s3").delete_object(**cluster.file_in(STORE, "instancegroup/old"))
    for time in ("08:00:12", "09:15:12"):
        wait_until(aws, time)
        last = cluster.back_up_by_kops(STORE)
    own = identity(aws, STORE)
    aws.advance(minutes=1)
    audited = paste(aws, "person", f"AWS_REGION={aws.region}\n{VARIABLES}{AUDIT}")
    assert "REPLICA" in audited and "replica_" not in audited, audited
    wait_until(aws, "09:25")
    aws.foreign_callers.add("etcd-backup")
    earlier = len(aws.calls)
    assert last in paste(aws, "owner", REHEARSE)
    assert {call.parameters["Bucket"] for call in aws.calls[earlier:] if call.service == "s3"} == {BUCKET}
    aws.foreign_callers.remove("etcd-backup")

    store = "s3://my-new-kops-state"
    if deployed == "before the loss":
        aws.has_stack, aws.settings["STATE_STORE"] = True, STORE
        assert ask(aws, cluster, "check")["restorable"]
    attack(aws, cluster)
    # With "before the loss", a second stack has been waiting there.
    aws.move_to(REGION)
    aws.settings["STATE_STORE"] = store
    assert last in paste(aws, "owner", DOWNLOAD + COMPARE + EDIT)
    assert [file.name for file in (tmp_path / "state/instancegroup").iterdir()] == ["nodes"]

    def kops(store, *arguments):
        spec = yaml.safe_load(aws.boto("s3").get_object(**cluster.file_in(store, "config"))["Body"])["spec"]
        assert (spec["configBase"], spec["subnets"][0]["zone"]) == (f"{store}/{NAME}", f"{REGION}a")
        return kops_of(cluster, more={"encryptionConfig": True, **spec})(store, *arguments)

    printed = paste(aws, "new account", f"CLUSTER={NAME}\n{CREATE}{RESTORE}{VALIDATE}", kops=kops, typed=f"{NAME}\n")
    assert "etcd was healthy" in printed and "2026-11-22 09:15:12" in printed, printed
    assert_runs_on(aws, cluster, cluster.volumes)
    assert {aws.ec2.volumes[id].availability_zone for id in cluster.volumes.values()} == {f"{REGION}a"}
    assert cluster.back_up_by_kops(store, REGION) > last and identity(aws, store) == own
    aws.has_stack = True
    assert ask(aws, cluster, "check")["restorable"] and ask(aws, cluster, "accept")["outcome"] == "unchanged"
    key = aws.boto("s3").get_object(**cluster.file_in(store, "pki/private/kubernetes-ca/keyset.yaml"))
    assert key["Body"].read() == b"secret"


def test_a_folder_state_that_exists_is_left_alone(aws, cluster, tmp_path):
    require("rclone")
    Replica(aws, STORE).copy_existing_files()
    (tmp_path / "state").mkdir()
    (tmp_path / "state/config").write_text("mine")
    with pytest.raises(subprocess.CalledProcessError):
        run_bash(aws, DOWNLOAD, caller="owner")
    assert [file.read_text() for file in (tmp_path / "state").iterdir()] == ["mine"]


def test_no_key_is_uploaded_to_the_bucket_of_a_stranger(aws, cluster, tmp_path):
    require("aws")
    (tmp_path / "state").mkdir()
    (tmp_path / "state/keyset.yaml").write_text("secret")
    # The stranger lets everybody write there.
    s3, bucket = aws.boto("s3", REGION), "my-new-kops-state"
    s3.create_bucket(Bucket=bucket, CreateBucketConfiguration={"LocationConstraint": REGION})
    aws.fail("s3", "CreateBucket", code="BucketAlreadyExists", status=409)
    with pytest.raises(subprocess.CalledProcessError):
        run_bash(aws, f"CLUSTER={NAME}\nkops() {{ :; }}\n{CREATE}", caller="new account")
    assert "Contents" not in s3.list_objects_v2(Bucket=bucket)


@pytest.mark.parametrize(("bucket", "is_restarted"), [(SOURCE, False), ("my-new-kops-state", True)])
def test_kops_controller_is_only_restarted_when_it_would_read_the_new_bucket(aws, bucket, is_restarted):
    kubectl = f'kubectl() {{ [ "$3" = get ] && echo "configBase: s3://{bucket}/{NAME}" || echo "$@"; }}'
    printed = run_bash(aws, f"{kubectl}\nKOPS_STATE_STORE=s3://my-new-kops-state\n{RESTART}true")
    assert ("delete pod" in printed) == is_restarted


def remove_tags(aws, id, text):
    """Those that a text names, such as "`Name` and `k8s.io/…`"."""
    patterns = re.findall("`(.*?)`", text.replace("…", "*"))
    if keys := [key for key in aws.ec2.tags[id] if any(fnmatch(key, pattern) for pattern in patterns)]:
        aws.boto("ec2").delete_tags(Resources=[id], Tags=[{"Key": key} for key in keys])


def follow_step_7(aws, cluster, volumes):
    """With the tags and the options that the page names, in the shell that has the new state store."""
    step = section(PAGE, "Recover the cluster").partition("### 7.")[2]
    [tags] = re.findall(r"remove their tags (.*?)\. Otherwise DLM", step)
    if "`TargetTags`" in step and "TARGET_TAGS" in aws.settings:
        tags += f" and `{aws.settings['TARGET_TAGS'].partition('=')[0]}`"
    options = [] if aws.has_stack else re.search("no stack, add `(.*?)`", step)[1].split()
    store = cluster.write_control_files("my-new-kops-state", region=REGION)
    cluster.write_spec(store, REGION, more={"subnets": [{"zone": f"{REGION}a"}]})

    def accept():
        return aws.command("accept", NAME, *options, environment={"KOPS_STATE_STORE": store}, typed=f"{NAME}\n").stdout

    cluster.delete_groups("a")
    for id in {*volumes.values(), *cluster.volumes.values()}:
        remove_tags(aws, id, tags)
    said = accept()
    if "because a restore" in said:
        for id in aws.ec2.volumes:
            if aws.ec2.tags[id]["KubernetesCluster"] == NAME and "created-for/pv" not in str(aws.ec2.tags[id]):
                remove_tags(aws, id, re.search("remove the tags (.*) from all volumes", step)[1])
        said = accept()
    assert "Accepted the deletion" in said, said
    # The disks of pods also have the tag by which the last paragraph selects.
    assert not re.search("volume|snapshot|folder", step.split("Later, delete")[1])


@pytest.mark.parametrize("case", ["restored before", "other target tags", STAGES[0], STAGES[2]])
def test_step_7_keeps_the_old_data_and_leaves_the_old_stack_quiet(aws, case):
    """If `case` is a stage, a restore in the failing Region was abandoned there."""
    stack = Stack(aws, TARGET_TAGS="backup=etcd") if case == "other target tags" else Stack(aws)
    cluster = stack.add_cluster()
    aws.boto("ec2").create_tags(Resources=[*cluster.volumes.values()], Tags=[{"Key": "backup", "Value": "etcd"}])
    cluster.write_spec(STORE)
    disk = aws.boto("ec2").create_volume(Size=8, AvailabilityZone="eu-west-2a")["VolumeId"]
    aws.ec2.tags[disk] |= {"KubernetesCluster": NAME, f"kubernetes.io/cluster/{NAME}": "owned"}
    aws.ec2.tags[disk] |= {"Name": f"{NAME}-dynamic-pvc-1", "kubernetes.io/created-for/pv/name": "pvc-1"}
    aws.ec2.attach_volume(disk, cluster.control_plane_nodes[0], "/dev/xvdba")
    if case == "restored before":
        assert aws.plan_and_restore({"cluster": NAME})["stage"] == "done"
    aws.advance(days=2)
    assert stack.run(minutes=30) == []
    old, own = cluster.volumes, identity(aws, STORE)
    if case in STAGES:
        stopped_at(aws, cluster, case)
        aws.advance(hours=23, minutes=30)
        stack.run(minutes=30)
    snapshots = {id: one.volume.id for id, one in aws.ec2.snapshots.items() if one.volume.id in old.values()}

    follow_step_7(aws, cluster, old)
    assert stack.run(hours=1) == [], stack.text
    # To save time, the schedules only run on days 1, 5 and 15, around the daily check and the daily list.
    for days in (1, 4, 10):
        aws.advance(hours=24 * days - 2)
        assert stack.run(hours=2) == [] and aws.now.hour == 9, stack.text
    assert {disk, *old.values()} <= aws.ec2.volumes.keys() and snapshots.keys() <= aws.ec2.snapshots.keys()

    # On moving back, kops must not take the stale volumes.
    cluster.create_by_kops(STORE)
    assert not {*cluster.volumes.values()} & {*old.values()}
    aws.advance(minutes=5)
    oldest = next(id for id, volume in snapshots.items() if volume == old["main/a"])
    done = aws.plan_and_restore({"cluster": NAME, "backup": oldest})
    assert_runs_on(aws, cluster, volumes_of(done))
    assert done["healthy"] and identity(aws, STORE) == own


def test_step_7_works_without_a_stack(aws, cluster):
    aws.invoke("converge", {})
    aws.advance(days=2, minutes=30)
    old = {*cluster.volumes.values(), *aws.ec2.snapshots}
    follow_step_7(aws, cluster, cluster.volumes)
    for days in (0, 15):
        aws.advance(days=days)
        audit = aws.command("audit", "--state", STORE)
        assert audit.returncode == 0 and ("deleted on purpose" in audit.stdout) == (days == 0), audit
    assert old <= {*aws.ec2.volumes, *aws.ec2.snapshots}


def test_an_existing_rule_is_not_replaced(aws, cluster):
    require("aws")
    Replica(aws, STORE).start(ID="of-another-team")
    printed = paste(aws, "person", VARIABLES + RULE)
    assert "of-another-team" in printed and "etcd-backup" not in printed


def test_terraform_replicates_files_and_delete_markers(aws, cluster, tmp_path):
    deploy(aws)
    start_terraform(aws, tmp_path, *blocks(PAGE, language="hcl"))
    aws.boto("s3").put_object(Bucket=SOURCE, Key="file")
    aws.boto("s3").delete_object(Bucket=SOURCE, Key="file")
    aws.advance(minutes=1)
    assert [name for name, *_ in versions(aws)] == ["file", "file"]


@pytest.mark.parametrize("names_its_store", [True, False])
@pytest.mark.parametrize("command", ["list", "get", "download", "drill"])
def test_a_copy_of_the_state_store_is_read_and_not_the_place_in_its_spec(aws, cluster, command, names_its_store):
    if not names_its_store:
        cluster.write_spec(STORE, more={"configBase": None})
    Replica(aws, STORE).copy_existing_files()
    aws.foreign_callers.add("etcd-backup")
    cluster.back_up_by_kops(STORE)
    aws.advance(minutes=1)
    done = aws.command(command, NAME, *(["etcd.db"] if command == "download" else []), "--state", f"s3://{BUCKET}")
    assert done.returncode == 0, done
    assert f"read from s3://{BUCKET}/{NAME}/backups/etcd/main," in " ".join((done.stdout + done.stderr).split())
    assert {call.parameters["Bucket"] for call in aws.calls if call.service == "s3"} == {BUCKET}


def test_a_replica_without_backups_does_not_pass_for_the_original(aws, cluster):
    Replica(aws, STORE).copy_existing_files()
    aws.foreign_callers.add("etcd-backup")
    assert aws.command("get", NAME, "--state", f"s3://{BUCKET}").returncode == 1


def test_backups_that_are_left_over_do_not_hide_a_backup_store_that_was_moved(aws, cluster):
    aws.advance(hours=1)
    cluster.write_control_files("moved")
    cluster.write_spec(STORE, backup_store=f"s3://moved/{NAME}/backups/etcd")
    newest = cluster.back_up_by_kops("s3://moved")
    assert newest in aws.command("list", NAME, "--state", STORE).stdout

    Replica(aws, STORE)
    aws.foreign_callers.add("etcd-backup")
    cluster.write_spec(STORE, backup_store=f"s3://moved/{NAME}/backups/etcd")
    aws.advance(minutes=1)
    assert "read from s3://moved/" in aws.command("list", NAME, "--state", f"s3://{BUCKET}").stdout


def test_a_backup_store_in_another_bucket_needs_a_statement_in_its_policy(aws, cluster):
    aws.advance(hours=1)
    cluster.back_up()
    cluster.write_control_files("moved")
    cluster.write_spec(STORE, backup_store=f"s3://moved/{NAME}/backups/etcd")
    aws.advance(hours=1)
    newest = cluster.back_up_by_kops("s3://moved")
    aws.settings["STATE_STORE"] = STORE
    plan = aws.invoke("restore", {"cluster": NAME, "action": "plan"})["text"]
    for text in (plan, aws.invoke("audit", {})["text"]):
        assert re.search("s3://moved/.*that bucket's policy", " ".join(text.split())) and newest not in text

    # In one account, a bucket's policy that names a role counts like a policy of that role.
    statement, _ = blocks("docs/guides/deploy.md", "Use a state store in another account", "json")
    statement = json.loads(statement.replace(SOURCE, "moved"))
    del statement["Principal"]
    aws.allow("restore", [*policies("restore", aws.default_settings() | aws.settings), {"Statement": [statement]}])
    plan = aws.invoke("restore", {"cluster": NAME, "action": "plan"})["text"]
    assert "by kops" in plan and "policy" not in plan


def test_the_pages_say_what_dlm_cannot_do_for_a_second_place():
    of_keys = (ROOT / "docs/guides/kms.md").read_text()
    for text in (section("docs/guides/security.md", "Copy or share snapshots"), of_keys):
        assert re.search("(never shares.*`aws/ebs`|`aws/ebs` can't be shared).*audit doesn't check DLM's copies", text)
