"""Watches the tasks of one run of a handler for what a replay could not repeat.

A timer of asyncio follows this process's clock, so it is lost when the handler leaves memory and starts again
in each replay, and so does work in a thread. A step that the handler does not await would end with the
handler. To see these, the SDK wraps the event loop's methods that start tasks, timers and threads. Outside a
handler, the wrappers only pass on.

Invariants:
- No step is in progress while a timeout is pending in its task, or in a task that has started that one.
- No sleep or wait overlaps a timer of asyncio in any task, or follows work in a thread outside a step.
- No effect begins while the function of an abandoned step is still running.
- A handler succeeds only after each of its effects has ended or was cancelled.
- After a refusal, no step begins and the handler fails, even if it has caught the error.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NoReturn, Optional

from ._bridge import Tries

#: The modules whose timers are the timeouts of `timeout`, `wait_for`, `wait` and `as_completed`.
TIMEOUT_MODULES = ("asyncio.timeouts", "asyncio.tasks")
#: The module of the timers of `sleep`.
SLEEP_MODULE = "asyncio.futures"

Task = Optional["asyncio.Task[Any]"]
Step = Coroutine[Any, Any, Any]

#: Unset in the function of a step, which may do anything.
current: ContextVar[Branches | None] = ContextVar("holdfast.entity.branches", default=None)


@dataclass
class _Running:
    description: str
    task: Task
    #: False for a sleep or a wait, which can be left behind.
    has_effect: bool
    #: Completes when the step has ended, if the handler waits for that.
    ended: asyncio.Future[None] | None = None


class Branches:
    """The tasks, timeouts and steps of one run of a handler."""

    def __init__(self) -> None:
        self.refusal: RuntimeError | None = None
        #: Whether the rules apply. They do not in an invocation that began without them.
        self.is_strict = False
        self.has_ended = False
        self.has_used_thread = False
        self.tries: Tries = {}
        self._has_returned = False
        self._paths: dict[Task, str] = {}
        self._counts: Counter[tuple[str, str]] = Counter()
        self._sleeps: list[asyncio.TimerHandle] = []
        self._parents: dict[Task, Task] = {}
        self._timeouts: list[tuple[Task, asyncio.TimerHandle]] = []
        self._unstarted: dict[object, tuple[str, Step]] = {}
        self._running: dict[object, _Running] = {}

    def refuse(self, message: str) -> NoReturn:
        self.refusal = self.refusal or RuntimeError(message)
        raise self.refusal

    def track(self, description: str, perform: Callable[[], Step], *, has_effect: bool) -> Step:
        """Returns the coroutine of a step."""
        token = object()

        async def step() -> Any:
            self._unstarted.pop(token, None)
            task = asyncio.current_task()
            if self.is_strict:
                self._check_start(description, task, has_effect)
            self._running[token] = running = _Running(description, task, has_effect)
            try:
                if has_effect and self.tries:
                    await self.wait_for_abandoned()
                return await perform()
            finally:
                del self._running[token]
                if running.ended:
                    running.ended.set_result(None)

        coroutine = step()
        self._unstarted[token] = (description, coroutine)
        return coroutine

    async def wait_for_abandoned(self) -> None:
        """Waits until the functions of the steps that the handler has cancelled have ended."""
        if abandoned := [task for task, reply in self.tries.items() if reply.cancelled()]:
            await asyncio.wait(abandoned)

    def path(self) -> str:
        """Names the current task by how it was started, which does not depend on the order of the others."""
        try:
            return self._paths.get(asyncio.current_task(), "")
        except RuntimeError:  # The handler is not `async`.
            return ""

    def next_name(self, what: str) -> str:
        """Names the current task's next `what`, such as a reading of the clock."""
        path = self.path()
        self._counts[path, what] += 1
        return f"{path}/{self._counts[path, what]}"

    def is_used(self) -> bool:
        return self.is_strict or bool(self._parents)

    async def finish(self, iterations: int) -> None:
        """Follows the handler's return. Its other tasks get `iterations` of the loop to reach a step."""
        await self._let_tasks_run(iterations)
        if not self.is_strict:
            return
        for description, step in self._unstarted.values():
            if inspect.getcoroutinestate(step) == inspect.CORO_CREATED:
                self.refuse(f"{description} was never awaited, so it has not happened")
        self._has_returned = True
        effects = []
        for running in self._running.values():
            if running.has_effect:
                running.ended = asyncio.get_running_loop().create_future()
                effects.append(running.ended)
        if effects:
            await asyncio.wait(effects)
            await self._let_tasks_run(iterations)
        await self.wait_for_abandoned()
        if self.refusal:
            raise self.refusal

    def note_task(self, task: Task) -> None:
        self._parents[task] = asyncio.current_task()
        self._paths[task] = self.next_name("task")

    def note_sleep(self, handle: asyncio.TimerHandle) -> None:
        self._sleeps = [*filter(_is_pending, self._sleeps), handle]
        self._check_no_wait(handle)

    def note_timeout(self, handle: asyncio.TimerHandle) -> None:
        task = asyncio.current_task()
        self._timeouts = [*self._pending_timeouts(), (task, handle)]
        for step in self._running.values():
            if self.is_strict and task in self._lineage(step.task):
                handle.cancel()
                self._refuse_timeout(step.description)
        self._check_no_wait(handle)

    def _check_no_wait(self, handle: asyncio.TimerHandle) -> None:
        for step in self._running.values():
            if self.is_strict and not step.has_effect:
                handle.cancel()
                self._refuse_timer(step.description)

    async def _let_tasks_run(self, iterations: int) -> None:
        for _ in range(iterations):
            if all(task.done() for task in self._parents if task):
                return
            await asyncio.sleep(0)

    def _check_start(self, description: str, task: Task, has_effect: bool) -> None:
        if self.refusal:
            raise self.refusal
        if self._has_returned and has_effect:
            self.refuse(f"{description} began after the handler had returned; await or cancel its task")
        if self._timeouts and any(owner in self._lineage(task) for owner, _ in self._pending_timeouts()):
            self._refuse_timeout(description)
        if has_effect:
            return
        if self._pending_timeouts() or any(map(_is_pending, self._sleeps)):
            self._refuse_timer(description)
        if self.has_used_thread:
            self.refuse(
                f"{description} follows work in a thread, as by `asyncio.to_thread`, which each replay would "
                "repeat; pass that function to `ctx.run` instead"
            )

    def _refuse_timer(self, description: str) -> NoReturn:
        self.refuse(
            f"{description} overlaps a sleep or a timeout of asyncio, which is lost when the handler leaves "
            "memory; use `ctx.sleep` instead"
        )

    def _refuse_timeout(self, description: str) -> NoReturn:
        self.refuse(
            f"{description} is inside a timeout of asyncio, which a replay cannot repeat; "
            "pass `timeout` to `ctx.wait_for` or `ctx.run`, or race the step against `ctx.sleep`"
        )

    def _pending_timeouts(self) -> list[tuple[Task, asyncio.TimerHandle]]:
        return [(task, timer) for task, timer in self._timeouts if _is_pending(timer)]

    def _lineage(self, task: Task) -> Iterator[Task]:
        while task:
            yield task
            task = self._parents.get(task)


def _is_pending(timer: asyncio.TimerHandle) -> bool:
    return not timer.cancelled() and timer.when() > asyncio.get_running_loop().time()


def _running_handler() -> Branches | None:
    branches = current.get()
    return None if branches is None or branches.has_ended else branches


_as_completed = asyncio.as_completed


@functools.wraps(_as_completed)
def _as_completed_in_order(fs: Any, **options: Any) -> Any:
    """asyncio starts the coroutines in the order of a set, which differs in each replay."""
    if _running_handler() and isinstance(fs, Iterable) and not asyncio.isfuture(fs):
        fs = [asyncio.ensure_future(awaitable) for awaitable in dict.fromkeys(fs)]
    return _as_completed(fs, **options)


def watch_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Makes the loop report the tasks, timers and threads that handlers start."""
    if "create_task" in vars(loop):
        return
    vars(asyncio)["as_completed"] = _as_completed_in_order
    create_task, run_in_executor = loop.create_task, loop.run_in_executor

    def create_watched_task(*arguments: Any, **options: Any) -> asyncio.Task[Any]:
        task = create_task(*arguments, **options)
        if branches := _running_handler():
            branches.note_task(task)
        return task

    def run_watched(*arguments: Any, **options: Any) -> asyncio.Future[Any]:
        if branches := _running_handler():
            branches.has_used_thread = True
        return run_in_executor(*arguments, **options)

    def watch_timers(schedule: Callable[..., asyncio.TimerHandle]) -> Callable[..., asyncio.TimerHandle]:
        def schedule_watched(
            time: float, callback: Any, *arguments: Any, **options: Any
        ) -> asyncio.TimerHandle:
            handle = schedule(time, callback, *arguments, **options)
            if (branches := _running_handler()) and hasattr(handle, "when"):
                module = getattr(callback, "__module__", "")
                if module in TIMEOUT_MODULES:
                    branches.note_timeout(handle)
                elif module == SLEEP_MODULE:
                    branches.note_sleep(handle)
            return handle

        return schedule_watched

    vars(loop).update(
        create_task=create_watched_task,
        run_in_executor=run_watched,
        call_at=watch_timers(loop.call_at),
        call_later=watch_timers(loop.call_later),
    )
