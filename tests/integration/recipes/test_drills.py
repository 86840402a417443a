"""Restore drills of a PostgreSQL."""

from __future__ import annotations

import re

from tests.compat.harness import until
from tests.integration.recipes.administration import PostgresCase


class DrillTest(PostgresCase):
    def drill(self):
        return self.sandbox.run("service", "backup", "drill", "first", "--wait")

    def gauge(self, name: str) -> list[str]:
        return re.findall(
            rf'^holdfast_service_{name}{{name="default/first"}} (.*)', self.deployment.metrics(), re.M
        )

    def await_cleanup(self) -> None:
        def names() -> list[str]:
            return [service["name"] for service in self.sandbox.json("service", "list")["services"]]

        until("only the original is left", lambda: names() == ["first"])
        until(
            "its data is erased", lambda: len(list(self.deployment.dir.glob("host-*/instances/*/data"))) == 3
        )

    def test_drill_finds_a_damaged_backup_and_erases_only_its_copy(self) -> None:
        service = self.start()
        self.sandbox.output("service", "backup", "delete", service.await_backup(), "--yes")
        self.assertIn("has no backup", self.drill().stderr)
        service.backup()
        result = self.drill()
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertRegex(result.stdout, "passed in .* read all rows of 1 databases")
        self.assertEqual(self.gauge("drill_failed"), ["0"])
        self.await_cleanup()

        files = self.deployment.dir.glob("repository/backups/*/*/service-first/chunks/*")
        with max(files, key=lambda path: path.stat().st_size).open("r+b") as part:
            part.seek(100_000)
            part.write(b"damage")
        result = self.drill()
        self.assertEqual(result.returncode, 1, result.stderr)
        self.assertIn("corrupt", result.stderr)
        self.assertEqual(self.gauge("drill_failed"), ["1"])
        self.assertIn("last drill", service.command("describe"))
        self.await_cleanup()
        self.assert_nothing_lost()

    def test_scheduled_drill_replays_the_archive_and_starts_no_subscription(self) -> None:
        self.deploy(3)
        # The drill's check fails unless the archive was replayed, and nothing could act on another system.
        check = (
            'hooks.check = \'test "$(sh $HOLDFAST_FILES/run.sh sql "select count(*) from public.later; '
            'show max_worker_processes; show archive_mode" | xargs)" = "0 0 off"\''
        )
        lines = ["archive = {}", check]
        service = self.serve(self.recipe(*lines))
        service.await_backup()
        self.query("create table later ()")
        segment = self.query("select pg_walfile_name(pg_switch_wal())")[0]
        until("it is archived", lambda: list((self.deployment.dir / "repository").rglob(f"{segment}*")))
        self.assertEqual(self.drill().returncode, 0)
        passed = service.record()["drills"]["passed_wall_ms"]

        service.update(self.recipe(*lines) + '\n[backup]\nevery = "10s"\nkeep = 2\ndrill_every = 2\n')
        until("a drill has begun", lambda: "drill-" in self.sandbox.output("service", "list"))
        self.deployment.kill_controllers()
        self.deployment.start_stopped()
        until("it has passed", lambda: service.record()["drills"]["passed_wall_ms"] > passed)
        self.assertEqual(self.gauge("drill_interval_seconds"), ["20"])
        service.update(self.recipe(*lines))
        self.await_cleanup()
