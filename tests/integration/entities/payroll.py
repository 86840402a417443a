"""An application that pays people through a ledger outside Holdfast. RELEASE selects the version of its code.

1: the first. 2: a new first step, without a patch. 3: the same behind a patch. 4: crashes at import.
"""

import asyncio
import contextlib
import os
import signal
import sqlite3
from dataclasses import dataclass

from holdfast.entity import App, TimedOut, durable, handler, step_key

RELEASE = int(os.environ.get("RELEASE", "1"))
if RELEASE == 4:
    import this_module_is_missing  # noqa: F401

app = App()


def record(what, who):
    """Logs every attempt. A provider would act on the first one with each key."""
    with contextlib.closing(sqlite3.connect(os.environ["LEDGER"], timeout=60)) as ledger, ledger:
        ledger.execute("INSERT INTO attempts VALUES (?, ?, ?)", (step_key(), what, who))


async def slowly(who, seconds):
    await asyncio.to_thread(record, "begin", who)
    await asyncio.sleep(seconds)


@dataclass
class Run:
    payees: set[str]
    deadline: float


@app.entity("payroll", block_when_parked=True)
class Payroll:
    @durable
    async def pay(self, ctx, run: Run) -> str:
        if RELEASE == 2 or (RELEASE == 3 and ctx.patched("audit")):
            await ctx.run("audit", record, "audit", ctx.id)
        for payee in run.payees:
            await ctx.run("pay", record, "pay", payee)
        ctx.set_progress({"paid": len(run.payees)})
        try:
            await ctx.wait_for("approval", run.deadline)
        except TimedOut:
            await ctx.run("recall", record, "recall", ctx.id)
            return "recalled"
        ctx.send(f"payroll/{ctx.id}-books", "book")
        return "approved"

    @handler
    async def book(self, ctx):
        await ctx.run("book", record, "book", ctx.id)

    @durable
    async def export(self, ctx, seconds: float):
        """Has a slow step, beside a branch whose next step fails once the entity has moved."""

        async def tick():
            for _ in range(int(seconds)):
                await ctx.run("tick", asyncio.sleep, 0.5)

        await asyncio.gather(ctx.run("export", slowly, ctx.id, seconds), tick())

    @handler
    async def crash(self, ctx):
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    app.run()
