"""Holds requests back while the cluster sheds load, because even a rejection costs a controller CPU time."""

from __future__ import annotations

import threading
import time

# No rejection shrinks a window below this many requests.
MIN_LIMIT = 16
# Rejections within this time count as one, because they belong to requests that were sent together.
DECREASE_SECONDS = 0.02
# How long a rejection limits its RPC.
MEMORY_SECONDS = 1.0


class Window:
    """An AIMD-style limit on the requests of one RPC that are in flight.

    It applies from a rejection with a retry hint until MEMORY_SECONDS after the last one. A rejection shrinks
    it by an eighth, and a full window of accepted requests grows it by a sixteenth.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._in_flight = 0
        self._limit = 0.0
        self._rejected_at = float("-inf")
        self._decreased_at = float("-inf")

    def _is_limited(self) -> bool:
        return time.monotonic() - self._rejected_at < MEMORY_SECONDS

    def try_acquire(self) -> bool:
        """Takes a slot, or returns False if the request must not be sent now."""
        with self._lock:
            if self._is_limited() and self._in_flight >= self._limit:
                return False
            self._in_flight += 1
            return True

    def release(self, is_shed: bool) -> None:
        """Frees a slot. `is_shed` says whether its request was rejected with a retry hint."""
        with self._lock:
            if is_shed:
                if not self._is_limited():
                    self._limit = self._in_flight
                self._rejected_at = time.monotonic()
                if self._rejected_at - self._decreased_at >= DECREASE_SECONDS:
                    self._decreased_at = self._rejected_at
                    self._limit = max(self._limit * 7 / 8, MIN_LIMIT)
            elif 2 * self._in_flight >= self._limit:
                self._limit += 1 / 16
            self._in_flight -= 1
