"""Calls of entities, in a cluster or in a test."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

from ..v1 import entities_pb2 as pb
from ._app import App
from ._bridge import Bridge, Seconds, encode, millis, trace_fields
from ._typed import E, reference

_Self = TypeVar("_Self", bound="Entities")


class Entities:
    """Calls the entities of one application, directly at their owners. Use it with `async with`, and keep it.

    Entities are named `TYPE/ID`; arguments and responses are JSON values. A call is retried until the
    timeout, takes effect at most once, and raises `EntityError` if it does not succeed. The credentials come
    from the environment, as for `Credentials.from_env`. A call's `trace_context` has a W3C `traceparent` and
    optionally a `tracestate`, as OpenTelemetry's `inject` writes them; the handler receives both.

    Args:
        service: `NAME`, in `HOLDFAST_NAMESPACE` or `default`; or `NAMESPACE/NAME`.
        endpoints: `host:port` of one or more controllers. Default: `HOLDFAST_ENDPOINTS`.
        timeout: Seconds that a call may take, including retries. The default exceeds a handler's own.
    """

    def __init__(self, service: str, endpoints: Sequence[str] | None = None, *, timeout: float = 35) -> None:
        self.timeout = timeout
        self._service, self._endpoints = service, endpoints
        self._bridge: Bridge | None = None

    async def __aenter__(self: _Self) -> _Self:
        self._bridge = await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        bridge, self._bridge = self._bridge, None
        if bridge:
            await bridge.close()

    def ref(self, cls: type[E], entity_id: str, *, read_only: bool = False, request_id: str = "") -> E:
        """Returns a reference whose methods `call` or `read` an entity: `await ref(Counter, "a").add(1)`.

        Responses have the types of the handlers' annotations. With a `request_id`, use it for one call.
        """
        return reference(
            cls, entity_id, self.read if read_only else partial(self.call, request_id=request_id)
        )

    async def call(
        self,
        entity: str,
        method: str,
        argument: Any = None,
        *,
        request_id: str = "",
        trace_context: Mapping[str, str] | None = None,
    ) -> Any:
        """Runs a handler, and returns its response once its effects are committed.

        For the application's `request_retention`, by default a day, an entity answers a repeated request with
        its first response. Another request with the same `request_id` is invalid.
        """
        trace = trace_fields(trace_context)
        return await self._call(pb.CALL_DURABLE, entity, method, argument, request_id=request_id, **trace)

    async def read(
        self,
        entity: str,
        method: str,
        argument: Any = None,
        *,
        stale: bool = False,
        trace_context: Mapping[str, str] | None = None,
    ) -> Any:
        """Runs a handler that changes nothing. It is linearizable, unless the state may be `stale`."""
        kind = pb.CALL_STALE if stale else pb.CALL_READ
        return await self._call(kind, entity, method, argument, **trace_fields(trace_context))

    async def send(
        self,
        entity: str,
        method: str,
        argument: Any = None,
        *,
        delay: Seconds = 0,
        request_id: str = "",
        trace_context: Mapping[str, str] | None = None,
    ) -> None:
        """Sends a one-way message, and returns once it is stored. It is due after `delay` seconds."""
        trace = trace_fields(trace_context)
        await self._call(
            pb.CALL_SEND, entity, method, argument, request_id=request_id, delay_ms=millis(delay), **trace
        )

    async def signal(
        self, entity: str, name: str, value: Any = None, *, request_id: str = "", signal_id: str = ""
    ) -> None:
        """Gives a request a value for its `Context.wait_for`, and returns once that is stored.

        Without a `request_id`, it is for the entity's current or next request. Signals with the same
        `signal_id` take effect once. Raises `INVALID` if the request has ended or is unknown.
        """
        await self._call(
            pb.CALL_SIGNAL, entity, name, value, request_id=signal_id, signaled_request_id=request_id
        )

    async def progress(self, entity: str, request_id: str) -> Any:
        """Returns what a request's handler has published last, or `None` once it has ended."""
        return await self._request("progress", entity=entity, request_id=request_id)

    async def result(self, entity: str, request_id: str, *, wait: bool = True) -> Any:
        """Returns the response to a call or a one-way message with a `request_id`, or raises its error.

        It raises `UNAVAILABLE` if the request is parked, or has not ended within the timeout, or without
        `wait`, by now. An unknown request is waited for too; without `wait`, it is `INVALID`.
        """
        timeout_ms = millis(self.timeout) if wait else None
        return await self._request("result", entity=entity, request_id=request_id, timeout_ms=timeout_ms)

    async def cancel(self, entity: str, request_id: str) -> None:
        """Removes a pending message, or makes a handler's current sleep or next step raise `Cancelled`.

        The handler may still succeed, which `result` shows. Raises `INVALID` if the request has ended
        otherwise than as cancelled, or if its handler may be compensating; see `Context.allow_cancel`.
        """
        await self._request("cancel_request", entity=entity, request_id=request_id)

    async def _start(self) -> Bridge:
        return await Bridge.start(self._service, self._endpoints)

    async def _call(self, kind: int, entity: str, method: str, argument: Any, **fields: Any) -> Any:
        fields.update(payload=encode(argument), timeout_ms=millis(self.timeout))
        return await self._request("call", kind=kind, entity=entity, method=method, **fields)

    async def _request(self, op: str, **fields: Any) -> Any:
        if not self._bridge:
            raise RuntimeError(f"{type(self).__name__} must be used within `async with`")
        return await self._bridge.request(op, **fields)


class TestKit(Entities):
    """An application in memory, with a virtual clock. It needs no cluster. Use it with `async with`.

    Messages and timers wait for `deliver` or `advance`. When all handlers wait and one only sleeps, the clock
    moves on by itself. A wait for a signal times out only as the clock is moved.

    With `replay`, the kit repeats a durable handler before each step, and another before each sleep or wait,
    and fails it if a cluster would park it. Unlike a cluster, it tries a message once, restarts and retries
    steps without a backoff, and does not limit the size of state and mailboxes.
    """

    __test__ = False  # For pytest, which would collect this class.

    def __init__(self, app: App, *, timeout: float = 30, replay: bool = True) -> None:
        super().__init__("", timeout=timeout)
        self._app, self._replay = app, replay

    async def deliver(self) -> None:
        """Activates singletons, and delivers the messages that are due, including those that they cause.

        When their handlers have ended or wait for signals, it raises the first failure, if there was one. A
        rejection is no failure.
        """
        await self.advance(0)

    async def advance(self, seconds: Seconds) -> None:
        """Like `deliver`, while the clock moves on: timers fire, waits time out and state expires."""
        await self._request("advance", time_ms=millis(seconds))

    async def state(self, entity: str) -> Any:
        """Returns an entity's stored attributes, or `None`."""
        return await self._request("get_state", entity=entity)

    async def set_state(self, entity: str, schema: int, state: dict[str, Any]) -> None:
        """Replaces an entity's stored attributes. With an older `schema`, this tests a migration."""
        await self._request("set_state", entity=entity, schema=schema, state=encode(state))

    async def _start(self) -> Bridge:
        bridge = await Bridge.start(None, None, self._app._invoke)
        try:
            await self._app._host(bridge, test=True, no_replay=not self._replay)
        except BaseException:
            await bridge.close()
            raise
        return bridge
