"""Regenerates golden/ from a release. Never run it against a development build.

Usage: HOLDFAST_BIN=RELEASED-BINARY python3 generate.py fixture | surface RELEASED-SOURCE-DIRECTORY
"""

import json
import subprocess
import sys
from pathlib import Path

import fixture
import surface
from harness import GOLDEN, Sandbox
from tour import Tour

# RocksDB records the host name, and the agent records its absolute path and the boot id. Private
# namespaces replace all three with neutral values.
NEUTRAL_DIRECTORY = Path("/srv/holdfast-fixture")
ISOLATE = f"""
hostname localhost
mount -t tmpfs tmpfs {NEUTRAL_DIRECTORY.parent}
mkdir {NEUTRAL_DIRECTORY}
echo 00000000-0000-0000-0000-000000000000 > {NEUTRAL_DIRECTORY.parent}/boot_id
mount --bind {NEUTRAL_DIRECTORY.parent}/boot_id /proc/sys/kernel/random/boot_id
exec "$@"
"""

# Only what every tour observes is independent of timing.
TOURS = 3


def write(name, value):
    """Writes an object with one line per key."""
    lines = [f"{json.dumps(key)}: {json.dumps(item)}" for key, item in value.items()]
    (GOLDEN / name).write_text("{\n" + ",\n".join(lines) + "\n}\n")


def write_surface(source):
    definitions = surface.protobuf(source / "proto")
    (GOLDEN / "protobuf.txt").write_text("\n".join(definitions) + "\n")
    with Sandbox() as sandbox:
        write("command-line.json", surface.command_line(sandbox))
        write("config.json", surface.config(sandbox))
        write("services.json", surface.service_files(sandbox))
    rpcs = [line.split()[1] for line in definitions if line.startswith("rpc ")]

    def tour(_):
        with Sandbox() as sandbox:
            return Tour(sandbox).run(rpcs)

    lines = set.intersection(*surface.parallel(tour, range(TOURS)))
    typed = {line.split(": ")[0] for line in lines if ": " in line}
    (GOLDEN / "tour.txt").write_text("\n".join(sorted(lines - typed)) + "\n")


if __name__ == "__main__":
    if sys.argv[1:] == ["fixture"]:
        unshare = ["unshare", "--map-root-user", "--uts", "--mount", "sh", "-ec", ISOLATE, "sh"]
        subprocess.run([*unshare, sys.executable, __file__, "isolated-fixture"], check=True)
    elif sys.argv[1:] == ["isolated-fixture"]:
        write("fixture.json", fixture.generate(NEUTRAL_DIRECTORY))
    elif len(sys.argv) == 3 and sys.argv[1] == "surface":
        write_surface(Path(sys.argv[2]))
    else:
        sys.exit(__doc__)
