"""`make test-integration` omits only the parts that have passed completely with the same inputs."""

import ast
import fnmatch
import os
import re
import shutil
import tempfile
import unittest
from pathlib import Path

from tests.compat.harness import checked, output, run
from tests.parts import PARTS
from tests.suites import LONG_SUITES, ROOT, select

# Each suite runs the shell command in the variable of its name.
SUITES = """
SUITES = {name: script(name, f'echo {name} >>../ran; eval "${{{name}:-}}"', installs="") for name in "abc"}
"""
TABLE = """
PARTS = {
    "a": Part("a", accepted_skips=("*.test_ipv6",)),
    "b": Part("b", reads="docs/b.md"),
    "c": Part("c", reads_commit=True),
}
"""
ALL = ["a", "b", "c"]
SKIP = f"{ROOT}/scripts/skip.sh"
RUNNER = """scripts/test-integration.py tests/__init__.py tests/__main__.py tests/suites.py tests/parts.py
tests/integration/isolation.py tests/compat/harness.py tests/compat/wire.py"""


class RunnerTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)
        self.tree = self.dir / "tree"
        self.tree.mkdir()
        self.environment = {"PATH": os.environ["PATH"], "CARGO_TARGET_DIR": str(self.dir / "target")}
        for file in RUNNER.split():
            (self.tree / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, self.tree / file)
        for file, table in [("suites.py", SUITES), ("parts.py", TABLE)]:
            with (self.tree / "tests" / file).open("a") as source:
                source.write(table)
        self.shell("git init -q; git config user.name test; git config user.email test@example.com")
        self.shell(
            "printf 'ignored\\n__pycache__' >.gitignore; echo 1 >file; git add -A; git commit -qm first"
        )

    def shell(self, script):
        checked(run("sh", "-ec", script, cwd=self.tree, env=self.environment))

    def ran(self, *arguments, status=0, **variables):
        """Returns the parts that ran, and keeps the output in `summary`."""
        (self.dir / "ran").write_text("")
        runner = self.tree / "scripts/test-integration.py"
        result = run(runner, *arguments, cwd=self.tree, env={**self.environment, **variables})
        self.assertEqual(result.returncode, status, result.stderr)
        self.summary = result.stdout.split("\n\n")[-1]
        return (self.dir / "ran").read_text().split()

    def test_a_part_runs_once_unless_it_is_forced(self):
        self.assertEqual(self.ran("b"), ["b"])
        self.assertIn("Not complete on this tree: a c", self.summary)
        self.assertEqual(self.ran(), ["a", "c"])
        self.assertEqual(self.ran(), [])
        self.assertIn("Every part has passed", self.summary)
        self.assertEqual(self.ran("--force"), ALL)
        self.assertTrue((self.dir / "integration").is_dir())

    def test_every_source_file_counts_unless_it_is_ignored(self):
        self.ran("a")
        for change in ["echo 2 >file", "chmod +x file", "touch new", "mv new old", "ln -s x link", "rm file"]:
            self.shell(change)
            self.assertEqual(self.ran("a"), ["a"], change)
        self.shell("touch ignored .gitignore")
        self.assertEqual(self.ran("a"), [])

    def test_a_commit_repeats_only_the_parts_that_install_from_git(self):
        self.shell("echo 2 >file; touch new")
        self.ran()
        self.shell("git add -A; git commit -qm second")
        self.assertEqual(self.ran(), ["c"])

    def test_a_page_repeats_only_the_parts_that_read_it(self):
        self.ran()
        self.shell("mkdir docs; touch README.md docs/a.md; git add -A; git commit -qm pages")
        self.assertEqual(self.ran(), [])
        self.shell("touch docs/b.md")
        self.assertEqual(self.ran(), ["b"])
        self.ran("--force", "a", a="echo edited >docs/a.md")
        self.assertNotIn("not recorded", self.summary)

    def test_an_entry_of_the_table_repeats_only_its_part(self):
        self.ran()
        self.shell("""echo 'SUITES["b"] = script("", "echo b >>../ran", installs="")' >>tests/suites.py""")
        self.assertEqual(self.ran(), ["b"])

    def test_only_a_declared_skip_of_the_machine_counts_as_a_pass(self):
        declared = f"{SKIP} machine Test.test_ipv6 'needs IPv6'"
        self.ran("a", "b", a=declared, b=declared)
        self.assertRegex(self.summary, r"a +passed.*\n +\[machine\] Test.test_ipv6: needs IPv6")
        self.assertIn("Not complete on this tree: b c", self.summary)
        for skips in [declared.replace(" machine ", " program "), f"{declared}; {SKIP} machine other reason"]:
            self.ran("--force", "a", a=skips)
            self.assertIn("Not complete on this tree: a b c", self.summary)

    def test_a_failure_stops_no_other_part(self):
        self.assertEqual(self.ran(a="false", MAKEFLAGS="i", status=1), ALL)
        self.assertRegex(self.summary, r"a +FAILED.*\n +b +passed")
        self.assertEqual(self.ran(), ["a"])

    def test_a_failure_revokes_an_earlier_pass(self):
        self.ran()
        self.ran("--force", "a", a="false", status=1)
        self.ran("b", b="false", HOLDFAST_BIN="other", status=1)
        self.assertEqual(self.ran(), ["a", "b"])

    def test_a_part_whose_inputs_change_while_it_runs_is_not_recorded(self):
        for change in ["echo 1 >file", "touch new"]:
            self.shell("touch -t 200001010000 file")
            self.ran("a", a=change)
            self.assertIn("not recorded, because its inputs have changed", self.summary)
            self.assertIn("Not complete on this tree: a", self.summary)
        self.shell("rm new")
        self.assertEqual(self.ran("a"), ["a"])

    def test_a_run_with_another_binary_neither_writes_nor_uses_records(self):
        self.ran("a")
        for variable in ["HOLDFAST_BIN", "HOLDFAST_OLDER"]:
            self.assertEqual(self.ran(**{variable: "name"}), ALL)
        self.assertEqual(self.ran(), ["b", "c"])

    def test_a_part_with_skips_is_listed_and_runs_again(self):
        for arguments in [[], ["--list"]]:
            self.ran(*arguments, a=f"{SKIP} machine one 'needs root'")
            self.assertRegex(self.summary, r"a +open because of skips.*\n +\[machine\] one: needs root")
            self.assertIn("Not complete on this tree: a\n", self.summary)
        self.assertEqual(self.ran(), ["a"])

    def test_a_missing_program_fails_if_programs_are_required(self):
        self.ran("a", a=f"{SKIP} machine one reason", REQUIRE_PROGRAMS="1")
        self.ran("a", a=f"{SKIP} program one reason", REQUIRE_PROGRAMS="1", status=1)

    def test_a_list_or_an_unknown_part_runs_nothing(self):
        self.assertEqual(self.ran("--list"), [])
        self.assertRegex(self.summary, "a +not run")
        self.assertEqual(self.ran("a", "other", status=2), [])


class TableTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        listed = output("git", "-C", ROOT, "ls-files", "--cached", "--others", "--exclude-standard")
        cls.files = [file for file in listed.splitlines() if (ROOT / file).exists()]
        cls.inputs = {name: set(part.inputs(cls.files)) for name, part in PARTS.items()}

    def readers(self, file):
        self.assertIn(file, self.files)
        return {name for name, inputs in self.inputs.items() if file in inputs}

    def test_the_parts_omit_nothing_of_the_long_suites(self):
        selected = select([name for part in PARTS.values() for name in part.names.split()])
        expected = {name: suite.modules() for name, suite in LONG_SUITES.items()}
        self.assertEqual({name: sorted(modules) for name, modules in selected.items()}, expected)

    def test_the_suites_omit_no_step_of_the_installation(self):
        steps = re.findall(r"^step_(\w+)\(", (ROOT / "scripts/test-install.sh").read_text(), re.MULTILINE)
        words = {word.replace("-", "_") for suite in LONG_SUITES.values() for word in suite.command.split()}
        self.assertTrue(steps)
        self.assertEqual(set(steps) - words, set())

    def test_a_file_is_an_input_of_the_parts_that_use_it(self):
        self.assertEqual(self.readers("Cargo.lock"), set(PARTS))
        self.assertEqual(self.readers("README.md"), set())
        self.assertEqual(self.readers("docs/operating/deploy.md"), {"programs", "setup", "install-packages"})
        self.assertEqual(self.readers("tests/integration/recipes/test_mariadb.py"), {"mariadb"})
        self.assertEqual(self.readers("tests/integration/entities/payroll.py"), {"entities"})
        importers = self.readers("tests/integration/recipes/deployment.py")
        self.assertLessEqual({"redis", "demos", "kubernetes"}, importers)
        self.assertNotIn("long", importers)

    def test_each_page_that_a_test_opens_is_an_input(self):
        for name, inputs in self.inputs.items():
            for file in (file for file in inputs if file.startswith("tests/") and file.endswith(".py")):
                nodes = ast.walk(ast.parse((ROOT / file).read_text()))
                texts = {node.value for node in nodes if isinstance(node, ast.Constant)}
                pages = {text for text in texts & set(self.files) if text.endswith(".md")}
                self.assertEqual(pages - inputs, set(), f"add these to `reads` of the part {name}")

    def test_each_page_that_an_alert_links_to_is_an_input(self):
        alerts = (ROOT / "deploy/monitoring/alerts.yml").read_text()
        pages = set(re.findall(r"runbook_url: (docs/\S+)#", alerts))
        self.assertTrue(pages)
        self.assertEqual(pages - self.inputs["programs"], set())

    def test_each_pattern_matches_a_file(self):
        for name, part in PARTS.items():
            for pattern in part.reads.split():
                self.assertTrue(fnmatch.filter(self.files, pattern), f"{pattern} of the part {name}")
