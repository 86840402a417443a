"""Three controllers, three agents and a load balancer that run one recipe."""

from __future__ import annotations

import base64
import json
import os
import re
import signal
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.compat.harness import Failure, Process, Sandbox, free_address, until
from tests.integration.databases import PASSWORD, Address, Database
from tests.integration.failover.hosts import Host, Network, send_signal
from tests.integration.load import History

RECIPES = Path(__file__).resolve().parents[3] / "examples" / "recipes"
# The default budget of five restarts in ten minutes, with backoff, would end a run after a few kills.
RESTARTS = """
[components.{component}.restart]
max = 100
window = "1m"
backoff_max = "1s"
"""


@dataclass(frozen=True)
class Member:
    id: int
    host: Host
    address: Address
    ready: bool
    role: str


@dataclass(frozen=True)
class Group:
    """The controllers' view of the recipe's only group."""

    term: int
    primary_id: int
    members: list[Member]

    @property
    def primary(self) -> Member:
        return next(member for member in self.members if member.id == self.primary_id)

    @property
    def replicas(self) -> list[Member]:
        return [member for member in self.members if member.id != self.primary_id]


def parse_address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return host, int(port)


class HostedSandbox(Sandbox):
    """Runs the controllers and agents on hosts. The network kills them, and the caller keeps their files."""

    def __init__(self, binary: Path, directory: Path, placement: dict[str, Host]) -> None:
        directory.mkdir()
        super().__init__(binary, directory)
        self.placement = placement

    def execute(self, process: Process) -> subprocess.Popen[bytes]:
        if host := self.placement.get(process.name):
            return host.execute(process.log, *process.command)
        return super().execute(process)

    def listen_address(self, controller: str) -> str:
        return free_address().replace("127.0.0.1", self.placement[controller].address)

    @property
    def endpoints(self) -> str:
        # A controller that is down would only delay a command.
        running = [node.client for node in self.controllers if self.placement[node.name].init]
        return ",".join(running) or super().endpoints


class Cluster:
    def __init__(
        self, network: Network, binary: Path, database: type[Database], name: str = "", lines: str = ""
    ) -> None:
        """The `name` tells clusters of one recipe apart. The `lines` are added to its component."""
        self.network, self.database = network, database
        name = name or database.recipe
        self.directory = network.directory
        self.history = History(self.directory / f"{name}-history.jsonl")
        self.controllers = [network.add_host(f"{name}-controller-{number}") for number in (1, 2, 3)]
        self.hosts = [network.add_host(f"{name}-host-{number}") for number in (1, 2, 3)]
        placement = {f"node-{number}": host for number, host in enumerate(self.controllers, 1)}
        self.sandbox = HostedSandbox(binary, self.directory / name, placement)
        # Every change of primary that the controllers have shown, by term.
        self.changes: dict[int, dict[str, Any]] = {}
        recipe = (
            (RECIPES / f"{database.recipe}.toml").read_text().replace("\nrecipe = ", f"\n{lines}\nrecipe = ")
        )
        self.service = find(r'^name = "(.+?)"', recipe)
        self.listener = parse_address(find(r'tcp = "(.+?)"', recipe))
        self.keyring = self.directory / f"{name}-keyring"
        self.keyring.write_bytes(base64.b64encode(os.urandom(32)))
        self.file = self.directory / f"{name}.toml"
        self.text = recipe + RESTARTS.format(component=find(r"^\[components\.([\w-]+)\]", recipe))
        self.file.write_text(self.text)

    def start(self) -> Group:
        """Starts everything, and waits until the database serves."""
        repository = f"--set=snapshots.repository=file://{self.sandbox.dir}/repository"
        self.sandbox.cluster(len(self.controllers), 1, f"--set=auth.keyring={self.keyring}", repository)
        for host in self.hosts:
            self.add_agent(host)
        password = self.sandbox.write("password", PASSWORD)
        self.sandbox.output("secret", "set", f"{self.database.recipe}-password", "--file", password)
        self.sandbox.output("service", "apply", self.file)
        self.balancer = self.sandbox.spawn("lb", "lb", "--service", self.service, "--data-dir", "lb").child
        until("all members are ready", self.ready_group)
        until("the listener serves", self.create)
        return self.verify()

    def add_agent(self, host: Host) -> None:
        self.sandbox.placement[f"host-{len(self.sandbox.hosts) + 1}"] = host
        # Cgroups belong to the machine, and would outlive the run.
        options = ["--no-cgroups", f"--label=zone={host.name}", "--capacity=cpu=8,mem=16GiB"]
        self.sandbox.add_host(host.name, *options, address=host.address)

    def configure(self, name: str, value: int) -> None:
        """Begins the rollout of a setting."""
        lines = f'\nsettings.{name} = {value}\nupdate.bake = "500ms"\nrecipe = '
        self.file.write_text(self.text.replace("\nrecipe = ", lines))
        self.sandbox.output("service", "apply", self.file)

    def volume(self, member: Member) -> Path:
        return next(self.sandbox.instances_dir(member.host.name).glob(f"*-{member.id}")) / "data"

    def topology(self) -> dict[str, Any]:
        groups: list[dict[str, Any]] = self.sandbox.json("service", "topology", self.service)["groups"]
        (self.directory / f"{self.database.recipe}-topology.json").write_text(json.dumps(groups, indent=1))
        if not groups:
            raise Failure("the service has no group")
        return next(group for group in groups if group["component"] != "pgbouncer")

    def restart(self, host: Host) -> None:
        """Starts the host's controller or agent again."""
        for process in self.sandbox.processes:
            if self.sandbox.placement.get(process.name) is host:
                process.start()

    def agent_pids(self, host: Host) -> list[int]:
        return host.pids("--full", "holdfast --endpoints .* agent ")

    def kill_database(self, host: Host) -> None:
        """Kills the server's main process, and leaves its children to notice."""
        send_signal(host.pids("--oldest", "--exact", self.database.process), signal.SIGKILL)

    def heal(self) -> None:
        """Ends all faults, and starts the hosts and agents that are down."""
        for host in self.controllers + self.hosts:
            if host.init:
                host.resume()
            else:
                host.boot()
                if host in self.controllers:
                    self.restart(host)
            if host in self.hosts and not self.agent_pids(host):
                self.restart(host)
        self.network.heal()

    def node_names(self) -> dict[int, str]:
        return {node["id"]: node["name"] for node in self.sandbox.json("nodes", "list")["nodes"]}

    def leader(self) -> Host | None:
        """The controller that decides about the service."""
        partitions = self.sandbox.json("partitions", "list")["partitions"]
        names = self.node_names()
        leaders = [names.get(each["leader_node"]) for each in partitions if "default" in each["namespaces"]]
        return next((host for name, host in self.sandbox.placement.items() if name in leaders), None)

    def group(self) -> Group:
        group = self.topology()
        for change in group["changes"]:
            if self.changes.get(change["term"]) != change:
                self.changes[change["term"]] = change
                self.history.record("change", **change)
        hosts = {host.name: host for host in self.hosts}
        members = []
        for member in group["members"]:
            instance = member["instance"]
            if member["host_name"]:
                address = parse_address(next(iter(instance["addresses"].values()), ":0"))
                ready = instance["state"] == "ready"
                members.append(
                    Member(instance["id"], hosts[member["host_name"]], address, ready, instance["role"])
                )
        return Group(group["term"], group["primary"], members)

    def ready_group(self) -> Group:
        group = self.group()
        roles = sorted(member.role for member in group.members if member.ready)
        if roles != ["primary", "replica", "replica"] or not group.primary_id:
            raise Failure(f"the ready members in term {group.term} are {roles}")
        return group

    def create(self) -> bool:
        with self.database(self.listener) as connection:
            connection.create()
        return True

    def verify(self) -> Group:
        """Waits until the group has converged, then checks that each member has every acknowledged write."""
        group, count, values = until("the group has converged", self.read_all)
        for name, found in values.items():
            self.history.check(name, found, count)
        return group

    def read_all(self) -> tuple[Group, int, dict[str, set[int]]]:
        """Fails unless the members have the controllers' roles, and all receive a new write."""
        group = self.ready_group()
        count = len(self.history.acknowledged)
        with self.database(self.listener, timeout=5) as connection:
            marker = self.history.write("marker", connection)
        values = {member.host.name: self.read(member, marker) for member in group.members}
        # The controllers' view may have been older than the fault.
        if self.ready_group() != group:
            raise Failure("the group is still changing")
        return group, count, values

    def read(self, member: Member, marker: int) -> set[int]:
        with self.database(member.address) as connection:
            if connection.is_primary() != (member.role == "primary"):
                raise Failure(f"{member.host.name} does not have the role {member.role}")
            until(f"{member.host.name} has caught up", lambda: connection.contains(marker), 2, period=0.05)
            return connection.values()


def find(pattern: str, recipe: str) -> str:
    if match := re.search(pattern, recipe, re.MULTILINE):
        return match[1]
    raise Failure(f"the recipe has nothing that matches {pattern}")
