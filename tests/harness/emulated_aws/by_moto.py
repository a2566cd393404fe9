"""Passes calls on to moto, without moto's own web server."""

import io
import json
import secrets
from contextlib import suppress
from functools import cache
from typing import Any
from urllib.parse import unquote, urlsplit

import xmltodict
from moto.autoscaling.responses import AutoScalingResponse
from moto.core import DEFAULT_ACCOUNT_ID, responses
from moto.core.request import Request
from moto.dynamodb.comparisons import ConditionExpressionParser
from moto.dynamodb.parsing.reserved_keywords import ReservedKeywords
from moto.dynamodb.responses import DynamoHandler
from moto.ec2.responses import EC2Response
from moto.iam.responses import IamResponse
from moto.kms.responses import KmsResponse
from moto.s3.responses import S3Response
from moto.sns.responses import SNSResponse
from moto.sqs.responses import SQSResponse
from moto.sts.responses import TokenResponse
from werkzeug.exceptions import HTTPException

from .call import Answer, Call

_RESPONSES = {
    "autoscaling": AutoScalingResponse,
    "dynamodb": DynamoHandler,
    "ec2": EC2Response,
    "iam": IamResponse,
    "kms": KmsResponse,
    "sns": SNSResponse,
    "sqs": SQSResponse,
    "sts": TokenResponse,
}
# moto would inspect all methods of a service for each call.
responses.method_names_from_class = cache(responses.method_names_from_class)
# moto would draw each letter by itself.
responses.gen_amzn_requestid_long = lambda headers: secrets.token_hex(26)
# moto would split the same few conditions into words again and again, and search a list for each word.
_lex_condition = ConditionExpressionParser._lex_one_node
_words = cache(lambda expression: _lex_condition(ConditionExpressionParser(None, None, None), expression))
ConditionExpressionParser._lex_one_node = staticmethod(_words)
ReservedKeywords.KEYWORDS = frozenset(ReservedKeywords.get_reserved_keywords())
# Names in S3 may have control codes, which moto's XML writer would refuse.
xmltodict._validate_text = lambda value, kind: value

_ITEM_OPERATIONS = {
    "dynamodb:GetItem": DynamoHandler.get_item,
    "dynamodb:PutItem": DynamoHandler.put_item,
    "dynamodb:Query": DynamoHandler.query,
    "dynamodb:Scan": DynamoHandler.scan,
    "dynamodb:UpdateItem": DynamoHandler.update_item,
}


def _answer_about_items(call: Call) -> Answer:
    """The JSON of these calls and answers already has moto's form. Converting it would take most of the time."""
    handler = DynamoHandler()
    handler.current_account, handler.region = DEFAULT_ACCOUNT_ID, call.region
    handler.body = json.loads(call.request.body)
    result = _ITEM_OPERATIONS[call.name](handler).result
    return Answer(200, {"Content-Type": "application/x-amz-json-1.0"}, json.dumps(result).encode())


def answer_by_moto(call: Call) -> Answer:
    if call.name in _ITEM_OPERATIONS:
        # A refused call is repeated the long way, so that moto writes the error.
        with suppress(HTTPException):
            return _answer_about_items(call)
    request = _moto_request(call)
    try:
        if call.service == "s3":
            dispatch = S3Response.key_dispatch if "Key" in call.parameters else S3Response.bucket_dispatch
            status, headers, body = dispatch(request, request.url, request.headers)
        else:
            status, headers, body = _RESPONSES[call.service].dispatch(request)
    except HTTPException as error:
        status, headers, body = error.code or 500, dict(error.get_headers()), error.get_body()
    content = body if isinstance(body, bytes) else body.encode()
    kept = {
        name: str(value)
        for name, value in headers.items()
        if call.service == "s3" or name.lower() in ("content-type", "x-amz-crc32")
    }
    return Answer(int(status), kept, content)


def _moto_request(call: Call) -> Request:
    url = urlsplit(call.request.path)
    headers = {_environ_name(name): value for name, value in call.request.headers.items()}
    environ: dict[str, Any] = {
        **headers,
        "REQUEST_METHOD": call.request.method,
        "SCRIPT_NAME": "",
        "PATH_INFO": unquote(url.path, "latin1"),
        "QUERY_STRING": url.query,
        "HTTP_HOST": f"{call.service}.{call.region}.amazonaws.com",
        "SERVER_NAME": "aws",
        "SERVER_PORT": "443",
        "wsgi.url_scheme": "https",
        "wsgi.input": io.BytesIO(call.request.body),
        "CONTENT_LENGTH": str(len(call.request.body)),
    }
    return Request(environ)


@cache
def _environ_name(header: str) -> str:
    name = header.upper().replace("-", "_")
    return name if name in ("CONTENT_TYPE", "CONTENT_LENGTH") else f"HTTP_{name}"
