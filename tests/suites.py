"""The table of the test suites, and of what each needs. `python3 -m tests` runs them."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CARGO = "scripts/cargo.sh"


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
    """Either Python tests or a shell command."""

    summary: str
    # The package whose modules test_*.py are the suite.
    package: str = ""
    # Bash runs it in the repository's root, with CARGO_TARGET_DIR set.
    command: str = ""
    # Groups of scripts/install-deps.sh.
    installs: str = ""
    # Cargo's target selection. Unless it is empty, HOLDFAST_BIN names the binary.
    builds: str = "--bin holdfast"
    # The tests import this checkout's Python client.
    uses_client: bool = False
    # PostgreSQL's server programs are on the PATH.
    uses_postgres: bool = False
    # JOBS modules run at a time.
    is_parallel: bool = False
    # Nothing is installed for other users, who cannot run the suite.
    needs_root: bool = False
    isolation: Isolation | None = None

    def modules(self) -> list[str]:
        if not self.package:
            return []
        directory = ROOT.joinpath(*self.package.split("."))
        return [f"{self.package}.{path.stem}" for path in sorted(directory.glob("test_*.py"))]


def script(summary: str, command: str, installs: str = "build") -> Suite:
    """A command that builds its own programs."""
    return Suite(summary, command=command, installs=installs, builds="")


def chaos(summary: str, arguments: str) -> Suite:
    command = f"scripts/test-chaos.sh {arguments}"
    programs = "--bin holdfast --bin jepsen --lib"
    return Suite(summary, command=command, installs="chaos", builds=programs, needs_root=True)


# `make test` runs these, and `make check`.
SHORT_SUITES = {
    "rust": script("the unit and end-to-end tests", "scripts/test-rust.sh short", installs="build test"),
    "doc": script("the examples in the crates' documentation", f"{CARGO} test --locked --workspace --doc"),
    "scripts": Suite("the test runners, and the list of skipped tests", "scripts.tests", builds=""),
    "compat": Suite(
        "what the releases stored, and the names and client programs of the previous one",
        "tests.compat",
        installs="test recipes mariadb",
        builds="--bins",
        is_parallel=True,
    ),
    "manual": Suite("the commands of the README's tour and of the manual", "tests.manual", installs="test"),
    "compose": Suite(
        "docker-compose.yml, with killed containers", command='scripts/test-compose.sh "$HOLDFAST_BIN"'
    ),
    "chaos": chaos(
        "30 s of killed controllers and power loss",
        "--workload kv,register,set --nemesis power,kill --nodes 3 --time 30s --rate 20",
    ),
}

# `make test-integration` runs these, divided into the parts of tests/parts.py.
LONG_SUITES = {
    "build": Suite(
        "the test programs install, and the binary builds and starts",
        command='"$HOLDFAST_BIN" --version',
        installs="test",
    ),
    "long": script(
        "the Rust tests that need minutes: crash points, damaged files, old seeds and large histories",
        "scripts/test-rust.sh long",
        installs="build test",
    ),
    "rustdoc": script(
        "the documentation of all crates, without a warning",
        f"RUSTDOCFLAGS='-D warnings' {CARGO} doc --locked --workspace --no-deps",
    ),
    # Those that use the test profile come first, because the last build wins.
    "demos": script(
        "every demo, with an outage of 40 s",
        "make --keep-going demo-elastic demo-zones demo demo-outage demo-redis OUTAGE=40",
    ),
    # Only faults whose effect is nearly always observed, because two minutes inject each just a few times.
    "chaos-secure": chaos(
        "all workloads under mixed faults, with TLS and authorization",
        "--secure --workload all --nodes 3 --time 2m --gap 500 2500 --rate 20"
        " --nemesis clock,cut,full,kill,loss,members,pause,power,reset,restart,slow,wipe",
    ),
    # The logs are short, so that successors need a full state transfer even on a slow machine.
    "chaos-voters": chaos(
        "destroyed and replaced controllers in a secure cluster with five voters",
        "--secure --workload kv,register,set --nodes 6 --voters 5 --zones 3 --partitions 2 --time 2m"
        " --log-entries 50 --gap 500 2500 --rate 10 --nemesis cut,destroy,kill,members,pause,power",
    ),
    "chaos-amnesia": chaos(
        "controllers whose logs are damaged, or whose disks return from an earlier copy",
        "--workload kv,register,set --nodes 3 --partitions 2 --time 2m --gap 500 2500 --rate 10"
        " --nemesis clock,cut,damaged-log,lost-tail,old-disk",
    ),
    "chaos-entities": chaos(
        "killed, paused and cut off entity members and controllers",
        "--secure --workload entities --nodes 3 --partitions 1 --time 1m --gap 500 2500 --rate 10"
        " --nemesis cut,kill,pause,member-cut,member-kill,member-pause,member-restart",
    ),
    "chaos-archive": chaos(
        "moves of namespaces and restores to random times under faults",
        "--workload archive,balancer,moves --nodes 3 --partitions 2 --time 1m --rate 20"
        " --nemesis cut,kill,pause,power,repository",
    ),
    "sim-archive": Suite(
        "simulated moves and restores to random times, with two seeds",
        command='"$CARGO_TARGET_DIR/debug/sim" --seeds 2..4 --jobs "${JOBS:-2}"'
        " --workloads archive,balancer,moves --faults kill,cut,repository,speed",
        builds="--bin sim",
    ),
    "upgrade": Suite(
        "a rolling upgrade from the previous release under load; builds that release once",
        command='scripts/test-upgrade.sh "$HOLDFAST_BIN"',
        installs="test recipes",
    ),
    "install-packages": script(
        "the tarball and the Debian package, outside the checkout",
        'make build; scripts/test-install.sh "$CARGO_TARGET_DIR/dist/holdfast" tarball deb lintian',
        installs="build test packages",
    ),
    "install-clients": Suite(
        "the Python client from git and from a wheel, and the packages of the client crates",
        command='scripts/test-install.sh "$HOLDFAST_BIN" python cargo-package',
        installs="test",
    ),
    "install-cargo": Suite(
        "`cargo install` from git", command='scripts/test-install.sh "$HOLDFAST_BIN" cargo-install'
    ),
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
    "encryption": Suite(
        "databases and entities on a cluster with TLS, under a packet capture",
        "tests.integration.encryption",
        installs="test sdk recipes databases chaos",
        uses_client=True,
        uses_postgres=True,
        needs_root=True,
        isolation=Isolation("encryption.cluster"),
    ),
    "failover": Suite(
        "a few failovers of Redis, PostgreSQL and MariaDB under network faults",
        "tests.integration.failover",
        installs="chaos recipes databases",
    ),
    "kubernetes": Suite(
        "the driver, the agents, the operator and the Helm chart on real Kubernetes clusters",
        "tests.integration.kubernetes",
        installs="test kubernetes",
        builds="--bin holdfast --bin kubernetes-conformance --bin example-counter",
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

# These run only when they are named. Environment variables set their extent.
OTHER_SUITES = {
    "sim-messages": script(
        "Raft alone in the simulator, for ten times as long per seed: SEEDS=0..200",
        f"{CARGO} build --profile sim --locked --workspace --bin sim;"
        ' "$CARGO_TARGET_DIR/sim/sim" --messages --seeds "${SEEDS:-0..200}" --jobs "${JOBS:-2}"',
    ),
    "rollouts": script(
        "the invariants of rollouts on model hosts: SEEDS=0..200",
        'HOLDFAST_SEEDS="${SEEDS:-0..200}" make unit CRATE=planner FILTER="rollout_model --nocapture"',
    ),
    "injected-bugs": script(
        "each injected bug, which the simulator must find: SEEDS=0..500", "scripts/injected-bugs.sh"
    ),
    "fuzz": script(
        'coverage-guided fuzzing: RUNS=1000000 or TIME=seconds for each of TARGETS="commands ..."',
        "scripts/fuzz.sh ${TARGETS:-}",
    ),
    "mutants": script(
        "mutation tests, with cargo-mutants: SHARD=0/20 of CRATES", "scripts/mutants.sh ${CRATES:-}"
    ),
    "second-opinion": script(
        "our linearizability checker against porcupine-rs on a million histories",
        "manifest=--manifest-path=tests/checker/second-opinion/Cargo.toml;"
        f" {CARGO} fmt $manifest -- --check; {CARGO} test --release --locked $manifest",
    ),
    "chaos-failover": Suite(
        "FAILOVERS=100 failovers each of Redis, PostgreSQL and MariaDB",
        command="status=0; for recipe in redis postgres mariadb; do"
        ' jepsen/run-failover chaos $recipe --holdfast "$HOLDFAST_BIN" --failovers "${FAILOVERS:-100}"'
        " || status=$?; done; exit $status",
        installs="chaos recipes databases",
        needs_root=True,
    ),
    "recovery": Suite(
        "how long requests pause after each kind of fault: ROUNDS=20",
        command="status=0; for load in 1 64 '64 --probers 64 --every 20'; do"
        ' jepsen/run recovery --partitions $load --rounds "${ROUNDS:-20}" || status=$?; done; exit $status',
        builds="",
        needs_root=True,
    ),
    "screenshots": Suite(
        "takes the console's screenshots in docs/images",
        command='"$CARGO_TARGET_DIR/../tools/python-client/bin/python"'
        " -m tests.integration.console.screenshots docs/images",
        installs="console",
    ),
}

SUITES = SHORT_SUITES | LONG_SUITES | OTHER_SUITES


def select(names: list[str]) -> dict[str, list[str]]:
    """Returns the names for unittest, by suite. Raises LookupError for a name that no suite has."""
    selection: dict[str, list[str]] = {}
    for name in names:
        if name in SUITES:
            selection.setdefault(name, []).extend(SUITES[name].modules())
        else:
            suite, test = resolve(name)
            selection.setdefault(suite, []).append(test)
    return selection


def resolve(name: str) -> tuple[str, str]:
    """Returns the suite and the full name of a module, a class or a test."""
    for suite_name, suite in SUITES.items():
        for prefix in [f"{suite.package}.", f"{suite_name}."]:
            rest = name.removeprefix(prefix)
            module = ROOT.joinpath(*suite.package.split("."), f"{rest.partition('.')[0]}.py")
            if suite.package and name.startswith(prefix) and module.exists():
                return suite_name, f"{suite.package}.{rest}"
    raise LookupError(f"there is no suite or module {name}; `python3 -m tests` lists the suites")
