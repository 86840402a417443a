"""The cluster written by release b7dd4a79 opens and restores, and its tasks and invocations continue."""

import unittest

from tests.compat import applications, archive_fixture, cluster_fixture, fixture, tasks, zones_fixture
from tests.compat.applications import Hosts
from tests.compat.harness import differences, golden, until
from tests.compat.zones_fixture import SETTINGS, ZONES

EXPECTED = golden("b7dd4a79/fixture.json")


class FixtureCase(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.sandbox = Hosts()
        self.addCleanup(self.sandbox.__exit__)
        fixture.extract(zones_fixture.ARCHIVE, self.sandbox.dir)

    def assert_contents(self, expected, history=False):
        actual = until("the contents are readable", lambda: zones_fixture.contents(self.sandbox, history))
        self.assertEqual(differences(expected, actual), [])

    def resume_invocations(self):
        programs = zones_fixture.programs(self.sandbox, "current")
        for application in programs:
            application.resume()
        return programs


class DirectoriesTest(FixtureCase):
    def assert_opens(self, nodes):
        cluster_fixture.reopen_controllers(self.sandbox, *SETTINGS, nodes=nodes, zones=ZONES)
        self.assert_contents(EXPECTED["directories"], history=True)
        self.assertEqual(differences(EXPECTED["replication"], zones_fixture.replication(self.sandbox)), [])

    def test_cluster_opens_and_works(self):
        sandbox = self.sandbox
        self.assert_opens(ZONES)
        sandbox.wait_replicated(len(ZONES))
        programs = self.resume_invocations()
        with applications.exclusive(zones_fixture.ARCHIVE):
            zones_fixture.start_agents(sandbox)
            # The attempt that the power cut has ended is repeated.
            tasks.assert_open_runs_finish(sandbox, attempted=[1, 1, 3])
            tasks.assert_tasks_continue(sandbox)
        for snapshot_set in EXPECTED["sets"]:
            report = sandbox.json("snapshot", "verify", "--set", snapshot_set)
            self.assertTrue(report["whole"], report)
        for application in programs:
            application.assert_finished_once()
        cluster_fixture.assert_consistent(sandbox)
        # The archive continues.
        archive_fixture.await_archive(sandbox)
        cluster_fixture.assert_tokens_work(sandbox, EXPECTED["tokens"])

    def test_cluster_opens_without_a_zone(self):
        self.assert_opens([name for name, zone in ZONES.items() if zone != "a"])
        cluster_fixture.assert_writable(self.sandbox)


class CopiesTest(FixtureCase):
    def assert_copy(self, expected, *command):
        expected = cluster_fixture.without_revisions(expected)
        # A copy ends the runs that were open.
        expected["tasks"]["report"] = [{"id": run["id"]} for run in expected["tasks"]["report"]]
        self.sandbox.output(*command, "--data-dir", "copy")
        self.sandbox.serve("copy", *cluster_fixture.settings(self.sandbox))
        self.assert_contents(expected)

    def assert_restores(self, time, expected):
        self.assert_copy(expected, "restore", "--from", "repository", "--keyring", "keyring", "--to", time)

    def test_archive_restores_to_a_time(self):
        self.assert_restores(EXPECTED["times"]["flushed"], EXPECTED["flushed"])

    def test_invocations_resume_and_open_runs_end_after_a_restore(self):
        self.assert_restores(EXPECTED["times"]["suspended"], EXPECTED["suspended"])
        programs = self.resume_invocations()
        with applications.exclusive(zones_fixture.ARCHIVE):
            zones_fixture.start_agents(self.sandbox)
            tasks.assert_open_runs_are_not_repeated(self.sandbox)
        for application in programs:
            application.assert_finished_once()

    def test_archive_restores_to_its_end(self):
        self.assert_restores("latest", EXPECTED["directories"])

    def test_directories_recover(self):
        sources = [f"--from={name}" for name in ["node-3", "node-4", "node-5"]]
        self.assert_copy(EXPECTED["directories"], "recover", *sources)
