"""Keeps the output on the pages of the documentation real.

A code block after the comment `<!-- output: NAME -->` is output. A test produces it, usually with the command in the
`sh` block before it. The test fails if the page differs in more than ids and times. With UPDATE_SNAPSHOTS=1, as in
`make docs`, it writes the page instead.

    with Page(aws, "docs/getting-started.md") as page:
        page.run("audit")
"""

import hashlib
import os
import re
import shlex
import textwrap
from collections import defaultdict
from typing import Any, Self

from harness.command import without_control_codes
from harness.lambda_runtime import ROOT

OUTPUT = re.compile(r"^(<!-- output: (\S+) -->\n```\w+\n)(.*?)^```$", re.MULTILINE | re.DOTALL)
# `etcd-backup explain` indents output by two columns.
COLUMNS = 78
# The first id of a restore on each page. Commands on the page can use it.
FIRST_RESTORE = "r-1f2e3d4c5b6a"

_ID = re.compile(r"\b(r-|vol-|snap-|i-|policy-|)([0-9a-f]{12,17})\b")
_TIME = re.compile(r"\b\d+ (seconds?|s|minutes?|min)\b|\d+:\d\d(:\d\d)?(\.\d+)?|(?<=\"seconds\": )\d+")


class Page:
    def __init__(self, aws: Any, path: str) -> None:
        self._aws, self.path = aws, path
        self.text = (ROOT / path).read_text()
        self._outputs: dict[str, str] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        if error:
            return
        shown = {name: output for _, name, output in OUTPUT.findall(self.text)}
        assert shown.keys() == self._outputs.keys(), f"{self.path} has {[*shown]}, but the test {[*self._outputs]}"
        shown, real = ["".join(_masked(outputs[name]) for name in shown) for outputs in (shown, self._outputs)]
        if not os.environ.get("UPDATE_SNAPSHOTS"):
            assert shown.split() == real.split(), f"the output in {self.path} is stale: run `make docs`"
        elif shown.split() != real.split():
            ids: dict[str, dict[str, str]] = defaultdict(dict)
            text = OUTPUT.sub(lambda block: f"{block[1]}{_with_fixed_ids(self._outputs[block[2]], ids)}```", self.text)
            (ROOT / self.path).write_text(text)

    def command_before(self, name: str) -> str:
        """The last `sh` block before an output."""
        before = self.text[: self.text.index(f"<!-- output: {name} -->")]
        return textwrap.dedent(re.findall(r"^ *```sh\n(.*?)^ *```$", before, re.MULTILINE | re.DOTALL)[-1])

    def screen(self, name: str, values: dict[str, str] | None = None, code: int = 0, **options: Any) -> str:
        """Runs the command before an output on a terminal, with these values in the place of the page's examples."""
        line = self.command_before(name).partition(" > ")[0]
        for example, value in (values or {}).items():
            assert example in line, line
            line = line.replace(example, value)
        program, *arguments = shlex.split(line)
        assert program == "etcd-backup", line
        run = self._aws.command(*arguments, **{"terminal": True, "columns": COLUMNS, **options})
        assert run.returncode == code, run
        # A line with progress is erased before anything else is printed.
        lines = [re.split(r"\r|\x1b\[2?K", line.rstrip("\r"))[-1] for line in run.stdout.split("\n")]
        return without_control_codes("\n".join(lines))

    def show(self, name: str, output: str) -> str:
        assert output.strip(), f"{name} is empty"
        self._outputs[name] = "".join(f"{line.rstrip()}\n" for line in output.rstrip().lstrip("\n").splitlines())
        return output

    def run(self, name: str, *arguments: Any, **options: Any) -> str:
        """Shows the whole screen of the command before an output."""
        return self.show(name, self.screen(name, *arguments, **options))


def _masked(output: str) -> str:
    # Version 2 of the AWS CLI writes UTC as +00:00.
    return _TIME.sub("TIME", _ID.sub(r"\1ID", output.replace("+00:00", "Z")))


def _with_fixed_ids(output: str, ids: dict[str, dict[str, str]]) -> str:
    """Replaces the random ids by ones that only depend on their order on the page."""

    def fixed(id: re.Match[str]) -> str:
        prefix, digits = id.groups()
        if digits.isdigit() and not prefix:  # an account
            return digits
        known = ids[prefix]
        new = f"{prefix}0{hashlib.sha256(f'{prefix}{len(known)}'.encode()).hexdigest()}"[: len(id[0])]
        return known.setdefault(digits, FIRST_RESTORE if prefix == "r-" and not known else new)

    return _ID.sub(fixed, output)
