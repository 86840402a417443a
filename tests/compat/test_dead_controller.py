"""After a full stop, a cluster of format 13 or 14 opens whole although one of its controllers is dead."""

import unittest

from tests.compat import archive_fixture, cluster_fixture, fixture
from tests.compat.applications import Hosts
from tests.compat.cluster_fixture import NODES
from tests.compat.harness import differences, golden, until

DEAD, *SURVIVORS = NODES
# The survivors wait for the dead controller before they elect leaders.
SHORT_WAIT = ("--set", "raft.cold_start_wait_ms=3000")


class Tests:
    maxDiff = None

    def setUp(self):
        self.sandbox = sandbox = Hosts()
        self.addCleanup(sandbox.__exit__)
        fixture.extract(self.fixture.ARCHIVE, sandbox.dir)
        cluster_fixture.reopen_controllers(sandbox, *self.settings, *SHORT_WAIT, nodes=SURVIVORS)
        self.assertGreater(sandbox.json("status")["cluster_version"], fixture.OLDEST_LIVE_VERSION)
        actual = until("the contents are readable", lambda: self.fixture.contents(sandbox, history=True))
        self.assertEqual(differences(golden(self.expected)["directories"], actual), [])
        cluster_fixture.assert_writable(sandbox)

    def assert_healed(self, names):
        self.sandbox.wait_replicated(len(NODES))
        nodes = self.sandbox.json("node", "list")["nodes"]
        self.assertEqual([node["name"] for node in nodes if node["state"] == "active"], names)
        cluster_fixture.assert_consistent(self.sandbox)

    def test_dead_controller_is_replaced(self):
        self.sandbox.serve("node-4", *cluster_fixture.settings(self.sandbox), *self.settings)
        remove = ["node", "remove", DEAD, "--destroyed", "--yes"]
        until("the dead controller is removed", lambda: self.sandbox.output(*remove))
        self.assert_healed([*SURVIVORS, "node-4"])

    def test_late_controller_rejoins(self):
        cluster_fixture.reopen_controllers(self.sandbox, *self.settings, nodes=[DEAD])
        self.assert_healed(NODES)


class Format13Test(Tests, unittest.TestCase):
    fixture = cluster_fixture
    expected = "7c20a0b/fixture.json"
    settings = ()


class Format14Test(Tests, unittest.TestCase):
    fixture = archive_fixture
    expected = "a3f745fc/fixture.json"
    settings = (*archive_fixture.SETTINGS, "--set", "snapshots.encrypt=true")
