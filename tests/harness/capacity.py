"""Counts the units for which DynamoDB charges a table on demand.

https://docs.aws.amazon.com/amazondynamodb/latest/developerguide/read-write-operations.html
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import ceil
from typing import Any
from unittest.mock import patch

from harness.aws import Aws
from harness.emulated_aws.call import Answer, Call, read_call

Item = dict[str, dict[str, str]]


@dataclass
class Units:
    read: float = 0.0
    written: int = 0


def size_of(item: Item) -> int:
    """The tables have texts, and one number. Their names count, too."""
    return sum(len(name.encode()) + len("".join(value.values()).encode()) for name, value in item.items())


@contextmanager
def counted_units(aws: Aws) -> Iterator[Units]:
    """A read costs a unit for each 4 KB, or half if it isn't consistent. A write costs one for each KB of its item."""
    units, answer_of = Units(), aws._answer

    def ask(call: Call, operation: str, request: dict[str, Any]) -> Any:
        body = json.dumps(request).encode()
        changed = {"x-amz-target": f"DynamoDB_20120810.{operation}", "content-length": str(len(body))}
        again = replace(call.request, headers=call.request.headers | changed, body=body)
        return json.loads(answer_of(read_call(again, call.at)).body)

    def stored_size(call: Call, request: dict[str, Any]) -> int:
        key = request.get("Key") or {name: it for name, it in request["Item"].items() if name in ("day", "cluster")}
        found = ask(call, "GetItem", {"TableName": request["TableName"], "Key": key, "ConsistentRead": True})
        return size_of(found.get("Item", {}))

    def count(call: Call, *permissions: Any) -> Answer:
        if call.service != "dynamodb" or call.access_key_id == aws.access_key_id:
            return answer_of(call, *permissions)
        request = json.loads(call.request.body)
        is_read = call.operation in ("GetItem", "Query", "Scan")
        before = 0 if is_read else stored_size(call, request)
        answer = answer_of(call, *permissions)
        if is_read:
            found = json.loads(answer.body)
            if call.operation == "Scan":
                # A scan costs as much as the whole items, whichever attributes it asks for.
                whole = request.keys() - {"ProjectionExpression", "ExpressionAttributeNames"}
                found = ask(call, "Scan", {name: request[name] for name in whole})
            size = sum(map(size_of, found.get("Items", [found.get("Item", {})])))
            units.read += max(ceil(size / 4096), 1) * (1 if request.get("ConsistentRead") else 0.5)
        else:
            units.written += max(ceil(max(before, stored_size(call, request)) / 1024), 1)
        return answer

    with patch.object(aws, "_answer", count):
        yield units
