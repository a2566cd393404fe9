"""Scheduled work has a time limit, counts when it has finished, and costs little when there is none."""

import json
import os
from datetime import timedelta
from itertools import pairwise

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.capacity import counted_units
from harness.emulated_aws.ec2 import tag_list
from harness.images import put_on, replaced_image, sound_image
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import begin, calls_of, status_of
from harness.stack import STORE, Stack, at_time, down

pytestmark = pytest.mark.slow

NAME = "k8s.mycompany.tld"
EMPTIED = {"main/a": replaced_image("main", "a", "a")}


class SturdyStack(Stack):
    """Its schedules go on after an invocation has died."""

    def _invoke(self, function, event):
        try:
            super()._invoke(function, event)
        except FunctionError:
            assert function == "restore"

    def until(self, minutes, condition=lambda subjects: False):
        """Goes by the clock, because an invocation that hangs takes time."""
        end, subjects = self.aws.now + timedelta(minutes=minutes), []
        while self.aws.now < end and not condition(subjects):
            subjects += self.run(minutes=15)
        return subjects


def running(aws, *others, **settings):
    """It is 09:00, and the daily check has passed."""
    stack = SturdyStack(aws, **settings)
    clusters = [stack.add_cluster(name) for name in (NAME, *others)]
    for cluster in clusters:
        cluster.write_spec(STORE)
    at_time(aws, "08:00")
    assert stack.run(hours=1) == [] and stack.text.startswith("OK")
    return stack, clusters[0]


def critical(subjects):
    return [subject for subject in subjects if subject.startswith("CRITICAL")]


def is_of_backup(aws, call, name=NAME):
    if call.service == "ebs":
        return aws.ec2.tags[call.parameters["SnapshotId"]]["KubernetesCluster"] == name
    key = call.parameters.get("Key", "") if call.operation == "GetObject" else ""
    return key.startswith(f"{name}/backups/etcd/main/2")


def break_backups(aws, services, hangs=True):
    def fail(call):
        if call.service in services and is_of_backup(aws, call):
            aws.fail(call.service, call.operation, code="InternalServerError").hangs = hangs

    aws.before_each_call.append(fail)
    return fail


def change_record(aws, end, change):
    table, key = aws.boto("dynamodb"), {"cluster": {"S": f"{NAME}/{end}"}}
    item = table.get_item(TableName="restores", Key=key, ConsistentRead=True)["Item"]
    result = change(item)
    table.put_item(TableName="restores", Item=item)
    return result


def latest(aws, end):
    return change_record(aws, end, lambda item: json.loads(item["record"]["S"])["entries"][-1])


@pytest.mark.parametrize("hangs", [True, False])
def test_kops_shows_a_loss_while_ebs_is_down(aws, hangs):
    stack, cluster = running(aws)
    break_backups(aws, ["ebs"], hangs)
    assert stack.until(60) == []
    put_on(aws, cluster, EMPTIED)
    assert critical(stack.until(90, critical)) == [f"CRITICAL: data may be lost for {NAME}"]
    assert "may have lost its data" in stack.text


@pytest.mark.parametrize("hangs", [True, False])
def test_backups_that_no_source_gives_are_critical_and_hold_up_no_other_cluster(aws, hangs):
    stack, _ = running(aws, "other.mycompany.tld")
    at_time(aws, "04:45")
    stack.run(minutes=15)
    aws.calls.clear()
    began, fault = aws.now, break_backups(aws, ["ebs", "s3"], hangs)
    assert critical(stack.until(180, critical)) == [f"CRITICAL: checks have stopped for {NAME}"]
    assert aws.now - began <= timedelta(hours=3)
    stack.until(30)
    reads = [call.at for call in aws.calls if is_of_backup(aws, call, "other.mycompany.tld")]
    assert max(later - earlier for earlier, later in pairwise([began, *reads, aws.now])) < timedelta(minutes=90)
    [lock] = calls_of(aws, "LockSnapshot")
    assert aws.ec2.tags[lock.parameters["SnapshotId"]]["KubernetesCluster"] == "other.mycompany.tld"
    aws.before_each_call.remove(fault)
    assert f"RESOLVED: checks have stopped for {NAME}" in stack.until(105)
    assert len(calls_of(aws, "LockSnapshot")) == 2


def test_a_short_outage_of_both_sources_is_silent(aws):
    stack, _ = running(aws)
    stack.run(minutes=45)
    fault = break_backups(aws, ["ebs", "s3"])
    subjects = stack.until(60)
    aws.before_each_call.remove(fault)
    assert subjects + stack.until(150) == []


@pytest.mark.parametrize("time", ["06:50", "07:40"])
def test_a_check_that_is_killed_once_is_repeated_in_silence(aws, time):
    stack, _ = running(aws)
    at_time(aws, time)
    aws.calls.clear()

    def kill(call):
        if call.service == "ebs":
            aws.before_each_call.remove(kill)
            aws.functions[call.access_key_id].kill()

    aws.before_each_call.append(kill)
    assert stack.until(120) == [] and kill not in aws.before_each_call
    assert latest(aws, "check")["began_at"] > f"{aws.now:%F}T{time}" and len(calls_of(aws, "LockSnapshot")) == 1


def test_a_backup_that_always_crashes_is_tried_less_and_less_often(aws):
    stack, _ = running(aws, "other.mycompany.tld")
    crashes = []

    def crash(call):
        if is_of_backup(aws, call):
            crashes.append(aws.now)
            aws.functions[call.access_key_id].kill()

    aws.before_each_call.append(crash)
    assert critical(stack.until(330)) == [f"CRITICAL: checks have stopped for {NAME}"]
    pauses = [round((later - earlier) / timedelta(minutes=1)) for earlier, later in pairwise(crashes)]
    assert pauses == sorted(pauses) and pauses[0] < pauses[-1] <= 60


def test_the_pause_between_paid_reads_stops_no_free_read(aws):
    stack, cluster = running(aws)
    aws.advance(minutes=5)
    aws.invoke("restore", {"action": "backup", "cluster": NAME})
    aws.advance(minutes=1)
    aws.invoke("restore", {"action": "check", "cluster": NAME})

    def enlarge(item):
        for value in (value for id, value in item.items() if id != "cluster"):
            verification = json.loads(value["S"])
            next(one for one in verification.values() if isinstance(one, dict))["size_bytes"] = 3 << 29
            value["S"] = json.dumps(verification)

    change_record(aws, "backups", enlarge)
    put_on(aws, cluster, EMPTIED)
    assert critical(stack.until(90, critical)) == [f"CRITICAL: data may be lost for {NAME}"]


def test_the_first_snapshot_shows_that_the_state_store_is_of_another_cluster(aws):
    aws.dlm_delay_seconds = (2040, 2040)
    at_time(aws, "07:40")
    stack = SturdyStack(aws)
    cluster = stack.add_cluster()
    cluster.write_spec(STORE)
    stack.working.clear()
    subjects = []
    while aws.now.strftime("%H:%M") < "10:30" and not critical(subjects):
        put_on(aws, cluster, EMPTIED)
        cluster.back_up_by_kops(STORE)
        put_on(aws, cluster, {"main/a": sound_image("main", "a", "a")})
        subjects += stack.run(minutes=15)
    assert critical(subjects) == [f"CRITICAL: not restorable for {NAME}"]


def test_a_cluster_is_only_excluded_by_all_its_volumes(aws):
    stack, cluster = running(aws)
    aws.boto("ec2").create_tags(Resources=[cluster.volumes["main/a"]], Tags=tag_list({"etcd-backup": "off"}))
    stack.run(minutes=15)
    put_on(aws, cluster, EMPTIED)
    assert critical(stack.until(90, critical)) == [f"CRITICAL: data may be lost for {NAME}"]


def test_a_loss_of_the_untagged_volumes_excludes_no_cluster(aws):
    stack, cluster = running(aws)
    aws.boto("ec2").create_tags(Resources=[cluster.volumes["events/a"]], Tags=tag_list({"etcd-backup": "off"}))
    cluster.lose_volumes("main/a")
    assert critical(stack.run(minutes=30)) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    stack.delete(cluster)
    stack.run(minutes=30)
    assert stack.text.startswith("CRITICAL") and not latest(aws, "daily")["is_off"]


def test_the_check_of_a_person_ends_the_pauses(aws):
    stack, _ = running(aws)
    at_time(aws, "06:16")
    fault = break_backups(aws, ["ebs"], hangs=False)
    subjects = stack.until(145)
    aws.before_each_call.remove(fault)
    aws.invoke("restore", {"action": "check", "cluster": NAME})
    assert critical(subjects) == [] and stack.until(75) == [] and stack.text.startswith("OK")


def test_a_deletion_ends_the_work_for_the_daily_lock(aws):
    stack, cluster = running(aws)
    at_time(aws, "06:50")
    failure = down(aws, "ec2", "LockSnapshot", "RequestLimitExceeded", 503)
    stack.run(minutes=15)
    failure.count = 0
    stack.delete(cluster)
    assert {*stack.run(hours=3)} == {f"CRITICAL: cluster was deleted for {NAME}"}


def test_an_event_about_a_cluster_without_records_expires_nothing(aws):
    Stack(aws)
    with pytest.raises(FunctionError):
        aws.invoke("restore", {"action": "cancel", "cluster": NAME})
    for _ in range(2):
        aws.invoke("restore", SCHEDULED_EVENT)
    assert not calls_of(aws, "DeleteItem")


def test_a_stopped_drill_comes_before_new_ones(aws):
    stack, order = Stack(aws, DRILL_INTERVAL_DAYS="7"), []
    for name in "ab":
        stack.add_cluster(f"{name}.mycompany.tld").back_up_by_kops(STORE)

    def observe(call):
        if call.operation == "PutItem" and (key := call.parameters["Item"]["cluster"]["S"]).endswith("/drill"):
            order.append(key[0])
            if len(order) == 2:
                aws.functions[call.access_key_id].kill()

    aws.before_each_call.append(observe)
    with pytest.raises(FunctionError):
        aws.invoke("restore", SCHEDULED_EVENT)
    aws.advance(minutes=1)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert order == sorted(order) and order[-1] == "b"


def disturb_the_daily_run(aws, disturb):
    """Returns the calls of the daily run. `disturb` gets each of them, and says whether it has done something."""
    aws.reset()
    stack, _ = running(aws, DRILL_INTERVAL_DAYS="7")
    at_time(aws, "06:40")
    stack.run(minutes=15)
    aws.calls.clear()
    calls, began = [], aws.now

    def observe(call):
        if aws.functions[call.access_key_id].name == "restore" and aws.now < began + timedelta(minutes=16):
            calls.append(call)
            if disturb(call, len(calls)):
                aws.before_each_call.remove(observe)

    def is_done(_):
        check = latest(aws, "check")
        return calls_of(aws, "LockSnapshot") and check["began_at"] > f"{began:%FT%T}" and "Ok" in check["outcome"]

    aws.before_each_call.append(observe)
    subjects = stack.until(180, is_done)
    assert is_done(subjects), calls[-1]
    assert critical(subjects + stack.until(45)) == [] and stack.text.startswith("OK"), calls[-1]
    return calls


def some(items, count):
    """`ALL_CALLS=1` takes all."""
    return items if os.environ.get("ALL_CALLS") else items[len(items) // count // 2 :: len(items) // count + 1]


def test_the_daily_run_is_killed_at_each_call(aws):
    calls = disturb_the_daily_run(aws, lambda *_: False)
    # The blocks of one snapshot are alike.
    numbers = [n for n, (a, b) in enumerate(pairwise([None, *calls]), 1) if b.service != "ebs" or a.name != b.name]
    for number in some(numbers, 2):

        def kill(call, seen, number=number):
            return seen == number and (aws.functions[call.access_key_id].kill() or True)

        assert len(disturb_the_daily_run(aws, kill)) == number


def test_each_kind_of_call_of_the_daily_run_hangs(aws):
    for name in some(sorted({call.name for call in disturb_the_daily_run(aws, lambda *_: False)}), 2):

        def hang(call, _, name=name):
            if call.name == name:
                # All attempts of the SDK get no answer.
                fault = aws.fail(call.service, call.operation, count=10**6)
                fault.hangs = True
                aws.clock.after(14 * 60, lambda: setattr(fault, "count", 0))
            return call.name == name

        assert disturb_the_daily_run(aws, hang)[-1].name == name


def test_a_record_without_jobs_repeats_nothing(aws):
    stack, _ = running(aws, DRILL_INTERVAL_DAYS="7")

    def as_flags(item):
        record = json.loads(item["record"]["S"])
        run = record["entries"][0]
        run |= {"next_read_at": run.pop("jobs")["read"]["wanted_at"], "lock_again_at": None, "has_no_backup": False}
        run |= {"awaits_clean_up": False, "awaits_drill": False, "lock_failure": None, "clean_up_failure": None}
        item["record"]["S"] = json.dumps(record)

    change_record(aws, "daily", as_flags)
    check = latest(aws, "check")
    aws.calls.clear()
    assert stack.run(hours=2) == [] and stack.text.startswith("OK") and latest(aws, "check") == check
    assert not calls_of(aws, "StartSnapshot") and not calls_of(aws, "LockSnapshot")
    assert 1 <= sum(call.parameters["Key"].endswith(".gz") for call in calls_of(aws, "GetObject")) <= 3


def test_every_minute_of_a_morning(aws):
    """A minute without work makes one scan, writes nothing, and reads no backup."""
    stack, _ = running(aws, "other.mycompany.tld", DRILL_INTERVAL_DAYS="1")
    at_time(aws, "06:30")
    stack.run(minutes=15)
    aws.calls.clear()
    idle = 0
    for _ in range(90):
        aws.advance(seconds=60 - aws.now.second)
        before = len(aws.calls)
        with counted_units(aws) as units:
            aws.invoke("restore", SCHEDULED_EVENT)
        operations = sorted(call.operation for call in aws.calls[before:])
        idle += operations == ["DescribeAutoScalingGroups", "DescribeVolumes", "Scan"] and units.read <= 6
        if aws.now.minute % 15 == 14:
            assert stack.run(minutes=15, only=("audit",)) == []
    assert idle >= 75 and stack.text.startswith("OK")
    assert [f"{call.at:%H}" for call in calls_of(aws, "LockSnapshot")] == ["07", "07"]
    assert latest(aws, "drill")["stage"] == "done" and latest(aws, "drill")["started_at"] > f"{aws.now:%F}T07"


def test_a_stopped_restore_is_resumed_within_a_minute(aws):
    _, cluster = running(aws)
    begin(aws, cluster).kill()
    aws.advance(minutes=1)
    aws.invoke("restore", SCHEDULED_EVENT)
    assert status_of(aws, cluster)["stage"] == "done"
