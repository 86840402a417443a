"""What a handler can do besides changing its state."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import logging
import os
import re
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone, tzinfo
from functools import partial
from random import Random
from typing import Any, NoReturn, TypeVar, overload
from uuid import UUID

from ..v1 import entities_pb2 as pb
from ..v1 import entity_store_pb2 as store
from ._branches import Branches, Step, current
from ._bridge import Bridge, Message, Seconds, encode, millis, trace_fields
from ._children import Child, ContinuedAsNew
from ._errors import EntityError, ErrorKind, Rejected, fault, rejection, unwrap
from ._identity import StepIdentities, identify
from ._results import dump_result, load_result
from ._tries import StepTimeout, Try
from ._typed import E, reference
from ._values import result_codec

R = TypeVar("R")

IDENTIFIER = re.compile(r"[A-Za-z0-9_-]{1,64}")
PROGRESS_BYTES = 4096
PAYLOAD_BYTES = 256 * 1024
EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
FOREVER_MS = 2**64 - 1
#: The patch that marks the journals whose steps are checked and whose results keep their types.
RULES = "holdfast-rules-2"

log = logging.getLogger("holdfast.entity")
# None in a step that only its position tells from an earlier one.
_step_key: ContextVar[str | None] = ContextVar("holdfast.entity.step_key", default="")


def step_key() -> str:
    """In the function of a `Context.run`, returns the step's idempotency key for the other system.

    It is the same in every try, also after a restore, and differs for any other work. Raises
    `RuntimeError` if neither this step nor an earlier one with its name has arguments, because in another
    order each would get the other's key.
    """
    if key := _step_key.get():
        return key
    if key is None:
        raise RuntimeError("the step occurs again without arguments; pass `ctx.run` what tells them apart")
    raise RuntimeError("step_key() works only in the function of a `ctx.run`, with a current `holdfast`")


def _payload(argument: Any) -> str:
    """Encodes an argument that is sent later, so that its size is refused before the next effect."""
    text = encode(argument)
    if len(text) > PAYLOAD_BYTES:
        raise EntityError(
            f"the argument has {len(text)} bytes, but the limit is {PAYLOAD_BYTES}; "
            "keep large data in an object store or a database, and use its key",
            ErrorKind.INVALID,
        )
    return text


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
    """A handler's access to other entities, timers and supervision. Times are seconds or a `timedelta`.

    `call`, `read`, `run`, `sleep` and `wait_for` are steps. They happen immediately, and a repeated handler
    gets their recorded results. Everything else is committed atomically with the state, and only if the
    handler succeeds, except that messages to other entities leave when the handler begins to sleep or wait.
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
        #: The caller's request ID if there is one, and the same in every run. See also `step_key`.
        self.request_id: str = invocation["request_id"]
        #: The caller's W3C `traceparent` and `tracestate`, if it has sent them, as a carrier for
        #: OpenTelemetry's `extract`. `call` and `read` pass them on.
        self.trace_context: dict[str, str] = trace_fields(invocation)
        self._bridge, self._invocation, self._effects = bridge, invocation["id"], effects
        self._calls = itertools.count()
        self._threads = threads or ThreadPoolExecutor()
        self._generators: dict[str, Random] = {}
        self._request = invocation
        self._bare_steps: set[str] = set()
        self._identities = StepIdentities()
        self._branches = current.get() or Branches()
        self._patches: dict[str, bool] = {}

    def ref(self, cls: type[E], entity_id: str, *, read_only: bool = False) -> E:
        """Returns a reference whose methods `call` or `read` another entity, like `Entities.ref`."""
        return reference(cls, entity_id, self.read if read_only else self.call)

    def call(self, entity: str, method: str, argument: Any = None) -> Step:
        """Calls another entity and returns its response.

        That entity commits on its own: its change stays even if this handler then fails, but is not repeated
        if this handler is.
        """
        call = partial(self._call, pb.CALL_DURABLE, entity, method, argument)
        return self._step(f"the call of {entity} {method}", call, has_effect=True)

    def call_application(self, application: str, entity: str, method: str, argument: Any = None) -> Step:
        """Like `call`, in another application: `NAME` in this one's namespace, or `NAMESPACE/NAME`.

        The call is repeated with one request ID until it has an outcome.
        """
        call = partial(self._call, pb.CALL_DURABLE, entity, method, argument, application=application)
        return self._step(f"the call of {entity} {method} in {application}", call, has_effect=True)

    def start(self, entity: str, method: str, argument: Any = None) -> Coroutine[Any, Any, Child]:
        """Starts a handler of another entity as a child, and returns its handle once that is stored."""
        action = {"kind": store.ACTION_SEND, "target": entity, "method": method, "payload": encode(argument)}

        async def start() -> Child:
            request_id = await self._bridge.request("post", parent=self._invocation, action=action)
            return Child(self, entity, request_id)

        return self._step(f"the start of {entity} {method}", start, has_effect=True)

    def signal(self, entity: str, name: str, value: Any = None, *, request_id: str = "") -> Step:
        """Like `Entities.signal`, as a step. Raises `INVALID` if the request has ended or is unknown."""
        action = {"kind": store.ACTION_SIGNAL, "target": entity, "method": name, "request_id": request_id}
        return self._post(f'the signal "{name}" to {entity}', {**action, "payload": encode(value)})

    def continue_as_new(self, argument: Any = None) -> NoReturn:
        """Ends the handler, commits its changes, and runs it again with `argument` and an empty journal.

        The request goes on: it keeps its signals and its caller, and nothing else runs in between. Each run
        has a `request_id` of its own.
        """
        raise ContinuedAsNew(_payload(argument))

    def now(self) -> datetime:
        """Returns the current time in UTC. A replay gets the same, and a test kit has its own clock."""
        key = hashlib.blake2b(self._branches.next_name("now").encode(), digest_size=8).hexdigest()
        if (time_ms := self._request.get("times", {}).get(key)) is None:
            time_ms = self._request.get("now_ms") or time.time_ns() // 1_000_000
            self._note(now=(key, time_ms))
        return EPOCH + timedelta(milliseconds=time_ms)

    def uuid(self) -> UUID:
        """Returns a new UUID, which is the same in each replay and attempt.

        It follows from the request's ID, so it is no secret.
        """
        return UUID(bytes=self._draw(f"uuid {self._branches.next_name('uuid')}"), version=4)

    def random(self) -> Random:
        """Returns the current task's generator, whose numbers are repeated like those of `uuid`."""
        path = self._branches.path()
        if path not in self._generators:
            self._generators[path] = Random(self._draw(f"random {path}"))
        return self._generators[path]

    async def read(self, entity: str, method: str, argument: Any = None) -> Any:
        """Makes a linearizable read-only call of another entity."""
        return await self._call(pb.CALL_READ, entity, method, argument)

    @overload
    def run(
        self,
        name: str,
        function: Callable[..., Awaitable[R]],
        *arguments: Any,
        attempts: int | None = None,
        timeout: Seconds | None = None,
        concurrency: int | None = None,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def run(
        self,
        name: str,
        function: Callable[..., R],
        *arguments: Any,
        attempts: int | None = None,
        timeout: Seconds | None = None,
        concurrency: int | None = None,
    ) -> Coroutine[Any, Any, R]: ...
    def run(
        self,
        name: str,
        function: Callable[..., Any],
        *arguments: Any,
        attempts: int | None = None,
        timeout: Seconds | None = None,
        concurrency: int | None = None,
    ) -> Step:
        """Calls a function that has an effect outside Holdfast, or reads something such as the time.

        Once its result is recorded, a repeated handler gets that instead. The function runs again only after
        a failure, or if its member ends before that. One that is not `async` runs in a thread. It must
        neither use the context nor change the entity. Its result returns with its value and its type.
        It gets its idempotency key from `step_key`.

        Steps with one name must differ in the data of their arguments, or else do the same. The handler fails
        at a second one whose function has captured other values.

        `attempts` is the number of tries: by default `max_attempts` in a durable handler, and otherwise 1.
        `timeout` is the time for each, by default that of a handler. A thread cannot be interrupted, so its
        timeout is raised when it has ended. `concurrency` is how many steps with this name and a limit may
        run at once in the whole application, up to 256.

        Raises `Rejected` if the function does, `Cancelled` if the request is, and `EntityError` for any other
        exception or a timeout.
        """
        timeout_ms = None if timeout is None else millis(timeout)
        options = {"attempts": attempts, "timeout_ms": timeout_ms, "concurrency": concurrency}
        run = partial(self._run, name, function, arguments, options)
        return self._step(f'the step "{name}"', run, has_effect=True)

    async def _run(
        self,
        name: str,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        options: Message,
    ) -> Any:
        is_strict, codec = self._branches.is_strict, result_codec(function)
        data, hidden = identify(arguments, reads_models=is_strict)
        if is_strict and self._identities.is_ambiguous(name, data, function, hidden):
            self._branches.refuse(
                f'the step "{name}" occurs again with the same arguments but other inputs, so a replay could '
                "swap their results; pass `ctx.run` the data that tells them apart, instead of capturing it"
            )
        is_ambiguous = not arguments and name in self._bare_steps
        if not arguments:
            self._bare_steps.add(name)

        async def execute(key: str, timeout: float) -> Message:
            _step_key.set(None if is_ambiguous else key)
            try:
                result = await Try(timeout).call(function, arguments, self._threads)
            except StepTimeout as error:
                return fault(ErrorKind.FAILED, str(error))
            except (asyncio.CancelledError, KeyboardInterrupt, GeneratorExit):
                raise
            except BaseException as error:
                if rejected := unwrap(error, Rejected):
                    return rejection(rejected)
                # A library's `sys.exit` would end the member, and so repeat the steps of all its entities.
                log.exception("the step %s of %s failed", name, self.entity)
                return fault(ErrorKind.FAILED, f"{type(error).__name__}: {error}")
            try:
                return {"response": dump_result(codec, result) if is_strict else encode(result)}
            except Exception as error:
                # Another try would repeat the effect.
                return fault(
                    ErrorKind.INVALID, f"{name} has succeeded, but its result cannot be stored: {error}"
                )

        context = copy_context()
        context.run(current.set, None)
        result = await self._bridge.run_step(
            execute,
            context,
            self._branches.tries,
            parent=self._invocation,
            name=name,
            arguments=data,
            **options,
        )
        return load_result(codec, result)

    def sleep(self, seconds: Seconds) -> Coroutine[Any, Any, None]:
        """Waits, also across restarts. Raises `Cancelled` if the request is.

        For longer than a second, the handler leaves memory with `asyncio.CancelledError`, and is then
        repeated up to here. Until it has ended, the entity answers only read-only calls.
        """
        time_ms = min(millis(seconds), FOREVER_MS)
        sleep = partial(self._bridge.request, "sleep", parent=self._invocation, time_ms=time_ms)
        return self._step("a sleep", sleep, has_effect=False)

    def wait_for(self, name: str, timeout: Seconds | None = None) -> Step:
        """Waits like `sleep` until a caller sends this request the signal `name`, and returns its value.

        One that has arrived earlier is taken immediately. Raises `TimedOut` after `timeout`.
        """
        time_ms = FOREVER_MS if timeout is None else min(millis(timeout), FOREVER_MS)
        return self._wait(f'the wait for "{name}"', name=name, time_ms=time_ms)

    def set_progress(self, progress: Any) -> None:
        """Publishes up to 4 KiB of JSON, which callers can read from the next step until the end."""
        text = encode(progress)
        if len(text) > PROGRESS_BYTES:
            message = f"the progress has {len(text)} bytes, but the limit is {PROGRESS_BYTES}"
            raise EntityError(message, ErrorKind.INVALID)
        self._note(progress=text)

    def patched(self, name: str) -> bool:
        """Returns whether to take the new branch of a change to this handler's steps.

        It is false for an invocation that the old code has taken past this point.
        """
        return self._patch(name, is_deprecated=False)

    def deprecate_patch(self, name: str) -> None:
        """Replaces `patched` and the old branch once no invocation takes that.

        It can itself be removed once those that began before it have ended.
        """
        self._patch(name, is_deprecated=True)

    def allow_cancel(self) -> None:
        """Says that the errors so far are dealt with.

        After an error a handler is presumed to compensate, and until this, a cancellation ends only its
        sleeps and waits.
        """
        self._note(allow_cancel=True)

    def send(self, entity: str, method: str, argument: Any = None, *, delay: Seconds = 0) -> None:
        """Sends a one-way message. It takes effect once, and in order unless it has a delay.

        It leaves with the commit, or when the handler begins to sleep or wait. A replay must then give it the
        same argument.
        """
        self._act(
            store.ACTION_SEND, entity, method=method, payload=_payload(argument), delay_ms=millis(delay)
        )
        self._move_to_outbox()

    def set_timer(self, name: str, delay: Seconds, method: str, argument: Any = None) -> None:
        """Sets this entity's durable timer `name`, replacing one with that name. It runs `method` once."""
        self._act(
            store.ACTION_SEND, timer=name, method=method, payload=_payload(argument), delay_ms=millis(delay)
        )

    def cancel_timer(self, name: str) -> None:
        """Cancels the timer `name`, if it is set."""
        self._act(store.ACTION_CANCEL_TIMER, timer=name)

    def set_schedule(
        self,
        name: str,
        method: str,
        argument: Any = None,
        *,
        every: Seconds | None = None,
        cron: str | None = None,
        zone: str | tzinfo = "UTC",
    ) -> None:
        """Runs `method` at an interval, or at the times of a `cron` expression in `zone`.

        It replaces this entity's schedule with that name. A run is a message. One that uses up its attempts
        ends as failed, and the schedule goes on. Runs never overlap, and those that were missed become one.
        """
        if (every is None) == (cron is None):
            raise ValueError(f"the schedule {name!r} needs either `every` or `cron`")
        schedule = {"cron": cron, "zone": str(zone)} if every is None else {"every_ms": millis(every)}
        self._act(store.ACTION_SEND, timer=name, method=method, payload=_payload(argument), schedule=schedule)

    def cancel_schedule(self, name: str) -> None:
        """Cancels the schedule `name`, if it is set."""
        self._act(store.ACTION_CANCEL_TIMER, timer=name, cancels_schedule=True)

    def spawn(self, child: str, policy: Supervision) -> None:
        """Makes `child` a child of this entity, or changes its policy. See `on_child_failed`."""
        self._act(store.ACTION_SPAWN, child, supervision=vars(policy))

    def stop(self, child: str) -> None:
        """Stops a child and its descendants. They keep their state and messages, and calls of them fail."""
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

    def _step(self, description: str, perform: Callable[[], Step], *, has_effect: bool) -> Step:
        self._branches.is_strict = self._patch(RULES, is_deprecated=True)
        self._move_to_outbox()
        return self._branches.track(description, perform, has_effect=has_effect)

    def _wait(self, description: str, **fields: Any) -> Step:
        wait = partial(self._bridge.request, "wait", parent=self._invocation, **fields)
        return self._step(description, wait, has_effect=False)

    def _post(self, description: str, action: Message) -> Step:
        post = partial(self._bridge.request, "post", parent=self._invocation, action=action)
        return self._step(description, post, has_effect=True)

    def _move_to_outbox(self) -> None:
        """Once the handler makes steps, its journal decides when messages to other entities leave."""
        if not self._branches.is_strict or not (actions := self._effects.get("actions")):
            return

        def leaves(action: Message) -> bool:
            target = action["target"]
            is_other = isinstance(target, str) and target not in ("", self.entity)
            return is_other and action["kind"] == store.ACTION_SEND

        if messages := list(filter(leaves, actions)):
            self._note(messages=messages)
            actions[:] = itertools.filterfalse(leaves, actions)

    def _draw(self, what: str) -> bytes:
        if not self.request_id:  # A read-only call, which is never replayed.
            return os.urandom(16)
        origin = f"{self.entity}\n{self._request['method']}\n{what}\n{self.request_id}"
        return hashlib.blake2b(origin.encode(), digest_size=16).digest()

    async def _continue(self, payload: str) -> None:
        if RULES not in self._patches:
            # Only an invocation can continue, and a step opens one.
            await self.sleep(0)
        self._act(store.ACTION_CONTINUE, payload=payload)

    def _note(self, **fields: Any) -> None:
        self._bridge.send_from_any_thread("note", self._invocation, fields)

    def _patch(self, patch: str, *, is_deprecated: bool) -> bool:
        if not IDENTIFIER.fullmatch(patch):
            raise ValueError(f"{patch!r} must be 1 to 64 ASCII letters, digits, dashes or underscores")
        if patch not in self._patches:
            # The bridge lists the journal's markers for as long as that has steps to replay.
            self._patches[patch] = patch in self._request.get("patches", [patch])
            if self._patches[patch]:
                self._note(patch=patch, deprecated=is_deprecated)
        return self._patches[patch]

    def _act(self, kind: int, target: str = "", **fields: Any) -> None:
        self._effects.setdefault("actions", []).append({"kind": kind, "target": target, **fields})

    async def _call(self, kind: int, entity: str, method: str, argument: Any, **fields: Any) -> Any:
        parent = (self._invocation, next(self._calls))
        return await self._bridge.request(
            "call", kind=kind, entity=entity, method=method, payload=encode(argument), parent=parent, **fields
        )
