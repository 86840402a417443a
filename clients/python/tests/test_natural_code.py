"""Handlers that are written as ordinary asyncio code give the right result, or fail and name the cause.

Each test runs in the test kit and in the cluster at HOLDFAST_ENDPOINTS, with the binary in HOLDFAST_BIN.
"""

import asyncio
import logging
import sys
import unittest
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from unittest import mock
from zoneinfo import ZoneInfo

from pydantic import BaseModel, SecretStr
from test_entity import ClusterCase, enter, until

from holdfast.entity import App, Context, EntityError, Rejected, TestKit, durable, handler

# Longer than a handler stays in memory.
PAUSE = 1.1
STAFF = ["ann", "bob", "cat"]
BEFORE_SUMMER = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
since_3_11 = unittest.skipIf(sys.version_info < (3, 11), "needs Python 3.11")

# A refusal can end a task whose result the handler never asks for.
logging.getLogger("asyncio").disabled = True

app = App()
effects = []
runs = []


class Payee(BaseModel):
    name: str
    amount: Decimal = Decimal(1)


class Login(BaseModel):
    password: SecretStr


class Person:
    def __init__(self, name):
        self.name = name

    def pay(self):
        return pay(self)


def pay(payee):
    effects.append(payee.name)
    return f"paid {payee.name}"


def pay_through(_connection, name):
    return pay(Person(name))


async def pay_slowly(name):
    await asyncio.sleep(0.2)
    effects.append(name)


def staff():
    """Has another order in each run, as a set has in each process."""
    runs.append(None)
    return STAFF if len(runs) % 2 else STAFF[::-1]


HIDDEN_INPUTS = {
    "closure": lambda ctx, name: ctx.run("pay", lambda: pay(Person(name))),
    "default": lambda ctx, name: ctx.run("pay", lambda name=name: pay(Person(name))),
    "partial": lambda ctx, name: ctx.run("pay", partial(pay_through, None, name)),
    "method": lambda ctx, name: ctx.run("pay", Person(name).pay),
    "object": lambda ctx, name: ctx.run("pay", pay, Person(name)),
    "nested": lambda ctx, name: ctx.run("pay", lambda _, names: pay(*names.values()), 1, {1: Person(name)}),
}


async def inside_timeout(ctx):
    async with asyncio.timeout(3):
        await ctx.wait_for("offer")


async def after_it_began(ctx):
    waiting = asyncio.ensure_future(ctx.wait_for("offer"))
    await ctx.run("tick", int)
    await asyncio.wait([waiting], timeout=3)


async def in_a_branch(ctx):
    async def helper():
        await ctx.run("pay", pay, Payee(name="ann"))

    async def branch():
        await asyncio.wait([asyncio.ensure_future(helper())], timeout=3)

    await asyncio.gather(branch())


async def around_a_wait(ctx):
    await asyncio.wait_for(ctx.wait_for("offer"), 3)


async def in_as_completed(ctx):
    for done in asyncio.as_completed([ctx.sleep(60)], timeout=3):
        await done


@app.entity("payroll")
class Payroll:
    @durable
    async def models(self, ctx):
        async def one(name):
            return name, await ctx.run("pay", pay, Payee(name=name))

        receipts = await asyncio.gather(*map(one, staff()))
        await ctx.sleep(PAUSE)
        return dict(receipts)

    @handler
    async def in_turn(self, ctx):
        for name in staff():
            await ctx.run("pay", pay_through, None, name)
            await ctx.sleep(PAUSE)

    @durable
    async def hidden(self, ctx, how):
        for name in STAFF:
            with suppress(Exception):
                await HIDDEN_INPUTS[how](ctx, name)

    @durable
    async def approved(self, ctx):
        await ctx.wait_for("approval")
        for name in STAFF:
            await HIDDEN_INPUTS["closure"](ctx, name)
        return type(await ctx.run("total", lambda: Decimal(3))).__name__

    @durable
    async def shared(self, ctx):
        connection = object()
        for name in STAFF:
            await ctx.run("pay", pay_through, connection, name)
            await ctx.run("poll", lambda: bool(connection))

    @durable
    async def hurry(self, ctx, function):
        await globals()[function](ctx)

    @durable
    async def timeouts_elsewhere(self, ctx):
        await asyncio.wait_for(asyncio.sleep(0), 60)
        # A library's own task, such as one that keeps a connection alive.
        background = asyncio.ensure_future(asyncio.wait_for(asyncio.Event().wait(), 60))
        try:
            await ctx.run("pay", lambda: asyncio.wait_for(pay_slowly("ann"), 60))
        finally:
            background.cancel()

    @durable
    async def forget(self, ctx):
        ctx.run("pay", pay_slowly, "ann")

    @durable
    async def leave(self, ctx):
        async def helper():
            await ctx.run("pay", pay_slowly, "ann")

        runs.append(asyncio.ensure_future(helper()))

    @durable
    async def group(self, ctx):
        async def decline():
            await ctx.run("check", int)
            raise Rejected("declined")

        async with asyncio.TaskGroup() as group:
            group.create_task(decline())
            group.create_task(ctx.wait_for("approval"))

    @durable
    async def compute(self, ctx):
        price, start = await ctx.run("quote", lambda: (Decimal("15"), BEFORE_SUMMER))
        await ctx.sleep(PAUSE)
        return [str(price * 2), (start + timedelta(days=1)).isoformat()]


@app.entity("chat")
class Chat:
    @durable
    async def talk(self, ctx):
        """Continues in a new request, to keep its journal short."""
        for _ in range(2):
            await ctx.run("answer", effects.append, await ctx.wait_for("message"))
        await ctx.wait_for("next")
        ctx.send(ctx.entity, "talk")


@app.entity("agenda")
class Agenda(BaseModel):
    start: datetime = datetime.min
    payees: tuple[Payee, ...] = ()

    @handler
    async def plan(self, ctx, payee: Payee) -> Payee:
        self.start, self.payees = BEFORE_SUMMER, (*self.payees, payee)
        return self.payees[0]

    @handler
    async def next_day(self, ctx):
        return self.start + timedelta(days=1)


class Scenarios:
    def setUp(self):
        effects.clear()
        runs.clear()

    async def assert_refused(self, text, method, argument=None):
        with self.assertRaisesRegex(EntityError, text):
            await self.entities.call(f"payroll/{method}-{argument}", method, argument)

    async def test_models_tell_steps_apart(self):
        receipts = await self.entities.call("payroll/a", "models")
        self.assertEqual((receipts, sorted(effects)), ({name: f"paid {name}" for name in STAFF}, STAFF))

    async def test_arguments_count_in_a_handler_that_is_not_durable(self):
        await self.assert_refused('the arguments of the step "pay" have changed', "in_turn")
        self.assertEqual(len(set(effects)), len(effects))

    async def test_a_second_step_with_other_hidden_inputs_is_refused_even_if_the_error_is_caught(self):
        text = 'the step "pay" occurs again with the same arguments but other inputs'
        await asyncio.gather(*(self.assert_refused(text, "hidden", how) for how in HIDDEN_INPUTS))
        self.assertEqual(effects, ["ann"] * len(HIDDEN_INPUTS))

    async def test_steps_can_share_a_connection(self):
        await self.entities.call("payroll/a", "shared")
        self.assertEqual(effects, STAFF)

    async def test_a_timeout_around_a_step_is_refused(self):
        cases = [around_a_wait, after_it_began, in_a_branch, in_as_completed]
        cases += [inside_timeout] * hasattr(asyncio, "timeout")
        text = "is inside a timeout of asyncio"
        await asyncio.gather(*(self.assert_refused(text, "hurry", case.__name__) for case in cases))
        self.assertEqual(effects, [])

    async def test_other_timeouts_are_allowed(self):
        await self.entities.call("payroll/a", "timeouts_elsewhere")
        self.assertEqual(effects, ["ann"])

    async def test_a_step_that_is_never_awaited_is_refused(self):
        await self.assert_refused('the step "pay" was never awaited', "forget")

    async def test_a_step_in_a_forgotten_task_ends_before_its_handler(self):
        await self.entities.call("payroll/a", "leave")
        self.assertEqual(effects, ["ann"])

    @since_3_11
    async def test_a_task_group_passes_a_rejection_on(self):
        with self.assertRaisesRegex(Rejected, "^declined$"):
            await self.entities.call("payroll/a", "group")

    async def test_a_result_keeps_its_type_and_its_zone(self):
        self.assertEqual(
            await self.entities.call("payroll/a", "compute"), ["30", "2027-03-28T09:00:00+02:00"]
        )

    async def test_accepted_signals_reach_the_next_run(self):
        await self.entities.send("chat/a", "talk")
        for name, value in [*(("message", number) for number in range(5)), ("next", None), ("next", None)]:
            await self.entities.signal("chat/a", name, value)

        async def all_are_taken():
            await self.deliver()
            return effects == list(range(5))

        await until(all_are_taken)

    async def test_state_keeps_models_and_zones(self):
        agenda, first = self.entities.ref(Agenda, "a"), Payee(name="ann", amount=Decimal("0.10"))
        self.assertEqual([await agenda.plan(first), await agenda.plan(Payee(name="bob"))], [first, first])
        self.assertEqual(await self.entities.read("agenda/a", "next_day"), "2027-03-28T09:00:00+02:00")
        with self.assertRaisesRegex(EntityError, "cannot decode the argument"):
            await agenda.plan({"amount": "1"})
        with self.assertRaisesRegex(TypeError, "would return as"):
            await agenda.plan(Login(password="secret"))


class KitTest(Scenarios, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.entities = await enter(self, TestKit(app))

    async def deliver(self):
        await self.entities.deliver()


class ClusterTest(Scenarios, ClusterCase):
    max_attempts = 1

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.serve(app)

    async def deliver(self):
        pass

    async def test_an_invocation_finishes_under_the_rules_that_it_began_with(self):
        async def is_suspended():
            return self.client.get_entity(self.name, "payroll/a").running.invocation.awaited_signals

        # The previous release writes no marker.
        with mock.patch.object(Context, "_patch", return_value=False):
            await self.entities.send("payroll/a", "approved", request_id="r")
            await until(is_suspended)
        await self.entities.signal("payroll/a", "approval")
        self.assertEqual((await self.entities.result("payroll/a", "r"), effects), ("str", STAFF))


if __name__ == "__main__":
    unittest.main(verbosity=2)
