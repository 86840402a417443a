"""The cluster gives the databases that release b7dd4a79 has stored the current recipes."""

from __future__ import annotations

import unittest

from tests.compat import applications, cluster_fixture, fixture, postgres_fixture
from tests.compat.applications import Hosts
from tests.compat.database_fixture import DATABASES, keys
from tests.compat.harness import DEADLINE, until

# The cluster waits until the service has been at rest for five minutes.
UPDATE_DEADLINE_S = 300 + 2 * DEADLINE


class AutomaticUpdateTest(unittest.TestCase):
    def await_update(self, sandbox: Hosts) -> None:
        def is_named() -> bool:
            return "which can lose data" in sandbox.run("status", "--check").stdout

        def is_updated() -> bool:
            service = sandbox.json("service", "describe", "db")["service"]
            return service["status"]["good"] == service["version"] > 1

        until("the status names the service", is_named)
        until("it is updated", is_updated, UPDATE_DEADLINE_S, period=5)
        self.assertFalse(is_named())

    def check(self, recipe: str) -> None:
        database = DATABASES[recipe]
        database.require(self.id())
        with applications.exclusive(database.archive), Hosts() as sandbox:
            database.extract(sandbox)
            sandbox.serve("node-1", *cluster_fixture.settings(sandbox))
            database.start_agents(sandbox)
            self.await_update(sandbox)
            self.assertEqual(database.stored(sandbox, "db", "primary"), keys(1, 2))
            database.write_round(sandbox, "db", [1, 2, 3])
            sandbox.output("service", "delete", "db", "--yes", "--wait")

    def test_mariadb(self) -> None:
        self.check("mariadb")

    def test_redis(self) -> None:
        self.check("redis")

    def test_redis_sentinel(self) -> None:
        self.check("redis-sentinel")

    def test_redis_cluster(self) -> None:
        self.check("redis-cluster")

    def test_postgres(self) -> None:
        archive = postgres_fixture.archive("b7dd4a79")
        postgres_fixture.require_postgres(self.id())
        with applications.exclusive(archive), Hosts() as sandbox:
            fixture.extract_volumes(archive, sandbox.dir)
            sandbox.serve("node-1", *cluster_fixture.settings(sandbox))
            postgres_fixture.start_agents(sandbox)
            self.await_update(sandbox)
            for member in postgres_fixture.members(sandbox, "db"):
                self.assertEqual(postgres_fixture.rows(member), [1, 2, 3, 4])
            sandbox.output("service", "delete", "db", "--yes", "--wait")
