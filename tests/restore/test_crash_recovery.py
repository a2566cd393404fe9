"""Kills the function before and after each of its calls. The schedule must complete the restore all the same.

One restore is enough for all calls. The next invocation only sees the record and the resources in AWS, so it doesn't
matter how many invocations were killed before. Repeated calls that only read are killed once in each stage.
"""

import pytest

from harness.crashes import Killer, send
from harness.invariants import UNUSED, assert_runs_on, event_to_apply, volumes_of
from harness.restore_helpers import begin, calls_of, plan

pytestmark = pytest.mark.usefixtures("restore_rules")


def restore(aws, cluster, event, volumes_created):
    """Sends an event, and then does nothing. The schedule must complete the restore."""
    send(aws, cluster, event)
    answer = aws.finish_restore(cluster.name)
    assert (answer["stage"], answer["problem"]) == ("done", None)
    created = {call.parameters["ClientToken"] for call in calls_of(aws, "CreateVolume")}
    assert len(created) == volumes_created
    assert not [id for id in volumes_of(answer).values() if UNUSED in aws.ec2.tags[id]]
    assert_runs_on(aws, cluster, volumes_of(answer))
    return answer


@pytest.mark.parametrize("lost", [False, True], ids=["volumes there", "volumes lost"])
def test_a_restore(aws, lost):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    if lost:
        cluster.lose_volumes()
    event = {"cluster": cluster.name} if lost else event_to_apply(plan(aws, cluster))
    killer = Killer(aws, cluster)
    restore(aws, cluster, event, volumes_created=3)
    written = {"ebs:StartSnapshot", "ebs:PutSnapshotBlock", "ebs:CompleteSnapshot"}
    read_back = {"ebs:ListSnapshotBlocks", "ebs:GetSnapshotBlock"}
    assert killer.calls_in("creating_volumes") >= written | read_back | {"ec2:CreateVolume"}
    assert {name for _, _, name, _ in killer.moments} >= {
        "ec2:CreateTags",
        "ec2:DeleteTags",
        "ec2:TerminateInstances",
    }


def test_a_plan_applying_it_and_waiting_for_kopss_backups(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = store = cluster.write_control_files("my-kops-state")
    cluster.write_spec(store)
    aws.advance(minutes=5)
    cluster.back_up()
    killer = Killer(aws, cluster)
    planned = send(aws, cluster, {"cluster": cluster.name, "action": "plan"})
    assert killer.calls_in("planned") >= {"ebs:GetSnapshotBlock", "s3:GetObject", "dynamodb:PutItem"}
    assert restore(aws, cluster, event_to_apply(planned), volumes_created=1)["healthy"] is True
    assert killer.calls_in("starting_etcd") >= {"s3:ListObjectsV2", "s3:GetObject"}


def test_a_restore_that_replaces_another(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    old = {*cluster.volumes.values()}
    first = begin(aws, cluster)
    aws.wait(until=lambda: any(old & {*call.parameters["Resources"]} for call in calls_of(aws, "DeleteTags")))
    first.kill()
    event = event_to_apply(plan(aws, cluster))
    Killer(aws, cluster)
    restore(aws, cluster, event, volumes_created=2)
