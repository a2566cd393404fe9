"""Mixes losses, rebuilds, deletions, restores and `accept`, two at a time. The test knows which data people last chose.

The audit is never "OK", and the README's event never restores, while the cluster has other data in its newest backup.
A cluster that has the chosen data is "OK" within a day. The first command of an alert or a refusal isn't refused.
"""

import json
import random
import re
import shlex
from contextlib import suppress

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import database_in, put_on, replaced_image, uid_on, with_other_uid
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import ask
from harness.stack import STORE, Stack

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
        image = self.random.choice([self.image(), replaced_image("main", "a", "a")])
        put_on(self.aws, self.cluster, {"main/a": with_other_uid(image, self.directory, next(self.numbers))})

    def restore_in_place(self):
        put_on(self.aws, self.cluster, {"main/a": self.images[self.random.choice([*self.images])]})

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
