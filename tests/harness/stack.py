"""Lets time pass with the schedules of the template, and with kops's backups."""

import json
import re
from datetime import datetime, timedelta
from typing import Any

from harness import template
from harness.aws import SCHEDULED_EVENT, Aws
from harness.fleet import Cluster
from harness.invariants import assert_audit_is_consistent

STORE = "s3://my-kops-state"
# To save time, the schedule of restore also runs only this often.
STEP_MINUTES = 15


class Stack:
    """A stack that has just been deployed."""

    def __init__(self, aws: Aws, **settings: str) -> None:
        self.aws = aws
        aws.settings |= {"STATE_STORE": STORE, **settings}
        aws.invoke("converge", SCHEDULED_EVENT)
        # Nobody has subscribed yet when converge tells the topic of its new policy.
        aws.messages[:] = [message for message in aws.messages if not message["subject"].startswith("A DLM policy")]
        # kops makes backups of these while most of their volumes are attached.
        self.working: list[Cluster] = []
        self.audits: list[dict[str, Any]] = []

    def add_cluster(self, name: str = "k8s.mycompany.tld", control_plane_nodes: int = 1, **options: Any) -> Cluster:
        cluster = self.aws.cluster(name, control_plane_nodes=control_plane_nodes, **options)
        cluster.write_control_files(STORE.removeprefix("s3://"))
        # The audit warns of the version that the file has by default.
        spec = json.dumps({"memberCount": control_plane_nodes, "etcdVersion": "3.5.21"})
        self.aws.boto("s3").put_object(
            **cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-spec"), Body=spec
        )
        self.working.append(cluster)
        return cluster

    def create(self, cluster: Cluster) -> None:
        """kops creates a deleted cluster again. The schedule of restore runs before and after its etcd has started."""
        cluster.create_by_kops(STORE, etcd="3.5.21")
        self.aws.invoke("restore", SCHEDULED_EVENT)
        assert cluster.validate_by_kops(minutes=20)
        self.aws.invoke("restore", SCHEDULED_EVENT)
        self.working.append(cluster)

    def delete(self, cluster: Cluster) -> None:
        self.working.remove(cluster)
        cluster.delete_by_kops(STORE)

    def run(self, only: tuple[str, ...] = ("converge", "restore", "audit"), **duration: float) -> list[str]:
        """Returns the subjects of the messages that were sent meanwhile, without the Region and the account.

        A reminder has the subject of its alert.
        """
        aws, step = self.aws, timedelta(minutes=STEP_MINUTES)
        earlier = len(aws.messages)
        for _ in range(timedelta(**duration) // step):
            aws.advance(seconds=((datetime.min - aws.now) % step).total_seconds())
            minute = aws.now.hour * 60 + aws.now.minute
            for cluster in self.working:
                living = aws.living_etcds.get(cluster.name)
                has_quorum = sum(member.startswith("main/") for member in cluster.attached()) * 2 > len(cluster.groups)
                if living.serving() if living and living.unlisted else has_quorum:
                    cluster.back_up_by_kops(STORE)
            for function in only:
                for expression, event in template.schedules(function):
                    if is_due(expression, minute):
                        self._invoke(function, event or SCHEDULED_EVENT)
        subjects = (message["subject"].partition(f" in {aws.region}")[0] for message in aws.messages[earlier:])
        return [subject.replace(": reminder:", ":") for subject in subjects]

    def skim_until(self, time: str) -> None:
        """Like `at_time`, with just enough audits meanwhile to prove each day in a report."""
        while (datetime.strptime(time, "%H:%M") - self.aws.now) % timedelta(days=1) > timedelta(minutes=105):
            self.aws.advance(minutes=91)
            self.run(minutes=STEP_MINUTES)
        at_time(self.aws, time)

    def _invoke(self, function: str, event: Any) -> None:
        response = self.aws.invoke(function, event)
        if function == "audit":
            assert_audit_is_consistent(response)
            self.audits.append(response)

    @property
    def text(self) -> str:
        """That of the latest audit."""
        return self.audits[-1]["text"]


def delete_policy(aws: Aws) -> None:
    aws.boto("dlm").delete_lifecycle_policy(PolicyId=next(iter(aws.policies)))


def at_time(aws: Aws, time: str) -> None:
    """Lets time pass until the clock next shows a time such as `06:00`."""
    aws.advance(seconds=((datetime.strptime(time, "%H:%M") - aws.now) % timedelta(days=1)).total_seconds())


def snapshots_of_dlm(aws: Aws, schedule: str = "") -> list[Any]:
    """The snapshots of etcd volumes from the schedules whose name begins like this, oldest first."""

    def is_wanted(tags: dict[str, str]) -> bool:
        name = tags.get("aws:dlm:lifecycle-schedule-name")
        return name is not None and name.startswith(schedule) and ".etcd-" in tags.get("Name", "")

    return [snapshot for id, snapshot in aws.ec2.snapshots.items() if is_wanted(aws.ec2.tags[id])]


def metric(aws: Aws, name: str, **dimensions: str) -> list[float]:
    """The values that the latest process of the audit has written to a metric."""
    return [
        logged[name]
        for logged in map(json.loads, re.findall('^{.*"_aws".*', aws.logs("audit"), re.MULTILINE))
        for metrics in logged["_aws"]["CloudWatchMetrics"]
        if (metrics["Namespace"], metrics["Dimensions"]) == ("EtcdBackup", [[*dimensions]])
        and {"Name": name} in metrics["Metrics"]
        and dimensions.items() <= logged.items()
    ]


def report(aws: Aws, **event: Any) -> dict[str, Any]:
    """By default, from the day on which the emulation has begun."""
    return aws.invoke("audit", {"action": "report", "from": "2026-11-22"} | event)


def is_due(expression: str, minute_of_day: int) -> bool:
    if rate := re.fullmatch(r"rate\((\d+) (minute|hour)s?\)", expression):
        return minute_of_day % (int(rate[1]) * (60 if rate[2] == "hour" else 1)) == 0
    minute, hour = re.fullmatch(r"cron\((\d+) (\d+) \* \* \? \*\)", expression).groups()
    return minute_of_day == int(hour) * 60 + int(minute)


def down(aws: Aws, service: str, operation: str, code: str = "InternalServerError", status: int = 500) -> Any:
    """Lets an operation fail until somebody sets the `count` of the result to 0."""
    return aws.fail(service, operation, count=10**6, code=code, status=status)
