"""Follows a person who runs the restore before reading any alert, from the plan's steps to the right remedy."""

import re

import pytest

from harness.history import shop
from harness.images import emptied_image, put_on, uid_on
from harness.invariants import assert_runs_on, invoke_offered, run_commands, volumes_of
from harness.restore_helpers import apply, calls_of, changes, plan
from harness.shell import blocks, run_bash
from harness.stack import STORE

NAME = "k8s.mycompany.tld"
FOUR_TAGS = ("KubernetesCluster", "Name", "k8s.io/etcd/main", "k8s.io/etcd/events", "k8s.io/role/master")

pytestmark = pytest.mark.slow


def first_steps(aws):
    """The steps of the plan that the README's event gets."""
    answer = aws.invoke("restore", {"cluster": NAME})
    assert answer["stage"] == "planned"
    return answer["next_steps"]


def page_of(aws, text):
    """The first page that a text names, on one line."""
    return " ".join(run_bash(aws, re.search("More: (.*)", text)[1]).split())


def linked_page(aws, text, topic):
    """A page to which that first page links."""
    assert f"(etcd-backup explain {topic})" in page_of(aws, text)
    return page_of(aws, f"More: etcd-backup explain {topic}")


def test_a_deleted_namespace_is_undone_without_a_restore(aws, tmp_path):
    shop(aws, aws.cluster(control_plane_nodes=1), with_later=False)
    # The emulated AWS would renew the Leases in a new snapshot, and so break the checksums of the log.
    aws.after_each_call.append(lambda _: [setattr(one, "live_until", None) for one in aws.ec2.snapshots.values()])
    first, undo, back_up, *_ = first_steps(aws)
    assert "etcd-backup restore" not in invoke_offered(aws, first)["text"]
    assert "a namespace or some objects, undo the deletion" in page_of(aws, first)
    assert "deleted, undo that instead" in undo and "first take a backup" in back_up
    assert "first save its disks" in page_of(aws, undo) and not changes(aws)

    _, *steps, create = blocks("docs/runbooks/undo-a-deletion.md")[:5]
    assert "deleted  Namespace blog" in run_bash(aws, f"set -e; cd {tmp_path}\n{''.join(steps)}")
    saved = (tmp_path / create.split()[-1]).read_text()
    assert "kind: Namespace" in saved and "name: fresh" in saved
    assert {*changes(aws)} == {"CreateSnapshot"}


def test_nodes_that_cannot_launch_do_not_cost_the_last_one(aws, stack):
    cluster = stack.add_cluster(control_plane_nodes=3)
    assert stack.run(hours=1) == []
    volumes, (last, *others) = cluster.volumes, [cluster.attached()[f"main/{member}"] for member in "abc"]
    aws.zones_without_capacity = {"eu-west-2b", "eu-west-2c"}
    aws.boto("ec2").terminate_instances(InstanceIds=others)
    aws.advance(minutes=5)
    first, *_ = first_steps(aws)
    audit = invoke_offered(aws, first)["text"]
    assert "etcd has lost its quorum" in audit and "etcd-backup restore" not in audit
    run_commands(aws, audit, "aws autoscaling")
    assert "Don't restore. The volumes have all the data" in linked_page(aws, audit, "no-quorum")
    assert "lost its quorum, although the volumes exist Don't restore yet." in page_of(aws, first)

    aws.zones_without_capacity = set()
    aws.advance(minutes=5)
    assert_runs_on(aws, cluster, volumes)
    assert last in cluster.control_plane_nodes and not calls_of(aws, "TerminateInstances")


def test_an_emptied_etcd_is_restored_although_the_audit_says_ok(aws, stack):
    cluster = stack.add_cluster()
    assert stack.run(hours=1) == []
    before = uid_on(aws.ec2.volumes[cluster.volumes["main/a"]].image)
    aws.advance(minutes=1)
    put_on(aws, cluster, {"main/a": emptied_image("a", "a")})
    first, *_ = first_steps(aws)
    assert invoke_offered(aws, first)["text"].startswith("OK")
    assert "The audit can say OK while etcd is down or empty" in first
    assert '"OK", but you have seen that the data is gone or damaged Go on.' in page_of(aws, first)

    # Now a runbook has sent the person here, and more than some objects are gone.
    first, undo, back_up, *_ = first_steps(aws)
    assert "Unless the audit or a runbook has sent you here" in first and undo.startswith("If only some")
    taken = invoke_offered(aws, back_up)
    done = apply(aws, invoke_offered(aws, taken["text"]))
    assert done["healthy"] and uid_on(aws.ec2.volumes[cluster.volumes["main/a"]].image) == before


def test_after_a_failed_attempt_by_hand_the_newest_data_comes_back(aws, stack):
    cluster, ec2 = stack.add_cluster(control_plane_nodes=3), aws.boto("ec2")
    snapshots = cluster.back_up()
    aws.advance(minutes=40)
    newest = cluster.back_up_by_kops(STORE)
    aws.advance(minutes=5)
    before_the_loss = f"{aws.now:%FT%TZ}"
    aws.advance(minutes=1)
    cluster.lose_volumes()
    for member, snapshot in snapshots.items():
        tags = [{"Key": key, "Value": value} for key, value in aws.ec2.tags[snapshot].items() if key in FOUR_TAGS]
        ec2.create_volume(
            SnapshotId=snapshot,
            AvailabilityZone=aws.region + member[-1],
            TagSpecifications=[{"ResourceType": "volume", "Tags": tags}],
        )
    ec2.terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=30)
    assert not cluster.volumes

    first, *_ = first_steps(aws)
    audit = invoke_offered(aws, first)["text"]
    assert "etcd has lost its quorum" in audit
    case = linked_page(aws, audit, "no-quorum").partition("from snapshots by hand")[2].split(" - ")[0]
    assert "the cluster has never run on them" in case and "Restore the cluster" in case and "Add `--at`" in case
    planned = plan(aws, cluster, at=before_the_loss)
    assert planned["backup"]["id"] == newest and "audit first" not in planned["text"]
    done = apply(aws, planned)
    assert done["healthy"]
    assert_runs_on(aws, cluster, volumes_of(done))


def test_a_damaged_etcd_of_events_is_restored(aws, stack):
    cluster = stack.add_cluster()
    assert stack.run(hours=1) == []
    put_on(aws, cluster, {"events/a": None})
    first, *_ = first_steps(aws)
    page = linked_page(aws, first, "no-answer")
    assert '"OK", only one lost member, or anything else step 4' in page and "`/var/log/etcd-events.log`" in page
    assert "most members of `main` or of `events` have lost or damaged data Restore" in page
    done = apply(aws, plan(aws, cluster))
    assert done["healthy"] and aws.ec2.volumes[cluster.volumes["events/a"]].image
    assert_runs_on(aws, cluster, volumes_of(done))


def test_volumes_that_new_nodes_do_not_find_get_their_tags_back(aws, stack):
    cluster, ec2 = stack.add_cluster(control_plane_nodes=3), aws.boto("ec2")
    assert stack.run(hours=1) == []
    volumes, tag = volumes_of(aws.plan_and_restore({"cluster": NAME})), "k8s.io/role/control-plane"
    ec2.delete_tags(Resources=[*volumes.values()], Tags=[{"Key": tag}])
    ec2.terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=30)
    audit = invoke_offered(aws, first_steps(aws)[0])["text"]
    assert "etcd has lost its quorum" in audit and not cluster.attached()
    page = linked_page(aws, audit, "no-quorum")
    assert "Leave out a volume with the tag `etcd-backup/replaced-by`" in page and "no tag `k8s.io/etcd/…`" in page

    of_etcd = [id for id in aws.ec2.volumes if any(key.startswith("k8s.io/etcd/") for key in aws.ec2.tags[id])]
    others = [id for id in of_etcd if "etcd-backup/replaced-by" not in aws.ec2.tags[id]]
    ec2.create_tags(Resources=others, Tags=[{"Key": tag, "Value": "1"}])
    assert_runs_on(aws, cluster, volumes)
    assert not aws.violations
