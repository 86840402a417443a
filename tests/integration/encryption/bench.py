"""Samples for `make bench ONLY=encryption`. tests/bench/src/measure/stateful.rs states the method."""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.compat.harness import checked, output, run
from tests.integration.databases import PASSWORD
from tests.integration.encryption.cluster import SecureDeployment
from tests.integration.recipes.deployment import Service, built_in

Samples = Iterator[tuple[str, float]]
SECONDS = 10
REQUESTS = 200_000


def pgbench(service: Service, *options: object) -> str:
    host, port = service.address().split(":")
    target = ["-h", host, "-p", port, "-U", "postgres", "postgres"]
    return checked(run("pgbench", *options, *target, env={**os.environ, "PGPASSWORD": PASSWORD}))


def postgres_rates(service: Service) -> Samples:
    for script in ["tpcb-like", "select-only"]:
        report = pgbench(service, "--builtin", script, "--client", 8, "--time", SECONDS)
        yield script, float(re.findall(r"tps = ([\d.]+)", report)[0])


def redis_rates(service: Service) -> Samples:
    host, port = service.address().split(":")
    target = ["-h", host, "-p", port, "-a", PASSWORD]
    report = output("redis-benchmark", *target, "-t", "set,get", "-n", REQUESTS, "--csv")
    for row in csv.DictReader(report.splitlines()):
        yield row["test"], float(row["rps"])


def samples(binary: Path, rounds: int) -> Samples:
    """Yields the name of a series and a rate. The two kinds of service take turns."""
    os.environ["HOLDFAST_BIN"] = str(binary)
    loads: dict[str, Callable[[Service], Samples]] = {"postgres": postgres_rates, "redis": redis_rates}
    for recipe, load in loads.items():
        with SecureDeployment(3) as deployment:
            texts = {"encrypted": built_in(recipe), "plaintext": built_in(recipe, 'tls = "off"')}
            services = [Service(deployment, name, text).start() for name, text in texts.items()]
            for service in services if recipe == "postgres" else []:
                pgbench(service, "--initialize", "--scale", 10)
            for number in range(rounds):
                for service in reversed(services) if number % 2 else services:
                    yield from ((f"{service.name} {name}", rate) for name, rate in load(service))
