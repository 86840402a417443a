#!/usr/bin/env python3
"""Adds and removes hosts according to `holdfast host capacity`. Each host is a local agent.

    examples/capacity/autoscale_hosts.py --data-dir /tmp/pool --cpu 2 --memory-mib 4096 --max-hosts 4

For a cloud, replace `LocalAgents` with calls to its API. Arguments after `--` are passed to every
`holdfast` command, such as `--endpoints`. As root, set HOLDFAST_AGENT_INSTANCE_USER.
See docs/guides/capacity.md.
"""

from __future__ import annotations

import argparse
import json
import secrets
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# A new host that has not registered by then is given up.
BOOT_TIMEOUT_SECONDS = 120.0
# An agent that has not exited by then is killed.
STOP_TIMEOUT_SECONDS = 10.0


def log(text: str) -> None:
    print(text, flush=True)


class CommandError(Exception):
    """A `holdfast` command has failed."""


@dataclass
class Cluster:
    """The `holdfast` CLI."""

    command: list[str]

    def run(self, *arguments: str) -> Json:
        command = [*self.command, "-o", "json", *arguments]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise CommandError(f"holdfast {' '.join(arguments)} failed: {done.stderr.strip() or done.stdout}")
        result: Json = json.loads(done.stdout)
        return result


class LocalAgents:
    """The provider of machines. It has one machine type, to which it can give any labels and any site."""

    def __init__(self, cluster: Cluster, directory: Path, cpu: float, memory_mib: int) -> None:
        self.cluster = cluster
        self.directory = directory
        self.cpu = cpu
        self.memory_mib = memory_mib
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def fits(self, pending: Json) -> bool:
        return bool(
            pending["cpu_milli"] <= self.cpu * 1000
            and pending["memory_bytes"] <= self.memory_mib << 20
            and pending["driver"] == "exec"
            and not pending["devices"]
        )

    def start(self, labels: dict[str, str]) -> str:
        name = f"auto-{secrets.token_hex(4)}"
        command = [*self.cluster.command, "agent", "--name", name, "--data-dir", str(self.directory / name)]
        command += ["--capacity", f"cpu={self.cpu},mem={self.memory_mib}MiB"]
        command += [f"--label={key}={value}" for key, value in labels.items()]
        self.directory.mkdir(parents=True, exist_ok=True)
        with (self.directory / f"{name}.log").open("wb") as output:
            self.running[name] = subprocess.Popen(command, stdout=output, stderr=output)
        return name

    def stop(self, name: str) -> None:
        """Stops an agent. Its instances keep running."""
        process = self.running.pop(name)
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()

    def destroy(self, name: str) -> None:
        self.stop(name)
        shutil.rmtree(self.directory / name, ignore_errors=True)


def labels_for(pending: Json) -> dict[str, str] | None:
    """The labels of a host that would help. `None` if it would have to be in a new zone, rack or the like."""
    if pending["anti_affinity"] not in ("", "host"):
        return None
    labels: dict[str, str] = dict(pending["labels"])
    if pending["sites"]:
        labels["site"] = pending["sites"][0]
    return labels


class Autoscaler:
    """Adds one host at a time, and removes only the hosts that it has added."""

    def __init__(self, cluster: Cluster, machines: LocalAgents, options: argparse.Namespace) -> None:
        self.cluster = cluster
        self.machines = machines
        self.options = options
        # The host that has not registered yet, and when it was started.
        self.booting: tuple[str, float] | None = None
        self.next_start = 0.0
        self.idle_since: dict[str, float] = {}
        # The hosts that are destroyed but still registered.
        self.destroyed: list[str] = []

    def step(self) -> None:
        capacity = self.cluster.run("host", "capacity")
        now = time.monotonic()
        self.await_boot(now)
        self.grow(capacity["pending"], now)
        self.shrink(capacity["idle"], now)
        self.deregister()

    def registered(self) -> set[str]:
        return {host["name"] for host in self.cluster.run("host", "list")["hosts"]}

    def await_boot(self, now: float) -> None:
        if self.booting is None:
            return
        name, started = self.booting
        if name in self.registered():
            # The instances stay pending until the controllers have placed them.
            self.next_start = now + self.options.cooldown
            self.booting = None
        elif now - started > BOOT_TIMEOUT_SECONDS:
            log(f"{name} has not registered; see its log in {self.machines.directory}")
            self.machines.destroy(name)
            self.booting = None

    def grow(self, pending: list[Json], now: float) -> None:
        if self.booting or now < self.next_start or len(self.machines.running) >= self.options.max_hosts:
            return
        for entry in pending:
            labels = labels_for(entry)
            if labels is not None and self.machines.fits(entry):
                name = self.machines.start(labels)
                self.booting = (name, now)
                log(f"started {name} for {entry['namespace']}/{entry['service']}")
                return

    def shrink(self, idle: list[Json], now: float) -> None:
        own = [host for host in idle if host["name"] in self.machines.running]
        self.idle_since = {host["name"]: self.idle_since.get(host["name"], now) for host in own}
        for host in own:
            name = host["name"]
            if now - self.idle_since[name] < self.options.idle_for:
                continue
            if host["draining"]:
                self.machines.destroy(name)
                self.destroyed.append(name)
            else:
                # An instance may have been placed since the query, so the host has to prove idle again.
                self.cluster.run("host", "drain", name)
                del self.idle_since[name]
                log(f"draining {name}")

    def deregister(self) -> None:
        """Follows the agent's exit, because a running agent would register again."""
        while self.destroyed:
            name = self.destroyed[-1]
            if name in self.registered():
                self.cluster.run("host", "remove", name)
            log(f"removed {self.destroyed.pop()}")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--data-dir", type=Path, required=True, help="for the agents' data and logs")
    parser.add_argument("--holdfast", default="holdfast", help="the binary")
    parser.add_argument("--cpu", type=float, default=2, help="cores of each host")
    parser.add_argument("--memory-mib", type=int, default=4096, help="memory of each host")
    parser.add_argument("--max-hosts", type=int, default=4)
    parser.add_argument("--interval", type=float, default=5, help="seconds between queries")
    parser.add_argument(
        "--cooldown", type=float, default=10, help="seconds from a registration to the next start"
    )
    parser.add_argument(
        "--idle-for", type=float, default=60, help="idle seconds before a drain, and after it"
    )
    parser.add_argument("flags", nargs="*", help="global flags of holdfast, after --")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    cluster = Cluster([options.holdfast, *options.flags])
    machines = LocalAgents(cluster, options.data_dir.resolve(), options.cpu, options.memory_mib)
    autoscaler = Autoscaler(cluster, machines, options)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        while True:
            try:
                autoscaler.step()
            except CommandError as error:
                # Unknown is not idle: the idle periods start again.
                autoscaler.idle_since.clear()
                log(str(error))
            time.sleep(options.interval)
    except KeyboardInterrupt:
        pass
    finally:
        for name in list(machines.running):
            machines.stop(name)


if __name__ == "__main__":
    main()
