"""Runs `prune --yes` at random times among losses, emptied clusters, restores, rolling updates and new schedules.

A second test runs it and the daily clean-up among rebuilds with new keys, and calls that fail.

SCENARIOS=50 .venv/bin/python -m pytest -n 2 tests/cli/test_random_pruning.py
"""

import json
import os
import random
import re
from bisect import bisect
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import put_on, replaced_image
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import calls_of, plan, resources
from harness.stack import STORE, Stack, snapshots_of_dlm

pytestmark = pytest.mark.slow

SCENARIOS = int(os.environ.get("SCENARIOS", "6"))
ACTIONS = 10


class Life:
    """A cluster with random schedules. No lock protects any snapshot."""

    def __init__(self, aws, seed):
        self.aws, self.random = aws, random.Random(seed)
        self.names = self.random.choice(["a", "a", "abc"])
        self.cluster = aws.cluster(control_plane_nodes=len(self.names), etcd_clusters=("main",))
        aws.settings |= {"HOURLY_RETAIN_COUNT": "0", "RETAIN_COUNT": "4"}
        aws.invoke("converge", {})
        [self.policy] = aws.policies.values()
        self.change_schedules()
        aws.advance(days=2)
        # The snapshots of the last run before a loss. One of them must stay until a restore has undone the loss.
        self.last_good = set()
        self.is_empty = self.was_empty = False
        self.deleted = 0

    def is_whole(self):
        return len(self.cluster.members) == len(self.names)

    def note_loss(self):
        if not self.is_empty and (volumes := self.cluster.volumes.values()):
            snapshots = self.aws.ec2.snapshots.values()
            newest = {one.volume_id: one.id for one in snapshots if one.volume_id in volumes}
            self.last_good = {*newest.values()}

    def change_schedules(self):
        """Only in the policy, so the settings say something else. A second schedule comes and goes."""
        daily = self.policy.details["Schedules"][0] | {"RetainRule": {"Count": self.random.choice([2, 4, 16, 30])}}
        hours, count = self.random.choice([(8, 3), (12, 10), (24, 365)])
        second = daily | {"Name": f"Every {hours} hours", "RetainRule": {"Count": count}}
        second["CreateRule"] = {"Interval": hours, "IntervalUnit": "HOURS", "Times": ["03:00"]}
        details = self.policy.details | {"Schedules": self.random.choice([[daily], [daily, second], [daily, second]])}
        self.aws.advance(seconds=1)  # after two changes at the same instant, the emulated DLM runs twice
        self.aws.boto("dlm").update_lifecycle_policy(PolicyId=self.policy.id, PolicyDetails=details)

    def kept_by_schedules(self, in_use):
        """The snapshots that DLM has to delete itself, or that it would keep if their volume were still in use."""
        for schedule in self.policy.details["Schedules"]:
            retention = timedelta(hours=schedule["CreateRule"]["Interval"] * schedule["RetainRule"]["Count"])
            for one in self.aws.ec2.snapshots.values():
                is_kept = one.volume_id in in_use or self.aws.now - one.start_time <= retention
                if is_kept and self.aws.ec2.tags[one.id].get("aws:dlm:lifecycle-schedule-name") == schedule["Name"]:
                    yield one.id

    def wait(self):
        self.aws.advance(days=self.random.choice([1, 2, 9]))

    def roll(self):
        self.aws.boto("ec2").terminate_instances(InstanceIds=self.cluster.control_plane_nodes)
        self.aws.advance(minutes=10)

    def lose_member(self):
        if self.is_whole() and len(self.names) > 1:
            self.cluster.lose_volumes(self.random.choice(self.cluster.members))
            self.cluster.update_by_kops()
            self.aws.advance(minutes=10)

    def lose_cluster(self):
        self.note_loss()
        self.cluster.lose_volumes()

    def empty_etcd(self):
        """Only once, because the new Kubernetes cluster always has the same UID. kops replaces lost volumes first."""
        if not self.was_empty:
            if self.random.random() < 0.7:
                self.lose_cluster()
            self.note_loss()
            self.cluster.update_by_kops()
            images = {f"main/{name}": replaced_image("main", self.names, name) for name in self.names}
            put_on(self.aws, self.cluster, images)
            self.is_empty = self.was_empty = True
            self.wait()

    def restore(self):
        if backup := self.chosen():
            assert self.aws.plan_and_restore({"cluster": self.cluster.name, "backup": backup})["stage"] == "done"
            self.is_empty = "replaced" in self.aws.ec2.snapshots[backup].image
            if not self.is_empty:
                self.aws.advance(days=1)
                self.last_good = set()

    def chosen(self):
        """The backup that a plan chooses, or that it offers instead of a doubtful one."""
        try:
            return plan(self.aws, self.cluster)["backup"]["id"]
        except FunctionError as error:
            offered = re.search(r"--backup (snap-\w+)", error.message)
            return offered and offered[1]

    def prune(self):
        aws, chosen, before = self.aws, self.chosen(), resources(self.aws)
        in_use = {id for id, volume in aws.ec2.volumes.items() if volume.attachment}
        needed = {*in_use, *self.kept_by_schedules(in_use)}
        age = self.random.choice([[], ["--older-than=0s"], ["--older-than=0s"], ["--older-than=3d"]])
        done = aws.command("prune", self.cluster.name, "--yes", *age, "-o", "json")
        answer = json.loads(done.stdout)
        print(age, answer.get("text") or answer["errorMessage"])
        gone = before.keys() - resources(aws).keys()
        assert gone == {*answer.get("deleted", [])} and done.returncode == ("errorType" in answer), done
        assert not gone & {chosen, *needed} and self.chosen() == chosen
        assert not gone & self.last_good or self.last_good & aws.ec2.snapshots.keys()
        assert self.is_whole() or not gone
        self.deleted += len(gone)


@pytest.mark.parametrize("seed", range(SCENARIOS))
def test_prune_never_deletes_a_backup_that_is_needed(aws, seed):
    life = Life(aws, seed)
    actions = [life.wait, life.wait, life.roll, life.lose_member, life.lose_cluster, life.empty_etcd]
    for action in life.random.choices([*actions, life.change_schedules, life.restore, life.restore], k=ACTIONS):
        print(aws.now, action.__name__)
        action()
        if life.random.random() < 0.6:
            life.prune()
    # A prune that always refuses would pass so far.
    life.restore()
    aws.advance(days=15)
    life.prune()
    assert life.deleted


class Rebuilds:
    """A cluster that kops deletes and creates again with new keys. Only the daily run is invoked."""

    def __init__(self, aws, seed):
        self.aws, self.random = aws, random.Random(seed)
        hourly = self.random.choice(["0", "0", "2"])
        self.stack = Stack(aws, RETAIN_COUNT="3", HOURLY_RETAIN_COUNT=hourly, SNAPSHOT_LOCK="none")
        self.cluster = self.stack.add_cluster(etcd_clusters=("main",), has_second_disk=self.random.random() < 0.5)
        # When kops made each set of keys.
        self.made_at = [aws.now]
        aws.advance(days=2)
        aws.invoke("restore", SCHEDULED_EVENT)
        self.backup = self.cluster.back_up()["main/a"]

    def wait(self):
        self.aws.advance(days=self.random.choice([1, 2, 5]))

    def roll(self):
        self.aws.boto("ec2").terminate_instances(InstanceIds=self.cluster.control_plane_nodes)
        self.wait()

    def rebuild(self):
        """Sometimes the first attempt is discarded."""
        for _ in range(self.random.choice([1, 2])):
            self.stack.delete(self.cluster)
            self.aws.cannot_boot.clear()
            self.made_at.append(self.aws.now)
            self.stack.create(self.cluster)
            self.aws.advance(hours=self.random.choice([1, 24]))
        assert self.aws.plan_and_restore({"cluster": self.cluster.name, "backup": self.backup})["stage"] == "done"
        self.wait()

    def fail_to_boot(self):
        """The new node gets no keys, and the cluster is rebuilt days later."""
        self.aws.cannot_boot.add(self.cluster.name)
        self.roll()
        self.rebuild()

    def sync_keys(self):
        self.aws.boto("s3").put_object(**self.cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml"), Body="1")

    def rotate_keys(self):
        """The running node keeps the old keys, however long it runs."""
        key = self.cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml")
        self.aws.boto("s3").put_object(**key, Body=str(self.aws.now))
        self.expect_old_keys_to_stay()

    def remove_encryption_config(self):
        self.cluster.write_spec(STORE, more={"encryptionConfig": True})
        self.wait()
        self.delete([None], by_prune=0)
        self.cluster.write_spec(STORE)
        self.aws.boto("s3").delete_object(**self.cluster.file_in(STORE, "secrets/encryptionconfig"))
        self.expect_old_keys_to_stay()

    def expect_old_keys_to_stay(self):
        aws = self.aws
        devices = aws.ec2.get_instance(self.cluster.control_plane_nodes[0]).block_device_mapping.values()
        disks = {device.volume_id for device in devices} - {*self.cluster.volumes.values()}
        aws.advance(minutes=15)
        self.delete([None], by_prune=0)
        aws.advance(days=4)
        self.roll()
        aws.advance(days=4)
        self.delete([None], by_prune=0)
        assert disks <= {one.volume_id for one in aws.ec2.snapshots.values()}

    def lock_a_backup(self):
        if of_dlm := snapshots_of_dlm(self.aws):
            chosen = self.random.choice(of_dlm).id
            self.aws.boto("ec2").lock_snapshot(SnapshotId=chosen, LockMode="governance", LockDuration=90)

    def keys(self):
        """The keys that root snapshots have, and those that snapshots of etcd need."""
        snapshots = self.aws.ec2.snapshots.values()
        of_etcd = [one for one in snapshots if "k8s.io/etcd/main" in self.aws.ec2.tags[one.id]]
        needed = {bisect(self.made_at, one.start_time) - 1 for one in of_etcd}
        return {getattr(one, "keys", None) for one in snapshots}, needed

    def delete(self, faults, by_prune=0.3):
        """The daily run, or `prune`, while one of these calls fails."""
        aws, (had, _) = self.aws, self.keys()
        fault = (call := self.random.choice(faults)) and aws.fail(*call, nth=self.random.choice([1, 1, 3]), count=10**6)
        if self.random.random() >= by_prune:
            aws.invoke("restore", SCHEDULED_EVENT)
        else:
            aws.command("prune", self.cluster.name, "--yes", "--state", STORE, "--older-than=0s")
        if fault:
            fault.count = 0
        has, needed = self.keys()
        assert not needed & had - has, call


FAULTS = [("s3", "ListObjectsV2"), ("s3", "GetObject"), ("ec2", "DeleteSnapshot"), ("ec2", "DescribeLockedSnapshots")]


@pytest.mark.parametrize("seed", range(int(os.environ.get("SCENARIOS", "2"))))
def test_the_last_keys_of_a_backup_are_never_deleted(aws, seed):
    life = Rebuilds(aws, seed)
    actions = [life.wait, life.roll, life.rebuild, life.fail_to_boot, life.sync_keys, life.lock_a_backup]
    actions += [life.rotate_keys, life.remove_encryption_config]
    for action in [life.rebuild, *life.random.choices(actions, k=6), life.roll]:
        print(aws.now, action.__name__)
        action()
        life.delete([None, None, None, *FAULTS, ("ebs", "ListSnapshotBlocks"), ("dynamodb", "GetItem")])
    # The clean-up leaves the snapshots from before the last new keys, and one of the first node after them.
    life.roll()
    life.roll()
    aws.advance(days=5)
    life.delete([None])
    assert calls_of(aws, "DeleteSnapshot")
