"""Users, passwords and certificates change while every session stays open, and the members report metrics."""

from __future__ import annotations

import os
import re
import subprocess

from tests.compat.harness import Failure, checked, output, run, until
from tests.integration.databases import PASSWORD
from tests.integration.recipes.deployment import Member, RecipeTest, Service, built_in

AWKWARD = "it's a:\\ \"$password"


class OnlineChanges:
    """Mixed into a `RecipeTest` with a `recipe`, its `admin`, its `starttls` option and a `client`."""

    tls = ('tls_certificate = "db.crt"', 'tls_key = "db.key"')

    def ask(self, member: Member, user: str, password: str) -> str:
        command, environment, query = self.client(member, user, password)
        return checked(run(*command, stdin=query, env=environment | {"PATH": os.environ["PATH"]})).strip()

    def accepts(self, user: str, password: str) -> bool:
        return all(self.ask(member, user, password) == "1" for member in self.service.members())

    def open_session(self, member: Member):
        """Returns a function that fails once the session has ended."""
        command, environment, query = self.client(member, self.admin, PASSWORD)
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        session = subprocess.Popen(command, env=environment | {"PATH": os.environ["PATH"]}, **options)
        self.addCleanup(session.communicate)

        def use() -> None:
            session.stdin.write(query)
            session.stdin.flush()
            self.assertEqual(session.stdout.readline(), "1\n")

        use()
        return use

    def subjects(self) -> list[str]:
        addresses = [next(iter(member.addresses.values())) for member in self.service.members()]
        shown = [output("openssl", "s_client", "-connect", at, *self.starttls, stdin="") for at in addresses]
        return [re.search(r"subject=CN ?= ?(\w+)", text)[1] for text in shown]

    def await_version(self, after: int) -> int:
        def stable() -> int:
            record = self.service.record()
            assert record["status"]["good"] == record["version"] > after, record["status"]
            return record["version"]

        return until("the change is complete", stable)

    def expire_previous_password(self, password: str) -> None:
        self.assertTrue(self.accepts("app", password))
        files = [self.service.home(m) / "data/user_passwords/app.previous" for m in self.service.members()]
        for file in files:
            os.utime(file, (0, 0))
        until("the previous password has expired", lambda: not any(file.exists() for file in files))
        self.assertTrue(self.accepts("app", AWKWARD))

    def test_changes_restart_nothing(self) -> None:
        self.deploy(3)
        deployment = self.deployment
        self.create_certificate("first", ("db.crt", "db.key"))
        deployment.set_secret("app", "first-password\n")
        service = self.service = Service(deployment, "first", built_in(self.recipe, *self.tls, *self.lines))
        service.start()
        before = [(member.id, member.incarnation, member.role) for member in service.members()]
        sessions = [self.open_session(member) for member in service.members()]

        result = service.update(built_in(self.recipe, *self.tls, *self.lines, 'users.app = "app"'))
        self.assertEqual(result.returncode, 0, result.stderr)
        until("the user exists", lambda: self.accepts("app", "first-password\n"))
        self.assertTrue(self.recipe == "postgres" or self.accepts("app", "first-password"))
        version = service.record()["version"]
        for user, secret, old in [
            ("app", "app", "first-password" + "\n" * (self.recipe == "postgres")),
            (self.admin, f"{self.recipe}-password", PASSWORD),
        ]:
            deployment.set_secret(secret, AWKWARD)
            version = self.await_version(version)
            until(f"{user} has its new password", lambda user=user: self.accepts(user, AWKWARD))
            if user == "app" and self.recipe != "postgres":
                self.expire_previous_password(old)
            self.assertRaises(Failure, self.ask, service.primary(), user, old)

        # A certificate without its key reaches no client, and is tried again with the key.
        self.create_certificate("second", ("db.crt",))
        until("it has been rolled back", lambda: "failed" in service.command("describe"))
        service.settle()
        self.assertEqual(self.subjects(), ["first"] * 3)
        deployment.set_secret("db.key", (deployment.dir / "db.key").read_text())
        until("all have the certificate", lambda: self.subjects() == ["second"] * 3)
        service.settle()

        self.assertEqual(
            [(member.id, member.incarnation, member.role) for member in service.members()], before
        )
        for use in sessions:
            use()
        for metric in ["connections", "max_connections", "volume_bytes", *self.metrics]:
            pattern = rf'^holdfast_service_member_metric{{.*metric="{metric}".*}} \d'
            until(metric, lambda pattern=pattern: len(re.findall(pattern, deployment.metrics(), re.M)) == 3)

        # The members replicate with the new password.
        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        service.settle()
        self.assertTrue(self.accepts(self.admin, AWKWARD))
        logs = [(service.home(member) / "log").read_text() for member in service.members()]
        self.assertNotIn(AWKWARD, "".join(logs))
        # What a fenced Redis logs after it has been blocked by a connection to itself.
        self.assertNotIn("Failed to read response", "".join(logs))

    def create_certificate(self, subject: str, names: tuple[str, ...]) -> None:
        self.deployment.set_certificate(subject, names)


class PostgresTest(OnlineChanges, RecipeTest):
    recipe, admin, starttls = "postgres", "postgres", ("-starttls", "postgres")
    metrics = ("transaction_id_age", "retained_wal_bytes")

    def setUp(self) -> None:
        self.programs = self.require("postgres").parent
        self.lines = [f'bin = "{self.programs}"']

    def client(self, member: Member, user: str, password: str) -> tuple[list, dict, str]:
        url = f"postgresql://{user}@{member.addresses['sql']}/postgres"
        return [self.programs / "psql", "-XAtw", url], {"PGPASSWORD": password}, "select 1;\n"


class MariaDbTest(OnlineChanges, RecipeTest):
    recipe, admin, starttls, metrics, lines = "mariadb", "admin", ("-starttls", "mysql"), (), ()

    def setUp(self) -> None:
        self.require("mariadbd", "databases")

    def client(self, member: Member, user: str, password: str) -> tuple[list, dict, str]:
        host, port = member.addresses["sql"].split(":")
        options = ["--ssl", "--disable-ssl-verify-server-cert", "--skip-reconnect", "-NBn"]
        command = ["mariadb", "--no-defaults", "-h", host, "-P", port, "-u", user, *options]
        return command, {"MYSQL_PWD": password}, "select 1;\n"


class RedisTest(OnlineChanges, RecipeTest):
    recipe, admin, starttls, metrics = "redis", "default", (), ("memory_bytes",)
    lines = ('tls_ca = "ca.crt"',)

    def setUp(self) -> None:
        self.require("redis-server")
        self.trusted = ""

    def create_certificate(self, subject: str, names: tuple[str, ...]) -> None:
        """Each certificate is its own CA, which the members have to trust first."""
        self.deployment.set_certificate(subject, ())
        self.trusted += (self.deployment.dir / "db.crt").read_text()
        version = self.service.record()["version"] if self.deployment.services else 0
        self.deployment.set_secret("ca.crt", self.trusted)
        if version:
            self.await_version(version)
        for name in names:
            self.deployment.set_secret(name, (self.deployment.dir / name).read_text())

    def ask(self, member: Member, user: str, password: str) -> str:
        answer = super().ask(member, user, password)
        if answer != "1":
            raise Failure(answer)
        return answer

    def client(self, member: Member, user: str, password: str) -> tuple[list, dict, str]:
        host, port = member.addresses["redis"].split(":")
        command = ["redis-cli", "--tls", "--insecure", "-h", host, "-p", port, "--user", user]
        return command, {"REDISCLI_AUTH": password}, "echo 1\n"
