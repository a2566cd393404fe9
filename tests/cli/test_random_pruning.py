"""Runs `prune --yes` at random times among losses, emptied clusters, restores, rolling updates and new schedules.

SCENARIOS=50 .venv/bin/python -m pytest -n 2 tests/cli/test_random_pruning.py
"""

import json
import os
import random
import re
from datetime import timedelta

import pytest

from harness.images import put_on, replaced_image
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import plan, resources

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
