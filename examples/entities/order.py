"""Orders that reserve stock, charge a card and ship, and undo that if a later step fails."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.entity import App, Context, EntityError, Rejected, durable, handler

app = App()


async def charge(key: str, card: str) -> str:
    """Stands for a payment provider, which charges once per idempotency key."""
    if card == "expired":
        raise Rejected("the card was declined")
    return f"payment-{key}"


async def refund(payment: str) -> None:
    print(f"refunded {payment}", flush=True)


@app.entity("stock")
class Stock:
    count = 10

    @handler
    async def take(self, ctx: Context) -> None:
        if self.count == 0:
            raise Rejected("sold out")
        self.count -= 1

    @handler
    async def put_back(self, ctx: Context) -> None:
        self.count += 1


@dataclass
class Purchase:
    item: str
    card: str
    #: Seconds in which the buyer can cancel.
    grace: float = 3600


@app.entity("order")
class Order:
    status = "new"

    @durable
    async def place(self, ctx: Context, purchase: Purchase) -> str:
        stock = ctx.ref(Stock, purchase.item)
        await stock.take()
        payment = None
        try:
            payment = await ctx.run("charge", charge, ctx.id, purchase.card)
            await ctx.sleep(purchase.grace)
            self.status = "shipped"
        except EntityError as error:
            if payment:
                await ctx.run("refund", refund, payment)
            await stock.put_back()
            self.status = f"undone: {error}"
        return self.status


if __name__ == "__main__":
    app.run()
