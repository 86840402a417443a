"""A three-node cluster that third-party programs use as their etcd."""

from __future__ import annotations

import base64
import itertools
import json
import signal
import ssl
import unittest
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.compat.harness import Controller, Process, Sandbox, require, until

# More than a new partition, or one without clients, has held.
ELECTIONS = 5


def request(url: str, body: object = None, **options: Any) -> Any:
    """Sends a GET, or a POST if there is a body, without a proxy. Returns the open response."""
    handlers = [
        urllib.request.ProxyHandler({}),
        urllib.request.HTTPSHandler(context=options.pop("tls", None)),
    ]
    data = None if body is None else json.dumps(body).encode()
    opener = urllib.request.build_opener(*handlers)
    return opener.open(urllib.request.Request(url, data, **options), timeout=60)


def request_json(url: str, body: object = None, **options: Any) -> Any:
    with request(url, body, **options) as response:
        return json.load(response)


class StoreTest(unittest.TestCase):
    def require(self, name: str, group: str = "integration") -> Path:
        return require(self.id(), group, name)

    def start_store(self, secure: bool = False, repository: bool = False) -> None:
        """Starts the controllers. Secure ones require TLS and authorization, and the CA is in `tls`."""
        self.sandbox = Sandbox()
        self.addCleanup(self.sandbox.__exit__)
        self.scheme = "https" if secure else "http"
        self.admin_tls: ssl.SSLContext | None = None
        arguments = self.prepare_tls() if secure else []
        if repository:
            arguments.append(f"--set=snapshots.repository={(self.sandbox.dir / 'snapshots').as_uri()}")
        self.sandbox.cluster(3, 4, *arguments)

    def prepare_tls(self) -> list[str]:
        """Makes the test an administrator, and returns the controllers' arguments."""
        tls = self.sandbox.dir / "tls"
        self.sandbox.output("tls", "init", "--dir", tls)
        self.sandbox.output("tls", "issue", "controller", "node", "--host", "127.0.0.1", "--dir", tls)
        self.sandbox.output("tls", "issue", "user", "admin", "--admin", "--dir", tls)
        ca, cert, key = (str(tls / name) for name in ["ca.crt", "admin.crt", "admin.key"])
        self.sandbox.environment.update(HOLDFAST_CACERT=ca, HOLDFAST_CERT=cert, HOLDFAST_KEY=key)
        self.admin_tls = ssl.create_default_context(cafile=ca)
        self.admin_tls.load_cert_chain(cert, key)
        settings = [f"tls.ca={ca}", f"tls.cert={tls}/node.crt", f"tls.key={tls}/node.key"]
        return [f"--set={setting}" for setting in [*settings, "auth.required=true"]]

    def spawn(self, name: str, *command: object) -> Process:
        """Starts a program. After the test it gets SIGTERM first, so that it stops its own children."""
        process = self.sandbox.launch(name, *command)
        self.addCleanup(process.stop)
        return process

    def wait(self, what: str, condition: Any) -> Any:
        try:
            return until(what, condition)
        except TimeoutError:
            for log in sorted(self.sandbox.dir.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
            raise

    def kill_leader(self) -> Controller:
        """Kills the node that leads the default namespace."""

        def leader() -> Controller | None:
            for node in self.sandbox.controllers:
                url = f"{self.scheme}://{node.client}/v3/maintenance/status"
                status = request_json(url, {}, tls=self.admin_tls)
                if status.get("leader") == status["header"]["member_id"]:
                    return node
            return None

        node = self.wait("the default namespace has a leader", leader)
        node.stop(signal.SIGKILL)
        return node

    def restart(self, node: Controller) -> None:
        node.start(self.sandbox.binary)
        node.wait_ready()
        self.sandbox.wait_replicated(3)

    def home(self, namespace: str = "default") -> Any:
        """Returns the partition that holds a namespace."""
        partitions = self.sandbox.json("partition", "list")["partitions"]
        return next(partition for partition in partitions if namespace in partition["namespaces"])

    def gateway(self, method: str, body: object, namespace: str = "default") -> Any:
        url = f"{self.scheme}://{self.sandbox.controllers[0].client}/v3/{method}"
        return request_json(url, body, tls=self.admin_tls, headers={"holdfast-namespace": namespace})

    def reported_term(self) -> int:
        response = self.wait("a read succeeds", lambda: self.gateway("kv/range", {"key": "AA=="}))
        return int(response["header"]["raft_term"])

    def add_heavy_neighbour(self) -> None:
        """Makes the default namespace the lighter part of its partition, which a split moves."""
        for name in (f"neighbour-{number}" for number in itertools.count()):
            self.sandbox.output("namespace", "create", name)
            if self.home(name)["id"] == self.home()["id"]:
                break
        for number in range(8):
            key, value = (base64.b64encode(data).decode() for data in (b"%d" % number, bytes(500_000)))
            self.gateway("kv/put", {"key": key, "value": value}, name)

    def hold_elections(self, write: Callable[[], object]) -> None:
        def transfer() -> str:
            home = self.home()
            followers = [replica["node"] for replica in home["replicas"] if replica["role"] == "follower"]
            assert followers, home
            return self.sandbox.output("partition", "transfer", home["id"], "--to", followers[0])

        for _ in range(ELECTIONS):
            self.wait("another node leads", transfer)
            write()

    def elections_and_moves(self, write: Callable[[], object]) -> Iterator[str]:
        """Moves the default namespace by a split, a merge and a move, and yields the name of each afterwards.

        Elections precede each, so that the namespace always arrives in a partition with a lower term.
        """
        self.add_heavy_neighbour()
        quiet = next(partition for partition in (1, 2) if partition != self.home()["id"])
        for name in ["split", "merge", "move"]:
            self.hold_elections(write)
            source, term = self.home()["id"], self.reported_term()
            command = {
                "split": ["partition", "split", source],
                "merge": ["partition", "merge", source, "--into", quiet],
                "move": ["namespace", "move", "default"],
            }[name]
            with ThreadPoolExecutor(1) as pool:
                moving = pool.submit(self.sandbox.json, *command)
                while not moving.done():
                    write()
            self.assertIn("default", moving.result()["namespaces"])
            write()
            yield name
            self.assertGreaterEqual(self.reported_term(), term, f"the {name} lowered the term")
