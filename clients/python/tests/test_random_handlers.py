"""Runs random handlers in the cluster at HOLDFAST_ENDPOINTS, and compares each with a run that is unbroken.

A handler is replayed after each sleep, and each replay starts its branches in another order. It must give the
same result with the same effects, or be refused without having repeated or invented an effect.
HANDLER_SEEDS sets the number of handlers.
"""

import asyncio
import collections
import itertools
import logging
import os
import random
import unittest

from pydantic import BaseModel
from test_entity import ClusterCase
from test_results import describe, draw

from holdfast.entity import App, EntityError, durable, handler

SEEDS = int(os.environ.get("HANDLER_SEEDS", "200"))
CONCURRENT_HANDLERS = 200
# Longer than a handler stays in memory.
PAUSE = 1.1
REFUSALS = "other inputs|(inside|or) a timeout|have changed|is not recorded"
logging.getLogger("asyncio").disabled = True

app = App()
effects = collections.defaultdict(list)


class Order(BaseModel):
    seed: int
    number: int


def perform(run, seed, number):
    effects[run].append(f"{number}")
    return draw(random.Random(f"{seed} {number}"), 2)


def report(run, number, value):
    effects[run].append(f"{number} gave {value}")


STEPS = {
    "data": lambda ctx, seed, number: ctx.run("work", perform, ctx.id, seed, number),
    "model": lambda ctx, seed, number: ctx.run(
        "work", lambda order: perform(ctx.id, order.seed, order.number), Order(seed=seed, number=number)
    ),
    "closure": lambda ctx, seed, number: ctx.run("work", lambda: perform(ctx.id, seed, number)),
}


def draw_program(rng, numbers, depth):
    if depth == 0 or rng.random() < 0.2:
        (kind,) = rng.choices(["data", "model", "closure", "sleep"], [4, 4, 1, 3])
        return kind, next(numbers)
    kinds = ["sequence", "gather", "as_completed", "wait", "any_order", "semaphore", "timeout"]
    (kind,) = rng.choices(kinds, [4, 4, 4, 2, 1, 1, 0.3])
    return kind, [draw_program(rng, numbers, depth - 1) for _ in range(rng.randint(1, 3))]


async def interpret(ctx, seed, program, results):
    kind, content = program
    if kind == "sleep":
        return await ctx.sleep(PAUSE)
    if kind in STEPS:
        results[str(content)] = value = repr(describe(await STEPS[kind](ctx, seed, content)))
        return await ctx.run("report", report, ctx.id, content, value)
    limit = asyncio.Semaphore(2 if kind == "semaphore" else len(content))

    async def branch(part):
        async with limit:
            await interpret(ctx, seed, part, results)

    parts = content if kind == "sequence" else random.sample(content, len(content))
    if kind in ("sequence", "any_order"):
        for part in parts:
            await branch(part)
    elif kind == "as_completed":
        for done in asyncio.as_completed(list(map(branch, parts))):
            await done
    elif kind == "wait":
        done, _ = await asyncio.wait([asyncio.ensure_future(branch(part)) for part in parts])
        for task in done:
            task.result()
    else:
        await asyncio.wait_for(asyncio.gather(*map(branch, parts)), 60 if kind == "timeout" else None)


async def run_program(ctx, seed):
    results = {}
    await interpret(ctx, seed, draw_program(random.Random(seed), itertools.count(), 3), results)
    await ctx.sleep(PAUSE)
    return results


@app.entity("program")
class Program:
    @durable
    async def durable(self, ctx, seed):
        return await run_program(ctx, seed)

    @handler
    async def plain(self, ctx, seed):
        return await run_program(ctx, seed)


class Unbroken:
    """A context that calls each function directly."""

    def __init__(self, name):
        self.id = name

    async def run(self, _name, function, *arguments):
        return function(*arguments)

    async def sleep(self, _seconds):
        pass


class RandomHandlersTest(ClusterCase):
    max_attempts = 1

    async def is_right(self, seed):
        """Returns False if the handler is refused."""
        expected = await run_program(Unbroken(f"unbroken-{seed}"), seed)
        wanted = collections.Counter(effects.pop(f"unbroken-{seed}", []))
        try:
            result = await self.entities.call(f"program/{seed}", "plain" if seed % 2 else "durable", seed)
        except EntityError as error:
            self.assertRegex(str(error), REFUSALS, seed)
            self.assertFalse(collections.Counter(effects[str(seed)]) - wanted, seed)
            return False
        self.assertEqual((result, collections.Counter(effects[str(seed)])), (expected, wanted), seed)
        return True

    async def test_each_is_right_or_refused(self):
        asyncio.get_running_loop().set_debug(False)
        self.entities.timeout = 240
        self.serve(app)
        verdicts = []
        for first in range(0, SEEDS, CONCURRENT_HANDLERS):
            seeds = range(first, min(first + CONCURRENT_HANDLERS, SEEDS))
            verdicts += await asyncio.gather(*map(self.is_right, seeds))
        print(f"{sum(verdicts)} of {SEEDS} handlers were right, and the others were refused")
        self.assertGreater(sum(verdicts), SEEDS / 2)


if __name__ == "__main__":
    unittest.main()
