"""Runs a suite in network, PID and mount namespaces of its own.

The suite's network namespace is the router. It has no other interface, so nothing outside can be reached.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.compat.harness import output, run, until

ROUTER = "10.0.0.1"
UNSHARE = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]


def obstacle(programs: list[str], group: str) -> tuple[str, str] | None:
    """Returns the kind of skip and its reason."""
    if os.geteuid() != 0:
        return "machine", "needs root"
    if missing := [program for program in programs if not shutil.which(program)]:
        return "program", f"not on the PATH: {', '.join(missing)}; run scripts/install-deps.sh {group}"
    links = "ip link add name router type bridge && ip link add name one type veth peer name other"
    if error := run(*UNSHARE, "sh", "-c", links).stderr.strip():
        return "machine", f"needs namespaces, bridges and veth devices: {error}"
    if not all(os.access(hierarchy, os.W_OK) for hierarchy in cgroup_hierarchies()):
        return "machine", "needs writable cgroups"
    return None


def isolate(command: list[str], defaults: dict[str, str]) -> int:
    """Runs a command in new namespaces, whose end removes all processes, mounts and interfaces."""
    directory = Path(tempfile.mkdtemp(prefix="holdfast-ns-"))
    # Proxies, cloud credentials and the user's own clusters stay outside.
    inherited = {key: value for key, value in os.environ.items() if key.startswith(("HOLDFAST_", "RUST_"))}
    environment = {**defaults, **inherited}
    environment.update(
        PATH=os.environ["PATH"],
        HOME=str(directory),
        TMPDIR=str(directory),
        HOLDFAST_TEST_ISOLATED=str(directory),
    )
    # The shell is the init process, which collects orphans.
    init = ["bash", "-c", 'mount -t tmpfs tmpfs /run && "$@"; exit', "init"]
    child = subprocess.Popen([*UNSHARE, *init, *command], env=environment)
    try:
        return child.wait()
    finally:
        child.kill()
        until("the cgroups are removed", lambda: remove_cgroups(directory.name))
        if keep := os.environ.get("HOLDFAST_KEEP_LOGS"):
            Path(keep).mkdir(parents=True, exist_ok=True)
            for log in (log for depth in range(3) for log in directory.glob("*/" * depth + "*.log")):
                shutil.copy(log, Path(keep) / "-".join(log.relative_to(directory).parts))
        shutil.rmtree(directory)


def remove_cgroups(prefix: str) -> bool:
    for hierarchy in cgroup_hierarchies():
        for top in hierarchy.glob(f"{prefix}-*"):
            for path, _, _ in os.walk(top, topdown=False):
                os.rmdir(path)
    return True


def cgroup_hierarchies() -> list[Path]:
    root = Path("/sys/fs/cgroup")
    if (root / "cgroup.controllers").exists():
        return [root]
    return [path for path in root.iterdir() if not path.is_symlink()]


def create_cgroup(name: str) -> str:
    """Returns the name of a new cgroup, which is removed with the namespaces."""
    cgroup = f"{Path(os.environ['HOLDFAST_TEST_ISOLATED']).name}-{name}"
    for hierarchy in cgroup_hierarchies():
        (hierarchy / cgroup).mkdir()
        for file in ["cpuset.cpus", "cpuset.mems"] if hierarchy.name == "cpuset" else []:
            (hierarchy / cgroup / file).write_text((hierarchy / file).read_text())
    return cgroup


def create_router() -> None:
    for command in ["link set lo up", "link add name router type bridge", "link set router up"]:
        output("ip", *command.split())
    output("ip", "address", "add", f"{ROUTER}/16", "dev", "router")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def create_network(name: str, address: str) -> None:
    """Creates a network namespace that is connected to the router."""
    for command in [
        f"netns add {name}",
        f"link add name {name} master router up type veth peer name eth0 netns {name}",
        f"-n {name} link set lo up",
        f"-n {name} link set eth0 up",
        f"-n {name} address add {address}/16 dev eth0",
        f"-n {name} route add default via {ROUTER}",
    ]:
        output("ip", *command.split())
