"""Debian hosts with their own disks, addresses, users and systemd, on which the package is installed.

Use them only in the namespaces that the test runner creates. The test is on the hosts' network, at
10.0.0.254.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any

from tests.compat.harness import DEADLINE, binary, checked, output, run, spawn, until

PROGRAMS = ["mmdebstrap", "dpkg-shlibdeps", "ip", "setpriv"]
HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
NAMES = ["one", "two", "three", "four"]
SYSTEMD = ["/sbin/init"]
# The shell collects orphans.
NO_SYSTEMD = ["/bin/bash", "-c", "/bin/sleep infinity & wait"]
CGROUPS = Path("/run/cgroup")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"


class Machine:
    def __init__(self, site: Site, name: str, number: int) -> None:
        self.site, self.name, self.address = site, name, f"10.0.0.{number}"
        self.disk = site.dir / name
        self.cgroup = CGROUPS / f"{Path(os.environ['HOLDFAST_TEST_ISOLATED']).name}-{name}"
        self.child: subprocess.Popen[bytes] | None = None

    def boot(self, init: list[str] = SYSTEMD) -> Machine:
        name = self.name
        for command in [
            f"netns add {name}",
            f"link add name {name} master site up type veth peer name eth0 netns {name}",
            f"-n {name} link set lo up",
            f"-n {name} link set eth0 address 02:00:00:00:00:{self.address.split('.')[3]:0>2} up",
            f"-n {name} address add {self.address}/24 dev eth0",
        ]:
            output("ip", *command.split())
        self.cgroup.mkdir()
        enter = ["bash", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', self.cgroup]
        enter += ["nsenter", f"--net=/run/netns/{name}", "unshare", "--pid", "--kill-child"]
        enter += ["--mount", "--uts", "--ipc", "--cgroup"]
        arguments = [name, self.site.image, self.disk, self.site.shared, *init]
        self.child = spawn(self.site.dir / f"{name}.log", *enter, HERE / "boot.sh", *arguments)
        children = Path(f"/proc/{self.child.pid}/task/{self.child.pid}/children")
        self.init = int(until(f"{name} has a process", lambda: children.read_text().split())[0])
        until(f"{name} is up", Path(f"/proc/{self.init}/root/run/booted").exists)
        if init == SYSTEMD:
            state = "systemctl is-system-running --wait"
            until(f"{name} has booted", lambda: self.run(state).stdout.strip() in ("running", "degraded"))
        return self

    def cut_power(self) -> None:
        if self.child:
            output("ip", "link", "delete", self.name)
            output("ip", "netns", "delete", self.name)
            self.child.kill()
            self.child.wait()
            self.child = None
            until("the cgroups are removed", self.remove_cgroups)

    def remove_cgroups(self) -> bool:
        for path, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(path)
        return True

    def shut_down(self) -> None:
        # This signal asks systemd to power off.
        os.kill(self.init, signal.SIGRTMIN + 4)
        self.child.wait(2 * DEADLINE)
        self.cut_power()

    def erase(self) -> None:
        self.cut_power()
        shutil.rmtree(self.disk, ignore_errors=True)

    def command(self, script: str) -> list[str]:
        namespaces = ["--pid", "--mount", "--net", "--uts", "--ipc", "--cgroup", "--root", "--wdns=/root"]
        environment = ["/usr/bin/env", "-i", "HOME=/root", f"PATH={PATH}"]
        return ["nsenter", f"--target={self.init}", *namespaces, *environment, "bash", "-ec", script]

    def run(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a script as root. It ends at the first command that fails."""
        return run(*self.command(script), stdin=stdin)

    def shell(self, script: str, stdin: str = "") -> str:
        return checked(self.run(script, stdin)).strip()

    def json(self, arguments: str) -> Any:
        return json.loads(self.shell(f"holdfast -o json {arguments}"))

    def invite(self, flags: str = "") -> str:
        return self.shell(f"holdfast setup --invite {flags}")


class Site:
    """A network, a directory that all hosts mount at /srv/shared, and the image of a new host."""

    def __init__(self) -> None:
        self.dir = Path(tempfile.mkdtemp(prefix="site-"))
        self.shared = self.dir / "shared"
        self.shared.mkdir()
        CGROUPS.mkdir()
        output("mount", "-t", "cgroup2", "cgroup2", CGROUPS)
        for command in [
            "link set lo up",
            "link add name site up type bridge",
            "address add 10.0.0.254/24 dev site",
        ]:
            output("ip", *command.split())
        self.image = os.environ["HOLDFAST_TEST_ROOT"]
        output(ROOT / "scripts/dist.sh", binary(), self.shared)
        installer = Machine(self, "installer", 99).boot(NO_SYSTEMD)
        installer.shell("dpkg --install /srv/shared/*.deb")
        installer.cut_power()
        self.image = f"{installer.disk / 'upper'}:{self.image}"


class SetupTest(unittest.TestCase):
    """Each test gets hosts that have never booted."""

    site: Site | None = None

    def setUp(self) -> None:
        SetupTest.site = SetupTest.site or Site()
        self.machines = {name: Machine(self.site, name, NAMES.index(name) + 1) for name in NAMES}
        self.one, self.two, self.three, self.four = self.machines.values()
        for machine in self.machines.values():
            self.addCleanup(machine.erase)
        self.addCleanup(self.print_if_failed)

    def print_if_failed(self) -> None:
        result = self._outcome.result
        if any(test is self for test, _ in result.errors + result.failures):
            for machine in (machine for machine in self.machines.values() if machine.child):
                script = "journalctl -o cat -u 'holdfast*' -n 25 | cut -c -300"
                script += "; holdfast node list; holdfast service describe db"
                print(f"--- {machine.name}", machine.run(script).stdout, sep="\n")

    def assert_fails(self, machine: Machine, script: str, pattern: str) -> None:
        result = machine.run(script)
        self.assertNotEqual(result.returncode, 0, result)
        self.assertRegex(result.stdout + result.stderr, re.compile(pattern, re.DOTALL))

    def wait_healthy(self, machine: Machine, hosts: list[str]) -> None:
        def is_healthy() -> bool:
            machine.shell("holdfast status --check")
            known = machine.json("host list")["hosts"]
            self.assertCountEqual([host["name"] for host in known], hosts)
            return all(host["controllers"] for host in known)

        until(f"the cluster is healthy with {hosts}", is_healthy)
