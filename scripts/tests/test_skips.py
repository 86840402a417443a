"""Skips from shell and Python reach the final list, and fail the run only when they should."""

import os
import sys
import unittest
from pathlib import Path

from tests.compat.harness import run

SCRIPTS = Path(__file__).resolve().parents[1]
SKIP = SCRIPTS / "skip.sh"
PYTHON_TEST = """
import unittest
from tests.compat import harness
class Test(unittest.TestCase):
    def test(self):
        harness.require(self.id(), "test", "no-such-program")
unittest.main()
"""


def listed(*command, **variables):
    """Returns the exit status and the final list. The caller's own list and settings stay out of it."""
    environment = {"PATH": os.environ["PATH"], **variables}
    result = run(SCRIPTS / "list-skips.sh", *command, cwd=SCRIPTS.parent, env=environment)
    return result.returncode, result.stdout.split("\n\n")[-1].strip()


class SkipTest(unittest.TestCase):
    def test_an_empty_list_is_stated(self):
        self.assertEqual(listed("true", REQUIRE_PROGRAMS="1"), (0, "Nothing was skipped."))

    def test_each_skip_is_listed_once_on_one_line(self):
        script = '"$0" program b "no b"; "$0" machine a "$1"; "$0" program b "no b"'
        expected = "Skipped:\n  [machine] a: needs root too\n  [program] b: no b"
        self.assertEqual(listed("sh", "-c", script, SKIP, "needs\troot\ntoo"), (0, expected))

    def test_a_failure_keeps_its_status_and_the_list(self):
        status, text = listed("sh", "-c", '"$0" machine a "needs root"; exit 7', SKIP)
        self.assertEqual(status, 7)
        self.assertIn("[machine] a: needs root", text)

    def test_ci_rejects_only_a_missing_program(self):
        self.assertEqual(listed(SKIP, "machine", "a", "no program", REQUIRE_PROGRAMS="1")[0], 0)
        self.assertEqual(listed(SKIP, "program", "a", "no program", REQUIRE_PROGRAMS="1")[0], 1)

    def test_no_skip_rejects_every_skip(self):
        self.assertEqual(listed(SKIP, "machine", "a", "needs root", HOLDFAST_NO_SKIP="1")[0], 1)
        self.assertEqual(listed(sys.executable, "-c", PYTHON_TEST, HOLDFAST_NO_SKIP="1")[0], 1)

    def test_an_unknown_kind_is_rejected(self):
        self.assertEqual(listed(SKIP, "other", "a", "reason")[0], 2)

    def test_a_python_skip_is_listed(self):
        status, text = listed(sys.executable, "-c", PYTHON_TEST)
        self.assertEqual(status, 0)
        self.assertIn("[program] __main__.Test.test: no-such-program is not on the PATH", text)
