"""Faults begin, end and return at random while the stack's schedules run, beside each other and beside warnings.

Each fault must page within 30 minutes of when the audit can see it, and only once. RESOLVED must never come while one
lasts, and must come after the last one. No cluster without a fault may page.

Sources fail, the table refuses writes, schedules fire twice, and clusters are parked, also two at a time. Answers get lost.

SEEDS=20 .venv/bin/python -m pytest -n 2 tests/audit/test_random_alerts.py
"""

import os
import random
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import count

import pytest

from harness.fleet import Cluster
from harness.images import put_on, replaced_image, with_other_uid
from harness.restore_helpers import apply, plan_of_earlier_cluster
from harness.stack import STORE, Stack, metric

pytestmark = pytest.mark.slow

AUDITS = 70
PAGED_WITHIN = timedelta(minutes=30)
VOLUMES, SNAPSHOTS, GROUPS = "ec2 DescribeVolumes", "ec2 DescribeSnapshots", "autoscaling *"
STORE_DOWN, RECORDS, WRITES, TWICE = "s3 *", "dynamodb Scan", "dynamodb PutItem", "twice"
TROUBLES = [VOLUMES, SNAPSHOTS, GROUPS, STORE_DOWN, RECORDS, WRITES, TWICE, "dlm *", "ec2 DescribeInstances"]
TROUBLES += ["ec2 DescribeLockedSnapshots"]
LOST_ANSWERS = ["sns Publish", "dynamodb PutItem", "dynamodb GetItem"]


@dataclass
class Fault:
    cluster: Cluster
    # Faults can't overlap if they have one of these in common.
    parts: set[str]
    # Those of its message.
    kind: str
    words: str
    begin: Callable[[], object]
    mend: Callable[[], object]
    # The audit can't see it during these troubles.
    needs: tuple[str, ...] = (VOLUMES,)
    # How long the audit can't see it.
    hidden_for: timedelta = timedelta()
    # Since when the audit can see it. None unless it lasts.
    visible_at: datetime | None = None
    pages: list[datetime] = field(default_factory=list)
    # How many audits in a row couldn't see it. After two, it is news again.
    unseen_audits: int = 0
    pages_max: int = 1
    # If it returns before this, two audits haven't lacked it yet.
    forgotten_at: datetime = datetime.min
    times: int = 0
    # Whether an audit that could write has paged.
    is_recorded: bool = False

    @property
    def needs_nodes(self):
        return self.kind not in ("volume_not_targeted", "state_store_unsafe")

    def is_told_by(self, message):
        heading = f"CRITICAL  {self.cluster.name}  {self.kind}\n"
        return any(part.startswith(heading) and self.words in part for part in message["message"].split("\n\n"))


def of_member(aws, cluster, member):
    def tags():
        return aws.ec2.tags[cluster.volumes[member]]

    def delete_on_termination(value):
        attachment = aws.ec2.volumes[cluster.volumes[member]].attachment
        attachment.instance.block_device_mapping[attachment.device].delete_on_termination = value

    role, parts = "k8s.io/role/master", {"volumes of " + member}
    yield Fault(
        cluster, parts, "volume_not_targeted", member, lambda: tags().pop(role), lambda: tags().update({role: "1"})
    )
    yield Fault(
        cluster,
        parts,
        "volume_would_be_deleted",
        member,
        lambda: delete_on_termination(True),
        lambda: delete_on_termination(False),
    )
    if len(cluster.groups) > 1:

        def replace():
            [node] = [node for other, node in cluster.attached().items() if other[-1] == member[-1]]
            # kops would also mend another fault.
            untargeted = [id for id in cluster.volumes.values() if role not in aws.ec2.tags[id]]
            cluster.update_by_kops()
            for id in untargeted:
                del aws.ec2.tags[id][role]
            aws.boto("ec2").terminate_instances(InstanceIds=[node])
            aws.advance(minutes=3)
            # This is the last step of the runbook.
            cluster.back_up()

        yield Fault(
            cluster,
            parts,
            "volume_missing",
            member,
            lambda: cluster.lose_volumes(member),
            replace,
            (VOLUMES, SNAPSHOTS),
        )


def of_cluster(aws, stack, cluster, directory):
    s3, keys = aws.boto("s3"), cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml")
    yield Fault(
        cluster,
        {"keys"},
        "state_store_unsafe",
        "private keys",
        lambda: s3.delete_object(**keys),
        lambda: s3.put_object(**keys, Body=b"secret"),
        needs=(STORE_DOWN,),
    )

    def stop():
        cluster.back_up_by_kops(STORE)
        stack.working.remove(cluster)

    if len(cluster.groups) > 1:
        return
    yield Fault(
        cluster,
        {"etcd"},
        "backups_stopped",
        "main",
        stop,
        lambda: stack.working.append(cluster),
        needs=(STORE_DOWN, VOLUMES),
        hidden_for=timedelta(minutes=45),
    )

    # Each etcd that begins anew gets another UID.
    numbers = count(1)

    def empty():
        aws.advance(minutes=1)
        put_on(aws, cluster, {"main/a": with_other_uid(replaced_image("main", "a", "a"), directory, next(numbers))})
        s3.put_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"), Body="{}")
        cluster.back_up_by_kops(STORE)

    def restore_earlier():
        assert apply(aws, plan_of_earlier_cluster(aws, cluster))["stage"] == "done"

    everything = {"keys", "etcd", "volumes of main/a", "volumes of events/a"}
    yield Fault(
        cluster,
        everything,
        "volume_missing",
        "no etcd volumes",
        cluster.lose_volumes,
        lambda: aws.restore({"cluster": cluster.name}),
    )
    yield Fault(
        cluster,
        everything,
        "not_restorable",
        "empty",
        empty,
        restore_earlier,
        needs=(STORE_DOWN, RECORDS, VOLUMES, SNAPSHOTS),
    )


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "3"))))
def test_each_fault_pages_once_and_resolved_is_true(aws, tmp_path, seed):
    chance, trouble = random.Random(seed), random.Random(-seed - 1)
    aws.advance(hours=1)
    stack = Stack(aws)
    large, small = stack.add_cluster(control_plane_nodes=3), stack.add_cluster("dev.mycompany.tld")
    members = [(large, "main/b"), (large, "events/a"), (small, "main/a")]
    faults = [fault for cluster, member in members for fault in of_member(aws, cluster, member)]
    faults += [*of_cluster(aws, stack, large, tmp_path), *of_cluster(aws, stack, small, tmp_path)]
    assert stack.run(minutes=30) == []
    # These two warnings stand all the time. The first has the kind of a fault.
    aws.boto("s3").put_bucket_versioning(Bucket="my-kops-state", VersioningConfiguration={"Status": "Suspended"})
    aws.settings["RETAIN_COUNT"] = "7"
    lasting, paged, log, most_at_once, parked = [], set(), [], 0, []

    def may_begin(fault):
        others = [one for one in lasting if one.cluster is fault.cluster]
        is_possible = fault.cluster not in parked or not fault.needs_nodes
        return is_possible and aws.now >= fault.forgotten_at and not any(one.parts & fault.parts for one in others)

    def park_or_start(cluster, may_park):
        if cluster in parked:
            parked.remove(cluster)
        elif may_park and not any(one.cluster is cluster and one.needs_nodes for one in lasting):
            parked.append(cluster)
        else:
            return
        cluster.scale_groups(int(cluster not in parked))
        aws.advance(minutes=3)
        log.append(f"{aws.now:%R} {cluster.name} is {'parked' if cluster in parked else 'started'}")

    for audit in range(AUDITS + 8):
        for cluster in (large, small):
            if trouble.random() < (0.3 if cluster in parked else 0.05) or audit >= AUDITS:
                park_or_start(cluster, audit < AUDITS)
        for fault in [one for one in lasting if one.is_recorded and (audit >= AUDITS or chance.random() < 0.35)]:
            fault.mend()
            lasting.remove(fault)
            fault.forgotten_at = aws.now + timedelta(minutes=45)
            log.append(f"{aws.now:%R} end of {fault.kind} {fault.words} of {fault.cluster.name}")
        if audit < AUDITS - 6 and chance.random() < 0.5 and may_begin(fault := chance.choice(faults)):
            fault.begin()
            fault.visible_at, fault.pages, fault.times = aws.now + fault.hidden_for, [], fault.times + 1
            fault.unseen_audits, fault.pages_max, fault.is_recorded = 0, 1, False
            lasting.append(fault)
            log.append(f"{aws.now:%R} {fault.kind} {fault.words} of {fault.cluster.name}")
        most_at_once = max(most_at_once, len(lasting))

        has_trouble = chance.random() < 0.25 and audit < AUDITS
        troubles = {*trouble.sample(TROUBLES, trouble.choice([1, 2]))} if has_trouble else set()
        outages = [
            aws.fail(*call.split(), count=10**6, code="AccessDenied", status=403) for call in sorted(troubles - {TWICE})
        ]
        lost, earlier = aws.fail(*trouble.choice(LOST_ANSWERS).split(), drop_answer=True), len(aws.messages)
        try:
            stack.run(minutes=15, only=("audit",) if outages else ("restore", "audit"))
            if TWICE in troubles:
                aws.invoke("audit", {"alert": "changes"})
        finally:
            for failure in [*outages, lost]:
                failure.count = 0
        for fault in faults:
            if WRITES in troubles and fault not in lasting and aws.now < fault.forgotten_at + timedelta(minutes=15):
                fault.forgotten_at += timedelta(minutes=15)
        messages = aws.messages[earlier:]
        log += [f"{aws.now:%R} {sorted(troubles)}", *(message["subject"] for message in messages)]
        resolved = {name for one in messages for name in re.findall(r"of (\S+) is resolved", one["message"])}
        paged -= resolved
        told = {name for one in messages for name in re.findall(r"^CRITICAL  (\S+)", one["message"], re.MULTILINE)}
        assert told <= {fault.cluster.name for fault in lasting}, "\n".join([*log, stack.text])
        for fault in lasting:
            is_unseen = not troubles.isdisjoint(fault.needs)
            fault.unseen_audits = fault.unseen_audits + 1 if is_unseen else fault.unseen_audits * (WRITES in troubles)
            fault.pages_max += WRITES in troubles
            if fault.pages and fault.unseen_audits == 2:
                fault.pages_max += 1
            # Only the function restore reads backups, and it doesn't run during an outage.
            is_unread = fault.kind == "not_restorable" and bool(outages)
            if (is_unseen or is_unread) and not fault.pages:
                fault.visible_at = max(fault.visible_at, aws.now)
            if any(map(fault.is_told_by, messages)):
                assert any(metric(aws, "NewFindingsCritical")[-1 - (TWICE in troubles) :])
                fault.is_recorded |= WRITES not in troubles
                fault.pages.append(aws.now)
                paged.add(fault.cluster.name)
            is_due = aws.now.replace(second=0, microsecond=0) + timedelta(
                minutes=15
            ) > fault.visible_at + PAGED_WITHIN + timedelta(minutes=1)
            assert is_due <= len(fault.pages) <= fault.pages_max, "\n".join([*log, stack.text])
            assert fault.cluster.name not in resolved or aws.now <= fault.visible_at + timedelta(minutes=1), "\n".join(
                log
            )

    assert not lasting and not paged, "\n".join([*log, stack.text])
    assert most_at_once > 1 and any(fault.times > 1 for fault in faults), "this seed tries too little"
