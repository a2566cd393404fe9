"""Tests restores in random scenarios, and with the clusters from kops's own tests.

SCENARIOS=300 .venv/bin/python -m pytest -n 2 tests/restore/test_random_scenarios.py     more scenarios, and all
clusters
"""

import os
import random
import re
import shlex
from datetime import timedelta
from itertools import pairwise

import pytest

from harness.copies import Backups, Data
from harness.fleet import kops_fleets
from harness.images import database_in, replaced_image
from harness.invariants import assert_runs_on, event_to_apply, run_commands, volumes_of
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import plan
from harness.written_volume import revision_of

pytestmark = pytest.mark.slow

SCENARIOS = int(os.environ.get("SCENARIOS", "0"))
FLEETS = kops_fleets() if SCENARIOS else kops_fleets()[::16]
ACTIONS = 4
# The UID of `kube-system` after etcd has lost its data.
OTHER_UID = b"5e1c0de5-0000-4000-8000-000000000002"


class Scenario:
    """A cluster to which random things happen."""

    def __init__(self, aws, rules, seed):
        self.aws, self.rules = aws, rules
        self.random = random.Random(seed)
        etcd_clusters = self.random.choice([("main",), ("main", "events")])
        self.cluster = aws.cluster(control_plane_nodes=self.random.choice([1, 3]), etcd_clusters=etcd_clusters)
        self.members = {*self.cluster.members}
        self.tags = {id: dict(aws.ec2.tags[id]) for id in self.cluster.volumes.values()}
        self.cluster.back_up()
        self.log = []

    def act(self):
        actions = [self.send_event] * 4 + [
            self.next_day,
            self.lose_volume,
            self.lose_cluster,
            self.empty_etcd,
            self.interfere,
        ]
        self.random.choice(actions)()

    # Events

    def send_event(self):
        event = self.random.choice([self.restore, self.restore, self.plan, self.plan, self.go_back])()
        problems = [self.kill, self.interfere_later, self.lag, self.lose_answer, self.fail_volumes, lambda: None]
        for cause_problem in self.random.sample(problems, 2):
            cause_problem()
        self.invoke(event, lost_runs=self.random.choice([0, 0, 3]))
        self.aws.reads_lag_seconds = 0

    def restore(self):
        return {}

    def plan(self, **fields):
        answer = self.invoke({"action": "plan", **fields})
        return event_to_apply(answer) if answer else {}

    def go_back(self):
        latest = self.invoke({"action": "status"})
        return self.plan(backup=latest["restore_id"]) if latest else {}

    def invoke(self, event, **options):
        """Sends an event, and waits until the restore is over. Returns None if the event is refused."""
        self.log.append(event)
        event = {"cluster": self.cluster.name, **event}
        try:
            try:
                answer = self.aws.restore(event, **options)
            except FunctionError as error:
                if error.type != "Runtime.ExitError":
                    raise
                # It was killed. Maybe nothing was written yet.
                answer = self.aws.restore(event, **options)
        except FunctionError as error:
            self.log.append(str(error))
            # The function retries for longer than any of these failures lasts.
            assert error.type != "AwsError"
            self.last_error = error
            return None
        self.log.append((answer["restore_id"], answer["stage"], answer["problem"]))
        return answer

    # Problems

    def kill(self):
        call, when = int(self.random.expovariate(1 / 60)) + 1, self.random.choice(["before", "after"])
        self.log.append(f"killed {when} call {call}")
        self.aws.kill_at(call, when)

    def interfere_later(self):
        self.aws.at_call(int(self.random.expovariate(1 / 60)) + 1, self.interfere)

    def lag(self):
        self.aws.reads_lag_seconds = self.random.choice([2, 8])

    def lose_answer(self):
        operation = self.random.choice(["CreateVolume", "CreateTags", "DeleteTags", "TerminateInstances", "PutItem"])
        service = "dynamodb" if operation == "PutItem" else "ec2"
        self.aws.fail(service, operation, nth=self.random.randint(1, 3), drop_answer=True)

    def fail_volumes(self):
        self.aws.next_volumes = self.random.choices(["available", "error", "vanished"], [6, 1, 1], k=6)

    def next_day(self):
        self.aws.advance(hours=24)
        if all(len(ids) == 1 for ids in self.cluster.findable().values()):
            self.cluster.back_up()

    def lose_volume(self):
        if found := self.cluster.members:
            member = self.random.choice(found)
            self.log.append(f"{member} is lost")
            self.cluster.lose_volumes(member)

    def lose_cluster(self):
        """Somebody creates blank volumes, and they are backed up."""
        self.log.append("all volumes are lost")
        self.cluster.lose_volumes()
        self.cluster.update_by_kops()
        self.next_day()

    def empty_etcd(self):
        """etcd-manager replaces etcd by an empty one, and Kubernetes is installed anew."""
        if all(len(ids) == 1 for ids in self.cluster.findable().values()):
            self.log.append("etcd is empty")
            names = [member.partition("/")[2] for member in sorted(self.members) if member.startswith("main/")]
            left = [name for name in names if f"main/{name}" in self.cluster.volumes]
            self.cluster.replace_etcd({f"main/{name}": replaced_image("main", names, name) for name in left})
            self.next_day()

    def interfere(self):
        """Somebody runs kops, or tags a volume by hand."""
        before = {id: dict(tags) for id, tags in self.aws.ec2.tags.items()}
        volumes = [
            id for id in self.aws.ec2.volumes if any(key.startswith("KubernetesCluster") for key in before.get(id, {}))
        ]
        how = self.random.choice(["update", "update", "tag", "untag"])
        if how == "update" or not volumes:
            self.cluster.update_by_kops()
        elif how == "tag":
            id = self.random.choice([id for id in self.tags if id in volumes] or volumes)
            self.aws.ec2.tags[id].update(self.tags.get(id, {}))
        else:
            id = self.random.choice(volumes)
            self.aws.ec2.tags[id].pop(self.random.choice(sorted(self.aws.ec2.tags[id])))
        changed = {id for id in self.aws.ec2.volumes if self.aws.ec2.tags.get(id) != before.get(id)}
        self.log.append(f"{how} changes {sorted(changed)}")
        self.rules.changed_by_others |= changed

    # The end

    def settle(self):
        """Restores the cluster. Follows the instructions in the messages."""
        self.log.append("the end")
        event = {"action": "plan"}
        for _ in range(12):
            answer = self.invoke(event)
            if answer is None:
                event = self.follow(self.last_error.message) or event
            elif answer["problem"]:
                self.follow(answer["problem"])
                event = event_to_apply(answer)
            elif answer["stage"] == "planned":
                event = event_to_apply(answer)
            elif answer["stage"] == "done" and event["action"] == "restore":
                return answer
            else:
                event = {"action": "plan"}
        raise AssertionError("the messages don't lead to a restored cluster")

    def follow(self, message):
        """Runs the commands in a message. Returns the event for the first plan that it offers, if there is one."""
        if re.search("^aws ", message, re.MULTILINE):
            run_commands(self.aws, message)
        if not (command := re.search("^etcd-backup restore .*", message, re.MULTILINE)):
            return None
        options = dict(pairwise(shlex.split(command[0])))
        return {"action": "plan"} | ({"backup": options["--backup"]} if "--backup" in options else {})


@pytest.mark.parametrize("seed", range(SCENARIOS or 8))
def test_a_random_scenario(aws, restore_rules, seed):
    aws.take_usual_time()
    scenario = Scenario(aws, restore_rules, seed)
    try:
        for _ in range(ACTIONS):
            scenario.act()
            restore_rules.check()
        answer = scenario.settle()
        assert_runs_on(aws, scenario.cluster, volumes_of(answer))
        # The volumes have the first cluster's data.
        images = [aws.ec2.volumes[id].image for member, id in volumes_of(answer).items() if member.startswith("main/")]
        assert images and not any(OTHER_UID in database_in(image) for image in images)
    except Exception:
        print("\n".join(map(str, scenario.log)))
        raise


class Days:
    """A cluster works, is restored to earlier times, and loses its volumes. Each backup has a known revision."""

    def __init__(self, aws, directory, seed):
        self.aws, self.random = aws, random.Random(seed)
        self.members = self.random.choice(["a", "a", "abc"])
        self.backups = Backups(aws, directory, len(self.members))
        self.cluster = self.backups.cluster
        self.revision, self.etcd, self.unused_etcds = 5_000, "main-3", ["replaced-3", "events-3"]
        # For each run of backups: a time just after it, its ids, and its data.
        self.runs = []

    def work(self, sources):
        self.aws.advance(minutes=self.random.choice([2, 10, 10 * 60]))
        self.revision += self.random.choice([10, 1_000, 100_000])
        data, ids = Data(self.revision, self.aws.now, etcd=self.etcd), []
        if "snapshots" in sources:
            ids += [self.backups.snapshot(member, data) for member in self.members]
        if "kops" in sources:
            ids.append(self.backups.by_kops(data))
        self.runs.append((self.aws.now, ids, data))
        self.aws.advance(seconds=5)
        print(self.aws.now, ids, data.revision, data.etcd)

    def work_a_while(self):
        for _ in range(self.random.choice([1, 2])):
            self.work(self.random.choice([["snapshots"], ["kops"], ["snapshots", "kops"]]))

    def maybe_lose_volumes(self):
        if self.random.random() < 0.5:
            print("the volumes are lost")
            self.cluster.lose_volumes()

    def restore(self):
        copy = self.random.random() < 0.6
        at, _, data = self.random.choice([run for run in self.runs if run[1][0].startswith("snap-")])
        print("restore", at, "copy" if copy else "")
        event = {"cluster": self.cluster.name, "at": f"{at.isoformat()}Z", "copy": copy}
        # Without the state store, the restore doesn't wait for a backup of kops.
        assert self.aws.plan_and_restore(event, settings={"STATE_STORE": ""})["stage"] == "done"
        if copy:
            self.revision, self.etcd = data.revision, data.etcd
        else:
            self.revision = revision_of(self.aws.ec2.volumes[self.cluster.volumes["main/a"]].image)
            self.etcd = self.unused_etcds.pop()

    def check(self):
        assert plan(self.aws, self.cluster)["backup"]["id"] in self.runs[-1][1]
        at, ids, _ = self.random.choice(self.runs[:-1])
        answer = plan(self.aws, self.cluster, at=f"{(at + timedelta(seconds=1)).isoformat()}Z")
        assert answer["backup"]["id"] in ids, at
        # These backups have no log that leads to a later time.
        assert "You asked for" in answer["summary"] or any("log" in warning for warning in answer["warnings"])


@pytest.mark.parametrize("seed", range(SCENARIOS or 6))
def test_random_days_with_restores_and_losses_lead_to_the_newest_data(aws, tmp_path, seed):
    days = Days(aws, tmp_path, seed)
    days.work(["snapshots"])
    days.work_a_while()
    for _ in range(2):
        days.restore()
        days.work_a_while()
        days.maybe_lose_volumes()
        days.check()


@pytest.mark.parametrize("fleet", FLEETS, ids=lambda fleet: fleet["name"])
def test_a_cluster_from_kops_tests(aws, restore_rules, fleet):
    cluster = aws.kops_fleet(fleet)
    old, snapshots = cluster.volumes, cluster.back_up()
    answer = aws.plan_and_restore({"cluster": cluster.name})
    assert answer["stage"] == "done"
    assert answer["backup"]["id"] in snapshots.values()
    assert volumes_of(answer, "old_volume_id") == old
    assert_runs_on(aws, cluster, volumes_of(answer))
