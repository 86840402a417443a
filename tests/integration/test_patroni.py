"""Patroni keeps its primary through the store's elections and moves, and fails over when the primary dies.

It also carries on by itself after the store has been recovered or restored.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import signal
import subprocess
import time

from tests.compat.harness import free_address
from tests.integration.operations.operations import OperationsTest
from tests.integration.store import StoreTest, request_json

# The shortest TTL that Patroni accepts for its leader lease.
TTL_S = 20


class Member:
    """One Patroni process with its PostgreSQL server."""

    def __init__(self, test: StoreTest, name: str) -> None:
        self.test, self.name = test, name
        patroni, self.postgres = test.require("patroni"), test.require("postgres")
        self.rest, self.sql = free_address(), free_address()
        directory = test.sandbox.dir
        config = {
            "scope": "test",
            "name": name,
            "restapi": {"listen": self.rest, "connect_address": self.rest},
            # The password checks that a client which has one works while authentication is off.
            "etcd3": {"hosts": test.sandbox.endpoints, "username": "root", "password": "secret"},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": TTL_S, "loop_wait": 2, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": self.sql,
                "connect_address": self.sql,
                "bin_dir": str(self.postgres.parent),
                "data_dir": str(directory / name),
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "parameters": {"unix_socket_directories": str(directory)},
            },
        }
        # PostgreSQL refuses to run as root. In a user namespace, root has another id and keeps its files.
        unprivileged = ["unshare", "--map-user=65534", "--map-group=65534"] if os.geteuid() == 0 else []
        path = test.sandbox.write(f"{name}.yml", json.dumps(config))
        self.process = test.spawn(name, *unprivileged, patroni, path)

    def query(self, sql: str) -> str:
        url = f"postgresql://postgres@{self.sql}/postgres"
        command = [self.postgres.with_name("psql"), "-XAtc", sql, url]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def has_role(self, role: str) -> bool:
        """Raises an error unless Patroni's health check for the role succeeds."""
        return bool(request_json(f"http://{self.rest}/{role}"))

    def insert(self) -> int:
        return int(self.query("INSERT INTO numbers DEFAULT VALUES RETURNING n").split()[0])

    def keep_writing(self) -> int:
        """Writes for longer than the TTL, so that the lease must be renewed. Returns the last number."""
        end = time.monotonic() + TTL_S + 5
        while time.monotonic() < end:
            self.insert()
            time.sleep(0.5)
        return self.insert()

    def wait_until_it_uses_the_store(self, marker: str) -> None:
        """Has Patroni write its configuration to the store, and get it back through its watch."""
        url = f"http://{self.rest}/config"
        self.test.wait("Patroni writes", lambda: request_json(url, {"marker": marker}, method="PATCH"))
        self.test.wait("Patroni sees its write", lambda: request_json(url).get("marker") == marker)

    def kill(self) -> None:
        """Stops both processes without releasing the leader lease."""
        pid = int((self.test.sandbox.dir / self.name / "postmaster.pid").read_text().split()[0])
        self.process.stop(signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGQUIT)


def start_primary(test: StoreTest) -> Member:
    primary = Member(test, "first")
    test.wait("the first member is the primary", lambda: primary.has_role("primary"))
    primary.query("CREATE TABLE numbers (n serial)")
    return primary


class PatroniTest(StoreTest):
    def test_primary_keeps_writing_through_elections_and_moves(self) -> None:
        self.start_store()
        primary = start_primary(self)
        started = primary.query("SELECT pg_postmaster_start_time()")

        def write() -> None:
            primary.insert()
            time.sleep(0.2)

        for move in self.elections_and_moves(write):
            primary.wait_until_it_uses_the_store(move)
        primary.keep_writing()
        self.assertEqual(primary.query("SELECT pg_postmaster_start_time()"), started)

    def test_primary_survives_leader_kills_and_fails_over(self) -> None:
        self.start_store()
        primary = start_primary(self)
        replica = Member(self, "second")
        self.wait("the second member is a replica", lambda: replica.has_role("replica"))
        started = primary.query("SELECT pg_postmaster_start_time()")

        rows = 0
        for _ in range(2):
            killed = self.kill_leader()
            # Longer than the TTL, so that the primary must have renewed its lease through the new leader.
            end = time.monotonic() + TTL_S + 5
            while time.monotonic() < end:
                rows = primary.insert()
                self.assertEqual(replica.query("SELECT pg_is_in_recovery()"), "t")
                time.sleep(0.5)
            self.restart(killed)
        self.assertEqual(primary.query("SELECT pg_postmaster_start_time()"), started)
        self.assertTrue(primary.has_role("primary"))

        self.wait(
            "the replica has all rows", lambda: replica.query("SELECT count(*) FROM numbers") == str(rows)
        )
        primary.kill()
        self.kill_leader()
        self.wait("the replica is promoted", lambda: replica.has_role("primary"))
        self.wait("it accepts writes", lambda: replica.query("INSERT INTO numbers DEFAULT VALUES"))
        self.assertEqual(replica.query("SELECT count(*) FROM numbers"), str(rows + 1))


class PatroniRecoveryTest(OperationsTest):
    def setUp(self) -> None:
        super().setUp()
        self.start(3)
        self.primary = start_primary(self)
        self.hold_elections(self.primary.insert)
        self.primary.wait_until_it_uses_the_store("before")

    def assert_patroni_carries_on(self) -> None:
        self.primary.wait_until_it_uses_the_store("after")
        # Patroni demotes its primary if the outage is long enough, and may still be doing so.
        self.wait("the primary stays writable", self.primary.keep_writing)
        self.assertTrue(self.primary.has_role("primary"))

    def test_carries_on_after_its_partition_is_recovered(self) -> None:
        # The data stays on the first three nodes, while the meta partition gets five voters.
        self.output("partition", "freeze")
        for name in ["node-4", "node-5"]:
            self.sandbox.serve(name, *self.settings)

        def meta_has_five_voters() -> bool:
            [meta] = self.json("partition", "list", 0)["partitions"]
            return sorted(replica["role"] for replica in meta["replicas"]) == ["follower"] * 4 + ["leader"]

        self.wait("the meta partition has five voters", meta_has_five_voters)
        self.wait_healthy()
        home, term = self.home()["id"], self.reported_term()
        destroyed = self.sandbox.controllers[:2]
        del self.sandbox.controllers[:2]
        for node in destroyed:
            node.stop(signal.SIGKILL)
        for node in destroyed:
            remove = functools.partial(self.output, "node", "remove", node.name, "--destroyed", "--yes")
            self.wait(f"{node.name} is removed", remove)
        self.output("partition", "recover", home, "--yes")
        self.assertGreaterEqual(self.reported_term(), term)
        self.assert_patroni_carries_on()

    def test_carries_on_after_a_restore_at_the_same_addresses(self) -> None:
        cluster = self.snapshot()
        # Patroni has seen terms and revisions that the snapshot lacks.
        self.hold_elections(self.primary.insert)
        self.primary.wait_until_it_uses_the_store("lost")
        self.restore(cluster)
        self.assert_patroni_carries_on()
