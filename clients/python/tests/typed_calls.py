"""Checked by mypy, and never run. It reports a `type: ignore` whose error no longer occurs."""

from __future__ import annotations

from holdfast.entity import Context, Entities, handler


class Counter:
    @handler
    async def add(self, ctx: Context, amount: int) -> int:
        return amount

    @handler
    def name(self, ctx: Context) -> str:
        return ctx.id

    @handler
    async def twice(self, ctx: Context, amount: int) -> int:
        return await self.add(ctx, amount) + await ctx.ref(Counter, self.name(ctx)).add(amount)


async def calls(counters: Entities) -> tuple[int, str, str]:
    counter = counters.ref(Counter, "a")
    await counter.add("one")  # type: ignore[call-overload]
    await counter.add()  # type: ignore[call-overload]
    await counter.subtract(1)  # type: ignore[attr-defined]
    wrong: str = await counter.add(1)  # type: ignore[assignment]
    return await counter.add(1), await counter.name(), wrong
