"""Mixes losses, rebuilds, deletions, restores and `accept`, two at a time. The test knows which data people last chose.

The audit is never "OK", and the README's event never restores, while the cluster has other data in its newest backup.
A cluster that has the chosen data is "OK" within a day. The first command of an alert or a refusal isn't refused.

The second test has a living etcd of three members, and judges by what its members serve.
"""

import json
import os
import random
import re
import shlex
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import database_in, emptied_image, put_on, replaced_image, sound_image, uid_on, with_other_uid
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import ask, calls_of
from harness.stack import STORE, Stack, at_time

pytestmark = pytest.mark.slow

NAME = "k8s.mycompany.tld"


class Scenario:
    def __init__(self, aws, seed, directory):
        self.aws, self.random, self.directory = aws, random.Random(seed), directory
        self.stack = Stack(
            aws, RETAIN_COUNT="3", HOURLY_RETAIN_COUNT="0", SNAPSHOT_LOCK=self.random.choice(["none", "governance"])
        )
        self.cluster = self.stack.add_cluster(NAME)
        self.numbers = iter(range(1, 1000))
        # The image of each Kubernetes cluster, and the one in each backup that the test has taken.
        self.images, self.backups = {}, {}
        self.is_deleted = False
        # The stack knows nothing of a restore with --file or --local until somebody accepts it.
        self.chosen = self.uid()
        self.back_up()
        self.check()

    def image(self):
        return self.aws.ec2.volumes[self.cluster.volumes["main/a"]].image

    def uid(self):
        return uid_on(self.image())

    def back_up(self):
        self.aws.advance(minutes=2)
        if not self.is_deleted:
            self.images[self.uid()] = self.image()
            self.backups[self.cluster.back_up()["main/a"]] = self.uid()
            self.backups[self.cluster.back_up_by_kops(STORE)] = self.uid()
        self.aws.advance(minutes=2)

    def check(self):
        with suppress(FunctionError):
            ask(self.aws, self.cluster, "check")

    def some_backup(self):
        with suppress(FunctionError):
            listed = [one["id"] for one in ask(self.aws, self.cluster, "list")["backups"] if one["id"] in self.backups]
            return self.random.choice(listed) if listed else None

    def command(self, *arguments):
        done = self.aws.command(*arguments, "-o", "json", environment={"KOPS_STATE_STORE": STORE})
        return json.loads(done.stdout)

    def restore(self, *options):
        """Names its plan, because `--yes` alone doesn't restore twice a day."""
        plan = self.command("restore", NAME, *options, "--dry-run")
        local = ["--local"] if {"--local", "--file"} & {*options} else []
        assert self.command("restore", NAME, "--id", plan["restore_id"], *local, "--yes")["stage"] == "done"

    def try_first_command(self, text):
        """A second command may depend on what the first one shows, as after `kubectl get namespace kube-system`."""
        first = re.search(r"^(etcd-backup (?!explain)|kubectl |aws ).*", text, re.MULTILINE)
        if first and first[0].startswith("etcd-backup"):
            line = shlex.split(first[0])[1:]
            if line[0] in ("restore", "accept", "prune", "converge") and "--dry-run" not in line:
                line.append("--dry-run")
            run = self.aws.command(*line, "-o", "json")
            assert "errorType" not in json.loads(run.stdout), f"{text}\n\n{run}"

    def try_advice(self):
        """Tries what the stack would send now, and what a refused plan offers."""
        self.aws.invoke("restore", SCHEDULED_EVENT)
        try:
            ask(self.aws, self.cluster, "plan")
        except FunctionError as error:
            self.try_first_command(error.message)
        self.aws.messages.clear()
        self.aws.invoke("audit", SCHEDULED_EVENT)
        for message in self.aws.messages:
            self.try_first_command(message["message"])

    # What happens

    def empty_etcd(self):
        """Either somebody deletes all keys, or etcd-manager starts a new etcd."""
        image = self.random.choice([self.image(), replaced_image("main", "a", "a")])
        change = partial(put_on, self.aws, self.cluster) if image == self.image() else self.cluster.replace_etcd
        change({"main/a": with_other_uid(image, self.directory, next(self.numbers))})

    def restore_in_place(self):
        """DLM takes its snapshots while etcd-manager copies the keys."""
        self.cluster.replace_etcd({"main/a": self.images[self.random.choice([*self.images])]}, is_quarantined=True)
        self.cluster.back_up()
        self.cluster.lift_quarantine()

    def delete(self):
        self.stack.delete(self.cluster)
        self.is_deleted = True
        self.try_advice()

    def create(self):
        self.stack.create(self.cluster)
        self.is_deleted = False
        self.aws.advance(minutes=1)
        if self.chosen is None:
            # The first check takes whatever the new cluster has. Each cluster that kops creates has another UID.
            self.empty_etcd()
            self.chosen = self.uid()
            self.back_up()
            self.check()
        else:
            self.empty_etcd()

    def rebuild(self):
        self.delete()
        self.create()

    def use_name_again(self):
        """The records expire, but the old snapshots are left."""
        self.back_up()
        if not self.is_deleted:
            self.delete()
        self.aws.advance(days=100)
        self.aws.invoke("restore", SCHEDULED_EVENT)
        self.chosen = None
        self.create()

    def restore_by_stack(self):
        if backup := self.some_backup():
            self.restore("--backup", backup)
            self.chosen = self.backups[backup]

    def restore_locally(self):
        if backup := self.some_backup():
            self.restore("--backup", backup, "--local")

    def restore_file(self):
        file = self.directory / f"{next(self.numbers)}.db"
        file.write_bytes(database_in(str(self.images[self.random.choice([*self.images])])))
        self.restore("--file", file)

    def restore_copies(self):
        self.back_up()
        self.restore("--copy")

    def accept(self):
        self.back_up()
        present = None if self.is_deleted else self.uid()
        answer = self.command("accept", NAME, "--yes")
        assert answer.get("outcome") == ("unchanged" if present == self.chosen else "accepted"), answer
        self.chosen = present

    def let_backups_expire(self):
        self.aws.advance(days=4)
        s3, folder = self.aws.boto("s3"), self.cluster.file_in(STORE, "backups/etcd/main/2")
        for file in s3.list_objects_v2(Bucket=folder["Bucket"], Prefix=folder["Key"]).get("Contents", []):
            s3.delete_object(Bucket=folder["Bucket"], Key=file["Key"])

    def wait_for_weeks(self):
        self.aws.advance(days=15)

    def lose_volumes(self):
        """The person on call sends the README's event, and names a backup if that is refused."""
        self.back_up()
        had = self.uid()
        self.cluster.lose_volumes()
        self.try_advice()
        try:
            assert self.aws.restore({"cluster": NAME})["stage"] == "done"
            assert had == self.chosen == self.uid()
        except FunctionError as error:
            assert error.type == "BackupDoubtful" and had != self.chosen, error
            self.try_first_command(error.message)
            self.restore_by_stack()

    WHILE_IT_RUNS = (
        *(empty_etcd, empty_etcd, restore_in_place, delete, rebuild, lose_volumes, accept, accept, use_name_again),
        *(restore_by_stack, restore_locally, restore_file, restore_copies, let_backups_expire, wait_for_weeks),
    )
    WHILE_IT_IS_DELETED = (create, create, accept, wait_for_weeks, use_name_again)

    def run(self, rounds):
        for _ in range(rounds):
            for _ in range(2):
                event = self.random.choice(self.WHILE_IT_IS_DELETED if self.is_deleted else self.WHILE_IT_RUNS)
                print(self.aws.now, event.__name__)
                self.aws.advance(minutes=1)
                event(self)
            if not self.is_deleted:
                self.judge()

    def judge(self):
        has_chosen_data = self.uid() == self.chosen
        self.back_up()
        text = self.aws.command("audit").stdout
        assert has_chosen_data or not text.startswith("OK"), text
        if not has_chosen_data:
            self.try_advice()
        self.aws.advance(days=1)
        self.back_up()
        self.aws.invoke("restore", SCHEDULED_EVENT)
        audit = self.aws.invoke("audit", {"alert": False})
        assert audit["clusters"][0]["restorable"] == has_chosen_data, audit["text"]
        assert audit["text"].startswith("OK") == has_chosen_data, audit["text"]


@pytest.mark.parametrize("seed", range(8))
def test_only_the_chosen_data_is_ok(aws, tmp_path, seed):
    scenario = Scenario(aws, seed, tmp_path)
    if seed == 0:
        scenario.use_name_again()
        scenario.judge()
    scenario.run(rounds=4)


class Living:
    """Each kind of routine work returns what ends it."""

    def __init__(self, aws, seed):
        self.aws, self.random = aws, random.Random(seed)
        self.stack = Stack(aws)
        self.cluster = self.stack.add_cluster(NAME, control_plane_nodes=3)
        self.cluster.write_spec(STORE)
        self.etcd = self.cluster.let_etcd_live()
        self.chosen = uid_on(sound_image("main", "abc", "a"))
        at_time(aws, "23:20")

    def is_served(self):
        images = [self.aws.ec2.volumes[id].image for id in self.etcd.serving().values()]
        return bool(images) and all(self.chosen in database_in(image) for image in images)

    def pass_time(self, minutes):
        subjects = self.stack.run(minutes=minutes)
        print(self.aws.now, subjects, self.stack.text.partition("\n")[0])
        return subjects

    def leave(self):
        self.cluster.stop_node("main/c")
        return lambda: self.cluster.start_node("main/c")

    def cut_off(self):
        self.etcd.cut_off.add("main/c")
        return self.etcd.cut_off.clear

    def park(self):
        groups = self.aws.autoscaling.autoscaling_groups
        running = {name: len(groups[name].instance_states) for name in self.cluster.groups}
        self.cluster.scale_groups(0)

        def start():
            for name, count in running.items():
                groups[name].desired_capacity = count

        return start

    def stand_by(self):
        self.cluster.put_in_standby()
        return lambda: None

    def add_etcd_cluster(self):
        self.cluster.add_etcd_cluster("cilium", STORE)
        return lambda: None

    def add_members(self):
        """They wait for their nodes."""
        self.etcd.unlisted |= {"main/d", "main/e"}
        self.cluster.update_by_kops(members="abcde")
        for name in self.cluster.groups[3:]:
            self.aws.autoscaling.autoscaling_groups[name].desired_capacity = 0
        self.aws.boto("ec2").terminate_instances(InstanceIds=self.cluster.control_plane_nodes[3:])
        self.cluster.write_spec(STORE)
        return lambda: None

    def remove_members(self):
        """Steps 2 and 3 of the runbook."""
        self.etcd.unlisted |= {"main/b", "main/c"}
        put_on(self.aws, self.cluster, {"main/a": sound_image("main", "a", "a")})
        self.cluster.delete_groups("bc")
        return lambda: None

    def empty_etcd(self):
        """Members that don't serve keep their data, and never join the new etcd."""
        serving, has_kubernetes = self.etcd.serving(), self.random.random() < 0.5
        names = "a" if len(serving) == 1 else "abc"
        for member in serving:
            image = replaced_image("main", names, member[-1]) if has_kubernetes else emptied_image(names, member[-1])
            self.cluster.replace_etcd({member: image})
        self.etcd.cut_off |= {"main/c"} - {*serving}
        self.aws.boto("s3").put_object(
            **self.cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"), Body="{}"
        )

    def lose_volumes(self):
        self.cluster.lose_volumes(*self.etcd.serving())

    # Only one kind of work changes the members.
    OF_MEMBERS = (leave, leave, cut_off, add_members, remove_members)
    OF_ANY = (park, stand_by, add_etcd_cluster)

    def run(self):
        aws, chance = self.aws, self.random
        assert self.pass_time(45) == []
        ends = {}
        for work in (chance.choice(self.OF_MEMBERS), chance.choice(self.OF_ANY)):
            print(aws.now, work.__name__)
            aws.advance(minutes=chance.randrange(1, 14))
            ends[work] = work(self)
            assert not any("CRITICAL" in subject for subject in self.pass_time(chance.choice([45, 105]))), (
                self.stack.text
            )
        if Living.park in ends:
            ends.pop(Living.park)()
            assert not any("CRITICAL" in subject for subject in self.pass_time(45)), self.stack.text
        assert self.is_served()

        loss = chance.choice([Living.empty_etcd, Living.empty_etcd, Living.lose_volumes])
        aws.advance(minutes=chance.randrange(1, 14))
        print(aws.now, loss.__name__)
        with_data = [one for one in aws.ec2.snapshots.values() if "k8s.io/etcd/main" in aws.ec2.tags[one.id]]
        newest = max(one.live_until for one in with_data if one.image)
        loss(self)
        if Living.leave in ends:
            self.etcd.cut_off.add("main/c")
            ends[Living.leave]()
        subjects = self.pass_time(90)
        assert any("CRITICAL" in subject for subject in subjects) and not self.is_served(), self.stack.text
        for hours in (0, 20, 23):
            aws.advance(hours=hours)
            subjects += self.pass_time(30 if hours else 60)
            assert not self.stack.text.startswith("OK") and not any("RESOLVED" in subject for subject in subjects)
        [id] = [call.parameters["SnapshotId"] for call in calls_of(aws, "LockSnapshot") if is_long(call)]
        locked = aws.ec2.snapshots[id]
        assert self.chosen in database_in(locked.image) and locked.live_until >= newest - timedelta(minutes=1)


def is_long(call):
    return call.parameters["LockDuration"] == 90


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "3"))))
def test_only_data_that_is_served_is_ok(aws, seed):
    Living(aws, seed).run()
