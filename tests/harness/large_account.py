"""An account with hundreds of clusters. moto is too slow for so many, so this shows one cluster under many names.

Each copy has its own ids, records and snapshot locks. All else is the original's, and only the original can change.
"""

import json
import re
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import date, datetime, timedelta
from typing import Any
from unittest.mock import patch

from harness.aws import SCHEDULED_EVENT, Aws
from harness.emulated_aws.call import Answer, AwsError, Call, answer_of, answer_of_error, read_call
from harness.fleet import FULL_SIZE, Cluster
from harness.stack import STORE

Item = dict[str, Any]

KOPS_BACKUPS = 260
_NAME = re.compile(rb"k(\d{3})\.mycompany\.tld")
# The first eight digits of an id become `fffff` and the number of the copy.
_ID = re.compile(rb"\b(vol|snap|i|lt)-[0-9a-f]{8}([0-9a-f]{9})\b")
_ID_OF_COPY = re.compile(rb"\b(vol|snap|i|lt)-fffff(\d{3})([0-9a-f]{9})\b")
_RESTORE = re.compile(rb"\br-[0-9a-f]{12}\b")
# The lists of a whole account: the element with the items, the one that each item has once, and the size of a page.
_LISTS = {
    "DescribeVolumes": (b"volumeSet", b"<size>", 1000),
    "DescribeSnapshots": (b"snapshotSet", b"<volumeSize>", 1000),
    "DescribeAutoScalingGroups": (b"AutoScalingGroups", b"<MinSize>", 50),
}


def name_of(number: int) -> str:
    return f"k{number:03}.mycompany.tld"


class Table:
    """The stack's table. Like DynamoDB, it returns a scan in pages of 1 MB."""

    def __init__(self) -> None:
        self.items: dict[str, Item] = {}

    def record(self, key: str) -> Item:
        record: Item = json.loads(self.items[key]["record"]["S"])
        return record

    def answer(self, call: Call) -> Answer:
        request = json.loads(call.request.body)
        key = (request.get("Key") or request.get("Item") or request.get("ExclusiveStartKey") or {}).get("cluster", {})
        key, values = key.get("S", ""), request.get("ExpressionAttributeValues", {})
        match call.operation:
            case "GetItem":
                return answer_of(call, {"Item": self.items[key]} if key in self.items else {})
            case "Scan":
                return answer_of(call, self._page_after(key, [*request.get("ExpressionAttributeNames", {}).values()]))
            case "PutItem":
                if self.items.get(key, {}).get("version", values[":expected"]) != values[":expected"]:
                    return answer_of_error(call, AwsError("ConditionalCheckFailedException", "It has changed."))
                self.items[key] = request["Item"]
            case "UpdateItem":
                item = self.items.setdefault(key, dict(request["Key"]))
                for alias, name in request["ExpressionAttributeNames"].items():
                    item.pop(name, None)
                    item |= {name: values[":value"]} if alias == "#name" else {}
            case "DeleteItem":
                self.items.pop(key, None)
        return answer_of(call, {})

    def _page_after(self, start: str, attributes: list[str]) -> Item:
        """The size of a page counts all attributes, even if only some are asked for."""
        keys, page, size = sorted(self.items), [], 0
        for key in keys[bisect_right(keys, start) :]:
            page.append({name: it for name, it in self.items[key].items() if name in attributes or not attributes})
            size += sum(len(value["S"]) for value in self.items[key].values())
            if size >= 1 << 20:
                return {"Items": page, "LastEvaluatedKey": {"cluster": {"S": key}}}
        return {"Items": page}


class Journal:
    """The stack's second table. A day of 500 clusters fits into one page."""

    def __init__(self) -> None:
        self.days: dict[str, dict[str, Item]] = {}

    def answer(self, call: Call) -> Answer:
        request = json.loads(call.request.body)
        if call.operation == "PutItem":
            item = request["Item"]
            self.days.setdefault(item["day"]["S"], {})[item["cluster"]["S"]] = item
            return answer_of(call, {})
        items = [*self.days.get(request["ExpressionAttributeValues"][":key"]["S"], {}).values()]
        return Answer(200, {"Content-Type": "application/x-amz-json-1.0"}, json.dumps({"Items": items}).encode())

    def repeat_last_day(self, days: int) -> None:
        """The days before it get the same entries."""
        last = max(self.days)
        for back in range(1, days):
            day = str(date.fromisoformat(last) - timedelta(days=back))
            self.days[day] = json.loads(json.dumps(self.days[last]).replace(last, day))


class LargeAccount:
    """`original` is the cluster with the number 0. Call `refresh` after a change of it."""

    original: Cluster

    def __init__(self, aws: Aws) -> None:
        self.aws, self._answer_of_original = aws, aws._answer
        self.clusters = 1
        self.table, self.journal = Table(), Journal()
        self.locks: dict[str, Item] = {}
        self._ids: dict[bytes, bytes] = {}
        self._known: dict[tuple[str, str, bytes], tuple[Answer, int]] = {}

    def refresh(self) -> None:
        self._known.clear()

    def multiply(self, clusters: int) -> None:
        """From now on, there are so many clusters. Each copy gets the records and locks of the original."""
        items = json.dumps({key: item for key, item in self.table.items.items() if key.startswith(name_of(0))})
        locks = dict(self.locks)
        for number in range(1, clusters):
            self.table.items |= json.loads(self._to_copy(items.encode(), number))
            for id, lock in locks.items():
                copy = self._to_copy(id.encode(), number).decode()
                self.locks[copy] = lock | {"SnapshotId": copy}
        self.clusters = clusters
        self.refresh()

    def answer(self, call: Call, *permissions: Any) -> Answer:
        if call.access_key_id == self.aws.access_key_id or call.service in ("lambda", "sns"):
            return self._answer_of_original(call, *permissions)
        if call.service == "dynamodb":
            return (self.journal if b'"TableName":"journal"' in call.request.body else self.table).answer(call)
        if call.operation in ("LockSnapshot", "DescribeLockedSnapshots"):
            return answer_of(call, self._lock(call) if call.is_write else self._list_locks(call))
        text = call.request.path.encode() + call.request.body[:10_000]
        if (name := _NAME.search(text)) and int(name[1]):
            return self._answer_of_copy(call, int(name[1]))
        if id := _ID_OF_COPY.search(text):
            return self._answer_of_copy(call, int(id[2]))
        if call.operation in _LISTS and not name and not _ID.search(text) and not _RESTORE.search(text):
            return self._page(call)
        if call.is_write and not call.parameters.get("DryRun"):
            self.refresh()
        return self._answer_of_original(call, *permissions)

    def _ask_original(self, call: Call, path: bytes, body: bytes) -> Answer:
        key = call.request.method, path.decode(), re.sub(rb"&ClientToken=[^&]*", b"", body)
        if key not in self._known:
            asked = read_call(replace(call.request, path=path.decode(), body=body), call.at)
            assert not asked.is_write or asked.parameters.get("DryRun"), f"a copy can't be changed: {asked}"
            self._known[key] = self._answer_of_original(asked), asked.listed
        answer, call.listed = self._known[key]
        return answer

    def _answer_of_copy(self, call: Call, number: int) -> Answer:
        path, body = self._to_original(call.request.path.encode()), self._to_original(call.request.body)
        answer = self._ask_original(call, path, body)
        if call.operation == "GetSnapshotBlock" or b".gz" in path:
            return answer
        headers = {name: value for name, value in answer.headers.items() if "checksum" not in name.lower()}
        return Answer(answer.status, headers, self._to_copy(answer.body, number))

    def _page(self, call: Call) -> Answer:
        """A page has whole clusters."""
        element, mark, size = _LISTS[call.operation]
        answer = self._ask_original(call, b"/", re.sub(rb"&NextToken=\d+", b"", call.request.body))
        if not (count := answer.body.count(mark)):
            return answer
        before, items, after = re.split(b"</?%s>" % element, answer.body)
        first = int(call.parameters.get("NextToken", 0))
        end = min(first + max(round(size / count), 1), self.clusters)
        name = b"nextToken" if call.service == "ec2" else b"NextToken"
        token = b"<%s>%d</%s>" % (name, end, name) if end < self.clusters else b""
        copies = b"".join(self._to_copy(items, number) for number in range(first, end))
        call.listed = count * (end - first)
        return replace(answer, body=b"%s<%s>%s</%s>%s%s" % (before, element, copies, element, token, after))

    def _lock(self, call: Call) -> Item:
        id, until = call.parameters["SnapshotId"], call.at + timedelta(days=call.parameters["LockDuration"])
        self.locks[id] = {"SnapshotId": id, "LockState": "governance", "LockCreatedOn": call.at, "LockExpiresOn": until}
        return self.locks[id]

    def _list_locks(self, call: Call) -> Item:
        locks = [self.locks[id] for id in call.parameters.get("SnapshotIds") or self.locks if id in self.locks]
        first = int(call.parameters.get("NextToken", 0))
        page = locks[first : first + 1000]
        call.listed = len(page)
        return {"Snapshots": page, "NextToken": str(first + 1000) if first + 1000 < len(locks) else None}

    def _to_copy(self, text: bytes, number: int) -> bytes:
        def rename(id: re.Match[bytes]) -> bytes:
            self._ids[id[2]] = id[0]
            return b"%s-fffff%03d%s" % (id[1], number, id[2])

        return _ID.sub(rename, text).replace(name_of(0).encode(), name_of(number).encode()) if number else text

    def _to_original(self, text: bytes) -> bytes:
        return _ID_OF_COPY.sub(lambda id: self._ids.get(id[3], id[0]), _NAME.sub(name_of(0).encode(), text))


@contextmanager
def large_account(aws: Aws, clusters: int, days: int = 15) -> Iterator[LargeAccount]:
    """A stack that has run for some days, at 06:45. The daily runs of that day aren't due yet.

    Each cluster has three members, kops's backups, up to six locks and 20 drills.
    """
    account = LargeAccount(aws)
    with patch.object(aws, "_answer", account.answer):
        aws.settings["STATE_STORE"] = STORE
        aws.invoke("converge", SCHEDULED_EVENT)
        account.original = cluster = aws.cluster(name_of(0), volume=FULL_SIZE)
        cluster.write_control_files(STORE.removeprefix("s3://"))
        cluster.write_spec(STORE)
        end = (aws.now + timedelta(days=days)).replace(hour=6, minute=45, second=0)
        for left in reversed(range(min(KOPS_BACKUPS - 1, days * 20))):
            aws.advance(seconds=(end - timedelta(hours=left) - aws.now).total_seconds())
            cluster.back_up_by_kops(STORE)
        aws.invoke("restore", SCHEDULED_EVENT, settings={"DRILL_INTERVAL_DAYS": "7"})
        _add_history(account, days)
        account.refresh()
        aws.invoke("audit", {"alert": "changes"})
        account.multiply(clusters)
        aws.calls.clear()
        aws.messages.clear()
        yield account


def _add_history(account: LargeAccount, days: int) -> None:
    """Gives the original the records and locks that weeks of runs would have left."""
    aws, items, name = account.aws, account.table.items, name_of(0)
    drills = account.table.record(f"{name}/drill")
    [drill] = drills["entries"]
    times = {field: datetime.fromisoformat(drill[field]) for field in ("started_at", "stage_began_at")}
    weekly = [
        drill | {field: (at - timedelta(weeks=back)).isoformat() for field, at in times.items()}
        for back in reversed(range(min(20, 2 * days)))
    ]
    items[f"{name}/drill"]["record"]["S"] = json.dumps(drills | {"entries": weekly})
    # Of kops's backups, those of the last day are remembered, and one of each earlier day. So are the daily snapshots.
    read = items[f"{name}/backups"]
    of_kops = next(value for id, value in read.items() if id.startswith("20"))
    files = aws.boto("s3").list_objects_v2(Bucket="my-kops-state", Prefix=f"{name}/backups/etcd/main/20")["Contents"]
    names = sorted({file["Key"].split("/")[-2] for file in files})
    of_main = [one for id, one in aws.ec2.snapshots.items() if "k8s.io/etcd/main" in aws.ec2.tags[id]]
    remembered = names[::24] + names[-24:] + [one.id for one in of_main if one.start_time.hour == 6]
    items[f"{name}/backups"] = dict.fromkeys(remembered, of_kops) | read
    [lock] = account.locks.values()
    volume = aws.ec2.snapshots[lock["SnapshotId"]].volume_id
    daily = [id for id, one in aws.ec2.snapshots.items() if one.volume_id == volume and one.start_time.hour == 6]
    account.locks |= {id: lock | {"SnapshotId": id} for id in daily[-7:-2]}
