"""Hosts with a network, processes and a Docker Engine of their own.

Use them only in the namespaces that the test runner creates.

10.0.0.1        the router, which is the test itself, and the registry
10.0.100.N      host N
"""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
import tempfile
import unittest
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.compat.harness import Process, checked, free_address, http_get, output, run, spawn, until
from tests.integration.isolation import ROUTER, create_cgroup, create_network
from tests.integration.kubernetes import image
from tests.integration.recipes.deployment import PatientSandbox

PROGRAMS = ["dockerd", "docker", "docker-registry", "iptables", "curl"]
REGISTRY = f"{ROUTER}:5000"
REGISTRY_LOGIN = "builder:correct horse"
HTPASSWD = "builder:$2b$04$VpreJg41lypHX67HSjZvyO7YxSwYuyRQ0C5bN4AcNBNF2nFrr3sbe"


def child_of(pid: int) -> int:
    children = Path(f"/proc/{pid}/task/{pid}/children")
    return int(until(f"process {pid} has a child", lambda: children.read_text().split())[0])


class Host:
    """A machine. Its programs are the processes of `network` whose names begin with the host's."""

    def __init__(self, network: Network, name: str, number: int) -> None:
        self.network, self.name, self.address = network, name, f"10.0.100.{number}"
        self.dir = network.dir / name
        self.dir.mkdir()
        self.socket = self.dir / "docker.sock"
        create_network(name, self.address)
        # The shell collects orphans, and its end is that of all the host's processes.
        init = ["bash", "-c", f"mount -t tmpfs tmpfs /run && touch {self.dir}/up; sleep infinity & wait"]
        namespaces = [f"--net=/run/netns/{name}", "unshare", "--pid", "--kill-child", "--mount-proc"]
        self.init = child_of(network.launch(f"init-{name}", "nsenter", *namespaces, *init).child.pid)
        until(f"{name} is up", (self.dir / "up").exists)

    def inside(self) -> list[object]:
        return ["nsenter", f"--target={self.init}", "--net", "--pid", "--mount", f"--wdns={self.network.dir}"]

    def start_docker(self) -> None:
        is_stacked = "overlay" in output("stat", "--file-system", "--format=%T", self.dir)
        config = {
            "hosts": [f"unix://{self.socket}"],
            "data-root": str(self.dir / "docker"),
            "storage-driver": "vfs" if is_stacked else "overlay2",
            "cgroup-parent": f"/{create_cgroup(self.name)}",
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "insecure-registries": [REGISTRY],
            "oom-score-adjust": 0,
        }
        (self.dir / "daemon.json").write_text(json.dumps(config))
        self.engine = self.network.launch(
            f"{self.name}-docker", "dockerd", "--config-file", self.dir / "daemon.json"
        )
        self.wait_for_docker()

    def wait_for_docker(self) -> None:
        until(f"the engine of {self.name} responds", lambda: self.docker("version"))

    def start_agent(self, *flags: object) -> None:
        identity = ["--name", self.name, "--address", self.address, "--data-dir", self.dir / "agent"]
        self.agent = self.network.spawn(f"{self.name}-agent", "agent", *identity, *flags)
        until(f"{self.name} has attached", lambda: self.network.host(self.name))

    def docker(self, *arguments: object) -> str:
        environment = {**os.environ, "DOCKER_HOST": f"unix://{self.socket}", "DOCKER_BUILDKIT": "0"}
        return checked(run("docker", "--config", self.dir / "client", *arguments, env=environment))

    def import_image(self, name: str, root: Path, *changes: str) -> None:
        """Creates an image from a directory. `changes` are instructions of a Dockerfile."""
        with tempfile.NamedTemporaryFile() as archive:
            output("tar", "--create", "--file", archive.name, "--directory", root, ".")
            self.docker("import", *[f"--change={change}" for change in changes], archive.name, name)

    def push(self, name: str) -> None:
        """Leaves the image only in the registry."""
        (self.dir / "client").mkdir(exist_ok=True)
        (self.dir / "client/config.json").write_text(docker_config())
        self.docker("push", name)
        (self.dir / "client/config.json").unlink()
        self.docker("rmi", name)

    def containers(self, service: str) -> list[Any]:
        found = self.docker("ps", "--quiet", f"--filter=label=io.holdfast.service={service}").split()
        return json.loads(self.docker("inspect", *found)) if found else []

    def kill(self) -> None:
        """Cuts the host's power: nothing of it runs, and its address no longer responds."""
        output("ip", "link", "set", "dev", self.name, "down")
        os.kill(self.init, signal.SIGKILL)


def docker_config() -> str:
    return json.dumps({"auths": {REGISTRY: {"auth": base64.b64encode(REGISTRY_LOGIN.encode()).decode()}}})


def send(process: Process, how: signal.Signals) -> None:
    """Signals a program on a host."""
    os.kill(child_of(process.child.pid), how)


def stop(process: Process, how: signal.Signals = signal.SIGTERM) -> None:
    send(process, how)
    process.child.wait()


class Network(PatientSandbox):
    """Controllers and hosts. The end of the PID namespace ends their processes."""

    def __init__(self) -> None:
        super().__init__(directory=Path(tempfile.mkdtemp(prefix="net-")))
        # Instances may run as another user.
        for directory in [self.dir, self.dir.parent]:
            directory.chmod(0o755)
        self.machines: dict[str, Host] = {}
        self.keyring = self.dir / self.write("keyring", base64.b64encode(os.urandom(32)).decode())

    def host_of(self, process: str) -> Host | None:
        return self.machines.get(process.partition("-")[0])

    def execute(self, process: Process) -> subprocess.Popen[bytes]:
        host = self.host_of(process.name)
        command = [*(host.inside() if host else []), *process.command]
        return spawn(process.log, *command, cwd=self.dir, env=self.environment)

    def listen_address(self, controller: str) -> str:
        host = self.host_of(controller)
        return free_address().replace("127.0.0.1", host.address if host else ROUTER)

    def add_machine(self, name: str) -> Host:
        self.machines[name] = Host(self, name, len(list(Path("/run/netns").glob("*"))) + 1)
        return self.machines[name]

    def start_controllers(self, names: Sequence[str] = ("controller",)) -> None:
        settings = [f"auth.keyring={self.keyring}", f"snapshots.repository=file://{self.dir}/repository"]
        self.output("init", "--data-dir", names[0], "--partitions", 1)
        for name in names:
            self.serve(name, *[f"--set={setting}" for setting in settings])
        self.wait_replicated(len(names))

    def start_registry(self) -> None:
        config = {
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": str(self.dir / "registry")}},
            "http": {"addr": REGISTRY},
            "auth": {"htpasswd": {"realm": "test", "path": self.write("htpasswd", HTPASSWD)}},
        }
        self.launch("registry", "docker-registry", "serve", self.write("registry.yml", json.dumps(config)))
        until("the registry responds", lambda: http_get(REGISTRY, "/v2/")[0] == 401)

    def set_secret(self, name: str, value: str) -> None:
        self.output("secret", "set", name, "--file", self.write("secret", value))

    def certificate(self, *names: str) -> str:
        """Returns a new self-signed certificate with its key, and adds it to the file `trusted.crt`."""
        alternatives = "subjectAltName=" + ",".join(f"DNS:{name}" for name in names)
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", self.dir / "key"]
        subject = ["-subj", f"/CN={os.urandom(4).hex()}", "-addext", alternatives]
        certificate = output("openssl", "req", "-x509", *key, *subject)
        with (self.dir / "trusted.crt").open("a") as trusted:
            trusted.write(certificate)
        return certificate + (self.dir / "key").read_text()

    def shell_root(self) -> Path:
        """Returns the files of an image with the programs of the Kubernetes tests."""
        root = self.dir / "shell-root"
        if not root.exists():
            image.copy_files(root, image.PROGRAMS)
        return root


class ServiceTest(unittest.TestCase):
    """Applies services, and deletes them after each test."""

    network: Network
    # Keys that every service gets.
    common = ""

    def attempt(self, name: str, text: str, *flags: str) -> subprocess.CompletedProcess[str]:
        file = self.network.write(f"{name}.toml", f'name = "{name}"\n{self.common}\n{text}')
        self.addCleanup(self.network.run, "service", "delete", name, "--yes", "--wait")
        self.addCleanup(self.print_if_failed, name)
        return self.network.run("service", "apply", file, *flags)

    def print_if_failed(self, name: str) -> None:
        result = self._outcome.result
        if any(test is self for test, _ in result.errors + result.failures):
            for command in ["describe", "logs"]:
                print(self.network.run("service", command, name).stdout)

    def apply(self, name: str, text: str) -> None:
        checked(self.attempt(name, text, "--wait"))

    def command(self, *arguments: object) -> list[str]:
        return list(map(str, [self.network.binary, "--endpoints", self.network.endpoints, *arguments]))

    def instances(self, service: str) -> list[Any]:
        return self.network.json("instance", "list", service)["instances"]

    def await_ready(self, service: str, **fields: object) -> Any:
        """Returns a ready instance with these fields."""

        def ready() -> Any:
            found = self.instances(service)
            matching = [it for it in found if it == {**it, "state": "ready", **fields}]
            assert matching, found
            return matching[0]

        return until(f"{service} has a ready instance with {fields}", ready)

    def run_in(self, service: str, script: str) -> str:
        return self.network.output("instance", "exec", service, "--", "sh", "-c", script)

    def await_text(self, text: str, *command: object) -> str:
        def shown() -> str:
            found = self.network.output(*command)
            assert text in found, found
            return found

        return until(f"{command} shows {text!r}", shown)

    def await_log(self, service: str, text: str) -> str:
        return self.await_text(text, "service", "logs", service)

    def runs(self, task: str) -> list[Any]:
        return self.network.json("task", "history", task)["runs"]
