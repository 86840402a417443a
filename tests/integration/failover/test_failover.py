"""A short chaos run for each recipe, and evidence that the checker notices what it is meant to."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from tests.compat.harness import require, skip
from tests.integration.load import History, Violation
from tests.suites import ROOT

PROGRAM = ROOT / "jepsen/run-failover"


class Store:
    """Stands in for a connection. It keeps every value, and acknowledges only the odd ones."""

    def write(self, value):
        if value % 2 == 0:
            raise ConnectionError("reset")


class CheckerTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.history = History(Path(directory.name) / "history.jsonl")
        for _ in range(2):
            self.history.write("client", Store())
            self.assertRaises(ConnectionError, self.history.write, "client", Store())

    def test_unacknowledged_writes_may_be_present_or_absent(self):
        for found in ({1, 3}, {1, 2, 3}, {1, 2, 3, 4}):
            self.history.check("member", found, 2)

    def test_lost_write_is_a_violation(self):
        with self.assertRaisesRegex(Violation, r"lost 1 of 2 acknowledged writes: \[3\]"):
            self.history.check("member", {1, 2, 4}, 2)

    def test_write_acknowledged_after_the_read_began_may_be_absent(self):
        self.history.check("member", {1}, 1)

    def test_unwritten_value_is_a_violation(self):
        with self.assertRaisesRegex(Violation, r"no client wrote: \[5\]"):
            self.history.check("member", {1, 3, 5}, 2)


class ChaosTest(unittest.TestCase):
    def chaos(self, recipe, failovers, *faults):
        if os.geteuid() != 0:
            skip("machine", self.id(), "needs root")
        server = {"redis": "redis-server", "postgres": "psql", "mariadb": "mariadbd"}[recipe]
        for program in ["nft", "ip", "pgrep", server]:
            require(self.id(), "chaos recipes databases", program)
        command = [PROGRAM, "chaos", recipe, "--holdfast", os.environ["HOLDFAST_BIN"]]
        command += [f"--failovers={failovers}", *(f"--fault={fault}" for fault in faults)]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def test_redis_loses_no_write(self):
        result = self.chaos("redis", 3, "kill-process", "kill-host", "cut-controllers", "kill-controllers")
        self.assertEqual(result.returncode, 0, result.stdout)

    def test_postgres_loses_no_write(self):
        result = self.chaos("postgres", 3, "kill-process", "kill-host", "cut-controllers", "kill-two")
        self.assertEqual(result.returncode, 0, result.stdout)

    def test_primary_that_is_cut_off_with_its_load_balancer_stops_serving_reads(self):
        for recipe in ["redis", "postgres", "mariadb"]:
            with self.subTest(recipe):
                result = self.chaos(recipe, 0, "cut-with-balancer")
                self.assertEqual(result.returncode, 0, result.stdout)

    def test_administration_loses_no_write(self):
        faults = ["kill-host", "reconfigure", "long-transaction", "stale-disk", "stale-disk-after-outage"]
        faults.append("exhausted-connections")
        for recipe in ["postgres", "mariadb"]:
            with self.subTest(recipe):
                result = self.chaos(recipe, 2, *faults)
                self.assertEqual(result.returncode, 0, result.stdout)

    def test_removed_write_fails_the_run_and_keeps_the_history(self):
        result = self.chaos("redis", 0, "remove-write")
        self.assertEqual(result.returncode, 1, result.stdout)
        self.assertRegex(result.stdout, r"lost 1 of \d+ acknowledged writes")
        directory = Path(result.stdout.split("are kept in ")[1].strip())
        self.addCleanup(shutil.rmtree, directory)
        self.assertRegex((directory / "redis-history.jsonl").read_text(), r'"lost": \[\d+\]')
