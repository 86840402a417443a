"""Three controllers, three agents and a load balancer that run one recipe."""

from __future__ import annotations

import base64
import json
import os
import re
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .databases import PASSWORD, Address, Database
from .history import History
from .hosts import Failure, Host, Network, run, send_signal, spawn, until

RECIPES = Path(__file__).resolve().parents[2] / "examples" / "recipes"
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


class Cluster:
    def __init__(self, network: Network, binary: Path, database: type[Database]) -> None:
        self.network, self.binary, self.database = network, binary, database
        name = database.recipe
        self.directory = network.directory
        self.history = History(self.directory / f"{name}-history.jsonl")
        self.controllers = [network.add_host(f"{name}-controller-{number}") for number in (1, 2, 3)]
        self.hosts = [network.add_host(f"{name}-host-{number}") for number in (1, 2, 3)]
        # Every change of primary that the controllers have shown, by term.
        self.changes: dict[int, dict[str, Any]] = {}
        recipe = (RECIPES / f"{name}.toml").read_text()
        self.service = find(r'^name = "(.+?)"', recipe)
        self.listener = parse_address(find(r'tcp = "(.+?)"', recipe))
        self.keyring = self.directory / f"{name}-keyring"
        self.keyring.write_bytes(base64.b64encode(os.urandom(32)))
        self.file = self.directory / f"{name}.toml"
        self.file.write_text(recipe + RESTARTS.format(component=find(r"^\[components\.([\w-]+)\]", recipe)))

    def start(self) -> Group:
        """Starts everything, and waits until the database serves."""
        run(self.binary, "init", "--data-dir", self.controllers[0].directory / "data", "--partitions", 1)
        for host in self.controllers:
            self.start_controller(host)
        until("every partition has three voters", self.is_replicated)
        for host in self.hosts:
            self.start_agent(host)
        until("the agents are attached", lambda: len(self.json("host", "list")["hosts"]) == len(self.hosts))
        run(*self.command("secret", "set", f"{self.database.recipe}-password"), stdin=PASSWORD)
        run(*self.command("service", "apply", self.file))
        data = self.directory / f"{self.database.recipe}-lb"
        balancer = self.command("lb", "--service", self.service, "--data-dir", data)
        self.balancer = spawn(data.with_suffix(".log"), *balancer)
        until("all members are ready", self.ready_group)
        until("the listener serves", self.create)
        return self.verify()

    def command(self, *arguments: object) -> list[object]:
        # A controller that is down would only delay the command.
        running = [host for host in self.controllers if host.init] or self.controllers
        return [self.binary, "--endpoints", endpoints(running), *arguments]

    def json(self, *arguments: object) -> Any:
        return json.loads(run(*self.command("-o", "json", *arguments)))

    def start_controller(self, host: Host) -> None:
        ports = {"client": 2379, "peer": 2380, "http": 2381}
        options = [f"--listen-{name}={host.address}:{port}" for name, port in ports.items()]
        options.append(f"--set=auth.keyring={self.keyring}")
        if host is not self.controllers[0]:
            options.append(f"--join={self.controllers[0].address}:2380")
        host.spawn("controller", self.binary, "serve", "--data-dir=data", "--node-name", host.name, *options)

    def start_agent(self, host: Host) -> None:
        # Cgroups belong to the machine, and would outlive the run.
        options = ["--no-cgroups", f"--data-dir={host.directory}/data", f"--address={host.address}"]
        options += [f"--name={host.name}", f"--label=zone={host.name}", "--capacity=cpu=8,mem=16GiB"]
        host.spawn("agent", self.binary, "--endpoints", endpoints(self.controllers), "agent", *options)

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
                    self.start_controller(host)
            if host in self.hosts and not self.agent_pids(host):
                self.start_agent(host)
        self.network.heal()

    def node_names(self) -> dict[int, str]:
        return {node["id"]: node["name"] for node in self.json("nodes", "list")["nodes"]}

    def is_replicated(self) -> bool:
        partitions = self.json("partitions", "list")["partitions"]
        roles = [sorted(replica["role"] for replica in partition["replicas"]) for partition in partitions]
        return all(each == ["follower", "follower", "leader"] for each in roles)

    def leader(self) -> Host | None:
        """The controller that decides about the service."""
        partitions = self.json("partitions", "list")["partitions"]
        names = self.node_names()
        leaders = [names.get(each["leader_node"]) for each in partitions if "default" in each["namespaces"]]
        return next((host for host in self.controllers if host.name in leaders), None)

    def group(self) -> Group:
        groups = self.json("service", "topology", self.service)["groups"]
        (self.directory / f"{self.database.recipe}-topology.json").write_text(json.dumps(groups, indent=1))
        if not groups:
            raise Failure("the service has no group")
        for change in groups[0]["changes"]:
            if self.changes.get(change["term"]) != change:
                self.changes[change["term"]] = change
                self.history.record("change", **change)
        hosts = {host.name: host for host in self.hosts}
        members = []
        for member in groups[0]["members"]:
            instance = member["instance"]
            if member["host_name"]:
                address = parse_address(next(iter(instance["addresses"].values()), ":0"))
                ready = instance["state"] == "ready"
                members.append(
                    Member(instance["id"], hosts[member["host_name"]], address, ready, instance["role"])
                )
        return Group(groups[0]["term"], groups[0]["primary"], members)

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


def endpoints(controllers: list[Host]) -> str:
    return ",".join(f"{host.address}:2379" for host in controllers)


def find(pattern: str, recipe: str) -> str:
    if match := re.search(pattern, recipe, re.MULTILINE):
        return match[1]
    raise Failure(f"the recipe has nothing that matches {pattern}")
