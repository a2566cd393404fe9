"""Kills the function before and after each of its calls. The schedule must complete the restore all the same.

One restore is enough for all calls. The next invocation only sees the record and the resources in AWS, so it doesn't
matter how many invocations were killed before. Repeated calls that only read are killed once.
"""

import json

import pytest

from function import FunctionError
from restore_rules import assert_runs_on, volumes_of

pytestmark = pytest.mark.usefixtures("restore_rules")


class Killer:
    """Kills the function before and after each call that is new."""

    def __init__(self, aws):
        self.aws = aws
        self.killed_at = set()
        aws.before_each_call.append(lambda call: self._kill_if_new(call, "before"))
        aws.after_each_call.append(lambda call: self._kill_if_new(call, "after"))

    def _kill_if_new(self, call, when):
        moment = (when, call.name, describe(call))
        if moment not in self.killed_at:
            self.killed_at.add(moment)
            self.aws.functions[call.access_key_id].kill()


def describe(call):
    if call.operation == "PutItem":
        return describe_record(json.loads(call.parameters["Item"]["record"]["S"]))
    if call.service == "ebs":
        return None
    parameters = {name: value for name, value in call.parameters.items() if name not in ("ClientToken", "SnapshotId")}
    return json.dumps(parameters if call.is_write else parameters.get("Filters"), sort_keys=True)


def describe_record(record):
    """The parts of the record that matter to the next invocation. Ids and times are different in each attempt."""
    latest = record["restores"][-1]
    volumes = [member["new"] for member in latest["members"].values() if member["new"]]
    written, created = [sum(new[field] is not None for new in volumes) for field in ("snapshot", "id")]
    return record["purpose"], latest["stage"], written, created, latest["masters"] is None, len(latest["saved"])


def is_recorded(aws, event):
    """Whether a restore by this event has begun."""
    items = aws.boto("dynamodb").scan(TableName="restores")["Items"]
    records = [json.loads(item["record"]["S"]) for item in items if "record" in item]
    restores = [restore for record in records if record["purpose"] == "Restores" for restore in record["restores"]]
    return any(restore["event"] == event or restore["id"] == event.get("restore_id") for restore in restores)


def send(aws, event):
    """Sends an event until there is an answer, or until the restore has begun."""
    for _ in range(200):
        try:
            return aws.invoke("restore", event)
        except FunctionError as error:
            assert error.type == "Runtime.ExitError", error
        if event.get("action") != "plan" and is_recorded(aws, event):
            return None
    raise AssertionError("each attempt made new calls")


def restore(aws, event, volumes_created):
    """Sends an event, and then does nothing. The schedule must complete the restore."""
    send(aws, event)
    answer = aws.finish_restore(event["cluster"])
    assert (answer["stage"], answer["problem"]) == ("done", None)
    created = {call.parameters["ClientToken"] for call in aws.calls if call.operation == "CreateVolume"}
    assert len(created) == volumes_created
    return volumes_of(answer)


@pytest.mark.parametrize("lost", [False, True], ids=["volumes there", "volumes lost"])
def test_a_restore(aws, lost):
    cluster = aws.cluster()
    cluster.back_up()
    if lost:
        cluster.lose_volumes()
    killer = Killer(aws)
    volumes = restore(aws, {"cluster": cluster.name}, volumes_created=6 if lost else 3)
    needed = {"ebs:StartSnapshot", "ebs:PutSnapshotBlock", "ebs:CompleteSnapshot", "ec2:CreateVolume", "ec2:CreateTags"}
    assert {name for _, name, _ in killer.killed_at} >= needed | {"ec2:TerminateInstances"}
    assert_runs_on(aws, cluster, volumes)


def test_a_plan_and_carrying_it_out(aws):
    cluster = aws.cluster(masters=1)
    cluster.back_up()
    Killer(aws)
    plan = send(aws, {"cluster": cluster.name, "action": "plan"})
    volumes = restore(aws, {"cluster": cluster.name, "restore_id": plan["restore_id"]}, volumes_created=1)
    assert_runs_on(aws, cluster, volumes)


def test_a_restore_that_replaces_another(aws):
    cluster = aws.cluster(etcd_clusters=("main",))
    cluster.back_up()
    with aws.schedule():
        aws.invoke("restore", {"cluster": cluster.name})
        aws.wait(until=lambda: any(call.operation == "DeleteTags" for call in aws.calls))
    for function in list(aws.functions.values()):
        function.kill()
    plan = aws.invoke("restore", {"cluster": cluster.name, "action": "plan"})
    Killer(aws)
    created = {call.parameters["ClientToken"] for call in aws.calls if call.operation == "CreateVolume"}
    volumes = restore(aws, {"cluster": cluster.name, "restore_id": plan["restore_id"]}, volumes_created=len(created) + 3)
    assert_runs_on(aws, cluster, volumes)
