"""A cluster with a repository, a keyring and a host, and the operator's steps that the tests repeat."""

from __future__ import annotations

import base64
import contextlib
import json
import shutil
import signal
from pathlib import Path

from tests.compat.harness import Controller, Sandbox, processes
from tests.integration.store import StoreTest, request_json


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class OperationsTest(StoreTest):
    def setUp(self) -> None:
        self.sandbox = Sandbox()
        self.addCleanup(self.sandbox.__exit__)
        self.scheme, self.admin_tls = "http", None
        self.output, self.json, self.dir = self.sandbox.output, self.sandbox.json, self.sandbox.dir
        self.repository = (self.dir / "repository").as_uri()

    def start(self, nodes: int, *arguments: str) -> None:
        self.output("tls", "keygen", "keyring")
        settings = [f"--set=snapshots.repository={self.repository}", "--set=auth.keyring=keyring"]
        self.settings = [*settings, *arguments]
        self.sandbox.cluster(nodes, 2, *self.settings)

    def refused(self, *arguments: object, **environment: str) -> str:
        result = self.sandbox.run(*arguments, environment=environment)
        self.assertNotEqual(result.returncode, 0, result.stdout)
        return result.stderr

    def wait_healthy(self) -> None:
        self.wait("the cluster is healthy", lambda: self.output("status", "--check"))

    def wait_problem(self, text: str) -> None:
        def is_reported() -> bool:
            problems = self.json("status")["problems"]
            assert any(text in problem for problem in problems), problems
            return True

        self.wait(f"the status reports {text!r}", is_reported)
        self.refused("status", "--check")

    def etcd(self, method: str, node: int = 0, **request: object):
        url = f"{self.scheme}://{self.sandbox.controllers[node].client}/v3/{method}"
        return request_json(url, request, tls=self.admin_tls)

    def put(self, key: str, value: str = "") -> int:
        response = self.wait(
            "a put succeeds", lambda: self.etcd("kv/put", key=encode(key), value=encode(value))
        )
        return int(response["header"]["revision"])

    def keys(self) -> set[str]:
        response = self.wait("a read succeeds", lambda: self.etcd("kv/range", key="AA==", range_end="AA=="))
        return {base64.b64decode(kv["key"]).decode() for kv in response.get("kvs", [])}

    def apply(self, name: str, release: str = "one", *lines: str) -> None:
        """Runs one instance, which `running` reports as NAME=RELEASE."""
        command = json.dumps(["sh", "-c", "echo kept > file; exec sleep 3000"])
        text = [
            f'name = "{name}"',
            f"command = {command}",
            'stop_grace = "1s"',
            'update.bake = "100ms"',
            f'environment.RELEASE = "{name}={release}"',
            *lines,
        ]
        self.output("service", "apply", self.sandbox.write("service.toml", "\n".join(text)), "--wait")

    def running(self) -> dict[str, int]:
        """The process ids of the instances, by NAME=RELEASE."""
        found = {}
        for pid in processes(self.dir):
            with contextlib.suppress(OSError):
                for variable in Path(f"/proc/{pid}/environ").read_text().split("\0"):
                    if variable.startswith("RELEASE=") and "sleep" in Path(f"/proc/{pid}/comm").read_text():
                        found[variable.removeprefix("RELEASE=")] = pid
        return found

    def wait_running(self, *releases: str) -> None:
        def is_running() -> bool:
            self.assertEqual(sorted(self.running()), sorted(releases))
            return True

        self.wait(f"the host runs {releases}", is_running)

    def snapshot(self) -> str:
        """Takes a snapshot, and returns the cluster's id."""
        self.output("snapshot", "create", "--wait")
        return self.cluster_id()

    def cluster_id(self) -> str:
        return self.output("status").split("cluster", 1)[1].split()[0]

    def abandon(self) -> Path:
        """Kills the controllers and deletes their data, except the first's. Returns where that has moved."""
        old = self.dir / "old"
        shutil.rmtree(old, ignore_errors=True)
        for node in self.sandbox.controllers:
            node.stop(signal.SIGKILL)
        first, *others = self.sandbox.controllers
        (self.dir / first.name).rename(old)
        for node in others:
            shutil.rmtree(self.dir / node.name)
        return old

    def start_again(self) -> None:
        """Starts the controllers at their addresses. All but the first have an empty directory."""
        first = self.sandbox.controllers[0]
        for node in self.sandbox.controllers:
            self.join_through(node, None if node is first else first)
            node.start()
            node.wait_ready()
        self.sandbox.wait_replicated(len(self.sandbox.controllers))

    def join_through(self, node: Controller, member: Controller | None) -> None:
        arguments = list(node.arguments)
        if "--join" in arguments:
            index = arguments.index("--join")
            del arguments[index : index + 2]
        node.arguments = [*arguments, *(["--join", member.peer] if member else [])]

    def restore(self, cluster: str, keyring: str = "keyring") -> None:
        self.abandon()
        directory = self.sandbox.controllers[0].name
        source = ["--from", self.repository, "--cluster", cluster, "--set=latest", "--keyring", keyring]
        self.output("restore", *source, "--data-dir", directory)
        self.start_again()

    def recover(self) -> None:
        self.output("recover", "--from", self.abandon(), "--data-dir", self.sandbox.controllers[0].name)
        self.start_again()

    def audited(self) -> list[dict]:
        return self.json("audit", "--limit", 1000)["entries"]
