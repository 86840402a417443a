"""Clusters for the console's tests and screenshots."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import sys
import threading
from pathlib import Path

from tests.compat.harness import free_address, http_get, until
from tests.integration.recipes.deployment import PatientSandbox, edit, read_recipe
from tests.integration.store import request_json

OPEN = ["--set=console.allow_actions=true", "--set=console.show_data=true"]

WEB = """
name = "web"
command = ["python3", "-m", "http.server", "--bind", "$HOLDFAST_ADDRESS", "$PORT"]
ports.http = 0
environment = { RELEASE = "2.3.0", THEME = "winter" }
instances = { min = 2, max = 3, target.requests = 1, up_delay = "1s", window = "5s" }
resources = { cpu = 0.5, memory = "512MiB" }
readiness = { tcp = true, period = "1s", timeout = "10s" }
sites = ["east", "west"]
update = { bake = "100ms", max_unavailable = 2 }
traffic.drain = "100ms"
"""

POLICY = """
name = "production"
services = ["cache", "billing"]
max_unavailable = "50%"
max_unavailable_per_shard = 1
deletion_protection = true
rate = { instances = 10, per = "1h" }
"""


def sleeper(name: str, *lines: str, instances: int = 2) -> str:
    """Returns the file of a service whose instances do nothing."""
    settings = ['command = ["sleep", "3600"]', 'update.bake = "100ms"', 'traffic.drain = "100ms"']
    return "\n".join([f'name = "{name}"', f"instances = {instances}", *settings, *lines])


def redis(name: str, shards: int, instances: int, *lines: str) -> str:
    text = edit(read_recipe("redis"), 'name = "cache"', "\n".join([f'name = "{name}"', *lines]))
    # A killed agent would leave its copy of a secret in /dev/shm.
    text = edit(text, "[secrets]", '[environment]\nRELEASE = "7.0.1"')
    text = edit(text, "shards = 1 ", f"shards = {shards} ")
    sizes = ['resources = { cpu = 0.5, memory = "1GiB" }', 'update.bake = "100ms"', 'traffic.drain = "100ms"']
    return edit(text, "instances = 3", "\n".join([f"instances = {instances}", *sizes]))


def encode(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


class Cluster(PatientSandbox):
    """Controllers with a snapshot repository, and agents without cgroups."""

    def __init__(self) -> None:
        super().__init__()
        self.is_stopping = threading.Event()

    def __exit__(self, failure: object = None, *_: object) -> None:
        self.is_stopping.set()
        super().__exit__(failure)

    def start(self, nodes: int, partitions: int, *arguments: str) -> None:
        # The log archive would take sets by itself.
        repository = [
            f"--set=snapshots.repository=file://{self.dir}/repository",
            "--set=snapshots.archive=false",
        ]
        self.cluster(nodes, partitions, *repository, *arguments)

    def url(self, path: str = "", node: int = 0) -> str:
        return f"http://{self.controllers[node].http}/console{path}"

    def add_host(self, name: str, *arguments: str) -> None:
        super().add_host(name, "--capacity=cpu=4,mem=8GiB", "--no-cgroups", *arguments)

    def apply(self, text: str, *arguments: str) -> None:
        self.output("service", "apply", self.write("service.toml", text), *arguments)

    def status(self, service: str) -> dict:
        return self.json("service", "describe", service)["service"]["status"]

    def ready(self, service: str) -> list[dict]:
        return [one for one in self.json("instance", "list", service)["instances"] if one["state"] == "ready"]

    def settle(self, service: str) -> None:
        def is_settled() -> bool:
            status = self.status(service)
            assert (status["phase"], status["health"]) == ("running", "ready"), status
            return True

        until(f"{service} has settled", is_settled)

    def plans(self, service: str) -> list[dict]:
        return self.json("change", "list", service)["plans"]

    def await_approval(self, service: str) -> None:
        until(
            f"{service} needs an approval",
            lambda: "for an approval" in self.output("change", "show", service),
        )

    def etcd(self, method: str, **request: object) -> dict:
        return request_json(f"http://{self.controllers[0].client}/v3/{method}", request)

    def put(self, key: str | bytes, value: str | bytes, lease: int = 0) -> None:
        self.etcd("kv/put", key=encode(key), value=encode(value), lease=lease)

    def start_orders(self, instances: int) -> None:
        command = [sys.executable, str(Path(__file__).resolve().with_name("orders.py"))]
        self.apply(
            f"""
            name = "orders"
            command = {json.dumps(command)}
            instances = {instances}
            environment.HOLDFAST_BIN = {json.dumps(str(self.binary))}
            update.bake = "100ms"
            entities = {{ shards = 16, max_attempts = 1 }}
            """
        )

    def park(self, entity: str, item: str, error: str) -> None:
        """Creates an entity with a timer and a parked message."""
        until(
            "the entity responds",
            lambda: self.output("entity", "call", "orders", entity, "place", json.dumps(item)),
        )
        self.output("entity", "call", "orders", entity, "charge", json.dumps(error), "--send")
        until(
            "the message is parked", lambda: self.json("entity", "parked", "list", "orders", entity)["parked"]
        )

    def deny(self, *arguments: str) -> None:
        result = self.run(*arguments)
        assert "denied by the guard" in result.stderr, result


class Scene(Cluster):
    """A cluster with something on every page."""

    def populate(self) -> None:
        self.start(3, 8, *OPEN)
        for site, region in [("east", "us-east"), ("west", "us-west")]:
            self.output("site", "add", site, f"--label=region={region}")
            for number, zone in [(1, "a"), (2, "b")]:
                self.add_host(f"{site}-{number}", f"--site={site}", f"--label=zone={zone}")
        waves = 'update = { waves = ["1 instance", "approve", "1 shard", "rest"] }'
        cache = redis("cache", 2, 3, 'sites = ["east", "west"]', waves)
        self.apply(cache)
        self.apply(WEB)
        self.start_orders(2)
        self.output("namespaces", "create", "payments")
        self.apply(sleeper("billing", 'namespace = "payments"', 'resources = { cpu = 1, memory = "1GiB" }'))
        self.write_keys()
        self.output("snapshot", "create", "--wait", "--label=reason=nightly")
        self.output("guard", "policy", "set", "-f", self.write("policy.toml", POLICY))
        self.settle("web")
        self.apply(edit(WEB, "2.3.0", "2.4.0"))
        self.settle("cache")
        self.apply(edit(cache, "7.0.1", "7.0.2"))
        self.settle("web")
        self.start_load()
        self.park("order/1042", "teapot", "the card was declined")
        self.output("entity", "call", "orders", "order/1043", "place", '"kettle"')
        self.output("guard", "freeze", "payments/billing", "--reason=end-of-quarter close")
        self.deny("service", "restart", "payments/billing")
        self.deny("service", "delete", "cache", "--yes")
        self.output("snapshot", "create", "--wait", "--label=reason=before-upgrade")
        self.output("snapshot", "verify")
        self.await_approval("cache")
        until("web has scaled up", lambda: len(self.ready("web")) == 3)

    def write_keys(self) -> None:
        for limit in [100, 250, 400]:
            self.put("/config/web/limits", json.dumps({"requests_per_second": limit}))
        self.put("/config/web/banner", "Free shipping until Friday")
        self.put("/config/web/icon", bytes([0x89, 0x50, 0x4E, 0x47, 0, 0xFF]))
        self.etcd("lease/grant", ID=0x5EA5, TTL=86400)
        self.put("/locks/reindex", "worker-7", lease=0x5EA5)
        puts = [
            {"requestPut": {"key": encode(f"/users/{n:03}"), "value": encode(f"user {n}")}}
            for n in range(120)
        ]
        self.etcd("kv/txn", success=puts)

    def start_load(self) -> None:
        """Sends a few requests per second to the controllers and, through a load balancer, to `web`."""
        self.balancer = free_address()
        self.spawn("lb", "lb", "--service=web", "--name=edge", "--data-dir=lb", f"--listen={self.balancer}")

        def run() -> None:
            while not self.is_stopping.wait(0.25):
                with contextlib.suppress(OSError, http.client.HTTPException):
                    http_get(self.balancer, "/")
                    self.etcd("kv/range", key=encode("/config/web/limits"))
                    self.put("/visits/last", "/")

        threading.Thread(target=run, daemon=True).start()
