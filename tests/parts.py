"""The parts of `make test-integration`, and the files on which the result of each depends.

A file is an input of every part, unless it is a page or belongs to the tests. Those are inputs only of the
parts that import them, have them beside what they import, or name them in `reads`.
"""

from __future__ import annotations

import ast
import fnmatch
import re
from dataclasses import dataclass
from functools import cache
from pathlib import PurePosixPath

from tests.suites import ROOT, SUITES, select

# Patterns are separated by spaces, and * also matches a slash.
SEPARATE_FILES = "*.md docs/* tests/* jepsen/* scripts/tests/* xtask/src/* .ci/*"
# Every manifest affects the features of the binary's dependencies, and a crate may include its README.
COMMON_FILES = "*/Cargo.toml crates/* tests/__main__.py tests/integration/isolation.py"
# A part depends only on its own entries in these.
TABLES = ["tests/parts.py", "tests/suites.py"]

WORKLOADS = "tests/testkit/* tests/checker/* tests/workload/*"
# The pages to which the alerts link.
RUNBOOKS = "docs/operating/*.md docs/guides/changes.md docs/guides/guard.md"


@dataclass(frozen=True)
class Part:
    # Arguments of `python3 -m tests`.
    names: str
    # Patterns of further inputs: pages, Rust test crates, and Python programs that a command starts.
    reads: str = ""
    # It installs from a git URL, so its inputs count in their committed version too.
    reads_commit: bool = False
    # Patterns of the tests that the machine may cause to be skipped. Any other skip leaves the part open.
    accepted_skips: tuple[str, ...] = ()

    def definition(self) -> str:
        """What the tables say about how the part runs."""
        return repr([self.names, *(SUITES[name] for name in select(self.names.split()))])

    def accepts_skip(self, kind: str, test: str) -> bool:
        return kind == "machine" and any(fnmatch.fnmatch(test, name) for name in self.accepted_skips)

    def inputs(self, files: list[str]) -> list[str]:
        """Selects the inputs from all files of the repository."""
        named = {file for file in files if matches(file, self.reads)}
        tests = [test for tests in select(self.names.split()).values() for test in tests]
        programs = [file for file in named if file.endswith(".py")]
        imported = with_imports([*programs, *(f"{test.replace('.', '/')}.py" for test in tests)])
        used_packages = {package_of(file) for file in imported}

        def is_input(file: str) -> bool:
            if file in TABLES:
                return False
            if file in named or file in imported or matches(file, COMMON_FILES):
                return True
            if not matches(file, SEPARATE_FILES):
                return True
            # The programs that the tests start, and their data.
            return package_of(file) in used_packages and not matches(file, "*/test_*.py *.md")

        return [file for file in files if is_input(file)]


def matches(text: str, patterns: str) -> bool:
    return bool(patterns and compiled(patterns).match(text))


@cache
def compiled(patterns: str) -> re.Pattern[str]:
    return re.compile("|".join(map(fnmatch.translate, patterns.split())))


@cache
def package_of(file: str) -> str:
    """The directory that has the file: a Python package, or the file's own if it is in none but `tests`."""
    directories = [str(directory) for directory in PurePosixPath(file).parents]
    packages = (name for name in directories if name != "tests" and (ROOT / name / "__init__.py").exists())
    return next(packages, directories[0])


def with_imports(files: list[str]) -> set[str]:
    """These Python files, and all files of the repository that they import, however indirectly."""
    found: set[str] = set()
    pending = list(files)
    while pending:
        file = pending.pop()
        if file not in found and file not in TABLES and (ROOT / file).is_file():
            found.add(file)
            pending += import_candidates((ROOT / file).read_text())
    return found


@cache
def import_candidates(source: str) -> list[str]:
    """The files that the absolute imports of a module may refer to."""
    modules = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules += [node.module, *(f"{node.module}.{alias.name}" for alias in node.names)]
    return [f"{module.replace('.', '/')}.py" for module in modules]


# In the order in which they run. Each must fit in an hour on two slow cores, after `build`.
PARTS = {
    "build": Part("build"),
    "demos": Part("examples demos", reads="tests/integration/*/demo_*.py tests/e2e/src/* tests/testkit/*"),
    "long": Part("long", reads=f"tests/sim/* {WORKLOADS}"),
    "rustdoc": Part("rustdoc", reads="*.rs"),
    "chaos": Part(
        "chaos-secure chaos-voters chaos-amnesia chaos-entities chaos-archive sim-archive",
        reads=f"jepsen/run jepsen/src/* tests/sim/src/* {WORKLOADS}",
    ),
    "operations": Part(
        "operations.test_access operations.test_etcd_clients"
        " operations.test_restores operations.test_runbooks"
    ),
    "entities": Part("entities"),
    "certificates": Part("operations.test_certificates"),
    "programs": Part("etcd-programs monitoring", reads=RUNBOOKS),
    "console": Part("console"),
    "redis": Part("recipes.test_redis recipes.test_redis_hooks recipes.test_redis_scripts"),
    "redis-sharded": Part("recipes.test_redis_cluster recipes.test_redis_sentinel"),
    "redis-passwords": Part("recipes.test_redis_passwords"),
    "postgres": Part("recipes.test_postgres recipes.test_postgres_settings"),
    "postgres-faults": Part("recipes.test_postgres_faults recipes.test_postgres_recovery"),
    "postgres-slots": Part("recipes.test_postgres_slots"),
    "postgres-users": Part("recipes.test_first_apply recipes.test_postgres_users"),
    "postgres-upgrade": Part("recipes.test_postgres_upgrade"),
    "second-day": Part("recipes.test_online_changes recipes.test_pooler recipes.test_drills"),
    "backups": Part("recipes.test_backups"),
    "mariadb": Part("recipes.test_mariadb"),
    "recipe-rules": Part("recipes.test_rules", accepted_skips=("*.test_ipv6",)),
    "recipe-sequences": Part("recipes.test_sequences"),
    "recipe-upgrades": Part("recipes.test_released"),
    "recipe-updates": Part("recipes.test_automatic_update"),
    "failover": Part("failover", reads="jepsen/run-failover tests/integration/failover/*"),
    # It builds the previous release, which `encryption` and `kubernetes` need too.
    "upgrade": Part("upgrade", reads="tests/compat/upgrade.py tests/released-client/*"),
    "encryption": Part("encryption"),
    "kubernetes": Part("kubernetes"),
    "drivers": Part("drivers", reads="docs/guides/containers.md"),
    "systemd": Part("systemd"),
    "setup": Part("setup", reads="docs/operating/deploy.md docs/reference/setup.md"),
    # The packages contain the manual.
    "install-packages": Part(
        "install-packages",
        reads="docs/* deploy/README.md",
        accepted_skips=("installation of the Debian package",),
    ),
    "install-clients": Part("install-clients", reads="clients/*", reads_commit=True),
    "install-cargo": Part("install-cargo", reads_commit=True),
}
