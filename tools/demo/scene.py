"""The emulated account of the demo and the playground: a cluster, and what can happen to it."""

import json
import re
import textwrap
from datetime import datetime, timedelta
from typing import Any

from harness.aws import SCHEDULED_EVENT, Aws
from harness.fleet import FULL_SIZE
from harness.history import EXPECTED, image, time
from harness.images import put_on
from harness.lambda_runtime import ROOT
from harness.replica import Replica

CLUSTER = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
ETCD = "3.5.21"
COLUMNS = 80
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
AUDIT_INTERVAL = timedelta(minutes=15)
# The fixture has the volume of a real cluster at these two times. In between, the namespace `blog` was deleted.
EARLIER, LATER = (time(backup["at"]) for backup in EXPECTED["backups"] if backup["name"] in ("earlier", "later"))
PROGRAMS = re.findall(
    '"(.*?)"', re.search(r"const PROGRAMS[^=]*=([^;]*)", (ROOT / "shared/core/src/shell.rs").read_text())[1]
)
# Like `is_command` in that file.
COMMAND = re.compile(rf" *([A-Z_]*=|({'|'.join(PROGRAMS)}) ).*(?<![.:])")


def wrapped(text: str) -> str:
    """Wraps prose and indents commands, as the command does on a terminal."""
    return "\n".join(
        f"    {line}"
        if COMMAND.fullmatch(line)
        else textwrap.fill(
            line, COLUMNS, break_on_hyphens=False, subsequent_indent=" " * len(re.match("(.*  )?", line)[0])
        )
        for line in text.splitlines()
    )


class Scene(Aws):
    def begin(self, days_before_deletion: int, days_of_backups: int = 0, control_plane_nodes: int = 1) -> None:
        """Begins in the morning, without a stack. Only a cluster with one control-plane node can lose the namespace."""
        self.reset()
        self.take_usual_time()
        self.has_stack = False
        self.replica: Replica | None = None
        self.clock.move_to(
            EARLIER.replace(hour=9, minute=0, second=0, microsecond=0) - (days_before_deletion + days_of_backups) * DAY
        )
        self.kops = self.cluster(CLUSTER, control_plane_nodes=control_plane_nodes, volume=FULL_SIZE)
        if control_plane_nodes == 1:
            put_on(self, self.kops, {"main/a": image("earlier")})
        self.kops.write_control_files(STORE.removeprefix("s3://"))
        for name in ("main", "events"):
            file = self.kops.file_in(STORE, f"backups/etcd/{name}/control/etcd-cluster-spec")
            self.boto("s3").put_object(
                **file, Body=json.dumps({"memberCount": control_plane_nodes, "etcdVersion": ETCD})
            )
        subnets = [{"name": zone, "zone": self.region + zone} for zone in "abc"[:control_plane_nodes]]
        self.kops.write_spec(STORE, etcd=ETCD, more={"subnets": subnets})
        self.pass_time(days_of_backups * DAY + timedelta(minutes=15))
        self.advance(minutes=12)

    def pass_time(self, duration: timedelta) -> None:
        """To be fast, kops's backup and the stack's schedules only run once a day, and at the end."""
        end = self.now + duration
        while self.now < end:
            step = min(end - self.now, DAY)
            audits = ((self.now - datetime.min) % AUDIT_INTERVAL + step) // AUDIT_INTERVAL
            # It takes two audits to send a change, and they must be some minutes apart.
            if self.has_stack and audits > 1:
                self._run_schedules_after(step - AUDIT_INTERVAL, has_audit=True)
                self._run_schedules_after(AUDIT_INTERVAL, has_audit=True, has_daily_list=step == DAY)
            else:
                self._run_schedules_after(step, has_audit=audits > 0)

    def _run_schedules_after(self, step: timedelta, has_audit: bool, has_daily_list: bool = False) -> None:
        self.advance(seconds=step.total_seconds())
        if self.kops.attached():
            self.kops.back_up_by_kops(STORE, etcd=ETCD)
        if self.has_stack:
            self.invoke("restore", SCHEDULED_EVENT)
            if has_audit:
                self.invoke("audit", {"alert": "changes"})
            if has_daily_list:
                self.invoke("audit", SCHEDULED_EVENT)

    def deploy_stack(self) -> str:
        """Returns what converge says."""
        self.has_stack = True
        self.settings |= {
            "STATE_STORE": STORE,
            "DRILL_INTERVAL_DAYS": "7",
            "WEEKLY_REPORT": "true",
            "DELETE_ROOT_SNAPSHOTS": "true",
        }
        return self.invoke("converge", {})["text"]

    def add_replica(self) -> None:
        """Does what the guide says, up to the first backup that arrives."""
        # `pass_time` skips kops's backups, so the replica would seem to be hours behind while the last one is on its way.
        self.replication_seconds = 0
        self.replica = Replica(self, STORE)
        self.replica.copy_existing_files()
        self.settings["REPLICA"] = self.replica.url
        self.pass_time(timedelta(minutes=15))

    def forbid_volumes(self) -> None:
        message = "Denied by a service control policy."
        self.fail("ec2", "CreateVolume", count=10**9, code="UnauthorizedOperation", status=403, message=message)

    def allow_volumes(self) -> None:
        self._faults.clear()

    def delete_namespace(self) -> None:
        """Waits until the time of the recording, and plays it. The hour before it has backups that its log fits to."""
        put_on(self, self.kops, {"main/a": image("earlier")})
        for minutes_before in (75, 15):
            self.pass_time(EARLIER - timedelta(minutes=minutes_before) - self.now)
        self.advance(seconds=(EARLIER - self.now).total_seconds())
        self.kops.back_up_by_kops(STORE, etcd=ETCD)
        self.advance(seconds=(LATER - self.now).total_seconds())
        put_on(self, self.kops, {"main/a": image("later")})

    def take_snapshot(self, *arguments: Any, **options: Any) -> Any:
        """Leaves the recording as it is around its time. Renewed Leases would not fit to etcd's log."""
        snapshot = super().take_snapshot(*arguments, **options)
        if (
            snapshot.image in (str(image("earlier")), str(image("later")))
            and EARLIER - 3 * HOUR < self.now < LATER + HOUR
        ):
            snapshot.live_until = None
        return snapshot

    def alerts(self) -> str:
        """The messages that the stack has sent since the last call."""
        messages, self.messages = self.messages, []
        return "\n\n".join(message["message"].rstrip() for message in messages)
