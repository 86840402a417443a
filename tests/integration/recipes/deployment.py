"""Three controllers, agents and load balancers that run recipes."""

from __future__ import annotations

import base64
import contextlib
import os
import shutil
import signal
import subprocess
import time
import unittest
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.compat.harness import (
    DEADLINE,
    GOLDEN,
    Sandbox,
    free_address,
    http_get,
    output,
    processes,
    send,
    skip,
    until,
)
from tests.integration.databases import PASSWORD
from tests.integration.load import Load
from tests.integration.store import StoreTest

RECIPES = Path(__file__).resolve().parents[3] / "examples/recipes"


def edit(text: str, old: str, new: str) -> str:
    assert old in text, f"the recipe does not contain {old!r}"
    return text.replace(old, new)


def with_new_release(text: str) -> str:
    """Returns a recipe with one more variable, which replaces its instances."""
    return f'{text}\n[environment]\nRELEASE = "2"\n'


def read_recipe(name: str) -> str:
    """Returns a released recipe file whose failure detection tolerates an overloaded machine."""
    text = (GOLDEN / f"7c20a0b/services/{name}.toml").read_text()
    separator = ", " if "roles = {" in text else "\n"
    return edit(text, "probe = ", separator.join(['timeout = "10s"', 'failover_after = "10s"', "probe = "]))


def with_lines(text: str, *lines: str) -> str:
    """Adds lines to the component that has a built-in recipe."""
    return edit(text, "\nrecipe = ", "\n".join(["", *lines, "recipe = "]))


def built_in(name: str, *lines: str) -> str:
    """Like `read_recipe`, for the example of a built-in recipe."""
    patient = ['roles.timeout = "10s"', 'roles.failover_after = "10s"']
    user = [] if os.geteuid() == 0 else ['user = ""']
    return with_lines((RECIPES / f"{name}.toml").read_text(), *patient, *user, *lines)


def command_lines(directory: Path) -> dict[int, str]:
    lines = {}
    for pid in processes(directory):
        with contextlib.suppress(OSError):
            lines[pid] = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
    return lines


@dataclass
class Member:
    """An instance, as `service topology` showed it at one moment."""

    id: int
    host: str
    state: str
    role: str
    version: int
    incarnation: int
    position: int | None
    addresses: dict[str, str]


class PatientSandbox(Sandbox):
    def run(self, *arguments: object, **options: object) -> subprocess.CompletedProcess[str]:
        return super().run("--timeout", "50s", *arguments, **options)


class Deployment:
    def __init__(self, agents: int, address: str = "", s3_server: Path | None = None) -> None:
        """With an `address`, all agents advertise it, and each has its own ports."""
        self.agent_count, self.address, self.s3_server, self.services = agents, address, s3_server, []

    def start_repository(self) -> str:
        """Returns its URL. Either kind keeps its files in `repository`."""
        if not self.s3_server:
            return f"file://{self.dir}/repository"
        (self.dir / "repository").mkdir()
        address = free_address()
        options = [
            "--host=127.0.0.1",
            f"--port={address.split(':')[1]}",
            "--access-key=id",
            "--secret-key=key",
        ]
        self.sandbox.launch("s3", self.s3_server, *options, self.dir)
        self.sandbox.environment |= {
            "AWS_ENDPOINT": f"http://{address}",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "id",
            "AWS_SECRET_ACCESS_KEY": "key",
        }
        return "s3://repository/holdfast"

    def __enter__(self) -> Deployment:
        self.sandbox = PatientSandbox()
        self.dir = self.sandbox.dir
        # Instances may run as another user.
        self.dir.chmod(0o755)
        try:
            keyring = self.dir / self.sandbox.write("keyring", base64.b64encode(os.urandom(32)).decode())
            repository = f"snapshots.repository={self.start_repository()}"
            self.start_controllers("--set", repository, "--set", f"auth.keyring={keyring}")
            for name in ["redis-password", "postgres-password", "mariadb-password"]:
                self.set_secret(name, PASSWORD)
            for number in range(1, self.agent_count + 1):
                ports = [f"--ports={24000 + 200 * number}-{24199 + 200 * number}"] if self.address else []
                self.start_agent(f"host-{number}", *ports)
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def start_controllers(self, *arguments: str) -> None:
        self.sandbox.cluster(3, 1, *arguments)

    def start_agent(self, name: str, *arguments: str) -> None:
        self.sandbox.add_host(name, *arguments, address=self.address)

    def __exit__(self, failure: object = None, *_: object) -> None:
        if failure:
            self.print_state()
        # Only an agent removes the cgroups of its instances.
        for host in self.sandbox.hosts:
            send(self.sandbox.instances_dir(host), signal.SIGCONT)
        try:
            for service in self.services:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self.sandbox.run("service", "delete", service.name, "--yes", "--wait")
        finally:
            self.sandbox.__exit__(failure)

    def set_secret(self, name: str, value: str) -> None:
        self.sandbox.output("secret", "set", name, "--file", self.sandbox.write("secret", value))

    def set_certificate(self, subject: str, names: tuple[str, ...] = ("db.crt", "db.key")) -> None:
        """Creates a certificate and its key, and stores those of `names` as secrets."""
        files = ["-keyout", self.dir / "db.key", "-out", self.dir / "db.crt"]
        output("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={subject}", *files)
        for name in names:
            self.set_secret(name, (self.dir / name).read_text())

    def metrics(self) -> str:
        return "".join(http_get(node.http, "/metrics")[1] for node in self.sandbox.controllers)

    def print_state(self) -> None:
        for service in self.services:
            for command in ["topology", "describe"]:
                result = self.sandbox.run("service", command, service.name)
                print(result.stdout, result.stderr)
        for log in sorted(self.dir.glob("host-*/instances/*/log")):
            print(
                f"--- {log.relative_to(self.dir)}",
                *log.read_text(errors="replace").splitlines()[-12:],
                sep="\n",
            )
        # HOLDFAST_KEEP_LOGS names a directory for the complete logs.
        if keep := os.environ.get("HOLDFAST_KEEP_LOGS"):
            ignored = shutil.ignore_patterns("data", "node-?", "repository")
            shutil.copytree(self.dir, Path(keep) / self.dir.name, ignore=ignored)

    def kill_controllers(self) -> None:
        for controller in self.sandbox.controllers:
            controller.stop(signal.SIGKILL)

    def move_hosts(self) -> None:
        """Kills all hosts and starts them at new addresses, like Pods."""
        for name in self.sandbox.hosts:
            self.sandbox.kill_host(name)
        for agent in self.sandbox.hosts.values():
            old = next(str(word) for word in agent.arguments if str(word).startswith("--address="))
            network, _, number = old.rpartition(".")
            new = f"{network}.{int(number) + 20}"
            agent.arguments = [new if word == old else word for word in agent.arguments]
        self.start_stopped()

    def start_stopped(self) -> None:
        """Starts the controllers and agents that were killed."""
        for process in self.sandbox.processes:
            if process.child.poll() is not None:
                process.start(self.sandbox.binary)
        for controller in self.sandbox.controllers:
            controller.wait_ready()


class Service:
    """A recipe under another name, with its listeners on free ports and a load balancer."""

    def __init__(self, deployment: Deployment, name: str, text: str) -> None:
        self.deployment, self.sandbox, self.name = deployment, deployment.sandbox, name
        self.host = f"{self.sandbox.network}.{100 + len(deployment.services)}"
        self.base = int(free_address().split(":")[1])
        self.use(text)
        deployment.services.append(self)

    def use(self, text: str) -> None:
        """Replaces the service's file."""
        self.listeners, lines = [], []
        for line in text.splitlines():
            if line.startswith("name = "):
                line = f'name = "{self.name}"'
            elif 'tcp = "127.0.0.1:' in line:
                self.listeners.append(self.base + 10 * len(self.listeners))
                line = edit(line, line.split('"')[1], f"{self.host}:{self.listeners[-1]}")
            elif line.startswith("instances = "):
                lines.append('update = { bake = "500ms" }')
            lines.append(line)
        self.text = "\n".join(lines)

    def address(self, listener: int = 0, shard: int = 0) -> str:
        return f"{self.host}:{self.listeners[listener] + shard}"

    def file(self) -> str:
        return self.sandbox.write(f"{self.name}.toml", self.text)

    def start(self, backup: str | None = None, *options: str) -> Service:
        if backup:
            target = ["--name", self.name, "--file", self.file()]
            self.sandbox.output("service", "backup", "restore", backup, *target, *options)
        else:
            self.apply()
        self.sandbox.spawn(f"lb-{self.name}", "lb", "--service", self.name, "--data-dir", f"lb-{self.name}")
        self.settle()
        exposed = [line for line in command_lines(self.deployment.dir).values() if PASSWORD in line]
        assert not exposed, f"the password is in the arguments of {exposed}"
        return self

    def apply(self) -> None:
        self.sandbox.output("service", "apply", self.file())

    def update(self, text: str) -> subprocess.CompletedProcess[str]:
        """Applies another file, and waits for the outcome."""
        self.use(text)
        return self.sandbox.run("service", "apply", self.file(), "--wait")

    def command(self, verb: str, *arguments: object) -> str:
        return self.sandbox.output("service", verb, self.name, *arguments)

    def record(self) -> dict:
        return self.sandbox.json("service", "describe", self.name)["service"]

    def groups(self) -> list[dict]:
        return self.sandbox.json("service", "topology", self.name)["groups"]

    def group(self, shard: int = 0, component: str | None = None) -> dict:
        """Without a component, selects the one with roles."""
        for group in self.groups():
            if group["shard"] == shard and (group["component"] == component if component else group["term"]):
                return group
        raise AssertionError(f"shard {shard} does not exist")

    def members(self, shard: int = 0, component: str | None = None) -> list[Member]:
        return members(self.group(shard, component))

    def primary(self, shard: int = 0) -> Member:
        found = [member for member in self.members(shard) if member.role == "primary"]
        assert len(found) == 1, f"shard {shard} has {len(found)} primaries"
        return found[0]

    def replicas(self, shard: int = 0) -> list[Member]:
        return [member for member in self.members(shard) if member.role == "replica"]

    def home(self, member: Member) -> Path:
        """Valid for the first service of a deployment."""
        homes = self.sandbox.instances_dir(member.host).glob(f"*-{member.id}")
        return min(homes, key=lambda home: int(home.name.split("-")[0]))

    def kill(self, member: Member) -> None:
        """Kills the instance's processes. The one that replaces them is left alone."""
        send(self.home(member), signal.SIGSTOP)
        send(self.home(member), signal.SIGKILL)

    def kill_host(self, member: Member) -> None:
        self.sandbox.kill_host(member.host)

    def is_settled(self) -> bool:
        described = self.sandbox.json("service", "describe", self.name)
        status, groups = described["service"]["status"], self.groups()
        assert (status["phase"], status["health"]) == ("running", "ready"), status
        specs = {component["name"]: component for component in described["spec"]["components"]}
        assert len(groups) == sum(component["shards"] for component in specs.values()), "shards are changing"
        for group in groups:
            spec, instances = specs[group["component"]]["spec"], members(group)
            assert group["stage"] == "active" and not group["hook"], group
            assert group["status"]["phase"] == "running", group["status"]
            assert not any(member["restart_pending"] for member in group["members"]), "a restart is pending"
            assert [member.state for member in instances] == ["ready"] * spec["scaling"]["min"], instances
            assert not spec["roles"] or [member.role for member in instances].count("primary") == 1, instances
        return True

    def settle(self, deadline_s: int = DEADLINE) -> None:
        until(f"{self.name} has settled", self.is_settled, deadline_s)

    def await_failover(self, old: Member, shard: int = 0) -> Member:
        until("another instance is primary", lambda: self.primary(shard).id != old.id)
        return until("there is a primary", lambda: self.primary(shard))

    def await_replication(self, shard: int = 0) -> None:
        """Waits until the replicas have every write. The load must have stopped."""

        def has_caught_up() -> bool:
            return len({member.position for member in self.members(shard)}) == 1

        until("the replicas have caught up", has_caught_up)

    def backup(self) -> str:
        return self.sandbox.json("service", "backup", "create", self.name, "--wait")["name"]

    def await_backup(self) -> str:
        """Returns the newest complete backup."""

        def complete() -> list[str]:
            backups = self.sandbox.json("service", "backup", "list", self.name)["backups"]
            return [backup["name"] for backup in backups if backup["complete"]]

        return until("the backup is complete", complete)[-1]


def members(group: dict) -> list[Member]:
    fields = ["id", "state", "role", "version", "incarnation", "addresses"]
    return [
        Member(
            host=member["host_name"],
            position=member["position"],
            **{key: member["instance"][key] for key in fields},
        )
        for member in group["members"]
    ]


def await_writes(load: Load, count: int = 20) -> None:
    """Waits until more writes have been acknowledged."""
    target = len(load.acknowledged) + count

    def has_progressed() -> bool:
        assert len(load.acknowledged) >= target, f"last error: {load.last_error}"
        return True

    until("writes are acknowledged", has_progressed)


def lost_writes(connect: Callable, keys: list[int]) -> list[int]:
    def read() -> tuple[list[int]]:
        with contextlib.closing(connect()) as client:
            return (client.missing(keys),)

    return until("the keys can be read", read)[0]


class RecipeTest(StoreTest):
    has_failed = True

    def deploy(self, agents: int, address: str = "", s3_server: Path | None = None) -> None:
        self.deployment = Deployment(agents, address, s3_server).__enter__()
        self.sandbox = self.deployment.sandbox
        self.addCleanup(lambda: self.deployment.__exit__(self.has_failed))

    def run(self, result: unittest.TestResult | None = None):
        """Records a success. Without one, the cleanup prints the state of the deployment."""
        method = getattr(self, self._testMethodName)

        def watched() -> None:
            method()
            self.has_failed = False

        setattr(self, self._testMethodName, watched)
        return super().run(result)

    def newer_programs(self, package: str) -> Path:
        """The directory with the programs of `scripts/install-deps.sh databases`."""
        target = Path(os.environ.get("CARGO_TARGET_DIR", Path.home() / ".cache/holdfast/target"))
        root = Path("/opt/holdfast-databases") if os.geteuid() == 0 else target.parent / "tools/databases"
        programs = root / package / "bin"
        if not programs.exists():
            skip("program", self.id(), f"{programs} is missing; run scripts/install-deps.sh databases")
        return programs

    def start_load(self, connect: Callable) -> None:
        self.load = Load(connect)
        self.addCleanup(self.load.stop)
        await_writes(self.load)

    def assert_nothing_lost(self) -> None:
        """Checks that writes succeed, and reads back all that were acknowledged."""
        await_writes(self.load)
        self.assertEqual(lost_writes(self.load.connect, list(self.load.acknowledged)), [])

    def check_without_controllers(self) -> None:
        self.deployment.kill_controllers()
        # Longer than `failover_after`.
        end = time.monotonic() + 12
        while time.monotonic() < end:
            await_writes(self.load)
        self.assert_nothing_lost()
        self.deployment.start_stopped()
