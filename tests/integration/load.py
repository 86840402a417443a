"""The clients that put load on a database or a service, the history of their writes, and its checker.

Every write adds a new integer to a set. A write that is not acknowledged has an unknown outcome: its value
may be present or absent, or disappear later. Every member that has caught up must have all acknowledged
values.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from tests.compat.harness import until

from .databases import Address, Database, DatabaseError


class Session(Protocol):
    def write(self, value: int, /) -> None: ...

    def close(self) -> None: ...


class Violation(Exception):
    """A promise was broken."""


@dataclass(frozen=True)
class Write:
    """An acknowledged write. Times are those of `time.monotonic`."""

    value: int
    client: str
    start: float
    end: float


class History:
    """Records operations and faults in memory, and as JSON lines in a file if it has one. Thread-safe."""

    def __init__(self, path: Path | None = None) -> None:
        self.path = path
        self.lock = threading.Lock()
        self.attempted = 0
        self.acknowledged: list[Write] = []

    def record(self, kind: str, **fields: object) -> None:
        if not self.path:
            return
        with self.lock, self.path.open("a") as file:
            print(json.dumps({"time": round(time.time(), 3), "type": kind, **fields}), file=file)

    def write(self, client: str, connection: Session) -> int:
        """Writes a new value and returns it. Raises the connection's error unless it was acknowledged."""
        with self.lock:
            self.attempted += 1
            value = self.attempted
        start = time.monotonic()
        try:
            connection.write(value)
        except OSError as error:
            seconds = round(time.monotonic() - start, 3)
            self.record("unknown", client=client, value=value, seconds=seconds, error=str(error))
            raise
        end = time.monotonic()
        self.acknowledged.append(Write(value, client, start, end))
        self.record("ok", client=client, value=value, seconds=round(end - start, 3))
        return value

    def first_after(self, start: float, client: str = "") -> Write | None:
        """The first acknowledged write that began after `start`, by a client whose name has this prefix."""
        first = None
        for write in reversed(self.acknowledged):
            if write.end < start:
                break
            if write.start > start and write.client.startswith(client):
                first = write
        return first

    def wait_for_write(self, start: float, client: str = "") -> Write:
        return until("a write is acknowledged", lambda: self.first_after(start, client), period=0.1)

    def lost(self, found: set[int], count: int) -> list[int]:
        """Those of the first `count` acknowledged values that are not in `found`."""
        return [write.value for write in self.acknowledged[:count] if write.value not in found]

    def check(self, member: str, found: set[int], count: int) -> None:
        """Checks the values of a member that has a write which began after `count` acknowledgements."""
        lost = self.lost(found, count)
        unwritten = sorted(value for value in found if not 0 < value <= self.attempted)
        self.record("read", member=member, values=len(found), lost=lost, unwritten=unwritten)
        if lost:
            raise Violation(f"{member} lost {len(lost)} of {count} acknowledged writes: {lost[:20]}")
        if unwritten:
            raise Violation(f"{member} has values that no client wrote: {unwritten[:20]}")


# For the loads that bring no history, so that any two of them write distinct values.
SHARED_HISTORY = History()


class Load:
    """Writes new values from one session at a time, in a thread, from its creation until it is stopped."""

    def __init__(
        self,
        connect: Callable[[], Session],
        interval_s: float = 0.02,
        history: History = SHARED_HISTORY,
        name: str = "",
        ends_on_error: bool = True,
    ) -> None:
        """With `ends_on_error`, an error response ends the session too, and not only a lost connection."""
        self.connect, self.interval_s = connect, interval_s
        self.history, self.name, self.ends_on_error = history, name, ends_on_error
        self.session: Session | None = None
        self.acknowledged: list[int] = []
        self.longest_pause_s = 0.0
        self.last_error: OSError | None = None
        self.start()

    def start(self) -> None:
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def stop(self) -> None:
        """Waits for the outcome of the write in flight."""
        self.stopping.set()
        self.thread.join()

    def run(self) -> None:
        previous = None
        while not self.stopping.wait(self.interval_s):
            try:
                self.session = self.session or self.connect()
                value = self.history.write(self.name, self.session)
            except OSError as error:
                self.last_error = error
                if self.ends_on_error or not isinstance(error, DatabaseError):
                    self.disconnect()
                continue
            now = time.monotonic()
            self.longest_pause_s = max(self.longest_pause_s, now - (previous or now))
            previous = now
            self.acknowledged.append(value)
        self.disconnect()

    def disconnect(self) -> None:
        if self.session:
            self.session.close()
        self.session = None


class Writer(Load):
    """A load for the duration of a `with` block, whose end interrupts the write in flight."""

    def __init__(
        self,
        history: History,
        name: str,
        database: type[Database],
        address: Callable[[], Address],
        pause: float,
        timeout: float,
        ends_on_error: bool = False,
    ) -> None:
        """`address` is called for each new session."""
        super().__init__(lambda: database(address(), timeout), pause, history, name, ends_on_error)

    def __enter__(self) -> Writer:
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        while self.thread.is_alive():
            self.thread.join(0.1)
            if isinstance(session := self.session, Database):
                session.interrupt()


@dataclass
class FailedRequest:
    # A time of `time.monotonic`.
    at: float
    text: str


class Traffic:
    """Sends requests one after the other, without a retry, and records those that fail."""

    def __init__(self, request: Callable[[], object], interval_s: float = 0.05) -> None:
        self.request, self.interval_s = request, interval_s
        self.served = 0
        self.failures: list[FailedRequest] = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        while not self.stopping.wait(self.interval_s):
            try:
                self.request()
                self.served += 1
            except Exception as error:
                self.failures.append(FailedRequest(time.monotonic(), repr(error)))

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()
