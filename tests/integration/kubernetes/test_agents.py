"""Two agents take turns to serve one cluster. They run outside it here, so that one can be frozen."""

from __future__ import annotations

import base64
import os
import signal
import unittest

from tests.compat.harness import until
from tests.integration.kubernetes.clusters import Machine, assert_stays
from tests.integration.kubernetes.image import IMAGE
from tests.integration.recipes.deployment import PatientSandbox, built_in

POD = f'kubernetes = {{ image = "{IMAGE}", image_pull_policy = "Never" }}'
# A member's role is a file. While `hold` exists, `promote` waits before it takes effect.
TOY = f"""
name = "toy"
[components.toy]
{POD}
instances = 3
volume = {{}}
ports = {{ toy = 0 }}
listeners = [{{ tcp = "127.0.0.1:7000", role = "primary" }}]
update.bake = "1s"
stop_grace = "1s"
command = ["sh", "-c", "echo none >role; exec sleep 1000"]
roles.election = "holdfast"
roles.probe = "[ ! -e broken ] && echo role=$(cat role) position=1 $(cat link)"
[components.toy.hooks]
bootstrap = ["true"]
promote.command = "touch waiting; while [ -e hold ]; do sleep 0.1; done; echo primary >role; : >link"
promote.timeout = "10m"
fence = ["sh", "-c", "echo none >role; : >link"]
follow = ["sh", "-c", "echo replica >role; echo upstream=$PRIMARY_HOST:$PRIMARY_PORT >link"]
"""


class AgentsTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Machine({"east": 1}).clusters["east"]
        cls.sandbox = PatientSandbox(directory=cls.cluster.machine.dir / "holdfast")
        cls.sandbox.dir.mkdir()
        keyring = cls.sandbox.dir / cls.sandbox.write("keyring", base64.b64encode(os.urandom(32)).decode())
        cls.sandbox.cluster(1, 1, "--set", f"auth.keyring={keyring}")
        flags = ["--kubernetes", "--kubernetes-leader-election", "--kubeconfig", cls.cluster.kubeconfig]
        # Each has a host name and a /dev/shm of its own.
        script = 'echo "$0" >/proc/sys/kernel/hostname; mount -t tmpfs tmpfs /dev/shm; exec "$@"'
        cls.agents = {
            name: cls.sandbox.launch(
                name,
                *["unshare", "--uts", "--mount", "sh", "-c", script, name, cls.sandbox.binary],
                *[
                    "agent",
                    "--name=east",
                    f"--data-dir={name}",
                    f"--endpoints={cls.sandbox.endpoints}",
                    *flags,
                ],
            )
            for name in ["a", "b"]
        }
        until("an agent has attached", lambda: cls.sandbox.host("east"))

    def leader(self):
        (lease,) = self.cluster.get("leases")["items"]
        return lease["spec"]["holderIdentity"].split("_")[0]

    def apply(self, name, text):
        self.addCleanup(self.sandbox.run, "service", "delete", name, "--yes", "--wait")
        self.sandbox.output("service", "apply", self.sandbox.write(f"{name}.toml", text), "--wait", "--force")

    def pods(self, service):
        """Returns the role of each Pod, by name."""
        pods = self.cluster.get("pods", f"--selector=holdfast.io/service={service}")["items"]
        return {pod["metadata"]["name"]: pod["metadata"]["labels"].get("holdfast.io/role") for pod in pods}

    def run_in(self, pod, script):
        return self.cluster.kubectl("exec", pod, "--", "sh", "-c", f"cd /holdfast/data; {script}").strip()

    def primary(self, service):
        return next((pod for pod, role in self.pods(service).items() if role == "primary"), None)

    def test_a_leader_that_was_frozen_in_a_hook_changes_nothing(self):
        self.apply("toy", TOY)
        first = until("there is a primary", lambda: self.primary("toy"))
        chosen, other = sorted(set(self.pods("toy")) - {first})
        self.run_in(chosen, "touch hold")
        self.sandbox.spawn("switchover", "service", "switchover", "toy", "--to", chosen.split("-")[1])
        until("the hook waits", lambda: self.run_in(chosen, "ls waiting"))
        frozen = self.agents[self.leader()]
        frozen.child.send_signal(signal.SIGSTOP)
        try:
            self.run_in(chosen, "touch broken")
            until("another is promoted", lambda: self.primary("toy") in [first, other])
            self.run_in(chosen, "rm hold broken")
            until("the chosen one follows", lambda: self.pods("toy")[chosen] == "replica")
        finally:
            frozen.child.send_signal(signal.SIGCONT)

        def state():
            roles = {pod: self.run_in(pod, "cat role") for pod in self.pods("toy")}
            records = self.cluster.get("configmaps", "--selector=holdfast.io/agent")["items"]
            return roles, self.pods("toy"), {record["data"]["epoch"] for record in records}

        assert_stays(10, state)
        self.assertEqual(sorted(state()[0].values()), ["primary", "replica", "replica"])
        self.assertEqual(frozen.child.wait(), 1)
        frozen.start()

    def test_a_successor_restarts_nothing_and_needs_no_controller(self):
        self.sandbox.output(
            "secret", "set", "redis-password", "--file", self.sandbox.write("secret", "sesame")
        )
        self.apply("cache", built_in("redis", POD, 'update.bake = "1s"', 'placement.anti_affinity = ""'))
        until("all have roles", lambda: all(self.pods("cache").values()))
        pods, host = self.pods("cache"), self.sandbox.host("east")["id"]
        for how in [signal.SIGTERM, signal.SIGKILL]:
            old = self.leader()
            self.agents[old].stop(how)
            until("the standby leads", lambda old=old: self.leader() not in [old, ""])
            self.agents[old].start()
            assert_stays(8, lambda: self.pods("cache"))
            self.assertEqual((self.pods("cache"), self.sandbox.host("east")["id"]), (pods, host))

        (controller,) = self.sandbox.controllers
        controller.stop(signal.SIGKILL)
        old = self.leader()
        self.agents[old].stop(signal.SIGKILL)
        self.addCleanup(self.agents[old].start)
        replica = next(pod for pod, role in pods.items() if role == "replica")
        self.run_in(replica, "kill $(cat /holdfast/run/pid)")
        until(
            "it is restarted",
            lambda: any(role for pod, role in self.pods("cache").items() if pod not in pods),
        )
        controller.start()
        controller.wait_ready()

    def test_the_host_outlives_its_lease_and_its_own_record(self):
        self.apply("plain", f'name = "plain"\n{POD}\ncommand = "exec sleep 1000"\nupdate.bake = "1s"')
        pods, host = self.pods("plain"), self.sandbox.host("east")["id"]
        (lease,) = self.cluster.get("leases")["items"]
        for agent in self.agents.values():
            agent.stop(signal.SIGKILL)
        self.cluster.kubectl("delete", "lease,configmap", lease["metadata"]["name"])
        for agent in self.agents.values():
            agent.start()
        self.sandbox.output("service", "scale", "plain", "2", "--wait")
        self.assertLess(set(pods), set(self.pods("plain")))
        self.assertEqual(self.sandbox.host("east")["id"], host)
