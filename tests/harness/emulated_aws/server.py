"""A small HTTP/1.1 server in a thread. It handles one request at a time, so its users don't need their own locks."""

import os
import random
import selectors
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus

# With SHUFFLE, requests count as concurrent until none has arrived for this long.
_CONCURRENT_SECONDS = 0.003


@dataclass
class Request:
    """A complete request. It can be answered at once, later or never."""

    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    connection: socket.socket | None = field(default=None, repr=False)

    def answer(self, status: int, headers: dict[str, str], body: bytes) -> None:
        body = b"" if self.method == "HEAD" else body
        lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}", f"Content-Length: {len(body)}"]
        lines += [f"{name}: {value}" for name, value in headers.items() if name.lower() != "content-length"]
        try:
            self.connection.sendall("\r\n".join([*lines, "", ""]).encode() + body)
        except OSError:
            pass  # the client has closed the connection
        if self.headers.get("connection", "").lower() == "close":
            self.close_connection()

    def close_connection(self) -> None:
        """Closes the connection without an answer."""
        try:
            self.connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass


Serve = Callable[[Request], None]


class Server:
    """Serves any number of ports in one thread. It holds `lock` while it handles a request."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        # The last exception while a request was handled. Code that waits for an answer should raise it.
        self.failure: Exception | None = None
        self._selector = selectors.DefaultSelector()
        self._received: dict[socket.socket, bytearray] = {}
        self._buffer = memoryview(bytearray(1 << 20))
        self._waiting: list[tuple[Request, Serve]] = []
        # On a busy machine, concurrent requests arrive in any order. A seed in SHUFFLE provokes that.
        self._shuffle = random.Random(seed) if (seed := os.environ.get("SHUFFLE")) else None
        self._thread = threading.Thread(target=self._run, name="emulated AWS", daemon=True)
        self._thread.start()

    def listen(self, serve: Serve) -> socket.socket:
        """Listens on a free port of localhost, until `close` is called."""
        listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self._selector.register(listener, selectors.EVENT_READ, serve)
        return listener

    def close(self, listener: socket.socket) -> None:
        with self.lock:
            self._selector.unregister(listener)
            listener.close()

    def is_idle(self) -> bool:
        """Whether all requests have been handled. Hold the lock when you call this."""
        return not self._waiting and not self._selector.select(0)

    def is_current_thread(self) -> bool:
        return threading.current_thread() is self._thread

    def _run(self) -> None:
        while True:
            events = self._selector.select(_CONCURRENT_SECONDS if self._waiting else None)
            if self._shuffle and not events:
                with self.lock:
                    self._shuffle.shuffle(self._waiting)
                    while self._waiting:
                        self._serve(*self._waiting.pop())
            for key, _ in events:
                with self.lock:
                    if key.fileobj in self._received:
                        self._read(key.fileobj, key.data)
                    elif key.fileobj.fileno() >= 0:
                        self._accept(key.fileobj, key.data)

    def _accept(self, listener: socket.socket, serve: Serve) -> None:
        connection, _ = listener.accept()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._received[connection] = bytearray()
        self._selector.register(connection, selectors.EVENT_READ, serve)

    def _read(self, connection: socket.socket, serve: Serve) -> None:
        received = self._received[connection]
        try:
            data = self._buffer[: connection.recv_into(self._buffer)]
        except OSError:
            data = b""
        if not data:
            self._selector.unregister(connection)
            del self._received[connection]
            connection.close()
            return
        received += data
        if request := _take_request(received, connection):
            if self._shuffle:
                self._waiting.append((request, serve))
            else:
                self._serve(request, serve)

    def _serve(self, request: Request, serve: Serve) -> None:
        try:
            serve(request)
        except Exception as failure:
            self.failure = failure


def _take_request(received: bytearray, connection: socket.socket) -> Request | None:
    """Removes the first request from the received bytes. Returns None if it isn't complete."""
    end = received.find(b"\r\n\r\n")
    if end < 0:
        return None
    first, *lines = received[:end].decode("latin-1").split("\r\n")
    pairs = (line.partition(":") for line in lines)
    headers = {name.lower(): value.strip() for name, _, value in pairs}
    size = end + 4 + int(headers.get("content-length", 0))
    if len(received) < size:
        return None
    body = bytes(memoryview(received)[end + 4 : size])
    del received[:size]
    method, path, _ = first.split(" ")
    return Request(method, path, headers, body, connection)
