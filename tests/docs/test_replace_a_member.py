"""Follows one-lost-member.md while the member's faulty volume still exists."""

import json
import re

import pytest

from harness.images import damaged, emptied_image, put_on, sound_image
from harness.invariants import assert_runs_on
from harness.shell import blocks, run_bash, section
from harness.stack import STORE
from harness.terraform import start_terraform

pytestmark = pytest.mark.slow

PAGE = "docs/runbooks/one-lost-member.md"
AUDIT, BACKUP, _, TERMINATE, *_ = blocks(PAGE)


def remove_tags_of_kops(aws, volume):
    keys = re.findall(r"^\| `(.*?)`", section("docs/reference/tags.md", "Tags that kops writes"), re.MULTILINE)
    aws.boto("ec2").delete_tags(Resources=[volume], Tags=[{"Key": key} for key in keys])


def terraform_of(aws, cluster, directory):
    """Terraform with the cluster's volumes in its state."""
    resources, imports = "", ""
    for id in cluster.volumes.values():
        volume, tags = aws.ec2.volumes[id], aws.ec2.tags[id]
        name = tags["Name"].replace(".", "-")
        resources += f"""resource "aws_ebs_volume" "{name}" {{
            availability_zone = "{volume.availability_zone}"
            size = {volume.size}
            type = "gp3"
            tags = {json.dumps(tags)}
        }}\n"""
        imports += f'import {{\nto = aws_ebs_volume.{name}\nid = "{id}"\n}}\n'
    (directory / "imports.tf").write_text(imports)
    terraform = start_terraform(aws, directory, resources)
    (directory / "imports.tf").unlink()
    return terraform


def test_terraform_gives_the_member_a_blank_volume(aws, tmp_path):
    cluster = aws.cluster(etcd_clusters=("main",))
    terraform = terraform_of(aws, cluster, tmp_path)
    others, node = cluster.volumes, cluster.attached()["main/c"]
    faulty = others.pop("main/c")
    remove_tags_of_kops(aws, faulty)

    forget, find, apply = re.findall("`terraform (.*?)`", section(PAGE, "3. Create a blank volume"))
    [address] = terraform(*find.replace("vol-…", faulty).split()).split()
    terraform(*forget.split(), address)
    # Terraform waits for the volume, and the emulated time stands still meanwhile.
    aws.volume_creating_seconds = 0
    terraform(apply, "-auto-approve")
    blank = cluster.volumes["main/c"]
    assert blank != faulty and not aws.ec2.volumes[blank].image

    run_bash(aws, TERMINATE.replace("i-0123456789abcdef0", node))
    assert_runs_on(aws, cluster, {**others, "main/c": blank})
    assert not aws.ec2.volumes[faulty].attachment


@pytest.mark.parametrize("fault", ["damaged", "emptied"])
def test_the_warning_about_one_of_three_members_ends_without_a_restore(aws, stack, tmp_path, fault):
    [untag] = blocks("docs/runbooks/one-lost-member.md", "Take a volume out of the cluster")
    cluster = stack.add_cluster(control_plane_nodes=3)
    # A new volume may lack the data for 30 minutes.
    assert stack.run(minutes=45) == []
    image = emptied_image("abc", "b") if fault == "emptied" else damaged(sound_image("main", "abc", "b"), tmp_path)
    put_on(aws, cluster, {"main/b": image})
    run_bash(aws, BACKUP)
    aws.advance(minutes=1)
    printed = run_bash(aws, f"{AUDIT.strip()} || true")
    assert printed.startswith("WARNING") and "from main/b:" in printed

    faulty, node = cluster.volumes["main/b"], cluster.attached()["main/b"]
    run_bash(aws, untag.replace("vol-0123456789abcdef0", faulty))
    assert "explain one-lost-member" in run_bash(aws, f"{AUDIT.strip()} || true")
    run_bash(aws, BACKUP)
    cluster.update_by_kops()
    run_bash(aws, TERMINATE.replace("i-0123456789abcdef0", node))
    assert_runs_on(aws, cluster, {})
    assert cluster.volumes["main/b"] != faulty
    cluster.back_up_by_kops(STORE)
    run_bash(aws, BACKUP)
    aws.advance(minutes=1)
    assert run_bash(aws, AUDIT).startswith("OK")
