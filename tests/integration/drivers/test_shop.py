"""Runs examples/shop on three hosts, each with a controller, Docker, an agent and `lb --all`."""

from __future__ import annotations

import http.client
import itertools
import shutil
import socket
import ssl
import threading
from pathlib import Path

from tests.compat.harness import output, until
from tests.integration.drivers.hosts import REGISTRY, REGISTRY_LOGIN, Host, Network, ServiceTest
from tests.integration.isolation import create_router
from tests.integration.kubernetes import image
from tests.integration.recipes.deployment import edit
from tests.suites import ROOT

SHOP = ROOT / "examples/shop"
NAME = "shop.example.com"


class Customers:
    """Place orders over HTTPS. A request goes to one host, and is never repeated."""

    def __init__(self, network: Network) -> None:
        self.tls = ssl.create_default_context(cafile=network.dir / "trusted.crt")
        self.hosts = list(network.machines.values())
        self.ordered: dict[str, str] = {}
        self.failures: list[str] = []
        self.done = threading.Event()
        self.threads = [threading.Thread(target=self.shop, args=[name]) for name in "xy"]

    def request(self, host: Host, method: str, path: str) -> str:
        connection = http.client.HTTPConnection(NAME)
        plain = socket.create_connection((host.address, 443), timeout=60)
        with self.tls.wrap_socket(plain, server_hostname=NAME) as connection.sock:
            connection.request(method, path)
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status == 200, f"{response.status} {text}"
        return text

    def shop(self, customer: str) -> None:
        for number in itertools.takewhile(lambda _: not self.done.wait(0.05), itertools.count()):
            order, hosts = f"{customer}{number}", self.hosts
            try:
                self.ordered[order] = self.request(hosts[number % len(hosts)], "PUT", f"/orders/{order}")
            except (AssertionError, OSError, http.client.HTTPException) as error:
                self.failures.append(f"{order}: {error!r}")

    def await_orders(self) -> None:
        target = len(self.ordered) + 30
        until("orders are placed", lambda: len(self.ordered) >= target)

    def stop(self) -> None:
        self.done.set()
        for thread in self.threads:
            thread.join()


class ShopTest(ServiceTest):
    def setUp(self):
        create_router()
        self.network = network = Network()
        network.start_registry()
        self.hosts = [network.add_machine(name) for name in ["a", "b", "c"]]
        network.start_controllers([f"{host.name}-controller" for host in self.hosts])
        for host in self.hosts:
            host.start_docker()
            host.start_agent(f"--docker={host.socket}")
            network.spawn(f"{host.name}-lb", "lb", "--all", "--containers", f"--data-dir={host.dir}/lb")
        for name in ["db", "migrate", "web", "worker"]:
            self.addCleanup(self.print_if_failed, f"shop/{name}")

    def build_images(self) -> str:
        """Builds the stock images from this machine's programs. Returns PostgreSQL's version."""
        root = self.network.dir / "postgres-root"
        programs = image.copy_postgres(root)
        for host in self.hosts:
            changes = [f"ENV PATH=/bin:{programs}/bin", "VOLUME /var/lib/postgresql/data"]
            host.import_image(f"postgres:{programs.name}", root, *changes)

        root = self.network.dir / "python-root"
        modules = (
            "import os, psycopg2; print(os.path.dirname(os.__file__), os.path.dirname(psycopg2.__file__))"
        )
        image.copy_files(root, [], [*map(Path, output("/usr/bin/python3", "-c", modules).split())])
        image.copy_files(root, ["/usr/bin/python3"])
        (root / "usr/bin").mkdir()
        (root / "bin/python3").rename(root / "usr/bin/python3")
        builder = self.hosts[0]
        builder.import_image("python", root, "ENV PATH=/usr/bin")
        context = self.network.dir / "context"
        context.mkdir()
        shutil.copy(SHOP / "shop.py", context)
        (context / "Dockerfile").write_text((SHOP / "Dockerfile").read_text().partition("\n\n")[2])
        for release in [1, 2]:
            builder.docker(
                "build", f"--build-arg=RELEASE={release}", f"--tag={REGISTRY}/shop:{release}", context
            )
            builder.push(f"{REGISTRY}/shop:{release}")
        return programs.name

    def ship(self, release: int) -> None:
        text = edit(
            (SHOP / "shop.yaml").read_text(), "registry.example.com/shop:1", f"{REGISTRY}/shop:{release}"
        )
        self.network.output("service", "apply", self.network.write("shop.yaml", text), "--wait")

    def query(self, statement: str) -> list[str]:
        psql = 'psql -h "$HOLDFAST_ADDRESS" -p "$PORT" -U postgres -At -c "$0" shop'
        return self.network.output(
            "instance", "exec", "shop/db", "--role=primary", "--", "sh", "-c", psql, statement
        ).split()

    def await_update(self, service: str, after: int) -> None:
        def is_stable() -> bool:
            record = self.network.json("service", "describe", service)["service"]
            return record["status"]["good"] == record["version"] > after

        until(f"{service} has a new stable version", is_stable)

    def test_a_release_and_a_rotation_fail_no_request_and_a_lost_host_loses_no_order(self):
        network, version = self.network, self.build_images()
        network.output("namespace", "create", "shop")
        network.output("namespace", "host-names", "shop", "--allow", NAME)
        secrets = {"registry": REGISTRY_LOGIN, "shop-tls": network.certificate(NAME)}
        for name, value in {
            **secrets,
            "postgres-password": "admin-sesame",
            "shop-password": "first-sesame",
        }.items():
            network.set_secret(f"shop/{name}", value)
        # An overloaded machine must not cause failovers.
        patient = 'roles = { timeout = "10s", failover_after = "10s" }\nupdate.bake = "1s"\n'
        text = edit((SHOP / "db.toml").read_text(), "postgres:15", f"postgres:{version}") + patient
        network.output("service", "apply", network.write("db.toml", text), "--wait")
        self.ship(1)

        customers = Customers(network)
        for host in self.hosts:
            until("the shop is open", lambda host=host: customers.request(host, "GET", "/") == "release 1\n")
        for thread in customers.threads:
            thread.start()
        self.addCleanup(customers.stop)
        customers.await_orders()
        self.ship(2)
        customers.await_orders()
        print(f"\nfailed requests during the release: {len(customers.failures)} of {len(customers.ordered)}")
        self.assertEqual(self.query("SELECT number FROM migrations ORDER BY 1"), ["1", "2"])
        self.assertEqual(set(customers.ordered.values()), {f"ordered in release {n}\n" for n in [1, 2]})
        versions = {
            name: network.json("service", "describe", name)["service"]["version"]
            for name in ["shop/web", "shop/worker"]
        }
        network.set_secret("shop/shop-password", "second-sesame")
        for name, before in versions.items():
            self.await_update(name, before)
        customers.await_orders()
        self.assertEqual(customers.failures, [])

        primary = self.hosts[self.await_ready("shop/db", role="primary")["host"] - 1]
        # As a DNS server with health checks would, once the host is gone.
        customers.hosts = [host for host in self.hosts if host is not primary]
        primary.kill()
        network.controllers.pop(self.hosts.index(primary))
        customers.await_orders()
        until(
            "the web servers are replaced",
            lambda: [it["state"] for it in self.instances("shop/web")].count("ready") == 3,
        )
        customers.await_orders()
        customers.stop()
        print(f"failed requests after the host was lost: {customers.failures}")
        stored = set(self.query("SELECT id FROM orders"))
        self.assertEqual(set(customers.ordered) - stored, set())
        expected = f"{len(stored)} orders, {len(stored)} shipped\n"
        until("all are shipped", lambda: network.output("task", "run", "shop/report", "--wait") == expected)
