"""Continuous archiving, restores to a time, and the adoption of a running PostgreSQL."""

from __future__ import annotations

import re
import time
from concurrent.futures import ThreadPoolExecutor

from tests.compat.harness import free_address, http_get, until
from tests.integration.databases import PASSWORD
from tests.integration.recipes.administration import PostgresCase, utc
from tests.integration.recipes.deployment import Service, await_writes, edit, lost_writes

# Writes WAL until about 700 bytes before a multiple of `size`.
PAD_WAL = """do $$ declare rest int; begin loop
    rest := {size} - (pg_current_wal_insert_lsn() - '0/0') % {size};
    exit when rest between 640 and 760;
    perform pg_logical_emit_message(false, '', repeat('x', case when rest > 20000 then 8000 else 0 end));
end loop; end $$"""


class RecoveryTest(PostgresCase):
    def gauge(self, name: str) -> float:
        page = "".join(http_get(node.http, "/metrics")[1] for node in self.sandbox.controllers)
        found = re.search(rf'^holdfast_service_{name}{{name="default/first"}} (.*)', page, re.MULTILINE)
        assert found, f"there is no {name}"
        return float(found[1])

    def flush_archive(self) -> None:
        name = self.query("select pg_walfile_name(pg_switch_wal())")[0]
        until(f"{name} is archived", lambda: list(self.deployment.dir.glob(f"repository/**/{name}-*")))

    def test_dropped_table_is_restored_to_the_second_before_across_failovers(self) -> None:
        self.deploy(3, s3_server=self.require("s3s-fs", "test"))
        service = self.serve(self.recipe("archive = {}"))
        service.await_backup()
        await_writes(self.load)
        old = service.primary()
        service.kill_host(old)
        service.await_failover(old)
        await_writes(self.load)
        self.deployment.start_stopped()
        service.settle()
        service.command("switchover")
        await_writes(self.load)
        self.load.stop()
        second = int(time.time())
        until("the next second has begun", lambda: time.time() > second + 1)
        self.query("drop table writes")
        self.flush_archive()
        self.assertLess(self.gauge("last_archived_age_seconds") + self.gauge("last_backup_age_seconds"), 3600)

        for wrong, expected in [(second - 86400, "earliest time"), (second + 86400, "ends at")]:
            refused = self.sandbox.run(
                "service", "backup", "restore", "first", "--name=x", "--time", utc(wrong)
            )
            self.assertIn(expected, refused.stderr)
        copy = Service(self.deployment, "copy", self.recipe()).start("first", "--time", utc(second))
        self.assertEqual(lost_writes(lambda: self.connect(copy.address()), self.load.acknowledged), [])

    def test_copy_leaves_the_tablespaces_and_subscriptions_of_the_original_alone(self) -> None:
        self.deploy(1)
        alone = edit(self.recipe("roles.acks = 0", "archive = {}"), "instances = 3", "instances = 1")
        service = self.service = Service(self.deployment, "first", alone).start()
        service.await_backup()
        # The WAL records have both lengths of header. The long ones cross the end of a page and a segment.
        locations = [self.owned_directory("short"), self.owned_directory("/".join(["l" * 200] * 4))]
        self.query(f"create tablespace dropped location '{locations[0]}'")
        self.query("drop tablespace dropped")
        self.query(PAD_WAL.format(size=8192))
        self.query(f"create tablespace dropped location '{locations[1]}'")
        self.query("drop tablespace dropped")
        for number, location in enumerate(locations):
            self.query(PAD_WAL.format(size=16 << 20))
            self.query(f"create tablespace s{number} location '{location}'")
            self.query(f"create table t{number} tablespace s{number} as select 'old' as value")
        self.query("create subscription feed connection 'host=/none' publication p with (connect = false)")
        self.query("alter subscription feed enable")
        second = int(time.time())
        until("the next second has begun", lambda: time.time() > second + 1)
        self.query("update t0 set value = 'new'; update t1 set value = 'new'")
        self.flush_archive()
        state = "select t0.value, t1.value, subenabled from t0, t1, pg_subscription"

        def restore(name: str, *options: str) -> list[str]:
            self.sandbox.output(
                "service", "backup", "restore", *options, "--name", name, "--no-listeners", "--wait"
            )
            copy = Service(self.deployment, name, "").primary()
            used = self.query(
                "select pg_tablespace_location(oid) from pg_tablespace where spcname ~ '^s'", copy
            )
            self.assertEqual(["/data/tablespaces/" in location for location in used], [True, True])
            return self.query(state, copy)

        self.assertEqual(restore("earlier", "first", "--time", utc(second)), ["old|old|f"])
        self.sandbox.output("service", "backup", "create", "first", "--wait")
        newest = max(
            backup["name"] for backup in self.sandbox.json("service", "backup", "list", "first")["backups"]
        )
        self.assertEqual(restore("plain", newest), ["new|new|f"])
        self.crash_all()
        service.settle()
        self.assertEqual(self.query(state), ["new|new|t"])

    def test_archive_outlasts_the_group_and_a_gap_is_not_ignored(self) -> None:
        service = self.start()
        self.update("archive = {}")
        service.await_backup()
        await_writes(self.load)
        self.flush_archive()
        await_writes(self.load)
        self.load.stop()
        # The server switches segments by itself.
        last = self.query("select pg_walfile_name(pg_current_wal_lsn())")[0]
        files = until(
            "the last commit is archived",
            lambda: list(self.deployment.dir.glob(f"repository/**/{last}-*")),
            60,
        )
        # A stop archives the rest.
        self.query("insert into writes values (-1)")
        service.command("delete", "--yes", "--wait")
        self.deployment.services.remove(service)
        copy = Service(self.deployment, "copy", self.recipe()).start("first", "--time", "latest")
        self.assertEqual(lost_writes(lambda: self.connect(copy.address()), [-1, *self.load.acknowledged]), [])

        sorted(files[0].parent.glob("0" * 7 + "?" * 17 + "-*"))[-2].unlink()
        broken = Service(self.deployment, "broken", self.recipe())
        self.sandbox.output(
            "service", "backup", "restore", "first", "--time=latest", "--name=broken", "--no-listeners"
        )
        until("the gap is reported", lambda: "has a gap" in broken.command("topology"))

    def test_replay_passes_limits_that_were_raised_after_the_base_backup(self) -> None:
        service = self.start("archive = {}")
        service.await_backup()
        self.update("archive = {}", "settings.max_prepared_transactions = 5")
        self.load.stop()
        self.query("begin; insert into writes values (-1); prepare transaction 'x'")
        self.query("commit prepared 'x'")
        self.flush_archive()
        copy = Service(self.deployment, "copy", self.recipe()).start("first", "--time", "latest")
        self.assertEqual(lost_writes(lambda: self.connect(copy.address()), [-1]), [])

    def test_restore_to_a_time_has_the_access_rules_of_that_time(self) -> None:
        service = self.start("archive = {}")
        service.await_backup()
        before = int(time.time()) + 1
        until("that second has ended", lambda: time.time() > before + 1)
        self.update("archive = {}", 'hba = ["host all all all reject"]')
        self.assertNotEqual(service.update(self.recipe("archive = {}", "settings.typo = 1")).returncode, 0)
        service.settle()
        self.flush_archive()

        def restore(name: str, moment: str) -> tuple[str, str]:
            options = ["--time", moment, "--name", name, "--no-listeners"]
            result = self.sandbox.run("service", "backup", "restore", "first", *options)
            self.assertEqual(result.returncode, 0, result.stderr)
            copy = Service(self.deployment, name, "")
            return result.stderr, copy.command("get")

        warning, text = restore("earlier", utc(before))
        self.assertIn("earlier TLS settings", warning)
        self.assertNotIn("host all all all reject", text)
        self.load.stop()
        service.command("delete", "--yes", "--wait")
        self.deployment.services.remove(service)
        _, text = restore("latest", "latest")
        self.assertIn("host all all all reject", text)
        self.assertNotIn("typo", text)

    def test_waiting_for_a_restore_outlasts_the_rotation_of_a_secret(self) -> None:
        self.deploy(3)
        self.deployment.set_secret("app", "first")
        recipe = self.recipe('users.app = "app"')
        self.serve(recipe)
        self.load.stop()
        backup = self.sandbox.json("service", "backup", "create", "first", "--wait")["name"]
        copy = Service(self.deployment, "copy", recipe)
        restore = ["service", "backup", "restore", backup, "--name=copy", "--file", copy.file(), "--wait"]
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(self.sandbox.output, *restore)
            until("the copy exists", lambda: "copy" in self.sandbox.output("service", "list"))
            self.deployment.set_secret("app", "second")
            self.assertIn("was restored", waiting.result())

    def test_failing_archive_is_reported_and_retention_trims_it(self) -> None:
        service = self.start('archive = { retain = "1s" }')
        first = service.await_backup()
        self.flush_archive()
        (directory,) = self.deployment.dir.glob("repository/backups/*/*/*/archive/*/postgres.0")
        oldest = min(directory.glob("0" * 7 + "?" * 17 + "-*"))
        directory.rename(directory.with_name("away"))
        directory.touch()
        await_writes(self.load)
        self.query("select pg_switch_wal()")
        until("the failure is shown", lambda: "cannot archive" in service.command("topology"))
        self.assertGreater(self.gauge("archive_pending_files"), 0)
        directory.unlink()
        directory.with_name("away").rename(directory)
        until("the backlog is gone", lambda: self.gauge("archive_pending_files") == 0)

        def has_expired() -> bool:
            self.query("checkpoint")
            self.sandbox.output("service", "backup", "create", "first", "--wait")
            return not oldest.exists() and first not in self.sandbox.output("service", "backup", "list")

        until("the first backup and its segments have expired", has_expired)

    def test_running_server_is_followed_and_cut_over(self) -> None:
        self.deploy(3)
        source, address = self.owned_directory("source"), free_address()
        self.as_owner("initdb", "-D", source, "-U", "postgres", "-A", "trust", "-N")
        options = f"-h 127.0.0.1 -p {address.split(':')[1]} -k {source} -N 150"
        control = ["pg_ctl", "-D", source, "-l", source / "log", "-o", options]
        (source / "pg_hba.conf").write_text("host all all all trust\nhost replication all all trust\n")
        self.as_owner(*control, "start")
        self.addCleanup(lambda: (source / "postmaster.pid").exists() and self.as_owner(*control, "stop"))
        self.query(
            f"create table writes (key int); alter role postgres password '{PASSWORD}'", address=address
        )
        self.start_load(lambda: self.connect(address))

        service = self.service = Service(
            self.deployment, "first", self.recipe(f'source = "{address}"')
        ).start()
        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        service.settle()
        self.assertRaisesRegex(OSError, "read-only", self.query, "insert into writes values (-1)")
        self.assertIn("shutdown has not arrived", service.update(self.recipe()).stderr)
        service.settle()

        await_writes(self.load)
        self.as_owner(*control, "stop")
        self.load.connect = self.connect
        self.update()
        self.assert_nothing_lost()
        service.command("switchover")
        self.assert_nothing_lost()

    def test_two_services_change_places_in_both_directions(self) -> None:
        first = self.start()
        second = Service(self.deployment, "second", self.recipe(f'source = "{first.address()}"')).start()
        for old, new in [(first, second), (second, first)]:
            self.assertIn("shutdown has not arrived", new.update(self.recipe()).stderr)
            new.settle()
            await_writes(self.load)
            for service, lines in [(old, [f'source = "{new.address()}"']), (new, [])]:
                self.service = service
                self.update(*lines)
            self.assert_nothing_lost()
            if old is first:
                former = old.primary()
                old.kill(former)
                old.await_failover(former)
                old.settle()
            self.assertRaisesRegex(OSError, "read-only", self.query, "create table a ()", None, old.address())
            saved = list(self.load.acknowledged)
            until("it has every row", lambda it=old, rows=saved: not self.missing(it, rows))

    def missing(self, service: Service, keys: list[int]) -> list[int]:
        return lost_writes(lambda: self.connect(service.address()), keys)
