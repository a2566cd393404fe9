"""Runs the command `etcd-backup` with the emulated AWS and its time. tests/README.md describes how tests use it."""

import os
import pty
import re
import select
import subprocess
import tempfile
import termios
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from harness.emulated_aws.aws import EmulatedAws
from harness.lambda_runtime import Process, binary, text_in
from harness.offers import OFFER

QUESTION = "type the name of the cluster"
QUESTION_OF_CONVERGE = "type yes"
CTRL_C = "\x03"


class Command(Process):
    """A run of the command. On a terminal, `stdout` has all that the terminal has received, and `stderr` is empty."""

    def __init__(
        self,
        aws: EmulatedAws,
        arguments: list[str],
        home: Path,
        environment: dict[str, str | None] | None = None,
        terminal: bool = False,
        stdout: int | None = None,
        access_key_id: str | None = None,
        columns: int = 120,
    ) -> None:
        super().__init__(aws, "etcd-backup", access_key_id)
        self.arguments = arguments
        self._files = tempfile.TemporaryFile(), tempfile.TemporaryFile()
        self._terminal: int | None = None
        self._has_ended = False
        variables = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "XDG_STATE_HOME": str(home / "state"),
            "TERM": "xterm-256color",
            "LANG": "C.UTF-8",
            "AWS_EC2_METADATA_DISABLED": "true",
            # Without a stack, the command demands a state store.
            "KOPS_STATE_STORE": None if aws.has_stack and "--local" not in arguments else "none",
            **(environment or {}),
        }
        line: list[Any] = [binary(self.name), *arguments]
        if not terminal:
            self._start(line, variables, subprocess.DEVNULL, stdout or self._files[0], self._files[1])
            return
        self._terminal, device = pty.openpty()
        os.set_blocking(self._terminal, False)
        termios.tcsetwinsize(device, (50, columns))
        # Only a controlling terminal turns Ctrl-C into a signal.
        self._start(["setsid", "--ctty", *line], variables, device, stdout or device, device)
        os.close(device)

    @property
    def stdout(self) -> str:
        self._read_terminal()
        return text_in(self._files[0])

    @property
    def stderr(self) -> str:
        return text_in(self._files[1])

    @property
    def returncode(self) -> int | None:
        """None while it runs, and -9 after it was killed."""
        return self._process.poll()

    def result(self) -> "Command":
        """Waits for the end."""
        self._wait(lambda: False)
        self.kill()
        # The pages show alerts.
        assert "explain" in self.arguments or OFFER not in self.stdout + self.stderr, self
        return self

    def wait_for(self, text: str) -> None:
        """Waits until the command has printed this, or has ended."""
        self._wait(lambda: text in without_control_codes(self.stdout + self.stderr))

    def type(self, keys: str) -> None:
        """Types on the terminal. The time stands still until the echo shows that the keys have arrived."""
        echo = keys.replace(CTRL_C, "^C").replace("\n", "\r\n")
        with self._aws.server.lock:
            earlier = len(self.stdout)
            if self.is_running():
                os.write(self._terminal, keys.encode())
            while self.is_running() and echo not in self.stdout[earlier:]:
                select.select([self._terminal], [], [], 1)

    def kill(self) -> None:
        with self._aws.server.lock:
            super().kill()
            self._read_terminal()
            if self._terminal is not None:
                os.close(self._terminal)
                self._terminal = None

    def __repr__(self) -> str:
        return f"etcd-backup {' '.join(self.arguments)} ({self.returncode})\n{self.stdout}{self.stderr}"

    def _wait(self, until: Any) -> None:
        try:
            self._aws.wait(lambda: not self.is_running() or until())
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{self}") from None

    def _read_terminal(self) -> bool:
        """Returns whether there was something new."""
        received = b""
        with suppress(OSError):  # nothing is left, or the command has ended
            while self._terminal is not None and (data := os.read(self._terminal, 1 << 16)):
                received += data
        os.write(self._files[0].fileno(), received)
        return bool(received)

    # For the emulated AWS

    def is_working(self) -> bool:
        return not self._has_ended

    def waits_until(self) -> datetime | None:
        """The time stands still until the test has seen the command's end, and all that is on its terminal."""
        self._has_ended = not self.is_running()
        moment = None if self._has_ended else super().waits_until()
        if moment is None or self._has_children():
            self._read_terminal()
            return None
        # It may have printed something, or ended, while we were looking.
        has_changed = self._read_terminal() or super().waits_until() != moment or not self.is_running()
        return None if has_changed else moment

    def _has_children(self) -> bool:
        """The command sleeps while a `credential_process` works."""
        try:
            return any(file.read_text() for file in Path(f"/proc/{self._process.pid}/task").glob("*/children"))
        except OSError:  # a thread has just ended
            return True


def without_control_codes(text: str) -> str:
    """What a terminal has received, without colours and moves. A line that is drawn again is a new line."""
    return re.sub(r"\r+\n?", "\n", re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", text))
