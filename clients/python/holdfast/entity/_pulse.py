"""Tells the bridge that this process is running. See `crates/holdfast-entity/src/bridge/pulse.rs`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Iterator

INTERVAL_SECONDS = 0.25


@contextlib.contextmanager
def pulse(patience: float) -> Iterator[int]:
    """Yields a pipe that gets a byte at each interval, unless the event loop is stuck for `patience`."""
    loop, stopped, answered = asyncio.get_running_loop(), threading.Event(), threading.Event()
    reader, writer = os.pipe()
    # A bridge that has stopped reading must not block the thread.
    os.set_blocking(writer, False)

    def run() -> None:
        answered.set()
        waited = 0.0
        while not stopped.wait(INTERVAL_SECONDS):
            waited += INTERVAL_SECONDS
            if answered.is_set():
                answered.clear()
                waited = 0.0
                loop.call_soon_threadsafe(answered.set)
            if waited <= patience:
                with contextlib.suppress(BlockingIOError):
                    os.write(writer, b".")

    thread = threading.Thread(target=run, name="holdfast-pulse", daemon=True)
    thread.start()
    try:
        yield reader
    finally:
        stopped.set()
        thread.join()
        os.close(reader)
        os.close(writer)
