"""Runs the binary of a function, with a small Lambda runtime API and the emulated time."""

import itertools
import json
import os
import resource
import signal
import subprocess
import tempfile
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import IO, Any

from botocore.httpsession import DEFAULT_CA_BUNDLE

from harness.emulated_aws.aws import EmulatedAws
from harness.emulated_aws.server import Request
from harness.offers import faults_of_alert, faults_of_response

ROOT = Path(__file__).parents[2]
# Lambda's quota: https://docs.aws.amazon.com/lambda/latest/dg/gettingstarted-limits.html
FILE_DESCRIPTORS = 1024
_numbers = itertools.count(1)


class FunctionError(Exception):
    """The error of a failed invocation. `type` is Lambda's `errorType`, and `message` its `errorMessage`."""

    def __init__(self, type: str, message: str) -> None:
        super().__init__(f"{type}: {message}")
        self.type, self.message = type, message


class Invocation:
    """An invocation that may still be running."""

    def __init__(self, function: "Function", event: Any, deadline: datetime, invoked_as: str) -> None:
        self.id = str(uuid.uuid4())
        self.event, self.deadline, self.invoked_as = event, deadline, invoked_as
        self._function = function
        self._answer: Any = None
        self._error: FunctionError | None = None
        self.is_done = False
        # Gets the answer and the error.
        self.when_done: Callable[[Any, FunctionError | None], object] = lambda answer, error: None

    def end(self, answer: Any, error: FunctionError | None = None) -> None:
        self._answer, self._error, self.is_done = answer, error, True
        self.when_done(answer, error)

    def result(self) -> Any:
        """Waits for the answer. Skips the time in which the function only waits. Raises FunctionError."""
        self._function.wait_for(self)
        if self._error:
            raise self._error
        return self._answer

    def has_crashed(self) -> bool:
        return not self.is_done and not self._function.is_running()

    def kill(self) -> None:
        self._function.kill()


class Process:
    """A program that calls the emulated AWS, and has the emulated time."""

    def __init__(self, aws: EmulatedAws, name: str, access_key_id: str | None = None) -> None:
        self.name, self._aws = name, aws
        # Each process has its own key, so that its calls can be recognized even after it was killed.
        self.access_key_id = access_key_id or f"AKIA{name.upper().replace('-', '')[:8]:A<8}{next(_numbers):08}"
        self._last_awake: str | None = None

    def _start(self, line: list[Any], variables: dict[str, Any], stdin: Any, stdout: Any, stderr: Any) -> None:
        """A variable that is None is left out."""
        with self._aws.server.lock:
            self._clock = self._aws.clock.new_page()
            variables = {
                "AWS_REGION": self._aws.region,
                "AWS_ENDPOINT_URL": self._aws.endpoint,
                "AWS_ACCESS_KEY_ID": self.access_key_id,
                "AWS_SECRET_ACCESS_KEY": "function",
                "SSL_CERT_FILE": _one_certificate().name,
                # Lambda has two cores, although a process of the tests may only have one.
                "TOKIO_WORKER_THREADS": str(max(len(os.sched_getaffinity(0)), 2)),
                **self._clock.environment(),
                **variables,
            }
            environment = {name: value for name, value in variables.items() if value is not None}
            self._process = self._spawn(line, environment, stdin=stdin, stdout=stdout, stderr=stderr)
            self._aws.functions[self.access_key_id] = self

    def _spawn(self, line: list[Any], environment: dict[str, str], **streams: Any) -> Any:
        return subprocess.Popen(line, env=environment, pass_fds=self._clock.files, **streams)

    def kill(self) -> None:
        """Ends the process at once. Its calls that AWS hasn't handled yet are ignored."""
        with self._aws.server.lock:
            if self._aws.functions.get(self.access_key_id) is not self:
                return
            del self._aws.functions[self.access_key_id]
            self._process.kill()
            self._process.wait()
            self._aws.clock.pages.discard(self._clock)
            self._clock.close()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """The process stands still meanwhile, as on a laptop whose lid is closed."""
        self._process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        yield
        self._process.send_signal(signal.SIGCONT)

    def is_running(self) -> bool:
        return self.access_key_id in self._aws.functions and self._process.poll() is None

    def waits_until(self) -> datetime | None:
        """When the process goes on by itself. None if it works."""
        if not self.is_running():
            return datetime.max
        if self._clock.waits_until() is None:
            return None
        return self._clock.waits_until() if self._sleeps() else None

    def _sleeps(self) -> bool:
        """If no thread has run while we looked at each of them twice, all of them slept at the same time."""
        id = self._process.pid
        cpu_clock = ~id << 3 | 2  # as clock_getcpuclockid(3)
        try:
            before = time.clock_gettime_ns(cpu_clock)
            threads = sorted(os.listdir(f"/proc/{id}/task"), key=lambda thread: thread != self._last_awake)
            self._last_awake = next((thread for thread in threads * 2 if not _is_asleep(id, thread)), None)
            return self._last_awake is None and time.clock_gettime_ns(cpu_clock) == before
        except OSError:  # the process or a thread has just ended
            return False


class Function(Process):
    """A process that handles one invocation after the other, as in Lambda."""

    def __init__(self, aws: EmulatedAws, name: str, program: str, settings: dict[str, str]) -> None:
        super().__init__(aws, name)
        self.settings = settings
        self._waiting_events: deque[Invocation] = deque()
        self._current: Invocation | None = None
        # The open request for the next event.
        self._next: Request | None = None
        self._listener = aws.server.listen(self._serve)
        self._log = tempfile.TemporaryFile()
        self._start([binary(program)], self._environment(), subprocess.DEVNULL, self._log, self._log)
        resource.prlimit(self._process.pid, resource.RLIMIT_NOFILE, (FILE_DESCRIPTORS, FILE_DESCRIPTORS))

    def _environment(self) -> dict[str, str]:
        host, port = self._listener.getsockname()
        return {
            "AWS_LAMBDA_RUNTIME_API": f"{host}:{port}",
            "AWS_LAMBDA_FUNCTION_NAME": self.name,
            "AWS_LAMBDA_FUNCTION_VERSION": "$LATEST",
            "AWS_LAMBDA_FUNCTION_MEMORY_SIZE": "256",
            "AWS_LAMBDA_LOG_GROUP_NAME": f"/aws/lambda/{self.name}",
            "AWS_LAMBDA_LOG_STREAM_NAME": "tests",
            **self.settings,
        }

    def invoke(self, event: Any, timeout_seconds: float, invoked_as: str = "") -> Invocation:
        """Starts an invocation. After the timeout, the process is killed, as in Lambda."""
        with self._aws.server.lock:
            invocation = Invocation(
                self, event, self._aws.now + timedelta(seconds=timeout_seconds), invoked_as or self.name
            )
            self._waiting_events.append(invocation)
            self._aws.clock.at(invocation.deadline, lambda: self._time_out(invocation))
            self._begin_next()
        return invocation

    def wait_for(self, invocation: Invocation) -> None:
        try:
            self._aws.wait(lambda: invocation.is_done or not self.is_running())
        except TimeoutError as error:
            raise TimeoutError(f"{self.name}: {error}\n{self.logs()}") from None
        if not invocation.is_done:
            self.kill()
            status = self._process.returncode
            message = f"The process of {self.name} ended with status {status}.\n{self.logs()}"
            invocation.end(None, FunctionError("Runtime.ExitError", message))

    def kill(self) -> None:
        with self._aws.server.lock:
            if self.access_key_id in self._aws.functions:
                super().kill()
                self._aws.server.close(self._listener)

    def logs(self) -> str:
        """Everything that the process has written so far."""
        return text_in(self._log)

    # For the emulated AWS

    def is_working(self) -> bool:
        return self._current is not None or bool(self._waiting_events)

    def check_alert(self, text: str) -> None:
        self._aws.wrong_offers += faults_of_alert(self._current.event, text, self._aws.region)

    def _time_out(self, invocation: Invocation) -> None:
        if invocation is self._current:
            self._current = None
            self.kill()
            invocation.end(None, FunctionError("Sandbox.Timedout", f"Task timed out: {invocation.id}"))

    # The Lambda runtime API

    def _serve(self, request: Request) -> None:
        action = request.path.rpartition("/")[2]
        if action == "next":
            self._next = request
            self._begin_next()
            return
        if len(request.body) > 6 * 1024 * 1024:
            request.body = b'{"errorType": "Function.ResponseSizeTooLarge", "errorMessage": "The answer exceeds 6 MB."}'
            action = "error"
        body = json.loads(request.body)
        request.answer(202, {"Content-Type": "application/json"}, b"{}")
        if self._current is None:  # the function failed to start, and ends by itself
            return
        invocation, self._current = self._current, None
        self._aws.wrong_offers += faults_of_response(invocation.event, body, self._aws.region)
        if action == "response":
            invocation.end(body)
        else:
            invocation.end(None, FunctionError(body["errorType"], body["errorMessage"]))

    def _begin_next(self) -> None:
        if self._next is None or not self._waiting_events:
            return
        request, self._next = self._next, None
        self._current = invocation = self._waiting_events.popleft()
        deadline_ms = int(invocation.deadline.replace(tzinfo=UTC).timestamp() * 1000)
        headers = {
            "Content-Type": "application/json",
            "Lambda-Runtime-Aws-Request-Id": invocation.id,
            "Lambda-Runtime-Deadline-Ms": str(deadline_ms),
            "Lambda-Runtime-Invoked-Function-Arn": f"arn:aws:lambda:{self._aws.region}:{self._aws.account}:function:{invocation.invoked_as}",
        }
        request.answer(200, headers, json.dumps(invocation.event).encode())


def binary(name: str) -> Path:
    path = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug" / name
    if not path.exists():
        raise FileNotFoundError(f"{path} doesn't exist; run `cargo build`")
    return path


def text_in(file: IO[bytes]) -> str:
    """Reads a file to which a process may still be writing."""
    return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode(errors="replace")


@cache
def _one_certificate() -> IO[str]:
    """The SDK needs a root certificate, even without TLS. A debug build is slow to read all those of the system."""
    first, end, _ = Path(DEFAULT_CA_BUNDLE).read_text().partition("-----END CERTIFICATE-----\n")
    file = tempfile.NamedTemporaryFile("w", suffix=".pem")
    print(first + end, file=file, flush=True)
    return file


def _is_asleep(process_id: int, thread: str) -> bool:
    file = os.open(f"/proc/{process_id}/task/{thread}/stat", os.O_RDONLY)
    try:
        return os.read(file, 64).rpartition(b") ")[2].startswith(b"S")
    finally:
        os.close(file)
