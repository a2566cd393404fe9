"""The emulated time. moto, the functions and the control-plane nodes use it.

It stands still while a function works, however busy the machine is. It only moves when a call to AWS is answered, and
when all functions wait (`EmulatedAws.wait`). Then it jumps to the next moment at which something happens.
"""

import heapq
import itertools
import mmap
import os
import struct
import subprocess
import sys
import tempfile
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import cache
from pathlib import Path

from moto.core import utils as moto_utils

# Times are datetimes in UTC without a time zone, as in moto.
START = datetime(2026, 11, 22, 7, 30)
_EPOCH = datetime(1970, 1, 1)
_MILLISECOND = timedelta(milliseconds=1)


class Clock:
    """The emulated time, and the actions that are planned for later."""

    def __init__(self, after_each_event: Callable[[], object]) -> None:
        self._after_each_event = after_each_event
        self.pages: set[Page] = set()
        self.reset()
        _make_moto_use(self.now)

    def reset(self) -> None:
        """Sets the time to START. No function may be running, because its clock would go backwards."""
        self._now = START
        self._events: list[tuple[datetime, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    def now(self) -> datetime:
        return self._now

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Calls `action` when that much emulated time has passed."""
        self.at(self._now + timedelta(seconds=seconds), action)

    def at(self, moment: datetime, action: Callable[[], object]) -> None:
        heapq.heappush(self._events, (moment, next(self._numbers), action))

    def next_event(self) -> datetime:
        return self._events[0][0] if self._events else datetime.max

    def move_to(self, moment: datetime) -> None:
        """Moves the time forward. Planned actions happen at their own time."""
        while self.next_event() <= moment:
            at, _, action = heapq.heappop(self._events)
            self._set(at)
            action()
            self._after_each_event()
        self._set(moment)

    def _set(self, moment: datetime) -> None:
        if moment > self._now:
            self._now = moment
            for page in self.pages:
                page.set(moment)

    def new_page(self) -> "Page":
        """Creates the shared memory for a new process."""
        page = Page()
        page.set(self._now)
        self.pages.add(page)
        return page


class Page:
    """The memory that a function's process shares with the tests; see clock.c."""

    def __init__(self) -> None:
        self._moved = os.eventfd(0, os.EFD_NONBLOCK)
        with tempfile.TemporaryFile() as temporary:
            file = os.dup(temporary.fileno())
        os.truncate(file, 16)
        self._memory = mmap.mmap(file, 16)
        # The process must inherit these.
        self.files = (file, self._moved)

    def environment(self) -> dict[str, str]:
        return {"LD_PRELOAD": str(_library()), "EMULATED_CLOCK": "{} {}".format(*self.files)}

    def set(self, now: datetime) -> None:
        self._memory[:8] = struct.pack("q", (now - _EPOCH) // _MILLISECOND)
        # Each call to AWS moves the time. That is no reason to wake all processes that wait for a later one.
        if (self.waits_until() or now) <= now:
            os.eventfd_write(self._moved, 1)

    def waits_until(self) -> datetime | None:
        """The time of the next timer for which the process waits. None if it doesn't wait for timers now."""
        milliseconds = struct.unpack("q", self._memory[8:])[0]
        if not milliseconds:
            return None
        return datetime.max if milliseconds == 2**63 - 1 else _EPOCH + milliseconds * _MILLISECOND

    def close(self) -> None:
        self._memory.close()
        for file in self.files:
            os.close(file)


@cache
def _library() -> Path:
    """clock.c, compiled once per test process."""
    source = Path(__file__).with_name("clock.c")
    library = Path(tempfile.mkdtemp(prefix="emulated-clock-")) / "clock.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", library, source], check=True)
    return library


def _make_moto_use(now: Callable[[], datetime]) -> None:
    """Most of moto's modules import `utcnow` by name, so it is replaced in each of them."""
    original = moto_utils.utcnow
    modules = [module for name, module in sys.modules.items() if name.startswith("moto.")]
    for module in modules:
        if getattr(module, "utcnow", None) is original:
            module.utcnow = now  # type: ignore[attr-defined]
