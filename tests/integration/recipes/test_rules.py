"""`holdfast recipe test` passes the built-in recipes on each supported version, and blames a broken hook."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

from tests.compat.harness import Sandbox, binary, output, skip
from tests.integration.recipes.deployment import RecipeTest, Service, built_in, edit

PATIENT = ['roles.timeout = "10s"', 'roles.failover_after = "10s"']


class RulesTest(RecipeTest):
    def newer(self, package: str) -> str:
        """The parameter that selects a newer version."""
        return f'bin = "{self.newer_programs(package)}"'

    def run_recipe(self, recipe: object, *lines: str) -> dict[str, dict]:
        user = [] if os.geteuid() == 0 else ['user = ""']
        settings = [f"--set={line}" for line in [*PATIENT, *user, *lines]]
        command = [binary(), "recipe", "test", recipe, "-o", "json", *settings]
        result = subprocess.run(command, capture_output=True, text=True, timeout=3600)
        self.assertTrue(result.stdout, result.stderr)
        self.kept = result.stderr.partition("the data and logs are in ")[2].split("\n")[0]
        return {step["step"]: step for step in json.loads(result.stdout)["steps"]}

    def check(self, recipe: str, *lines: str) -> None:
        steps = self.run_recipe(recipe, *lines)
        if recipe in ["redis-sentinel", "redis-cluster"]:
            for name in ["busy_failover", "interrupted_hooks", "lone_primary"]:
                self.assertEqual(steps.pop(name)["result"], "skipped")
        self.assertEqual([step for step in steps.values() if step["result"] != "passed"], [], self.kept)
        self.assertIn("drill", steps)

    def test_postgres(self) -> None:
        self.check("postgres", f'bin = "{self.require("postgres").parent}"')

    def test_postgres_18(self) -> None:
        self.check("postgres", self.newer("postgresql"), "archive = {}", 'settings.wal_level = "logical"')

    def test_mariadb(self) -> None:
        self.require("mariadbd", "databases")
        self.check("mariadb", 'users.app = "password"', 'databases.my_shop = "app"')

    def test_redis(self) -> None:
        self.require("redis-server")
        self.check("redis", 'users.app = "password"')

    def test_redis_8(self) -> None:
        self.check("redis", self.newer("redis-server"))

    def test_valkey(self) -> None:
        self.check("redis", self.newer("valkey-server"))

    def test_sentinel_on_redis_8(self) -> None:
        self.require("nutcracker")
        self.check("redis-sentinel", self.newer("redis-server"))

    def test_cluster_on_valkey(self) -> None:
        self.check("redis-cluster", self.newer("valkey-server"))

    def test_hook_that_breaks_its_rule_is_named(self) -> None:
        self.require("redis-server")
        with Sandbox() as sandbox:
            recipe = sandbox.dir / "mine"
            output(binary(), "recipe", "export", "redis", recipe)
            script = (recipe / "run.sh").read_text()
            (recipe / "run.sh").write_text(edit(script, 'load_rdb <"$HOLDFAST_BACKUP_FILE"', ""))
            manifest = (recipe / "recipe.toml").read_text()
            (recipe / "recipe.toml").write_text(manifest[: manifest.index("change = ")])
            steps = self.run_recipe(recipe)
        shutil.rmtree(self.kept)
        self.assertEqual(steps["reconfigure"]["result"], "skipped")
        self.assertEqual((steps["restore"]["result"], steps["restore"]["hooks"]), ("failed", "load"))
        self.assertIn("lost", steps["restore"]["error"])

    def test_primary_that_needs_no_replica_is_named(self) -> None:
        self.require("redis-server")
        with Sandbox() as sandbox:
            recipe = sandbox.dir / "mine"
            output(binary(), "recipe", "export", "redis", recipe)
            client = (recipe / "client.sh").read_text()
            (recipe / "client.sh").write_text(edit(client, "'^OK [1-9]'", "'^OK'"))
            manifest = (recipe / "recipe.toml").read_text()
            (recipe / "recipe.toml").write_text(edit(manifest, "lossless = true\n", ""))
            steps = self.run_recipe(recipe, "settings.min-replicas-to-write = 0")
        shutil.rmtree(self.kept)
        self.assertIn("has acknowledged a write by itself", steps["lone_primary"]["error"])


class AddressTest(RecipeTest):
    """Agents may advertise a name or an IPv6 address."""

    def check(self, address: str) -> None:
        self.require("nutcracker")
        self.require("postgres")
        self.require("mariadbd", "databases")
        self.deploy(3, address)
        for recipe in ["redis", "redis-sentinel", "redis-cluster", "postgres", "mariadb"]:
            service = Service(self.deployment, recipe, built_in(recipe)).start()
            old = service.primary()
            service.command("switchover", "--shard", 0)
            service.await_failover(old)
            service.settle()
            service.command("delete", "--yes", "--wait")

    def test_name(self) -> None:
        self.check("localhost")

    def test_ipv6(self) -> None:
        if "00000000000000000000000000000001" not in Path("/proc/net/if_inet6").read_text():
            skip("machine", self.id(), "needs IPv6 on the loopback interface")
        self.check("::1")


class TlsTest(RecipeTest):
    def test_members_replicate_and_fail_over_with_tls(self) -> None:
        self.require("redis-server")
        self.require("mariadbd", "databases")
        self.deploy(3)
        self.deployment.set_certificate("db")
        for recipe in ["redis", "redis-cluster", "mariadb"]:
            lines = ['tls_certificate = "db.crt"', 'tls_key = "db.key"']
            lines += ['tls_ca = "db.crt"'] * (recipe != "mariadb")
            service = Service(self.deployment, recipe, built_in(recipe, *lines)).start()
            old = service.primary()
            service.command("switchover", "--shard", 0)
            service.await_failover(old)
            service.settle()
            service.backup()
            host, port = service.primary().addresses["sql" if recipe == "mariadb" else "redis"].split(":")
            starttls = ["-starttls", "mysql"] * (recipe == "mariadb")
            shown = output("openssl", "s_client", "-connect", f"{host}:{port}", *starttls, stdin="")
            self.assertRegex(shown, "subject=CN ?= ?db")
            service.command("delete", "--yes", "--wait")
