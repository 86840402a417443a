"""A handler with signals, progress, a patch and idempotency keys, written against the released Python SDK.

Usage: released_workflows.py member | test, with HOLDFAST_ENDPOINTS, HOLDFAST_SERVICE and SHOP_EFFECTS.

If it stops working, so do users' programs: repair the SDK or the bridge instead of editing this program.
The golden files hold journals of its handler.

An effect outside Holdfast is a line in the file SHOP_EFFECTS. Faults happen only while SHOP_FAULTS is set.
"""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import dataclass

from holdfast.entity import App, Context, TestKit, TimedOut, durable, handler, step_key

DAY = 86_400
app = App()


@dataclass
class Claim:
    #: Seconds in which someone must approve it.
    deadline: int = 3650 * DAY
    #: `fail`: the handler fails after the approval. `hang`: the payment never returns.
    fault: str = ""

    def has_fault(self, fault: str) -> bool:
        return self.fault == fault and "SHOP_FAULTS" in os.environ


async def record(entity: str, effect: str) -> None:
    with open(os.environ["SHOP_EFFECTS"], "a") as file:
        file.write(f"{entity} {step_key()} {effect}\n")


async def pay(entity: str, claim: Claim) -> None:
    if claim.has_fault("hang"):
        await record(entity, "hang")
        await asyncio.Event().wait()
    await record(entity, "pay")


@app.entity("expense", block_when_parked=True)
class Expense:
    status = "new"
    archived_as = ""

    @durable
    async def submit(self, ctx: Context, claim: Claim) -> str:
        if ctx.patched("audit"):
            await ctx.run("audit", record, ctx.entity, "audit")
        ctx.set_progress("awaiting approval")
        try:
            approver = await ctx.wait_for("approval", claim.deadline)
        except TimedOut:
            self.status = "expired"
            return self.status
        if claim.has_fault("fail"):
            raise RuntimeError("the bank is closed")
        await ctx.run("pay", pay, ctx.entity, claim, attempts=10, timeout=3600)
        self.status = f"approved by {approver}"
        return self.status

    @handler
    async def archive(self, ctx: Context) -> None:
        self.archived_as = self.status


async def test() -> None:
    """Runs the handler without a cluster."""
    async with TestKit(app) as kit:
        for name in ["approved", "expired"]:
            await kit.send(f"expense/{name}", "submit", Claim(DAY), request_id="claim")
        await kit.deliver()
        assert await kit.progress("expense/approved", "claim") == "awaiting approval"
        await kit.signal("expense/approved", "approval", "ann", request_id="claim")
        await kit.advance(DAY)
        assert await kit.result("expense/approved", "claim") == "approved by ann"
        assert await kit.result("expense/expired", "claim") == "expired"


if __name__ == "__main__":
    if sys.argv[1] == "member":
        app.run()
    else:
        asyncio.run(test())
