"""An upgrade from PostgreSQL 15 to 18, also interrupted at each step."""

from __future__ import annotations

import contextlib
import signal
import time

from tests.compat.harness import skip, until
from tests.integration.recipes.administration import PostgresCase, utc
from tests.integration.recipes.deployment import Member, Service, built_in, edit, lost_writes

HOOKS = ["upgrade_check", "dump", "upgrade", "promote", "follow"]


class UpgradeTest(PostgresCase):
    def setUp(self) -> None:
        super().setUp()
        if self.programs.parent.name != "15":
            skip("program", self.id(), "needs Debian's PostgreSQL 15")
        newer = self.newer_programs("postgresql")
        self.deploy(3)
        directory = self.deployment.dir
        (directory / "pg-15").symlink_to(self.programs)
        (directory / "pg-18").symlink_to(newer)
        self.gates = directory / "gates"
        self.gates.mkdir()
        self.gates.chmod(0o777)

    def recipe(self, *lines: str) -> str:
        """Each hook waits before and after its work while a gate for that exists."""
        hooks = []
        for hook in HOOKS:
            wait = f"while [ -e {self.gates}/WHEN-{hook} ]; do touch {self.gates}/held; sleep 0.1; done"
            steps = [
                wait.replace("WHEN", "before"),
                f"sh $HOLDFAST_FILES/run.sh {hook}",
                wait.replace("WHEN", "after"),
            ]
            hooks.append(f"hooks.{hook} = {{ command = '{' && '.join(steps)}', timeout = '10m' }}")
        return built_in(
            "postgres", f'bin = "{self.deployment.dir}/pg-{{version}}"', "archive = {}", *hooks, *lines
        )

    def start_old(self) -> Service:
        service = self.serve(self.recipe("data_version = 15"))
        self.query("create extension hstore; create table tagged as select 'a=>1'::hstore as tags")
        service.await_backup()
        return service

    def begin(self, gate: str) -> Member:
        """Starts the upgrade, and returns the primary once a hook waits at the gate."""
        primary = self.service.primary()
        (self.gates / gate).touch()
        self.service.use(self.recipe("data_version = 18"))
        self.service.apply()
        until(f"the upgrade is at {gate}", (self.gates / "held").exists)
        return primary

    def release(self) -> None:
        for gate in self.gates.glob("*-*"):
            gate.unlink()
        (self.gates / "held").unlink()

    def assert_serves(self, major: int) -> None:
        def has_ended() -> bool:
            record = self.service.record()
            return record["status"]["good"] == record["version"] and self.service.is_settled()

        until("the change has ended", has_ended)
        self.assertEqual(
            self.on_all("select current_setting('server_version_num')::int / 10000"), [str(major)] * 3
        )
        self.assertEqual(self.on_all("select tags -> 'a' from tagged"), ["1"] * 3)
        self.assert_nothing_lost()

    def restore(self, name: str, backup: str, *options: str, to: str = "latest"):
        arguments = [backup, "--name", name, "--no-listeners", "--time", to, *options]
        self.sandbox.output("service", "backup", "restore", *arguments)
        return Service(self.deployment, name, "")

    def test_upgrade_keeps_rows_and_backups(self) -> None:
        service = self.start_old()
        old_backup = service.backup()
        self.update("data_version = 18")
        self.assert_serves(18)
        self.assertEqual(len(list(self.data(service.primary()).glob("aside/*/PG_VERSION"))), 1)
        self.assertIn("cannot go back", service.update(self.recipe("data_version = 15")).stderr)

        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        self.assert_serves(18)
        self.query("create table later ()")
        segment = self.query("select pg_walfile_name(pg_switch_wal())")[0]
        until("it is archived", lambda: list((self.deployment.dir / "repository").rglob(f"v18.{segment}*")))
        copy = self.restore("copy", "first", "--wait")
        self.assertEqual(self.query("select count(*) from later", copy.primary()), ["0"])
        stale = self.restore("stale", old_backup)
        until("the old backup is refused", lambda: "upgraded after this backup" in stale.command("topology"))

    def test_restore_to_a_time_in_the_outage(self) -> None:
        service = self.start_old()
        self.begin("after-upgrade")
        self.load.stop()
        converted = int(time.time()) + 1
        until("that second has passed", lambda: time.time() > converted + 1)
        (self.gates / "before-follow").touch()
        (self.gates / "after-upgrade").unlink()
        until("the new data is archived", lambda: list((self.deployment.dir / "repository").rglob("v18.*")))
        promoted = int(time.time())
        self.release()
        service.settle()
        segment = self.query("create table later (); select pg_walfile_name(pg_switch_wal())")[0]
        until("it is archived", lambda: list((self.deployment.dir / "repository").rglob(f"v18.{segment}*")))

        copy = self.restore("copy", "first", "--wait", to=utc(converted))
        copy.settle()
        address = copy.primary().addresses["sql"]
        self.assertEqual(lost_writes(lambda: self.connect(address), self.load.acknowledged), [])
        late = self.restore("late", "first", to=utc(promoted))
        until("a later time is refused", lambda: "upgraded after this backup" in late.command("topology"))

    def test_tablespace_outlasts_the_old_data(self) -> None:
        # The members of this test share a file system, so the tablespace must exist before the standbys do.
        alone = edit(self.recipe("data_version = 15", "roles.acks = 0"), "instances = 3", "instances = 1")
        self.serve(alone)
        location = self.owned_directory("fast")
        self.query(f"create tablespace fast location '{location}'")
        self.query("alter table writes set tablespace fast")
        self.query("create extension hstore; create table tagged as select 'a=>1'::hstore as tags")
        self.update("data_version = 15")
        self.update("data_version = 18", 'keep_discarded_days = "0"')
        until("the old data is gone", lambda: not list(location.rglob("PG_15_*")))
        self.assert_serves(18)

    def test_what_cannot_be_upgraded_is_refused_without_a_pause(self) -> None:
        service = self.start_old()
        term = service.group()["term"]
        self.assertIn(
            "PostgreSQL 17 is not installed", service.update(self.recipe("data_version = 17")).stderr
        )
        service.settle()
        self.query("create subscription feed connection '' publication everything with (connect = false)")
        self.assertIn("subscriptions feed", service.update(self.recipe("data_version = 18")).stderr)
        self.query("alter subscription feed set (slot_name = none)")
        self.query("drop subscription feed")
        service.settle()
        self.query("create table old_type (acl aclitem)")
        self.assertIn("aclitem", service.update(self.recipe("data_version = 18")).stderr)
        self.assert_serves(15)
        self.assertEqual(service.group()["term"], term)

    def test_abort_returns_to_the_old_version_at_each_step(self) -> None:
        self.start_old()
        for gate in ["after-upgrade_check", "before-dump", "before-upgrade", "after-upgrade"]:
            self.begin(gate)
            self.sandbox.output("change", "abort", "first")
            until(
                "the upgrade has ended", lambda: "upgrade to" not in self.service.group()["status"]["reason"]
            )
            self.release()
            self.assert_serves(15)
        self.assertEqual(list(self.deployment.dir.glob("host-*/instances/*/data/pgdata.upgraded")), [])

    def test_crash_before_the_point_of_no_return_keeps_the_old_version(self) -> None:
        service = self.start_old()
        primary = self.begin("before-upgrade")
        self.release()
        until("pg_upgrade runs", (self.data(primary) / "upgrade/log").exists)
        service.kill_host(primary)
        service.await_failover(primary)
        self.deployment.start_stopped()
        self.assert_serves(15)
        primary = self.begin("after-upgrade")
        service.kill(primary)
        self.release()
        self.assert_serves(15)

    def test_upgrade_survives_its_controllers_and_agent_and_a_crash_after_the_point_of_no_return(
        self,
    ) -> None:
        service = self.start_old()
        primary = self.begin("after-upgrade")
        self.deployment.kill_controllers()
        self.sandbox.hosts[primary.host].stop(signal.SIGKILL)
        self.deployment.start_stopped()
        for gate in ["before-promote", "after-promote", "before-follow"]:
            (self.gates / gate).touch()
        for passed in ["after-upgrade", "before-promote", "after-promote"]:
            (self.gates / passed).unlink()
            until("the upgrade is committed", lambda: "cannot be aborted" in service.command("describe"))
            with contextlib.suppress(FileNotFoundError):
                (self.gates / "held").unlink()
            until("the next hook waits", (self.gates / "held").exists)
            self.assertIn("cannot go back", self.sandbox.run("change", "abort", "first").stderr)
            service.kill(primary)
        self.release()
        self.assert_serves(18)
        self.assertEqual(service.primary().id, primary.id)
