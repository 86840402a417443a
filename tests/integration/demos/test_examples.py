"""Runs the examples that no other suite runs. Only their addresses, paths and placeholders are replaced."""

import base64
import hashlib
import json
import os
import unittest

from tests.compat.applications import ROOT, grpc_python, python_sdk
from tests.compat.harness import checked, free_address, http_get, output, run, until
from tests.integration.recipes.deployment import PatientSandbox, edit

EXAMPLES = ROOT / "examples"


class ExamplesTest(unittest.TestCase):
    def setUp(self):
        self.sandbox = self.enterContext(PatientSandbox())
        keyring = self.sandbox.write("keyring", base64.b64encode(os.urandom(32)).decode())
        self.sandbox.cluster(1, 1, f"--set=auth.keyring={self.sandbox.dir / keyring}")

    def apply(self, name, changes=None, wait=True):
        text = (EXAMPLES / "services" / name).read_text()
        for old, new in (changes or {}).items():
            text = edit(text, old, str(new))
        self.sandbox.output("service", "apply", self.sandbox.write(name, text), *["--wait"] * wait)

    def get(self, address):
        def page():
            status, body = http_get(address, "/")
            assert status == 200, body
            return body

        return until("the load balancer serves", page)

    def check_web(self, name):
        self.sandbox.add_host("host")
        address = free_address()
        self.apply(name, {"127.0.0.1:8080": address})
        self.sandbox.spawn("lb", "lb", "--service=web", "--data-dir=lb")
        self.assertIn("Directory listing", self.get(address))

    def test_web_in_toml(self):
        self.check_web("web.toml")

    def test_web_in_yaml(self):
        self.check_web("web.yaml")

    def test_artifacts(self):
        self.sandbox.add_host("host")
        script = "mkdir site && echo hello > site/index.html && tar czf site-1.tar.gz site"
        output("sh", "-c", f"cd {self.sandbox.dir} && {script}")
        archive = self.sandbox.dir / "site-1.tar.gz"
        digest = hashlib.sha256(archive.read_bytes()).hexdigest()
        self.apply("artifacts.toml", {"/tmp/site-1.tar.gz": archive, "0" * 64: digest})
        address = free_address()
        self.sandbox.spawn("lb", "lb", "--service=site", "--data-dir=lb", f"--listen={address}")
        self.assertEqual(self.get(address), "hello\n")

    def add_python_host(self):
        """Starts an agent whose `python3` has this checkout's SDK."""
        sdk = python_sdk("current")
        python = self.sandbox.dir / "sdk/python3"
        python.parent.mkdir()
        python.write_text(f'#!/bin/sh\nPYTHONPATH={sdk} exec {grpc_python()} "$@"\n')
        python.chmod(0o755)
        path = [python.parent, self.sandbox.binary.parent, self.sandbox.environment["PATH"]]
        self.sandbox.environment["PATH"] = ":".join(map(str, path))
        self.sandbox.add_host("host")

    def check_cart(self):
        def call(*arguments):
            return json.loads(self.sandbox.output("entity", "call", "cart", *arguments))

        self.assertEqual(call("cart/1", "add", '"tea"'), {"tea": 1})
        self.assertEqual(call("cart/1", "checkout"), {"tea": 1})
        until("the shop has counted the order", lambda: call("shop/singleton", "report")["sold"] == 1)

    def test_cart(self):
        self.add_python_host()
        # The sandbox would not find instances that work in another directory.
        self.addCleanup(self.sandbox.output, "service", "delete", "cart", "--yes", "--wait")
        self.apply("cart.toml", {"/srv/cart": EXAMPLES / "entities"})
        self.check_cart()

    def test_entities(self):
        self.add_python_host()
        self.apply("entities.toml", {"/srv/cart.py": EXAMPLES / "entities/cart.py"})
        self.check_cart()

    def test_policy(self):
        self.sandbox.output("guard", "policy", "set", "-f", EXAMPLES / "policies/production.toml")
        self.assertIn("production", self.sandbox.output("guard", "policy", "list"))

    def test_files_with_placeholders_are_accepted(self):
        self.sandbox.output("namespace", "create", "pictures")
        self.sandbox.output("secret", "set", "db-password", "--generate")
        # The backup that it names is a placeholder too.
        self.apply("components.toml", {"\nrestore_": "\n# restore_"}, wait=False)
        self.apply("every-field.toml", wait=False)
        self.apply("worker.yaml", wait=False)

    def test_rust_client(self):
        program = self.sandbox.binary.parent / "examples/cluster"
        printed = checked(run(program, self.sandbox.endpoints, env=self.sandbox.environment))
        self.assertEqual(printed.splitlines()[-1], "hello")
