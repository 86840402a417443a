"""What other users do during a failover: reports on the replicas, DDL, vacuums and administration."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from tests.compat.harness import until
from tests.integration.databases import Address, Database, Redis, Sql
from tests.integration.failover.cluster import Group


@dataclass(frozen=True)
class Habits:
    """The statements for one database, in the order in which they run."""

    setup: list[str]
    # On every member, in a session that stays open.
    session: list[str]
    # The last statement of that session. Nobody waits for its end.
    long_query: str
    # On the primary. Replaying them conflicts with those sessions.
    changes: list[str]


HABITS = {
    "postgres": Habits(
        setup=[
            "CREATE TABLE IF NOT EXISTS report (n int)",
            "INSERT INTO report SELECT generate_series(1, 500)",
            "ALTER ROLE postgres SET default_transaction_isolation = 'repeatable read'",
        ],
        session=["CHECKPOINT", "BEGIN", "SELECT count(*) FROM report"],
        long_query="SELECT pg_sleep(20)",
        changes=[
            "DELETE FROM report",
            "VACUUM report",
            "ANALYZE",
            "CREATE TABLE scratch ()",
            "DROP TABLE scratch",
        ],
    ),
    "mariadb": Habits(
        setup=["CREATE TABLE IF NOT EXISTS chaos.report (n int)", "SET GLOBAL sql_safe_updates = 1"],
        session=["FLUSH PRIVILEGES", "FLUSH STATUS", "BEGIN", "SELECT count(*) FROM chaos.report"],
        long_query="SELECT sleep(20)",
        changes=["ALTER TABLE chaos.report FORCE", "ANALYZE TABLE chaos.report"],
    ),
    "redis": Habits(
        setup=["SET report 1"],
        session=["CONFIG RESETSTAT", "SCRIPT FLUSH", "MEMORY PURGE"],
        long_query="XREAD BLOCK 20000 STREAMS events $",
        changes=["FUNCTION FLUSH", "UNLINK report"],
    ),
}


def execute(connection: Database, statements: list[str]) -> None:
    for statement in statements:
        if isinstance(connection, Redis):
            connection.call(*statement.split())
        elif isinstance(connection, Sql):
            connection.query(statement)


def run_until_interrupted(connection: Database, statement: str) -> None:
    with contextlib.suppress(OSError):
        execute(connection, [statement])


@contextlib.contextmanager
def without_free_connections(database: type[Database], addresses: list[Address]) -> Iterator[None]:
    """Opens sessions until each server refuses the next."""
    with contextlib.ExitStack() as sessions:
        for address in addresses:
            if issubclass(database, Redis):
                # Its default limit is more than this process may open.
                connection = sessions.enter_context(Redis(address))
                connection.call("CONFIG", "SET", "maxclients", 50)
                sessions.callback(run_until_interrupted, connection, "CONFIG SET maxclients 10000")
            with contextlib.suppress(OSError):
                while True:
                    sessions.enter_context(database(address))
        yield


@contextlib.contextmanager
def other_users(database: type[Database], group: Group) -> Iterator[None]:
    """Leaves a transaction with a long query on every member. On the replicas, it blocks the replay."""
    habits = HABITS[database.recipe]
    with contextlib.ExitStack() as sessions:

        def open_session(address: Address) -> bool:
            with contextlib.ExitStack() as attempt:
                connection = attempt.enter_context(database(address))
                execute(connection, habits.session)
                query = threading.Thread(target=run_until_interrupted, args=(connection, habits.long_query))
                query.start()
                attempt.callback(query.join)
                attempt.callback(connection.interrupt)
                sessions.push(attempt.pop_all())
            return True

        with database(group.primary.address) as primary:
            execute(primary, habits.setup)
            for replica in group.replicas:
                until("a replica has the table", partial(open_session, replica.address))
            execute(primary, habits.changes)
        open_session(group.primary.address)
        yield
