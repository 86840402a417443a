"""The child process that does the routing, batching and fencing.

`crates/holdfast-entity/src/bridge/wire.rs` defines the messages.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import json
import os
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple, Union

from ._errors import EntityError, ErrorKind, error_of, fault
from ._turns import REACTION_ITERATIONS, Results
from ._values import to_plain

#: The exit status of a command line that `holdfast` does not accept.
USAGE_STATUS = 2
#: Holds the largest state and the largest payload, even if every byte is escaped.
MAX_LINE_BYTES = 8 << 20
#: Seconds for which a replay holds back the result of a step that an earlier run has abandoned.
ABANDONED_DELAY = 1

Message = dict[str, Any]
Invoke = Callable[["Bridge", Message], Coroutine[Any, Any, Message]]
#: Makes one try of a step, with its key and its timeout.
Execute = Callable[[str, float], Coroutine[Any, Any, Message]]
#: The tasks of running tries, each with its step's reply. That is cancelled if the handler abandons the step.
Tries = dict["asyncio.Task[Message]", "asyncio.Future[Any]"]
Seconds = Union[float, timedelta]

ABANDONED_TEXT = "the handler has abandoned the step"
ABANDONED = fault(ErrorKind.REJECTED, ABANDONED_TEXT)

encode = json.JSONEncoder(separators=(",", ":"), allow_nan=False, default=to_plain).encode


class _RunStep(NamedTuple):
    execute: Execute
    #: That of the handler, for its tries.
    context: contextvars.Context
    tries: Tries


def decode(text: str | None) -> Any:
    return json.loads(text) if text else None


def trace_fields(carrier: Mapping[str, str] | None) -> dict[str, str]:
    """Selects the fields of W3C Trace Context."""
    return {key: carrier[key] for key in ("traceparent", "tracestate") if carrier and key in carrier}


def millis(time: Seconds) -> int:
    return max(0, round((time.total_seconds() if isinstance(time, timedelta) else time) * 1000))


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
        command = [binary, "entity", "bridge", "--protocol", "2"]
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
        self._steps: dict[int, _RunStep] = {}
        self._handlers: dict[int, tuple[asyncio.Task[None], Message]] = {}
        #: By handler, and by the requests for its steps.
        self._results: dict[int, Results] = {}
        self._results_of: dict[int, Results] = {}
        self._reader = self._loop.create_task(self._read())

    async def request(self, op: str, **fields: Any) -> Any:
        """Sends a request and returns the decoded payload of its reply."""
        number, reply = self._begin(op, fields)
        try:
            return decode(await reply)
        except asyncio.CancelledError:
            if op == "wait":
                self.send("abandon", number, {})
            raise

    async def run_step(
        self, execute: Execute, context: contextvars.Context, tries: Tries, **fields: Any
    ) -> str:
        """Makes a `run` step, and returns its stored result. Each try is in `tries` while it runs."""
        number, reply = self._begin("run", {"times_itself": True, **fields})
        self._steps[number] = _RunStep(execute, context, tries)
        try:
            return str(await reply)
        finally:
            del self._steps[number]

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

    def _begin(self, op: str, fields: Message) -> tuple[int, asyncio.Future[Any]]:
        if self._reader.done():
            raise self._ended()
        number = next(self._ids)
        self.send(op, number, fields)
        self._requests[number] = reply = self._loop.create_future()
        # A call names its handler together with its position.
        parent = fields.get("parent", 0)
        results = self._results.get(parent if isinstance(parent, int) else parent[0])
        if results is not None:
            results.expect()
            self._results_of[number] = results
        return number, reply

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
            self._results[number] = Results(self._loop)
            self._handlers[number] = (self._loop.create_task(self._handle(message)), message)
        elif op == "cancel" and number in self._handlers:
            task, invocation = self._handlers.pop(number)
            del self._results[number]
            invocation["is_interrupted"] = message.get("quiet")
            task.cancel()
        elif op == "live" and number in self._handlers:
            self._handlers[number][1].pop("patches", None)
        elif op == "ping":
            backlog = max(map(len, self._results.values()), default=0)
            self._pong(number, (REACTION_ITERATIONS + 1) * (backlog + 1))
        elif op == "clock" and number in self._handlers:
            self._handlers[number][1]["now_ms"] = message["now_ms"]
        elif op == "execute":
            self._execute(number, message["key"], message["timeout_ms"] / 1000)
        elif op == "reply":
            self._reply(number, message)

    def _reply(self, number: int, message: Message) -> None:
        def deliver() -> None:
            if (reply := self._requests.pop(number)).done():
                return
            if error:
                reply.set_exception(
                    error_of(ErrorKind(error["kind"]), error["message"], error.get("class_info", ""))
                )
            else:
                reply.set_result(message["payload"])

        error = message["error"]
        if (results := self._results_of.pop(number, None)) is None:
            deliver()
        elif error and error["message"] == ABANDONED_TEXT:
            # It has lost a race, and must not win that in a replay.
            self._loop.call_later(ABANDONED_DELAY, results.add, deliver)
        else:
            results.add(deliver)

    def _execute(self, number: int, key: str, timeout: float) -> None:
        reply = self._requests[number]
        if reply.done():
            self.send("executed", number, ABANDONED)
            return
        execute, context, tries = self._steps[number]
        task = context.run(self._loop.create_task, execute(key, timeout))
        tries[task] = reply

        def abandon(_: object) -> None:
            task.cancel()

        def report(_: object) -> None:
            del tries[task]
            reply.remove_done_callback(abandon)
            if not task.cancelled():
                self.send("executed", number, task.result())
            elif reply.done():
                self.send("executed", number, ABANDONED)
            else:
                self.send("executed", number, fault(ErrorKind.FAILED, "the function was cancelled"))

        reply.add_done_callback(abandon)
        task.add_done_callback(report)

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
            self._results.pop(invocation["id"], None)

    def _ended(self) -> EntityError:
        message = f"`holdfast entity bridge` has ended with status {self._child.returncode}"
        if self._child.returncode == USAGE_STATUS:
            message += "; if it does not know --protocol, it is older than this package and needs an upgrade"
        return EntityError(message, ErrorKind.UNAVAILABLE)
