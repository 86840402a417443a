"""The systems that the recipes are compared with: unmanaged Redis, Sentinel and Patroni."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import time
from functools import partial
from typing import Any

from tests.compat.harness import until
from tests.integration.databases import PASSWORD, Address, Postgres, Redis, SynchronousRedis
from tests.integration.failover.hosts import SUBNET, Host, Network, send_signal
from tests.integration.load import History, Writer

WRITE_PAUSE_S = 0.01
WRITE_TIMEOUT_S = 10
SENTINEL_PORT = 26379
# The shortest TTL that Patroni accepts. `loop_wait` and twice `retry_timeout` must fit into it.
PATRONI_TIMING = {"ttl": 20, "loop_wait": 2, "retry_timeout": 9}


def reboot(hosts: list[Host]) -> None:
    for host in hosts:
        host.kill()
        host.boot()


def call(address: Address, *words: object) -> Any:
    with Redis(address) as connection:
        return connection.call(*words)


def redis_settings(address: Address) -> list[str]:
    """The arguments that give another Redis the persistence settings of this one."""
    pairs = [call(address, "CONFIG", "GET", name) for name in ("appendonly", "appendfsync", "save")]
    return [word for name, value in pairs for word in (f"--{name}", value)]


def start_redis(hosts: list[Host], port: int, settings: list[str]) -> Address:
    """Starts a primary on the first host and replicas on the others, and waits until they replicate."""
    primary = (hosts[0].address, port)
    for host in hosts:
        directory = host.directory / f"redis-{port}"
        directory.mkdir()
        options = ["--port", port, "--dir", directory, "--requirepass", PASSWORD, "--masterauth", PASSWORD]
        options += ["--repl-diskless-sync-delay", 0, *settings]
        if host is not hosts[0]:
            options += ["--replicaof", *primary]
        host.spawn(directory.name, "redis-server", *options)
        until("Redis serves", partial(call, (host.address, port), "ROLE"), period=0.02)
    online = len(hosts) - 1
    until("Redis replicates", lambda: call(primary, "INFO").count("state=online") == online, period=0.05)
    return primary


def sentinel_failovers(hosts: list[Host], settings: list[str], count: int) -> list[float]:
    """Kills the primaries of `count` groups in turn. Sentinel delays a second failover of the same group."""
    ports = range(7000, 7000 + count)
    config = f"port {SENTINEL_PORT}\nrequirepass {PASSWORD}\n"
    for port in ports:
        start_redis(hosts, port, settings)
        config += f"sentinel monitor group-{port} {hosts[0].address} {port} 2\n"
        config += f"sentinel auth-pass group-{port} {PASSWORD}\n"
        config += f"sentinel down-after-milliseconds group-{port} 1000\n"
        # After a split vote, Sentinel waits twice this long. The default is three minutes.
        config += f"sentinel failover-timeout group-{port} 3000\n"
    for host in hosts:
        (host.directory / "sentinel.conf").write_text(config)
        host.spawn("sentinel", "redis-server", host.directory / "sentinel.conf", "--sentinel")
    sentinels = [(host.address, SENTINEL_PORT) for host in hosts]
    known = f"slaves={len(hosts) - 1},sentinels={len(hosts)}"
    until("the Sentinels know all", lambda: all(call(at, "INFO").count(known) == count for at in sentinels))

    def primary(port: int) -> Address:
        host, number = call(random.choice(sentinels), "SENTINEL", "GET-MASTER-ADDR-BY-NAME", f"group-{port}")
        return host, int(number)

    seconds = []
    history = History(hosts[0].directory / "sentinel-history.jsonl")
    for port in ports:
        with Writer(
            history, "sentinel", SynchronousRedis, partial(primary, port), WRITE_PAUSE_S, WRITE_TIMEOUT_S
        ):
            history.wait_for_write(time.monotonic() + random.uniform(0, 1))
            host = next(host for host in hosts if host.address == primary(port)[0])
            send_signal(host.pids("--full", f"^redis-server .*:{port}"), signal.SIGKILL)
            start = time.monotonic()
            seconds.append(history.wait_for_write(start).end - start)
    return seconds


def start_etcd(network: Network, program: str) -> list[str]:
    """Starts three members on hosts of their own, and returns their client addresses."""
    hosts = [network.add_host(f"etcd-{number}") for number in (1, 2, 3)]
    members = ",".join(f"{host.name}=http://{host.address}:2380" for host in hosts)
    for host in hosts:
        client, peer = f"http://{host.address}:2379", f"http://{host.address}:2380"
        # Absolute, because etcd 3.5 cannot resolve the working directory in a host's mount namespace.
        data = host.directory / "data"
        options = [f"--name={host.name}", f"--data-dir={data}", f"--initial-cluster={members}"]
        options += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        options += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        host.spawn("etcd", program, *options)
    return [f"{host.address}:2379" for host in hosts]


def start_patroni(host: Host, port: int, etcd: list[str]) -> None:
    name = f"patroni-{port}"
    rest, sql = f"{host.address}:{port + 1000}", f"{host.address}:{port}"
    config = {
        "scope": name,
        "name": host.name,
        "restapi": {"listen": rest, "connect_address": rest},
        "etcd3": {"hosts": etcd},
        "watchdog": {"mode": "off"},
        "bootstrap": {"dcs": PATRONI_TIMING, "initdb": ["no-sync"]},
        "postgresql": {
            "listen": sql,
            "connect_address": sql,
            "data_dir": str(host.directory / name),
            "pgpass": str(host.directory / f"{name}.pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "copy"}},
            "basebackup": {"checkpoint": "fast"},
            "pg_hba": [f"host {database} all {SUBNET}.0/24 trust" for database in ("all", "replication")],
            "parameters": {"unix_socket_directories": ""},
        },
    }
    (host.directory / f"{name}.yml").write_text(json.dumps(config))
    # PostgreSQL refuses to run as root. In a user namespace, root has another id and keeps its files.
    host.spawn(name, "unshare", "--map-user=65534", "--map-group=65534", "patroni", f"{name}.yml")


def patroni_failovers(network: Network, hosts: list[Host], etcd: str, count: int) -> list[float]:
    """Cuts off the host that has the primaries of `count` clusters."""
    store, ports = start_etcd(network, etcd), range(5000, 5000 + count)
    first, others = hosts[0], hosts[1:]

    def create(port: int) -> bool:
        with Postgres((first.address, port)) as connection:
            connection.create()
        return True

    def streams(port: int) -> bool:
        with Postgres((first.address, port)) as connection:
            return connection.query("SELECT state FROM pg_stat_replication") == ["streaming"] * len(others)

    for port in ports:
        start_patroni(first, port, store)
    for port in ports:
        until("Patroni has a primary", partial(create, port))
        for host in others:
            start_patroni(host, port, store)
    for port in ports:
        until("Patroni's replicas stream", partial(streams, port))
    history = History(first.directory / "patroni-history.jsonl")
    time.sleep(random.uniform(2, 4))
    first.cut()
    start = time.monotonic()
    with contextlib.ExitStack() as clients:
        for address in [(host.address, port) for host in others for port in ports]:
            fixed = partial(lambda address: address, address)
            clients.enter_context(Writer(history, str(address[1]), Postgres, fixed, 0.05, WRITE_TIMEOUT_S))
        return [history.wait_for_write(start, str(port)).end - start for port in ports]
