"""The PostgreSQL that releases a3f745fc and b7dd4a79 ran starts again, and is restored to a time."""

import unittest

from tests.compat import applications, cluster_fixture, fixture, postgres_fixture
from tests.compat.applications import Hosts
from tests.compat.harness import differences, golden, until
from tests.compat.postgres_fixture import insert, members, rows


class PostgresTest(unittest.TestCase):
    maxDiff = None

    def test_version_1_of_the_recipe(self):
        self.assert_starts_and_restores_to_a_time("a3f745fc")

    def test_version_2_of_the_recipe(self):
        self.assert_starts_and_restores_to_a_time("b7dd4a79")

    def assert_starts_and_restores_to_a_time(self, release):
        archive, expected = postgres_fixture.archive(release), golden(f"{release}/postgres.json")
        postgres_fixture.require_postgres(self.id())
        with applications.exclusive(archive), Hosts() as sandbox:
            fixture.extract_volumes(archive, sandbox.dir)
            sandbox.serve("node-1", *cluster_fixture.settings(sandbox))
            self.assertEqual(differences(expected["service"], sandbox.json("service", "get", "db")), [])
            self.assertEqual(differences([expected["backup"]], postgres_fixture.backups(sandbox)), [])
            postgres_fixture.start_agents(sandbox)
            sandbox.output("service", "backup", "restore", "db", "--time", expected["time"], "--name", "copy")
            self.assert_works(sandbox, "db", [1, 2, 3, 4])
            self.assert_works(sandbox, "copy", [1, 2])
            self.assert_file_can_name_the_time(sandbox, expected)
            # The archive continues.
            postgres_fixture.flush_archive(sandbox, members(sandbox, "db")[0])
            # An agent keeps a copy of its instances' secrets outside its directory until they are removed.
            for service in ["db", "copy"]:
                sandbox.output("service", "delete", service, "--yes", "--wait")

    def assert_works(self, sandbox, service, expected):
        primary, standby = members(sandbox, service)
        self.assertEqual(rows(primary), expected)
        new = expected[-1] + 10
        insert(primary, new)
        until(f"the standby of {service} has the new row", lambda: rows(standby) == [*expected, new])

    def assert_file_can_name_the_time(self, sandbox, expected):
        source = f'restore_from = "default/db/{expected["backup"]["id"]}"\nrestore_to = "{expected["time"]}Z"'
        text = postgres_fixture.SERVICE.replace('name = "db"', f'name = "other"\n{source}')
        sandbox.output("service", "apply", sandbox.write("other.toml", text), "--dry-run")
