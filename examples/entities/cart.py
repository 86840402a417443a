"""Shopping carts, with a timer, expiry, a migration and a singleton. See examples/services/cart.toml."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from holdfast.entity import App, Context, Rejected, handler

HOUR = 3600
app = App()


def migrate(version: int, state: dict[str, Any]) -> dict[str, Any]:
    """Version 1 had a list of SKUs."""
    return {"items": {sku: state["items"].count(sku) for sku in state["items"]}}


@app.entity("cart", schema=2, migrate=migrate, expire_after=30 * 24 * HOUR)
@dataclass
class Cart:
    items: dict[str, int] = field(default_factory=dict)

    @handler
    async def add(self, ctx: Context, sku: str) -> dict[str, int]:
        self.items[sku] = self.items.get(sku, 0) + 1
        ctx.set_timer("reminder", HOUR, "remind")
        return self.items

    @handler
    async def get(self, ctx: Context) -> dict[str, int]:
        return self.items

    @handler
    async def remind(self, ctx: Context) -> None:
        ctx.send("shop/singleton", "reminded")

    @handler
    async def checkout(self, ctx: Context) -> dict[str, int]:
        if not self.items:
            raise Rejected("the cart is empty")
        # Both happen in one commit, so the shop counts the order exactly once.
        ctx.send("shop/singleton", "ordered", sum(self.items.values()))
        ctx.delete()
        return self.items


@app.entity("shop", singleton=True)
@dataclass
class Shop:
    sold: int = 0
    reminders: int = 0

    @handler
    async def ordered(self, ctx: Context, count: int) -> None:
        self.sold += count

    @handler
    async def reminded(self, ctx: Context) -> None:
        self.reminders += 1

    @handler
    async def report(self, ctx: Context) -> dict[str, int]:
        return {"sold": self.sold, "reminders": self.reminders}


if __name__ == "__main__":
    app.run()
