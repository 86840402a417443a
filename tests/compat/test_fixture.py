"""Data written by release 3b18888 opens, verifies and restores completely."""

import copy
import unittest

from tests.compat import fixture
from tests.compat.harness import Sandbox, differences, golden, until
from tests.compat.wire import Channel

EXPECTED = golden("3b18888/fixture.json")


class FixtureTest(unittest.TestCase):
    maxDiff = None

    def assert_writable(self, sandbox):
        with Channel(sandbox.controllers[0].client) as channel:
            channel.call("etcdserverpb.Lease/LeaseRevoke", {1: 10}, "team-a")
            self.assertNotIn("leased/10", [kv[0] for kv in fixture.key_values(channel, "team-a")])

    def test_data_directory_opens(self):
        with Sandbox() as sandbox:
            fixture.extract(fixture.ARCHIVE, sandbox.dir)
            sandbox.serve("node-1")
            self.assertGreaterEqual(sandbox.json("status")["cluster_version"], fixture.OLDEST_LIVE_VERSION)
            actual = fixture.contents(sandbox, history=True)
            self.assertEqual(differences(EXPECTED["data_directory"], actual), [])
            self.assert_writable(sandbox)

    def test_snapshot_verifies(self):
        with Sandbox() as sandbox:
            fixture.extract(fixture.ARCHIVE, sandbox.dir)
            sandbox.serve("node-1")
            report = sandbox.json("snapshot", "verify")
            self.assertTrue(report["whole"], report)
            self.assertEqual([partition["opened"] for partition in report["partitions"]], [True] * 3)

    def test_snapshot_restores(self):
        with Sandbox() as sandbox:
            fixture.extract(fixture.ARCHIVE, sandbox.dir)
            sandbox.output("restore", "--from", "node-1/snapshots", "--data-dir", "restored")
            sandbox.serve("restored")
            actual = fixture.contents(sandbox, history=False)
            self.assertEqual(differences(EXPECTED["snapshot"], actual), [])
            self.assert_writable(sandbox)

    def test_data_directory_recovers(self) -> None:
        with Sandbox() as sandbox:
            fixture.extract(fixture.ARCHIVE, sandbox.dir)
            sandbox.output("recover", "--from", "node-1", "--data-dir", "recovered")
            sandbox.serve("recovered")
            expected = copy.deepcopy(EXPECTED["data_directory"])
            for namespace in expected["namespaces"]:
                del namespace["revision"], namespace["compact_revision"], namespace["history"]
            self.assertEqual(differences(expected, fixture.contents(sandbox, history=False)), [])
            self.assert_writable(sandbox)

    def test_agent_keeps_its_identity_and_instance_data(self):
        with Sandbox() as sandbox:
            fixture.extract(fixture.ARCHIVE, sandbox.dir)
            (starts,) = sandbox.dir.glob("host-a/instances/*/**/starts")
            sandbox.serve("node-1")
            sandbox.agent("host-a", "a")
            until("the instance starts again on its data", lambda: starts.read_text() == "hello\n" * 2)
            expected, actual = EXPECTED["data_directory"], fixture.contents(sandbox, False)
            self.assertEqual(actual["hosts"], expected["hosts"])
            self.assertEqual(differences(expected["services"], actual["services"]), [])
