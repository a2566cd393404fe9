"""Calls to AWS. botocore's service models are used to read HTTP requests and to write the answers."""

import itertools
import json
import re
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache, cached_property, lru_cache
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

from botocore.model import OperationModel, Shape
from moto.core.parse import PROTOCOL_PARSERS
from moto.core.utils import get_service_model

from .server import Request

_SIGNED = re.compile(r"Credential=([^/]+)/\d+/([^/]+)/([^/]+)/aws4_request")
_HEADERS_OF_ATTEMPT = {"amz-sdk-invocation-id", "amz-sdk-request", "authorization", "x-amz-date", "x-amzn-trace-id"}
_request_numbers = itertools.count()


class AwsError(Exception):
    """An error that AWS returns."""

    def __init__(self, code: str, message: str, status: int = 400, **more: str) -> None:
        """`more` has further fields for errors in JSON."""
        super().__init__(message)
        self.code, self.message, self.status, self.more = code, message, status, more


@dataclass
class Answer:
    """An HTTP answer."""

    status: int
    headers: dict[str, str]
    body: bytes


# From an operation that keeps the request, and answers it by itself.
LATER = Answer(0, {}, b"")


@dataclass(eq=False)
class Call:
    """A call to AWS."""

    request: Request = field(repr=False)
    at: datetime
    service: str
    operation: str
    access_key_id: str
    region: str
    number: int = 0
    # How many items a listing of EC2 has returned.
    listed: int = 0
    # Whether IAM denies a KMS key that EC2 only uses after it has answered.
    is_key_denied: bool = False
    request_id: str = field(default_factory=lambda: f"5eedca11-0000-4000-8000-{next(_request_numbers):012x}")

    @cached_property
    def parameters(self) -> dict[str, Any]:
        """The parameters, with the same names as in boto3. Equal reads share them, so don't change them."""
        request = self.request
        if self.service == "dynamodb":
            return json.loads(request.body)
        headers = tuple(header for header in request.headers.items() if header[0] not in _HEADERS_OF_ATTEMPT)
        parse = _parameters if self.is_write else _parameters_of_read
        return parse(self.service, self.operation, request.method, request.path, headers, request.body)

    @property
    def is_write(self) -> bool:
        return not self.operation.startswith(("Describe", "Get", "Head", "Invoke", "List", "Query", "Scan"))

    @property
    def name(self) -> str:
        return f"{self.service}:{self.operation}"


def _parameters(
    service: str, operation: str, method: str, path: str, headers: tuple[tuple[str, str], ...], body: bytes
) -> dict[str, Any]:
    model, url = _operation_model(service, operation), urlsplit(path)
    is_form = model.service_model.protocol in ("ec2", "query")
    values = parse_qsl(body.decode() if is_form else url.query, keep_blank_values=True)
    parser = PROTOCOL_PARSERS[model.service_model.protocol](model, map_type=dict)
    parsed = parser.parse(
        {
            "method": method,
            "values": _Values(values),
            "headers": dict(headers),
            "body": body,
            "url_path": url.path,
            "url_params": _match_path(service, method, path)[1],
        }
    )
    return parsed or {}


# The schedule and the audit repeat the same reads all day.
_parameters_of_read = lru_cache(maxsize=2000)(_parameters)


class _Values(dict[str, str]):
    """The fields of a form or query, in the type that moto's parsers need."""

    def __init__(self, pairs: list[tuple[str, str]]) -> None:
        super().__init__(pairs)
        self._pairs = pairs

    def getlist(self, name: str) -> list[str] | None:
        return [value for key, value in self._pairs if key == name] or None


def read_call(request: Request, at: datetime) -> Call:
    signed = _SIGNED.search(request.headers.get("authorization", ""))
    if not signed:
        raise ValueError(f"the request isn't signed: {request}")
    access_key_id, region, service = signed.groups()
    if target := request.headers.get("x-amz-target"):
        operation = target.rpartition(".")[2]
    elif request.method == "POST" and (action := re.match(rb"(?:.*&)??Action=(\w+)", request.body)):
        operation = action[1].decode()
    else:
        operation = _match_path(service, request.method, request.path)[0]
    return Call(request, at, service, operation, access_key_id, region)


@lru_cache(maxsize=2000)
def _match_path(service: str, method: str, path: str) -> tuple[str, dict[str, str]]:
    """The operation of a REST service, and the parameters in the path."""
    url = urlsplit(path)
    query = {*parse_qsl(url.query, keep_blank_values=True)}
    for operation in _rest_operations(service):
        if operation.method == method and operation.query <= query and (match := operation.path.fullmatch(url.path)):
            return operation.name, {name: unquote(value) for name, value in match.groupdict().items()}
    return "", {}


class _RestOperation(NamedTuple):
    name: str
    method: str
    path: re.Pattern[str]
    query: set[tuple[str, str]]


@cache
def _rest_operations(service: str) -> list[_RestOperation]:
    """Operations with a longer path or query come first, and those that need fewer parameters."""
    model = get_service_model(service)
    operations = []
    for name in model.operation_names:
        operation = model.operation_model(name)
        path, _, query = operation.http["requestUri"].partition("?")
        pattern = re.sub(r"\\{(\w+)\\}", r"(?P<\1>[^/]+)", re.sub(r"\\{(\w+)\\\+\\}", r"(?P<\1>.+)", re.escape(path)))
        required = {*parse_qsl(query, keep_blank_values=True)}
        needs = len(operation.input_shape.required_members) if operation.input_shape else 0
        found = _RestOperation(name, operation.http["method"], re.compile(pattern + "/?"), required)
        operations.append((-len(required), -len(pattern), needs, found))
    return [found for *_, found in sorted(operations, key=lambda operation: operation[:3])]


def answer_of(call: Call, result: dict[str, Any]) -> Answer:
    """Writes a result in the protocol of the service. `result` has the same names as in boto3."""
    model = _operation_model(call.service, call.operation)
    if model.service_model.protocol not in ("ec2", "query"):
        return Answer(200, {"Content-Type": "application/json"}, json.dumps(result).encode())
    body = _to_xml(model.output_shape, result) if model.output_shape else "<return>true</return>"
    if call.service == "ec2":
        body = f"<requestId>{call.request_id}</requestId>{body}"
    else:
        metadata = f"<ResponseMetadata><RequestId>{call.request_id}</RequestId></ResponseMetadata>"
        body = f"<{call.operation}Result>{body}</{call.operation}Result>{metadata}"
    text = f"<{call.operation}Response>{body}</{call.operation}Response>"
    return Answer(200, {"Content-Type": "text/xml;charset=UTF-8"}, text.encode())


def answer_of_error(call: Call, error: AwsError) -> Answer:
    code, message = escape(error.code), escape(error.message)
    if call.service == "ec2":
        text = (
            f"<Response><Errors><Error><Code>{code}</Code><Message>{message}</Message></Error></Errors>"
            f"<RequestID>{call.request_id}</RequestID></Response>"
        )
    elif call.service == "s3":
        text = f"<Error><Code>{code}</Code><Message>{message}</Message><RequestId>{call.request_id}</RequestId></Error>"
    elif get_service_model(call.service).protocol == "query":
        text = (
            f"<ErrorResponse><Error><Type>Sender</Type><Code>{code}</Code><Message>{message}</Message></Error>"
            f"<RequestId>{call.request_id}</RequestId></ErrorResponse>"
        )
    else:
        fields = {"__type": error.code, "message": error.message, "Message": error.message, **error.more}
        headers = {"Content-Type": "application/json", "x-amzn-ErrorType": error.code}
        return Answer(error.status, headers, json.dumps(fields).encode())
    return Answer(error.status, {"Content-Type": "text/xml;charset=UTF-8"}, text.encode())


@cache
def _operation_model(service: str, operation: str) -> OperationModel:
    return get_service_model(service).operation_model(operation)


def _to_xml(shape: Shape, value: Any) -> str:
    """Writes XML. moto's own serializer is slower: it takes a millisecond for each volume or snapshot."""
    if isinstance(value, dict):
        elements = _elements(shape)
        parts = []
        for name, member in value.items():
            if member is not None:
                element, member_shape = elements[name]
                parts.append(f"<{element}>{_to_xml(member_shape, member)}</{element}>")
        return "".join(parts)
    if isinstance(value, list):
        element = shape.member.serialization.get("name", "member")
        return "".join(f"<{element}>{_item_to_xml(shape.member, item)}</{element}>" for item in value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds") + "Z"
    return without_control_codes(escape(str(value)))


def without_control_codes(xml: str) -> str:
    """AWS writes control codes in names and tags as references, such as `&#x1b;`."""
    return re.sub(r"[\0-\x08\x0b-\x1f]", lambda code: f"&#x{ord(code[0]):x};", xml)


class Shared(list[Any]):
    """A list that many items have, and that never changes. It is quick to recognize."""

    _numbers = itertools.count()

    def __init__(self, items: list[Any]) -> None:
        super().__init__(items)
        self._name = f"<list {next(self._numbers)}>"

    def __repr__(self) -> str:
        return self._name


def _item_to_xml(shape: Shape, item: Any) -> str:
    """Caches the XML, because waiting functions read the same volumes again and again."""
    key = shape.name, repr(item)
    if key not in _known_items:
        if len(_known_items) > 100_000:
            _known_items.clear()
        _known_items[key] = _to_xml(shape, item)
    return _known_items[key]


_known_items: dict[tuple[str, str], str] = {}


@cache
def _elements(structure: Shape) -> dict[str, tuple[str, Shape]]:
    return {name: (member.serialization.get("name", name), member) for name, member in structure.members.items()}
