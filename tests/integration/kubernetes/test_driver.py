"""The Kubernetes driver on a real cluster of two nodes: its contract, the Redis recipe, and failures."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import signal
import time
import unittest
from typing import Any

from tests.compat.harness import output, until
from tests.integration.databases import PASSWORD, Redis
from tests.integration.kubernetes.clusters import Machine, assert_stays, local_volume, write_json
from tests.integration.kubernetes.fault_proxy import FaultProxy
from tests.integration.kubernetes.image import IMAGE
from tests.integration.recipes.deployment import PatientSandbox, edit, read_recipe

OPTIONS = f'kubernetes = {{ image = "{IMAGE}", image_pull_policy = "Never" }}'
EXEC_API = "client.authentication.k8s.io/v1"
NO_FINALIZERS = '--patch={"metadata": {"finalizers": null}}'
# Each start appends its incarnation to a file on its volume.
COUNTER = """
    command = '''
    echo "$HOLDFAST_INCARNATION" >>starts
    echo "start $HOLDFAST_INCARNATION at $HOLDFAST_ADDRESS"
    trap 'echo "interrupted $HOLDFAST_INCARNATION"; exit' INT
    while :; do sleep 1 & wait; done
    '''
    stop_signal = "SIGINT"
    volume = { retain = "1h" }
"""


class DriverTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = Machine({"east": 2}).clusters["east"]
        cls.proxy = FaultProxy(cls.cluster, "agent")
        cls.cluster.kubeconfig = FaultProxy(cls.cluster, "kubectl").kubeconfig
        cls.sandbox = PatientSandbox(directory=cls.cluster.machine.dir / "holdfast")
        cls.sandbox.dir.mkdir()
        keyring = cls.sandbox.dir / cls.sandbox.write("keyring", base64.b64encode(os.urandom(32)).decode())
        repository = f"snapshots.repository=file://{cls.sandbox.dir}/repository"
        cls.sandbox.cluster(1, 1, "--set", repository, "--set", f"auth.keyring={keyring}")
        cls.sandbox.output("secret", "set", "redis-password", "--file", cls.sandbox.write("secret", PASSWORD))
        # A proxy that does not apply to the API server must not matter.
        direct = f"127.0.0.1,{cls.cluster.address}"
        cls.sandbox.environment.update(HTTPS_PROXY=f"http://{cls.sandbox.unused}", NO_PROXY=direct)
        flags = ["--site", "east", "--kubernetes", "--kubeconfig", cls.proxy.kubeconfig]
        cls.agent = cls.sandbox.spawn("agent", "agent", "--name", "east", "--data-dir", "agent", *flags)
        until("the agent has attached", lambda: cls.sandbox.json("host", "list")["hosts"])

    def apply(self, name: str, text: str) -> None:
        file = self.sandbox.write(f"{name}.toml", f'name = "{name}"\n{OPTIONS}\n{text}')
        self.sandbox.output("service", "apply", file)
        self.addCleanup(self.sandbox.run, "service", "delete", name, "--yes")

    def delete(self, name: str) -> None:
        self.sandbox.output("service", "delete", name, "--yes")
        until(f"nothing of {name} is left", lambda: not self.objects("pods,pvc,configmaps", name))

    def objects(self, kinds: str, service: str, *labels: str) -> list[Any]:
        selector = ",".join([f"holdfast.io/service={service}", *labels])
        return self.cluster.get(kinds, f"--selector={selector}")["items"]

    def instances(self, service: str) -> list[Any]:
        return self.sandbox.json("instance", "list", service)["instances"]

    def await_pod(self, service: str, incarnation: int) -> Any:
        """Returns the Pod of a service's only instance, once Kubernetes regards that start as ready."""

        def ready() -> Any:
            pods = self.objects("pods", service)
            assert [pod["metadata"]["annotations"]["holdfast.io/incarnation"] for pod in pods] == [
                str(incarnation)
            ]
            assert ("Ready", "True") in [
                (c["type"], c["status"]) for c in pods[0]["status"].get("conditions", [])
            ]
            return pods[0]

        return until(f"start {incarnation} of {service} is ready", ready)

    def run_in(self, pod: Any, script: str) -> str:
        return self.cluster.kubectl("exec", pod["metadata"]["name"], "--", "sh", "-c", script)

    def assert_starts(self, service: str, last: int) -> None:
        pod = self.await_pod(service, last)
        until(
            "the start is recorded",
            lambda: str(last) in self.run_in(pod, "cat /holdfast/data/starts").split(),
        )
        self.assertEqual(
            self.run_in(pod, "cat /holdfast/data/starts").split(), [str(n + 1) for n in range(last)]
        )

    def await_text(self, text: str, *command: object) -> None:
        def is_shown() -> bool:
            shown = self.sandbox.output(*command)
            assert text in shown, shown
            return True

        until(f"{command} shows {text!r}", is_shown)

    def restart_agent(self) -> None:
        self.agent.stop(signal.SIGKILL)
        self.agent.start(self.sandbox.binary)

    def test_conformance_suite(self) -> None:
        """Its Pods use the host network."""
        directory = self.cluster.dir / "conformance"
        directory.mkdir()
        volumes = [local_volume("east-1", directory / str(instance)) for instance in range(1, 9)]
        for instance, volume in enumerate(volumes, 1):
            volume["spec"]["storageClassName"] = f"conformance-{instance}"
        self.cluster.create(volumes)
        program = self.sandbox.binary.with_name("kubernetes-conformance")
        self.assertIn("conforms", output(program, self.proxy.kubeconfig, IMAGE, directory))

    def test_volume_is_retained_until_it_is_deleted(self) -> None:
        self.apply("kept", COUNTER + "instances = 2")
        until(
            "two instances are ready", lambda: [i["state"] for i in self.instances("kept")] == ["ready"] * 2
        )
        for size in [1, 2]:
            self.sandbox.output("service", "scale", "kept", size, "--force")
            until("the Pods follow", lambda size=size: len(self.objects("pods", "kept")) == size)
            self.assertEqual(len(self.objects("pvc", "kept")), 2)
        until(
            "two instances are ready", lambda: [i["state"] for i in self.instances("kept")] == ["ready"] * 2
        )
        second = self.objects("pods", "kept", "holdfast.io/ordinal=1")[0]
        until("the data is back", lambda: len(self.run_in(second, "cat /holdfast/data/starts").split()) == 2)
        self.sandbox.output("service", "scale", "kept", 1, "--force")

        def retained() -> list[Any]:
            volumes = self.sandbox.json("volume", "list", "kept")["volumes"]
            return [volume for volume in volumes if volume["state"] == "retained"]

        self.sandbox.output(
            "volume", "delete", "kept", until("a volume is retained", retained)[0]["id"], "--yes"
        )
        until("its claim is deleted", lambda: len(self.objects("pvc", "kept")) == 1)
        self.delete("kept")

    def test_options_and_secrets_reach_a_stateless_pod(self) -> None:
        self.apply(
            "plain",
            """
            command = 'echo $(id -u; cat $HOLDFAST_SHARED/made); exec redis-server --port $PORT'
            setup = 'echo by setup >made'
            user = "1234"
            ports = { redis = 6379 }
            readiness = { tcp = true }
            limits = { cpu = 1, memory = "200MiB" }
            secrets = { AS_TEXT = "redis-password", AS_FILE = { name = "redis-password", file = true } }
            """,
        )
        pod = self.await_pod("plain", 1)
        self.await_text("1234 by setup", "service", "logs", "plain")
        (instance,) = until(
            "it is ready", lambda: [i for i in self.instances("plain") if i["state"] == "ready"]
        )
        self.assertEqual(instance["addresses"], {"redis": f"{pod['status']['podIP']}:6379"})
        self.assertEqual(instance["node"], pod["spec"]["nodeName"])
        self.assertEqual(
            pod["spec"]["containers"][0]["resources"]["limits"], {"cpu": "1", "memory": str(200 << 20)}
        )
        self.assertEqual(self.run_in(pod, "cat /holdfast/run/values/AS_FILE"), PASSWORD)
        self.assertNotIn(PASSWORD, json.dumps(self.cluster.get("pods,pvc,configmaps,secrets,events")))
        self.assertEqual(self.objects("pvc", "plain"), [])
        self.delete("plain")

    def test_client_certificate_of_an_exec_plugin_is_renewed(self) -> None:
        machine, credential = self.cluster.machine, self.cluster.dir / "credential.json"

        def issue(user: str, lifetime_s: int) -> None:
            self.cluster.kubectl(
                "create", "clusterrolebinding", user, "--clusterrole=cluster-admin", f"--user={user}"
            )
            certificate = machine.issue(user, "extendedKeyUsage=clientAuth")
            status = {
                "clientCertificateData": certificate.read_text(),
                "clientKeyData": certificate.with_suffix(".key").read_text(),
                "expirationTimestamp": time.strftime("%FT%TZ", time.gmtime(time.time() + lifetime_s)),
            }
            write_json(credential, {"apiVersion": EXEC_API, "kind": "ExecCredential", "status": status})

        self.addCleanup(self.restart_agent)
        self.addCleanup(self.proxy.kubeconfig.write_text, self.proxy.kubeconfig.read_text())
        config = json.loads(self.cluster.write_kubeconfig(self.proxy.kubeconfig, "").read_text())
        plugin = {
            "apiVersion": EXEC_API,
            "command": "cat",
            "args": [str(credential)],
            "interactiveMode": "Never",
        }
        config["users"][0]["user"] = {"exec": plugin}
        write_json(self.proxy.kubeconfig, config)
        issue("first", 20)
        self.restart_agent()
        self.apply("renewed", COUNTER)
        self.assert_starts("renewed", 1)
        issue("second", 3600)
        self.cluster.kubectl("delete", "clusterrolebinding", "first")
        self.sandbox.output("service", "restart", "renewed")
        self.assert_starts("renewed", 2)
        self.delete("renewed")

    def test_failed_starts_give_their_reason(self) -> None:
        self.apply("program", 'command = ["no-such-program"]')
        self.apply("setup", "command = 'sleep 600'\nsetup = 'echo no luck; exit 3'")
        self.apply("exit", "command = 'echo last words; exit 7'")
        self.await_text("no such program in the image", "service", "describe", "program")
        self.await_text("setup failed: exit status: 3: no luck", "service", "describe", "setup")
        self.await_text("exit status: 7", "service", "describe", "exit")
        self.await_text("last words", "service", "logs", "exit")
        for name in ["program", "setup", "exit"]:
            self.delete(name)

    def test_each_start_runs_once_despite_api_failures_and_agent_restarts(self) -> None:
        self.proxy.start_faults()
        self.addCleanup(setattr, self.proxy, "is_faulty", False)
        self.apply("faulty", COUNTER)
        last = 1
        while last < 3 or len(self.proxy.injected) < 4:
            self.assert_starts("faulty", last)
            until("it is ready", lambda: self.instances("faulty")[0]["state"] == "ready")
            self.sandbox.output("service", "restart", "faulty")
            last += 1
            until(
                "the next Pod exists",
                lambda n=last: f"faulty-1-{n}-" in json.dumps(self.objects("pods", "faulty")),
            )
            self.restart_agent()
        self.assert_starts("faulty", last)
        self.await_text(f"start {last} at", "service", "logs", "faulty")
        log = self.sandbox.output("service", "logs", "faulty")
        self.assertEqual([log.count("start 1 at"), log.count("interrupted 1")], [1, 1], log)
        self.delete("faulty")

    def test_pod_deleted_while_the_agent_is_down_is_audited_and_not_launched_again(self) -> None:
        self.apply("deleted", COUNTER)
        self.assert_starts("deleted", 1)
        self.agent.stop(signal.SIGKILL)
        self.cluster.kubectl(
            "delete", "pods", "--selector=holdfast.io/service=deleted", "--force", "--wait=false"
        )
        self.agent.start(self.sandbox.binary)
        self.assert_starts("deleted", 2)
        self.await_text("guard/Bypassed", "audit", "--export")
        self.delete("deleted")

    def test_force_deleted_pod_is_not_replaced_while_it_may_run(self) -> None:
        self.apply("forced", COUNTER)
        for incarnation, is_removed in [(1, False), (2, True)]:
            self.assert_starts("forced", incarnation)
            pod = self.await_pod("forced", incarnation)
            name, kubelet = pod["metadata"]["name"], self.cluster.kubelet_pid(pod["spec"]["nodeName"])
            os.kill(kubelet, signal.SIGSTOP)
            try:
                self.cluster.kubectl("delete", "pod", name, "--force", "--wait=false")
                if is_removed:
                    self.cluster.kubectl("patch", "pod", name, "--type=merge", NO_FINALIZERS)
                self.await_text(
                    "may still run" if is_removed else "is terminating", "instance", "list", "forced"
                )
                self.sandbox.output("service", "restart", "forced")
                self.restart_agent()
                assert_stays(10, lambda: [pod["metadata"]["name"] for pod in self.objects("pods", "forced")])
                self.assertEqual(len(self.objects("pods", "forced")), int(not is_removed))
            finally:
                os.kill(kubelet, signal.SIGCONT)
            if is_removed:
                confirmation = f"holdfast.io/confirmed-stopped={name}"
                self.cluster.kubectl("annotate", "pvc", "--selector=holdfast.io/service=forced", confirmation)
        self.assert_starts("forced", 3)
        self.delete("forced")

    def primary(self, service: str) -> Any:
        """Returns the primary's Pod, once the service is ready and the labels agree with the controllers."""

        def labelled() -> Any:
            groups = self.sandbox.json("service", "topology", service)["groups"]
            members = [member["instance"] for group in groups for member in group["members"]]
            assert sorted((m["role"], m["state"]) for m in members) == [
                ("primary", "ready"),
                ("replica", "ready"),
            ]
            pods = {
                pod["metadata"]["labels"].get("holdfast.io/role"): pod
                for pod in self.objects("pods", service)
            }
            ids = {
                role: int(pod["metadata"]["annotations"]["holdfast.io/instance"])
                for role, pod in pods.items()
            }
            assert ids == {member["role"]: member["id"] for member in members}, ids
            return pods["primary"]

        return until(f"{service} has a labelled primary", labelled)

    def connect(self, service: str) -> contextlib.closing[Redis]:
        pod = self.primary(service)
        port = pod["spec"]["containers"][0]["ports"][0]["containerPort"]
        return contextlib.closing(Redis(f"{pod['status']['podIP']}:{port}", replicas=1))

    def test_replica_is_ready_only_once_it_has_connected(self) -> None:
        text = f"""
            name = "late"
            [components.db]
            {OPTIONS}
            command = "sleep 600"
            volume = {{}}
            roles.election = "self"
            roles.probe = "cat /holdfast/data/state || echo role=replica linked=false"
            """
        self.sandbox.output("service", "apply", self.sandbox.write("late.toml", text))

        def readiness() -> list[str]:
            pods = self.objects("pods", "late", "holdfast.io/role=replica")
            return [c["status"] for pod in pods for c in pod["status"]["conditions"] if c["type"] == "Ready"]

        until("it is labelled as a replica", readiness)
        assert_stays(3, readiness)
        self.assertEqual(readiness(), ["False"])
        (pod,) = self.objects("pods", "late")
        self.run_in(pod, "echo role=replica linked=true >/holdfast/data/state")
        self.await_pod("late", 1)
        self.run_in(pod, "rm /holdfast/data/state")
        assert_stays(3, readiness)
        self.delete("late")

    def test_redis_recipe(self) -> None:
        recipe = edit(
            edit(read_recipe("redis"), "instances = 3", f"instances = 2\n{OPTIONS}"), "acks = 1", ""
        )
        file = self.sandbox.write("cache.toml", recipe)
        self.sandbox.output("service", "apply", file)
        with self.connect("cache") as client:
            client.write(1)
            # The backup is then copied in several parts.
            client.call("SET", "large", os.urandom(4 << 20).hex())
        self.assertEqual(len({pod["spec"]["nodeName"] for pod in self.objects("pods", "cache")}), 2)

        def state() -> object:
            (group,) = self.sandbox.json("service", "topology", "cache")["groups"]
            return group["term"], [
                (m["instance"]["incarnation"], m["instance"]["role"]) for m in group["members"]
            ]

        # The outage is longer than `failover_after`.
        before = state()
        self.cluster.api_server.stop(signal.SIGKILL)
        assert_stays(15, state)
        self.cluster.api_server.start()
        until("the API server is back", lambda: self.cluster.kubectl("get", "--raw", "/readyz"))
        assert_stays(5, state)
        # The API server answers, but cannot reach any kubelet.
        self.proxy.is_tunnel_down = True
        self.addCleanup(setattr, self.proxy, "is_tunnel_down", False)
        assert_stays(25, lambda: (state(), [instance["state"] for instance in self.instances("cache")]))
        self.proxy.is_tunnel_down = False
        assert_stays(5, state)
        self.restart_agent()
        old = self.primary("cache")["metadata"]["name"]
        self.assertEqual(state(), before)

        # The new agent may not have probed the instances yet.
        self.sandbox.output("service", "switchover", "cache")
        until("the other Pod is primary", lambda: self.primary("cache")["metadata"]["name"] != old)
        old = self.primary("cache")["metadata"]["name"]
        self.cluster.kubectl("delete", "pod", old)
        with self.connect("cache") as client:
            client.write(2)
            self.assertEqual(client.missing([1, 2]), [])

        backup = self.sandbox.json("service", "backup", "create", "cache", "--wait")["name"]
        file = self.sandbox.write(
            "copy.toml", edit(recipe, 'name = "cache"', 'name = "copy"').replace(":6", ":7")
        )
        self.sandbox.output("service", "backup", "restore", backup, "--name", "copy", "--file", file)
        with self.connect("copy") as client:
            self.assertEqual((client.missing([1, 2]), client.call("STRLEN", "large")), ([], 8 << 20))
        for name in ["cache", "copy"]:
            self.delete(name)
