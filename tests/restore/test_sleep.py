"""Without a stack, a restore runs on a laptop. That may sleep for days during any call, or have a slow connection."""

import json
from datetime import timedelta

import pytest

from harness import large_database
from harness.images import put_on
from harness.invariants import assert_runs_on, invoke_offered, volumes_of
from harness.restore_helpers import calls_of, running_members, small_cluster

pytestmark = pytest.mark.usefixtures("restore_rules")

STORE = "s3://my-kops-state"
CHANGES = ("CreateTags", "DeleteTags", "TerminateInstances")
PARTS = 4


def working_cluster(aws):
    aws.has_stack = False
    aws.snapshot_pending_seconds = aws.terminating_seconds = aws.launching_seconds = 4
    aws.first_backup_seconds = (4, 4)
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.write_control_files("my-kops-state")
    cluster.write_spec(STORE)
    aws.advance(minutes=12)
    return cluster


def restore(aws, cluster):
    return aws.command("restore", cluster.name, "--state", STORE, "--yes", "-o", "json")


def is_change(call):
    return call.operation in CHANGES and "DryRun" not in call.parameters


def is_backup_read(call):
    return call.operation == "GetObject" and call.parameters["Key"].endswith("etcd.backup.gz")


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
def test_three_days_pass_at_each_step(aws, restore_rules, part):
    """The laptop sleeps before and after each change, and during each look at the cluster.

    One look is at least four calls, and nothing is decided between them. So a fourth of those calls is enough.
    """
    assert restore(aws, working_cluster(aws)).returncode == 0
    changes = {call.number for call in aws.calls if call.is_write and "DryRun" not in call.parameters}
    numbers = [number for number in range(1, len(aws.calls) + 1) if number % 4 == 0 or {number, number + 1} & changes]
    assert len(numbers) > 20
    for number in numbers[part::PARTS]:
        restore_rules.check()
        aws.reset()
        restore_rules.__init__(aws)
        sleep_after(aws, number)


def sleep_after(aws, number):
    cluster = working_cluster(aws)
    old_volumes, old_nodes, newest = cluster.volumes, cluster.control_plane_nodes, []

    def sleep():
        with aws.functions[aws.calls[-1].access_key_id].suspended():
            aws.advance(days=3)
        if cluster.volumes == old_volumes:
            newest.append(cluster.back_up_by_kops(STORE))

    aws.at_call(number, sleep, "after")
    run = restore(aws, cluster)
    answer, before, after = json.loads(run.stdout), aws.calls[:number], aws.calls[number:]
    about = f"after call {number}, {before[-1].name}: {run}"

    if not any(map(is_change, before)):
        if run.returncode == 0:
            # It has slept before the plan began.
            assert not any(map(is_backup_read, before)) and [answer["backup"]["id"]] == newest, about
            return
        assert not any(map(is_change, after)), about
        assert (cluster.volumes, cluster.control_plane_nodes) == (old_volumes, old_nodes), about
        is_outdated = answer.get("errorType") == "PlanOutdated"
        assert is_outdated or "made no progress for two hours" in answer["text"], about
        return

    # It may only tidy up the old volumes.
    assert all(
        set(call.parameters.get("Resources", [None])) <= {*old_volumes.values()} for call in after if is_change(call)
    )
    if not running_members(aws):
        assert "The cluster is down" in answer["summary"] and run.returncode == 1, about
    elif cluster.attached():
        assert answer["cluster_state"] == "in_use" and "down" not in answer["summary"], about
    else:
        assert answer["cluster_state"] == "between_volumes" and run.returncode == 1, about


@pytest.mark.parametrize(
    ("before", "stage"),
    [("CompleteSnapshot", "cancelled"), ("etcd-backup/replaced-by", "starting_etcd"), ("-000001/", "done")],
)
def test_all_commands_agree_on_how_an_abandoned_restore_has_ended(aws, before, stage):
    """It ends before it has a volume, before it retires the old volumes, or before it reads kops's first backup."""
    cluster = working_cluster(aws)

    def end(call):
        if before in f"{call.operation} {call.parameters}":
            running.kill()

    def answer(*arguments):
        return json.loads(aws.command(*arguments, cluster.name, "--state", STORE, "-o", "json").stdout)

    running = aws.command_in_background("restore", cluster.name, "--state", STORE, "--yes")
    aws.before_each_call.append(end)
    running.result()
    aws.before_each_call.remove(end)
    aws.advance(hours=3)
    cluster.back_up_by_kops(STORE)

    assert answer("status")["stage"] == stage
    is_unfinished = stage == "starting_etcd"
    assert ("restore_unfinished" in answer("audit")["text"]) == is_unfinished
    for command in ("accept", "prune"):
        assert (answer(command).get("errorType") == "RestoreInProgress") == is_unfinished
    if is_unfinished:
        assert invoke_offered(aws, answer("status")["text"])["stage"] == "done"
    assert "unfinished" not in answer("audit")["text"] + answer("restore", "--dry-run")["text"]


def test_a_slow_but_steady_transfer_is_not_cancelled(aws, tmp_path, monkeypatch):
    aws.has_stack = False
    cluster = small_cluster(aws)
    put_on(aws, cluster, {"main/a": large_database.volume(tmp_path, 90 << 20)})
    cluster.back_up()
    serve, on_the_way = aws._serve_function, []

    def arrive():
        """Each block takes 45 seconds. The command sees the answer before the next one begins."""
        aws.clock.move_to(aws.now + timedelta(seconds=44))
        call, function = on_the_way.pop(0)
        call.at = aws.now
        serve(call, function)
        if on_the_way:
            aws.clock.after(1, arrive)

    def send_slowly(call, function):
        if call.operation != "PutSnapshotBlock":
            return serve(call, function)
        if not on_the_way:
            aws.clock.after(1, arrive)
        on_the_way.append((call, function))

    monkeypatch.setattr(aws, "_serve_function", send_slowly)
    run = aws.command("restore", cluster.name, "--yes", "-o", "json")
    assert run.returncode == 0, run
    blocks = calls_of(aws, "PutSnapshotBlock")
    assert (blocks[-1].at - blocks[0].at).total_seconds() > 2 * 3600 and len(calls_of(aws, "StartSnapshot")) == 1
    assert_runs_on(aws, cluster, volumes_of(json.loads(run.stdout)))
