"""Samples for `make bench ONLY=backups`. tests/bench/src/measure/stateful.rs states the method."""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.compat.harness import checked, free_address, output, run, until
from tests.integration.databases import Postgres
from tests.integration.encryption.cluster import SecureDeployment
from tests.integration.recipes.deployment import Deployment, Service, built_in, edit

Samples = Iterator[tuple[str, float]]
# With its index entry, a row takes 250 bytes. gzip halves it.
ROWS = 20_000_000
INSERT = """insert into orders select n, md5(n::text)::uuid, now() - n * interval '1 s', n % 9973 / 7.0,
    'order ' || n || ' of customer ' || n % 104729 || ', to be shipped to the usual address: ' ||
    md5(n || 'a') || md5(n || 'b') || md5(n || 'c') from generate_series({}, {}) n"""
TABLE = "create table orders (id bigint primary key, token uuid, at timestamptz, price float8, note text)"
PGBACKREST_OPTIONS = {"default": [], "tuned": ["--compress-type=zst", "--process-max=2"]}
TIME_LIMIT_S = 3600


def timed(action: Callable[[], object]) -> float:
    os.sync()
    start = time.monotonic()
    action()
    return time.monotonic() - start


class Managed:
    """One instance of the recipe, which is backed up only on request."""

    def __init__(self, deployment: Deployment) -> None:
        text = built_in("postgres", "roles.acks = 0", 'settings.max_wal_size = "1GB"')
        text = edit(
            edit(text, "instances = 3", "instances = 1"), 'name = "db"', 'name = "db"\nbackup = false'
        )
        self.sandbox, self.service = deployment.sandbox, Service(deployment, "db", text).start()
        self.agent = Path(f"/proc/{self.sandbox.hosts['host-1'].child.pid}")
        self.rows = 0
        self.query(TABLE)

    def query(self, sql: str) -> list[str]:
        with until("it accepts a session", lambda: Postgres(self.service.address(), TIME_LIMIT_S)) as session:
            return session.query(sql)

    def append(self, rows: int) -> None:
        self.query(INSERT.format(self.rows + 1, self.rows + rows))
        self.rows += rows
        # Otherwise the first reader would write every page again, for its hint bits.
        self.query("vacuum (freeze) orders")
        self.query("checkpoint")

    def backups(self) -> Any:
        return self.sandbox.json("service", "backup", "list", "db")["backups"]

    def disk_bytes(self) -> int:
        return int(output("du", "-sb", self.sandbox.instances_dir("host-1")).split()[0])

    def back_up(self) -> tuple[float, int]:
        """Returns the time, and how much the host's directory grew at most."""
        sizes = [self.disk_bytes()]
        with ThreadPoolExecutor() as pool:
            create = ["service", "backup", "create", "db", "--wait"]
            seconds = pool.submit(timed, lambda: self.sandbox.output(*create))
            while not seconds.done():
                time.sleep(1)
                sizes.append(self.disk_bytes())
        return seconds.result(), max(sizes) - sizes[0]

    def restore(self) -> float:
        restore = ["service", "backup", "restore", "db", "--name=copy", "--no-listeners", "--wait"]
        seconds = timed(lambda: self.sandbox.output(*restore))
        self.sandbox.output("service", "delete", "copy", "--yes", "--wait")
        return seconds

    def full_cycle(self) -> dict[str, float]:
        """Takes a backup into an empty repository, and restores it."""
        for backup in self.backups():
            self.sandbox.output("service", "backup", "delete", backup["name"], "--yes")
        chunks = "repository/backups/*/*/service-db/chunks/*"
        until("the chunks are deleted", lambda: not any(self.sandbox.dir.glob(chunks)))
        # This resets the peak.
        (self.agent / "clear_refs").write_text("5")
        backup_s, grown_bytes = self.back_up()
        restore_s = self.restore()
        peak_kib = re.findall(r"VmHWM:\s*(\d+)", (self.agent / "status").read_text())[0]
        return {
            "backup": backup_s,
            "restore": restore_s,
            "disk": grown_bytes / 1e6,
            "memory": int(peak_kib) / 1e3,
        }


class PgBackRest:
    """A server with a copy of the same files, whose WAL pgBackRest archives."""

    def __init__(self, managed: Managed) -> None:
        self.dir = managed.sandbox.dir / "pgbackrest"
        self.programs = max(Path("/usr/lib/postgresql").iterdir()) / "bin"
        self.port = free_address().split(":")[1]
        (source,) = managed.sandbox.instances_dir("host-1").glob("*/data/pgdata")
        managed.service.command("pause", "--wait")
        shutil.copytree(source, self.dir / "db")
        managed.service.command("resume", "--wait")
        settings = {"repo1-path": "repository", "log-path": "", "lock-path": "", "spool-path": ""}
        lines = ["[global]", *(f"{key}={self.dir / name}" for key, name in settings.items())]
        lines += ["[db]", f"pg1-path={self.dir}/db", f"pg1-port={self.port}", f"pg1-socket-path={self.dir}"]
        (self.dir / "pgbackrest.conf").write_text("\n".join(lines) + "\n")
        self.command = ["pgbackrest", f"--config={self.dir}/pgbackrest.conf", "--stanza=db"]
        server = f"listen_addresses = ''\nport = {self.port}\nunix_socket_directories = '{self.dir}'\n"
        server += f"archive_mode = on\narchive_command = '{' '.join(self.command)} archive-push %p'\n"
        (self.dir / "db/postgresql.conf").write_text(server)
        (self.dir / "db/pg_hba.conf").write_text("local all all trust\n")
        for name in ["postgresql.auto.conf", "standby.signal"]:
            (self.dir / "db" / name).unlink(missing_ok=True)
        output("chown", "-R", "postgres:", self.dir)
        # Otherwise the first backup would wait until the old segments are archived.
        self.run(self.programs / "pg_resetwal", "--force", "db")
        self.control("db", "start")

    def run(self, *command: object) -> str:
        return checked(run("runuser", "-u", "postgres", "--", *command, cwd=self.dir))

    def control(self, data: str, *arguments: str) -> None:
        self.run(self.programs / "pg_ctl", "-D", data, "-l", f"{data}.log", *arguments)

    def restore(self, options: list[str]) -> None:
        """Returns once the copy accepts writes."""
        port = free_address().split(":")[1]
        processes = [option for option in options if option.startswith("--process-max")]
        self.run(*self.command, *processes, f"--pg1-path={self.dir}/copy", "--archive-mode=off", "restore")
        self.control("copy", "start", f"--options=-p {port}")
        query = ["psql", "-XAt", "-h", self.dir, "-p", port, "-c", "select pg_is_in_recovery()"]
        until("the copy is promoted", lambda: self.run(*query).strip() == "f")

    def full_cycle(self, options: list[str]) -> dict[str, float]:
        shutil.rmtree(self.dir / "repository", ignore_errors=True)
        self.run(*self.command, "stanza-create")
        self.run("psql", "-X", "-h", self.dir, "-p", self.port, "-c", "checkpoint")
        backup_s = timed(lambda: self.run(*self.command, *options, "--type=full", "backup"))
        restore_s = timed(lambda: self.restore(options))
        self.control("copy", "stop", "--mode=immediate")
        shutil.rmtree(self.dir / "copy")
        return {"backup": backup_s, "restore": restore_s}


def named(system: str, figures: dict[str, float]) -> Samples:
    return ((f"{system} {name}", figure) for name, figure in figures.items())


def samples(binary: Path, rounds: int, rows: int = ROWS) -> Samples:
    """Yields the name of a series and a figure. The systems take turns."""
    os.environ["HOLDFAST_BIN"] = str(binary)
    with SecureDeployment(1) as deployment:
        managed = Managed(deployment)
        managed.append(rows // 10)
        for _ in range(rounds):
            yield from named("small", managed.full_cycle())
        managed.append(rows - managed.rows)
        yield "size", int(managed.query("select pg_database_size('postgres')")[0]) / 1e9
        peer = PgBackRest(managed)
        try:
            for _ in range(rounds):
                yield from named("holdfast", managed.full_cycle())
                for name, options in PGBACKREST_OPTIONS.items():
                    yield from named(name, peer.full_cycle(options))
        finally:
            peer.control("db", "stop", "--mode=immediate")
        managed.append(rows // 100)
        managed.back_up()
        full, incremental = (backup["uploaded_bytes"] for backup in managed.backups())
        yield "incremental", 100 * incremental / full
