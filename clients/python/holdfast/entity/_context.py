"""What a handler can do besides changing its state."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar, overload

from ..v1 import entities_pb2 as pb
from ..v1 import entity_store_pb2 as store
from ._bridge import Bridge, Message, encode, millis, trace_fields
from ._errors import ErrorKind, Rejected, fault
from ._typed import E, reference
from ._values import identify, result_codec

R = TypeVar("R")

log = logging.getLogger("holdfast.entity")


@dataclass(frozen=True)
class Supervision:
    """What happens to an entity when one of its handlers fails. No policy changes the committed state."""

    strategy: int = pb.STRATEGY_RESUME
    max_restarts: int = 0
    window_ms: int = 0
    min_backoff_ms: int = 0
    max_backoff_ms: int = 0

    @classmethod
    def resume(cls) -> Supervision:
        """It continues with its next call."""
        return cls()

    @classmethod
    def restart(
        cls, max_restarts: int, window: float, *, min_backoff: float = 0.1, max_backoff: float = 10.0
    ) -> Supervision:
        """It is activated again after a backoff, which doubles. Too many failures in a window stop it."""
        return cls(
            pb.STRATEGY_RESTART, max_restarts, millis(window), millis(min_backoff), millis(max_backoff)
        )

    @classmethod
    def stop(cls) -> Supervision:
        """It is stopped until its parent or an operator resumes it."""
        return cls(pb.STRATEGY_STOP)

    @classmethod
    def escalate(cls) -> Supervision:
        """Its parent fails too, and the parent's policy applies to both. At the root, the process exits."""
        return cls(pb.STRATEGY_ESCALATE)


class Context:
    """A handler's access to other entities, timers and supervision. Times are in seconds.

    `call`, `read`, `run` and `sleep` are steps. They happen immediately, and a repeated handler gets their
    recorded results. Everything else is committed atomically with the state, and only if the handler
    succeeds.
    """

    def __init__(
        self, bridge: Bridge, invocation: Message, effects: Message, threads: Executor | None = None
    ) -> None:
        #: This entity's `TYPE/ID`.
        self.entity: str = invocation["entity"]
        #: This entity's `ID`.
        self.id: str = self.entity.partition("/")[2]
        #: The entity that has sent the message or made the call, if an entity has.
        self.sender: str | None = invocation["sender"] or None
        #: The same if the handler is repeated. With `entity`, an idempotency key for outside effects.
        self.request_id: str = invocation["request_id"]
        #: The caller's W3C `traceparent` and `tracestate`, if it has sent them, as a carrier for
        #: OpenTelemetry's `extract`. `call` and `read` pass them on.
        self.trace_context: dict[str, str] = trace_fields(invocation)
        self._bridge, self._invocation, self._effects = bridge, invocation["id"], effects
        self._calls = itertools.count()
        self._threads = threads

    def ref(self, cls: type[E], entity_id: str, *, read_only: bool = False) -> E:
        """Returns a reference whose methods `call` or `read` another entity, like `Entities.ref`."""
        return reference(cls, entity_id, self.read if read_only else self.call)

    async def call(self, entity: str, method: str, argument: Any = None) -> Any:
        """Calls another entity and returns its response.

        That entity commits on its own: its change stays even if this handler then fails, but is not repeated
        if this handler is.
        """
        return await self._call(pb.CALL_DURABLE, entity, method, argument)

    async def read(self, entity: str, method: str, argument: Any = None) -> Any:
        """Makes a linearizable read-only call of another entity."""
        return await self._call(pb.CALL_READ, entity, method, argument)

    @overload
    async def run(self, name: str, function: Callable[..., Awaitable[R]], *arguments: Any) -> R: ...
    @overload
    async def run(self, name: str, function: Callable[..., R], *arguments: Any) -> R: ...
    async def run(self, name: str, function: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a function that has an effect outside Holdfast, or reads something such as the time.

        Once its result is recorded, a repeated handler gets that instead. The function runs again only after
        a failure, or if its member ends before that. One that is not `async` runs in a thread. It must
        neither use the context nor change the entity. Its result is JSON, or has the type of its annotation.

        Raises `Rejected` if the function does, `Cancelled` if the request is, and `EntityError` for any other
        exception or a timeout.
        """

        async def execute() -> Message:
            try:
                if inspect.iscoroutinefunction(function):
                    result = function(*arguments)
                else:
                    call = partial(function, *arguments)
                    result = await asyncio.get_running_loop().run_in_executor(self._threads, call)
                return {"response": encode(await result if inspect.isawaitable(result) else result)}
            except Rejected as error:
                return fault(ErrorKind.REJECTED, str(error))
            except Exception as error:
                log.exception("the step %s of %s failed", name, self.entity)
                return fault(ErrorKind.FAILED, f"{type(error).__name__}: {error}")

        result = await self._bridge.run_step(
            execute, parent=self._invocation, name=name, arguments=identify(arguments)
        )
        return result_codec(function).load(result)

    async def sleep(self, seconds: float) -> None:
        """Waits, also across restarts. Raises `Cancelled` if the request is.

        For longer than a second, the handler leaves memory with `asyncio.CancelledError`, and is then
        repeated up to here. Until it has ended, the entity answers only read-only calls.
        """
        await self._bridge.request("sleep", parent=self._invocation, time_ms=min(millis(seconds), 2**64 - 1))

    def send(self, entity: str, method: str, argument: Any = None, *, delay: float = 0) -> None:
        """Sends a one-way message. It takes effect once, and in order unless it has a delay."""
        self._act(store.ACTION_SEND, entity, method=method, payload=encode(argument), delay_ms=millis(delay))

    def set_timer(self, name: str, delay: float, method: str, argument: Any = None) -> None:
        """Sets this entity's durable timer `name`, replacing one with that name. It runs `method` once."""
        self._act(
            store.ACTION_SEND, timer=name, method=method, payload=encode(argument), delay_ms=millis(delay)
        )

    def cancel_timer(self, name: str) -> None:
        """Cancels the timer `name`, if it is set."""
        self._act(store.ACTION_CANCEL_TIMER, timer=name)

    def spawn(self, child: str, policy: Supervision) -> None:
        """Makes `child` a child of this entity, or changes its policy. See `on_child_failed`."""
        self._act(store.ACTION_SPAWN, child, supervision=vars(policy))

    def stop(self, child: str) -> None:
        """Stops a child. It keeps its state and its messages, and calls of it fail."""
        self._act(store.ACTION_STOP, child)

    def resume(self, child: str) -> None:
        """Resumes a stopped child."""
        self._act(store.ACTION_RESUME, child)

    def watch(self, entity: str) -> None:
        """Requests one call of `on_terminated` when `entity` is deleted or stopped."""
        self._act(store.ACTION_WATCH, entity)

    def unwatch(self, entity: str) -> None:
        """Withdraws a `watch`."""
        self._act(store.ACTION_UNWATCH, entity)

    def keep_active(self, keep: bool = True) -> None:
        """Sets whether this entity stays in memory, and is activated by each new owner without a call."""
        self._effects["keep_active"] = keep

    def delete(self) -> None:
        """Deletes this entity's state and timers. A later call finds the initial state."""
        self._effects["delete"] = True

    def _act(self, kind: int, target: str = "", **fields: Any) -> None:
        self._effects.setdefault("actions", []).append({"kind": kind, "target": target, **fields})

    async def _call(self, kind: int, entity: str, method: str, argument: Any) -> Any:
        parent = (self._invocation, next(self._calls))
        return await self._bridge.request(
            "call", kind=kind, entity=entity, method=method, payload=encode(argument), parent=parent
        )
