"""Orders that reserve stock, charge a card and wait for an approval, and are undone if anything fails."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.entity import App, Context, EntityError, Rejected, durable, handler, step_key

app = App()


async def charge(card: str) -> str:
    """Stands for a payment provider, which charges once per idempotency key."""
    if card == "expired":
        raise Rejected("the card was declined")
    return f"payment-{step_key()}"


async def refund(payment: str) -> None:
    print(f"refunded {payment} under the key {step_key()}", flush=True)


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
    #: Seconds in which someone must approve it.
    deadline: float = 86_400


@app.entity("order")
class Order:
    status = "new"

    @durable
    async def place(self, ctx: Context, purchase: Purchase) -> str:
        stock = ctx.ref(Stock, purchase.item)
        await stock.take()
        payment = None
        try:
            payment = await ctx.run("charge", charge, purchase.card)
            ctx.set_progress("awaiting approval")
            if not await ctx.wait_for("approval", purchase.deadline):
                raise Rejected("not approved")
            self.status = "shipped"
        except EntityError as error:
            if payment:
                await ctx.run("refund", refund, payment, attempts=100)
            await stock.put_back()
            self.status = f"undone: {error}"
        return self.status


if __name__ == "__main__":
    app.run()
