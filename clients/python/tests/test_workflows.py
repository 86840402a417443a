"""Tests how workflows use messages, children, schedules, the clock and limited steps.

Each scenario runs in the test kit and in the cluster at HOLDFAST_ENDPOINTS, with the binary in HOLDFAST_BIN.
"""

import asyncio
import logging
import threading
import time
import unittest
import uuid
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

from test_entity import ClusterCase, enter, until

from holdfast import HoldfastError
from holdfast.entity import App, Cancelled, EntityError, ErrorKind, Rejected, TestKit, durable, handler
from holdfast.v1 import entities_pb2
from holdfast.v1 import services_pb2 as pb

# Longer than a handler stays in memory.
PAUSE = 1.1
logging.getLogger("asyncio").disabled = True

app = App()
effects = []


class Gauge:
    """Counts the functions that run at once."""

    lock = threading.Lock()
    running = 0
    most = 0

    @classmethod
    def occupy(cls, seconds):
        with cls.lock:
            cls.running += 1
            cls.most = max(cls.most, cls.running)
        time.sleep(seconds)
        with cls.lock:
            cls.running -= 1


@app.entity("reviewer")
class Reviewer:
    asked = 0

    @handler
    async def review(self, ctx, token):
        self.asked += 1
        await ctx.signal(ctx.sender, "approval", token)

    @handler
    async def count(self, ctx):
        return self.asked


@app.entity("order")
class Order:
    @durable
    async def approve(self, ctx):
        token = str(ctx.uuid())
        ctx.send(f"reviewer/{ctx.id}", "review", token)
        answer = await ctx.wait_for("approval")
        await ctx.sleep(PAUSE)
        return answer == token

    @durable
    async def ask_while_waiting(self, ctx):
        async def ask():
            await ctx.run("prepare", asyncio.sleep, 0.2)
            ctx.send(f"reviewer/{ctx.id}", "review", "late")

        answer, _ = await asyncio.gather(ctx.wait_for("approval"), ask())
        return answer

    @durable
    async def unstable_message(self, ctx):
        ctx.send(f"part/{ctx.id}", "note", uuid.uuid4().hex)
        await ctx.sleep(PAUSE)

    @durable
    async def reject_after_step(self, ctx):
        ctx.send(f"reviewer/{ctx.id}", "review")
        await ctx.run("check", int)
        raise Rejected("no")

    @durable
    async def oversized(self, ctx):
        ctx.send(f"part/{ctx.id}", "note", "x" * 300_000)
        await ctx.run("pay", effects.append, "paid")

    @durable
    async def assemble(self, ctx):
        parts = [await ctx.start(f"part/{ctx.id}-{number}", "build", number) for number in range(3)]
        await parts[0].signal("go", 10)
        await parts[1].signal("go", -1)
        await parts[2].cancel()
        outcomes = await asyncio.gather(*parts, return_exceptions=True)
        await ctx.sleep(PAUSE)
        return list(map(repr, outcomes))

    @durable
    async def supervise(self, ctx):
        await (await ctx.start(f"part/{ctx.id}", "build", 0))

    @durable
    async def signal_nothing(self, ctx):
        await ctx.signal(f"part/{ctx.id}", "go")

    @durable
    async def values(self, ctx):
        async def draw():
            before = ctx.now()
            drawn = [before.isoformat(), str(ctx.uuid()), ctx.random().random()]
            await ctx.run("report", effects.append, drawn)
            await ctx.sleep(timedelta(seconds=PAUSE))
            return [drawn, (ctx.now() - before).total_seconds()]

        return await asyncio.gather(draw(), draw())

    @durable
    async def throttled(self, ctx):
        await asyncio.gather(
            *(ctx.run("api", lambda _: Gauge.occupy(0.15), n, concurrency=2, timeout=1) for n in range(8))
        )

    @durable
    async def overrun(self, ctx):
        with suppress(EntityError):
            await ctx.run("charge", Gauge.occupy, 0.6, timeout=0.1, attempts=2)
            return "charged"
        await ctx.run("refund", Gauge.occupy, 0)
        return "refunded"

    @durable
    async def abandon(self, ctx):
        charge = asyncio.ensure_future(ctx.run("charge", Gauge.occupy, 1))
        await ctx.run("pause", asyncio.sleep, 0.3)
        charge.cancel()
        await ctx.run("refund", Gauge.occupy, 0)

    @durable
    async def race_asyncio(self, ctx):
        racers = [asyncio.ensure_future(ctx.wait_for("offer")), asyncio.ensure_future(asyncio.sleep(3))]
        await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)

    @durable
    async def mail_in_thread(self, ctx):
        await asyncio.to_thread(effects.append, "mail")
        await ctx.sleep(PAUSE)

    @durable
    async def payroll(self, ctx):
        limit = asyncio.Semaphore(2)

        async def pay(number):
            async with limit:
                await ctx.run("pay", effects.append, number)
                await ctx.sleep(PAUSE)

        for done in asyncio.as_completed([pay(number) for number in range(6)]):
            await done

    @durable
    async def bill(self, ctx, application):
        return await ctx.call_application(application, f"part/{ctx.id}", "slow", 4)


@app.entity("part")
class Part:
    @durable
    async def build(self, ctx, number):
        try:
            amount = await ctx.wait_for("go")
        except Cancelled:
            await ctx.run("undo", effects.append, f"undone {ctx.id}")
            raise
        if amount < 0:
            raise Rejected("negative")
        return number + amount

    @durable
    async def slow(self, ctx, number):
        await ctx.run("count", effects.append, number)
        await ctx.sleep(PAUSE)
        return number * 2

    @handler
    async def note(self, ctx, text):
        pass


@app.entity("chat")
class Chat:
    turns = 0

    @durable
    async def talk(self, ctx, heard):
        self.turns += 1
        if heard is None:
            ctx.continue_as_new([])
        message = await ctx.wait_for("message")
        if message == "bye":
            return [heard, self.turns]
        ctx.continue_as_new([*heard, message])

    @handler
    def count_down(self, ctx, left):
        self.turns += 1
        if left:
            ctx.continue_as_new(left - 1)
        return self.turns

    @durable
    async def delegate(self, ctx):
        child = await ctx.start(f"chat/{ctx.id}-child", "count_down", 2)
        return [await child, await ctx.call(f"chat/{ctx.id}-callee", "count_down", 3)]


@app.entity("race")
class Race:
    @durable
    async def bill(self, ctx):
        paid = asyncio.ensure_future(ctx.wait_for("paid"))
        due = asyncio.ensure_future(ctx.sleep(PAUSE))
        done, _ = await asyncio.wait([paid, due], return_when=asyncio.FIRST_COMPLETED)
        is_late = paid not in done
        effects.append("decided")
        await paid
        return await ctx.run("bill", abs, 110 if is_late else 100)

    @durable
    async def first_of_three(self, ctx):
        decided = asyncio.Event()

        async def work(number):
            if number != 1:
                await decided.wait()

        runs = [asyncio.ensure_future(ctx.run(f"work-{number}", work, number)) for number in range(3)]
        done, _ = await asyncio.wait(runs, return_when=asyncio.FIRST_COMPLETED)
        decided.set()
        await asyncio.gather(*runs)
        await ctx.sleep(PAUSE)
        return [run in done for run in runs]

    @durable
    async def nap(self, ctx):
        await ctx.sleep(2 * PAUSE)
        return "rested"

    @durable
    async def await_twice(self, ctx):
        child = await ctx.start(f"race/{ctx.id}-child", "nap")
        first = asyncio.ensure_future(child.result())
        await ctx.run("pause", asyncio.sleep, 0.1)
        second = asyncio.ensure_future(child.result())
        await ctx.run("pause", asyncio.sleep, 0.1)
        first.cancel()
        return await second

    @durable
    async def catch_a_failing_child(self, ctx):
        with suppress(EntityError):
            await (await ctx.start("report/child", "write", "total"))

    @durable
    async def forget_the_method(self, ctx):
        await ctx.sleep(0)
        ctx.send("reviewer/a", {"token": 1})


@app.entity("report")
class Report:
    @handler
    async def begin_naps(self, ctx):
        ctx.set_schedule("daily", "nap", every=1)

    @durable
    async def nap(self, ctx):
        await ctx.run("note", effects.append, "nap")
        await ctx.sleep(2 * PAUSE)

    @handler
    async def begin(self, ctx, options):
        ctx.set_schedule("daily", "write", "total", **options)

    @handler
    async def write(self, ctx, what):
        effects.append((what, ctx.now()))
        if len(effects) == 1:
            raise ConnectionError("the database is down")

    @handler
    async def end(self, ctx):
        ctx.cancel_schedule("daily")


@dataclass
class Address:
    city: str = ""


@app.entity("customer")
class Customer:
    address: Address = None
    visits = 0

    @handler
    async def visit(self, ctx):
        self.visits += 1

    @handler
    async def move(self, ctx, city):
        self.address.city = city


class Scenarios:
    def setUp(self):
        effects.clear()
        Gauge.most = 0

    async def finish(self, entity, method, argument=None):
        await self.entities.send(entity, method, argument, request_id="r")
        await self.deliver()
        return await self.entities.result(entity, "r")

    async def assert_refused(self, text, method):
        with self.assertRaisesRegex(EntityError, text):
            await self.entities.call(f"order/{method}", method)

    async def test_a_message_leaves_once_when_its_sender_waits(self):
        self.assertIs(await self.finish("order/a", "approve"), True)
        self.assertEqual(await self.entities.call("reviewer/a", "count"), 1)

    async def test_a_message_leaves_while_another_branch_waits(self):
        self.assertEqual(await self.finish("order/a", "ask_while_waiting"), "late")
        self.assertEqual(await self.entities.call("reviewer/a", "count"), 1)

    async def test_a_message_stays_if_its_sender_fails_without_waiting(self):
        await self.assert_refused("^no$", "reject_after_step")
        await self.deliver()
        self.assertEqual(await self.entities.call("reviewer/reject_after_step", "count"), 0)

    async def test_a_message_that_a_replay_changes_is_refused(self):
        await self.assert_refused("has left with another argument", "unstable_message")

    async def test_a_large_message_is_refused_before_the_next_effect(self):
        await self.assert_refused("keep large data in an object store", "oversized")
        self.assertEqual(effects, [])

    async def test_a_parent_signals_cancels_and_awaits_its_children(self):
        self.assertEqual(
            await self.entities.call("order/a", "assemble"),
            ["10", "Rejected('negative')", "Cancelled('the request was cancelled')"],
        )

    async def test_cancelling_a_parent_cancels_the_child_that_it_awaits(self):
        await self.entities.send("order/a", "supervise", request_id="r")
        await self.until_waiting("part/a")
        await self.entities.cancel("order/a", "r")
        with self.assertRaises(Cancelled):
            await self.entities.result("order/a", "r")
        self.assertEqual(effects, ["undone a"])

    async def test_a_signal_without_a_request_is_an_error_of_its_step(self):
        await self.assert_refused("request that is pending", "signal_nothing")

    async def test_continuing_as_new_keeps_the_request_and_its_signals(self):
        await self.entities.send("chat/a", "talk", request_id="r")
        for message in ["one", "two", "three", "bye"]:
            await self.entities.signal("chat/a", "message", message, request_id="r")
        await self.deliver()
        self.assertEqual(await self.entities.result("chat/a", "r"), [["one", "two", "three"], 5])

    async def test_callers_and_parents_get_the_result_of_the_last_run(self):
        self.assertEqual(await self.entities.call("chat/a", "count_down", 2), 3)
        self.assertEqual(await self.entities.call("chat/b", "delegate"), [3, 4])

    async def test_a_replay_gets_the_same_time_and_random_values(self):
        (first, first_sleep), (second, second_sleep) = await self.entities.call("order/a", "values")
        self.assertCountEqual(effects, [first, second])
        self.assertEqual(len({*first[1:], *second[1:]}), 4)
        self.assertGreaterEqual(min(first_sleep, second_sleep), 1)

    async def test_limited_steps_wait_without_timing_out(self):
        await asyncio.gather(*(self.entities.call(f"order/{name}", "throttled") for name in "abcd"))
        self.assertEqual(Gauge.most, 2)

    async def test_nothing_runs_beside_a_try_that_has_timed_out(self):
        self.assertEqual((await self.entities.call("order/a", "overrun"), Gauge.most), ("refunded", 1))

    async def test_nothing_runs_beside_a_try_that_was_abandoned(self):
        await self.entities.call("order/a", "abandon")
        self.assertEqual(Gauge.most, 1)

    async def test_a_race_against_a_sleep_of_asyncio_is_refused(self):
        await self.assert_refused("overlaps a sleep or a timeout of asyncio", "race_asyncio")

    async def test_work_in_a_thread_is_refused_before_a_replay_repeats_it(self):
        await self.assert_refused("follows work in a thread", "mail_in_thread")
        self.assertEqual(effects, ["mail"])

    async def test_as_completed_starts_its_branches_in_order(self):
        await self.entities.call("order/a", "payroll")
        self.assertEqual(sorted(effects), list(range(6)))

    async def test_an_invalid_schedule_is_refused(self):
        for options, text in [
            ({"cron": "0 9 * * *", "zone": "Berlin"}, "Europe/Berlin"),
            ({"every": 0}, "at least a second"),
            ({}, "either `every` or `cron`"),
        ]:
            with self.assertRaisesRegex(EntityError, text):
                await self.entities.call("report/a", "begin", options)


class KitTest(Scenarios, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.entities = await enter(self, TestKit(app))

    async def deliver(self):
        await self.entities.deliver()

    async def until_waiting(self, _entity):
        await self.deliver()

    async def test_a_parent_cannot_catch_a_failure_that_would_park_its_child(self):
        with self.assertRaisesRegex(EntityError, "which a parent cannot catch"):
            await self.entities.call("race/a", "catch_a_failing_child")

    async def test_a_cron_schedule_follows_the_clock_and_outlives_a_failure(self):
        await self.entities.call("report/a", "begin", {"cron": "0 9 * * *", "zone": "Asia/Tokyo"})
        with self.assertRaisesRegex(EntityError, "the database is down"):
            await self.entities.advance(timedelta(days=3))
        await self.entities.call("report/a", "end")
        await self.entities.advance(timedelta(days=3))
        midnight = datetime.min.time().replace(tzinfo=timezone.utc)
        self.assertEqual([(what, at.timetz()) for what, at in effects], [("total", midnight)] * 3)

    async def test_its_entities_stand_for_those_of_another_application(self):
        self.assertEqual((await self.entities.call("order/a", "bill", "billing"), effects), (8, [4]))

    async def test_a_nested_field_of_newer_code_is_kept(self):
        address = {"city": "Oslo", "zip": "0150"}
        await self.entities.set_state("customer/a", 1, {"address": address})
        await self.entities.call("customer/a", "visit")
        with self.assertRaisesRegex(EntityError, "would drop address.zip"):
            await self.entities.call("customer/a", "move", "Bergen")
        self.assertEqual(await self.entities.state("customer/a"), {"address": address, "visits": 1})


class ClusterTest(Scenarios, ClusterCase):
    max_attempts = 1

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.serve(app)

    async def deliver(self):
        pass

    async def until_waiting(self, entity):
        async def is_suspended():
            with suppress(HoldfastError):  # It has no record yet.
                return self.client.get_entity(self.name, entity).running.invocation.awaited_signals

        await until(is_suspended)

    async def test_the_limit_holds_for_all_members_together(self):
        self.serve(app)

        async def shards_are_shared():
            return len({shard.member for shard in self.client.get_application(self.name).shards} - {0}) == 2

        await until(shards_are_shared)
        await asyncio.gather(*(self.entities.call(f"order/{name}", "throttled") for name in "abcdefgh"))
        self.assertEqual(Gauge.most, 2)

    async def test_a_race_has_the_same_winner_in_each_replay(self):
        async def waits_only_for_the_payment():
            return effects and self.client.get_entity(self.name, "race/a").running.invocation.waiting

        await self.entities.send("race/a", "bill", request_id="r")
        await until(waits_only_for_the_payment)
        await self.entities.signal("race/a", "paid")
        self.assertEqual(await self.entities.result("race/a", "r"), 110)
        self.assertEqual(await self.finish("race/b", "first_of_three"), [False, True, False])

    async def test_two_branches_can_wait_for_one_child(self):
        self.assertEqual(await self.finish("race/a", "await_twice"), "rested")

    async def test_a_message_that_is_not_valid_fails_its_handler(self):
        async def is_parked():
            with suppress(HoldfastError):  # It has no record yet.
                return self.client.get_entity(self.name, "race/a").parked

        await self.entities.send("race/a", "forget_the_method")
        await until(is_parked)
        self.assertIn("a message", (await is_parked())[0].error)

    async def test_runs_that_outlast_their_interval_let_calls_in(self):
        async def has_begun():
            return effects

        await self.entities.call("report/a", "begin_naps")
        await until(has_begun)
        await self.entities.call("report/a", "end")
        self.assertEqual(self.client.get_application(self.name).messages, 0)

    async def test_a_schedule_outlives_a_failing_run(self):
        async def has_run_again():
            return len(effects) >= 3

        await self.entities.call("report/a", "begin", {"every": 1})
        await until(has_run_again)
        await self.entities.call("report/a", "end")
        self.assertEqual(self.client.get_application(self.name).messages, 0)

    async def test_nothing_overtakes_a_parked_message(self):
        await self.entities.send("report/a", "write", "paid", request_id="paid")
        await self.entities.send("report/a", "write", "expire", request_id="expire")
        with self.assertRaisesRegex(EntityError, "is parked"):
            await self.entities.result("report/a", "paid")
        with self.assertRaisesRegex(EntityError, "is blocked until its parked request"):
            await self.entities.call("report/a", "end")
        self.client.retry_parked(self.name, "report/a")
        await self.entities.result("report/a", "expire")
        self.assertEqual([what for what, _ in effects], ["paid", "paid", "expire"])

    async def test_a_call_of_another_application_waits_for_it_and_runs_once(self):
        billing = f"{self.name}-billing"
        self.client.apply_service(billing, pb.Spec(external=True, entities=entities_pb2.EntityOptions()))
        await self.entities.send("order/a", "bill", billing, request_id="r")
        self.serve(app, billing)
        self.assertEqual((await self.entities.result("order/a", "r"), effects), (8, [4]))
        with self.assertRaisesRegex(EntityError, "not found") as caught:
            await self.entities.call("order/b", "bill", "misspelt")
        self.assertNotEqual(caught.exception.kind, ErrorKind.REJECTED)


if __name__ == "__main__":
    unittest.main(verbosity=2)
