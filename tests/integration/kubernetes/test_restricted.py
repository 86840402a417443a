"""Pods in a namespace that enforces the `restricted` profile: PostgreSQL, refusals, cordons and claims."""

from __future__ import annotations

import base64
import os
import unittest

from tests.compat.harness import until
from tests.integration.kubernetes.clusters import Machine, assert_stays
from tests.integration.kubernetes.image import IMAGE
from tests.integration.recipes.deployment import PatientSandbox, built_in, edit

OPTIONS = f'kubernetes = {{ image = "{IMAGE}", image_pull_policy = "Never", storage = "1GiB" }}'
SLEEPER = 'command = "exec sleep 1000"\nuser = "1000"\nupdate.bake = "1s"\nvolume = {}'


class RestrictedTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Machine({"east": 2}, databases=["postgres"]).clusters["east"]
        cls.cluster.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        cls.sandbox = PatientSandbox(directory=cls.cluster.machine.dir / "holdfast")
        cls.sandbox.dir.mkdir()
        keyring = cls.sandbox.dir / cls.sandbox.write("keyring", base64.b64encode(os.urandom(32)).decode())
        repository = f"snapshots.repository=file://{cls.sandbox.dir}/repository"
        cls.sandbox.cluster(1, 1, "--set", repository, "--set", f"auth.keyring={keyring}")
        flags = ["--kubernetes", "--kubeconfig", cls.cluster.kubeconfig]
        cls.sandbox.spawn("agent", "agent", "--name", "east", "--data-dir", "agent", *flags)
        until("the agent has attached", lambda: cls.sandbox.host("east"))

    def apply(self, name, text, *flags):
        self.addCleanup(self.sandbox.run, "service", "delete", name, "--yes", "--wait")
        self.sandbox.output("service", "apply", self.sandbox.write(f"{name}.toml", text), *flags)

    def objects(self, kind, service):
        return self.cluster.get(kind, f"--selector=holdfast.io/service={service}")["items"]

    def instance(self, service):
        (instance,) = self.sandbox.json("instance", "list", service)["instances"]
        return instance["state"], instance["incarnation"]

    def query(self, service, statement):
        psql = 'exec /usr/lib/postgresql/*/bin/psql -h "$HOLDFAST_ADDRESS" -p "$PORT" -U postgres -At -c "$0"'
        command = ["instance", "exec", service, "--role=primary", "--", "sh", "-c", psql, statement]
        return self.sandbox.output(*command).split()

    def test_postgres_switches_over_and_is_restored_from_its_archive(self):
        self.sandbox.output(
            "secret", "set", "postgres-password", "--file", self.sandbox.write("secret", "sesame")
        )
        text = built_in("postgres", OPTIONS, 'archive = { retain = "1d" }', 'update.bake = "1s"')
        self.apply("db", edit(text, "instances = 3", "instances = 2"), "--force", "--wait")
        self.assertEqual(
            {pod["spec"]["securityContext"]["runAsUser"] for pod in self.objects("pods", "db")}, {999}
        )
        self.sandbox.output("service", "backup", "create", "db", "--wait")
        self.query("db", "CREATE TABLE notes AS SELECT 1 AS n")
        self.sandbox.output("service", "switchover", "db")
        self.query("db", "INSERT INTO notes VALUES (2)")
        # The last commit is in a segment that only the stop closes.
        self.sandbox.output("service", "delete", "db", "--yes", "--wait")
        self.addCleanup(self.sandbox.run, "service", "delete", "copy", "--yes", "--wait")
        restore = ["restore", "db", "--time", "latest", "--name", "copy", "--no-listeners", "--wait"]
        self.sandbox.output("service", "backup", *restore)
        self.assertEqual(self.query("copy", "SELECT n FROM notes ORDER BY n"), ["1", "2"])

    def test_a_refused_pod_shows_the_reason(self):
        self.apply("root", f'name = "root"\n{OPTIONS}\ncommand = "sleep 1000"\nuser = "0"')
        until("it is shown", lambda: "runAsUser=0" in self.sandbox.output("service", "describe", "root"))

    def test_a_claim_grows(self):
        text = f'name = "growing"\n{OPTIONS}\n{SLEEPER}'
        for size in [1, 3]:
            self.apply("growing", edit(text, "1GiB", f"{size}GiB"), "--wait")
            (claim,) = self.objects("pvc", "growing")
            self.assertIn(claim["spec"]["resources"]["requests"]["storage"], [str(size << 30), f"{size}Gi"])

    def test_only_an_instance_that_has_exited_returns_to_its_cordoned_node(self):
        self.apply("bound", f'name = "bound"\n{OPTIONS}\n{SLEEPER}', "--wait")
        node = self.objects("pods", "bound")[0]["spec"]["nodeName"]
        self.cluster.kubectl("cordon", node)
        self.addCleanup(self.cluster.kubectl, "uncordon", node)
        self.sandbox.run("instance", "exec", "bound", "--", "sh", "-c", "kill $(cat /holdfast/run/pid)")
        until("it has restarted", lambda: self.instance("bound") == ("ready", 2))
        self.cluster.kubectl("drain", node, "--force", "--delete-emptydir-data")
        until(
            "its next Pod waits",
            lambda: [pod["status"]["phase"] for pod in self.objects("pods", "bound")] == ["Pending"],
        )
        assert_stays(10, lambda: [pod["spec"].get("nodeName") for pod in self.objects("pods", "bound")])
        self.assertNotEqual(self.instance("bound")[0], "ready")
