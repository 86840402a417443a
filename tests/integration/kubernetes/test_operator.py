"""From an empty cluster to PostgreSQL with `helm install` and `kubectl apply`, and the resource's rules."""

from __future__ import annotations

import contextlib
import json
import time
from typing import Any

import tomllib

from tests.compat.harness import checked, output, until
from tests.integration.databases import PASSWORD
from tests.integration.kubernetes.clusters import assert_stays
from tests.integration.kubernetes.image import IMAGE
from tests.integration.kubernetes.installed import CHART, INSTANCES, OWN, Installed, InstalledTest
from tests.integration.load import Load
from tests.integration.recipes.deployment import await_writes, lost_writes

POD = {"image": IMAGE, "image_pull_policy": "Never"}
SLEEPER = {"command": "exec sleep 1000", "user": "1000", "kubernetes": POD, "update": {"bake": "1s"}}
POSTGRES = {
    "recipe": "postgres",
    "password": "postgres-password",
    "archive": {"retain": "7d"},
    "kubernetes": POD,
    "update": {"bake": "1s"},
}


def sleeper(**fields: object) -> dict[str, Any]:
    return {"service": {**SLEEPER, **fields}}


class OperatorTest(InstalledTest):
    @classmethod
    def setUpClass(cls):
        cls.installed = installed = Installed(3, ["postgres"])
        cls.cluster, cls.sandbox = installed.cluster, installed.sandbox
        installed.start_repository()
        installed.values["operator"]["namespaces"] = ["shop", "other"]
        for namespace in ["shop", "other"]:
            cls.cluster.kubectl("create", "namespace", namespace)
        try:
            installed.helm("install", "--create-namespace")
            cls.cluster.kubectl(
                "label", "ns", "holdfast-instances", "pod-security.kubernetes.io/enforce=restricted"
            )
            cls.cluster.wait_chart()
            installed.log_in()
        except BaseException:
            installed.print_state()
            raise

    def apply(self, name, spec, reason="Ready", namespace="shop"):
        self.addCleanup(self.remove, namespace, name)
        until("it is admitted", lambda: checked(self.installed.attempt(namespace, name, spec)))
        return self.installed.await_reason(namespace, name, reason)

    def remove(self, namespace, name):
        self.cluster.attempt(f"--namespace={namespace}", "delete", "hfs", name)
        self.sandbox.run("service", "delete", f"{namespace}/{name}", "--yes", "--take-over")

    def denial(self, name, spec, *flags, namespace="shop"):
        result = self.installed.attempt(namespace, name, spec, *flags)
        self.assertNotEqual(result.returncode, 0, result.stdout)
        return result.stderr

    def pods(self, name):
        pods = self.installed.instance_pods()
        return {
            uid: pod for uid, pod in pods.items() if pod["metadata"]["labels"]["holdfast.io/service"] == name
        }

    def health(self, name):
        """Runs Argo CD's health check."""
        resource = self.cluster.get("--namespace=shop", "hfs", name)

        def lua(value):
            if isinstance(value, dict):
                return "{" + ",".join(f"[ [==[{key}]==] ]={lua(item)}" for key, item in value.items()) + "}"
            if isinstance(value, list):
                return "{" + ",".join(map(lua, value)) + "}"
            return f"[==[{value}]==]" if isinstance(value, str) else json.dumps(value)

        script = f"obj = {lua(resource)}; print(dofile('{CHART.parents[1]}/argocd/health.lua').status)"
        return output("lua5.1", "-", stdin=script).strip()

    def test_postgres_survives_the_node_of_the_leading_agent_and_is_restored_to_a_time(self):
        installed = self.installed
        spec = {"service": {"components": {"postgres": POSTGRES}}}
        self.apply("db", spec, "AwaitingSecret")
        installed.set_secret("shop", "postgres-password", PASSWORD)
        status = installed.await_reason("shop", "db", "Ready")
        self.assertEqual((status["health"], status["ready"], status["version"]), ("ready", "3/3", 1))
        self.assertRegex(self.cluster.kubectl("get", "hfs", "db", "--namespace=shop"), r"db +ready +3/3 +1 ")
        self.assertIn(
            "generation 1 is version 1", self.cluster.kubectl("describe", "hfs", "db", "--namespace=shop")
        )

        def connect():
            try:
                return installed.postgres("shop", "db")
            except AssertionError as error:
                raise OSError(error) from error

        def query(statement):
            with contextlib.closing(connect()) as client:
                return client.query(statement) or True

        until("the table is created", lambda: query("create table writes (key int)"))
        self.sandbox.output("service", "backup", "create", "shop/db", "--wait")

        def connect_writer():
            # Nothing closes a connection to a cut-off Pod. The failover benchmarks have this limit too.
            client = connect()
            client.timeout_s = 10
            return client

        load = Load(connect_writer)
        self.addCleanup(load.stop)
        node = installed.leading_agent()["spec"]["nodeName"]
        (member,) = [pod["metadata"] for pod in self.pods("db").values() if pod["spec"]["nodeName"] == node]
        if member["labels"].get("holdfast.io/role") != "primary":
            self.sandbox.output(
                "service", "switchover", "shop/db", "--to", member["annotations"]["holdfast.io/instance"]
            )
        await_writes(load, 100)
        before = set(self.pods("db"))
        load.longest_pause_s = 0
        self.cluster.set_link(node, "down")
        try:
            await_writes(load)
            print(f"writes paused for {load.longest_pause_s:.1f} s", flush=True)
            self.assertNotEqual(installed.leading_agent()["spec"]["nodeName"], node)
        finally:
            self.cluster.set_link(node, "up")
        installed.await_reason("shop", "db", "Ready")
        self.assertGreaterEqual(len(before & set(self.pods("db"))), 2)
        await_writes(load)
        load.stop()
        self.assertEqual(lost_writes(connect, load.acknowledged), [])

        second = int(time.time()) + 1
        until("that second has ended", lambda: time.time() > second + 1)
        query("drop table writes")
        query("select pg_switch_wal()")
        at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
        self.addCleanup(self.remove, "shop", "copy")
        restore = ["service", "backup", "restore", "shop/db", "--time", at, "--name", "shop/copy", "--wait"]
        until("it is restored", lambda: self.sandbox.output(*restore, "--port-offset=100"))
        self.apply("copy", spec, "Conflict")
        self.apply("copy", {**spec, "adopt": True})
        self.assertEqual(lost_writes(lambda: installed.postgres("shop", "copy"), load.acknowledged), [])

    def test_removing_the_resource_its_namespace_or_the_definition_changes_nothing(self):
        self.installed.set_secret("shop", "key", "sesame")
        spec = sleeper(volume={}, secrets={"KEY": "key"})
        self.apply("kept", spec)
        pods = set(self.pods("kept"))
        claims = self.cluster.get(INSTANCES, "pvc", "--selector=holdfast.io/service=kept")["items"]
        for removal in [
            ["hfs", "kept", "--namespace=shop"],
            ["namespace", "shop"],
            ["crd", "holdfastservices.holdfast.io"],
        ]:
            self.cluster.kubectl("delete", *removal)
            assert_stays(3, lambda: set(self.pods("kept")))
            self.cluster.attempt("create", "namespace", "shop")
            # As Argo CD renders it again.
            rendered = self.installed.helm("template")
            self.cluster.kubectl("apply", "--filename=-", stdin=rendered)
            self.assertEqual(self.apply("kept", spec)["version"], 1)
            self.assertEqual(set(self.pods("kept")), pods)
        after = self.cluster.get(INSTANCES, "pvc", "--selector=holdfast.io/service=kept")["items"]
        self.assertEqual(after[0]["metadata"]["uid"], claims[0]["metadata"]["uid"])

    def test_erasing_needs_the_policy_the_annotation_and_the_guard(self):
        spec = {**sleeper(volume={}, guard={"deletion_protection": True}), "deletionPolicy": "Delete"}
        self.apply("erased", spec)
        annotate = ["annotate", "hfs", "erased", "--namespace=shop", "holdfast.io/erase=erased"]
        self.assertIn("deletion_protection", self.cluster.attempt(*annotate).stderr)
        self.apply("erased", {**sleeper(volume={}), "deletionPolicy": "Delete"})
        until(
            "it is held before it has the annotation",
            lambda: self.cluster.get("hfs", "erased", "--namespace=shop")["metadata"].get("finalizers"),
        )
        self.cluster.kubectl(*annotate)
        self.cluster.kubectl("delete", "hfs", "erased", "--namespace=shop")
        self.assertIn("not found", self.sandbox.run("service", "describe", "shop/erased").stderr)
        selector = "--selector=holdfast.io/service=erased"
        until("the claim is gone", lambda: not self.cluster.get(INSTANCES, "pvc", selector)["items"])

    def test_the_cli_operates_but_does_not_change_a_managed_service(self):
        self.apply("web", sleeper())
        self.assertEqual(self.health("web"), "Healthy")
        file = self.sandbox.write("web.json", json.dumps({**SLEEPER, "name": "web", "instances": 2}))
        for command in [["apply", file, "--namespace=shop"], ["delete", "shop/web", "--yes"]]:
            self.assertIn(
                "HoldfastService shop/web in site east", self.sandbox.run("service", *command).stderr
            )
        self.sandbox.output("service", "scale", "shop/web", "2", "--wait")
        until("it is shown", lambda: self.installed.await_reason("shop", "web", "Ready")["ready"] == "2/2")

        # A kubelet takes seconds to report an exit, so this needs the default `bake`.
        self.apply("web", sleeper(command="exit 1", update={}), "RolledBack")
        self.assertEqual(self.health("web"), "Degraded")
        self.cluster.kubectl(OWN, "delete", "pods", "--selector=app.kubernetes.io/component=operator")
        assert_stays(8, lambda: len(self.sandbox.json("service", "history", "shop/web")["versions"]))
        self.apply("web", sleeper(command="exec sleep 2000"))

        self.sandbox.output("service", "apply", file, "--namespace=shop", "--take-over")
        self.installed.await_reason("shop", "web", "Conflict")
        self.apply("web", {**sleeper(), "adopt": True})
        self.sandbox.output("service", "delete", "shop/web", "--yes", "--take-over", "--wait")
        self.installed.await_reason("shop", "web", "ServiceVanished")
        self.apply("web", sleeper(instances=3), "ServiceVanished")

    def test_a_rotation_that_was_rolled_back_stalls_the_resource(self):
        self.installed.set_secret("shop", "key", "good")
        command = '[ "$KEY" != bad ] && exec sleep 1000'
        self.apply("keyed", sleeper(command=command, secrets={"KEY": "key"}, update={}))
        self.installed.set_secret("shop", "key", "bad")
        self.installed.await_reason("shop", "keyed", "RotationFailed")
        until(
            "it runs",
            lambda: self.installed.await_reason("shop", "keyed", "RotationFailed")["ready"] == "1/1",
        )
        assert_stays(8, lambda: self.health("keyed"))
        self.assertEqual(self.health("keyed"), "Degraded")
        self.installed.set_secret("shop", "key", "better")
        self.installed.await_reason("shop", "keyed", "Ready")

    def test_the_guard_knows_the_user_and_a_freeze_only_delays(self):
        guard = {"allow": ["kubernetes:admin", "token:kubernetes.shop", "user:admin"]}
        self.apply("guarded", sleeper(guard=guard))
        changes = [sleeper(guard=guard, instances=2), sleeper(), sleeper(guard=guard, secrets={"A": "new"})]
        for change in changes:
            self.assertIn("kubernetes:stranger", self.denial("guarded", change, "--token=stranger"))
        end = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 25))
        frozen = {**guard, "freezes": [{"from": "2020-01-01", "until": end}]}
        self.apply("guarded", sleeper(guard=frozen))
        self.assertIn("allow", self.denial("guarded", sleeper(guard=frozen, instances=2), "--token=stranger"))
        self.apply("guarded", sleeper(guard=frozen, instances=2), "Deferred")
        self.assertEqual(self.installed.await_reason("shop", "guarded", "Ready")["ready"], "2/2")

    def test_a_tenant_stays_within_its_namespace_sites_and_allowances(self):
        self.installed.set_secret("other", "theirs", "private")
        self.installed.set_secret("shop", "unshared", "private", label="false")
        self.apply("theirs", sleeper(secrets={"A": "theirs"}), namespace="other")
        self.apply("thief", sleeper(secrets={"A": "theirs"}), "AwaitingSecret")
        self.apply("unshared", sleeper(secrets={"A": "unshared"}), "AwaitingSecret")
        self.assertIn("has no Secret holdfast-token", self.denial("a", sleeper(), namespace="default"))
        options = tomllib.loads((CHART.parents[2] / "examples/services/pod-options.toml").read_text())[
            "kubernetes"
        ]
        del options["image"]
        for fields, error in [
            ({"namespace": "other"}, "manages only shop"),
            ({"sites": ["west"]}, "site west is not allowed"),
            ({"external": True}, "external"),
            ({"guard": {"deletion_protecton": True}}, "deletion_protection"),
            *[({"kubernetes": {**POD, key: value}}, "is not allowed") for key, value in options.items()],
        ]:
            self.assertIn(error, self.denial("a", sleeper(**fields)))

        # A host outside its sites gets nothing, although it is the only one that could run this.
        self.sandbox.spawn("plain", "agent", "--name=plain", "--data-dir=plain", "--no-cgroups")
        until("it has attached", lambda: self.sandbox.host("plain"))
        self.apply("escape", {"service": {"command": "exec sleep 1000"}}, "Progressing")
        until(
            "it is explained",
            lambda: "namespace is allowed" in self.sandbox.output("service", "explain", "shop/escape"),
        )

        self.cluster.kubectl("create", "priorityclass", "high", "--value=10")
        flags = ["--service-account=default", "--image-pull-secret=registry", "--toleration=dedicated"]
        self.sandbox.output(
            "namespace", "allow", "shop", *flags, "--annotation=example.com/*", "--priority-class=high"
        )
        self.apply("options", sleeper(kubernetes={**POD, **options}))
        (pod,) = self.pods("options").values()
        self.assertEqual(pod["metadata"]["annotations"]["example.com/scrape"], "true")
        self.assertEqual(
            (pod["spec"]["priority"], pod["spec"]["imagePullSecrets"]), (10, [{"name": "registry"}])
        )
        toleration = {"key": "dedicated", "operator": "Equal", "value": "db", "effect": "NoSchedule"}
        self.assertIn(toleration, pod["spec"]["tolerations"])
        token = "/var/run/secrets/kubernetes.io/serviceaccount/token"
        self.assertTrue(self.sandbox.output("instance", "exec", "shop/options", "--", "cat", token))
