"""Makes one try of a step's function.

The SDK applies the timeout, because only it knows when a thread has begun and ended.

Invariants:
- The time that a try waits for a thread does not count towards its timeout.
- A try ends only when its function has. Neither the next try nor a compensation runs beside it.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections.abc import Callable
from concurrent.futures import Executor
from contextvars import copy_context
from typing import Any


class StepTimeout(Exception):
    """A try has taken too long."""


class Try:
    """One call of a step's function, in a task of its own."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        self._started: float | None = None
        self._has_timed_out = False
        self._timer = self._loop.call_later(timeout, self._check_timeout)

    async def call(self, function: Callable[..., Any], arguments: tuple[Any, ...], threads: Executor) -> Any:
        try:
            if inspect.iscoroutinefunction(function):
                result = self._begin(function, arguments)
            else:
                result = await self._call_in_thread(function, arguments, threads)
            return await result if inspect.isawaitable(result) else result
        except asyncio.CancelledError:
            if self._has_timed_out:
                raise StepTimeout(f"the step timed out after {self._timeout:g}s") from None
            raise
        finally:
            self._timer.cancel()

    def _begin(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        self._started = time.monotonic()
        try:
            return function(*arguments)
        except StopIteration as error:
            # A future cannot hold this one, and would never complete.
            raise RuntimeError("the function raised StopIteration") from error

    async def _call_in_thread(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], threads: Executor
    ) -> Any:
        submitted = threads.submit(copy_context().run, self._begin, function, arguments)
        ended = asyncio.wrap_future(submitted)
        try:
            return await asyncio.shield(ended)
        except asyncio.CancelledError:
            # Nothing can interrupt a thread that has begun.
            submitted.cancel()
            while not ended.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait([ended])
            raise

    def _check_timeout(self) -> None:
        elapsed = 0.0 if self._started is None else time.monotonic() - self._started
        if elapsed < self._timeout:
            self._timer = self._loop.call_later(self._timeout - elapsed, self._check_timeout)
        elif self._task:
            self._has_timed_out = True
            self._task.cancel()
