"""Reads the commands and events that texts offer, and holds each event against the command above it."""

import itertools
import json
import re
import shlex
from collections.abc import Iterator
from typing import Any

OFFER = "Or invoke "
# A function, and an event for it.
Event = tuple[str, dict[str, Any]]

# Each offered command names its Region. A sentence that mentions a command doesn't.
_COMMAND = re.compile(r"etcd-backup [a-z]+ (\S+ )*--region ")
_EVENTS = re.compile(rf"{OFFER}etcd-backup-(\w+) with (\{{.*?\}})(?: and then etcd-backup-(\w+) with (\{{.*\}}))?")
_FIELDS = {"--at": "at", "--backup": "backup", "--kms-key": "kms_key_id", "--id": "restore_id"}


def offered(text: str, command: str) -> list[Event]:
    """The events below the first command of a text that matches a pattern, such as `restore .* --id`."""
    found = re.search(f"^etcd-backup {command}.*\n({OFFER}.*)", text, re.MULTILINE)
    assert found, text
    return _events_in(found[found.lastindex])


def send_offered(aws: Any, text: str, command: str) -> Any:
    """Sends these events. Returns the last response."""
    return [aws.invoke(function, event) for function, event in offered(text, command)][-1]


def events_of(command: str, region: str) -> list[Event]:
    """The events that do what a command does before its question. Only the one for `--id` does more."""
    _, name, cluster, *words = shlex.split(re.sub(r"^(\S+ \S+) --", r"\1 '' --", command))
    if name == "prune" or {"--local", "--file"} & {*words} or words[words.index("--region") + 1] != region:
        return []
    fields: dict[str, Any] = {}
    for word in (rest := iter(words)):
        if word in _FIELDS:
            fields[_FIELDS[word]] = next(rest)
        elif word == "--zone":
            fields.setdefault("zones", {}).update([next(rest).split("=", 1)])
        elif word in ("--copy", "--all"):
            fields[word.removeprefix("--")] = True
        else:
            assert word in ("--region", region, "--dry-run", "--yes"), f"no field is known for {word}: {command}"
    if name == "converge":
        return [("converge", {"action": "plan"})]
    if name == "audit" and not cluster:
        return [("audit", {"alert": False})]
    if name == "audit":
        return [
            ("restore", {"action": "check", "cluster": cluster}),
            ("audit", {"alert": False, "clusters": [cluster]}),
        ]
    only_plans = name == "restore" and ("restore_id" not in fields or "--dry-run" in words)
    return [("restore", {"action": "plan" if only_plans else name, "cluster": cluster, **fields})]


def faults_of_response(event: Any, response: Any, region: str) -> Iterator[str]:
    """`response` may be an error. The command and the dashboard get no events."""
    asked, fields = [value if isinstance(value, dict) else {} for value in (event, response)]
    consent = None
    if "action" in asked and "plan_id" in fields:
        consent = ("converge", {"action": "apply", "plan_id": fields["plan_id"]})
    elif fields.get("outcome") == "planned":
        consent = ("restore", fields["next_event"])
    has_events = not asked.keys() & {"caller", "widgetContext"}
    for text in _texts(response):
        yield from _faults(text, has_events, region, consent if text == fields.get("text") else None)


def faults_of_alert(event: Any, text: str, region: str) -> Iterator[str]:
    """`event` is what its function was invoked with. The alerts of a restore have events, whoever has begun it."""
    has_events = "caller" not in event or event.get("action") in ("restore", "cancel", "drill")
    # SNS's limit may cut a command or its event.
    return _faults(text.rpartition("\netcd-backup ")[0] if text.endswith("…") else text, has_events, region, None)


def _faults(text: str, has_events: bool, region: str, consent: Event | None) -> Iterator[str]:
    """`consent` agrees to what the text shows. It belongs below the last command."""
    if not has_events:
        yield from [f"an event is offered: {text}"] if OFFER in text else []
        return
    lines = ["", *text.split("\n"), ""]
    last = max((number for number, line in enumerate(lines) if _COMMAND.match(line)), default=None)
    for number, (line, below) in enumerate(itertools.pairwise(lines)):
        wanted = events_of(line, region) if _COMMAND.match(line) else []
        if consent and number == last:
            assert line.startswith(("etcd-backup converge ", "etcd-backup accept ")), text
            wanted = [consent]
        if _COMMAND.search(line, 1):
            yield f"a command is inside a line: {line}"
        if (_events_in(below) if OFFER in below else []) != wanted:
            yield f"{line}\nis followed by\n{below}\ninstead of {wanted}"
        # Only a restore that has begun has a command with --yes.
        id = re.match(r"etcd-backup restore \S+ --id (\S+) (?!--yes)", line)
        if id and wanted and f"Plan {id[1]} to " not in text and not text.startswith("Apply this plan"):
            yield f"an event applies a plan that isn't shown: {text}"


def _events_in(line: str) -> list[Event]:
    found = _EVENTS.fullmatch(line)
    assert found, f"this line has more than events: {line}"
    pairs = zip(found.groups()[::2], found.groups()[1::2], strict=True)
    return [(function, json.loads(event)) for function, event in pairs if function]


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield from [value] if "etcd-backup" in value else []
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts(item)
