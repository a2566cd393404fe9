"""Follows what lost-data.md and the alerts say about an etcd that is emptied under a running API server."""

import re
from contextlib import ExitStack

import pytest

from harness.cases import cases
from harness.images import emptied_image, put_on, uid_on, with_other_uid
from harness.kubernetes import ApiServer
from harness.programs import require
from harness.shell import blocks, section
from harness.stack import STORE, Stack

NAME = "k8s.mycompany.tld"
CHECK = ("docs/runbooks/lost-data.md", "1. Check whether your data is there")
CREATED = "backups/etcd/main/control/etcd-cluster-created"


def empty_etcd(aws, cluster, members):
    """This is etcd-manager's part. It also writes the file that says when it has created the etcd."""
    aws.advance(minutes=1)
    cluster.replace_etcd({f"main/{member}": emptied_image(members, member) for member in members})
    aws.boto("s3").put_object(**cluster.file_in(STORE, CREATED), Body="{}")


def uids(aws, cluster):
    return {uid_on(aws.ec2.volumes[id].image) for member, id in cluster.volumes.items() if member.startswith("main/")}


def told_after(loss):
    """What the table of delays says."""
    table = section("docs/reference/audit.md", "When alerts are sent")
    [delay] = re.findall(rf"^\| {loss}.*? \| (.*) \|$", table, re.MULTILINE)
    return delay


def test_the_printed_check_shows_the_loss_on_a_real_api_server(aws, stack, tmp_path):
    require("etcd", "kube-apiserver", "kubectl")
    cluster = stack.add_cluster()
    aws.advance(days=2)
    cluster.back_up_by_kops(STORE)
    aws.boto("s3").delete_object(**cluster.file_in(STORE, CREATED))
    stack.run(minutes=30)
    missing = aws.messages[-1]["message"]
    empty_etcd(aws, cluster, "a")
    stack.run(minutes=30)
    replaced = aws.messages[-1]["message"]
    assert "is missing in the state store" in missing and "may have lost its data" in replaced
    check = blocks(*CHECK)[0].strip()
    assert check in missing.splitlines() and check in replaced.splitlines()
    for text in (missing, replaced, section(*CHECK).replace("`", "")):
        assert "a few times" in text and "each answer is NotFound, or shows a namespace that is younger" in text

    with ExitStack() as at_end:
        kubernetes = ApiServer(tmp_path, at_end)

        def created_at():
            return kubernetes.run(f"{check} -o 'jsonpath={{..creationTimestamp}}'").stdout

        def shows_a_loss():
            # The API server may first have to connect to etcd again.
            kubernetes.wait_for(f"{check} &>answer || grep NotFound answer")
            return "NotFound" in (tmp_path / "answer").read_text() or created_at() > expected

        expected = created_at()
        assert not shows_a_loss()
        kubernetes.empty_etcd()
        assert shows_a_loss()


@pytest.mark.slow
def test_with_a_state_store_it_pages_until_the_data_is_back(aws, stack):
    aws.advance(hours=20)
    cluster = stack.add_cluster()
    assert stack.run(minutes=30) == []
    before = uids(aws, cluster)
    empty_etcd(aws, cluster, "a")
    [page] = stack.run(minutes=30)
    assert page.startswith("CRITICAL") and "has no namespace kube-system" in stack.text

    # Meanwhile, the daily check reads the empty etcd.
    assert not [subject for subject in stack.run(hours=3) if subject.startswith("RESOLVED")]
    assert stack.text.startswith("CRITICAL")

    assert aws.plan_and_restore({"cluster": NAME})["healthy"] and uids(aws, cluster) == before
    assert [subject for subject in stack.run(minutes=45) if subject.startswith("RESOLVED")]


@pytest.mark.parametrize("members", cases(["a"], ["abc"]))
def test_without_a_state_store_it_is_critical_and_the_data_comes_back(aws, members):
    aws.advance(hours=21)
    stack = Stack(aws, STATE_STORE="none")
    cluster = stack.add_cluster(control_plane_nodes=len(members))
    cluster.back_up()
    assert stack.run(minutes=30) == []
    before = uids(aws, cluster)
    empty_etcd(aws, cluster, members)
    assert stack.run(hours=2, minutes=30) == [f"CRITICAL: data may be lost for {NAME}"]
    assert (
        stack.run(hours=2) == [f"CRITICAL: data may be lost for {NAME}"]
        and ": reminder:" in aws.messages[-1]["subject"]
    )

    assert aws.plan_and_restore({"cluster": NAME})["stage"] == "done" and uids(aws, cluster) == before


@pytest.mark.slow
def test_deleted_keys_are_told_within_90_minutes(aws, stack, tmp_path):
    assert told_after("the cluster has another Kubernetes cluster's data") == "90 minutes"
    cluster = stack.add_cluster()
    assert stack.run(minutes=30) == []
    # It is still the same etcd, and the API server creates kube-system again within a minute.
    put_on(aws, cluster, {"main/a": with_other_uid(aws.ec2.volumes[cluster.volumes["main/a"]].image, tmp_path, 1)})
    [page] = stack.run(minutes=90)
    assert page.startswith("CRITICAL") and "may have lost its data" in stack.text
