"""What the role probes conclude from outputs that were recorded on Redis 7.0 and MariaDB 10.11."""

import os
import subprocess
import unittest
from pathlib import Path

RECIPES = Path(__file__).resolve().parents[2] / "recipes"
RECORDED = Path(__file__).with_name("probes")


def decide(recipe, recording, *arguments, edit=("", "")):
    """Returns the probe's fields, or its error. The member listens on port 7002, and its primary on 7001."""
    result = subprocess.run(
        ["sh", "-c", '. "$0" && decide "$@"', RECIPES / recipe / "probe.sh", *arguments],
        input=(RECORDED / f"{recipe}-{recording}.txt").read_text().replace(*edit),
        env={"PATH": os.environ["PATH"], "HOLDFAST_ADDRESS": "127.0.0.1", "PORT": "7002"},
        capture_output=True,
        text=True,
    )
    return " ".join((result.stderr if result.returncode else result.stdout).split())


class RedisTest(unittest.TestCase):
    def test_roles_and_positions(self):
        for recording, expected in {
            "primary": "role=primary position=180 empty=false",
            "replica": "role=replica upstream=127.0.0.1:7001 linked=true position=180 empty=false",
            "new": "role=replica upstream=127.0.0.1:7002 linked=false position=0 empty=true",
        }.items():
            self.assertEqual(decide("redis", recording, "", ""), expected)

    def test_restarted_member_reports_its_marker_instead_of_its_offset(self):
        self.assertIn("position=180 empty=false epoch=100", decide("redis", "fenced", "", ""))
        self.assertIn("position=0 empty=false epoch=100", decide("redis", "fenced", "restarted", ""))

    def test_only_the_markers_of_the_last_seconds_may_be_missing(self):
        for markers, epoch in [("100 101 102", 102), ("100 150", 150), ("100 101 110", 100), ("98 99", 100)]:
            self.assertIn(f"epoch={epoch}", decide("redis", "fenced", "restarted", markers))

    def test_marker_counts_only_with_a_complete_log(self):
        without_log = decide("redis", "fenced", "", "", edit=("aof_enabled 1", "aof_enabled 0"))
        self.assertNotIn("epoch", without_log)
        loading = decide("redis", "fenced", "", "", edit=("\nloading 0", "\nloading 1"))
        self.assertEqual(loading, "still loading its data")


class MariaDbTest(unittest.TestCase):
    def test_roles_and_positions_without_the_local_domain(self):
        for recording, expected in {
            "primary": "role=primary position=3",
            "replica": "role=replica upstream=127.0.0.1:7001 linked=true applied=3 position=3",
            "fenced": "role=none position=5",
        }.items():
            self.assertEqual(decide("mariadb", recording, ""), expected)

    def test_replica_that_cannot_apply_its_log_reports_what_it_has_acknowledged(self):
        self.assertIn("linked=false applied=3 position=5", decide("mariadb", "replica-with-error", ""))
        self.assertEqual(decide("mariadb", "fenced-with-error", ""), "role=none broken=true position=5")

    def test_replica_that_was_stopped_by_hand_is_not_taken_for_fenced(self):
        self.assertEqual(decide("mariadb", "stopped", ""), "replication has stopped")
