"""The recipe `postgres`: a primary and two synchronous standbys, elected by Holdfast."""

from __future__ import annotations

import contextlib
import os
import signal

from tests.compat.harness import send
from tests.integration.recipes.administration import PostgresCase
from tests.integration.recipes.clients import Postgres
from tests.integration.recipes.elected import ElectedScenarios


class PostgresTest(ElectedScenarios, PostgresCase):
    def connect_to(self, address: str) -> Postgres:
        return self.connect(address)

    def accept_password(self, password: str) -> str:
        self.query(f"alter role postgres password '{password}'")
        return "postgres-password"

    def test_diverged_primary_is_rewound(self) -> None:
        self.start()
        service = self.service
        old, standbys = service.primary(), service.replicas()
        self.query("checkpoint")
        for standby in standbys:
            send(service.home(standby), signal.SIGSTOP)
        # More than the connections to the standbys can buffer.
        rows = "select repeat('x', 1000) from generate_series(1, 30000)"
        self.query(f"set synchronous_commit = local; create table unreplicated as {rows}")
        service.kill(old)
        for standby in standbys:
            send(service.home(standby), signal.SIGCONT)
        service.await_failover(old)
        service.settle()
        log = service.command("logs", "--instance", old.id, "--lines", 10000)
        self.assertIn("pg_rewind: Done!", log)
        self.assertNotIn("copying the primary", log)
        service.command("switchover", "--to", old.id)
        self.assert_nothing_lost()
        self.assertEqual(self.query("select to_regclass('unreplicated') is null"), ["t"])

    def test_stop_signal_ends_open_sessions(self) -> None:
        self.start()
        old = self.service.primary()
        server = int((self.service.home(old) / "data/server.pid").read_text())
        with open(f"/proc/{server}/stat") as stat:
            supervisor = int(stat.read().split()[3])
        with contextlib.closing(self.connect_to(old.addresses["sql"])) as session:
            session.write(-1)
            os.kill(supervisor, signal.SIGTERM)
            self.service.await_failover(old)
            self.assertRaises(OSError, session.write, -2)
        self.assert_nothing_lost()
