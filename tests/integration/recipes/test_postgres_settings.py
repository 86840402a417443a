"""Changes to a running PostgreSQL: settings, accounts, TLS, maintenance and priorities."""

from __future__ import annotations

import contextlib

from tests.compat.harness import http_get, until
from tests.integration.databases import DatabaseError
from tests.integration.recipes.administration import PostgresCase
from tests.integration.recipes.deployment import await_writes


class SettingsTest(PostgresCase):
    def test_invalid_settings_reach_no_member(self) -> None:
        service = self.start()
        before = [(member.id, member.incarnation) for member in service.members()]
        for line, expected in [
            ('settings.shared_bufers = "1GB"', "shared_bufers"),
            ('settings.shared_preload_libraries = "absent"', "absent"),
            ('hba = ["host all all nowhere/99 md6"]', "pg_hba.conf"),
        ]:
            result = service.update(self.recipe(line))
            self.assertNotEqual(result.returncode, 0, line)
            self.assertIn(expected, result.stderr)
            service.settle()
        self.assertEqual([(member.id, member.incarnation) for member in service.members()], before)
        self.assertRaises(DatabaseError, self.query, "alter system set synchronous_standby_names = ''")
        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        self.assert_nothing_lost()

    def test_settings_that_the_data_would_not_survive_are_rejected(self) -> None:
        needed = {"max_prepared_transactions": 5, "max_replication_slots": 10, "wal_level": '"logical"'}
        service = self.start(*(f"settings.{name} = {value}" for name, value in needed.items()))
        self.query("select pg_create_logical_replication_slot('changes', 'pgoutput')")
        self.query("begin; insert into writes values (-1); prepare transaction 'x'")
        result = service.update(self.recipe("settings.max_replication_slots = 4"))
        for name in needed:
            self.assertIn(name, result.stderr)
        service.settle()
        self.assertEqual(service.group()["term"], 1)

    def test_limits_are_raised_and_lowered_and_other_settings_reload(self) -> None:
        service = self.start()
        for limit in [200, 50]:
            self.update(f"settings.max_connections = {limit}")
            until("all have the limit", lambda n=limit: self.on_all("show max_connections") == [str(n)] * 3)
            service.settle()
            self.assert_nothing_lost()
        before = [(member.role, member.incarnation) for member in service.members()]
        self.update("settings.max_connections = 50", 'settings.work_mem = "9MB"')
        self.assertEqual(self.on_all("show work_mem"), ["9MB"] * 3)
        self.assertEqual([(member.role, member.incarnation) for member in service.members()], before)

    def test_standbys_keep_replaying_after_a_promotion_with_a_higher_limit(self) -> None:
        service = self.start()
        # No member is restarted for the setting until the maintenance ends.
        service.command("maintenance", "on")
        service.use(self.recipe("settings.max_connections = 200"))
        service.apply()
        pending = until(
            "a restart is pending", lambda: [m for m in service.group()["members"] if m["restart_pending"]]
        )
        self.assertIn("restart pending", service.command("topology"))
        raised = next(member for member in service.members() if member.id == pending[0]["instance"]["id"])
        service.kill(raised)
        until("it has the limit", lambda: self.query("show max_connections", raised) == ["200"])
        until("it is the primary", lambda: service.command("switchover", "--to", raised.id))
        await_writes(self.load)
        until(
            "no stale replica is ready",
            lambda: all(m.state != "ready" for m in service.members() if m.id != raised.id),
        )
        service.command("maintenance", "off")
        service.settle()
        self.assertEqual(self.on_all("show max_connections"), ["200"] * 3)
        self.assert_nothing_lost()

    def test_applications_have_their_own_roles_and_tls(self) -> None:
        service = self.start()
        self.deployment.set_certificate("db")
        self.deployment.set_secret("app", "it's-secret")
        self.update(
            'users.app = "app"', 'databases.shop = "app"', 'tls_certificate = "db.crt"', 'tls_key = "db.key"'
        )

        def identity(password: str) -> list[str]:
            with contextlib.closing(self.connect(login=f"app:{password}", database="shop")) as session:
                session.query("create table if not exists orders (id int)")
                return session.query(
                    "select current_setting('is_superuser'), ssl "
                    "from pg_stat_ssl where pid = pg_backend_pid()"
                )

        self.assertEqual(until("the role exists", lambda: identity("it%27s-secret")), ["off|t"])
        self.deployment.set_secret("app", "second")
        until("the password has changed", lambda: identity("second"))

        def verifying() -> bool:
            settings = self.on_all("select current_setting('primary_conninfo') where pg_is_in_recovery()")
            return sum("channel_binding=require" in setting for setting in settings) == 2

        until("the standbys verify their primary", verifying)
        service.settle()
        service.command("switchover")
        until("they verify the next one", verifying)
        service.settle()
        self.assert_nothing_lost()

    def test_maintenance_suspends_failover_and_priorities_choose_the_successor(self) -> None:
        service = self.start('roles.priorities = [{ ordinals = [1], priority = "never" }]')
        old, barred, other = service.members()
        self.assertIn("never", self.sandbox.run("service", "switchover", "first", "--to", barred.id).stderr)
        service.command("maintenance", "on")
        service.kill_host(old)

        def gauges() -> str:
            return "".join(http_get(node.http, "/metrics")[1] for node in self.sandbox.controllers)

        until(
            "the metric names the service",
            lambda: 'holdfast_service_primary_present{name="default/first"} 0' in gauges(),
        )
        self.assertEqual(service.group()["changes"][-1]["to"], old.id)
        self.assertNotIn("ready", [member.state for member in service.members()])
        service.command("maintenance", "off")
        self.assertEqual(service.await_failover(old).id, other.id)
        self.assert_nothing_lost()
        self.assertIn('holdfast_service_primary_present{name="default/first"} 1', gauges())
        self.deployment.start_stopped()
