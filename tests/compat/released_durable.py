"""Durable handlers written against the released Python SDK.

Usage: released_durable.py member | call | test, with HOLDFAST_ENDPOINTS, HOLDFAST_SERVICE and SHOP_EFFECTS.

If it stops working, so do users' programs: repair the SDK or the bridge instead of editing this program.
The golden files hold journals of its handlers. tests/released-client/durable defines the same entities.

An effect outside Holdfast is a line in the file SHOP_EFFECTS. Faults happen only while SHOP_FAULTS is set.
"""

from __future__ import annotations

import asyncio
import datetime
import os
import sys
import threading
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

from holdfast import Client
from holdfast.entity import (
    App,
    Cancelled,
    Context,
    Entities,
    EntityError,
    ErrorKind,
    TestKit,
    durable,
    handler,
)

TIMEOUT = 60
DAY = 86_400
app = App()
effects_lock = threading.Lock()


@app.entity("stock")
class Stock:
    taken = 0
    returned = 0
    confirmed = 0

    @handler
    async def take(self, ctx: Context, count: int) -> int:
        self.taken += count
        return self.taken

    @handler
    async def put_back(self, ctx: Context, count: int) -> None:
        self.returned += count

    @handler
    async def confirm(self, ctx: Context, count: int) -> None:
        self.confirmed += count

    @handler
    async def count(self, ctx: Context) -> int:
        return self.taken


@dataclass
class Purchase:
    #: The time between the payment and the shipment.
    seconds: int = 0
    #: `flaky`: the first charge fails. `fail`: the handler fails after its sleep. `hang`: the shipment never
    #: returns.
    fault: str = ""

    def has_fault(self, fault: str) -> bool:
        return self.fault == fault and "SHOP_FAULTS" in os.environ


@dataclass
class Receipt:
    """The line numbers of an order's effects, and what it has read from its stock before it took any."""

    taken_before: int
    charge: int
    label: int
    ship: int


@dataclass
class Payment:
    line: int
    amount: Decimal


def record(key: str, effect: str) -> int:
    """Appends an effect with its idempotency key, and returns its line number."""
    path = Path(os.environ["SHOP_EFFECTS"])
    with effects_lock:
        with path.open("a") as file:
            file.write(f"{key} {effect}\n")
        return len(path.read_text().splitlines())


async def charge(key: str, purchase: Purchase, amount: Decimal) -> Payment:
    path = Path(os.environ["SHOP_EFFECTS"])
    if purchase.has_fault("flaky") and not (path.exists() and f"{key} timeout\n" in path.read_text()):
        record(key, "timeout")
        raise TimeoutError("the bank has timed out")
    return Payment(record(key, "charge"), amount)


async def ship(key: str, purchase: Purchase) -> int:
    if purchase.has_fault("hang"):
        record(key, "hang")
        await asyncio.Event().wait()
    return record(key, "ship")


@app.entity("order")
class Order:
    shipped = 0

    @durable
    async def place(self, ctx: Context, purchase: Purchase) -> Receipt:
        key = f"{ctx.entity} {ctx.request_id}"
        stock = ctx.ref(Stock, ctx.id)
        taken_before = await ctx.ref(Stock, ctx.id, read_only=True).count()
        await stock.take(1)
        payment, label = await asyncio.gather(
            ctx.run("charge", charge, key, purchase, Decimal("9.90")), ctx.run("label", record, key, "label")
        )
        assert payment.amount == Decimal("9.90")
        try:
            await ctx.sleep(purchase.seconds)
        except Cancelled:
            await ctx.run("refund", record, key, "refund")
            await stock.put_back(1)
            raise
        if purchase.has_fault("fail"):
            raise RuntimeError("the warehouse is closed")
        shipment = await ctx.run("ship", ship, key, purchase)
        ctx.send(f"stock/{ctx.id}", "confirm", 1)
        self.shipped += 1
        return Receipt(taken_before, payment.line, label, shipment)

    @handler
    async def place_plain(self, ctx: Context, purchase: Purchase) -> Receipt:
        """The same steps in a handler that is not durable."""
        return await self.place(ctx, purchase)

    @durable
    async def delegate(self, ctx: Context, purchase: Purchase) -> Receipt:
        """Waits for the order `ID-part`."""
        return await ctx.ref(Order, f"{ctx.id}-part").place(purchase)


@dataclass
class Price:
    amount: Decimal
    since: datetime.date
    tags: set[str]


@app.entity("catalog")
class Catalog:
    """State with other types than JSON's."""

    prices: dict[int, Price]

    def __init__(self) -> None:
        self.prices = {}

    @handler
    async def add(self, ctx: Context, price: Price) -> dict[int, Price]:
        self.prices[len(self.prices)] = price
        return self.prices


async def error_of(call) -> EntityError:
    try:
        await call
    except EntityError as error:
        return error
    raise AssertionError("the call has succeeded")


async def results(shop: Entities) -> None:
    receipt = await shop.ref(Order, "a", request_id="first").place(Purchase())
    assert receipt.taken_before == 0
    for wait in [True, False]:
        assert await shop.result("order/a", "first", wait=wait) == vars(receipt)
    assert await shop.ref(Stock, "a", read_only=True).count() == 1
    reused = await error_of(shop.call("order/a", "place", Purchase(1), request_id="first"))
    assert reused.kind is ErrorKind.INVALID


async def cancellation(shop: Entities) -> None:
    await shop.send("order/b", "place", Purchase(DAY), request_id="second")
    # Cancelling a message that has not started would only remove it.
    while await shop.ref(Stock, "b", read_only=True).count() == 0:
        await asyncio.sleep(0.05)
    assert (await error_of(shop.result("order/b", "second", wait=False))).kind is ErrorKind.UNAVAILABLE
    await shop.cancel("order/b", "second")
    assert isinstance(await error_of(shop.result("order/b", "second")), Cancelled)


async def call() -> None:
    """Calls a new application."""
    service = os.environ["HOLDFAST_SERVICE"]
    async with Entities(service, timeout=TIMEOUT) as shop:
        await results(shop)
        await cancellation(shop)
        for request_id in ["cancelled", "purged"]:
            await shop.send("stock/c", "take", 1, delay=DAY, request_id=request_id)
    with Client(os.environ["HOLDFAST_ENDPOINTS"].split(","), timeout=TIMEOUT) as client:
        client.get_entity_result(service, "order/a", "first")
        client.cancel_entity_request(service, "stock/c", "cancelled")
        assert client.purge_entity_messages(service, "stock/c", "take") == 1
        assert client.slot_moves() == []
        assert not client.auto_partitioning().enabled
        assert not client.get_capacity().pending


async def test() -> None:
    """Runs the handlers without a cluster."""
    async with TestKit(app) as kit:
        receipt = await kit.ref(Order, "a").delegate(Purchase(DAY))
        assert receipt.charge < receipt.ship
        await kit.deliver()
        assert await kit.state("stock/a-part") == {"taken": 1, "confirmed": 1}

        for request_id in ["kept", "cancelled"]:
            await kit.send("order/b", "place", Purchase(DAY), request_id=request_id)
        await kit.cancel("order/b", "cancelled")
        await kit.deliver()
        assert (await kit.result("order/b", "kept"))["taken_before"] == 0
        assert await kit.state("order/b") == {"shipped": 1}

        price = Price(Decimal("9.90"), datetime.date(2026, 3, 1), {"tea"})
        await kit.ref(Catalog, "a").add(price)
        assert await kit.ref(Catalog, "a").add(price) == {0: price, 1: price}
        stored = {"amount": "9.90", "since": "2026-03-01", "tags": ["tea"]}
        assert await kit.state("catalog/a") == {"prices": {"0": stored, "1": stored}}
        assert (await error_of(kit.call("stock/a", "take", "one"))).kind is ErrorKind.INVALID


if __name__ == "__main__":
    if sys.argv[1] == "member":
        app.run()
    else:
        asyncio.run({"call": call, "test": test}[sys.argv[1]]())
