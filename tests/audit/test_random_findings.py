"""Audits clusters daily for 60 days while random things happen to them. Every finding must be true, and none missing.

The advice of each finding must work, although reads lag and answers get lost.

SEEDS=20 .venv/bin/python -m pytest -n 2 tests/audit/test_random_findings.py
"""

import os
import random
import re
from datetime import datetime, timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.emulated_aws.ec2 import is_locked
from harness.images import put_on, replaced_image
from harness.invariants import assert_audit_is_consistent, invoke_offered, run_commands
from harness.restore_helpers import STAGES, apply, ask, stopped_at

# What happens, and on how many of the 60 days.
DAYS = {
    "nothing": 16,
    "replace_node": 5,
    "lose_volume": 3,
    "lose_node_and_volumes": 3,
    "lose_cluster": 2,
    "fail_snapshots": 5,
    "remove_tag": 5,
    "remove_target_tags": 3,
    "attach_wrongly": 5,
    "empty_etcd": 2,
    "restore_old_backup": 3,
    "forget_restore": 5,
    "fail_drill": 3,
}


class Day:
    """Something that happens at 05:50, the findings at 08:00, and what people do then."""

    def __init__(self, aws, clusters, random):
        self.aws, self.random = aws, random
        self.large, self.small = clusters
        self.choose(random.choice(clusters))
        self.expected = []
        self.audit = {}

    def choose(self, cluster):
        self.cluster, self.member = cluster, self.random.choice(cluster.members)
        self.node = cluster.attached()[self.member]

    def expect(self, kind, member=None):
        self.expected.append((kind, self.cluster.name, member))

    def wait_until(self, hour, minute):
        now = self.aws.now
        self.aws.advance(seconds=(now.replace(hour=hour, minute=minute, second=0) - now).total_seconds() % 86_400)

    def nothing(self):
        pass

    def replace_node(self):
        self.aws.boto("ec2").terminate_instances(InstanceIds=[self.random.choice(self.cluster.control_plane_nodes)])

    def lose_volume(self):
        self.choose(self.large)
        self.cluster.lose_volumes(self.member)
        self.expect("volume_missing", self.member)

    def lose_node_and_volumes(self):
        self.choose(self.large)
        name = self.member.partition("/")[2]
        self.cluster.lose_volumes(f"main/{name}", f"events/{name}")
        self.expect("volume_missing")

    def lose_cluster(self):
        self.cluster.lose_volumes()
        self.expect("volume_missing")

    def has_missed_a_run(self):
        """Twice in four days would be retention_wrong, which has tests of its own."""
        if self.aws.now - getattr(self.cluster, "failed_at", datetime.min) <= timedelta(days=4, hours=1):
            return True
        self.cluster.failed_at = self.aws.now
        return False

    def fail_snapshots(self):
        """The daily one and two hourly ones."""
        if not self.has_missed_a_run():
            self.aws.planned_snapshots[self.cluster.volumes[self.member]] = ["error"] * 3
            self.expect("snapshot_missing", self.member)
            if self.cluster is self.small and self.member == "main/a":
                self.cluster.gap_at = self.aws.now

    def remove_target_tags(self):
        if not self.has_missed_a_run():
            self.aws.boto("ec2").delete_tags(
                Resources=[*self.cluster.volumes.values()], Tags=[{"Key": "k8s.io/role/master"}]
            )
            self.expect("volume_not_targeted")
            self.cluster.gap_at = self.aws.now

    def remove_tag(self):
        del self.aws.ec2.tags[self.cluster.volumes[self.member]]["Name"]
        self.expect("volume_tag_wrong", self.member)

    def attach_wrongly(self):
        attachment = self.aws.ec2.volumes[self.cluster.volumes[self.member]].attachment
        attachment.instance.block_device_mapping[attachment.device].delete_on_termination = True
        self.expect("volume_would_be_deleted", self.member)

    def empty_etcd(self):
        """Only once, because the new Kubernetes cluster always has the same UID."""
        if getattr(self.cluster, "was_empty", False):
            return
        self.cluster.was_empty = True
        names = [member.removeprefix("main/") for member in self.cluster.members if member.startswith("main/")]
        put_on(self.aws, self.cluster, {f"main/{name}": replaced_image("main", names, name) for name in names})
        self.expect("not_restorable")

    def restore_old_backup(self):
        """Right before the audit, so that the new volumes have no snapshots yet."""
        self.wait_until(7, 40)
        tags, name = self.aws.ec2.tags, f"a.etcd-main.{self.cluster.name}"
        snapshots = [found for found in self.aws.ec2.snapshots.values() if tags[found.id].get("Name") == name]
        sound = [
            found
            for found in snapshots
            if found.status == "completed" and "replaced" not in (found.image or "replaced")
        ]
        assert self.aws.plan_and_restore({"cluster": self.cluster.name, "backup": sound[0].id})["stage"] == "done"

    def forget_restore(self):
        """It ends by itself after two hours.

        At the last stage, only one of the two new volumes has its tags by then.
        """
        self.choose(self.small)
        stage = self.random.choice(STAGES)
        stopped_at(self.aws, self.cluster, stage)
        self.wait_until(6, 45)
        assert self.found() == [("restore_unfinished", self.cluster.name, None)], self.audit["text"]
        self.wait_until(7, 59)
        self.aws.invoke("restore", SCHEDULED_EVENT)
        if stage != "creating_volumes":
            self.expect("restore_unfinished")

    def fail_drill(self):
        """After the daily run, which would repeat it."""
        self.wait_until(7, 10)
        self.aws.invoke("restore", SCHEDULED_EVENT)
        self.choose(self.small)
        quota = self.aws.fail("ec2", "CreateVolume", count=99, code="VolumeLimitExceeded", status=400)
        assert ask(self.aws, self.cluster, "drill")["problem"]
        quota.count = 0
        self.expect("not_restorable")

    def found(self):
        """The findings, with the member if there is one."""
        self.aws.invoke("restore", SCHEDULED_EVENT)
        self.audit = self.aws.invoke("audit", {"alert": False})
        assert_audit_is_consistent(self.audit)
        findings = self.audit["findings"]
        places = [f"{found['etcd_cluster']}/{found['member']}" if "member" in found else None for found in findings]
        found = [(found["kind"], found.get("cluster"), place) for found, place in zip(findings, places, strict=True)]
        return [finding for finding in found if finding not in self.gaps()]

    def gaps(self):
        """The findings for a missed run of the last days. A new volume or a restore may end them early."""
        since = self.aws.now - timedelta(days=4, hours=2)
        clusters = [one for one in (self.large, self.small) if getattr(one, "gap_at", datetime.min) > since]
        return [("retention_wrong", cluster.name, None) for cluster in clusters]

    def disturb(self):
        self.aws.reads_lag_seconds = self.random.choice([0, 0, 1, 5])
        # The emulation only records its state while reads lag. Otherwise they would show that of an earlier day.
        self.aws.advance(seconds=10)
        calls = ["dynamodb PutItem", "dynamodb GetItem", "ec2 DeleteVolume", "ec2 DeleteSnapshot"]
        self.aws.fail(*self.random.choice(calls).split(), drop_answer=True)

    def follow_advice(self):
        """Does what the alert says."""
        text = self.audit["text"]
        creates_volumes = "explain one-lost-member" in text
        if creates_volumes:
            self.cluster.update_by_kops()
            self.aws.boto("ec2").terminate_instances(InstanceIds=[self.node])
            self.aws.advance(minutes=5)
        if "\naws ec2 " in text:
            run_commands(self.aws, text)
        if "\netcd-backup drill" in text:
            assert invoke_offered(self.aws, text.partition("repeat the drill")[2])["stage"] == "done"
        elif not creates_volumes and (command := re.search("^etcd-backup restore .*", text, re.MULTILINE)):
            assert apply(self.aws, invoke_offered(self.aws, command[0]))["stage"] == "done"


def delete_old_snapshots(aws):
    """Deletes the snapshots of lost and replaced volumes after three days, because DLM never does."""
    for snapshot in list(aws.ec2.snapshots.values()):
        is_old = aws.now - snapshot.start_time.replace(tzinfo=None) > timedelta(days=3)
        volume = aws.ec2.volumes.get(snapshot.volume_id)
        if is_old and not (volume and volume.attachment) and not is_locked(aws, snapshot):
            aws.boto("ec2").delete_snapshot(SnapshotId=snapshot.id)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "1"))))
def test_every_finding_is_true_and_none_is_missing(aws, seed):
    chance = random.Random(seed)
    clusters = [aws.cluster(), aws.cluster("other.mycompany.tld", control_plane_nodes=1)]
    # With fewer snapshots and drills, this is faster.
    aws.settings = {"RETAIN_COUNT": "4", "HOURLY_RETAIN_COUNT": "8", "DRILL_INTERVAL_DAYS": "30"}
    aws.invoke("converge", {})
    aws.advance(days=2)
    log, counts = [], [*DAYS.values()]
    for happening in chance.sample([*DAYS], counts=counts, k=sum(counts)):
        day = Day(aws, clusters, chance)
        day.wait_until(5, 50)
        getattr(day, happening)()
        log.append(f"{aws.now:%F} {happening} {day.cluster.name} {day.member}")
        day.wait_until(8, 0)
        assert day.found() == day.expected, "\n".join([*log, day.audit["text"]])
        day.disturb()
        day.follow_advice()
        aws.reads_lag_seconds = 0
        if happening == "remove_tag":
            # DLM has taken snapshots while the volume lacked the tag.
            assert day.found() == [("snapshot_tag_wrong", day.cluster.name, day.member)], day.audit["text"]
            day.follow_advice()
        delete_old_snapshots(aws)
    day = Day(aws, clusters, chance)
    aws.advance(days=5)
    assert day.found() == []
    drilled = [cluster["last_drill"] for cluster in day.audit["clusters"]]
    assert all(drill["at"] > f"{aws.now - timedelta(days=32):%F}" for drill in drilled), drilled
