"""Gives a handler the results of its steps one at a time.

The bridge sends results in the order in which the handler first got them, but a replay gets them all at once.
If two arrived before the handler could react, `asyncio.wait` would report both as done, and a race would have
another outcome than in the first run.

Invariant: between two results for one handler, the event loop runs `REACTION_ITERATIONS` times, unless the
handler had only one step in progress.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

#: The iterations of the event loop in which a result reaches its handler, even through nested `gather`s.
REACTION_ITERATIONS = 32


class Results:
    """The steps of one run of a handler whose results it has not got."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._expected = 0
        self._queue: deque[Callable[[], None]] = deque()
        self._is_reacting = False

    def __len__(self) -> int:
        """The number of results that have arrived and wait for their turn."""
        return len(self._queue)

    def expect(self) -> None:
        self._expected += 1

    def add(self, deliver: Callable[[], None]) -> None:
        """Calls `deliver` once the handler has reacted to the earlier results."""
        self._queue.append(deliver)
        if not self._is_reacting:
            self._advance(0)

    def _advance(self, iterations: int) -> None:
        if iterations:
            self._loop.call_soon(self._advance, iterations - 1)
            return
        self._is_reacting = False
        if self._queue:
            self._queue.popleft()()
            self._expected -= 1
            if self._expected:
                self._is_reacting = True
                self._advance(REACTION_ITERATIONS)
