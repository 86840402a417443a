"""The clients, the history that they record, and its checker.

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

from tests.compat.harness import Failure, until

from .databases import Address, Database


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
    """Records operations and faults in memory, and as JSON lines in a file. Thread-safe."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.lock = threading.Lock()
        self.attempted = 0
        self.acknowledged: list[Write] = []

    def record(self, kind: str, **fields: object) -> None:
        with self.lock, self.path.open("a") as file:
            print(json.dumps({"time": round(time.time(), 3), "type": kind, **fields}), file=file)

    def write(self, client: str, connection: Database) -> int:
        """Writes a new value and returns it. Raises the connection's error unless it was acknowledged."""
        with self.lock:
            self.attempted += 1
            value = self.attempted
        start = time.monotonic()
        try:
            connection.add(value)
        except (Failure, OSError) as error:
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


@dataclass
class Writer:
    """A client that writes in a thread, while it is used as a context manager."""

    history: History
    name: str
    database: type[Database]
    # Called for each new connection.
    address: Callable[[], Address]
    pause: float
    timeout: float
    # Whether an error of the server ends the connection too.
    ends_on_error: bool = False

    def __enter__(self) -> Writer:
        self.stopped = threading.Event()
        self.connection: Database | None = None
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        while self.thread.is_alive():
            self.thread.join(0.1)
            if self.connection:
                self.connection.interrupt()

    def run(self) -> None:
        while not self.stopped.is_set():
            try:
                with self.database(self.address(), self.timeout) as self.connection:
                    self.write_until_disconnected(self.connection)
            except (Failure, OSError):
                self.stopped.wait(2 * self.pause)

    def write_until_disconnected(self, connection: Database) -> None:
        while not self.stopped.wait(self.pause):
            try:
                self.history.write(self.name, connection)
            except Failure:
                if self.ends_on_error:
                    raise
