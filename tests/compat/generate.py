"""Regenerates golden/RELEASE from that release's binary. Never run it against a development build.

Usage: HOLDFAST_BIN=RELEASED-BINARY python3 -m tests.compat.generate RELEASE [PART...]

A part is named after the file that it writes. The default is all parts of the release. Only the previous
release has parts other than its stored data.
"""

import functools
import json
import lzma
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.compat import (
    applications,
    archive_fixture,
    cluster_fixture,
    fixture,
    postgres_fixture,
    surface,
    zones_fixture,
)
from tests.compat.applications import ROOT, Hosts, sources
from tests.compat.database_fixture import DATABASES
from tests.compat.feature_tour import FeatureTour
from tests.compat.harness import GOLDEN, RELEASE, Sandbox
from tests.compat.operations_tour import OperationsTour
from tests.compat.tour import Tour
from tests.compat.workload_tour import WorkloadTour

FIXTURES = {
    "3b18888": {"fixture": fixture.generate},
    "7c20a0b": {"fixture": cluster_fixture.generate},
    "a3f745fc": {
        "fixture": archive_fixture.generate,
        "postgres": functools.partial(postgres_fixture.generate, "a3f745fc"),
    },
    "b7dd4a79": {
        "fixture": zones_fixture.generate,
        "postgres": functools.partial(postgres_fixture.generate, "b7dd4a79"),
        **{recipe: database.generate for recipe, database in DATABASES.items()},
    },
}
SOURCES = {"python-sdk": applications.SDK_SOURCES, "recipes": ["recipes"]}
OTHER_TOURS = {"feature-tour": FeatureTour, "operations-tour": OperationsTour, "workload-tour": WorkloadTour}
READERS = {"command-line": surface.command_line, "config": surface.config, "services": surface.service_files}
SURFACE = [*SOURCES, "protobuf", "metrics", *READERS, "tour", *OTHER_TOURS]

# RocksDB records the host name, and the agent records its absolute path and the boot id. Private
# namespaces replace all three with neutral values, and take with them whatever the instances leave behind.
NEUTRAL_DIRECTORY = Path("/srv/holdfast-fixture")
UNSHARE = ["unshare", "--uts", "--mount", "--net", "--pid", "--fork", "--mount-proc"]
ISOLATE = f"""
hostname localhost
ip link set lo up
mount -t tmpfs tmpfs /dev/shm
mount -t tmpfs tmpfs {NEUTRAL_DIRECTORY.parent}
mkdir {NEUTRAL_DIRECTORY}
echo 00000000-0000-0000-0000-000000000000 > {NEUTRAL_DIRECTORY.parent}/boot_id
mount --bind {NEUTRAL_DIRECTORY.parent}/boot_id /proc/sys/kernel/random/boot_id
FIXTURE_IS_ISOLATED=1 "$@"
"""

# Only what every tour observes is independent of timing.
TOURS = 3

# What these keys hold depends on the machine's load, in a way that consecutive tours would agree on.
UNSTABLE = re.compile(
    r"json (rebalance \$\.(notes|moves)\[|.*\.utilization[.:]"
    r"|service describe \$\.load[.:]|.*\.(positions|permits)\.)"
)


def write(path, value):
    """Writes an object with one line per key."""
    lines = [f"{json.dumps(key)}: {json.dumps(item)}" for key, item in value.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def write_tour(path, run):
    """The tours wait for the lines that the file has already, so that none is lost to timing."""
    known = path.read_text().splitlines() if path.exists() else []

    def tour(_):
        with Hosts() as sandbox:
            return run(sandbox, known)

    lines = {line for line in set.intersection(*map(tour, range(TOURS))) if not UNSTABLE.match(line)}
    typed = {line.split(": ")[0] for line in lines if ": " in line}
    path.write_text("\n".join(sorted(lines - typed)) + "\n")


def write_protobuf(release):
    with tempfile.TemporaryDirectory() as scratch:
        subprocess.run(["tar", "-x", "-C", scratch], input=sources(release, "proto"), check=True)
        definitions = surface.protobuf(Path(scratch, "proto"))
    (GOLDEN / release / "protobuf.txt").write_text("\n".join(definitions) + "\n")


def write_fixture(release, part):
    """Runs this program again in private namespaces, and writes the archive there."""
    if "FIXTURE_IS_ISOLATED" not in os.environ:
        # Root needs no user namespace, in which the user of PostgreSQL would not exist.
        user = ["--map-root-user"] if os.geteuid() else []
        command = [sys.executable, "-m", __spec__.name, release, part]
        subprocess.run([*UNSHARE, *user, "sh", "-ec", ISOLATE, "sh", *command], check=True)
    else:
        write(GOLDEN / release / f"{part}.json", FIXTURES[release][part](NEUTRAL_DIRECTORY))


def write_part(release, part):
    path = GOLDEN / release / part
    if part in FIXTURES[release]:
        write_fixture(release, part)
    elif part in SOURCES:
        path.with_suffix(".tar.xz").write_bytes(lzma.compress(sources(release, *SOURCES[part])))
    elif part == "protobuf":
        write_protobuf(release)
    elif part == "metrics":
        show = ["git", "show", f"{release}:docs/reference/metrics.md"]
        lines = surface.metrics(subprocess.check_output(show, cwd=ROOT, text=True))
        path.with_suffix(".txt").write_text("\n".join(lines) + "\n")
    elif part == "tour":
        definitions = path.with_name("protobuf.txt").read_text().splitlines()
        rpcs = [line.split()[1] for line in definitions if line.startswith("rpc ")]
        write_tour(path.with_suffix(".txt"), lambda *arguments: Tour(*arguments).run(rpcs))
    elif part in OTHER_TOURS:
        write_tour(path.with_suffix(".txt"), lambda *arguments: OTHER_TOURS[part](*arguments).run())
    else:
        with Sandbox() as sandbox:
            write(path.with_suffix(".json"), READERS[part](sandbox))


def main(release="", *parts):
    if release not in FIXTURES:
        sys.exit(__doc__)
    known = [*(SURFACE if release == RELEASE else []), *FIXTURES[release]]
    if not set(parts) <= set(known):
        sys.exit(f"the parts of {release} are: {' '.join(known)}")
    for part in parts or known:
        write_part(release, part)


if __name__ == "__main__":
    main(*sys.argv[1:])
