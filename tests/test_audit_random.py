"""Audits clusters daily for 60 days while random things happen to them. Every finding must be true, and none missing.

    SEEDS=20 .venv/bin/python -m pytest -n 2 tests/test_audit_random.py
"""

import os
import random
import re
from datetime import datetime, timedelta

import pytest

from conftest import SCHEDULED_EVENT
from images import put_on, replaced_image
from restore_helpers import carry_out
from restore_rules import invoke_offered, run_commands

DAYS = 60


class Day:
    """Something that happens at 05:50, the findings at 08:00, and what people do then."""

    def __init__(self, aws, clusters, random):
        self.aws, self.clusters, self.random = aws, clusters, random
        self.cluster = random.choice(clusters)
        self.member = random.choice(self.cluster.members)
        self.expected = set()
        self.audit = {}

    def expect(self, kind, member=None):
        self.expected.add((kind, self.cluster.name, member))

    def begin(self):
        happenings = [
            self.nothing,
            self.replace_master,
            self.lose_volume,
            self.lose_master_and_volumes,
            self.lose_cluster,
            self.fail_snapshots,
            self.remove_tag,
            self.attach_wrongly,
            self.empty_etcd,
        ]
        happening = self.random.choice(happenings)
        happening()
        return happening.__name__

    def nothing(self):
        pass

    def replace_master(self):
        self.aws.boto("ec2").terminate_instances(InstanceIds=[self.random.choice(self.cluster.masters)])

    def lose_volume(self):
        self.cluster.lose_volumes(self.member)
        self.expect("volume_missing", self.member)

    def lose_master_and_volumes(self):
        name = self.member.partition("/")[2]
        for member in (f"main/{name}", f"events/{name}"):
            self.cluster.lose_volumes(member)
            self.expect("volume_missing", member)

    def lose_cluster(self):
        self.cluster.lose_volumes()
        self.expect("volume_missing")

    def fail_snapshots(self):
        """The daily one and two hourly ones. Twice in four days would be retention_wrong, which has tests of its own."""
        if self.aws.now - getattr(self.cluster, "failed_at", datetime.min) <= timedelta(days=4):
            return
        self.cluster.failed_at = self.aws.now
        self.aws.planned_snapshots[self.cluster.volumes[self.member]] = ["error"] * 3
        self.expect("snapshot_missing", self.member)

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
        put_on(self.aws, self.cluster, {f"main/{name}": replaced_image("main", "abc", name) for name in "abc"})
        self.expect("not_restorable")

    def found(self):
        """The findings, with the member if there is one."""
        self.aws.invoke("restore", SCHEDULED_EVENT)
        self.audit = self.aws.invoke("audit", {})
        findings = self.audit["findings"]
        places = [f"{found['etcd_cluster']}/{found['member']}" if "member" in found else None for found in findings]
        return {(found["kind"], found.get("cluster"), place) for found, place in zip(findings, places, strict=True)}

    def follow_advice(self):
        """Does what the alert says."""
        text = self.audit["text"]
        if "kops update cluster --name" in text:
            self.cluster.update_by_kops()
            self.aws.advance(minutes=5)
        if "aws ec2 " in text:
            run_commands(self.aws, text)
        elif command := re.search("^etcd-backup restore .*", text, re.MULTILINE):
            assert carry_out(self.aws, invoke_offered(self.aws, command[0]))["stage"] == "done"


def delete_old_snapshots(aws):
    """Deletes the snapshots of lost and replaced volumes after three days, because DLM never does."""
    for snapshot in list(aws.ec2.snapshots.values()):
        is_old = aws.now - snapshot.start_time.replace(tzinfo=None) > timedelta(days=3)
        volume = aws.ec2.volumes.get(snapshot.volume_id)
        if is_old and not (volume and volume.attachment):
            aws.boto("ec2").delete_snapshot(SnapshotId=snapshot.id)


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "1"))))
def test_every_finding_is_true_and_none_is_missing(aws, seed):
    chance = random.Random(seed)
    clusters = [aws.cluster(f"{name}.mycompany.tld") for name in ("k8s", "other")]
    # With fewer snapshots, this is faster.
    aws.settings = {"RETAIN_COUNT": "4", "HOURLY_RETAIN_COUNT": "8"}
    aws.invoke("converge", {})
    aws.advance(days=2)
    log = []
    for _ in range(DAYS):
        aws.advance(seconds=(5 * 60 + 50 - aws.now.hour * 60 - aws.now.minute) % (24 * 60) * 60)
        day = Day(aws, clusters, chance)
        log.append(f"{aws.now:%F} {day.begin()} {day.cluster.name} {day.member}")
        aws.advance(minutes=130)
        found = day.found()
        assert found == day.expected, "\n".join([*log, day.audit["text"]])
        day.follow_advice()
        delete_old_snapshots(aws)
