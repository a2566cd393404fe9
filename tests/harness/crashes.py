"""Kills the function `restore` at each of its calls."""

import json
import re

from harness.lambda_runtime import FunctionError


class Killer:
    """Kills the function before and after each call that is new."""

    def __init__(self, aws, cluster):
        self.aws, self.cluster = aws, cluster
        self.moments = set()
        self.stage = "planned"
        aws.before_each_call.append(lambda call: self._kill_if_new(call, "before"))
        aws.after_each_call.append(lambda call: self._kill_if_new(call, "after"))

    def calls_in(self, stage):
        return {name for at, when, name, _ in self.moments if (at, when) == (stage, "after")}

    def _kill_if_new(self, call, when):
        moment = (self.stage, when, call.name, self._describe(call))
        if (call.operation, when) == ("PutItem", "after") and (restores := recorded_restores(self.aws, self.cluster)):
            self.stage = restores[-1]["stage"]
        if moment not in self.moments:
            self.moments.add(moment)
            self.aws.functions[call.access_key_id].kill()

    def _describe(self, call):
        parameters = call.parameters
        if call.operation == "PutItem":
            key, record = (parameters["Item"][name]["S"] for name in ("cluster", "record"))
            return describe_restore(json.loads(record)["entries"][-1]) if key == self.cluster.name else key
        if call.service == "ebs":
            return None
        if call.service == "s3":
            return without_ids(parameters.get("Key") or parameters.get("Prefix") or "")
        parameters = {name: value for name, value in parameters.items() if name not in ("ClientToken", "SnapshotId")}
        return without_ids(json.dumps(parameters if call.is_write else parameters.get("Filters"), sort_keys=True))


def describe_restore(restore):
    """The parts of a restore that matter to the next invocation."""
    volumes = [
        sum(new[field] is not None for new in restore["volumes"].values()) for field in ("snapshot", "unverified", "id")
    ]
    return (
        restore["stage"],
        without_ids(json.dumps(restore["step"])),
        *volumes,
        restore["control_plane_nodes"] is None,
        len(restore["rollback"]),
    )


def without_ids(text):
    """Times and the ids of restores and snapshots may be different in each attempt."""
    return re.sub(r"\b(r|snap)-[\w-]+|\d{4}-\d\d-\d\dT[\d:.]+Z", "", text)


def recorded_restores(aws, cluster):
    table = aws.default_settings()["RESTORES_TABLE"]
    item = aws.boto("dynamodb").get_item(TableName=table, Key={"cluster": {"S": cluster.name}}).get("Item")
    return json.loads(item["record"]["S"])["entries"] if item else []


def send(aws, cluster, event):
    """Sends an event until there is an answer, or until a restore has begun."""
    earlier = len(recorded_restores(aws, cluster))
    for _ in range(200):
        try:
            return aws.invoke("restore", event)
        except FunctionError as error:
            assert error.type == "Runtime.ExitError", error
        if len(recorded_restores(aws, cluster)) > earlier:
            return None
    raise AssertionError("each attempt made new calls")
