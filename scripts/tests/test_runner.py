"""`python3 -m tests` finds suites, modules and tests by name, and reports how they ended."""

import os
import sys
import unittest

from tests.compat.harness import run
from tests.suites import ROOT, SUITES, select

REDIS = "tests.integration.recipes.test_redis"


def runner(*arguments, **variables):
    environment = {"PATH": os.environ["PATH"], **variables}
    return run(sys.executable, "-m", "tests", "--no-install", *arguments, cwd=ROOT, env=environment)


class RunnerTest(unittest.TestCase):
    def test_short_and_full_names_select_the_same(self):
        self.assertIn(REDIS, select(["recipes"])["recipes"])
        for suffix in ["", ".RedisTest", ".RedisTest.test_update_scale_and_drain"]:
            for name in ["recipes.test_redis", REDIS]:
                self.assertEqual(select([name + suffix]), {"recipes": [REDIS + suffix]})

    def test_every_test_module_is_in_a_suite(self):
        paths = [path for top in ["tests", "jepsen", "scripts"] for path in (ROOT / top).rglob("test_*.py")]
        modules = {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in paths}
        self.assertEqual(modules, {module for suite in SUITES.values() for module in suite.modules()})

    def test_a_wrong_name_or_option_runs_nothing(self):
        for arguments in [["other"], ["scripts.other"], ["compose.test"], ["compose", "-k", "name"]]:
            result = runner(*arguments)
            self.assertEqual((result.returncode, result.stdout), (2, ""), arguments)

    def test_a_pattern_selects_tests(self):
        result = runner("scripts.test_skips", "-k", "unknown_kind")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("Ran 1 test ", result.stderr)

    def test_a_failed_suite_fails_the_run_and_stops_no_other(self):
        result = runner("build", "scripts.test_skips", HOLDFAST_BIN="/bin/false")
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, r"\nOK\ntests: FAILED: build\n$")
