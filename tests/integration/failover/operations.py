"""Takes samples for `make bench ONLY=databases`. tests/bench/src/measure/stateful.rs states the method."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.compat.harness import Failure, until
from tests.integration.databases import Address, Postgres
from tests.integration.failover.cluster import Cluster
from tests.integration.failover.peers import WRITE_PAUSE_S, WRITE_TIMEOUT_S
from tests.integration.load import Writer

POOLER = ("127.0.0.1", 6432)
# Where `scripts/install-deps.sh databases` puts PostgreSQL 18, and Debian its 15.
PROGRAMS = {15: "/usr/lib/postgresql/15/bin", 18: "/opt/holdfast-databases/postgresql/bin"}
# Seven rows fill a page of 8 kB.
ROWS_PER_GB = 7 * (1 << 30) // 8192
SESSIONS = 8


def apply(cluster: Cluster, lines: str) -> None:
    """Applies the recipe with these further lines, and waits until the change is complete."""
    cluster.file.write_text(cluster.text.replace("\nrecipe = ", f"\n{lines}\nrecipe = "))
    cluster.sandbox.output("service", "apply", cluster.file)
    await_stable(cluster)


def await_stable(cluster: Cluster, after: int = 0) -> int:
    def version() -> int:
        service = cluster.sandbox.json("service", "describe", cluster.service)["service"]
        if service["status"]["good"] != service["version"] or service["version"] <= after:
            raise Failure(f"the change is not complete: {service['status']['reason']}")
        return int(service["version"])

    return until("the change is complete", version, 900, 1)


def dropped(cluster: Cluster, address: Address, change: Callable[[], object]) -> int:
    """The number of sessions, each with one short transaction after another, that end or get an error."""
    addresses: list[Address] = []

    def connect() -> Address:
        addresses.append(address)
        return address

    history = cluster.history
    with contextlib.ExitStack() as sessions:
        for _ in range(SESSIONS):
            sessions.enter_context(
                Writer(history, "session", Postgres, connect, 0.05, 60, ends_on_error=True)
            )
        history.wait_for_write(time.monotonic() + 1)
        before = len(addresses)
        change()
        history.wait_for_write(time.monotonic() + 1)
        return len(addresses) - before


def dropped_by_online_change(cluster: Cluster, number: int) -> int:
    def change() -> None:
        secret = ["secret", "set", f"app-{number}", "--file"]
        cluster.sandbox.output(*secret, cluster.sandbox.write("secret", "first"))
        apply(cluster, f'users.app{number} = "app-{number}"\nhba = ["host all app{number} all md5"]')
        version = await_stable(cluster)
        cluster.sandbox.output(*secret, cluster.sandbox.write("secret", "second"))
        await_stable(cluster, version)

    return dropped(cluster, cluster.listener, change)


def dropped_by_switchover(cluster: Cluster) -> int:
    cluster.verify()
    switch = ["service", "switchover", cluster.service, "--component", "postgres"]
    return dropped(cluster, POOLER, partial(cluster.sandbox.output, *switch))


def versioned_programs(directory: Path) -> str:
    """Returns the line of a recipe that finds both versions."""
    for version, programs in PROGRAMS.items():
        with contextlib.suppress(FileExistsError):
            (directory / f"postgresql-{version}").symlink_to(programs)
    return f'bin = "{directory}/postgresql-{{version}}"'


def upgrade_pause(cluster: Cluster) -> float:
    """Fills a PostgreSQL 15 with 1 GB, and upgrades it."""
    with Postgres(cluster.listener, timeout=900) as connection:
        connection.query("CREATE TABLE ballast (id int PRIMARY KEY, filler text)")
        connection.query(
            f"INSERT INTO ballast SELECT n, repeat(md5(n::text), 33) FROM generate_series(1, {ROWS_PER_GB}) n"
        )
        connection.query("CHECKPOINT")
    cluster.verify()
    cluster.text = cluster.text.replace("data_version = 15", "data_version = 18")
    history = cluster.history
    with Writer(history, "listener", Postgres, lambda: cluster.listener, WRITE_PAUSE_S, WRITE_TIMEOUT_S):
        start = history.wait_for_write(time.monotonic()).end
        apply(cluster, "")
        history.wait_for_write(time.monotonic())
    with Postgres(cluster.verify().primary.address) as connection:
        if not connection.query("SHOW server_version")[0].startswith("18"):
            raise Failure("the upgrade was rolled back")
    ends = [write.end for write in history.acknowledged if write.end >= start]
    return max(b - a for a, b in zip(ends, ends[1:]))


def restore_planning(cluster: Cluster, rounds: int) -> Iterator[tuple[int, float]]:
    """Yields a number of archived segments, and the time in which a restore finds its backup and segments."""
    backups = partial(cluster.sandbox.json, "service", "backup", "list", cluster.service)
    until("there is a base backup", lambda: any(backup["complete"] for backup in backups()["backups"]))
    find = partial((cluster.sandbox.dir / "repository").rglob, "0000000[1-9]????????????????-*")
    archive = until("a segment is archived", lambda: next(find(), None)).parent
    # A restore that has planned everything then finds that its name is taken.
    restore = ["service", "backup", "restore", cluster.service, "--time=latest", "--name", cluster.service]
    for segments in (500, 500_000):
        for number in range(segments):
            (archive / f"{number:024X}-0").touch()
        for _ in range(rounds):
            start = time.monotonic()
            result = cluster.sandbox.run(*restore)
            if "already exists" not in result.stderr:
                raise Failure(result.stderr)
            yield segments, time.monotonic() - start
