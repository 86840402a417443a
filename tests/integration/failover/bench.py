"""Takes the samples for `make bench ONLY=stateful`. tests/bench/src/measure/stateful.rs states the method."""

from __future__ import annotations

import collections
import contextlib
import csv
import json
import random
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.compat.harness import output, spawn, until
from tests.integration.databases import PASSWORD, Address, Database, MariaDb, Postgres, SynchronousRedis
from tests.integration.encryption import bench as encryption
from tests.integration.failover import backups, operations, peers
from tests.integration.failover.cluster import Cluster, Group, parse_address
from tests.integration.failover.hosts import Network, log, send_signal
from tests.integration.failover.peers import WRITE_PAUSE_S, WRITE_TIMEOUT_S
from tests.integration.failover.users import other_users
from tests.integration.load import Writer

PARTS = ("redis", "throughput", "sentinel", "postgres", "archive", "patroni")
# Those of `ONLY=databases`.
DATABASE_PARTS = ("busy", "changes", "upgrade")
# Those of `ONLY=backups`.
BACKUP_PARTS = ("pgbackrest", "planning")
# That of `ONLY=encryption`.
ENCRYPTION_PART = "encryption"
# Faults that are over quickly are repeated this often in each round.
REPEATS = 3
REQUESTS = 100_000
PROXY = ("127.0.0.1", 16379)
HAPROXY_CONFIG = """
listen redis
    mode tcp
    bind {}:{}
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    server primary {}:{}
"""
COPY = """
name = "copy"
[components.postgres]
recipe = "postgres"
password = "postgres-password"
instances = 1
roles.acks = 0
listeners = []
placement.labels.zone = "{zone}"
"""


class Bench:
    def __init__(self, rounds: int) -> None:
        self.rounds = rounds
        self.samples: dict[str, list[float]] = collections.defaultdict(list)

    def add(self, name: str, *values: float) -> None:
        self.samples[name] += values
        log(f"  {name}: {', '.join(f'{value:.3f}' for value in values)}")

    def outages(self, cluster: Cluster, fault: str, count: int) -> None:
        history, database = cluster.history, cluster.database
        with Writer(history, "listener", database, lambda: cluster.listener, WRITE_PAUSE_S, WRITE_TIMEOUT_S):
            for _ in range(count):
                host = cluster.verify().primary.host
                # Faults strike at any phase of the heartbeats and probes.
                time.sleep(random.uniform(0.2, 1.2))
                start = time.monotonic()
                history.wait_for_write(start)
                if fault == "switchover":
                    cluster.sandbox.output("service", "switchover", cluster.service)
                    history.wait_for_write(time.monotonic())
                    ends = [start] + [write.end for write in history.acknowledged if write.end > start]
                    seconds = max(b - a for a, b in zip(ends, ends[1:]))
                else:
                    host.cut() if fault == "cut" else cluster.kill_database(host)
                    start = time.monotonic()
                    seconds = history.wait_for_write(start).end - start
                self.add(f"{database.recipe} {fault}", seconds)
                cluster.heal()
        cluster.verify()
        # `verify` fails the run on any loss.
        self.samples["lost"] = [0]

    def failover_beside(self, cluster: Cluster, is_busy: bool) -> None:
        history, database = cluster.history, cluster.database
        group = cluster.verify()
        with (
            Writer(history, "listener", database, lambda: cluster.listener, WRITE_PAUSE_S, WRITE_TIMEOUT_S),
            other_users(database, group) if is_busy else contextlib.nullcontext(),
        ):
            history.wait_for_write(time.monotonic() + random.uniform(0.2, 1.2))
            group.primary.host.cut()
            start = time.monotonic()
            seconds = history.wait_for_write(start).end - start
        self.add(f"{database.recipe} {'busy' if is_busy else 'idle'}", seconds)
        cluster.heal()

    def archive_losses(self, cluster: Cluster) -> None:
        history, sandbox = cluster.history, cluster.sandbox
        spare = cluster.network.add_host("spare")
        cluster.add_agent(spare)
        copy = sandbox.write("copy.toml", COPY.format(zone=spare.name))
        backups = partial(sandbox.json, "service", "backup", "list", cluster.service)
        until("there is a base backup", lambda: any(backup["complete"] for backup in backups()["backups"]))
        for _ in range(self.rounds):
            with Writer(
                history, "listener", Postgres, lambda: cluster.listener, WRITE_PAUSE_S, WRITE_TIMEOUT_S
            ):
                # Anywhere in the second period of the recipe's `archive_timeout`.
                time.sleep(random.uniform(30, 60))
                for host in cluster.hosts:
                    host.kill()
                end = time.monotonic()
            target = ["--time=latest", "--name=copy", "--file", copy, "--wait"]
            sandbox.output("service", "backup", "restore", cluster.service, *target)
            (member,) = sandbox.json("service", "topology", "copy")["groups"][0]["members"]
            with Postgres(parse_address(member["instance"]["addresses"]["sql"])) as restored:
                found = restored.values()
            lost = [write.end for write in history.acknowledged if write.value not in found]
            self.add("archive loss", end - min(lost, default=end))
            sandbox.output("service", "delete", "copy", "--yes", "--wait")
            cluster.heal()
            cluster.verify()
        spare.kill()

    def throughput(self, cluster: Cluster, bare: Address) -> None:
        """Measures all four paths in each round, so that they share the machine's noise."""
        for _ in range(self.rounds):
            group = cluster.verify()
            self.benchmark("managed", group.primary.address)
            self.benchmark("listener", cluster.listener)
            self.haproxy(cluster, group)
            # The controllers stop first and resume last, so that they do not take the agents for lost.
            for host in cluster.controllers + cluster.hosts:
                host.suspend()
            send_signal([cluster.balancer.pid], signal.SIGSTOP)
            self.benchmark("bare", bare)
            send_signal([cluster.balancer.pid], signal.SIGCONT)
            for host in cluster.hosts + cluster.controllers:
                host.resume()

    def haproxy(self, cluster: Cluster, group: Group) -> None:
        config = cluster.directory / "haproxy.cfg"
        config.write_text(HAPROXY_CONFIG.format(*PROXY, *group.primary.address))
        proxy = spawn(cluster.directory / "haproxy.log", "haproxy", "-db", "-n", 1000, "-f", config)
        until("HAProxy serves", partial(peers.call, PROXY, "PING"))
        self.benchmark("haproxy", PROXY)
        proxy.kill()
        proxy.wait()

    def benchmark(self, name: str, address: Address) -> None:
        target = ["-h", address[0], "-p", address[1], "-a", PASSWORD]
        report = output("redis-benchmark", *target, "-t", "set,get", "-n", REQUESTS, "--csv")
        for row in csv.DictReader(report.splitlines()):
            self.add(f"{name} {row['test']}", float(row["rps"]))


@contextlib.contextmanager
def started(cluster: Cluster) -> Iterator[Cluster]:
    cluster.start()
    yield cluster
    cluster.balancer.kill()
    for host in cluster.controllers + cluster.hosts:
        host.kill()


def run(network: Network, binary: Path, etcd: str, rounds: int, parts: list[str]) -> None:
    """Prints an object of sample series, by name."""
    bench = Bench(rounds)
    others = [network.add_host(f"peer-{number}") for number in (1, 2, 3)]
    if {"redis", "throughput", "sentinel"} & set(parts):
        with started(Cluster(network, binary, SynchronousRedis)) as cluster:
            settings = peers.redis_settings(cluster.verify().primary.address)
            if "redis" in parts:
                bench.outages(cluster, "kill", rounds * REPEATS)
                bench.outages(cluster, "switchover", rounds * REPEATS)
                bench.outages(cluster, "cut", rounds)
            if "throughput" in parts:
                bench.throughput(cluster, peers.start_redis(others, 6000, settings))
        if "sentinel" in parts:
            peers.reboot(others)
            bench.add("sentinel kill", *peers.sentinel_failovers(others, settings, rounds * REPEATS))
    peers.reboot(others)
    if "postgres" in parts:
        with started(Cluster(network, binary, Postgres)) as cluster:
            bench.outages(cluster, "switchover", rounds)
            bench.outages(cluster, "cut", rounds)
    if "archive" in parts:
        with started(Cluster(network, binary, Postgres, "archive", "archive = {}")) as cluster:
            bench.archive_losses(cluster)
    if "patroni" in parts:
        bench.add("patroni cut", *peers.patroni_failovers(network, others, etcd, rounds))
    measure_operations(bench, partial(Cluster, network, binary), parts)
    if ENCRYPTION_PART in parts:
        for name, rate in encryption.samples(binary, rounds):
            bench.add(name, rate)
    if "pgbackrest" in parts:
        for name, figure in backups.samples(binary, rounds):
            bench.add(name, figure)
    print(json.dumps(bench.samples))


def measure_operations(bench: Bench, create: Callable[..., Cluster], parts: list[str]) -> None:
    databases: list[type[Database]] = [Postgres, MariaDb, SynchronousRedis] if "busy" in parts else []
    for database in databases:
        with started(create(database, f"{database.recipe}-busy")) as cluster:
            for is_busy in [False, True] * bench.rounds:
                bench.failover_beside(cluster, is_busy)
            cluster.verify()
    if "changes" in parts:
        with started(create(Postgres, "changes", "pooler = true")) as cluster:
            operations.await_stable(cluster)
            for number in range(bench.rounds):
                bench.add("dropped by switchover", operations.dropped_by_switchover(cluster))
                bench.add("dropped by change", operations.dropped_by_online_change(cluster, number))
    for number in range(bench.rounds if "upgrade" in parts else 0):
        cluster = create(Postgres, f"upgrade-{number}", "data_version = 15")
        programs = operations.versioned_programs(cluster.directory)
        cluster.text = cluster.text.replace("\nrecipe = ", f"\n{programs}\nrecipe = ")
        cluster.file.write_text(cluster.text)
        with started(cluster):
            bench.add("upgrade pause", operations.upgrade_pause(cluster))
        shutil.rmtree(cluster.sandbox.dir)
    if "planning" in parts:
        with started(create(Postgres, "planning", "archive = {}")) as cluster:
            for segments, seconds in operations.restore_planning(cluster, bench.rounds):
                bench.add(f"plan among {segments}", seconds)
