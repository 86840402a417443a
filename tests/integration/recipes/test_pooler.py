"""PgBouncer in front of PostgreSQL."""

from __future__ import annotations

import contextlib
import signal

from tests.compat.harness import send, until
from tests.integration.databases import PASSWORD, DatabaseError
from tests.integration.load import Load
from tests.integration.recipes.administration import PostgresCase
from tests.integration.recipes.deployment import Service, await_writes


class PoolerTest(PostgresCase):
    def start_pooled(self, *lines: str) -> Service:
        self.require("pgbouncer", "databases")
        self.deploy(3)
        self.deployment.set_secret("app", "secret")
        service = self.serve(self.recipe("pooler = true", 'users.app = "app"', *lines))
        self.load.stop()
        self.query("grant all on writes to public; create role other login password 'own'")
        self.poolers = [member.addresses["sql"] for member in service.members(component="pgbouncer")]
        return service

    def test_switchovers_and_a_rolling_restart_drop_no_connection(self) -> None:
        service = self.start_pooled()
        loads = []
        for address, login in zip(self.poolers, ["app:secret", "other:own"], strict=True):
            loads.append(Load(lambda address=address, login=login: self.connect(address, login=login), 0.005))
            self.addCleanup(loads[-1].stop)
        for _ in range(3):
            await_writes(loads[0])
            old = service.primary()
            service.command("switchover", "--component", "postgres")
            service.await_failover(old)
            service.settle()
        self.update("pooler = true", 'users.app = "app"', 'settings.shared_buffers = "20MB"')
        for self.load in loads:
            self.assert_nothing_lost()
            self.assertIsNone(self.load.last_error)

    def test_clients_follow_a_failover(self) -> None:
        service = self.start_pooled()
        self.start_load(lambda: self.connect(self.poolers[0], login="app:secret"))
        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        self.assert_nothing_lost()

    def test_connections_to_a_silent_primary_do_not_fill_the_pool(self) -> None:
        service = self.start_pooled("pooler_settings.default_pool_size = 2")
        old = service.primary()
        pooler = next(it for it in service.members(component="pgbouncer") if it.host != old.host)
        address = pooler.addresses["sql"]
        with contextlib.ExitStack() as sessions:
            for _ in range(2):
                sessions.enter_context(contextlib.closing(self.connect(address))).query("begin; select")
            send(service.home(old), signal.SIGSTOP)
            service.await_failover(old)
            servers = "show servers"
            old_port = f"|{old.addresses['sql'].split(':')[1]}|"
            with contextlib.closing(self.connect(address, database="pgbouncer")) as console:
                until("they are dropped", lambda: all(old_port not in row for row in console.query(servers)))
            self.start_load(lambda: self.connect(address))

    def logs_in(self, address: str, login: str) -> bool:
        with contextlib.closing(self.connect(address, login=login)) as session:
            try:
                return session.query("select 1") == ["1"]
            except DatabaseError:
                return False

    def test_nologin_holds_although_a_connection_is_pooled(self) -> None:
        self.start_pooled()
        pooler = self.poolers[0]
        self.assertTrue(self.logs_in(pooler, "app:secret"))
        self.query("alter role app nologin")
        until("it is refused", lambda: not self.logs_in(pooler, "app:secret"))
        self.query("alter role app login")
        until("it is accepted again", lambda: self.logs_in(pooler, "app:secret"))

    def test_undeclared_role_logs_in_while_the_pooler_has_the_old_password(self) -> None:
        service = self.start_pooled()
        pooler = next(
            it for it in service.members(component="pgbouncer") if it.host != service.primary().host
        )
        agent = self.sandbox.hosts[pooler.host].child
        self.deployment.set_secret("postgres-password", "second")
        until("the primary has it", lambda: self.logs_in(service.address(), "postgres:second"))
        # This keeps the new password from the pooler.
        agent.send_signal(signal.SIGSTOP)
        try:
            self.assertIn(PASSWORD, (service.home(pooler) / "data/users").read_text())
            self.assertTrue(self.logs_in(pooler.addresses["sql"], "other:own"))
        finally:
            agent.send_signal(signal.SIGCONT)
        until("the pooler has it", lambda: self.logs_in(pooler.addresses["sql"], "postgres:second"))
        self.assertTrue(self.logs_in(pooler.addresses["sql"], "other:own"))

    def test_pause_expires_without_the_agent(self) -> None:
        service = self.start_pooled()
        # Maintenance waits for the last primary, which has no data.
        old = service.primary()
        pooler = next(member for member in service.members(component="pgbouncer") if member.host != old.host)
        service.command("maintenance", "on")
        (service.home(old) / "data/pgdata").rename(service.home(old) / "data/away")
        service.kill(old)
        marker = service.home(pooler) / "data/paused"
        until("it has paused", lambda: marker.read_text())
        agent = self.sandbox.hosts[pooler.host].child
        agent.send_signal(signal.SIGSTOP)
        try:
            until("the pause has expired", lambda: marker.read_text() == "")
            with contextlib.closing(self.connect(pooler.addresses["sql"], database="pgbouncer")) as session:
                self.assertRaisesRegex(OSError, "not paused", session.query, "resume")
        finally:
            agent.send_signal(signal.SIGCONT)

    def test_unknown_setting_is_rejected(self) -> None:
        service = self.start_pooled()
        result = service.update(
            self.recipe("pooler = true", 'users.app = "app"', "pooler_settings.pool_mod = 1")
        )
        self.assertIn("pool_mod", result.stderr)
        self.assertNotEqual(result.returncode, 0)
