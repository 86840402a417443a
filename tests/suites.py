"""The table of the test suites, and of what each needs. `python3 -m tests` runs them."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


@dataclass(frozen=True)
class Isolation:
    """Each module runs as root in network, PID and mount namespaces of its own."""

    # Modules of tests.integration. The suite is skipped unless their PROGRAMS are on the PATH.
    program_lists: str
    deadline_seconds: int = 240
    # Variables for the tests, each with the script that prints its value outside the namespaces.
    variables: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Suite:
    summary: str
    # Its modules test_*.py are the suite.
    package: str
    # Groups of scripts/install-deps.sh.
    installs: str = ""
    # Cargo's target selection.
    builds: str = "--bin holdfast"
    # The tests import this checkout's Python client.
    uses_client: bool = False
    # PostgreSQL's server programs are on the PATH.
    uses_postgres: bool = False
    # JOBS modules run at a time.
    is_parallel: bool = False
    # Nothing is installed for other users, who skip the suite.
    needs_root: bool = False
    isolation: Isolation | None = None

    def modules(self) -> list[str]:
        directory = ROOT.joinpath(*self.package.split("."))
        return [f"{self.package}.{path.stem}" for path in sorted(directory.glob("test_*.py"))]


SUITES = {
    "scripts": Suite("the test runners, and the list of skipped tests", "scripts.tests", builds=""),
    "compat": Suite(
        "what the releases stored, and the names and client programs of the previous one",
        "tests.compat",
        installs="test recipes",
        builds="--bins",
        is_parallel=True,
    ),
    "manual": Suite("the commands of the README's tour and of the manual", "tests.manual", installs="test"),
    "examples": Suite(
        "the examples that no other suite runs",
        "tests.integration.demos",
        installs="test",
        builds="--bin holdfast --example cluster",
    ),
    "operations": Suite(
        "renewals, restores, restarts and runbooks, repeated and combined",
        "tests.integration.operations",
        installs="test",
    ),
    "entities": Suite(
        "durable handlers under agents through updates, kills, a move and a restore",
        "tests.integration.entities",
        installs="test sdk",
        uses_client=True,
    ),
    "etcd-programs": Suite(
        "kube-apiserver and Patroni through elections, moves and recoveries",
        "tests.integration",
        installs="integration",
        uses_postgres=True,
    ),
    "monitoring": Suite(
        "the alert rules and the dashboard with a real Prometheus",
        "tests.integration.monitoring",
        installs="monitoring",
    ),
    "console": Suite(
        "every page and action of the web console in headless Chromium",
        "tests.integration.console",
        installs="console",
        uses_client=True,
    ),
    "recipes": Suite(
        "the built-in and the released recipes with real databases",
        "tests.integration.recipes",
        installs="test recipes databases",
        uses_postgres=True,
    ),
    "failover": Suite(
        "a few failovers of Redis, PostgreSQL and MariaDB under network faults",
        "jepsen.failover.tests",
        installs="chaos recipes databases",
    ),
    "kubernetes": Suite(
        "the driver, the agents, the operator and the Helm chart on real Kubernetes clusters",
        "tests.integration.kubernetes",
        installs="test kubernetes",
        builds="--bin holdfast --bin kubernetes-conformance",
        needs_root=True,
        isolation=Isolation("kubernetes.clusters", deadline_seconds=600),
    ),
    "drivers": Suite(
        "the manual's promises on processes, containers and Pods, and examples/shop on three hosts",
        "tests.integration.drivers",
        installs="kubernetes docker",
        needs_root=True,
        isolation=Isolation("kubernetes.clusters drivers.hosts"),
    ),
    "systemd": Suite(
        "the Debian package's units and cgroup v2 limits in a virtual machine",
        "tests.integration.systemd",
        installs="systemd",
        needs_root=True,
    ),
    "setup": Suite(
        "the deployment page on hosts with systemd, and an interrupted `holdfast setup`",
        "tests.integration.setup",
        installs="systemd chaos",
        needs_root=True,
        isolation=Isolation(
            "setup.machines", variables={"HOLDFAST_TEST_ROOT": "tests/integration/setup/build-root.sh"}
        ),
    ),
}
