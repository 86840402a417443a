"""Measures workflows in Holdfast or Temporal, bursts of messages and waiting invocations. Prints JSON.

`bench --only entities` runs this. See src/measure/entities/workflows.rs.
"""

import argparse
import asyncio
import itertools
import json
import os
import subprocess
import sys
import time
from pathlib import Path

STEPS = ("reserve", "charge", "ship")
TEMPORAL_PORT = 7233


async def effect(number):
    return number


def serve():
    from holdfast.entity import App, durable, handler

    app = App()

    @app.entity("order")
    class Order:
        @durable
        async def place(self, ctx, number):
            for step in STEPS:
                number = await ctx.run(step, effect, number)
            return number

        @durable
        async def review(self, ctx, number):
            await ctx.run("charge", effect, number)
            await ctx.wait_for("approval", 86_400)
            return await ctx.run("ship", effect, number)

        @handler
        async def remind(self, ctx, shop):
            ctx.send(shop, "reminded")

    @app.entity("shop")
    class Shop:
        reminders = 0

        @handler
        async def reminded(self, ctx):
            self.reminders += 1

    app.run()


async def rates(options, saga):
    """Runs `saga(number)` with new numbers in a closed loop, and returns the rate of each round."""
    numbers = itertools.count()

    async def loop(start, end):
        completed = 0
        while time.monotonic() < end:
            number = next(numbers)
            if await saga(number) != number:
                raise SystemExit(f"saga {number} returned a wrong result")
            completed += start <= time.monotonic() < end
        return completed

    measured = []
    for _ in range(options.rounds):
        start = time.monotonic() + options.warm_up
        counts = await asyncio.gather(*(loop(start, start + options.seconds) for _ in range(options.callers)))
        measured.append(sum(counts) / options.seconds)
        print(f"bench:   {measured[-1]:.0f}/s", file=sys.stderr)
    return measured


async def each(options, numbers, action):
    async def loop(first):
        for number in numbers[first :: options.callers]:
            await action(number)

    await asyncio.gather(*map(loop, range(options.callers)))


async def measure_holdfast(options):
    from holdfast import Client
    from holdfast.entity import Entities

    service, endpoints = os.environ["HOLDFAST_SERVICE"], os.environ["HOLDFAST_ENDPOINTS"].split(",")

    async def until(condition):
        with Client(endpoints) as client:
            while not condition(client.get_application(service)):
                await asyncio.sleep(0.02)

    async def burst(receiver):
        """Returns the seconds from the due time of all timers until their messages are handled."""
        due = time.monotonic() + 5

        def schedule(number):
            return shop.send(f"order/{number}", "remind", receiver(number), delay=due - time.monotonic())

        await each(options, range(options.count), schedule)
        await asyncio.sleep(due - time.monotonic())
        await until(lambda application: application.messages == 0)
        return time.monotonic() - due

    async def approval(number):
        await shop.send(f"order/a{number}", "review", number, request_id="r")
        await shop.signal(f"order/a{number}", "approval", True)
        return await shop.result(f"order/a{number}", "r")

    async with Entities(service, endpoints, timeout=120) as shop:
        if options.what == "approvals":
            return await rates(options, approval)
        if options.what == "sagas":
            return await rates(options, lambda number: shop.call(f"order/{number}", "place", number))
        if options.what == "sleepers":
            numbers = range(options.first, options.count)
            await each(options, numbers, lambda number: shop.send(f"order/{number}", "review", number))
            await until(lambda application: application.invocations == options.count)
            return []
        receiver = (lambda _: "shop/main") if options.what == "one-receiver" else "shop/{}".format
        return [await burst(receiver) for _ in range(options.rounds)]


async def connect_temporal():
    from temporalio.client import Client

    for _ in range(300):
        try:
            return await Client.connect(f"127.0.0.1:{TEMPORAL_PORT}")
        except RuntimeError:
            await asyncio.sleep(0.2)
    raise SystemExit("Temporal's server did not start")


async def work_for_temporal():
    from temporal_saga import Approval, Saga, step
    from temporalio.worker import UnsandboxedWorkflowRunner, Worker

    runner = UnsandboxedWorkflowRunner()
    client = await connect_temporal()
    await Worker(
        client, task_queue="orders", workflows=[Saga, Approval], activities=[step], workflow_runner=runner
    ).run()


async def measure_temporal(options):
    """The server keeps its state in memory. It and the worker end with the process namespace."""
    if len(Path("/proc/net/route").read_text().splitlines()) > 1:
        raise SystemExit(
            "Temporal must run in a network namespace without routes; use `bench --only entities`"
        )
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    server = ["temporal", "server", "start-dev", "--headless", "--ip", "127.0.0.1", "--log-level", "error"]
    environment = {**os.environ, "TEMPORAL_VERSION_CHECK_DISABLED": "1"}
    subprocess.Popen([*server, "--port", str(TEMPORAL_PORT)], env=environment, stdout=subprocess.DEVNULL)
    client = await connect_temporal()
    subprocess.Popen([sys.executable, __file__, "temporal-worker"], stdout=subprocess.DEVNULL)

    def saga(number):
        return client.execute_workflow("Saga", number, id=f"order-{number}", task_queue="orders")

    async def approval(number):
        handle = await client.start_workflow("Approval", number, id=f"order-{number}", task_queue="orders")
        await handle.signal("approve")
        return await handle.result()

    return await rates(options, approval if options.what == "temporal-approvals" else saga)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    modes = ["member", "sagas", "approvals", "one-receiver", "many-receivers", "sleepers"]
    modes += ["temporal", "temporal-approvals", "temporal-worker"]
    parser.add_argument("what", choices=modes)
    for name in ("callers", "rounds", "first", "count"):
        parser.add_argument(f"--{name}", type=int, default=0)
    for name in ("warm-up", "seconds"):
        parser.add_argument(f"--{name}", type=float, default=0)
    options = parser.parse_args()
    if options.what == "member":
        serve()
    elif options.what == "temporal-worker":
        asyncio.run(work_for_temporal())
    else:
        measure = measure_temporal if options.what.startswith("temporal") else measure_holdfast
        print(json.dumps(asyncio.run(measure(options))))


if __name__ == "__main__":
    main()
