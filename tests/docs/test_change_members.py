"""Follows the checks in change-members.md before the control-plane nodes are replaced, with and without a slip."""

import re

import pytest

from harness.images import put_on, sound_image
from harness.programs import require
from harness.shell import blocks, run_bash, run_with_real_cli, section
from harness.stack import STORE, Stack

pytestmark = pytest.mark.slow

NAME = "k8s.mycompany.tld"
SHRINKING = ("docs/runbooks/change-members.md", "Shrink the control plane")
STEP_5, STEP_6 = re.split(r"\n### [56]\. ", section(*SHRINKING))[1:]
*_, FIND, _, AUDIT, _ = blocks(*SHRINKING)
[UNTAG] = blocks("docs/runbooks/one-lost-member.md", "Take a volume out of the cluster")


@pytest.fixture
def cluster(aws, stack):
    """It is two days old, because the audit doesn't miss the control files of a new cluster."""
    cluster = stack.add_cluster(control_plane_nodes=3)
    cluster.write_spec(STORE)
    aws.advance(days=2)
    cluster.back_up_by_kops(STORE)
    return cluster


def check_of_step_5(aws, member):
    """The volumes that it prints. The reader may only go on if there is none."""
    [command] = re.findall(r"repeat the `(\S+)` command for each removed member\..* prints nothing", STEP_5)
    assert command in FIND.split()
    return run_with_real_cli(FIND.replace("=e.", f"={member}."), aws.environment_of("person")).split()


def check_of_step_6(aws):
    """The findings that the reader must solve first, in the last audit that the step asks for."""
    before, after = STEP_6.split(AUDIT)
    [options] = re.findall("hasn't checked something, repeat it with `(.*?)`", before)
    [(critical, prefix)] = re.findall(r"solve a critical \[`(\w+)`.* that begins with `(\w+)`", after)
    printed = run_bash(aws, f"{AUDIT.strip()} || [ $? = 3 ]")
    if re.search("(not|n't) checked", printed):
        printed = run_bash(aws, f"{AUDIT.strip()} {options} || [ $? = 3 ]")
    assert not re.search("(not|n't) checked", printed), printed
    return re.findall(rf"^(?:CRITICAL  {NAME}  {critical}|\w+  {NAME}  {prefix}\w+)\n.*", printed, re.MULTILINE)


def test_step_5_finds_a_forgotten_volume_and_a_correct_shrinking_goes_on(aws, cluster):
    require("aws")
    put_on(aws, cluster, {"main/a": sound_image("main", "a", "a")})
    cluster.delete_groups("bc")
    cluster.update_by_kops(members="a")
    cluster.write_spec(STORE)
    forgotten, *others = [cluster.volumes[member] for member in ("main/c", "events/c", "main/b", "events/b")]
    for id in others:
        run_bash(aws, UNTAG.replace("vol-0123456789abcdef0", id))
    assert (check_of_step_5(aws, "b"), check_of_step_5(aws, "c")) == ([], [forgotten])

    run_bash(aws, UNTAG.replace("vol-0123456789abcdef0", forgotten))
    assert check_of_step_5(aws, "c") == [] and check_of_step_6(aws) == []


@pytest.mark.parametrize(
    ("folder", "forgotten"),
    [("moved/etcd", "events"), (f"moved/{NAME}/backups/etcd", "main"), ("my-kops-state/etcd", "main")],
)
def test_step_6_finds_a_missing_file_in_a_backup_store_that_the_functions_may_not_read(aws, cluster, folder, forgotten):
    s3, (bucket, prefix) = aws.boto("s3"), folder.split("/", 1)
    s3.create_bucket(Bucket="moved", CreateBucketConfiguration={"LocationConstraint": aws.region})

    def copy(etcd_cluster, file):
        path = f"{etcd_cluster}/control/etcd-cluster-{file}"
        s3.copy_object(Bucket=bucket, Key=f"{prefix}/{path}", CopySource=cluster.file_in(STORE, f"backups/etcd/{path}"))

    [other] = {"main", "events"} - {forgotten}
    copy(other, "created")
    # This is kops's part.
    cluster.write_spec(STORE, backup_store=f"s3://{folder}")
    copy("main", "spec")
    copy("events", "spec")
    audit = run_bash(aws, AUDIT)
    assert audit.startswith("WARNING") and "which the functions may not read" in audit
    [finding] = check_of_step_6(aws)
    assert f"etcd-cluster-created of {forgotten} of {NAME} is missing" in finding

    # Now the change of backupStore is as limits.md demands.
    copy(forgotten, "created")
    assert check_of_step_6(aws) == []


def test_step_6_says_to_ignore_what_only_comes_from_the_default_target_tags(aws):
    cluster = Stack(aws, STATE_STORE="none", TARGET_TAGS="backup=etcd").add_cluster()
    ec2, volumes = aws.boto("ec2"), list(cluster.volumes.values())
    ec2.create_tags(Resources=volumes, Tags=[{"Key": "backup", "Value": "etcd"}])
    ec2.delete_tags(Resources=volumes, Tags=[{"Key": "k8s.io/role/master"}])
    cluster.write_spec(STORE)
    aws.advance(days=2)
    cluster.back_up_by_kops(STORE)
    [ignored] = re.findall(r"except a `(\w+)` that only `--local` reports", STEP_6)
    [finding] = check_of_step_6(aws)
    assert ignored in finding and ignored not in run_bash(aws, AUDIT)
