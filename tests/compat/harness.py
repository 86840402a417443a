"""The cluster launcher, the polling helper and the skips of all Python test suites.

A `Sandbox` runs Holdfast processes in a temporary directory, on free loopback ports.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from tests.compat.wire import RpcError

T = TypeVar("T")

HERE = Path(__file__).resolve().parent
GOLDEN = HERE / "golden"
# The previous release, whose names are pinned and whose running clusters can be upgraded.
RELEASE = "b7dd4a79"
# In seconds. Generous, because only a lack of progress is a failure, and the machine may be overloaded.
DEADLINE = int(os.environ.get("HOLDFAST_TEST_DEADLINE", "240"))

# Below the ports that agents assign and the kernel's ephemeral range, so that a port stays free while
# its process restarts.
FIRST_PORT, LAST_PORT = map(int, os.environ.get("HOLDFAST_TEST_PORTS", "10000-14999").split("-"))
unused_ports = random.sample(range(FIRST_PORT, LAST_PORT + 1), LAST_PORT - FIRST_PORT + 1)


class Failure(AssertionError):
    """An operation failed, or a condition does not hold yet."""


def skip(kind: str, test: str, reason: str) -> NoReturn:
    """Skips the calling test visibly. scripts/skip.sh explains the kinds."""
    output(HERE.parents[1] / "scripts/skip.sh", kind, test, reason)
    raise unittest.SkipTest(reason)


def require(test: str, group: str, program: str) -> Path:
    """Returns the path of a program of this group of scripts/install-deps.sh, or skips the test."""
    if found := shutil.which(program):
        return Path(found).resolve()
    skip("program", test, f"{program} is not on the PATH; run scripts/install-deps.sh {group}")


def binary(variable: str = "HOLDFAST_BIN") -> Path:
    if not os.environ.get(variable):
        raise RuntimeError(f"set {variable} to the path of a holdfast binary")
    return Path(os.environ[variable]).absolute()


def golden(name: str) -> Any:
    return json.loads((GOLDEN / name).read_text())


def free_address() -> str:
    while True:
        port = unused_ports.pop()
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return f"127.0.0.1:{port}"


def until(
    what: str, condition: Callable[[], T | None], deadline: float = DEADLINE, period: float | None = None
) -> T:
    """Polls until `condition` returns a true value without failing, and returns that value.

    Without a fixed `period`, a slow condition is polled less often, to leave CPU time for what it awaits.
    """
    end = time.monotonic() + deadline
    while True:
        started = time.monotonic()
        try:
            if result := condition():
                return result
            last: object = result
        except (AssertionError, OSError, RpcError, http.client.HTTPException) as error:
            last = error
        if time.monotonic() > end:
            raise TimeoutError(f"timed out after {deadline} s waiting until {what}: {last}")
        time.sleep(period or min(0.1 + 2 * (time.monotonic() - started), 3))


def run(*command: object, stdin: str = "", **options: Any) -> subprocess.CompletedProcess[str]:
    """Runs a command to completion. The timeout lets one that itself waits for DEADLINE give its reason."""
    words = list(map(str, command))
    return subprocess.run(
        words, input=stdin, capture_output=True, text=True, timeout=DEADLINE + 60, **options
    )


def checked(result: subprocess.CompletedProcess[str]) -> str:
    """Returns the output of a command that must have succeeded."""
    if result.returncode != 0:
        raise Failure(f"{result.args}: exit {result.returncode}: {result.stderr}{result.stdout}")
    return result.stdout


def output(*command: object, stdin: str = "") -> str:
    return checked(run(*command, stdin=stdin))


def spawn(log: Path, *command: object, **options: Any) -> subprocess.Popen[bytes]:
    """Starts a command that appends to `log`. By default it works beside it, and inherits only the PATH."""
    options = {"cwd": log.parent, "env": {"PATH": os.environ["PATH"]}, **options}
    with log.open("a") as file:
        words = list(map(str, command))
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options)


def processes(directory: Path) -> list[int]:
    """Returns the processes that work in a directory or below it."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (entry / "cwd").readlink().is_relative_to(directory):
                found.append(int(entry.name))
    return found


def send(directory: Path, how: signal.Signals) -> list[int]:
    """Signals the processes that work in a directory or below it, and returns them."""
    found = processes(directory)
    for pid in found:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, how)
    return found


def http_get(address: str, path: str, tls: ssl.SSLContext | None = None) -> tuple[int, str]:
    connection = (
        http.client.HTTPSConnection(address, timeout=15, context=tls)
        if tls
        else http.client.HTTPConnection(address, timeout=15)
    )
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def differences(expected: Any, actual: Any, path: str = "") -> list[str]:
    """Lists where `actual` differs from `expected`. Objects may have gained keys."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        found = [f"{path}.{key} is missing" for key in expected if key not in actual]
        pairs = [(expected[key], actual[key], f"{path}.{key}") for key in expected if key in actual]
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        found = []
        pairs = [(item, actual[i], f"{path}[{i}]") for i, item in enumerate(expected)]
    else:
        return [] if expected == actual else [f"{path}: expected {expected!r}, got {actual!r}"]
    return found + [difference for pair in pairs for difference in differences(*pair)]


class Process:
    """A long-running command that can be stopped and started again, possibly with another binary."""

    def __init__(
        self, sandbox: Sandbox, name: str, arguments: Sequence[object], program: object = None
    ) -> None:
        self.sandbox, self.name, self.arguments = sandbox, name, arguments
        self.program = program or sandbox.binary
        self.log = sandbox.dir / f"{name}.log"
        self.start()
        sandbox.processes.append(self)

    def start(self, program: object = None) -> None:
        self.program = program or self.program
        self.child = self.sandbox.execute(self)

    @property
    def command(self) -> list[object]:
        """Allows what only a test needs. It uses variables, because the previous release ignores those."""
        words = [str(argument) for argument in self.arguments]
        variables = []
        if "--listen-peer" in words and not words[words.index("--listen-peer") + 1].startswith("127."):
            variables.append("HOLDFAST_INSECURE=true")
        if words[:1] == ["--endpoints"] and words[2:3] == ["agent"]:
            variables.append("HOLDFAST_AGENT_INSTANCE_USER=root")
        return [*(["env", *variables] if variables else []), self.program, *self.arguments]

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        self.child.send_signal(how)
        return self.child.wait(DEADLINE)


class Controller(Process):
    def __init__(self, sandbox: Sandbox, name: str, *extra: object) -> None:
        self.client, self.peer, self.http = (sandbox.listen_address(name) for _ in range(3))
        listen = ["--listen-client", self.client, "--listen-peer", self.peer, "--listen-http", self.http]
        super().__init__(sandbox, name, ["serve", "--data-dir", name, "--node-name", name, *listen, *extra])

    def wait_ready(self) -> None:
        until(f"{self.name} is ready", lambda: self.child.poll() is not None or self._ready())
        assert self.child.poll() is None, f"{self.name} exited: {self.log.read_text()[-2000:]}"

    def _ready(self) -> bool:
        return http_get(self.http, "/readyz")[0] == 200


class Sandbox:
    """A context manager that kills its processes and deletes its directory on exit.

    To run them elsewhere than on this host's loopback, override `execute` and `listen_address`.
    """

    def __init__(self, program: Path | None = None, directory: Path | None = None) -> None:
        self.binary = program or binary()
        self.dir = directory or Path(tempfile.mkdtemp(prefix="holdfast-test-")).resolve()
        self.environment = {"PATH": os.environ["PATH"]}
        self.processes: list[Process] = []
        self.controllers: list[Controller] = []
        # The agents of `add_host`, by the names of their hosts.
        self.hosts: dict[str, Process] = {}
        self.network = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
        self.unused = free_address()

    def __enter__(self) -> Sandbox:
        return self

    def __exit__(self, failure: object = None, *_: object) -> None:
        for process in self.processes:
            process.stop(signal.SIGKILL)
            if failure:
                print(f"--- {process.name}", *process.log.read_text().splitlines()[-8:], sep="\n")
        # Instances outlive their agents.
        for name in self.hosts:
            self.kill_host(name)
        shutil.rmtree(self.dir)

    def execute(self, process: Process) -> subprocess.Popen[bytes]:
        return spawn(process.log, *process.command, cwd=self.dir, env=self.environment)

    def listen_address(self, controller: str) -> str:
        return free_address()

    @property
    def endpoints(self) -> str:
        """Without controllers, an unused port: no command may reach a cluster at the default address."""
        return ",".join(controller.client for controller in self.controllers) or self.unused

    def run(
        self, *arguments: object, environment: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        environment = {**self.environment, **(environment or {})}
        return run(self.binary, "--endpoints", self.endpoints, *arguments, cwd=self.dir, env=environment)

    def output(self, *arguments: object) -> str:
        return checked(self.run(*arguments))

    def json(self, *arguments: object) -> Any:
        return json.loads(self.output("-o", "json", *arguments))

    def serve(self, name: str, *extra: object) -> Controller:
        """Starts a controller on directory `name`. All but the first join the first."""
        join = ["--join", self.controllers[0].peer] if self.controllers else []
        controller = Controller(self, name, *join, *extra)
        self.controllers.append(controller)
        controller.wait_ready()
        return controller

    def cluster(self, nodes: int, partitions: int, *extra: object) -> None:
        self.output("init", "--data-dir", "node-1", "--partitions", partitions)
        for number in range(1, nodes + 1):
            self.serve(f"node-{number}", *extra)
        self.wait_replicated(nodes)

    def wait_replicated(self, voters: int) -> None:
        def replicated() -> bool:
            for partition in self.json("partitions", "list")["partitions"]:
                roles = [replica["role"] for replica in partition["replicas"]]
                assert sorted(roles) == ["follower"] * (voters - 1) + ["leader"], partition
            return True

        until(f"every partition has a leader and {voters} voters", replicated)

    def spawn(self, name: str, *arguments: object) -> Process:
        """Starts a long-running `holdfast` command."""
        return Process(self, name, ["--endpoints", self.endpoints, *map(str, arguments)])

    def launch(self, name: str, program: object, *arguments: object) -> Process:
        """Starts another program."""
        return Process(self, name, arguments, program)

    def agent(self, name: str, zone: str) -> Process:
        identity = ["--name", name, "--data-dir", name, "--label", f"zone={zone}"]
        return self.spawn(name, "agent", *identity, "--capacity", "cpu=4,mem=4GiB")

    def add_host(self, name: str, *arguments: object, address: str = "") -> Process:
        """Starts an agent on its own loopback address, and waits until it has attached."""
        number = len(self.hosts) + 1
        home, address = f"host-{number}", address or f"{self.network}.{number}"
        identity = [f"--name={name}", f"--data-dir={self.dir / home}", f"--address={address}"]
        self.hosts[name] = self.spawn(home, "agent", *identity, *arguments)
        until(f"{name} has attached", lambda: self.host(name))
        return self.hosts[name]

    def host(self, name: str) -> Any:
        return next((host for host in self.json("host", "list")["hosts"] if host["name"] == name), None)

    def instances_dir(self, host: str) -> Path:
        return self.dir / self.hosts[host].name / "instances"

    def kill_host(self, name: str) -> None:
        """Kills an agent of `add_host` and its instances."""
        self.hosts[name].stop(signal.SIGKILL)
        until(f"{name} has no instance", lambda: not send(self.instances_dir(name), signal.SIGKILL))

    def write(self, name: str, text: str) -> str:
        (self.dir / name).write_text(text)
        return name

    def web_service(self, instances: int) -> str:
        """Writes web.toml, a service of instance.py that records its starts in directory `starts`."""
        (self.dir / "starts").mkdir()
        command = [sys.executable, str(HERE / "instance.py"), str(self.dir / "starts")]
        return self.write(
            "web.toml",
            f"""
            name = "web"
            command = {json.dumps(command)}
            instances = {instances}
            ports = {{ http = {free_address().split(":")[1]} }}
            readiness = {{ http = "/", period = "200ms", timeout = "10s" }}
            placement = {{ spread = ["zone"] }}
            update = {{ bake = "100ms" }}
            traffic = {{ drain = "100ms" }}
            """,
        )
