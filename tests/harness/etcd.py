"""Runs a real etcd on this machine."""

import base64
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

ALL = {"key": "AA==", "range_end": "AA=="}


class Member:
    """A member of etcd on this machine. Its peers have the names that they have in a kops cluster."""

    def __init__(self, name: str, data: Path, port: int, proxy: str = "", options: Sequence[str] = ()) -> None:
        self.name, self.data, self.port = name, data, port
        client, peer = f"http://127.0.0.1:{port}", f"https://127.0.0.1:{port + 1}"
        command = [
            shutil.which("etcd"),
            "--name",
            name,
            "--data-dir",
            data,
            "--peer-auto-tls",
            "--unsafe-no-fsync",
            "--log-level",
            "error",
        ]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client, "--listen-peer-urls", peer]
        command += ["--initial-advertise-peer-urls", peer, "--initial-cluster", f"{name}={peer}", *options]
        self._process = subprocess.Popen(command, env={"HTTPS_PROXY": proxy}, stderr=subprocess.DEVNULL)

    def call(self, path: str, request: dict[str, Any]) -> Any:
        url = f"http://127.0.0.1:{self.port}/v3/{path}"
        for _ in range(300):
            with suppress(OSError), urllib.request.urlopen(url, json.dumps(request).encode(), timeout=30) as answer:
                return json.loads(answer.readline())
            assert self._process.poll() is None, f"{self.name} has ended"
            time.sleep(0.1)
        raise TimeoutError(f"{self.name} doesn't answer")

    def put(self, key: str, value: str | bytes, **more: Any) -> None:
        self.call("kv/put", {"key": encode(key), "value": encode(value), **more})

    def entries(self) -> list[dict[str, Any]]:
        return self.call("kv/range", ALL)["kvs"]

    def revision(self) -> int:
        return int(self.call("kv/range", ALL)["header"]["revision"])

    def watch(self, revision: int) -> Any:
        """The second answer to a watch from this revision on. The first one only says that the watch exists."""
        request = json.dumps({"create_request": {**ALL, "start_revision": revision}}).encode()
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/v3/watch", request, timeout=30) as answer:
            return [json.loads(answer.readline())["result"] for _ in range(2)][1]

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Meanwhile, the files have all that was written, and don't change."""
        self.call("maintenance/hash", {})  # etcd writes its pending changes to the database first
        self._process.send_signal(signal.SIGSTOP)
        try:
            os.waitpid(self._process.pid, os.WUNTRACED)
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait()


def encode(value: str | bytes) -> str:
    return base64.b64encode(value if isinstance(value, bytes) else value.encode()).decode()


# Each test process has its own hundred. They are below the ports that the kernel gives to outgoing connections, which
# could take a port before its server has started.
_PORTS = itertools.cycle(range(10_000 + os.getpid() % 200 * 100, 30_000, 2)[:50])


def free_port() -> int:
    """A port with a free one behind it."""
    for port in _PORTS:
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", port)),
            socket.create_server(("127.0.0.1", port + 1)),
        ):
            return port
