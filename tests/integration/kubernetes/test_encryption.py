"""With the chart's defaults, no row, password or call of an entity crosses the network in plaintext."""

from __future__ import annotations

import os

from tests.compat.harness import checked, output, run, until
from tests.integration.databases import PASSWORD
from tests.integration.encryption.cluster import Capture
from tests.integration.kubernetes.image import IMAGE
from tests.integration.kubernetes.installed import Installed, InstalledTest

ROW = "a-confidential-row"


class EncryptionTest(InstalledTest):
    @classmethod
    def setUpClass(cls):
        cls.installed = installed = Installed(3, ["postgres", "mariadb", "entities"])
        installed.values["operator"]["namespaces"] = ["shop"]
        installed.cluster.kubectl("create", "namespace", "shop")
        installed.helm("install", "--create-namespace")
        installed.cluster.wait_chart()
        installed.log_in()
        installed.set_secret("shop", "password", PASSWORD)

    def apply(self, recipe, **fields):
        """Returns the file with the CA."""
        pod = {"image": IMAGE, "image_pull_policy": "Never"}
        component = {"recipe": recipe, "password": "password", "kubernetes": pod, "update": {"bake": "1s"}}
        spec = {"service": {"components": {recipe: component | fields}}}
        until("it is admitted", lambda: checked(self.installed.attempt("shop", recipe, spec)))
        status, sandbox = self.installed.await_reason("shop", recipe, "Ready"), self.installed.sandbox
        return sandbox.dir / sandbox.write("workloads.crt", status.get("ca", ""))

    def primary(self, recipe):
        return self.installed.resolve("shop", f"{recipe}-{recipe}-0-primary").split(":")

    def check(self, recipe, capture, store):
        """Stores a row before and after a switchover."""
        sandbox = self.installed.sandbox
        until("the row is stored", store)
        sandbox.output("service", "switchover", f"shop/{recipe}")
        until("the row is stored", store)
        self.installed.await_reason("shop", recipe, "Ready")
        self.assertEqual(capture.found, set())
        sandbox.output("service", "delete", f"shop/{recipe}", "--yes", "--take-over", "--wait")

    def capture(self):
        capture = Capture(ROW, PASSWORD)
        self.addCleanup(capture.stop)
        return capture

    def test_entities(self):
        sandbox, capture = self.installed.sandbox, self.capture()
        member = ["--verbs=attach", "--resources=entities", "--names=counter"]
        sandbox.output("auth", "role", "apply", "counter-member", *member)
        token = sandbox.output("auth", "token", "create", "counter", "--role=counter-member").strip()
        self.installed.set_secret("shop", "token", token)
        self.installed.set_secret("shop", "ca", (sandbox.dir / "ca.crt").read_text())
        script = 'echo "$CA" >/tmp/ca.crt; HOLDFAST_CACERT=/tmp/ca.crt exec example-counter'
        service = {
            "command": ["sh", "-c", script],
            "kubernetes": {"image": IMAGE, "image_pull_policy": "Never"},
            "instances": 2,
            "secrets": {"HOLDFAST_TOKEN": "token", "CA": "ca"},
            "entities": {},
        }
        until(
            "it is admitted", lambda: checked(self.installed.attempt("shop", "counter", {"service": service}))
        )
        self.installed.await_reason("shop", "counter", "Ready")
        for number in range(16):
            call = ["entity", "call", "shop/counter", f"counter/{ROW}-{number}", "add", number]
            self.assertEqual(int(sandbox.output(*call)), number)
        shards = sandbox.json("entity", "shards", "shop/counter")["shards"]
        self.assertEqual(len({shard["member"] for shard in shards} - {0}), 2)
        self.assertEqual(capture.found, set())
        sandbox.output("service", "delete", "shop/counter", "--yes", "--take-over", "--wait")

    def test_postgres(self):
        capture = self.capture()
        authority = self.apply("postgres")

        def store():
            host, port = self.primary("postgres")
            target = f"host=postgres.shop.holdfast hostaddr={host} port={port} user=postgres"
            verified = f"{target} sslmode=verify-full sslrootcert={authority}"
            statement = f"create table if not exists t (v text); insert into t values ('{ROW}')"
            return checked(run("psql", verified, "-c", statement, env={**os.environ, "PGPASSWORD": PASSWORD}))

        self.check("postgres", capture, store)

    def test_mariadb(self):
        capture = self.capture()
        authority = self.apply("mariadb")

        def store():
            host, port = self.primary("mariadb")
            client = ["mariadb", "--no-defaults", "-h", host, "-P", port, "-u", "admin", f"-p{PASSWORD}"]
            verified = [f"--ssl-ca={authority}", "--ssl-verify-server-cert"]
            statement = f"create or replace database d; create table d.t as select '{ROW}' as v; select 1"
            return output(*client, *verified, "-e", statement)

        self.check("mariadb", capture, store)

    def test_redis_that_turns_tls_on(self):
        def store(*options):
            host, port = self.primary("redis")
            return output(
                "redis-cli", "-e", *options, "-h", host, "-p", port, "-a", PASSWORD, "set", "k", ROW
            )

        capture = self.capture()
        self.apply("redis", user="999", tls="off")
        until("the row is stored", store)
        # From the client to the primary, and from there to each replica.
        until("the capture sees the replication", lambda: len({f for f in capture.found if ROW in f}) == 3)
        authority = self.apply("redis", user="999")
        self.check("redis", self.capture(), lambda: store("--tls", "--cacert", authority))
