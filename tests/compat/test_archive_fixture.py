"""The cluster written by release a3f745fc opens, its log archive restores, and its invocations resume."""

import unittest

from tests.compat import archive_fixture, cluster_fixture, fixture
from tests.compat.applications import Hosts
from tests.compat.harness import differences, golden, until

EXPECTED = golden("a3f745fc/fixture.json")
RESTORE = ["restore", "--from", "repository", "--keyring", "keyring", "--data-dir", "copy"]


def namespace(contents, name):
    return next(each for each in contents["namespaces"] if each["name"] == name)


def values(keys):
    return [[key, value, lease] for key, value, *_, lease in keys]


class FixtureCase(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.sandbox = Hosts()
        self.addCleanup(self.sandbox.__exit__)
        fixture.extract(archive_fixture.ARCHIVE, self.sandbox.dir)

    def assert_contents(self, expected, history=False):
        actual = until("the contents are readable", lambda: archive_fixture.contents(self.sandbox, history))
        self.assertEqual(differences(expected, actual), [])

    def resume_invocations(self):
        shops = archive_fixture.shops(self.sandbox, "current")
        for shop in shops:
            shop.resume()
        return shops


class DirectoriesTest(FixtureCase):
    def test_cluster_opens_and_works(self):
        sandbox = self.sandbox
        cluster_fixture.reopen_controllers(
            sandbox, *archive_fixture.SETTINGS, "--set", "snapshots.encrypt=true"
        )
        sandbox.wait_replicated(len(cluster_fixture.NODES))
        self.assert_contents(EXPECTED["directories"], history=True)
        self.assertEqual(differences(EXPECTED["moves"], archive_fixture.moves(sandbox)), [])
        shops = self.resume_invocations()
        self.assert_archive_verifies()
        self.assert_namespace_restores()
        self.assert_namespace_moves_again()
        for shop in shops:
            shop.assert_finished_once()
        cluster_fixture.assert_consistent(sandbox)
        # The archive continues.
        archive_fixture.await_archive(sandbox)
        cluster_fixture.assert_tokens_work(sandbox, EXPECTED["tokens"])

    def keys(self, name):
        with self.sandbox.channel(self.sandbox.controllers[0]) as channel:
            return fixture.key_values(channel, name)

    def assert_archive_verifies(self):
        for snapshot_set in EXPECTED["sets"]:
            report = self.sandbox.json("snapshot", "verify", "--set", snapshot_set)
            self.assertTrue(report["whole"], report)

    def assert_namespace_restores(self):
        before_deletion = namespace(EXPECTED["directories"], "team-a")["revision"] - 1
        for state, point in [
            ("moved", ["--to", EXPECTED["times"]["moved"]]),
            ("suspended", ["--to-revision", before_deletion]),
        ]:
            self.sandbox.output("restore", "--namespace", "team-a", "--as", state, *point)
            restored = until("the copy is readable", lambda state=state: self.keys(state))
            self.assertEqual(values(restored), values(namespace(EXPECTED[state], "team-a")["keys"]))

    def assert_namespace_moves_again(self):
        target = namespace(EXPECTED["directories"], "team-b")["partition"]
        self.sandbox.output("namespace", "move", "team-a", "--to", target)
        moved = until("the namespace is readable", lambda: self.keys("team-a"))
        self.assertEqual(moved, namespace(EXPECTED["directories"], "team-a")["keys"])


class RestoreTest(FixtureCase):
    def assert_restores(self, time, expected, *options):
        self.sandbox.output(*RESTORE, "--to", time, *options)
        self.sandbox.serve("copy", *cluster_fixture.settings(self.sandbox))
        self.assert_contents(cluster_fixture.without_revisions(expected))

    def test_plain_archive_restores_to_a_time(self):
        self.assert_restores(EXPECTED["times"]["moved"], EXPECTED["moved"], "--allow-plaintext")

    def test_encrypted_archive_restores_to_a_time_and_invocations_resume(self):
        self.assert_restores(EXPECTED["times"]["suspended"], EXPECTED["suspended"])
        for shop in self.resume_invocations():
            shop.assert_finished_once()

    def test_archive_restores_to_its_end(self):
        self.assert_restores("latest", EXPECTED["directories"])
