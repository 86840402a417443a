"""The base of the tests that do to a running PostgreSQL what its administrators do."""

from __future__ import annotations

import contextlib
import datetime
import os
import shutil
import signal
from pathlib import Path

from tests.compat.harness import checked, run, send, until
from tests.integration.databases import PASSWORD
from tests.integration.recipes.clients import Postgres
from tests.integration.recipes.deployment import Member, RecipeTest, Service, built_in


def utc(seconds: int) -> str:
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC).strftime("%Y-%m-%d %H:%M:%S")


class PostgresCase(RecipeTest):
    def setUp(self) -> None:
        self.programs = self.require("postgres").parent

    def recipe(self, *lines: str) -> str:
        return built_in("postgres", f'bin = "{self.programs}"', *lines)

    def start(self, *lines: str, agents: int = 3) -> Service:
        self.deploy(agents)
        return self.serve(self.recipe(*lines))

    def serve(self, text: str) -> Service:
        """Starts the service, and a load on it."""
        self.service = Service(self.deployment, "first", text).start()
        self.prepare()
        self.start_load(self.connect)
        return self.service

    def prepare(self) -> None:
        def create() -> bool:
            self.query("create table if not exists writes (key int)")
            return True

        until("the table exists", create)

    def connect(self, address: str = "", **options: str) -> Postgres:
        return Postgres(self.programs / "psql", address or self.service.address(), **options)

    def query(self, sql: str, member: Member | None = None, address: str = "") -> list[str]:
        with contextlib.closing(self.connect(member.addresses["sql"] if member else address)) as session:
            return session.query(sql)

    def on_all(self, sql: str) -> list[str]:
        return [row for member in self.service.members() for row in self.query(sql, member)]

    def update(self, *lines: str) -> None:
        result = self.service.update(self.recipe(*lines))
        self.assertEqual(result.returncode, 0, result.stderr)
        self.service.settle()

    def data(self, member: Member) -> Path:
        return self.service.home(member) / "data"

    def crash_all(self) -> None:
        before = {member.id: member.incarnation for member in self.service.members()}
        homes = [self.service.home(member) for member in self.service.members()]
        for how in [signal.SIGSTOP, signal.SIGKILL]:
            for home in homes:
                send(home, how)
        until("all have restarted", lambda: all(m.incarnation > before[m.id] for m in self.service.members()))

    def owned_directory(self, name: str) -> Path:
        """A new directory of the user that PostgreSQL runs as."""
        directory = self.deployment.dir / name
        directory.mkdir(mode=0o700, parents=True)
        if os.geteuid() == 0:
            shutil.chown(directory, "postgres")
        return directory

    def as_owner(self, program: str, *arguments: object) -> str:
        prefix = ["runuser", "-u", "postgres", "--"] if os.geteuid() == 0 else []
        environment = {"PATH": os.environ["PATH"], "PGPASSWORD": PASSWORD}
        return checked(run(*prefix, self.programs / program, *arguments, cwd="/", env=environment))
