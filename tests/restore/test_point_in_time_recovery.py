"""`at` and `--at` give the state at that time, from a backup and the write-ahead log in a later snapshot."""

import base64
import json
import os
import re
import shutil
import subprocess
from datetime import timedelta

import pytest

from harness.etcd import Member, free_port
from harness.history import EXPECTED, files, image, shop, snapshot_of, step, time
from harness.images import put_on, read_file, sound_image, volume_with
from harness.invariants import run_commands
from harness.programs import require
from harness.restore_helpers import ask, plan
from harness.small_disk import small_disk
from harness.written_volume import fields

CHANGES = [(revision, time(seen), what, key) for revision, seen, what, key in EXPECTED["changes"]]
LACKING_MAX = timedelta(seconds=5)


def utc(moment) -> str:
    return f"{moment:%Y-%m-%dT%H:%M:%S.%fZ}"


def json_of(aws, *arguments):
    run = aws.command(*arguments, "-o", "json")
    assert run.returncode == 0, run.stderr
    return json.loads(run.stdout)


def test_every_moment_has_no_later_change_and_lacks_at_most_5_seconds(aws):
    """EVERY_SECOND=1 tries each second instead."""
    cluster = shop(aws)
    moments = [time(moment["at"]) for moment in EXPECTED["moments"]]
    if os.environ.get("EVERY_SECOND"):
        moments = [moments[1] + timedelta(seconds=second) for second in range(140)]
    before = json_of(aws, "get", cluster.name, "--backup", cluster.base)
    for moment in moments:
        state = json_of(aws, "get", cluster.name, "--at", utc(moment))
        included = [change for change in CHANGES if change[0] <= state["revision"]]
        assert all(seen <= moment for _, seen, _, _ in included), moment
        assert all(seen > moment - LACKING_MAX for _, seen, _, _ in CHANGES[len(included) :]), moment
        growth = sum(
            {"created": 1, "deleted": -1}.get(what, 0) for _, _, what, key in included if "/masterleases/" not in key
        )
        assert sum(state["kinds"].values()) == sum(before["kinds"].values()) + growth, moment
        if state["backup"]["kind"] == "replay":
            assert (state["backup"]["base"], state["backup"]["log"]) == (cluster.base, cluster.log)
            assert moment.replace(microsecond=0) - LACKING_MAX <= time(state["backup"]["at"]) <= moment


def test_a_note_says_why_the_state_is_a_little_earlier(aws):
    cluster, at = shop(aws), utc(step("delete the namespace blog")[0])
    assert re.search(
        r"The last known state is from \d seconds before 2026-12-25T21:43:53Z",
        aws.command("get", cluster.name, "--at", at).stderr,
    )
    assert "because" not in aws.command("get", cluster.name).stderr


def test_a_plan_says_why_it_is_earlier_than_the_time_that_was_asked_for(aws):
    cluster = shop(aws)
    asked = step("delete the namespace blog")[0]
    answer = plan(aws, cluster, at=utc(asked))
    assert time(answer["backup"]["at"]) < asked.replace(microsecond=0) and not answer["warnings"]
    assert f"You asked for {asked:%F %T} UTC. This is the last known state before that" in answer["summary"]


def test_diff_and_download_take_any_second(aws, tmp_path):
    cluster = shop(aws)
    began, ended = step("edit the ConfigMap blog/fresh")
    diff = json_of(aws, "diff", cluster.name, "--from", utc(began), "--to", utc(ended + LACKING_MAX))
    assert [(change["change"], change["name"]) for change in diff["changes"]] == [("changed", "fresh")]
    json_of(aws, "download", cluster.name, tmp_path / "db", "--at", utc(began))
    assert json_of(aws, "get", tmp_path / "db", "cm/fresh")["metadata"]["namespace"] == "blog"
    require("etcdctl")
    restore = ["etcdctl", "snapshot", "restore", tmp_path / "db", "--data-dir", tmp_path / "data"]
    subprocess.run(restore, check=True, capture_output=True)


def test_a_cluster_goes_back_to_just_before_a_namespace_was_deleted(aws, tmp_path):
    require("etcd")
    cluster = shop(aws, with_later=False)
    began, _ = step("delete the namespace blog")
    [warning] = plan(aws, cluster, at=utc(began))["warnings"]
    assert "No snapshot has etcd's log of that time yet" in warning
    # The emulation must leave the times in this data alone.
    take = aws.take_snapshot
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            aws, "take_snapshot", lambda *given: (taken := take(*given), setattr(taken, "live_until", None))[0]
        )
        run_commands(aws, warning, "etcd-backup ")

    [deletion] = [
        change for change in json_of(aws, "history", cluster.name)["changes"] if change["kind"] == "Namespace"
    ]
    answer = json_of(aws, "restore", cluster.name, "--at", deletion["at"], "--yes")
    assert (answer["stage"], answer["backup"]["kind"], answer["backup"]["base"]) == ("done", "replay", cluster.base)

    written = aws.ec2.volumes[cluster.volumes["main/a"]].image
    token = fields(fields(read_file(written, "/state"))[2][0])[5][0].decode()
    subprocess.run(["debugfs", "-R", f"rdump /data/{token} {tmp_path}", written], check=True, capture_output=True)
    etcd = Member("etcd-a", tmp_path / token, free_port())
    try:
        served = {base64.b64decode(entry["key"]).decode(): entry for entry in etcd.entries()}
    finally:
        etcd.stop()
    assert "/registry/namespaces/blog" in served
    last = {key: (revision, what) for revision, seen, what, key in CHANGES if seen < began and "leases/" not in key}
    assert len(last) > 5
    for key, (revision, what) in last.items():
        assert served.get(key, {}).get("mod_revision") == (None if what == "deleted" else str(revision)), key


def later_with(tmp_path, change):
    data = shutil.copytree(files() / "later", tmp_path / "later")
    [log] = data.glob("member/wal/*.wal")
    change(log)
    return volume_with(data, tmp_path)


def flip_a_bit(log):
    with log.open("r+b") as file:
        at = file.read(1 << 20).rindex(b"/registry/namespaces/blog")
        os.pwrite(file.fileno(), b".", at)


@pytest.mark.parametrize(
    ("later", "reason"),
    [
        (lambda path: later_with(path, flip_a_bit), "has a gap, or is damaged"),
        (
            lambda path: later_with(path, lambda log: log.rename(log.with_name(f"{1:016x}-{9999:016x}.wal"))),
            "doesn't reach back",
        ),
        (lambda _: sound_image("main", "a", "a"), "restored or recreated"),
    ],
    ids=["damaged", "purged", "restored"],
)
@pytest.mark.slow
def test_without_a_proven_replay_the_backup_before_is_used(aws, tmp_path, later, reason):
    cluster = shop(aws, with_later=False)
    broken = snapshot_of(aws, cluster, later(tmp_path), aws.now)
    at = utc(step("delete the namespace blog")[0])
    answer = plan(aws, cluster, at=at)
    assert (answer["backup"]["id"], answer["backup"]["kind"]) == (cluster.base, "snapshot")
    [warning] = answer["warnings"]
    assert broken in warning and reason in warning
    assert False not in [backup["good"] for backup in ask(aws, cluster, "list")["backups"]]

    # Another member's snapshot has a good log.
    other = snapshot_of(aws, cluster, image("later"), aws.now)
    aws.ec2.snapshots[other].volume = aws.ec2.create_volume(20, "eu-west-2b")
    assert plan(aws, cluster, at=at)["backup"]["log"] == other


def test_a_backup_of_kops_is_a_base_too(aws):
    cluster = shop(aws)
    aws.boto("ec2").delete_snapshot(SnapshotId=cluster.base)
    store, name = cluster.write_control_files("my-kops-state"), "2026-12-25T21:42:36Z-000001"
    for file, body in {
        "etcd.backup.gz": (files() / "etcd.backup.gz").read_bytes(),
        "_etcd_backup.meta": '{"etcdVersion":"3.5.30"}',
    }.items():
        aws.boto("s3").put_object(**cluster.file_in(store, f"backups/etcd/main/{name}/{file}"), Body=body)
    state = json_of(aws, "get", cluster.name, "--state", store, "--at", utc(step("delete the namespace blog")[0]))
    assert (state["backup"]["kind"], state["backup"]["base"]) == ("replay", name)


def test_without_room_for_the_log_the_backup_before_is_used(aws):
    cluster = shop(aws)
    with small_disk(20) as disk:
        answer = plan(aws, cluster, at=utc(step("delete the namespace blog")[0]), settings={"TMPDIR": str(disk)})
    assert (answer["backup"]["id"], answer["backup"]["kind"]) == (cluster.base, "snapshot")
    assert "disk for temporary files is full" in answer["warnings"][-1]
    assert False not in [backup["good"] for backup in ask(aws, cluster, "list")["backups"]]


def test_a_warning_says_if_the_log_ends_long_before_the_time(aws):
    """The member was cut off, and its snapshot is from an hour later."""
    cluster = shop(aws, with_later=False)
    aws.advance(hours=1)
    snapshot_of(aws, cluster, image("later"), aws.now)
    [warning] = plan(aws, cluster, at=utc(aws.now - timedelta(minutes=30)))["warnings"]
    assert "This is the state at 2026-12-25T21:44:5" in warning


@pytest.mark.parametrize("cut_off", "ac")
def test_a_member_that_was_cut_off_hides_nothing(aws, cut_off):
    """The snapshots of a run are 7 seconds apart. That of one member has the earlier data."""
    earlier, later = (time(backup["at"]) for backup in EXPECTED["backups"][1:])
    aws.clock.move_to(earlier - timedelta(hours=1))
    cluster = aws.cluster(etcd_clusters=("main",))
    for name, last_at in (("earlier", earlier), ("later", later + timedelta(seconds=14))):
        put_on(aws, cluster, {f"main/{member}": image("earlier" if member == cut_off else name) for member in "abc"})
        for before, id in zip((14, 7, 0), cluster.back_up().values(), strict=True):
            aws.ec2.snapshots[id].start_time = f"{last_at - timedelta(seconds=before):%Y-%m-%dT%H:%M:%S}.000Z"
            aws.ec2.snapshots[id].live_until = None
    aws.clock.move_to(later + timedelta(minutes=1))

    assert json_of(aws, "get", cluster.name, "--at", utc(later + timedelta(seconds=4)))["revision"] > 350
    run = aws.command("undelete", cluster.name, "-n", "blog")
    assert "name: fresh" in run.stdout and re.search(r"\n2026-12-25 21:43:5\d  deleted ", run.stderr)
