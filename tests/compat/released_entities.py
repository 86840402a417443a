"""An entity application written against the released Python SDK.

Usage: released_entities.py member | call | test | load, with HOLDFAST_ENDPOINTS and HOLDFAST_SERVICE.

If it stops working, so do users' programs: repair the SDK or the bridge instead of editing this program.
tests/released-client/entities defines the same entities, so either program can call the other's members.
"""

import asyncio
import itertools
import json
import os
import signal
import sys
from dataclasses import dataclass, field

from holdfast import Client
from holdfast.entity import App, Entities, EntityError, ErrorKind, Rejected, Supervision, TestKit, handler

TIMEOUT = 60
DAY = 86_400
app = App()


@app.entity("account", schema=2, migrate=lambda _, state: {"balance": state["total"], "note": ""})
class Account:
    def __init__(self):
        self.balance = 0
        self.note = ""

    @handler
    async def deposit(self, ctx, amount):
        self.balance += amount
        return self.balance

    @handler
    async def withdraw(self, ctx, amount):
        if amount > self.balance:
            raise Rejected("insufficient funds")
        self.balance -= amount
        return self.balance

    @handler
    def get(self, ctx):
        return self.balance

    @handler
    async def transfer(self, ctx, payment):
        ctx.send(payment["account"], "deposit", payment["amount"])
        return await self.withdraw(ctx, payment["amount"])

    @handler
    async def collect(self, ctx, payment):
        """Takes money from another account, and returns what is left there."""
        await ctx.call(payment["account"], "withdraw", payment["amount"])
        self.balance += payment["amount"]
        return await ctx.read(payment["account"], "get")

    @handler
    async def schedule(self, ctx, timer):
        ctx.set_timer(timer["name"], timer["seconds"], "deposit", timer["amount"])

    @handler
    async def cancel(self, ctx, name):
        ctx.cancel_timer(name)

    @handler
    async def annotate(self, ctx, note):
        self.note = note

    @handler
    async def identify(self, ctx):
        return [ctx.entity, ctx.id, ctx.request_id]

    @handler
    async def fail(self, ctx):
        raise RuntimeError("asked to fail")

    @handler
    async def close(self, ctx):
        ctx.delete()


@app.entity("branch", singleton=True)
@dataclass
class Branch:
    failed: list = field(default_factory=list)
    terminated: list = field(default_factory=list)

    @handler
    async def open(self, ctx, account):
        ctx.spawn(account, Supervision.stop())
        ctx.watch(account)

    async def on_child_failed(self, ctx, child, reason):
        self.failed.append(child)

    async def on_terminated(self, ctx, entity, reason):
        self.terminated = sorted([*self.terminated, entity])


async def error_kind(call):
    try:
        await call
    except EntityError as error:
        return error.kind


async def calls(bank):
    assert await bank.call("account/alice", "deposit", 100) == 100
    for _ in range(2):
        assert await bank.call("account/alice", "deposit", 5, request_id="once") == 105
    assert await bank.read("account/alice", "get") == 105
    assert isinstance(await bank.read("account/alice", "get", stale=True), int)
    identity = await bank.call("account/alice", "identify", request_id="named")
    assert identity == ["account/alice", "alice", "named"]
    assert await bank.call("account/dave", "collect", {"account": "account/alice", "amount": 5}) == 100
    assert await error_kind(bank.call("account/alice", "withdraw", 1000)) is ErrorKind.REJECTED
    assert await error_kind(bank.call("account/alice", "unknown")) is ErrorKind.UNIMPLEMENTED


async def messages(bank):
    assert await bank.call("account/alice", "transfer", {"account": "account/bob", "amount": 30}) == 70
    await bank.send("account/carol", "deposit", 7)
    await bank.send("account/carol", "deposit", 1000, delay=DAY)
    for name, seconds in [("soon", 0), ("late", DAY), ("cancelled", DAY)]:
        await bank.call("account/carol", "schedule", {"name": name, "seconds": seconds, "amount": 3})
    await bank.call("account/carol", "cancel", "cancelled")


async def supervision(bank):
    for account in ["account/erin", "account/frank"]:
        await bank.call("branch/singleton", "open", account)
        await bank.call(account, "deposit", 1)
    assert await error_kind(bank.call("account/erin", "fail")) is ErrorKind.FAILED
    assert await error_kind(bank.call("account/erin", "deposit", 1)) is ErrorKind.STOPPED
    await bank.call("account/frank", "close")


async def call():
    """Calls a new application. The test then waits for the effects of the messages and timers."""
    service = os.environ["HOLDFAST_SERVICE"]
    async with Entities(service, timeout=TIMEOUT) as bank:
        await calls(bank)
        await messages(bank)
        await supervision(bank)
    with Client(os.environ["HOLDFAST_ENDPOINTS"].split(","), timeout=TIMEOUT) as client:
        assert client.call_entity(service, "account/dave", "deposit", 1) == 6
        stored = client.get_entity(service, "account/dave")
        assert (json.loads(stored.state)["balance"], stored.schema) == (6, 2)


async def test():
    """Runs the handlers without a cluster."""
    async with TestKit(app) as kit:
        await kit.set_state("account/old", 1, {"total": 40})
        await kit.send("account/old", "deposit", 2, delay=DAY)
        await kit.deliver()
        assert await kit.read("account/old", "get") == 40
        await kit.advance(DAY)
        assert (await kit.state("account/old"))["balance"] == 42


async def load():
    """Moves money through `account/source` to `account/sink` until SIGTERM, and prints each count.

    The SDK repeats a call whose outcome is unknown, and each must take effect exactly once.
    """
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with Entities(os.environ["HOLDFAST_SERVICE"], timeout=TIMEOUT) as bank:
        for count in itertools.count(1):
            assert await bank.call("account/source", "deposit", 2) == count + 1
            payment = {"account": "account/sink", "amount": 1}
            assert await bank.call("account/source", "transfer", payment) == count
            print(count, flush=True)
            await asyncio.sleep(0.02)
            if stop.is_set():
                return


if __name__ == "__main__":
    if sys.argv[1] == "member":
        app.run()
    else:
        asyncio.run({"call": call, "test": test, "load": load}[sys.argv[1]]())
