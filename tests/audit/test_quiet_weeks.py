"""Weeks of routine work on a living etcd send no alert. `DAYS=60` runs more than CI does."""

import os
import re
from datetime import datetime, timedelta

import pytest
from moto.s3.models import s3_backends

from harness.images import put_on, sound_image
from harness.stack import STORE, Stack, report

pytestmark = pytest.mark.slow

DAYS = int(os.environ.get("DAYS", "2"))


class Routine:
    def __init__(self, aws, settings):
        aws.take_usual_time()
        self.aws, self.stack = aws, Stack(aws, DRILL_INTERVAL_DAYS="7", **settings)
        self.cluster = self.stack.add_cluster(control_plane_nodes=3)
        self.cluster.write_spec(STORE)
        self.cluster.let_etcd_live()

    def wait(self, **duration):
        self.stack.run(**duration)
        sent = [one for one in self.aws.messages if not one["subject"].startswith("The restore of")]
        assert not sent, f"{self.aws.now}: {sent[0]['subject']}\n{sent[0]['message']}"

    def thin_out_backups(self):
        """Like etcd-manager: the first of each hour stays for a week, and after that the first of each day."""
        files, kept = s3_backends[self.aws.account]["aws"].buckets[STORE.removeprefix("s3://")].keys, {}
        for file in sorted(files):
            if match := re.fullmatch(r"(.*)/([-\d]+T[:\d]+)Z-\d+/.*", file):
                age = self.aws.now - datetime.fromisoformat(match[2])
                period = match[2][: 10 if age > timedelta(days=7) else 13]
                if age > timedelta(hours=1) and kept.setdefault((match[1], period), match[2]) != match[2]:
                    files.pop(file)
        self.aws.calls.clear()

    def until(self, hour):
        self.wait(minutes=15)
        while (self.aws.now.hour, self.aws.now.minute // 15) != (hour, 0):
            self.wait(minutes=15)
        self.thin_out_backups()

    def roll(self):
        for node in self.cluster.control_plane_nodes:
            self.aws.boto("ec2").terminate_instances(InstanceIds=[node])
            self.wait(minutes=15)

    def upgrade(self):
        self.cluster.write_spec(STORE, kubernetes="1.35.1")
        self.roll()

    def restore(self):
        assert self.aws.command("restore", self.cluster.name, "--yes").returncode == 0

    def _set_members_of_etcd(self, members):
        images = {f"{etcd}/{one}": sound_image(etcd, members, one) for etcd in ("main", "events") for one in members}
        put_on(self.aws, self.cluster, images)

    def shrink(self):
        left = [id for member, id in self.cluster.volumes.items() if member[-1] != "a"]
        self._set_members_of_etcd("a")
        self.cluster.delete_groups("bc")
        self.cluster.update_by_kops(members="a")
        self.cluster.write_spec(STORE)
        self.aws.boto("ec2").delete_tags(Resources=left)
        self.roll()

    def grow(self):
        self.cluster.update_by_kops(members="abc")
        self.cluster.write_spec(STORE)
        self.aws.advance(minutes=8)
        self._set_members_of_etcd("abc")
        self.wait(minutes=15)
        self.cluster.back_up()


@pytest.mark.parametrize("settings", [{}, {"HOURLY_RETAIN_COUNT": "0"}, {"STATE_STORE": "none"}], ids=str)
def test_routine_work_sends_no_alert(aws, settings):
    routine = Routine(aws, settings)
    rare = [routine.shrink, routine.grow, routine.upgrade, routine.restore]
    for day in range(DAYS):
        routine.until(10)
        if day % 7 == 0:
            routine.roll()
        for index, work in enumerate(rare):
            if day == index * DAYS // len(rare):
                work()
                routine.wait(hours=2)
        routine.until(20)
        routine.cluster.scale_groups(0)
        # On some days, the cluster is still parked during the daily run and the daily check.
        routine.until(5 + day % 2 * 3)
        routine.cluster.scale_groups(1)
    routine.until(12)
    assert routine.stack.text.startswith("OK")
    # The stack was deployed after the run of the first day.
    days = [(day["verdict"], day["daily_run"], day["incidents"]) for day in report(aws)["days"]]
    assert days[0] == ("good", "not_due", []) and days[1:] == [("good", "taken", [])] * (len(days) - 1)
