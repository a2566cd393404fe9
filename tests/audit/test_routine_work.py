"""Rolling updates, nights and parked clusters with an etcd that lives, and the snapshots that updates leave behind."""

from datetime import datetime, timedelta
from functools import partial

import pytest

from harness.cases import cases
from harness.invariants import invoke_offered, run_commands
from harness.stack import STORE, Stack

# DLM takes the snapshot of main/a that the daily check reads. Those of b and c follow, 7 seconds apart.
RUN = datetime(2026, 11, 23, 6, 32)
EVENING = RUN - timedelta(hours=10)
# From `start_node` until its member has caught up.
STARTING = timedelta(seconds=8 + 6 + 60)
MEMBERS = ["main/a", "main/b", "main/c"]


class Night:
    """A stack, and a cluster with three members and a living etcd, on the day before the `RUN`."""

    def __init__(self, aws):
        aws.dlm_delay_seconds = (120, 120)
        self.aws, self.stack = aws, Stack(aws, DRILL_INTERVAL_DAYS="0")
        self.cluster = self.stack.add_cluster(control_plane_nodes=3)
        self.etcd = self.cluster.let_etcd_live()

    def keep_away(self, member, since, until=None):
        self.aws.clock.at(since, partial(self.cluster.stop_node, member))
        if until:
            self.aws.clock.at(until, partial(self.cluster.start_node, member))

    def until_morning(self):
        """Returns the subjects of the messages from the daily check until two audits have seen it."""
        self.aws.advance(seconds=(RUN + timedelta(minutes=20) - self.aws.now).total_seconds())
        return self.stack.run(minutes=30)

    def audit(self):
        return self.aws.command("audit").stdout

    def follow_the_step(self, text):
        """Returns what its audit prints."""
        assert "When that node has run for 10 minutes, take a backup, and audit again:" in " ".join(text.split())
        assert_harmless(text)
        self.aws.advance(minutes=11)
        self.cluster.back_up_by_kops(STORE)
        invoke_offered(self.aws, text)
        return self.audit()


@pytest.fixture
def night(aws):
    return Night(aws)


def assert_harmless(text):
    assert "delete-tags" not in text and "terminate-instances" not in text and "CRITICAL" not in text, text


@pytest.mark.parametrize("away", cases([2], [1]))
def test_a_rolling_update_across_the_run_is_no_finding(night, away):
    for index, member in enumerate(MEMBERS):
        since = RUN + timedelta(minutes=6 * (index - away) - 3)
        night.keep_away(member, since, until=since + timedelta(minutes=4))
    assert night.until_morning() == []
    assert night.stack.text.startswith("OK") and night.audit().startswith("OK")


@pytest.mark.parametrize("seconds_after_run", cases([300], [-30]))
def test_a_node_that_is_back_after_a_night_is_not_terminated(aws, night, seconds_after_run):
    night.keep_away("main/c", EVENING, until=RUN + timedelta(seconds=seconds_after_run))
    assert night.until_morning() == ["WARNING: etcd warning for k8s.mycompany.tld"]
    alert = aws.messages[-1]["message"]
    assert "main/c of k8s.mycompany.tld was switched off, or is cut off" in alert
    assert night.follow_the_step(alert).startswith("OK")
    assert night.stack.run(minutes=15) == [] and night.stack.text.startswith("OK")


@pytest.mark.slow
@pytest.mark.parametrize("since", [EVENING, RUN - timedelta(seconds=3)], ids=["in the evening", "during the run"])
def test_a_cluster_whose_nodes_have_stopped_seconds_apart_is_no_finding(night, since):
    for index, member in enumerate(reversed(MEMBERS)):
        night.keep_away(member, since + timedelta(seconds=5 * index))
    assert night.until_morning() == []
    assert night.stack.audits[-1]["findings"] == []


@pytest.mark.slow
def test_a_cluster_that_starts_during_the_run_keeps_its_nodes(aws, night):
    for member in MEMBERS:
        night.keep_away(member, EVENING, until=RUN + timedelta(seconds=10) - STARTING)
    assert night.until_morning() == ["WARNING: etcd warning for k8s.mycompany.tld"]
    assert [finding["member"] for finding in night.stack.audits[-1]["findings"]] == ["a", "b"]
    assert night.follow_the_step(aws.messages[-1]["message"]).startswith("OK")


@pytest.mark.slow
def test_lost_writes_are_told(aws, night):
    night.etcd.lost_writes["main/c"] = 2_000
    assert night.until_morning() == ["WARNING: etcd warning for k8s.mycompany.tld"]
    alert, others = aws.messages[-1]["message"], {*night.cluster.members} - {"main/c"}
    assert "main/c of k8s.mycompany.tld has lost writes" in alert
    run_commands(aws, alert)
    assert {*night.cluster.members} == others


@pytest.mark.slow
@pytest.mark.parametrize("can_join", [True, False])
def test_a_member_that_is_cut_off_gets_one_new_node_for_each_backup_that_shows_it(aws, night, can_join):
    node = night.cluster.attached()["main/c"]
    aws.clock.at(EVENING, lambda: night.etcd.cut_off.add(node if can_join else "main/c"))
    assert night.until_morning() == ["WARNING: etcd warning for k8s.mycompany.tld"]
    assert f"--instance-ids {node}\n" in aws.messages[-1]["message"]
    run_commands(aws, aws.messages[-1]["message"])
    aws.advance(minutes=1)

    text = night.follow_the_step(night.audit())
    if can_join:
        assert text.startswith("OK")
    else:
        assert text.startswith("WARNING") and f"--instance-ids {night.cluster.attached()['main/c']}\n" in text


def leave_snapshots(aws, cluster, number):
    """So many hourly snapshots of a root volume that is gone are past their retention."""
    [policy], [node] = aws.policies, cluster.control_plane_nodes
    root = aws.ec2.get_instance(node).block_device_mapping["/dev/xvda"].volume_id
    of_dlm = {"aws:dlm:lifecycle-policy-id": policy, "aws:dlm:lifecycle-schedule-name": "Hourly etcd snapshots"}
    for _ in range(number):
        aws.take_snapshot(root, aws.ec2.tags[root] | of_dlm)
    aws.boto("ec2").terminate_instances(InstanceIds=[node])
    aws.advance(hours=26)


def test_many_leftovers_warn_once_and_never_beside_a_loss_until_they_are_pruned(aws, stack):
    cluster = stack.add_cluster()
    leave_snapshots(aws, cluster, 1_001)
    assert stack.run(minutes=45) == ["WARNING: retention wrong for k8s.mycompany.tld"]
    alert = aws.messages[-1]["message"]
    assert "k8s.mycompany.tld has 1001 snapshots that are past their retention" in alert
    assert "Plan to delete 1001 snapshots" in invoke_offered(aws, alert)["text"]

    cluster.lose_volumes()
    assert stack.run(minutes=30) == ["CRITICAL: volume missing for k8s.mycompany.tld"]
    assert "prune" not in stack.text
    aws.restore({"cluster": cluster.name})
    earlier = len(aws.messages)
    assert stack.run(minutes=30) == ["RESOLVED: volume missing for k8s.mycompany.tld"]
    assert "These warnings stand: retention_wrong." in aws.messages[earlier]["message"]

    assert aws.command("prune", cluster.name, "--yes").returncode == 0
    assert stack.run(minutes=15) == [] and stack.text.startswith("OK")


def test_a_deleted_cluster_gets_no_warning_about_its_leftovers(aws, stack):
    cluster = stack.add_cluster()
    leave_snapshots(aws, cluster, 1_001)
    stack.delete(cluster)
    for days, kinds in [(0, ["volume_missing"]), (5, [])]:
        aws.advance(days=days)
        assert [finding["kind"] for finding in aws.invoke("audit", {})["findings"]] == kinds
    assert not [sent for sent in aws.messages if "prune" in sent["message"]]
