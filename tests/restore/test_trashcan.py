"""Real volumes on which etcd-manager has replaced a database: its quarantine, and its trashcan."""

import json
import re
import subprocess

import pytest

from harness.cases import cases
from harness.images import emptied_image, files_in, put_on, read_file, replaced_image, sound_image, trashcan_set
from harness.restore_helpers import apply, ask, calls_of, plan, refusal
from harness.stack import STORE
from harness.trashcans import emptied_cluster, move_to_set


def revision_of(aws, cluster, tmp_path, *options):
    """What `download` saves."""
    done = aws.command("download", cluster.name, str(tmp_path / "db"), *options, "-o", "json")
    assert done.returncode == 0, done
    (tmp_path / "db").unlink()
    return json.loads(done.stdout)["revision"]


def edited(images, tmp_path, commands):
    """Copies of the volumes after these commands of debugfs."""
    for image in images.values():
        subprocess.run(["cp", "--sparse=always", image, tmp_path], check=True)
        # The journal would undo the change.
        subprocess.run(["e2fsck", "-fy", tmp_path / image.name], capture_output=True)
        script = "\n".join(commands(str(tmp_path / image.name))).encode()
        subprocess.run(["debugfs", "-wf-", tmp_path / image.name], input=script, capture_output=True, check=True)
    return {member: tmp_path / image.name for member, image in images.items()}


def test_the_complete_data_comes_back_instead_of_a_half_filled_etcd(aws, stack):
    cluster = aws.cluster()
    aws.settings["STATE_STORE"] = "none"
    put_on(aws, cluster, trashcan_set("before-the-copy"))
    complete = cluster.back_up()
    assert stack.run(minutes=15) == []
    put_on(aws, cluster, trashcan_set("half-copied"))
    assert aws.command("backup", cluster.name).returncode == 0

    audit = aws.command("audit").stdout
    planned = plan(aws, cluster)

    assert not audit.startswith(("OK", "CRITICAL")) and "had quarantined etcd" in audit, audit
    assert planned["backup"]["id"] in complete.values() and "quarantined" in planned["text"]
    assert apply(aws, planned)["stage"] == "done"


def test_an_emptied_etcd_comes_back_with_its_last_change_once_it_has_a_snapshot(aws, tmp_path):
    cluster = emptied_cluster(aws, "emptied")
    held = json.loads(aws.command("restore", cluster.name, "--yes", "-o", "json").stdout)
    assert held["stage"] == "planned" and "no snapshot has it yet" in held["held_because"]
    assert all("Take a backup first" in text for text in (held["text"], aws.command("audit").stdout))

    assert aws.command("backup", cluster.name).returncode == 0
    planned = plan(aws, cluster)

    backup = planned["backup"]
    assert (backup["kind"], backup["at"][:16]) == ("trashcan", "2027-01-09T22:08") and "trashcan" in planned["text"]
    assert backup["id"] in [one["id"] for one in ask(aws, cluster, "list")["backups"]]
    audit = aws.command("audit").stdout
    assert audit.startswith("CRITICAL") and "Take a backup first" not in audit
    assert revision_of(aws, cluster, tmp_path) == 180
    assert revision_of(aws, cluster, tmp_path, "--local", "--state", STORE, "--backup", backup["id"]) == 180
    assert "kube-system" in aws.command("get", cluster.name, "namespaces", "--backup", backup["id"]).stdout


def test_a_rollback_finds_the_trashcan_of_the_replaced_volumes(aws, tmp_path):
    cluster = emptied_cluster(aws, "emptied")
    done = aws.plan_and_restore({"cluster": cluster.name, "backup": cluster.last_backup})
    aws.advance(minutes=10)
    assert revision_of(aws, cluster, tmp_path, "--state", STORE, "--backup", done["restore_id"]) == 180
    planned = plan(aws, cluster, backup=done["restore_id"])
    assert planned["backup"]["kind"] == "trashcan" and "already restored" not in planned["text"]


@pytest.mark.slow
def test_a_time_after_the_loss_gets_the_trashcan_and_later_damage_still_holds_the_plan(aws):
    cluster, at = emptied_cluster(aws, "emptied"), f"{aws.now:%FT%TZ}"
    aws.advance(minutes=5)
    cluster.back_up()
    assert plan(aws, cluster, at=at)["backup"]["kind"] == "trashcan"

    aws.advance(hours=5)
    cluster.back_up()
    assert "held_because" not in plan(aws, cluster)
    file = cluster.file_in(STORE, f"backups/etcd/main/{cluster.back_up_by_kops(STORE)}/etcd.backup.gz")
    aws.boto("s3").put_object(**file, Body=b"damaged")
    assert "the newer backups are damaged" in plan(aws, cluster)["held_because"]


@pytest.mark.slow
def test_the_trashcan_of_a_cluster_that_began_anew_is_refused_without_a_record(aws):
    cluster, aws.settings["STATE_STORE"] = aws.cluster(), "none"
    put_on(aws, cluster, {f"main/{name}": replaced_image("main", "abc", name) for name in "abc"})
    cluster.back_up()
    aws.advance(minutes=30)
    put_on(aws, cluster, {f"main/{name}": sound_image("main", "abc", name) for name in "abc"})
    cluster.let_etcd_live()
    for _ in range(2):
        cluster.back_up()
        aws.advance(minutes=30)
    cluster.replace_etcd({f"main/{name}": emptied_image("abc", name) for name in "abc"}, is_quarantined=True)
    cluster.back_up()
    assert refusal(plan, aws, cluster).type == "BackupDoubtful"


def test_after_kubernetes_has_begun_anew_the_trashcan_is_offered_and_outlasts_accept(aws, tmp_path):
    cluster = emptied_cluster(aws, "begun-anew")
    assert "Take a backup first" in refusal(plan, aws, cluster).message
    cluster.back_up()

    [offered] = re.findall(r"snap-\w+/[\w-]+", refusal(plan, aws, cluster).message)[:1]

    accepted = aws.command("accept", cluster.name, "--yes").stdout
    assert offered.partition("/")[2] in accepted and "as long as kops keeps" not in accepted
    assert revision_of(aws, cluster, tmp_path) == 125
    assert revision_of(aws, cluster, tmp_path, "--backup", offered) == 180
    assert plan(aws, cluster, backup=offered)["backup"]["kind"] == "trashcan"


def test_discarded_data_in_the_trashcan_is_not_even_read(aws, tmp_path):
    cluster = aws.cluster(etcd_clusters=("main",))
    move_to_set(aws, cluster, "restored-by-ctl")
    cluster.back_up()
    assert plan(aws, cluster)["backup"]["kind"] == "snapshot"
    listed = [call.parameters["SnapshotId"] for call in calls_of(aws, "ListSnapshotBlocks")]
    assert len(listed) == len({*listed}) and revision_of(aws, cluster, tmp_path) == 107


@pytest.mark.parametrize("fate", cases(["intact"], ["damaged", "crowded"]))
def test_a_half_filled_attempt_in_the_trashcan_is_never_taken(aws, tmp_path, fate):
    cluster = aws.cluster(etcd_clusters=("main",))
    move_to_set(aws, cluster, "before-two-copies")
    before = cluster.back_up()
    ask(aws, cluster, "check")
    for snapshot in before.values():
        aws.boto("ec2").delete_snapshot(SnapshotId=snapshot)
    move_to_set(aws, cluster, "half-copied-twice")

    def damage(image):
        """Overwrites both meta pages of the larger database, which is the complete one."""
        paths = [f"/data-trashcan/{token}/member/snap/db" for token in files_in(image, "/data-trashcan")[2:]]
        complete = max(paths, key=lambda path: len(read_file(image, path)))
        return [f"zap_block -f {complete} -p 255 {page}" for page in (0, 1)]

    def crowd(_image):
        folders = [f"/data-trashcan/t{n}{path}" for n in range(200) for path in ("", "/member", "/member/snap")]
        return [f"mkdir {folder}" for folder in folders]

    if fate != "intact":
        put_on(
            aws, cluster, edited(trashcan_set("half-copied-twice"), tmp_path, damage if fate == "damaged" else crowd)
        )
    cluster.back_up()

    if fate == "damaged":
        assert refusal(plan, aws, cluster).type == "NoBackup"
    else:
        assert revision_of(aws, cluster, tmp_path) == 166


def test_stopped_nodes_hold_a_restore_until_their_volumes_have_a_snapshot(aws):
    cluster = aws.cluster()
    cluster.let_etcd_live()
    cluster.back_up()
    aws.advance(minutes=12)
    cluster.scale_groups(0)
    aws.advance(minutes=10)
    for name in cluster.groups:
        aws.autoscaling.autoscaling_groups[name].desired_capacity = 1

    assert "may have newer data than any backup" in plan(aws, cluster)["held_because"]
    assert aws.command("backup", cluster.name).returncode == 0
    assert "held_because" not in plan(aws, cluster)
