"""Tests databases that are large for the disk, and checks that crash.

Lambda's disk has 10 GiB, and these have some MiB.
"""

import json
import re
import shlex

import pytest

from harness import large_database
from harness.aws import SCHEDULED_EVENT
from harness.images import put_on
from harness.invariants import assert_runs_on, volumes_of
from harness.restore_helpers import apply, begin, operations, plan, refusal, status_of
from harness.small_disk import small_disk

pytestmark = pytest.mark.slow

MEBIBYTES = 10


@pytest.fixture(scope="module")
def large(tmp_path_factory):
    return large_database.volume(tmp_path_factory.mktemp("large"), MEBIBYTES << 20)


def cluster_with(aws, image, name="k8s.mycompany.tld"):
    cluster = aws.cluster(name, etcd_clusters=("main",), control_plane_nodes=1)
    put_on(aws, cluster, {"main/a": image})
    return cluster


def test_a_plan_that_needs_more_than_the_disk_of_lambda_offers_local_and_there_it_works(aws, large):
    cluster = cluster_with(aws, large)
    cluster.back_up()
    with small_disk(15) as disk:
        aws.settings["TMPDIR"] = str(disk)
        error = refusal(plan, aws, cluster)
        assert error.type == "DiskTooSmall"
        needed = int(re.search(r"needs (\d+) MiB .* room for 15 MiB", error.message)[1])
        _, *offered = shlex.split(error.message.splitlines()[-2])
        assert {"--local", "--dry-run"} <= set(offered)

        here = aws.command(*offered, environment={"TMPDIR": str(disk)})
        assert here.returncode == 1 and "TMPDIR" in here.stderr and "Lambda" not in here.stderr

        aws.invoke("restore", SCHEDULED_EVENT)
        [finding] = [found for found in aws.invoke("audit", {})["findings"] if found["kind"] == "not_restorable"]
        assert "--local" in finding["message"]

    assert needed <= 2 * MEBIBYTES + 2
    offered.remove("--dry-run")
    with small_disk(needed) as disk:
        run = aws.command(*offered, "--yes", "-o", "json", environment={"TMPDIR": str(disk)})
    assert run.returncode == 0, run.stderr
    assert_runs_on(aws, cluster, volumes_of(json.loads(run.stdout)))


@pytest.mark.parametrize(("during", "mebibytes"), [("reading", 8), ("downloading", 8), ("unpacking", 15)])
def test_a_full_disk_does_not_count_against_a_backup(aws, large, during, mebibytes):
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    store = aws.settings["STATE_STORE"] = cluster.write_control_files("state")
    cluster.back_up()
    aws.advance(hours=1)
    put_on(aws, cluster, {"main/a": large})
    newest = cluster.back_up()["main/a"] if during == "reading" else cluster.back_up_by_kops(store)
    began = aws.now
    with small_disk(mebibytes) as disk:
        error = refusal(plan, aws, cluster, settings={"TMPDIR": str(disk)})
    assert error.type == "DiskTooSmall"
    assert f"--state {store} --local" in error.message and not re.search("AWS|KMS|s3:Get", error.message)
    assert (aws.now - began).total_seconds() < 10  # it isn't tried again and again

    error = refusal(plan, aws, cluster, settings={"TMPDIR": "/does/not/exist"})
    assert error.type == "FileError" and "temporary file" in error.message

    listed = aws.invoke("restore", {"cluster": cluster.name, "action": "list"})["backups"]
    assert False not in [backup["good"] for backup in listed]
    assert plan(aws, cluster, backup=newest)["backup"]["id"] == newest


def test_a_database_with_few_live_keys_only_needs_room_once(aws, tmp_path):
    """The plan also reads the other members' snapshots, and an older one."""
    cluster = aws.cluster(etcd_clusters=("main",))
    put_on(aws, cluster, dict.fromkeys(cluster.volumes, large_database.volume(tmp_path, MEBIBYTES << 20, keys=10)))
    cluster.back_up()
    aws.advance(hours=24)
    cluster.back_up()
    with small_disk(13) as disk:
        aws.settings["TMPDIR"] = str(disk)
        answer = aws.plan_and_restore({"cluster": cluster.name})
    assert (answer["stage"], answer["warnings"]) == ("done", [])
    assert_runs_on(aws, cluster, volumes_of(answer))


def test_a_restore_says_that_the_disk_got_full_and_goes_on_when_there_is_room(aws, large):
    cluster = cluster_with(aws, large)
    cluster.back_up()
    with small_disk(25) as disk:
        aws.settings["TMPDIR"] = str(disk)
        planned = plan(aws, cluster)
        (disk / "other").write_bytes(bytes(10 << 20))
        stopped = apply(aws, planned)
        assert "doesn't fit on the disk" in stopped["problem"] and "KMS" not in stopped["text"]
        assert "StartSnapshot" not in operations(aws)
        (disk / "other").unlink()
        assert apply(aws, stopped)["stage"] == "done"


def test_restores_take_turns_with_the_disk(aws, large):
    clusters = [cluster_with(aws, large, f"k{number}.mycompany.tld") for number in range(4)]
    with small_disk(25) as disk:
        aws.settings["TMPDIR"] = str(disk)
        for cluster in clusters:
            cluster.back_up()
            begin(aws, cluster).kill()
        aws.advance(minutes=1)
        aws.invoke("restore", SCHEDULED_EVENT)
    assert [status_of(aws, cluster)["stage"] for cluster in clusters] == ["done"] * 4


def test_a_check_that_crashes_stops_no_restore_and_counts_as_failed(aws):
    checked, restored = (
        aws.cluster(f"{name}.mycompany.tld", etcd_clusters=("main",), control_plane_nodes=1) for name in "ab"
    )
    poison = checked.back_up()["main/a"]
    restored.back_up()
    begin(aws, restored).kill()
    aws.before_each_call.append(
        lambda call: (
            call.service == "ebs"
            and call.parameters.get("SnapshotId") == poison
            and aws.functions[call.access_key_id].kill()
        )
    )
    aws.advance(minutes=1)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert status_of(aws, restored)["stage"] == "done"

    assert refusal(aws.invoke, "restore", SCHEDULED_EVENT).type == "Runtime.ExitError"
    aws.advance(minutes=16)
    aws.invoke("restore", SCHEDULED_EVENT)  # it isn't repeated, so the other cluster gets its check
    [finding] = [found for found in aws.invoke("audit", {})["findings"] if found["kind"] == "not_restorable"]
    assert checked.name in finding["message"] and "has crashed" in finding["message"]
