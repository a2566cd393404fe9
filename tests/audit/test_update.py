"""A stack is updated from commit ca03db30 while it is busy. It repeats no alert and no job, and finishes its work.

`fixtures/update-from-ca03db30.json` has both tables as that commit has left them after the steps of `interrupt`.
"""

import json
import re
from contextlib import suppress
from itertools import count

import pytest

from harness.aws import SCHEDULED_EVENT, FunctionError
from harness.cases import cases
from harness.lambda_runtime import ROOT
from harness.restore_helpers import when_first, writes
from harness.stack import STORE, Stack, at_time

NAME = "k8s.mycompany.tld"
# These are hashes or random, so the fixture gets the ones of this run.
OTHER_IDS = re.compile(r"\b(?:r-[0-9a-f]{12}|policy-[0-9a-f]{17})\b")


@pytest.fixture(autouse=True)
def numbered_ids(monkeypatch):
    numbers = {}

    def next_id(prefix="", size=17):
        return f"{prefix}-{next(numbers.setdefault(prefix, count(1))):0{size}x}"

    monkeypatch.setattr("moto.ec2.utils.random_id", next_id)


def tables(aws):
    dynamodb = aws.boto("dynamodb")
    scanned = {name: dynamodb.scan(TableName=name)["Items"] for name in dynamodb.list_tables()["TableNames"]}
    return {name: sorted(items, key=lambda item: item["cluster"]["S"]) for name, items in scanned.items()}


def interrupt(aws, work):
    stack = Stack(aws, DRILL_INTERVAL_DAYS="1", HOURLY_RETAIN_COUNT="0")
    cluster = stack.add_cluster(etcd_clusters=("main",))
    cluster.write_spec(STORE)
    at_time(aws, "07:20")
    cluster.back_up_by_kops(STORE)
    if work != "drill":
        assert stack.run(minutes=30) == []
        cluster.lose_volumes()
        assert stack.run(minutes=30) == [f"CRITICAL: etcd is down, volumes lost for {NAME}"]
    if work != "incident":
        when_first(aws, "CompleteSnapshot", lambda: aws.kill_at(call=1))
        with suppress(FunctionError):
            aws.invoke("restore", SCHEDULED_EVENT if work == "drill" else {"cluster": NAME})
    return stack


def put_fixture(aws, work):
    text = json.dumps(json.loads((ROOT / "tests/fixtures/update-from-ca03db30.json").read_text())[work])
    old, new = (dict.fromkeys(OTHER_IDS.findall(one)) for one in (text, json.dumps(tables(aws))))
    for prefix in ("r-", "policy-"):
        for pair in zip(*([id for id in ids if id.startswith(prefix)] for ids in (old, new)), strict=True):
            text = text.replace(*pair)
    dynamodb = aws.boto("dynamodb")
    for name, items in tables(aws).items():
        for item in items:
            dynamodb.delete_item(TableName=name, Key={key: item[key] for key in item.keys() & {"cluster", "day"}})
    for name, items in json.loads(text).items():
        for item in items:
            dynamodb.put_item(TableName=name, Item=item)


@pytest.mark.parametrize("work", cases([], ["incident", "restore", "drill"]))
def test_an_update_repeats_no_alert_and_no_job_and_finishes(aws, work):
    stack = interrupt(aws, work)
    put_fixture(aws, work)
    earlier = len(writes(aws))
    subjects = stack.run(minutes=45)
    repeated = {call.operation for call in writes(aws)[earlier:]} & {"LockSnapshot", "StartSnapshot"}
    # A snapshot that was being written is written again.
    assert repeated <= (set() if work == "incident" else {"StartSnapshot"})
    if work == "incident":
        assert subjects == []
        aws.restore({"cluster": NAME})
    subjects += stack.run(minutes=60)
    assert [call.operation for call in writes(aws)[earlier:]].count("CreateVolume") == 1
    pages = [subject.partition(":")[0] for subject in subjects if subject.startswith(("CRITICAL", "WARN", "RESOLVED"))]
    assert pages == ([] if work == "drill" else ["RESOLVED"])
    assert stack.text.startswith("OK"), stack.text
    day = aws.invoke("audit", {"action": "report"})["days"][-1]
    assert (day["drill"], len(day["incidents"])) == ("passed", int(work != "drill"))
