"""`make test-integration` omits only the parts that have passed completely on the same tree."""

import os
import re
import tempfile
import unittest
from pathlib import Path

from tests.compat.harness import checked, output, run

ROOT = Path(__file__).resolve().parents[2]
# Each part runs the shell command in the variable of its name.
MAKEFILE = "".join(
    f'part-{part}: ; @echo {part} >>../ran; eval "$${part.replace("-", "_")}"\n'
    for part in ["a", "b", "install-c"]
)
ALL = ["a", "b", "install-c"]
SKIP = f"{ROOT}/scripts/skip.sh"


class RunnerTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)
        self.tree = self.dir / "tree"
        self.tree.mkdir()
        self.environment = {"PATH": os.environ["PATH"], "CARGO_TARGET_DIR": str(self.dir / "target")}
        (self.tree / "Makefile").write_text(MAKEFILE)
        self.shell("git init -q; git config user.name test; git config user.email test@example.com")
        self.shell("echo ignored >.gitignore; echo 1 >file; git add -A; git commit -qm first")

    def shell(self, script):
        checked(run("sh", "-ec", script, cwd=self.tree, env=self.environment))

    def ran(self, *arguments, status=0, **variables):
        """Returns the parts that ran, and keeps the output in `summary`."""
        (self.dir / "ran").write_text("")
        runner = ROOT / "scripts/test-integration.py"
        result = run(runner, *arguments, cwd=self.tree, env={**self.environment, **variables})
        self.assertEqual(result.returncode, status, result.stderr)
        self.summary = result.stdout.split("\n\n")[-1]
        return (self.dir / "ran").read_text().split()

    def test_a_part_runs_once_unless_it_is_forced(self):
        self.assertEqual(self.ran("b"), ["b"])
        self.assertIn("Not complete on this tree: a install-c", self.summary)
        self.assertEqual(self.ran(), ["a", "install-c"])
        self.assertEqual(self.ran(), [])
        self.assertIn("Every part has passed", self.summary)
        self.assertEqual(self.ran("--force"), ALL)
        self.assertTrue((self.dir / "integration").is_dir())

    def test_every_file_counts_unless_it_is_ignored(self):
        self.ran("a")
        for change in ["echo 2 >file", "chmod +x file", "touch new", "mv new old", "ln -s x link", "rm file"]:
            self.shell(change)
            self.assertEqual(self.ran("a"), ["a"], change)
        self.shell("touch ignored Makefile")
        self.assertEqual(self.ran("a"), [])

    def test_a_commit_repeats_only_the_parts_that_install_from_git(self):
        self.shell("echo 2 >file; touch new")
        self.ran()
        self.shell("git add -A; git commit -qm second")
        self.assertEqual(self.ran(), ["install-c"])

    def test_a_failure_stops_no_other_part(self):
        self.assertEqual(self.ran(a="false", MAKEFLAGS="i", status=1), ALL)
        self.assertRegex(self.summary, r"a +FAILED.*\n +b +passed")
        self.assertEqual(self.ran(), ["a"])

    def test_a_failure_revokes_an_earlier_pass(self):
        self.ran()
        self.ran("--force", "a", a="false", status=1)
        self.ran("b", b="false", FILTER="name", status=1)
        self.assertEqual(self.ran(), ["a", "b"])

    def test_a_part_during_which_the_tree_changes_is_not_recorded(self):
        for change in ["echo 1 >file", "touch new"]:
            self.shell("touch -t 200001010000 file")
            self.ran("a", a=change)
            self.assertIn("not recorded, because the tree has changed", self.summary)
            self.assertIn("Not complete on this tree: a", self.summary)
        self.shell("rm new")
        self.assertEqual(self.ran("a"), ["a"])

    def test_a_narrowed_run_neither_writes_nor_uses_records(self):
        self.ran("a")
        for variable in ["FILTER", "MODULES", "HOLDFAST_OLDER"]:
            self.assertEqual(self.ran(**{variable: "name"}), ALL)
        self.assertEqual(self.ran(), ["b", "install-c"])

    def test_a_part_with_skips_is_listed_and_runs_again(self):
        for arguments in [[], ["--list"]]:
            self.ran(*arguments, a=f"{SKIP} machine one 'needs root'")
            self.assertRegex(self.summary, r"a +passed with skips.*\n +\[machine\] one: needs root")
            self.assertIn("Not complete on this tree: a\n", self.summary)
        self.assertEqual(self.ran(), ["a"])

    def test_a_missing_program_fails_if_programs_are_required(self):
        self.ran("a", a=f"{SKIP} machine one reason", REQUIRE_PROGRAMS="1")
        self.ran("a", a=f"{SKIP} program one reason", REQUIRE_PROGRAMS="1", status=1)

    def test_a_list_or_an_unknown_part_runs_nothing(self):
        self.assertEqual(self.ran("--list"), [])
        self.assertRegex(self.summary, "a +not run")
        self.assertEqual(self.ran("a", "other", status=2), [])


class DivisionTest(unittest.TestCase):
    def test_the_parts_omit_nothing_of_the_suites_that_they_divide(self):
        parts = re.findall(r"^part-[\w-]+", (ROOT / "Makefile").read_text(), re.MULTILINE)
        commands = output("env", "MAKEFLAGS=", "make", "-C", ROOT, "--dry-run", *parts)
        directories = [ROOT / "tests/integration" / suite for suite in ["operations", "recipes"]]
        modules = [
            f"{directory.name}.{path.stem}"
            for directory in directories
            for path in directory.glob("test_*.py")
        ]
        releases = re.findall(r"\b[0-9a-f]{7,8}\b", (ROOT / "scripts/test-upgrade.sh").read_text())
        steps = re.findall(r"^step_(\w+)\(", (ROOT / "scripts/test-install.sh").read_text(), re.MULTILINE)
        self.assertTrue(modules and releases and steps)
        expected = {*modules, *releases, *(step.replace("_", "-") for step in steps)}
        self.assertEqual(expected - set(commands.split()), set(), "add these to a part in the Makefile")
