"""Tests `holdfast.entity` with the binary in HOLDFAST_BIN.

`KitTest` needs no cluster. `ClusterTest` starts members of its own for the cluster in HOLDFAST_ENDPOINTS.
"""

import asyncio
import logging
import os
import pathlib
import random
import signal
import subprocess
import sys
import threading
import time
import unittest
import uuid
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import datetime, timezone
from decimal import Decimal
from typing import TypedDict
from unittest import mock

from holdfast import Client, HoldfastError, Kind
from holdfast.entity import (
    App,
    Cancelled,
    Entities,
    EntityError,
    ErrorKind,
    Rejected,
    Supervision,
    TestKit,
    TimedOut,
    durable,
    handler,
    step_key,
)
from holdfast.v1 import entities_pb2
from holdfast.v1 import services_pb2 as pb

EXAMPLES = pathlib.Path(__file__).resolve().parents[3] / "examples" / "entities"
sys.path.insert(0, str(EXAMPLES))
sys.path.append(str(EXAMPLES.parents[1]))
import cart  # noqa: E402
import order  # noqa: E402

from tests.compat import harness  # noqa: E402

TIMEOUT_SECONDS = 60
# The tests fail handlers on purpose.
logging.getLogger("holdfast.entity").disabled = True

app = App()
released = threading.Event()


class Probe:
    def __init__(self):
        self.value = 0
        self.log = []

    @handler
    async def add(self, ctx, amount):
        self.value += amount
        if self.value < 0:
            raise Rejected("negative")
        if self.value == 13:
            raise ValueError("unlucky")
        return self.value

    @handler
    async def get(self, ctx):
        return vars(self)

    @handler
    async def relay(self, ctx, path):
        return await (ctx.call(path[0], "relay", path[1:]) if path else self.add(ctx, 1))

    @handler
    async def trace(self, ctx, path):
        return await ctx.call(path[0], "trace", path[1:]) if path else ctx.trace_context

    @handler
    async def act(self, ctx, action):
        """Calls a method of the context."""
        name, *arguments = action
        if name == "spawn":
            arguments[1] = getattr(Supervision, arguments[1])(*arguments[2:])
            del arguments[2:]
        getattr(ctx, name)(*arguments)

    @handler
    def block(self, ctx):
        return released.wait(TIMEOUT_SECONDS)

    @handler
    async def hang(self, ctx):
        try:
            await asyncio.Event().wait()
        finally:
            released.set()

    @handler
    async def store_a_set(self, ctx):
        self.value = {1}

    async def on_child_failed(self, ctx, child, reason):
        self.log.append(f"failed {child}: {reason}")

    async def on_terminated(self, ctx, entity, reason):
        self.log.append(f"terminated {entity}")


tries = []


def quote(failures) -> Decimal:
    tries.append(failures)
    if len(tries) <= failures:
        raise ConnectionError("no answer")
    return Decimal("1.50")


@app.entity("saga")
class Saga:
    @durable
    async def buy(self, ctx, failures):
        price, _ = await asyncio.gather(ctx.run("quote", quote, failures), ctx.sleep(1.2))
        return [type(price).__name__, await ctx.call(f"p/{ctx.id}", "add", 1)]

    @durable
    async def share(self, ctx):
        async def branch(delay):
            await ctx.run("quote", asyncio.sleep, delay)
            return await ctx.run("pay", time.monotonic)

        receipts = await asyncio.gather(branch(0.5), branch(0))
        await ctx.sleep(1.2)
        return receipts

    @handler
    async def hang(self, ctx):
        try:
            await ctx.run("wait", asyncio.Event().wait)
        except EntityError as error:
            return str(error)


class Declined(Rejected):
    missing: Decimal

    def __init__(self, code):
        super().__init__(f"declined with {code}")
        self.connection, self.code, self.missing = object(), code, Decimal("0.10")


def misbehave(how):
    raise {"exit": SystemExit, "stop": StopIteration, "cancel": asyncio.CancelledError}[how]("\ud800")


def decline():
    raise Declined(51)


def try_with_key(result):
    tries.append(step_key())
    if result == "fail":
        raise ConnectionError("no answer")
    return object()


@app.entity("flow")
class Flow:
    @durable
    async def close_over(self, ctx):
        return [await ctx.run("pay", step_key) for _ in range(2)]

    @durable
    async def vote(self, ctx, timeout):
        """Collects votes until the poll is closed. The wait that loses is abandoned."""
        votes = []
        while True:
            ctx.set_progress(votes)
            vote, close = (asyncio.ensure_future(ctx.wait_for(name, timeout)) for name in ("vote", "close"))
            try:
                await asyncio.wait([vote, close], return_when=asyncio.FIRST_COMPLETED)
            finally:
                has_vote = not vote.cancel()
                close.cancel()
            if not has_vote:
                return votes
            votes.append(vote.result())

    @durable
    async def charge(self, ctx):
        await ctx.run("charge", decline)

    @durable
    async def catch(self, ctx):
        try:
            await ctx.call(f"flow/{ctx.id}-callee", "charge")
        except Declined as error:
            await ctx.sleep(1.2)
            return error.code

    @durable
    async def attempt(self, ctx, result):
        with suppress(EntityError):
            await ctx.run("try", try_with_key, result, attempts=2)

    @handler
    async def unusual(self, ctx, how):
        await ctx.run("misbehave", misbehave, how)

    @durable
    async def impatient(self, ctx):
        await ctx.run("wait", asyncio.Event().wait, attempts=1, timeout=0.1)

    @durable
    async def persist(self, ctx):
        with suppress(Declined):
            await ctx.run("optional", decline)
        ctx.allow_cancel()
        while True:
            ctx.set_progress("working")
            await ctx.run("work", asyncio.sleep, 0.05)

    @durable
    async def stumble(self, ctx):
        async def slow():
            tries.append("slow")
            await asyncio.sleep(1)

        async def fail_once():
            await ctx.run("pause", asyncio.sleep, 0.2)
            if "failed" not in tries:
                tries.append("failed")
                raise OSError("once")

        await asyncio.gather(ctx.run("slow", slow), fail_once())

    @durable
    async def gamble(self, ctx):
        await ctx.run("bet", abs, random.random())
        await ctx.sleep(1.2)

    @durable
    async def dawdle(self, ctx):
        """Blocks the event loop between the result of one step and the end of the other."""
        deadline = asyncio.ensure_future(ctx.sleep(3600))
        try:
            answer = await ctx.run("ask", asyncio.sleep, 0.2, "yes")
            time.sleep(0.3)
            return answer
        finally:
            deadline.cancel()

    @durable
    async def race(self, ctx):
        branches = [asyncio.ensure_future(step) for step in (ctx.sleep(3600), ctx.call("saga/a", "share"))]
        try:
            await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
            return [branch.done() for branch in branches]
        finally:
            for branch in branches:
                branch.cancel()


app.entity("p")(Probe)
app.entity("brief", expire_after=1)(Probe)
app.entity("root", supervision=Supervision.escalate())(Probe)


@app.entity("one", singleton=True)
class One(Probe):
    async def on_activate(self, ctx):
        self.log.append("activated")


@dataclass
class Line:
    price: Decimal
    at: datetime


class Note(TypedDict):
    weight: float


@app.entity("order")
@dataclass
class Order:
    lines: dict[int, Line] = field(default_factory=dict)
    total: Decimal = Decimal(0)
    note: "OnlyForTypeCheckers" = None  # noqa: F821

    @handler
    async def add(self, ctx, line: Line) -> Decimal:
        self.lines[len(self.lines)] = line
        self.total = sum(line.price for line in self.lines.values())
        return self.total

    @handler
    async def copy(self, ctx, to: str) -> Decimal:
        return await ctx.ref(Order, to).add(self.lines[0])

    @handler
    def get(self, ctx, number: int = 0) -> Line:
        return self.lines[number or 0]

    @handler
    async def echo(self, ctx, note: Note):
        return repr(note)

    @handler
    async def spoil(self, ctx, how: str):
        name, value = {"key": ("counts", {1: 1}), "type": ("note", Decimal(1)), "line": ("lines", {0: 1})}[
            how
        ]
        setattr(self, name, value)


class Scenarios:
    """What holds both in the kit and in a cluster, so that the two cannot drift apart."""

    async def assert_fails(self, kind, call, text=""):
        with self.assertRaises(EntityError) as caught:
            await call
        self.assertIs(caught.exception.kind, kind, caught.exception)
        self.assertIn(text, str(caught.exception))

    async def act(self, entity, *action):
        await self.entities.call(entity, "act", action)

    async def expect(self, entity, field, value):
        async def reached():
            await self.pass_time()
            return (await self.entities.read(entity, "get"))[field] == value

        await until(reached)

    async def test_steps_are_retried_and_not_repeated(self):
        tries.clear()
        await self.entities.send("saga/a", "buy", 2, request_id="r")
        await self.pass_time()
        self.assertEqual(await self.entities.result("saga/a", "r"), ["Decimal", 1])
        self.assertEqual(len(tries), 3)
        await self.assert_fails(
            ErrorKind.INVALID, self.entities.send("saga/a", "buy", 1, request_id="r"), "already used"
        )

    async def test_concurrent_branches_get_their_own_results(self):
        slow, fast = await self.entities.call("saga/a", "share")
        self.assertGreater(slow, fast)

    async def wait_progress(self, entity, expected):
        async def reached():
            with suppress(EntityError):
                return await self.entities.progress(entity, "r") == expected

        await until(reached)

    async def test_each_signal_reaches_one_wait(self):
        voting = asyncio.ensure_future(self.entities.call("flow/a", "vote", request_id="r"))
        await self.wait_progress("flow/a", [])
        for vote in (1, 1, 2, 3):
            await self.entities.signal("flow/a", "vote", vote, request_id="r", signal_id=f"vote-{vote}")
        await self.wait_progress("flow/a", [1, 2, 3])
        await self.entities.signal("flow/a", "close")
        self.assertEqual(await voting, [1, 2, 3])
        await self.assert_fails(ErrorKind.INVALID, self.entities.signal("flow/a", "vote", 4))

    async def test_a_wait_times_out(self):
        await self.entities.send("flow/a", "vote", 1, request_id="r")
        await self.pass_time()
        with self.assertRaises(TimedOut):
            await self.entities.result("flow/a", "r")

    async def test_a_subclass_of_rejected_is_caught_as_itself(self):
        self.assertEqual(await self.entities.call("flow/a", "catch"), 51)
        with self.assertRaisesRegex(Declined, "^declined with 51$") as caught:
            await self.entities.call("flow/a", "charge")
        self.assertEqual(caught.exception.missing, Decimal("0.10"))

    async def test_any_exception_of_a_step_only_fails_it(self):
        for how, text in [("exit", "SystemExit"), ("stop", "StopIteration"), ("cancel", "was cancelled")]:
            await self.assert_fails(ErrorKind.FAILED, self.entities.call("flow/a", "unusual", how), text)

    async def test_a_step_has_its_own_attempts_timeout_and_key(self):
        tries.clear()
        for result in ("fail", "no JSON"):
            await self.entities.call("flow/a", "attempt", result)
        self.assertEqual([tries.count(key) for key in tries], [2, 2, 1])
        await self.assert_fails(ErrorKind.FAILED, self.entities.call("flow/a", "impatient"), "timed out")

    async def test_steps_that_only_their_order_tells_apart_get_no_key(self):
        # A cluster parks the request, and the kit fails it.
        with self.assertRaisesRegex(EntityError, "occurs again without arguments"):
            await self.entities.call("flow/a", "close_over")

    async def test_a_handler_that_has_dealt_with_an_error_is_cancelled(self):
        working = asyncio.ensure_future(self.entities.call("flow/a", "persist", request_id="r"))
        await self.wait_progress("flow/a", "working")
        await self.entities.cancel("flow/a", "r")
        with self.assertRaises(Cancelled):
            await working

    async def test_a_call_learns_that_its_arguments_have_changed(self):
        with self.assertRaisesRegex(
            EntityError, 'park.*the arguments of the step "bet" have changed'
        ) as caught:
            await self.entities.call("flow/a", "gamble")
        self.assertNotIn("timed out", str(caught.exception))

    async def test_a_short_callee_is_faster_than_a_long_sleep(self):
        self.assertEqual(await self.entities.call("flow/a", "race"), [False, True])

    async def test_descendants_stop_with_their_parent_and_a_deletion_is_reported_late(self):
        await self.act("p/root", "spawn", "p/parent", "resume")
        await self.act("p/parent", "spawn", "p/child", "resume")
        await self.act("p/root", "stop", "p/parent")
        await self.assert_fails(ErrorKind.STOPPED, self.entities.call("p/child", "add", 1), "its parent")
        await self.act("p/root", "resume", "p/parent")
        await self.act("p/child", "delete")
        await self.act("p/root", "watch", "p/child")
        await self.expect("p/root", "log", ["terminated p/child"])

    async def test_a_pending_message_is_cancelled(self):
        await self.entities.send("p/a", "add", 1, delay=3600, request_id="r")
        await self.assert_fails(
            ErrorKind.UNAVAILABLE, self.entities.result("p/a", "r", wait=False), "mailbox"
        )
        await self.entities.cancel("p/a", "r")
        with self.assertRaises(Cancelled):
            await self.entities.result("p/a", "r")

    async def test_only_a_successful_new_request_changes_state(self):
        call, read = self.entities.call, self.entities.read
        for _ in range(2):
            self.assertEqual(await call("p/a", "add", 3, request_id="r"), 3)
        with self.assertRaisesRegex(Rejected, "^negative$"):
            await call("p/a", "add", -4)
        await self.assert_fails(ErrorKind.FAILED, call("p/a", "add", 10), "ValueError: unlucky")
        await self.assert_fails(ErrorKind.FAILED, call("p/a", "store_a_set"), "not JSON serializable")
        await self.assert_fails(ErrorKind.FAILED, self.act("p/a", "watch", 7))
        await self.assert_fails(ErrorKind.UNIMPLEMENTED, call("p/a", "on_terminated"), "it has: act, add")
        await self.assert_fails(ErrorKind.UNIMPLEMENTED, call("q/a", "add", 1))
        await self.assert_fails(ErrorKind.INVALID, call("p/a", "get", 1), "takes none")
        await self.assert_fails(ErrorKind.INVALID, call("p", "add", 1), "TYPE/ID")
        await self.assert_fails(ErrorKind.INVALID, call("p/\ud800", "add", 1))
        await self.assert_fails(ErrorKind.INVALID, call("p/a", "add", "x" * 300_000))
        await self.assert_fails(ErrorKind.INVALID, read("p/a", "add", 1), "read-only")
        await self.assert_fails(ErrorKind.INVALID, self.act("p/a", "stop", "p/b"), "child")
        await self.assert_fails(ErrorKind.INVALID, self.act("p/a", "send", "nameless", "add", 1), "TYPE/ID")
        self.assertEqual(await read("p/a", "add", 0, stale=True), 3)

    async def test_annotated_types_survive_calls_and_storage(self):
        line = Line(Decimal("0.10"), datetime(2030, 1, 2, tzinfo=timezone.utc))
        order = self.entities.ref(Order, "a")
        self.assertEqual([await order.add(line), await order.add(line=line)], [line.price, 2 * line.price])
        self.assertEqual(await self.entities.ref(Order, "a", read_only=True).get(1), line)
        self.assertEqual(await order.get(), line)
        self.assertEqual(await order.copy("b"), line.price)
        for _ in range(2):
            self.assertEqual(await self.entities.ref(Order, "b", request_id="r").add(line), 2 * line.price)
        self.assertEqual(await order.echo({"weight": 1, "more": 2}), "{'weight': 1, 'more': 2}")
        self.assertRaisesRegex(AttributeError, "no handler total", getattr, order, "total")
        self.assertRaisesRegex(TypeError, "exactly one", self.entities.ref, Probe, "a")

    async def test_a_wrong_argument_or_lossy_state_changes_nothing(self):
        order = self.entities.ref(Order, "a")
        await self.assert_fails(ErrorKind.INVALID, order.add({"price": "1"}), "missing required field `at`")
        await self.assert_fails(ErrorKind.INVALID, order.copy(1), "Expected `str`, got `int`")
        await self.assert_fails(ErrorKind.FAILED, order.spoil("key"), "counts is not JSON serializable")
        await self.assert_fails(ErrorKind.FAILED, order.spoil("type"), "annotate it")
        await self.assert_fails(ErrorKind.FAILED, order.spoil("line"), "it must be dict[int")
        await self.assert_fails(ErrorKind.FAILED, order.get(), "KeyError")

    async def test_handlers_call_other_entities_but_not_in_a_cycle(self):
        self.assertEqual(await self.entities.call("p/a", "relay", ["p/b", 'p/é/"c']), 1)
        await self.assert_fails(ErrorKind.FAILED, self.entities.call("p/a", "relay", ["p/b", "p/a"]), "cycle")

    async def test_a_trace_context_reaches_nested_handlers(self):
        context = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "tracestate": "k=v"}
        carrier = {**context, "baggage": "ignored"}
        self.assertEqual(await self.entities.call("p/a", "trace", ["p/b"], trace_context=carrier), context)
        self.assertEqual(await self.entities.call("p/a", "trace", ["p/b"]), {})

    async def test_a_blocked_handler_delays_only_its_entity(self):
        released.clear()
        blocked = asyncio.ensure_future(self.entities.call("p/a", "block"))
        values = await asyncio.gather(*(self.entities.call("p/b", "add", 2) for _ in range(50)))
        self.assertEqual(sorted(values), list(range(2, 101, 2)))
        self.assertFalse(blocked.done())
        released.set()
        self.assertTrue(await blocked)

    async def test_messages_timers_expiry_and_singletons(self):
        await self.entities.call("brief/a", "add", 1)
        await self.act("p/a", "set_timer", "cancelled", 3600, "add", 100)
        await self.act("p/a", "cancel_timer", "cancelled")
        await self.act("p/a", "set_timer", "t", 0.1, "add", 1)
        await self.act("p/b", "send", "p/a", "add", 2)
        await self.entities.send("p/a", "add", 4, delay=0.1)
        await self.expect("p/a", "value", 7)
        await self.expect("brief/a", "value", 0)
        await self.expect("one/singleton", "log", ["activated"])
        await self.assert_fails(ErrorKind.INVALID, self.entities.call("one/other", "get"), "singleton")

    async def test_a_parent_supervises_its_child(self):
        await self.act("p/parent", "spawn", "p/child", "restart", 1, 10**9)
        await self.act("p/parent", "watch", "p/child")
        for kind in (ErrorKind.FAILED, ErrorKind.FAILED, ErrorKind.STOPPED):
            await self.assert_fails(kind, self.entities.call("p/child", "add", 13))
        failed = "failed p/child: ValueError: unlucky"
        await self.expect("p/parent", "log", [failed, failed, "terminated p/child"])
        await self.act("p/parent", "resume", "p/child")
        self.assertEqual(await self.entities.call("p/child", "add", 1), 1)
        await self.act("p/child", "delete")
        await self.expect("p/child", "value", 0)


class KitTest(Scenarios, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.entities = await enter(self, TestKit(app))

    async def pass_time(self):
        await self.entities.advance(7200)

    async def test_a_handler_that_times_out_is_cancelled(self):
        released.clear()
        self.entities.timeout = 0.1
        await self.assert_fails(ErrorKind.FAILED, self.entities.call("p/a", "hang"), "timed out")
        self.assertTrue(await asyncio.to_thread(released.wait, TIMEOUT_SECONDS))

    async def test_cart_example(self):
        async with TestKit(cart.app) as kit:
            await kit.set_state("cart/42", 1, {"items": ["tea", "tea"]})
            self.assertEqual(await kit.read("cart/42", "get"), {"tea": 2})
            self.assertEqual(await kit.call("cart/42", "add", "jam"), {"tea": 2, "jam": 1})
            await kit.advance(3600)
            await kit.call("cart/42", "checkout")
            await kit.deliver()
            self.assertIsNone(await kit.state("cart/42"))
            self.assertEqual(await kit.state("shop/singleton"), {"sold": 3, "reminders": 1})

    async def test_order_example(self):
        async with TestKit(order.app) as kit:
            cards = {"approved": "valid", "forgotten": "valid", "declined": "expired"}
            for name, card in cards.items():
                await kit.send(f"order/{name}", "place", order.Purchase("tea", card), request_id="r")
            await kit.deliver()
            await kit.signal("order/approved", "approval", True)
            await kit.advance(86_400)
            self.assertEqual(
                [await kit.result(f"order/{name}", "r") for name in cards],
                ["shipped", "undone: no signal arrived in time", "undone: the card was declined"],
            )
            self.assertEqual(await kit.state("stock/tea"), {"count": 9})

    async def test_mistakes_are_reported_early(self):
        with self.assertRaisesRegex(TypeError, "share Shared.items"):
            App().entity("t")(type("Shared", (), {"items": []}))
        with self.assertRaisesRegex(TypeError, "must take self, ctx"):
            App().entity("t")(type("NoContext", (), {"get": handler(lambda self: 1)}))
        with self.assertRaisesRegex(ValueError, "ASCII letters"):
            App().entity("my type")(Probe)
        with mock.patch.dict(os.environ, HOLDFAST_BIN="/nonexistent"):
            await self.assert_fails(ErrorKind.INVALID, TestKit(app).__aenter__(), "set HOLDFAST_BIN")


class ClusterCase(unittest.IsolatedAsyncioTestCase):
    max_attempts = 0

    async def asyncSetUp(self):
        self.name = f"py-{uuid.uuid4().hex[:12]}"
        self.client = Client(os.environ["HOLDFAST_ENDPOINTS"].split(","), timeout=TIMEOUT_SECONDS)
        self.addCleanup(self.client.close)
        options = entities_pb2.EntityOptions(max_attempts=self.max_attempts)
        self.client.apply_service(self.name, pb.Spec(external=True, entities=options))
        self.entities = await enter(self, Entities(self.name, timeout=TIMEOUT_SECONDS))

    def serve(self, app, service=None):
        stop = asyncio.Event()
        self.member = member = asyncio.ensure_future(app.serve(stop, service or self.name))

        async def drain():
            stop.set()
            with suppress(EntityError):
                await member

        self.addAsyncCleanup(drain)


class ClusterTest(Scenarios, ClusterCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.serve(app)

    async def pass_time(self):
        pass

    async def test_escalation_past_the_root_ends_the_member(self):
        await self.entities.send("root/a", "add", 13)
        await self.assert_fails(ErrorKind.FAILED, asyncio.wait_for(self.member, TIMEOUT_SECONDS), "root/a")

    async def test_a_failing_branch_does_not_repeat_the_step_of_another(self):
        tries.clear()
        await self.entities.call("flow/a", "stumble")
        self.assertEqual(tries, ["slow", "failed"])

    async def test_a_busy_program_is_not_suspended_before_it_has_acted_on_a_result(self):
        self.assertEqual(await self.entities.call("flow/a", "dawdle"), "yes")

    async def test_client_methods(self):
        await asyncio.to_thread(self.check_client_methods)

    def check_client_methods(self):
        client, name = self.client, self.name
        self.assertEqual(client.call_entity(name, "p/a", "add", 2), 2)
        self.assertRaises(Rejected, client.call_entity, name, "p/a", "add", -3)
        client.call_entity(name, "p/a", "act", ["keep_active"])
        self.assertTrue(client.get_entity(name, "p/a").keep_active)
        self.assertEqual([info.entity for info in client.list_entities(name, "p/")], ["p/a"])
        client.delete_entity(name, "p/a")
        with self.assertRaises(HoldfastError) as caught:
            client.get_entity(name, "p/a")
        self.assertIs(caught.exception.kind, Kind.NOT_FOUND)


CRASHING = """
import asyncio, os, signal
from holdfast.entity import App, handler

app = App()

@app.entity("doc")
class Doc:
    @handler
    async def parse(self, ctx, is_deadly):
        await asyncio.sleep(0.1 if is_deadly else 0.3)
        if is_deadly:
            os.kill(os.getpid(), signal.SIGKILL)

app.run()
"""


class ProcessTest(ClusterCase):
    def spawn(self, *arguments):
        member = subprocess.Popen(
            [sys.executable, *arguments],
            env={**os.environ, "HOLDFAST_SERVICE": self.name},
            start_new_session=True,
        )
        self.addCleanup(member.wait)
        self.addCleanup(member.kill)
        return member

    async def start_member(self, program="counter.py"):
        count = len(self.owners())
        member = self.spawn(EXAMPLES / program)

        async def joined():
            return len(self.owners()) > count

        await until(joined)
        return member

    def owners(self):
        return {shard.member for shard in self.client.get_application(self.name).shards} - {0}

    async def test_no_call_fails_when_members_stop_or_die(self):
        first, second, _ = [await self.start_member() for _ in range(3)]
        finished = asyncio.Event()

        async def count(entity):
            calls = 0
            while not finished.is_set():
                calls += 1
                self.assertEqual(await self.entities.call(entity, "add", 1), calls)

        async def one_is_left():
            return len(self.owners()) == 1

        callers = asyncio.gather(*(count(f"counter/{number}") for number in range(8)))
        await self.entities.call("counter/x", "add", 1)
        # An agent signals the process group, and so the bridge too.
        os.killpg(first.pid, signal.SIGTERM)
        self.assertEqual(await asyncio.to_thread(first.wait, TIMEOUT_SECONDS), 0)
        second.kill()
        await until(one_is_left)
        finished.set()
        await callers

    async def test_a_handler_catches_the_timeout_of_its_step(self):
        stop = asyncio.Event()
        member = asyncio.ensure_future(app.serve(stop, self.name, handler_timeout=3))
        try:
            self.assertIn("the step timed out", await self.entities.call("saga/a", "hang"))
        finally:
            stop.set()
            await member

    async def test_an_order_outlasts_its_member_and_is_undone_when_cancelled(self):
        first = await self.start_member("order.py")
        await self.entities.send("order/1", "place", order.Purchase("tea", "valid"), request_id="r")

        async def sleeps():
            return self.client.get_entity(self.name, "order/1").running.delay_ms > 60_000

        await until(sleeps)
        first.kill()
        await self.entities.cancel("order/1", "r")
        self.spawn(EXAMPLES / "order.py")
        self.assertEqual(await self.entities.result("order/1", "r"), "undone: the request was cancelled")
        await self.entities.send("order/2", "place", order.Purchase("tea", "valid"), request_id="r")
        await asyncio.to_thread(self.client.signal_entity, self.name, "order/2", "approval", True)
        self.assertEqual(await self.entities.result("order/2", "r"), "shipped")
        self.assertEqual(self.client.get_entity(self.name, "stock/tea").state, b'{"count":9}')
        finished = self.client.list_finished_invocations(self.name)
        self.assertEqual([invocation.entity for invocation in finished], ["order/2", "order/1"])

    async def test_a_message_that_kills_its_member_is_parked_and_no_other(self):
        for number in range(8):
            await self.entities.send(f"doc/{number}", "parse", number == 3)
        members = [self.spawn("-c", CRASHING)]

        async def is_settled():
            if members[-1].poll() is not None:
                members.append(self.spawn("-c", CRASHING))
            return self.client.get_application(self.name).messages == 0

        await until(is_settled)
        (parked,) = self.client.list_entities(self.name, parked=True)
        self.assertEqual((parked.entity, parked.parked[0].attempts), ("doc/3", 5))
        self.assertLessEqual(len(members), 6)

    async def test_a_frozen_member_loses_its_shards_until_it_continues(self):
        frozen, _ = [await self.start_member() for _ in range(2)]
        # Its bridge keeps running.
        frozen.send_signal(signal.SIGSTOP)

        async def has_owners(count):
            return len(self.owners()) == count

        await until(lambda: has_owners(1))
        for number in range(8):
            self.assertEqual(await self.entities.call(f"counter/{number}", "add", 1), 1)
        frozen.send_signal(signal.SIGCONT)
        await until(lambda: has_owners(2))


async def enter(test, manager):
    stack = AsyncExitStack()
    test.addAsyncCleanup(stack.aclose)
    return await stack.enter_async_context(manager)


async def until(condition):
    """Polls from another thread, so that the event loop keeps running."""
    loop = asyncio.get_running_loop()

    def holds():
        return asyncio.run_coroutine_threadsafe(condition(), loop).result(TIMEOUT_SECONDS)

    await asyncio.to_thread(harness.until, condition.__name__, holds, TIMEOUT_SECONDS, period=0.05)


if __name__ == "__main__":
    unittest.main(verbosity=2)
