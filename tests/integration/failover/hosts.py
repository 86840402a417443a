"""Hosts made of namespaces, joined by a bridge, and the faults that can strike them.

The calling process is on the bridge too. It plays the clients' host, and also runs the load balancer.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from tests.compat.harness import DEADLINE, output, spawn, until

SUBNET = "10.77.0"
CLIENT_ADDRESS = f"{SUBNET}.1"
# The bridge drops the packets, so that their sender notices nothing.
FILTER = """table bridge chaos {
    chain cuts { }
    chain from_hosts { type filter hook prerouting priority 0; jump cuts; }
    chain from_clients { type filter hook output priority 0; jump cuts; }
}
"""


def log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


def send_signal(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class Host:
    """A network namespace with an address. Each boot gives it new PID, IPC and mount namespaces."""

    def __init__(self, name: str, address: str, directory: Path) -> None:
        self.name, self.address, self.directory = name, address, directory
        self.enter_network = ["nsenter", f"--net=/run/netns/{name}"]
        self.children: list[subprocess.Popen[bytes]] = []
        self.init = 0
        directory.mkdir()

    def boot(self) -> None:
        # Process 1 reaps orphans, as a real init does.
        script = "mount -t tmpfs tmpfs /dev/shm && { sleep infinity & wait; }"
        namespaces = ["unshare", "--pid", "--ipc", "--fork", "--kill-child", "--mount-proc"]
        command = [*self.enter_network, *namespaces, "sh", "-c", script]
        parent = spawn(self.directory / "init.log", *command, start_new_session=True)
        self.children = [parent]

        def booted() -> bool:
            self.init = int(output("pgrep", "--parent", parent.pid))
            return bool(self.pids("sleep"))

        until(f"{self.name} has booted", booted, period=0.02)

    def spawn(self, name: str, *command: object) -> None:
        """Starts a command on this host, with its output in NAME.log."""
        self.execute(self.directory / f"{name}.log", *command)

    def execute(self, log: Path, *command: object) -> subprocess.Popen[bytes]:
        """Starts a command on this host, in the directory of its log."""
        enter = ["nsenter", f"--target={self.init}", "--net", "--pid", "--ipc", "--mount"]
        self.children.append(spawn(log, *enter, f"--wd={log.parent}", *command, start_new_session=True))
        return self.children[-1]

    def pids(self, *filters: str) -> list[int]:
        """The host's processes that match these arguments of pgrep."""
        command = ["pgrep", "--ns", str(self.init), "--nslist", "pid", *filters]
        return list(map(int, subprocess.run(command, capture_output=True, check=False).stdout.split()))

    def suspend(self, *filters: str) -> None:
        # The second pass catches the children that were forked during the first.
        for _ in range(2):
            send_signal(self.pids(*filters), signal.SIGSTOP)

    def resume(self) -> None:
        # nsenter stops itself when its child stops.
        parents = [child.pid for child in self.children if child.poll() is None]
        send_signal(self.pids() + parents, signal.SIGCONT)

    def kill(self) -> None:
        """Kills every process of the host. Its files keep all completed writes, even unsynced ones."""
        if self.init:
            send_signal([self.init], signal.SIGKILL)
            for child in reversed(self.children):
                child.send_signal(signal.SIGCONT)
                child.wait(DEADLINE)
            self.init = 0

    def cut(self, peers: Iterable[Host] = (), inbound: bool = True, outbound: bool = True) -> None:
        """Silently drops the packets from and to these hosts; by default, all others and the clients."""
        others = ", ".join(peer.address for peer in peers) or f"{SUBNET}.0/24"
        self.drop_packets(others, inbound, outbound)

    def cut_from_clients(self) -> None:
        self.drop_packets(CLIENT_ADDRESS, inbound=True, outbound=True)

    def drop_packets(self, others: str, inbound: bool, outbound: bool) -> None:
        links = [(others, self.address)] * inbound + [(self.address, others)] * outbound
        rules = [f"add rule bridge chaos cuts ip saddr {{ {a} }} ip daddr {{ {b} }} drop\n" for a, b in links]
        output("nft", "-f", "-", stdin="".join(rules))

    def drop_new_connections(self, peers: Iterable[Host]) -> None:
        """Drops the connection attempts of these hosts, and leaves their open connections alone."""
        sources = ", ".join(peer.address for peer in peers)
        match = f"ip saddr {{ {sources} }} ip daddr {self.address} tcp flags & (syn | ack) == syn"
        output("nft", "-f", "-", stdin=f"add rule bridge chaos cuts {match} drop\n")


class Network:
    """A context manager that creates hosts, and kills them on exit."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.hosts: list[Host] = []

    def __enter__(self) -> Network:
        output("mount", "-t", "tmpfs", "-o", "mode=0755", "tmpfs", "/run")
        commands = [
            "link set lo up",
            "link add bridge0 type bridge",
            f"address add {CLIENT_ADDRESS}/24 dev bridge0",
            # Otherwise the bridge changes its address when a port is added.
            "link set bridge0 address 02:00:00:00:00:01 up",
        ]
        output("ip", "-batch", "-", stdin="\n".join(commands))
        output("nft", "-f", "-", stdin=FILTER)
        return self

    def __exit__(self, *_: object) -> None:
        for host in self.hosts:
            host.kill()

    def heal(self) -> None:
        """Ends all cuts."""
        output("nft", "flush chain bridge chaos cuts")

    def add_host(self, name: str) -> Host:
        number = len(self.hosts) + 2
        host = Host(name, f"{SUBNET}.{number}", self.directory / name)
        outside = [
            f"netns add {name}",
            f"link add veth{number} type veth peer name eth0 netns {name}",
            f"link set veth{number} master bridge0 up",
        ]
        output("ip", "-batch", "-", stdin="\n".join(outside))
        inside = ["link set lo up", f"address add {host.address}/24 dev eth0", "link set eth0 up"]
        output(*host.enter_network, "ip", "-batch", "-", stdin="\n".join(inside))
        host.boot()
        self.hosts.append(host)
        return host
