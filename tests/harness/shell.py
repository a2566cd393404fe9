"""Runs shell scripts in which `etcd-backup`, `aws`, `sleep` and `date` use the emulated AWS and its time.

    print(run_bash(aws, "etcd-backup list k8s.mycompany.tld | head -3"))

`etcd-backup` is the real command. Of the script's variables, it only gets KOPS_STATE_STORE, and beside the real AWS CLI
also AWS_REGION.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
import textwrap
from datetime import timedelta
from pathlib import Path
from typing import Any, BinaryIO

from botocore import xform_name
from moto.s3.models import s3_backends

from harness.command import without_control_codes
from harness.lambda_runtime import ROOT, FunctionError

# The AWS CLI has its own names for some parameters of the API.
_RENAMED = {("subscribe", "Endpoint"): "notification-endpoint"}

# Each command sends the number of its arguments and the arguments, and reads the answer. A zero byte ends each of them.
_STAND_INS = r"""
call() {
    printf '%s\0' "$#" "$@" >&"$COMMANDS"
    IFS= read -r -d '' answer <&"$ANSWERS"
    printf '%s\n' "$answer"
}
aws() { call aws "$@"; }
sleep() { call sleep "$@" >/dev/null; }
date() { call date "$@"; }
etcd-backup() { program etcd-backup "$@"; }
kops() { program kops "$@"; }
program() {
    local code output errors
    printf '%s\0' "$(($# + 2))" "$1" "${KOPS_STATE_STORE-}" "${AWS_REGION-}" "${@:2}" >&"$COMMANDS"
    { IFS= read -r -d '' code; IFS= read -r -d '' output; IFS= read -r -d '' errors; } <&"$ANSWERS"
    printf '%s' "$errors" >&2
    printf '%s' "$output"
    return "$code"
}
"""


def section(page: str, heading: str) -> str:
    """The text below a heading of a page such as docs/guides/deploy.md."""
    _, found, rest = (ROOT / page).read_text().partition(f"\n## {heading}\n")
    assert found, f"{page} has no heading {heading}"
    return rest.partition("\n## ")[0]


def blocks(page: str, heading: str = "", language: str = "sh") -> list[str]:
    """The code blocks on a page, or in one of its sections."""
    text = section(page, heading) if heading else (ROOT / page).read_text()
    return [
        textwrap.dedent(block)
        for block in re.findall(rf"^ *```{language}\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL)
    ]


def run_bash(aws: Any, script: str, shell: str = "bash", typed: str = "", caller: str = "", kops: Any = None) -> str:
    """Returns what the script prints. Raises CalledProcessError if it fails.

    `typed` is what a person enters. With it, `etcd-backup` has a terminal. With a `caller`, `aws` is the real AWS
    CLI, and has the credentials of that name. `kops` is a function that gets the state store and the arguments, and
    returns whether kops succeeds.
    """
    environment = aws.environment_of(caller) if caller else os.environ
    (commands, commands_end), (answers_end, answers) = os.pipe(), os.pipe()
    with (
        tempfile.TemporaryFile("w+") as output,
        tempfile.TemporaryFile("w+") as keyboard,
        open(commands, "rb") as reader,
        open(answers, "w") as writer,
    ):
        keyboard.write(typed)
        keyboard.seek(0)
        process = subprocess.Popen(
            [shell, "-c", _STAND_INS + ("unset -f aws\n" if caller else "") + script],
            env={**environment, "COMMANDS": str(commands_end), "ANSWERS": str(answers_end)},
            pass_fds=(commands_end, answers_end),
            stdin=keyboard,
            stdout=output,
        )
        os.close(commands_end)
        os.close(answers_end)
        while count := _read_word(reader):
            command, *arguments = [_read_word(reader) for _ in range(int(count))]
            if command == "sleep":
                aws.advance(seconds=float(arguments[0]))
                answer = ""
            elif command == "etcd-backup":
                store, region, *arguments = arguments
                variables = ({"KOPS_STATE_STORE": store} if store else {}) | ({"AWS_REGION": region} if caller else {})
                run = aws.command(*arguments, environment=variables, typed=typed)
                answer = f"{run.returncode % 256}\0{without_control_codes(run.stdout) if typed else run.stdout}\0{run.stderr}"
            elif command == "kops":
                answer = f"{0 if kops(arguments[0], *arguments[2:]) else 1}\0\0"
            elif command == "date":
                answer = f"{aws.now:%H:%M:%S}"
            else:
                answer = {"lambda invoke": _invoke, "s3 ls": _list}.get(" ".join(arguments[:2]), _call)(aws, arguments)
            print(answer, end="\0", file=writer, flush=True)
        output.seek(0)
        printed = output.read()
        if process.wait():
            raise subprocess.CalledProcessError(process.returncode, script, printed)
        return printed


def kops_of(cluster: Any, **spec: Any) -> Any:
    """For `run_bash`: a kops that creates this cluster again, and validates it."""

    def kops(store: str, *arguments: str) -> bool:
        if arguments == ("update", "cluster", cluster.name, "--yes", "--admin"):
            cluster.create_by_kops(store, **spec)
            return True
        [minutes] = re.findall(rf"^validate cluster {cluster.name} --wait (\d+)m$", " ".join(arguments))
        return cluster.validate_by_kops(int(minutes))

    return kops


def run_with_real_cli(script: str, environment: dict[str, str], folder: Path | None = None) -> str:
    """Runs a script in bash with the real AWS CLI, and returns what it prints.

    The CLI is slow. So zsh only gets the same answers again. It fails if it gives the CLI other arguments, or prints
    something else.
    """
    with tempfile.TemporaryDirectory() as answers:
        answer = f"""{answers}/"$(printf '%s\\n' "$@" | cksum)\""""
        record = f'command aws "$@" | tee {answer} || {{ touch {answer}.failed; false; }}'
        # `aws s3 cp - URL` reads its input. Otherwise the command before it could get SIGPIPE.
        replay = f'[ "$3" != - ] || cat >/dev/null; cat {answer} && [ ! -e {answer}.failed ]'
        [printed] = {
            subprocess.check_output(
                [shell, "-e", "-o", "pipefail", "-c", f"aws() {{ {cli}; }}\n{script}"],
                cwd=folder,
                env=environment,
                text=True,
            )
            for shell, cli in {"bash": record, "zsh": replay}.items()
            if shutil.which(shell)
        }
        return printed


def _read_word(reader: BinaryIO) -> str:
    """Reads up to the next zero byte."""
    return b"".join(iter(lambda: reader.read(1).strip(b"\0"), b"")).decode()


def _invoke(aws: Any, arguments: list[str]) -> str:
    """`aws lambda invoke`.

    The last argument is the file for the answer. After the read timeout, the function goes on.
    """
    options = dict(zip(arguments[2:-1], arguments[3:], strict=False))
    name = options["--function-name"].removeprefix("etcd-backup-")
    result: dict[str, Any] = {"StatusCode": 200, "ExecutedVersion": "$LATEST"}
    payload = options["--payload"]
    if payload.startswith("fileb://"):
        payload = (ROOT / payload.removeprefix("fileb://")).read_text()
    invocation = aws.invoke_in_background(name, json.loads(payload))
    give_up_at = aws.now + timedelta(seconds=int(options.get("--cli-read-timeout", 60)))
    with aws.server.lock:
        aws.clock.at(give_up_at, lambda: None)
    aws.wait(until=lambda: invocation.is_done or invocation.has_crashed() or aws.now >= give_up_at)
    if not invocation.is_done and not invocation.has_crashed():
        return ""
    try:
        answer = invocation.result()
    except FunctionError as error:
        answer = {"errorType": error.type, "errorMessage": error.message}
        result["FunctionError"] = "Unhandled"
    if arguments[-1] == "/dev/stdout":
        return f"{json.dumps(answer)} {json.dumps(result)}"
    Path(arguments[-1]).write_text(json.dumps(answer))
    return json.dumps(result)


def _list(aws: Any, arguments: list[str]) -> str:
    """`aws s3 ls --recursive`."""
    option, url = arguments[2:]
    assert option == "--recursive"
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    files = aws.boto("s3").list_objects_v2(Bucket=bucket, Prefix=prefix)["Contents"]
    return "\n".join(f"{file['LastModified']:%F %T} {file['Size']:10} {file['Key']}" for file in files)


def _call(aws: Any, arguments: list[str]) -> str:
    """Any other command. Its options are named like the parameters of the API, and have JSON, words or no value."""
    client = aws.boto(arguments[0].replace("s3api", "s3"))
    operation = arguments[1].replace("-", "_")
    shape = client.meta.service_model.operation_model(client.meta.method_to_api_mapping[operation]).input_shape
    members = {
        _RENAMED.get((operation, name), xform_name(name, "-")): (name, member.type_name)
        for name, member in shape.members.items()
    }
    words: dict[str, list[str]] = {}
    for argument in arguments[2:]:
        if argument.startswith("--"):
            words[argument[2:]] = values = []
        else:
            values.append(argument)
    assert words.pop("region", [aws.region]) == [aws.region]
    assert words.pop("output", ["json"]) == ["json"]
    if client.can_paginate(operation):
        words.pop("max-items", None)
    parameters = {}
    for option, values in words.items():
        name, kind = members[option.removeprefix("no-")]
        if not values:
            is_set = not option.startswith("no-")
            parameters[name] = is_set if kind == "boolean" else {"Value": is_set}
        elif values[0].startswith("Key="):
            parameters[name] = [dict(pair.split("=") for pair in value.split(",")) for value in values]
        elif option == "filters":
            filters = [value.removeprefix("Name=").split(",Values=") for value in values]
            parameters[name] = [{"Name": key, "Values": wanted.split(",")} for key, wanted in filters]
        elif kind == "structure" and values[0][0] != "{":
            parameters[name] = dict(pair.split("=") for pair in values[0].split(","))
        elif kind == "integer":
            parameters[name] = int(values[0])
        elif kind != "string" and values[0][0] in "[{":
            parameters[name] = json.loads(values[0])
        else:
            parameters[name] = values if kind == "list" else values[0]
    if arguments[0] == "s3api":  # the CLI finds the Region of a bucket
        client = aws.boto("s3", s3_backends[aws.account]["aws"].buckets[parameters["Bucket"]].region_name)
    answer = getattr(client, operation)(**parameters)
    del answer["ResponseMetadata"]
    return json.dumps(answer, default=str)
