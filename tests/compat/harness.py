"""Runs Holdfast processes in a temporary directory, on free loopback ports."""

import http.client
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from wire import RpcError

HERE = Path(__file__).resolve().parent
GOLDEN = HERE / "golden"
DEADLINE = 60

# Below the ports that agents assign and the kernel's ephemeral range, so that a port stays free while
# its process restarts.
FIRST_PORT, LAST_PORT = map(int, os.environ.get("HOLDFAST_TEST_PORTS", "10000-14999").split("-"))
unused_ports = random.sample(range(FIRST_PORT, LAST_PORT + 1), LAST_PORT - FIRST_PORT + 1)


def binary(variable="HOLDFAST_BIN"):
    if not os.environ.get(variable):
        raise RuntimeError(f"set {variable} to the path of a holdfast binary")
    return Path(os.environ[variable]).absolute()


def golden(name):
    return json.loads((GOLDEN / name).read_text())


def free_address():
    while True:
        port = unused_ports.pop()
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return f"127.0.0.1:{port}"


def until(what, condition, deadline=DEADLINE):
    """Polls until `condition` returns a true value without failing, and returns that value."""
    end = time.monotonic() + deadline
    while True:
        try:
            last = condition()
            if last:
                return last
        except (AssertionError, OSError, RpcError, http.client.HTTPException) as error:
            last = error
        if time.monotonic() > end:
            raise TimeoutError(f"timed out after {deadline} s waiting until {what}: {last}")
        time.sleep(0.1)


def http_get(address, path):
    connection = http.client.HTTPConnection(address, timeout=15)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def differences(expected, actual, path=""):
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

    def __init__(self, sandbox, name, arguments):
        self.sandbox, self.name, self.arguments = sandbox, name, arguments
        self.log = sandbox.dir / f"{name}.log"
        sandbox.processes.append(self)
        self.start(sandbox.binary)

    def start(self, program):
        with self.log.open("a") as log:
            self.child = subprocess.Popen(
                [program, *self.arguments],
                cwd=self.sandbox.dir,
                env=self.sandbox.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def stop(self, how=signal.SIGTERM):
        self.child.send_signal(how)
        return self.child.wait(DEADLINE)


class Controller(Process):
    def __init__(self, sandbox, name, *extra):
        self.client, self.peer, self.http = free_address(), free_address(), free_address()
        listen = ["--listen-client", self.client, "--listen-peer", self.peer, "--listen-http", self.http]
        super().__init__(sandbox, name, ["serve", "--data-dir", name, "--node-name", name, *listen, *extra])

    def wait_ready(self):
        until(f"{self.name} is ready", lambda: self.child.poll() is not None or self._ready())
        assert self.child.poll() is None, f"{self.name} exited: {self.log.read_text()[-2000:]}"

    def _ready(self):
        return http_get(self.http, "/readyz")[0] == 200


class Sandbox:
    """A context manager that kills its processes and deletes its directory on exit."""

    def __init__(self, program=None, directory=None):
        self.binary = program or binary()
        self.dir = directory or Path(tempfile.mkdtemp(prefix="holdfast-compat-"))
        self.environment = {"PATH": os.environ["PATH"]}
        self.processes = []
        self.controllers = []
        self.unused = free_address()

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        for process in self.processes:
            process.stop(signal.SIGKILL)
            if failure:
                print(f"--- {process.name}", *process.log.read_text().splitlines()[-8:], sep="\n")
        shutil.rmtree(self.dir)

    @property
    def endpoints(self):
        """Without controllers, an unused port: no command may reach a cluster at the default address."""
        return ",".join(controller.client for controller in self.controllers) or self.unused

    def run(self, *arguments, environment=None):
        return subprocess.run(
            [self.binary, "--endpoints", self.endpoints, *map(str, arguments)],
            cwd=self.dir,
            env={**self.environment, **(environment or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE,
        )

    def output(self, *arguments):
        result = self.run(*arguments)
        assert result.returncode == 0, (
            f"{arguments}: exit {result.returncode}: {result.stderr}{result.stdout}"
        )
        return result.stdout

    def json(self, *arguments):
        return json.loads(self.output("-o", "json", *arguments))

    def serve(self, name, *extra):
        """Starts a controller on directory `name`. All but the first join the first."""
        join = ["--join", self.controllers[0].peer] if self.controllers else []
        controller = Controller(self, name, *join, *extra)
        self.controllers.append(controller)
        controller.wait_ready()
        return controller

    def cluster(self, nodes, partitions, *extra):
        self.output("init", "--data-dir", "node-1", "--partitions", partitions)
        for number in range(1, nodes + 1):
            self.serve(f"node-{number}", *extra)
        self.wait_replicated(nodes)

    def wait_replicated(self, voters):
        def replicated():
            for partition in self.json("partitions", "list")["partitions"]:
                roles = [replica["role"] for replica in partition["replicas"]]
                assert sorted(roles) == ["follower"] * (voters - 1) + ["leader"], partition
            return True

        until(f"every partition has a leader and {voters} voters", replicated)

    def spawn(self, name, *arguments):
        return Process(self, name, ["--endpoints", self.endpoints, *map(str, arguments)])

    def agent(self, name, zone):
        identity = ["--name", name, "--data-dir", name, "--label", f"zone={zone}"]
        return self.spawn(name, "agent", *identity, "--capacity", "cpu=4,mem=4GiB")

    def write(self, name, text):
        (self.dir / name).write_text(text)
        return name

    def web_service(self, instances):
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
            placement = {{ spread_by = "zone" }}
            update = {{ bake = "100ms" }}
            traffic = {{ drain = "100ms" }}
            """,
        )
