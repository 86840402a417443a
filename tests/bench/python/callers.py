"""Calls counters in Holdfast or in Ray from Python, and prints the rate of each round as a JSON array.

`bench --only entities` runs this. See src/measure/entities/python.rs.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import sys
import tempfile
import time
from pathlib import Path

# One per core. A Ray actor is a process, so each holds many counters.
RAY_ACTORS = 2


async def measure(options, add):
    """Calls `add(number)` once for each counter, and then for random ones in a closed loop."""

    async def activate(first):
        for number in range(first, options.counters, options.callers):
            await add(number)

    async def call(start, end):
        completed = 0
        while time.monotonic() < end:
            await add(random.randrange(options.counters))
            completed += start <= time.monotonic() < end
        return completed

    await asyncio.gather(*map(activate, range(options.callers)))
    rates = []
    for _ in range(options.rounds):
        start = time.monotonic() + options.warm_up
        counts = await asyncio.gather(*(call(start, start + options.seconds) for _ in range(options.callers)))
        rates.append(sum(counts) / options.seconds)
        print(f"bench:   {rates[-1]:.0f}/s", file=sys.stderr)
    return rates


async def measure_holdfast(options):
    from holdfast.entity import Entities

    endpoints = os.environ["HOLDFAST_ENDPOINTS"].split(",")
    async with Entities(os.environ["HOLDFAST_SERVICE"], endpoints=endpoints) as entities:
        return await measure(options, lambda number: entities.call(f"counter/{number}", "add", 1))


class Counters:
    """A Ray actor. Like an entity, each counter runs one call at a time and responds once it is durable."""

    def __init__(self, endpoint):
        self.endpoint = endpoint
        self.put = None
        self.counts = {}
        self.locks = {}

    async def add(self, name, amount):
        if self.put is None:
            import grpc

            self.channel = grpc.aio.insecure_channel(self.endpoint, [("grpc.enable_http_proxy", 0)])
            self.put = self.channel.unary_unary("/etcdserverpb.KV/Put")
        async with self.locks.setdefault(name, asyncio.Lock()):
            count = self.counts.get(name, 0) + amount
            key, value = name.encode(), json.dumps({"count": count}).encode()
            # A PutRequest whose fields are shorter than 128 bytes.
            await self.put(b"\x0a%c%b\x12%c%b" % (len(key), key, len(value), value))
            self.counts[name] = count
            return count


def keep_ray_local(home):
    """Turns off what would contact another host. Must precede the import of Ray."""
    if len(Path("/proc/net/route").read_text().splitlines()) > 1:
        raise SystemExit("Ray must run in a network namespace without routes; use `bench --only entities`")
    # Unless this file exists, Ray probes cloud metadata servers even without usage statistics and dashboard.
    Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
    os.environ.update(
        HOME=home,
        RAY_USAGE_STATS_ENABLED="0",
        # On Linux too, this selects the loopback address instead of the one that reaches a public DNS server.
        RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",
    )


def measure_ray(options):
    with tempfile.TemporaryDirectory(prefix="ray") as home:
        keep_ray_local(home)
        import ray

        ray.init(
            address="local",
            include_dashboard=False,
            num_cpus=RAY_ACTORS,
            num_gpus=0,
            # Ray asks the cloud's metadata server about any TPU that it detects.
            resources={"TPU": 0},
            object_store_memory=256 << 20,
            logging_level="warning",
            _temp_dir=home,
        )
        try:
            actor = ray.remote(enable_task_events=False)(Counters)
            actors = [actor.remote(endpoint) for endpoint in options.etcd[:RAY_ACTORS]]

            def add(number):
                return actors[number % len(actors)].add.remote(f"counter/{number}", 1)

            return asyncio.run(measure(options, add))
        finally:
            ray.shutdown()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=["holdfast", "ray"])
    for name in ["--callers", "--counters", "--rounds"]:
        parser.add_argument(name, type=int, required=True)
    for name in ["--warm-up", "--seconds"]:
        parser.add_argument(name, type=float, required=True)
    parser.add_argument("--etcd", nargs="+", metavar="HOST:PORT")
    options = parser.parse_args()
    with contextlib.redirect_stdout(sys.stderr):
        rates = measure_ray(options) if options.system == "ray" else asyncio.run(measure_holdfast(options))
    print(json.dumps(rates))


if __name__ == "__main__":
    main()
