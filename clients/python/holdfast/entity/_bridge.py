"""The child process that does the routing, batching and fencing.

`crates/holdfast-entity/src/bridge/wire.rs` defines the messages.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from ._errors import EntityError, ErrorKind, error_of, fault
from ._values import to_plain

#: Holds the largest state and the largest payload, even if every byte is escaped.
MAX_LINE_BYTES = 8 << 20
#: The iterations of the event loop in which a result reaches its handler, even through nested `gather`s.
REACTION_ITERATIONS = 32

Message = dict[str, Any]
Invoke = Callable[["Bridge", Message], Coroutine[Any, Any, Message]]

encode = json.JSONEncoder(separators=(",", ":"), allow_nan=False, default=to_plain).encode


class _Execute(NamedTuple):
    """Stands for a reply when the bridge wants a step's function to be executed."""

    key: str


def decode(text: str | None) -> Any:
    return json.loads(text) if text else None


def trace_fields(carrier: Mapping[str, str] | None) -> dict[str, str]:
    """Selects the fields of W3C Trace Context."""
    return {key: carrier[key] for key in ("traceparent", "tracestate") if carrier and key in carrier}


def millis(seconds: float) -> int:
    return max(0, round(seconds * 1000))


def _cancel(task: asyncio.Task[None], _: object) -> None:
    task.cancel()


class Bridge:
    """A running bridge. It belongs to one event loop."""

    @classmethod
    async def start(
        cls,
        service: str | None,
        endpoints: Sequence[str] | None,
        invoke: Invoke | None = None,
        inherited: Sequence[int] = (),
    ) -> Bridge:
        binary = os.environ.get("HOLDFAST_BIN") or "holdfast"
        command = [binary, "entity", "bridge"]
        if endpoints:
            command += ["--endpoints", endpoints if isinstance(endpoints, str) else ",".join(endpoints)]
        command += ["--", service] if service else []
        pipe = asyncio.subprocess.PIPE
        try:
            child = await asyncio.create_subprocess_exec(
                *command, stdin=pipe, stdout=pipe, limit=MAX_LINE_BYTES, pass_fds=inherited
            )
        except OSError as error:
            message = f"cannot run {binary}: {error.strerror}; install holdfast or set HOLDFAST_BIN"
            raise EntityError(message, ErrorKind.INVALID) from None
        return cls(child, invoke)

    def __init__(self, child: asyncio.subprocess.Process, invoke: Invoke | None) -> None:
        assert child.stdin and child.stdout
        self._child, self._input, self._output = child, child.stdin, child.stdout
        self._invoke = invoke
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._ids = itertools.count(1)
        self._lines: list[str] = []
        self._requests: dict[int, asyncio.Future[Any]] = {}
        self._handlers: dict[int, tuple[asyncio.Task[None], Message]] = {}
        self._reader = self._loop.create_task(self._read())

    async def request(self, op: str, **fields: Any) -> Any:
        """Sends a request and returns the decoded payload of its reply."""
        if self._reader.done():
            raise self._ended()
        number = next(self._ids)
        self.send(op, number, fields)
        self._requests[number] = reply = self._loop.create_future()
        try:
            return decode(await reply)
        except asyncio.CancelledError:
            if op == "wait":
                self.send("abandon", number, {})
            raise

    async def run_step(self, execute: Callable[[str], Awaitable[Message]], **fields: Any) -> str:
        """Makes a `run` step, and returns its stored result. `execute` makes each try, with its key."""
        if self._reader.done():
            raise self._ended()
        number = next(self._ids)

        async def attempt(key: str, reply: asyncio.Future[Any]) -> None:
            try:
                self.send("executed", number, await execute(key))
            except asyncio.CancelledError:
                if reply.done():
                    raise
                self.send("executed", number, fault(ErrorKind.FAILED, "the function was cancelled"))

        self.send("run", number, fields)
        self._requests[number] = reply = self._loop.create_future()
        try:
            while isinstance(payload := await reply, _Execute):
                self._requests[number] = reply = self._loop.create_future()
                running = self._loop.create_task(attempt(payload.key, reply))
                # The bridge speaks again before the function returns only if that has timed out.
                reply.add_done_callback(partial(_cancel, running))
        except asyncio.CancelledError:
            reply.cancel()
            self.send("executed", number, fault(ErrorKind.REJECTED, "the handler has abandoned the step"))
            raise
        return str(payload)

    def send(self, op: str, number: int, fields: Message) -> None:
        """Queues a line. The lines of one iteration of the event loop are written together."""
        self._lines.append(encode({"op": op, "id": number, **fields}) + "\n")
        if len(self._lines) == 1:
            self._loop.call_soon(self._flush)

    def send_from_any_thread(self, op: str, number: int, fields: Message) -> None:
        """Like `send`, also for a handler that is not `async`."""
        if threading.get_ident() == self._thread:
            self.send(op, number, fields)
        else:
            self._loop.call_soon_threadsafe(self.send, op, number, fields)

    async def close(self) -> None:
        """Ends the bridge. Requests in flight fail with an unknown outcome."""
        self._input.close()
        await self._reader

    def _flush(self) -> None:
        lines, self._lines = self._lines, []
        if not self._input.is_closing():
            self._input.write("".join(lines).encode())

    async def _read(self) -> None:
        try:
            while (line := await self._output.readline()).endswith(b"\n"):
                self._receive(json.loads(line))
            await self._child.wait()
        finally:
            # First, so that the cancellation of a handler is not reported as its failure.
            self._input.close()
            for task, invocation in self._handlers.values():
                invocation["is_interrupted"] = True
                task.cancel()
            for reply in self._requests.values():
                if not reply.done():
                    reply.set_exception(self._ended())

    def _receive(self, message: Message) -> None:
        op, number = message["op"], message["id"]
        if op == "invoke":
            self._handlers[number] = (self._loop.create_task(self._handle(message)), message)
        elif op == "cancel" and number in self._handlers:
            task, invocation = self._handlers.pop(number)
            invocation["is_interrupted"] = message.get("quiet")
            task.cancel()
        elif op == "live" and number in self._handlers:
            self._handlers[number][1].pop("patches", None)
        elif op == "ping":
            self._pong(number, REACTION_ITERATIONS)
        elif op == "execute" and not (reply := self._requests[number]).done():
            reply.set_result(_Execute(message.get("key", "")))
        elif op == "reply" and not (reply := self._requests.pop(number)).done():
            if error := message["error"]:
                reply.set_exception(
                    error_of(ErrorKind(error["kind"]), error["message"], error.get("class_info", ""))
                )
            else:
                reply.set_result(message["payload"])

    def _pong(self, number: int, iterations: int) -> None:
        if iterations:
            self._loop.call_soon(self._pong, number, iterations - 1)
        else:
            self.send("pong", number, {})

    async def _handle(self, invocation: Message) -> None:
        assert self._invoke
        try:
            self.send("done", invocation["id"], await self._invoke(self, invocation))
        finally:
            self._handlers.pop(invocation["id"], None)

    def _ended(self) -> EntityError:
        message = f"`holdfast entity bridge` has ended with status {self._child.returncode}"
        return EntityError(message, ErrorKind.UNAVAILABLE)
