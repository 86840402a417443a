"""Runs test suites, after installing and building what they need. Without a name, it lists them.

A name is SUITE, SUITE.MODULE, SUITE.MODULE.CLASS or SUITE.MODULE.CLASS.TEST, or the full name that unittest
prints. With HOLDFAST_BIN set, that binary is tested, and the runner builds nothing.
"""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.integration import isolation
from tests.suites import (
    CARGO,
    LONG_SUITES,
    OTHER_SUITES,
    ROOT,
    SHORT_SUITES,
    SUITES,
    Isolation,
    Suite,
    select,
)

TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or Path.home() / ".cache/holdfast/target").absolute()
TOOLS = TARGET.parent / "tools"
# The exit status of unittest, from Python 3.12, if no test has matched.
NO_TESTS = 5


def install(suite: Suite) -> None:
    if suite.installs and (os.geteuid() == 0 or not suite.needs_root):
        subprocess.check_call(["scripts/install-deps.sh", *suite.installs.split()])


def build(suite: Suite) -> None:
    if suite.builds:
        subprocess.check_call(["scripts/install-deps.sh", "build"])
        cargo = [CARGO, "build", "--profile", "test", "--locked", "--workspace"]
        subprocess.check_call([*cargo, *suite.builds.split()])


def search_path(suite: Suite, inherited: str) -> str:
    directories = [inherited, TOOLS / "bin"]
    if suite.uses_postgres:
        directories += sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    return os.pathsep.join(map(str, directories))


def run_isolated(name: str, settings: Isolation, commands: list[list[str]]) -> list[int]:
    modules = [importlib.import_module(f"tests.integration.{m}") for m in settings.program_lists.split()]
    programs = [program for module in modules for program in module.PROGRAMS]
    if obstacle := isolation.obstacle(programs, SUITES[name].installs):
        kind, reason = obstacle
        return [subprocess.call(["scripts/skip.sh", kind, name, reason])]
    variables = {
        "HOLDFAST_TEST_DEADLINE": str(settings.deadline_seconds),
        "HOLDFAST_TEST_RELEASES": str(TARGET.parent / "releases"),
    }
    for variable, script in settings.variables.items():
        variables[variable] = subprocess.check_output([script], text=True).strip()
    return [isolation.isolate(command, variables) for command in commands]


def run_suite(name: str, tests: list[str], patterns: list[str]) -> bool:
    """Returns whether the tests have passed."""
    suite = SUITES[name]
    if suite.command:
        environment = {**os.environ, "HOLDFAST_TEST_SUITE": name}
        return subprocess.call(["bash", "-euo", "pipefail", "-c", suite.command], env=environment) == 0
    python = str(TOOLS / "python-client/bin/python") if suite.uses_client else sys.executable
    unittest = [python, "-m", "unittest", *(f"-k={pattern}" for pattern in patterns)]
    if suite.isolation:
        statuses = run_isolated(name, suite.isolation, [[*unittest, "--verbose", test] for test in tests])
    elif suite.is_parallel:
        with ThreadPoolExecutor(int(os.environ.get("JOBS") or 2)) as pool:
            statuses = list(pool.map(subprocess.call, [[*unittest, test] for test in tests]))
    else:
        statuses = [subprocess.call([*unittest, "--verbose", *tests])]
    return set(statuses) in ({0}, {0, NO_TESTS})


def list_suites() -> None:
    print("usage: python3 -m tests [-k PATTERN] SUITE[.MODULE[.CLASS[.TEST]]]...")
    groups = {"In make test": SHORT_SUITES, "In make test-integration": LONG_SUITES, "Others": OTHER_SUITES}
    for heading, suites in groups.items():
        print(f"\n{heading}:")
        for name, suite in suites.items():
            print(f"  {name:18}{suite.summary}{'; needs root' if suite.needs_root else ''}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python3 -m tests", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("-k", action="append", default=[], metavar="PATTERN", help="only the matching tests")
    parser.add_argument("--no-install", action="store_true", help="do not install missing programs")
    arguments = parser.parse_intermixed_args()
    if not arguments.names:
        list_suites()
        return 0
    try:
        selection = select(arguments.names)
    except LookupError as error:
        parser.error(str(error))
    if arguments.k and (commands := [name for name in selection if SUITES[name].command]):
        parser.error(f"-k selects Python tests, and {commands[0]} has none")

    given_binary = os.environ.get("HOLDFAST_BIN")
    # Debian installs nginx in /usr/sbin.
    inherited_path = f"{Path.home()}/.cargo/bin:{os.environ['PATH']}:/usr/sbin"
    binary = os.path.abspath(given_binary or TARGET / "debug/holdfast")
    os.environ["CARGO_TARGET_DIR"] = str(TARGET)
    os.chdir(ROOT)
    # The cgroups and the directory of an isolated suite are removed after SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    failed = []
    for name, tests in selection.items():
        suite = SUITES[name]
        os.environ.update(PATH=inherited_path, HOLDFAST_BIN=binary)
        if not suite.builds and not given_binary:
            # Its command may build another profile, and must then test that binary.
            del os.environ["HOLDFAST_BIN"]
        try:
            if not arguments.no_install:
                install(suite)
            if not given_binary:
                build(suite)
            os.environ["PATH"] = search_path(suite, inherited_path)
            has_passed = run_suite(name, tests, arguments.k)
        except subprocess.CalledProcessError as error:
            print(f"tests: cannot prepare {name}: {error}", file=sys.stderr)
            has_passed = False
        if not has_passed:
            failed.append(name)
    if failed:
        print(f"tests: FAILED: {' '.join(failed)}", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
