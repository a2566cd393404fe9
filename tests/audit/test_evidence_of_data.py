"""A backup is evidence of its data, and what runs outranks what is configured."""

import re
from dataclasses import replace
from datetime import timedelta

import pytest

from harness import copies
from harness.aws import SCHEDULED_EVENT
from harness.copies import Backups, Data, emptied
from harness.images import emptied_image, put_on, replaced_image, sound_image
from harness.restore_helpers import ask, calls_of
from harness.stack import STORE, Stack, at_time, down

pytestmark = pytest.mark.slow

NAME = "k8s.mycompany.tld"
CONTROL = "backups/etcd/main/control"
COMMAND = f"{CONTROL}/2026-11-22T09:00:00Z-000000/_command.json"


def running(aws, nodes=1, **settings):
    """It is 09:00, and the daily check has passed."""
    stack = Stack(aws, **settings)
    cluster = stack.add_cluster(control_plane_nodes=nodes)
    cluster.write_spec(STORE)
    at_time(aws, "08:00")
    assert stack.run(hours=1) == [] and stack.text.startswith("OK")
    return stack, cluster


def of(kind, subjects):
    return [subject for subject in subjects if subject.startswith(kind)]


def empty(aws, cluster, image, members="ab"):
    put_on(aws, cluster, {f"main/{member}": image(member) for member in members})
    aws.boto("s3").put_object(**cluster.file_in(STORE, f"{CONTROL}/etcd-cluster-created"), Body="{}")


IMAGES = pytest.mark.parametrize(
    "image",
    [lambda member: emptied_image("abc", member), lambda member: replaced_image("main", "abc", member)],
    ids=["without kube-system", "another cluster"],
)


@IMAGES
def test_a_member_that_comes_back_with_the_old_data_ends_no_loss(aws, image):
    stack, cluster = running(aws, nodes=3)
    etcd = cluster.let_etcd_live()
    cluster.stop_node("main/c")
    aws.advance(minutes=3)
    empty(aws, cluster, image)
    etcd.cut_off.add("main/c")
    cluster.start_node("main/c")
    subjects = stack.run(hours=3)
    assert of("CRITICAL", subjects) and not of("RESOLVED", subjects) and stack.text.startswith("CRITICAL")


@IMAGES
def test_the_newest_data_from_before_a_loss_gets_the_long_lock(aws, image):
    stack, cluster = running(aws, nodes=3)
    etcd = cluster.let_etcd_live()
    etcd.cut_off.add("main/c")
    stack.run(minutes=135)
    lost_at = aws.now
    empty(aws, cluster, image)
    stack.run(minutes=30)
    at_time(aws, "07:20")
    stack.run(minutes=30)
    [lock] = calls_of(aws, "LockSnapshot")
    locked = aws.ec2.snapshots[lock.parameters["SnapshotId"]]
    assert lock.parameters["LockDuration"] == 90 and lost_at - timedelta(hours=1) < locked.live_until <= lost_at


class Chosen:
    """A stack with a cluster whose backups the test writes: one of kops every 15 minutes, and snapshots each hour."""

    def __init__(self, aws, directory):
        self.aws, self.stack = aws, Stack(aws)
        aws.dlm_misses_runs = True
        self.backups = Backups(aws, directory)
        self.cluster, self.revision, self.names = self.backups.cluster, 50_000, []
        self.cluster.write_spec(STORE)

    def run(self, minutes, growth=100, **fields):
        subjects = []
        for _ in range(minutes // 15):
            self.revision += growth
            data = replace(Data(self.revision, self.aws.now), **fields)
            self.names.append(self.backups.by_kops(data))
            subjects += self.stack.run(minutes=15)
        return subjects

    def file(self, path):
        return self.cluster.file_in(STORE, path)


@pytest.mark.parametrize("was_deployed", [True, False])
def test_leases_that_have_moved_are_no_clock(aws, tmp_path, was_deployed):
    chosen = Chosen(aws, tmp_path)
    moved_at = aws.now - timedelta(days=0 if was_deployed else 30)
    if not was_deployed:
        for _ in range(20):
            chosen.revision += 100
            chosen.backups.by_kops(Data(chosen.revision, moved_at))
            aws.advance(minutes=15)
    assert not of("CRITICAL", chosen.run(300 if was_deployed else 45, at=moved_at))
    assert "last change" not in ask(aws, chosen.cluster, "plan")["text"]
    pruned = aws.command("prune", NAME, "--dry-run", "--state", STORE)
    assert pruned.returncode == 0, pruned


def test_writes_after_the_last_lease_leave_the_data_stale(aws, tmp_path):
    chosen = Chosen(aws, tmp_path)
    chosen.run(15)
    stopped_at = aws.now
    subjects = chosen.run(15, at=stopped_at) + chosen.run(15, at=stopped_at) + chosen.run(270, 0, at=stopped_at)
    assert of("CRITICAL", subjects) == [f"CRITICAL: no good new backups for {NAME}"]


def command_waits(aws, directory, minutes):
    chosen = Chosen(aws, directory)
    aws.advance(hours=1)
    chosen.run(30)
    aws.boto("s3").put_object(**chosen.file(COMMAND), Body="{}")
    subjects = chosen.run(minutes)
    aws.boto("s3").delete_object(**chosen.file(COMMAND))
    return chosen, of("CRITICAL", subjects)


@pytest.mark.parametrize("way_out", ["accept", "restore"])
def test_a_command_that_was_applied_stays_open(aws, tmp_path, way_out):
    chosen, subjects = command_waits(aws, tmp_path, 45)
    assert subjects == [f"CRITICAL: state store unsafe for {NAME}"]
    last, chosen.revision = chosen.names[-1], 20_000
    subjects = chosen.run(120, growth=10_000, etcd="replaced-3")
    assert of("CRITICAL", subjects) == [f"CRITICAL: etcd was set back for {NAME}"] and not of("RESOLVED", subjects)
    assert "was set back" in chosen.stack.text and f"--backup {last}" in chosen.stack.text
    if way_out == "accept":
        shown = ask(aws, chosen.cluster, "accept")
        assert last in shown["text"] and aws.invoke("restore", shown["next_event"])["outcome"] == "accepted"
    else:
        aws.after_attaching[NAME] = lambda *_: aws.clock.after(60, lambda: chosen.cluster.back_up_by_kops(STORE))
        assert aws.plan_and_restore({"cluster": NAME, "backup": last})["stage"] == "done"
    assert not of("CRITICAL", chosen.run(45, etcd="replaced-3")) and "set back" not in chosen.stack.text
    assert not chosen.stack.text.startswith("CRITICAL")


def test_a_set_back_offers_no_backup_that_kops_has_deleted(aws, tmp_path):
    chosen, _ = command_waits(aws, tmp_path, 45)
    (*_, before, last), chosen.revision = chosen.names, 20_000
    assert of("CRITICAL", chosen.run(60, etcd="replaced-3"))
    for file in ("etcd.backup.gz", "_etcd_backup.meta"):
        aws.boto("s3").delete_object(**chosen.file(f"backups/etcd/main/{last}/{file}"))
    assert chosen.run(15, etcd="replaced-3") == []
    [at] = re.findall(r"--at (\S+)", chosen.stack.text)
    assert "--backup" not in chosen.stack.text and before in ask(aws, chosen.cluster, "plan", at=at)["text"]


def test_a_command_that_was_deleted_is_resolved(aws, tmp_path):
    chosen, _ = command_waits(aws, tmp_path, 45)
    assert of("RESOLVED", chosen.run(60)) == [f"RESOLVED: state store unsafe for {NAME}"]


def test_a_restore_with_etcd_manager_ctl_is_no_finding(aws, tmp_path):
    chosen, subjects = command_waits(aws, tmp_path, 15)
    chosen.revision = 20_000
    assert not subjects + of("CRITICAL", chosen.run(90, etcd="replaced-3"))
    assert ask(aws, chosen.cluster, "accept")["outcome"] == "unchanged"


def test_the_loss_of_the_record_accepts_no_emptied_etcd(aws):
    stack, cluster = running(aws)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    assert of("CRITICAL", stack.run(minutes=90))
    for _ in range(3):
        aws.advance(days=3)
        stack.run(minutes=15)
    aws.boto("dynamodb").delete_item(TableName="restores", Key={"cluster": {"S": f"{NAME}/accepted"}})
    for _ in range(2):
        ask(aws, cluster, "check")
        assert not of("RESOLVED", stack.run(minutes=45)) and stack.text.startswith("CRITICAL")
    assert aws.command("accept", NAME, "--yes").returncode == 0
    stack.run(minutes=30)
    assert not stack.text.startswith("CRITICAL")


@pytest.mark.parametrize("source", ["kops", "a"])
def test_the_alarm_corrupt_is_critical_whichever_member_it_names(aws, tmp_path, source):
    chosen = Chosen(aws, tmp_path)
    chosen.run(30)
    if source == "a":
        chosen.backups.snapshot("a", Data(chosen.revision + 1, aws.now, corrupt="c"))
        ask(aws, chosen.cluster, "check")
        assert aws.invoke("audit", {"alert": False})["worst"] == "critical"
    assert of("CRITICAL", chosen.run(90, 2, corrupt="c")) == [f"CRITICAL: etcd is corrupt for {NAME}"]
    assert of("RESOLVED", chosen.run(105))


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_node_in_standby_is_only_parked_if_it_is_stopped(aws, is_stopped):
    stack, cluster = running(aws)
    cluster.put_in_standby()
    assert stack.run(minutes=30) == []
    if is_stopped:
        aws.ec2.get_instance(*cluster.control_plane_nodes).stop()
    stack.working.clear()
    assert stack.run(minutes=90) == ([] if is_stopped else [f"CRITICAL: backups stopped for {NAME}"])


def test_a_lost_member_of_events_is_open_until_its_volume_is_attached(aws):
    stack, cluster = running(aws, nodes=3)
    node = cluster.attached()["events/c"]
    cluster.lose_volumes("events/c")
    assert stack.run(minutes=30) == [f"CRITICAL: one of three members of events lost for {NAME}"]
    cluster.update_by_kops()
    assert stack.run(minutes=60) == [] and "events/c" not in cluster.attached() and not stack.text.startswith("OK")
    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    assert stack.run(minutes=45) == [f"RESOLVED: member lost for {NAME}"]


@pytest.mark.parametrize("were_removed", [True, False])
def test_only_members_that_etcd_lists_count_for_the_quorum(aws, were_removed):
    stack, cluster = running(aws, nodes=3)
    stack.run(minutes=15)
    stack.working.clear()
    put_on(aws, cluster, {"main/a": sound_image("main", "a", "a")} if were_removed else {})
    cluster.delete_groups("bc")
    put_on(aws, cluster, {f"main/{member}": None for member in "bc" if were_removed})
    subjects = []
    for _ in range(3 if were_removed else 2):
        aws.advance(minutes=5)
        if were_removed:
            cluster.back_up_by_kops(STORE)
        aws.advance(minutes=1)
        aws.invoke("restore", SCHEDULED_EVENT)
        subjects += stack.run(minutes=15, only=("audit",))
    assert of("CRITICAL", subjects) == ([] if were_removed else [f"CRITICAL: etcd is down for {NAME}"])


def test_an_etcd_cluster_that_has_never_run_has_nothing_to_lose(aws):
    stack, cluster = running(aws)
    aws.advance(days=2)
    cluster.add_etcd_cluster("cilium", STORE)
    assert stack.run(minutes=150) == []
    cluster.lose_volumes("main/a")
    assert aws.restore({"cluster": NAME})["healthy"] and cluster.validate_by_kops(minutes=5)
    assert stack.run(minutes=90) == [] and stack.text.startswith("OK")


def test_a_cluster_that_is_parked_during_the_daily_run_gets_no_long_lock(aws):
    stack, cluster = running(aws)
    cluster.let_etcd_live()
    stack.run(minutes=15)
    cluster.scale_groups(0)
    stack.run(minutes=30)
    at_time(aws, "06:35")
    stack.run(minutes=15)
    aws.advance(minutes=5)
    cluster.scale_groups(1)
    assert stack.run(minutes=90) == []
    assert calls_of(aws, "LockSnapshot")[-1].parameters["LockDuration"] == 7


def test_a_command_that_brings_back_the_data_of_an_emptied_etcd_is_no_set_back(aws, tmp_path):
    chosen = Chosen(aws, tmp_path)
    aws.advance(hours=1)
    chosen.run(30)
    chosen.revision = 10_000
    empty = {"etcd": "replaced-3", "uid": emptied(aws.now).uid, "pods": 1, "config_maps": 0}
    assert of("CRITICAL", chosen.run(90, **empty))
    aws.boto("s3").put_object(**chosen.file(COMMAND), Body="{}")
    chosen.run(45, **empty)
    aws.boto("s3").delete_object(**chosen.file(COMMAND))
    chosen.revision = 2_000
    subjects = chosen.run(90)
    assert of("RESOLVED", subjects) == subjects != [] and chosen.stack.text.startswith("OK")


def test_an_alarm_that_only_a_cut_off_member_still_has_is_not_critical(aws, tmp_path):
    chosen = Chosen(aws, tmp_path)
    chosen.run(30)
    old = Data(chosen.revision + 1, aws.now, corrupt="c")
    assert of("CRITICAL", chosen.run(75, 2, corrupt="c")) and of("RESOLVED", chosen.run(90))
    for member, data in zip("abc", [*[Data(chosen.revision + 1, aws.now)] * 2, old], strict=True):
        chosen.backups.snapshot(member, data)
    ask(aws, chosen.cluster, "check")
    assert not of("CRITICAL", chosen.stack.run(minutes=30))


def test_a_snapshot_with_dead_leases_is_later_than_a_control_file(aws, tmp_path):
    chosen = Chosen(aws, tmp_path)
    chosen.run(30)
    moved_at = aws.now
    chosen.run(150, at=moved_at)
    aws.boto("s3").put_object(**chosen.file(f"{CONTROL}/etcd-cluster-created"), Body="{}")
    chosen.run(90, at=moved_at)
    aws.advance(hours=25)
    chosen.run(60, at=moved_at)
    for member in "abc":
        chosen.backups.snapshot(member, Data(chosen.revision + 50, moved_at))
    ask(aws, chosen.cluster, "check")
    assert not of("CRITICAL", chosen.run(45, at=moved_at))


def test_a_command_that_is_deleted_in_a_parked_cluster_is_not_ok_before_a_backup(aws):
    stack, cluster = running(aws)
    aws.boto("s3").put_object(**cluster.file_in(STORE, COMMAND), Body="{}")
    stack.run(minutes=45)
    cluster.scale_groups(0)
    stack.run(minutes=30)
    aws.boto("s3").delete_object(**cluster.file_in(STORE, COMMAND))
    assert stack.run(minutes=60) == [] and "whether it was applied" in stack.text
    cluster.scale_groups(1)
    assert of("RESOLVED", stack.run(minutes=90))


@pytest.mark.parametrize("has_leases", [True, False], ids=["dead Leases", "no Leases"])
def test_without_a_clock_a_member_that_was_cut_off_does_not_prevent_the_long_lock(aws, tmp_path, has_leases):
    chosen = Chosen(aws, tmp_path)
    own = {"at": aws.now, "has_leases": has_leases}
    chosen.run(90, **own)
    stale = Data(chosen.revision, **own)
    chosen.run(30, **own)
    good = [chosen.backups.snapshot(member, Data(chosen.revision + 1, **own)) for member in "ab"]
    chosen.backups.snapshot("c", stale)
    chosen.revision = 200
    empty = {"etcd": "replaced-3", "uid": emptied(aws.now).uid, "pods": 1, "config_maps": 0, "has_leases": False}
    assert of("CRITICAL", chosen.run(90, **empty))
    at_time(aws, "06:30")
    for member in "abc":
        chosen.backups.snapshot(member, stale if member == "c" else emptied(aws.now, has_leases=False))
    chosen.run(60, **empty)
    [lock] = calls_of(aws, "LockSnapshot")
    assert lock.parameters["LockDuration"] == 90 and lock.parameters["SnapshotId"] in good


def test_with_dead_leases_a_member_that_was_cut_off_ends_no_alarm(aws, tmp_path):
    chosen = Chosen(aws, tmp_path)
    moved_at = aws.now
    chosen.run(90, at=moved_at)
    stale = Data(chosen.revision, moved_at)
    chosen.run(90, at=moved_at)
    chosen.revision += 5
    assert f"CRITICAL: etcd is corrupt for {NAME}" in chosen.run(90, 0, at=moved_at, corrupt="ab")
    aws.advance(minutes=2)
    faulty = Data(chosen.revision, moved_at, corrupt="ab")
    *_, of_c = [chosen.backups.snapshot(member, stale if member == "c" else faulty) for member in "abc"]
    ask(aws, chosen.cluster, "check")
    assert not of("RESOLVED", chosen.stack.run(minutes=30)) and "CORRUPT" in chosen.stack.text
    assert of_c not in ask(aws, chosen.cluster, "plan")["text"]


def test_a_missing_file_of_an_etcd_that_has_run_is_still_missed_when_it_is_parked(aws):
    stack, cluster = running(aws)
    aws.advance(hours=2)
    stack.run(minutes=15)
    stack.working.clear()
    # As in a new `backupStore`.
    s3, folder = aws.boto("s3"), cluster.file_in(STORE, "backups/etcd/events/")
    for file in s3.list_objects_v2(Bucket=folder["Bucket"], Prefix=folder["Key"])["Contents"]:
        if not file["Key"].endswith("etcd-cluster-spec"):
            s3.delete_object(Bucket=folder["Bucket"], Key=file["Key"])
    assert of("CRITICAL", stack.run(minutes=30)) and "etcd-cluster-created of events" in stack.text
    cluster.scale_groups(0)
    assert not of("RESOLVED", stack.run(minutes=60)) and "etcd-cluster-created of events" in stack.text


@pytest.mark.parametrize("are_attached", [True, False])
def test_members_that_etcd_has_removed_are_no_quorum(aws, are_attached):
    stack, cluster = running(aws, nodes=3)
    put_on(aws, cluster, {"main/a": sound_image("main", "a", "a"), "main/b": None, "main/c": None})
    stack.working.clear()
    if not are_attached:
        cluster.delete_groups("bc")
    aws.advance(minutes=5)
    cluster.back_up_by_kops(STORE)
    ask(aws, cluster, "check")
    cluster.lose_volumes("main/a")
    assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    assert "Restore the cluster" in stack.text
    planned = ask(aws, cluster, "plan")
    assert planned["cluster_state"] == "no_quorum" and "audit first" not in planned["text"]
    assert ask(aws, cluster, "status", restore_id=planned["restore_id"])["cluster_state"] == "no_quorum"


def test_stopped_nodes_that_cannot_be_read_do_not_count_as_running(aws):
    stack, cluster = running(aws)
    cluster.put_in_standby()
    aws.ec2.get_instance(*cluster.control_plane_nodes).stop()
    stack.working.clear()
    assert stack.run(minutes=30) == []
    down(aws, "ec2", "DescribeInstances")
    assert not [subject for subject in stack.run(minutes=90) if "backups stopped" in subject]


def test_the_volumes_of_an_etcd_cluster_that_has_never_run_need_no_restore(aws):
    stack, cluster = running(aws, nodes=3)
    aws.advance(days=2)
    cluster.add_etcd_cluster("cilium", STORE)
    assert stack.run(minutes=30) == []
    cluster.lose_volumes("cilium/a", "cilium/b")
    assert stack.run(minutes=30) == [f"WARNING: new etcd cluster lacks volumes for {NAME}"]
    cluster.lose_volumes("main/c")
    assert stack.run(minutes=30) == [f"CRITICAL: one of three members lost for {NAME}"]
    assert "Restore the cluster" not in stack.text


@pytest.mark.parametrize("fault", ["failed", "name of main"])
def test_kops_is_only_advised_for_a_new_etcd_cluster_if_it_does_no_harm(aws, fault):
    stack, cluster = running(aws)
    cluster.add_etcd_cluster("cilium", STORE)
    aws.advance(minutes=2)
    if fault == "failed":
        aws.ec2.volumes[cluster.volumes["cilium/a"]].state = "error"
    else:
        aws.boto("ec2").delete_tags(Resources=[cluster.volumes["main/a"]], Tags=[{"Key": "Name"}])
        cluster.lose_volumes("cilium/a")
    assert of("WARNING", stack.run(minutes=30)) and "has never run" in stack.text
    assert ("let kops" in stack.text) == ("aws ec2 delete-tags" in stack.text) == (fault == "failed")


def test_a_member_that_is_being_replaced_may_have_joined_again(aws, tmp_path, monkeypatch):
    chosen, ids = Chosen(aws, tmp_path), dict(copies._member_ids("main-3"))
    monkeypatch.setattr(copies, "_member_ids", lambda _: ids)
    cluster = chosen.cluster
    chosen.run(15)
    node = cluster.attached()["main/c"]
    cluster.lose_volumes("main/c")
    cluster.update_by_kops()
    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    # etcd still lists the old member, and then neither.
    for _ in range(2):
        aws.advance(minutes=8)
        chosen.run(15)
        ask(aws, cluster, "check")
        ids.pop("c", None)
    cluster.lose_volumes("main/a")
    text = aws.invoke("audit", {"alert": False})["text"]
    assert "If kubectl gets no answer, restore" in text and "Restore the cluster" not in text
