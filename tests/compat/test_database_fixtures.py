"""MariaDB and the three Redis recipes that release b7dd4a79 ran start again, and their backups restore."""

import unittest

from tests.compat import applications, cluster_fixture, database_fixture
from tests.compat.applications import Hosts
from tests.compat.database_fixture import DATABASES, keys
from tests.compat.harness import differences, golden, until


class DatabasesTest(unittest.TestCase):
    maxDiff = None

    def assert_starts_and_restores(self, recipe):
        database, expected = DATABASES[recipe], golden(f"b7dd4a79/{recipe}.json")
        database.require(self.id())
        with applications.exclusive(database.archive), Hosts() as sandbox:
            database.extract(sandbox)
            sandbox.serve("node-1", *cluster_fixture.settings(sandbox))
            self.assertEqual(differences(expected, database_fixture.stored_records(sandbox)), [])
            database.start_agents(sandbox)
            self.assert_works(sandbox, database, "db", [1, 2])
            # With the file, the copy has the current version of the recipe.
            target = ["--name", "copy", "--file", sandbox.write("db.toml", database.text)]
            sandbox.output("service", "backup", "restore", expected["backups"][0]["name"], *target)
            self.assert_works(sandbox, database, "copy", [1])
            # An agent keeps a copy of its instances' secrets outside its directory until they are removed.
            for service in ["db", "copy"]:
                sandbox.output("service", "delete", service, "--yes", "--wait")

    def assert_works(self, sandbox, database, service, rounds):
        stored = until(f"{service} serves", lambda: database.stored(sandbox, service, "primary"))
        self.assertEqual(stored, keys(*rounds))
        database.write_round(sandbox, service, [*rounds, 3])

    def test_mariadb(self):
        self.assert_starts_and_restores("mariadb")

    def test_redis(self):
        self.assert_starts_and_restores("redis")

    def test_redis_sentinel(self):
        self.assert_starts_and_restores("redis-sentinel")

    def test_redis_cluster(self):
        self.assert_starts_and_restores("redis-cluster")
