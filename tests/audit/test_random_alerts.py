"""Faults begin, end and return at random while the stack's schedules run, beside each other and beside warnings.

Each fault must page within 30 minutes of when the audit can see it, and only once. RESOLVED must never come while one
lasts, and must come after the last one. No cluster without a fault may page. Calls are denied, and answers get lost.

SEEDS=20 .venv/bin/python -m pytest -n 2 tests/audit/test_random_alerts.py
"""

import os
import random
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import pytest

from harness.fleet import Cluster
from harness.images import put_on, replaced_image
from harness.invariants import invoke_offered
from harness.restore_helpers import apply, plan, refusal
from harness.stack import STORE, Stack, metric

pytestmark = pytest.mark.slow

AUDITS = 70
PAGED_WITHIN = timedelta(minutes=30)
OUTAGES = ["dlm *", "s3 *", "ec2 DescribeInstances", "dynamodb Scan"]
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
    # The audit can't see it during an outage of these services.
    needs: tuple[str, ...] = ()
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
            cluster.update_by_kops()
            aws.boto("ec2").terminate_instances(InstanceIds=[node])
            aws.advance(minutes=3)

        yield Fault(cluster, parts, "volume_missing", member, lambda: cluster.lose_volumes(member), replace)


def of_cluster(aws, stack, cluster):
    s3, keys = aws.boto("s3"), cluster.file_in(STORE, "pki/private/kubernetes-ca/keyset.yaml")
    yield Fault(
        cluster,
        {"keys"},
        "state_store_unsafe",
        "private keys",
        lambda: s3.delete_object(**keys),
        lambda: s3.put_object(**keys, Body=b"secret"),
        needs=("s3",),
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
        needs=("s3",),
        hidden_for=timedelta(minutes=45),
    )

    def empty():
        aws.advance(minutes=1)
        put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
        s3.put_object(**cluster.file_in(STORE, "backups/etcd/main/control/etcd-cluster-created"), Body="{}")
        cluster.back_up_by_kops(STORE)

    def restore_earlier():
        assert apply(aws, invoke_offered(aws, refusal(plan, aws, cluster).message))["stage"] == "done"

    everything = {"keys", "etcd", "volumes of main/a", "volumes of events/a"}
    yield Fault(
        cluster,
        everything,
        "volume_missing",
        "no etcd volumes",
        cluster.lose_volumes,
        lambda: aws.restore({"cluster": cluster.name}),
    )
    yield Fault(cluster, everything, "not_restorable", "empty", empty, restore_earlier, needs=("s3", "dynamodb"))


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "3"))))
def test_each_fault_pages_once_and_resolved_is_true(aws, seed):
    chance, trouble = random.Random(seed), random.Random(-seed - 1)
    aws.advance(hours=1)
    stack = Stack(aws)
    large, small = stack.add_cluster(control_plane_nodes=3), stack.add_cluster("dev.mycompany.tld")
    members = [(large, "main/b"), (large, "events/a"), (small, "main/a")]
    faults = [fault for cluster, member in members for fault in of_member(aws, cluster, member)]
    faults += [*of_cluster(aws, stack, large), *of_cluster(aws, stack, small)]
    assert stack.run(minutes=30) == []
    # These two warnings stand all the time. The first has the kind of a fault.
    aws.boto("s3").put_bucket_versioning(Bucket="my-kops-state", VersioningConfiguration={"Status": "Suspended"})
    aws.settings["RETAIN_COUNT"] = "7"
    lasting, paged, log, most_at_once = [], set(), [], 0

    def may_begin(fault):
        others = [one for one in lasting if one.cluster is fault.cluster]
        return aws.now >= fault.forgotten_at and not any(one.parts & fault.parts for one in others)

    for audit in range(AUDITS + 8):
        for fault in [one for one in lasting if one.pages and (audit >= AUDITS or chance.random() < 0.35)]:
            fault.mend()
            lasting.remove(fault)
            fault.forgotten_at = aws.now + timedelta(minutes=45)
            log.append(f"{aws.now:%R} end of {fault.kind} {fault.words} of {fault.cluster.name}")
        if audit < AUDITS - 6 and chance.random() < 0.5 and may_begin(fault := chance.choice(faults)):
            fault.begin()
            fault.visible_at, fault.pages, fault.times = aws.now + fault.hidden_for, [], fault.times + 1
            fault.unseen_audits, fault.pages_max = 0, 1
            lasting.append(fault)
            log.append(f"{aws.now:%R} {fault.kind} {fault.words} of {fault.cluster.name}")
        most_at_once = max(most_at_once, len(lasting))

        has_outage = chance.random() < 0.15 and audit < AUDITS
        service, operation = trouble.choice(OUTAGES).split() if has_outage else ("no outage", "*")
        lost = aws.fail(*trouble.choice(LOST_ANSWERS).split(), drop_answer=True)
        outage, earlier = aws.fail(service, operation, count=10**6, code="AccessDenied", status=403), len(aws.messages)
        try:
            stack.run(minutes=15, only=("audit",) if has_outage else ("restore", "audit"))
        finally:
            outage.count = lost.count = 0
        messages = aws.messages[earlier:]
        log += [f"{aws.now:%R} {service}", *(message["subject"] for message in messages)]
        resolved = {name for one in messages for name in re.findall(r"of (\S+) is resolved", one["message"])}
        paged -= resolved
        told = {name for one in messages for name in re.findall(r"^CRITICAL  (\S+)", one["message"], re.MULTILINE)}
        assert told <= {fault.cluster.name for fault in lasting}, "\n".join([*log, stack.text])
        for fault in lasting:
            fault.unseen_audits = fault.unseen_audits + 1 if service in fault.needs else 0
            if fault.pages and fault.unseen_audits == 2:
                fault.pages_max += 1
            if service in fault.needs and not fault.pages:
                fault.visible_at = max(fault.visible_at, aws.now)
            if any(map(fault.is_told_by, messages)):
                assert metric(aws, "NewFindingsCritical")[-1] > 0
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
