"""Handlers, and references through which a type checker can check their calls."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine
from functools import cache
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast, overload

from ._values import handler_codecs

E = TypeVar("E")

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec

    from ._context import Context

    P = ParamSpec("P")
    R = TypeVar("R")
    Response = TypeVar("Response", covariant=True)
    Direct = TypeVar("Direct", covariant=True)

    class Handler(Protocol[P, Response, Direct]):
        """Called with a context, it is the method itself. A reference calls it without one."""

        @overload
        def __call__(self, ctx: Context, /, *args: P.args, **kwargs: P.kwargs) -> Direct: ...
        @overload
        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, Response]: ...


@overload
def handler(
    function: Callable[Concatenate[Any, Context, P], Coroutine[Any, Any, R]],
) -> Handler[P, R, Coroutine[Any, Any, R]]: ...
@overload
def handler(function: Callable[Concatenate[Any, Context, P], R]) -> Handler[P, R, R]: ...
def handler(function: Any) -> Any:
    """Makes `method(self, ctx)` or `method(self, ctx, argument)` available to calls, messages and timers.

    The argument is checked against its annotation. Raising `Rejected` declines the call, and any other
    exception is a failure. An `async` handler must not block the event loop. A plain one runs in a thread.
    """
    vars(function)["_is_entity_handler"] = True
    return function


def durable(
    function: Callable[Concatenate[Any, Context, P], Coroutine[Any, Any, R]],
) -> Handler[P, R, Coroutine[Any, Any, R]]:
    """Like `handler`, for an `async` method whose steps are retried.

    Each `call` and `run` is tried up to `max_attempts` times before it raises. The handler can wait for
    another entity without holding memory, and times out only if one step does. In return, each run of it must
    make the same steps with the same arguments.
    """
    if not inspect.iscoroutinefunction(function):
        raise TypeError(f"{function.__qualname__} must be `async` to be durable")
    vars(function)["_is_durable"] = True
    return handler(function)


def is_durable(value: object) -> bool:
    return hasattr(value, "_is_durable")


def is_handler(value: object) -> bool:
    return hasattr(value, "_is_entity_handler")


#: The names under which each class is defined.
TYPE_NAMES: dict[type, set[str]] = {}
codecs = cache(handler_codecs)


class _Reference:
    def __init__(self, cls: type, entity: str, call: Callable[[str, str, Any], Awaitable[Any]]) -> None:
        self._cls, self._entity, self._call = cls, entity, call

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        function = getattr(self._cls, name, None)
        if not is_handler(function):
            raise AttributeError(f"{self._cls.__name__} has no handler {name}")

        async def call(*positional: Any, **named: Any) -> Any:
            (argument,) = (*positional, *named.values()) or (None,)
            return codecs(function)[1].load(await self._call(self._entity, name, argument))

        return call


def reference(cls: type[E], entity_id: str, call: Callable[[str, str, Any], Awaitable[Any]]) -> E:
    names = TYPE_NAMES.get(cls, set())
    if len(names) != 1:
        raise TypeError(f"{cls.__name__} must define exactly one entity type, but defines {sorted(names)}")
    return cast(E, _Reference(cls, f"{min(names)}/{entity_id}", call))
