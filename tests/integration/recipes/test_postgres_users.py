"""What a PostgreSQL's users do: reports on standbys, session defaults, extensions and shared passwords."""

from __future__ import annotations

import contextlib
import os
import re
import signal

from tests.compat.harness import send, until
from tests.integration.databases import PASSWORD, DatabaseError
from tests.integration.recipes.administration import PostgresCase
from tests.integration.recipes.deployment import Member, Service


class UsersTest(PostgresCase):
    def block_replay(self, standby: Member, sessions: contextlib.ExitStack) -> None:
        """Leaves a transaction open on the standby, whose rows the primary then vacuums."""
        self.query("create table report as select generate_series(1, 1000) as n")
        until(
            "the standby has the table",
            lambda: self.query("select count(*) from report", standby) == ["1000"],
        )
        session = sessions.enter_context(contextlib.closing(self.connect(standby.addresses["sql"])))
        session.query("begin isolation level repeatable read; select count(*) from report")
        self.query("delete from report")
        self.query("vacuum report")
        waits = "select wait_event from pg_stat_activity where backend_type = 'startup'"
        until("its replay waits", lambda: self.query(waits, standby) == ["RecoveryConflictSnapshot"])

    def test_report_on_a_standby_does_not_block_a_failover(self) -> None:
        service = self.start('settings.max_standby_streaming_delay = "-1"')
        old = service.primary()
        with contextlib.ExitStack() as sessions:
            self.block_replay(service.replicas()[0], sessions)
            service.kill_host(old)
            service.await_failover(old)
            self.assert_nothing_lost()
        self.deployment.start_stopped()

    def test_report_on_the_candidate_does_not_block_a_switchover(self) -> None:
        service = self.start('settings.max_standby_streaming_delay = "-1"')
        candidate = service.replicas()[0]
        with contextlib.ExitStack() as sessions:
            self.block_replay(candidate, sessions)
            service.command("switchover", "--to", candidate.id)
            until("it is the primary", lambda: service.primary().id == candidate.id)
            self.assert_nothing_lost()

    def test_loss_of_the_primary_while_a_standby_restarts_needs_no_operator(self) -> None:
        service = self.start()
        old = service.primary()
        service.command("restart")
        until("a standby is stopping", lambda: any(member.state != "ready" for member in service.members()))
        service.kill_host(old)
        service.await_failover(old)
        self.assert_nothing_lost()
        self.deployment.start_stopped()

    def test_defaults_of_the_superuser_do_not_reach_the_hooks(self) -> None:
        service = self.start()
        self.assertEqual(self.query("show default_text_search_config"), ["pg_catalog.english"])
        self.query("create role nobody; grant all on writes to nobody")
        for default in ["default_transaction_isolation = serializable", "lock_timeout = 1", "role = nobody"]:
            self.query(f"set role none; alter role postgres set {default}")
        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        service.settle()
        self.assert_nothing_lost()

    def test_declared_user_keeps_nologin(self) -> None:
        self.deploy(3)
        self.deployment.set_secret("app", "secret")
        service = self.serve(self.recipe('users.app = "app"'))
        can_log_in = "select rolcanlogin from pg_roles where rolname = 'app'"
        self.assertEqual(self.query(can_log_in), ["t"])
        self.query("alter role app nologin")
        old = service.primary()
        service.command("switchover")
        new = service.await_failover(old)
        until("the new primary has set the passwords", (self.data(new) / "accounts").exists)
        self.assertEqual(self.query(can_log_in, new), ["f"])

    def test_statistics_show_no_password(self) -> None:
        self.deploy(3)
        self.deployment.set_secret("app", "app-secret")
        service = self.serve(
            self.recipe('settings.shared_preload_libraries = "pg_stat_statements"', 'users.app = "app"')
        )
        self.query("create extension pg_stat_statements")
        exposed = f"select count(*) from pg_stat_statements where query ~ '{PASSWORD}|app-secret'"
        self.assertEqual(self.query(exposed), ["0"])
        # As version 1 of the recipe did.
        old = service.primary()
        self.query(f"alter role postgres password '{PASSWORD}'")
        self.assertEqual(self.query(exposed), ["1"])
        service.command("switchover")
        service.await_failover(old)
        service.settle()
        self.assertEqual(self.query(exposed, old), ["0"])

    def test_metric_shows_that_commits_wait_for_a_standby(self) -> None:
        service = self.start()

        def missing() -> list[str]:
            page = self.deployment.metrics()
            return re.findall(
                r'^holdfast_service_missing_acks{name="default/first"} (.*)', page, re.MULTILINE
            )

        until("no replica is missing", lambda: missing() == ["0"])
        for standby in service.replicas():
            service.kill_host(standby)
        until("a replica is missing", lambda: missing() == ["1"])
        self.deployment.start_stopped()
        until("the replicas are back", lambda: missing() == ["0"])

    def test_commit_that_waits_for_a_standby_ends_before_its_client_cancels_it(self) -> None:
        service = self.start()
        standbys = service.replicas()
        for standby in standbys:
            send(service.home(standby), signal.SIGSTOP)
        self.assertRaises(DatabaseError, self.query, "insert into writes values (-1)")
        for standby in standbys:
            send(service.home(standby), signal.SIGCONT)
        self.assert_nothing_lost()

    def test_standby_that_receives_too_slowly_leaves_the_listener(self) -> None:
        service = self.start(
            'roles.max_lag = "2s"', "settings = { wal_sender_timeout = 0, wal_receiver_timeout = 0 }"
        )
        slow = service.replicas()[0]
        sender = int(
            self.query(f"select pid from pg_stat_replication where application_name = 'i{slow.id}'")[0]
        )
        os.kill(sender, signal.SIGSTOP)
        try:
            until("it is not ready", lambda: "too far behind" in service.command("describe"))
        finally:
            os.kill(sender, signal.SIGCONT)
        service.settle()

    def test_switchover_to_a_standby_that_is_behind_leaves_the_primary_in_place(self) -> None:
        service = self.start("settings = { wal_sender_timeout = 0, wal_receiver_timeout = 0 }")
        slow, term = service.replicas()[0], service.group()["term"]
        (sender,) = self.query(f"select pid from pg_stat_replication where application_name = 'i{slow.id}'")
        os.kill(int(sender), signal.SIGSTOP)
        try:
            self.query("create table filler as select generate_series(1, 100000)")
            until("it is behind", lambda: service.primary().position > slow.position + 3_000_000)
            refused = self.sandbox.run("service", "switchover", service.name, "--to", slow.id)
        finally:
            os.kill(int(sender), signal.SIGCONT)
        self.assertIn("too far behind", refused.stderr)
        self.assertEqual(service.group()["term"], term)
        service.command("switchover", "--to", slow.id)
        self.assert_nothing_lost()

    def test_client_gets_a_rotated_password_after_the_database(self) -> None:
        self.deploy(3)
        self.deployment.set_secret("app", "first")
        service = self.serve(self.recipe('users.app = "app"'))
        self.load.stop()
        until("the role exists", lambda: self.query("select 1 from pg_roles where rolname = 'app'") == ["1"])
        login = f"{self.programs}/psql -XAt postgresql://app@{service.address()}/postgres -c select"
        worker = Service(self.deployment, "worker", "")
        lines = [f'command = "{login} && exec sleep 600"', 'secrets.PGPASSWORD = "app"', 'update.bake = "2s"']
        worker.use("\n".join(['name = "worker"', *lines]))
        self.sandbox.output("service", "apply", worker.file(), "--wait")
        # The database's rollout waits for a standby whose agent is frozen.
        agent = self.sandbox.hosts[service.replicas()[0].host].child
        agent.send_signal(signal.SIGSTOP)
        try:
            self.deployment.set_secret("app", "second")
            until("the worker says why", lambda: "until its database" in worker.command("describe"))
        finally:
            agent.send_signal(signal.SIGCONT)

        def stable_version() -> int:
            return self.sandbox.json("service", "describe", "worker")["service"]["status"]["good"]

        until("the worker runs with the new password", lambda: stable_version() == 2, 180)
        with contextlib.closing(self.connect(login="app:second")) as session:
            self.assertEqual(session.query("select 1"), ["1"])
