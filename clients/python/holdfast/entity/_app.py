"""Entity types, and the process that hosts them."""

from __future__ import annotations

import asyncio
import inspect
import logging
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from typing import Any, TypeVar

from ._branches import Branches, current, watch_loop
from ._bridge import Bridge, Message, decode, encode, millis
from ._children import ContinuedAsNew
from ._context import IDENTIFIER, Context, Supervision
from ._errors import EntityError, ErrorKind, Rejected, fault, rejection, unwrap
from ._pulse import pulse
from ._structure import is_model
from ._turns import REACTION_ITERATIONS
from ._typed import TYPE_NAMES, codecs, is_durable, is_handler
from ._values import Codec, attribute_codecs
from ._zones import with_zones, zones_of

#: The handlers without `async` that can run at the same time.
HANDLER_THREADS = 128
#: The optional methods of an entity's class, by the name under which they are invoked.
HOOKS = {"$activate": "on_activate", "$failed": "on_child_failed", "$terminated": "on_terminated"}
UNTYPED = Codec()
#: The key in the state under which the zones of its times are stored.
ZONES = "$zones"

C = TypeVar("C", bound=type)
Migration = Callable[[int, dict[str, Any]], dict[str, Any]]

log = logging.getLogger("holdfast.entity")


class _Method:
    def __init__(self, function: Callable[..., Any], arguments: Sequence[int]) -> None:
        self.function = function
        self.is_async = inspect.iscoroutinefunction(function)
        self.arguments = len(inspect.signature(function).parameters) - 2
        if self.arguments not in arguments:
            expected = " or ".join(map(str, arguments))
            raise TypeError(f"{function.__qualname__} must take self, ctx and {expected} more arguments")


class _Type:
    def __init__(self, cls: type, info: Message, migrate: Migration | None) -> None:
        self.cls, self.info, self.migrate = cls, info, migrate
        self.methods: dict[str, _Method] = {}
        for name, value in inspect.getmembers(cls):
            if is_handler(value):
                self.methods[name] = _Method(value, (0, 1))
            elif is_model(cls) and name.startswith("model_"):
                continue
            elif isinstance(value, (list, dict, set)) and name.islower() and not name.startswith("_"):
                raise TypeError(f"all entities would share {cls.__name__}.{name}; set it in __init__")
        for name in (info["name"], *self.methods):
            if not IDENTIFIER.fullmatch(name):
                raise ValueError(f"{name!r} must be 1 to 64 ASCII letters, digits, dashes or underscores")
        for method, name in HOOKS.items():
            if hasattr(cls, name):
                self.methods[method] = _Method(getattr(cls, name), (0,) if method == "$activate" else (2,))
        info["has_activate"] = "$activate" in self.methods
        # Fails now, instead of in every call. `App._host` checks the types of the initial state.
        encode(vars(cls()))

    @cached_property
    def attributes(self) -> dict[str, Codec]:
        """Resolved on first use, because annotations can name classes that are defined later."""
        return attribute_codecs(self.cls)

    @cached_property
    def timed_attributes(self) -> list[str]:
        """Those that can hold a `datetime`."""
        return [name for name, codec in self.attributes.items() if codec.has_times]

    def dump(self, instance: object, stored: Message) -> str:
        """Returns the state to store. `stored` has the attributes that may hold fields of newer code."""
        codec, items = self.attributes.get, vars(instance).items()
        state = {name: codec(name, UNTYPED).store(name, value) for name, value in items}
        for name in stored.keys() & state.keys():
            state[name] = self.attributes[name].keep_unknown_fields(name, stored[name], state[name])
        if self.timed_attributes and (zones := zones_of(self._timed_values(instance))):
            state[ZONES] = zones
        return encode(state)

    def _timed_values(self, instance: object) -> dict[str, Any]:
        return {name: vars(instance)[name] for name in self.timed_attributes if name in vars(instance)}

    def load(self, invocation: Message) -> tuple[object, Message, str | None]:
        """Returns the entity, the `stored` for `dump`, and the state that need not be stored again."""
        converted: Message = {}
        instance, stored = self.cls(), invocation["state"]
        for name, value in vars(instance).items():
            vars(instance)[name] = self.attributes.get(name, UNTYPED).stable(value)
        is_old = stored is not None and invocation["schema"] < self.info["schema"]
        if stored is not None:
            state = decode(stored)
            zones = state.pop(ZONES, {})
            if is_old and self.migrate:
                state = self.migrate(invocation["schema"], state)
            for name, value in state.items():
                codec = self.attributes.get(name, UNTYPED)
                vars(instance)[name] = codec.load(value)
                # A migration decides which fields stay.
                if codec.has_records and not is_old:
                    converted[name] = value
            if zones:
                vars(instance).update(with_zones(self._timed_values(instance), zones))
        if stored is None or invocation["read_only"]:
            return instance, {}, self.dump(instance, {})
        return instance, converted, None if is_old else stored


class App:
    """The entity types of an application."""

    def __init__(self) -> None:
        self._types: dict[str, _Type] = {}
        self._threads = ThreadPoolExecutor(HANDLER_THREADS, "holdfast-entity")

    def entity(
        self,
        name: str,
        *,
        schema: int = 1,
        migrate: Migration | None = None,
        supervision: Supervision | None = None,
        singleton: bool = False,
        keep_active: bool = False,
        expire_after: float | None = None,
        block_when_parked: bool | None = None,
    ) -> Callable[[C], C]:
        """Returns a decorator that defines the type `name` by a class.

        Calling the class without arguments gives the initial state. The instance's attributes are stored as
        JSON, and each handler gets a new instance with them. One that holds other types than JSON's needs an
        annotation in the class. Besides its handlers, the class can have:

        - `on_activate(self, ctx)`: the entity has entered memory or was restarted.
        - `on_child_failed(self, ctx, child, reason)`: see `Context.spawn`.
        - `on_terminated(self, ctx, entity, reason)`: see `Context.watch`.

        Args:
            schema: The version of the state. Code with a lower version never reads it.
            migrate: `migrate(version, state)` returns the attributes for the state of an older version.
            supervision: The policy for entities without a parent. Default: resume.
            singleton: The type has one entity, `TYPE/singleton`, which is active without a call.
            keep_active: Each entity stays active from the time that it first has state.
            expire_after: Seconds without a successful durable call or message until an entity is deleted.
            block_when_parked: Whether an entity's other calls, messages and timers wait while one of its
                requests is parked. Default: true.
        """
        info = {
            "name": name,
            "schema": schema,
            "supervision": vars(supervision or Supervision()),
            "singleton": singleton,
            "keep_active": keep_active,
            "expire_after_ms": None if expire_after is None else millis(expire_after),
            "block_when_parked": block_when_parked,
        }

        def define(cls: C) -> C:
            if name in self._types:
                raise ValueError(f"the entity type {name} is defined twice")
            self._types[name] = _Type(cls, info, migrate)
            TYPE_NAMES.setdefault(cls, set()).add(name)
            return cls

        return define

    def run(self, service: str | None = None, *, handler_timeout: float = 30) -> None:
        """Runs `serve` until SIGTERM or Ctrl-C. After an error, the process exits with status 1."""

        async def main() -> None:
            stop = asyncio.Event()
            for number in (signal.SIGTERM, signal.SIGINT):
                asyncio.get_running_loop().add_signal_handler(number, stop.set)
            await self.serve(stop, service, handler_timeout=handler_timeout)

        try:
            asyncio.run(main())
        except EntityError as error:
            raise SystemExit(f"error: {error}") from None

    async def serve(
        self,
        stop: asyncio.Event,
        service: str | None = None,
        *,
        endpoints: Sequence[str] | None = None,
        handler_timeout: float = 30,
    ) -> None:
        """Hosts entities until `stop` is set, and then finishes its steps and hands its shards over.

        The defaults of `service` and `endpoints` are `HOLDFAST_SERVICE` and `HOLDFAST_ENDPOINTS`. Raises
        `EntityError` if the code of an update cannot replay an open journal, if the controllers reject the
        member, or if a failure is escalated past a root.
        """
        with pulse(handler_timeout) as pipe:
            bridge = await Bridge.start(service, endpoints, self._invoke, inherited=[pipe])

            async def drain() -> None:
                await stop.wait()
                bridge.send("drain", 0, {})

            draining = asyncio.create_task(drain())
            try:
                await self._host(bridge, handler_timeout_ms=millis(handler_timeout), pulse=f"/dev/fd/{pipe}")
            finally:
                draining.cancel()
                await bridge.close()

    async def _host(self, bridge: Bridge, **options: Any) -> None:
        watch_loop(asyncio.get_running_loop())
        for kind in self._types.values():
            kind.dump(kind.cls(), {})
        methods = {
            f"{kind}.{name}": method.function
            for kind, defined in self._types.items()
            for name, method in defined.methods.items()
            if name not in HOOKS
        }
        await bridge.request(
            "host",
            types=[kind.info for kind in self._types.values()],
            methods=list(methods),
            durable=[name for name, function in methods.items() if is_durable(function)],
            blocks_when_parked={
                name: kind.info["block_when_parked"]
                for name, kind in self._types.items()
                if kind.info["block_when_parked"] is not None
            },
            answers_pings=True,
            **options,
        )

    async def _invoke(self, bridge: Bridge, invocation: Message) -> Message:
        """Runs a handler, and returns its effects or its error."""
        entity, name = invocation["entity"], invocation["method"]
        kind = self._types[entity.partition("/")[0]]
        if not (method := kind.methods.get(name)):
            known = ", ".join(other for other in kind.methods if other not in HOOKS)
            return fault(
                ErrorKind.UNIMPLEMENTED, f"{kind.info['name']} has no method {name}; it has: {known}"
            )
        try:
            arguments = _arguments(method, invocation)
        except (ValueError, RecursionError) as error:
            return fault(
                ErrorKind.INVALID, f"cannot decode the argument of {kind.info['name']}.{name}: {error}"
            )
        effects: Message = {}
        branches = Branches()
        current.set(branches)
        try:
            instance, stored, unchanged = kind.load(invocation)
            context = Context(bridge, invocation, effects, self._threads)
            response = await self._call(method, instance, context, arguments)
            if branches.is_used():
                await branches.finish(REACTION_ITERATIONS)
            effects["response"] = encode(response)
            if "delete" not in effects and (state := kind.dump(instance, stored)) != unchanged:
                effects["state"] = state
            if "actions" in effects:
                encode(effects["actions"])  # A target that is no string is this handler's failure.
            return effects
        except (Exception, asyncio.CancelledError) as error:
            cause = branches.refusal or error
            if rejected := unwrap(cause, Rejected):
                await branches.wait_for_abandoned()
                return rejection(rejected)
            # After a timeout, the traceback shows where the handler was waiting.
            if not invocation.get("is_interrupted"):
                log.exception("%s %s failed", entity, name)
            kind_name = "" if isinstance(cause, EntityError) else f"{type(cause).__name__}: "
            return fault(ErrorKind.FAILED, f"{kind_name}{cause}")
        finally:
            branches.has_ended = True

    async def _call(
        self, method: _Method, instance: object, context: Context, arguments: Sequence[Any]
    ) -> Any:
        try:
            if method.is_async:
                return await method.function(instance, context, *arguments)
            return await asyncio.wrap_future(
                self._threads.submit(method.function, instance, context, *arguments)
            )
        except BaseException as error:
            if not (continued := unwrap(error, ContinuedAsNew)):
                raise
        await context._continue(continued.payload)
        return None


def _arguments(method: _Method, invocation: Message) -> tuple[Any, ...]:
    if invocation["method"] in HOOKS:
        return (invocation["sender"], invocation["payload"])[: method.arguments]
    argument = decode(invocation["payload"])
    if method.arguments == 0 and argument is not None:
        raise ValueError("it takes none")
    return (codecs(method.function)[0].check(argument),)[: method.arguments]
