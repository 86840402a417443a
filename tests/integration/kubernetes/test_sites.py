"""One Redis service in two Kubernetes clusters and on a plain host, set up as in docs/guides/kubernetes.md.

Cluster `east` runs the whole chart, and `west` only the agent and the webhook. Each of the service's two
shards has one instance in each site. The tests share the installation, and a client that writes throughout.
"""

from __future__ import annotations

import json
import ssl
import subprocess
import unittest
from pathlib import Path
from typing import Any

from tests.compat.harness import output, run, until
from tests.integration.databases import PASSWORD, Redis
from tests.integration.kubernetes import image
from tests.integration.kubernetes.clusters import ROUTER, Cluster, Machine, assert_stays
from tests.integration.kubernetes.installed import CHART, CONTROLLERS, INSTANCES, OWN, RemoteSandbox
from tests.integration.load import Load
from tests.integration.recipes.deployment import Service, await_writes, edit, lost_writes, read_recipe
from tests.integration.store import request

ENDPOINTS = RemoteSandbox.endpoints.split(",")
SITES, SHARDS = ["east", "west", "plain"], [0, 1]
# Instances have no Kubernetes controller, and have scratch directories.
DRAIN = ["--force", "--delete-emptydir-data"]
SERVICE = """
sites = ["east", "west", "plain"]

[guard]
allow = ["user:admin", "kubernetes:admin"]
max_unavailable_per_shard = 1
deletion_protection = true

[secrets]"""
COMPONENT = f"""
placement = {{ anti_affinity = "host", spread = ["site"] }}
kubernetes = {{ image = "{image.IMAGE}", node_selector = {{ pool = "instances" }} }}
"""


class Installation:
    """Has the attributes that `Service` needs of a deployment."""

    def __init__(self) -> None:
        self.machine = Machine({"east": 2, "west": 1})
        self.east, self.west = self.machine.clusters.values()
        (self.machine.dir / "sandbox").mkdir()
        self.sandbox = RemoteSandbox(directory=self.machine.dir / "sandbox")
        self.dir, self.services = self.sandbox.dir, []

    def install(self) -> None:
        holdfast = self.sandbox.output
        holdfast("tls", "init", "--dir", "tls")
        holdfast("tls", "issue", "user", "admin", "--admin", "--dir", "tls")
        hosts = ["--host", f"*.{CONTROLLERS}", "--host", "127.0.0.1"]
        holdfast("tls", "issue", "controller", "controller", *hosts, "--dir", "tls")
        holdfast(
            "tls", "issue", "server", "webhook", "--host", "holdfast-webhook.holdfast.svc", "--dir", "tls"
        )
        holdfast("tls", "keygen", "keyring")
        for site in SITES:
            holdfast("tls", "issue", "agent", site, "--dir", "tls")
        for cluster, node in [(self.east, "east-2"), (self.west, "west-1")]:
            cluster.kubectl("label", "node", node, "pool=instances")
            self.create_secrets(cluster)
            cluster.helm("install", "holdfast", CHART, OWN, "--values", self.write_values(cluster))
        self.sandbox.environment.update(
            HOLDFAST_CACERT="tls/ca.crt", HOLDFAST_CERT="tls/admin.crt", HOLDFAST_KEY="tls/admin.key"
        )
        self.wait_healthy()
        credentials = ["--cert", "tls/plain.crt", "--key", "tls/plain.key"]
        host = ["--name", "plain", "--site", "plain", "--address", ROUTER, "--no-cgroups"]
        self.sandbox.spawn("plain", "agent", *credentials, *host, "--data-dir", self.dir / "plain")
        for site in SITES:
            holdfast("site", "add", site)
        until("the agents have attached", lambda: len(self.sandbox.json("host", "list")["hosts"]) == 3)
        holdfast("secret", "set", "redis-password", "--file", self.sandbox.write("password", PASSWORD))

    def create_secrets(self, cluster: Cluster) -> None:
        def create(name: str, files: dict[str, Path]) -> None:
            sources = [f"--from-file={key}={path}" for key, path in files.items()]
            cluster.kubectl(OWN, "create", "secret", "generic", f"holdfast-{name}", *sources)

        cluster.kubectl("create", "namespace", "holdfast")
        cluster.kubectl("label", "namespace", "holdfast", "pod-security.kubernetes.io/enforce=restricted")
        cluster.kubectl("create", "namespace", "holdfast-instances")
        create("api-server-ca", {"ca.crt": self.machine.ca})
        certificates = {"agent": cluster.name, "webhook": "webhook"}
        if cluster is self.east:
            certificates["controller"] = "controller"
            create("keyring", {"keyring": self.dir / "keyring"})
        for part, name in certificates.items():
            files = {"ca.crt": "ca.crt", "tls.crt": f"{name}.crt", "tls.key": f"{name}.key"}
            create(f"{part}-tls", {key: self.dir / "tls" / file for key, file in files.items()})

    def write_values(self, cluster: Cluster) -> Path:
        placed = {"nodeSelector": {"kubernetes.io/hostname": f"{cluster.name}-1"}, "resources": None}
        values: dict[str, Any] = {
            "image": {"repository": image.REPOSITORY, "tag": image.TAG},
            "clusterDomain": cluster.domain,
            "agent": {**placed, "site": cluster.name},
            "maintainer": placed,
            "operator": placed,
            "webhook": {
                **placed,
                "clientCASecret": "holdfast-api-server-ca",
                "clientNames": [f"{cluster.name}-api-client"],
            },
            "controller": {
                **placed,
                "partitions": 1,
                "keyringSecret": "holdfast-keyring",
                "requireSeparateNodes": False,
            },
        }
        if cluster is self.west:
            values.update(controller={"enabled": False}, operator={"enabled": False}, endpoints=ENDPOINTS)
        return self.dir / self.sandbox.write(f"{cluster.name}.json", json.dumps(values))

    def wait_healthy(self) -> None:
        for cluster in [self.east, self.west]:
            cluster.wait_chart()
        self.sandbox.wait_replicated(3)
        until("the controllers are healthy", lambda: self.sandbox.output("status", "--check"))

    def print_state(self) -> None:
        for cluster in [self.east, self.west]:
            print(cluster.attempt("get", "pods", "--all-namespaces", "--output=wide").stdout)
            for namespace in [OWN, INSTANCES]:
                selector = "--selector=!job-name"
                print(cluster.attempt(namespace, "logs", selector, "--prefix", "--tail=15").stdout)
        for command in ["service topology cache", "service describe cache", "guard status cache", "audit"]:
            result = self.sandbox.run(*command.split())
            print(result.stdout, result.stderr)


def recipe() -> str:
    text = edit(read_recipe("redis"), "appendfsync everysec", "appendfsync no")
    text = edit(text, 'replace_after = "15m"', 'replace_after = "1s"')
    text = edit(text, "shards = 1", f"shards = {len(SHARDS)}")
    text = edit(text, 'placement = { anti_affinity = "host" }', COMPONENT)
    return edit(text, "[secrets]", SERVICE)


class SitesTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.installation = Installation()
        cls.east, cls.west, cls.sandbox = (
            cls.installation.east,
            cls.installation.west,
            cls.installation.sandbox,
        )
        try:
            cls.installation.install()
            cls.service = Service(cls.installation, "cache", recipe()).start()
        except (AssertionError, TimeoutError):
            cls.installation.print_state()
            raise
        addresses = [cls.service.address(shard=shard) for shard in SHARDS]
        cls.loads = [Load(lambda address=address: Redis(address, replicas=1)) for address in addresses]

    def run(self, result: Any = None) -> Any:
        problems = len(result.errors) + len(result.failures)
        super().run(result)
        if len(result.errors) + len(result.failures) > problems:
            self.installation.print_state()
        return result

    def setUp(self) -> None:
        for load in self.loads:
            await_writes(load)

    def tearDown(self) -> None:
        """After each test, the service recovers completely, and has every acknowledged write."""
        self.uncordon()
        self.settle()
        for load in self.loads:
            await_writes(load)
            self.assertEqual(lost_writes(load.connect, list(load.acknowledged)), [])

    def settle(self) -> None:
        until("no permit is outstanding", lambda: not self.permits())
        self.service.settle()

    def uncordon(self) -> None:
        self.east.kubectl("uncordon", "east-2")
        self.west.kubectl("uncordon", "west-1")

    def permits(self) -> dict[str, Any]:
        return self.sandbox.json("guard", "status", "cache")["permits"]

    def pods(self, cluster: Cluster, *selector: str) -> list[str]:
        """Returns the Pods that run and are not being deleted."""
        pods = cluster.get(INSTANCES, "pods", "--field-selector=status.phase=Running", *selector)["items"]
        return [pod["metadata"]["name"] for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    def pod(self, cluster: Cluster, role: str) -> str:
        """Returns the first shard's Pod, once it has this role."""
        selector = f"--selector=holdfast.io/shard=0,holdfast.io/role={role}"
        return until(f"{cluster.name} has a {role}", lambda: self.pods(cluster, selector))[0]

    def move_primary(self, host: str) -> None:
        self.settle()
        target = next(member for member in self.service.members() if member.host == host)
        if target.role != "primary":
            self.service.command("switchover", "--shard", 0, "--to", target.id)
        until(f"the primary is in {host}", lambda: self.service.primary().id == target.id)
        self.settle()

    def decided(self, cluster: Cluster, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Runs kubectl, and again if the webhook has timed out on a busy machine."""

        errors = []

        def attempt() -> subprocess.CompletedProcess[str]:
            result = cluster.attempt(*arguments)
            errors.append(result.stderr)
            for undecided in ["failed calling webhook", "cannot get a decision", "no decision in"]:
                assert result.returncode == 0 or undecided not in result.stderr, result.stderr
            result.stderr = "".join(errors)
            return result

        return until("the webhook decides", attempt)

    def starts(self, *hosts: str) -> set[tuple[int, int]]:
        members = [member for shard in SHARDS for member in self.service.members(shard)]
        return {(member.id, member.incarnation) for member in members if member.host in hosts}

    def await_status(self, text: str) -> None:
        until(f"the status has {text!r}", lambda: text in self.service.command("describe"))

    def audited(self, *words: str) -> bool:
        lines = self.sandbox.output("audit", "--export").splitlines()
        return any(all(word in line for word in words) for line in lines)

    def test_chart_is_upgraded_under_load(self) -> None:
        self.east.helm(
            "upgrade", "holdfast", CHART, OWN, "--reuse-values", "--set=controller.bootstrap=false"
        )
        self.installation.wait_healthy()
        self.assertEqual(len(self.sandbox.json("nodes", "list")["nodes"]), 3)

    def test_chart_serves_through_a_forwarded_port(self) -> None:
        kubectl = ["kubectl", f"--kubeconfig={self.east.kubeconfig}", OWN]
        forward = self.installation.machine.sandbox.launch(
            "forward", *kubectl, "port-forward", "holdfast-controller-0", "12379:2379"
        )
        self.addCleanup(forward.stop)
        tls = self.sandbox.dir / "tls"
        sites = [self.sandbox.binary, "--endpoints=127.0.0.1:12379", f"--cacert={tls}/ca.crt", "site", "list"]
        admin = [f"--cert={tls}/admin.crt", f"--key={tls}/admin.key"]
        self.assertIn("west", until("the port is forwarded", lambda: output(*sites, *admin)))
        self.assertIn("authentication is required", run(*sites).stderr)

    def test_chart_checks_its_values(self) -> None:
        template = ["helm", "template", "other", CHART, OWN, "--set=agent.site=a,webhook.caBundle=x"]
        restricted = "--set=webhook.allowedCIDRs={10.0.0.1/32}"
        for settings, error in [
            (["--set=controller.enabled=false,endpoints={a:1},operator.namespaces={a}"], "member cluster"),
            ([restricted, "--set=agent.site="], "set agent.site"),
            ([restricted, "--set=controller.enabled=false"], "set endpoints"),
            ([restricted, "--set=agent.namespace=holdfast"], "must differ"),
        ]:
            self.assertIn(error, run(*template, *settings).stderr)
        manifests = output(*template, restricted, "--set=controller.externalServiceType=LoadBalancer")
        created = self.east.kubectl("apply", "--dry-run=server", "--filename=-", stdin=manifests)
        self.assertIn("networkpolicy.networking.k8s.io/other-webhook", created)
        self.assertIn("service/other-controller-2", created)
        print("not exercised: NetworkPolicy and load balancers, which these clusters lack", flush=True)

    def test_chart_grants_little(self) -> None:
        for part, *action in [
            ("agent", INSTANCES, "get", "secrets"),
            ("agent", OWN, "create", "pods"),
            ("agent", "patch", "nodes"),
            ("webhook", INSTANCES, "delete", "pods"),
        ]:
            user = f"--as=system:serviceaccount:holdfast:holdfast-{part}"
            self.assertEqual(self.east.attempt("auth", "can-i", user, *action).stdout.strip(), "no", action)
        workloads = self.west.kubectl(OWN, "get", "statefulsets,deployments", "--output=name").split()
        self.assertEqual(
            workloads, [f"deployment.apps/holdfast-{part}" for part in ["agent", "maintainer", "webhook"]]
        )

    def test_webhook_serves_only_the_api_server(self) -> None:
        pods = self.west.get(OWN, "pods", "--selector=app.kubernetes.io/component=webhook")["items"]
        address = pods[0]["status"]["podIP"]
        tls = ssl.create_default_context(cafile=self.sandbox.dir / "tls/ca.crt")
        tls.check_hostname = False
        with self.assertRaises(OSError):
            request(f"https://{address}:8443/validate", {}, tls=tls)

        with self.assertRaisesRegex(OSError, "401"):
            request(f"http://{address}:2381/metrics")
        # The webhook presents its agent's certificate there, which is not a server's.
        scraper = ssl.create_default_context()
        scraper.check_hostname, scraper.verify_mode = False, ssl.CERT_NONE
        scraper.load_cert_chain(self.sandbox.dir / "tls/admin.crt", self.sandbox.dir / "tls/admin.key")

        def is_counted() -> bool:
            with request(f"https://{address}:2381/metrics", tls=scraper) as response:
                return b"holdfast_webhook_rejected_connections_total 1" in response.read()

        until("the rejection is counted", is_counted)

    def test_each_shard_spans_all_sites(self) -> None:
        for shard in SHARDS:
            hosts = sorted(member.host for member in self.service.members(shard))
            self.assertEqual(hosts, ["east", "plain", "west"])
        self.assertEqual([len(self.pods(cluster)) for cluster in [self.east, self.west]], [2, 2])
        self.move_primary("west")
        pod = self.pod(self.west, "primary")
        address = self.west.get(INSTANCES, "pod", pod)["status"]["podIP"]
        self.assertEqual(self.service.primary().addresses["redis"].split(":")[0], address)

    def test_stranger_is_denied(self) -> None:
        self.move_primary("plain")
        pod, before = self.pod(self.west, "replica"), self.pods(self.west)
        for command in [
            ["delete", "pod", pod],
            ["delete", "pod", pod, "--force", "--grace-period=0"],
            ["delete", "pvc", "--all"],
            ["label", "pod", pod, "holdfast.io/managed-"],
            ["set", "image", f"pod/{pod}", "main=localhost/other"],
        ]:
            result = self.decided(self.west, "--token=stranger", INSTANCES, *command)
            self.assertNotEqual(result.returncode, 0, command)
            self.assertRegex(result.stderr, "denied by the guard.*(allow|deletion_protection)", command)
        harmless = self.decided(self.west, "--token=stranger", INSTANCES, "label", "pod", pod, "team=a")
        self.assertEqual(harmless.returncode, 0, harmless.stderr)
        self.assertEqual(self.pods(self.west), before)
        until("the denial is audited", lambda: self.audited("denied", "kubernetes:stranger"))

    def test_dry_run_takes_no_permit(self) -> None:
        self.move_primary("plain")
        pod, before = self.pod(self.east, "replica"), self.service.members()
        selector = "--pod-selector=holdfast.io/shard=0"
        for command in [["delete", "pod", pod], ["drain", "east-2", *DRAIN, selector]]:
            result = self.decided(self.east, INSTANCES, *command, "--dry-run=server")
            self.assertEqual(result.returncode, 0, result.stderr)
            self.assertEqual(self.permits(), {})
        after = self.service.members()
        self.assertEqual([member.incarnation for member in after], [member.incarnation for member in before])

    def test_drain_switches_over_first(self) -> None:
        self.move_primary("east")
        self.pod(self.east, "primary")
        result = self.decided(self.east, "drain", "east-2", *DRAIN)
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("rule primary", result.stderr)
        self.assertEqual(self.pods(self.east), [])
        for shard in SHARDS:
            self.assertNotEqual(self.service.primary(shard).host, "east")
            await_writes(self.loads[shard])

        # The drained instances cannot return, so their permits keep a rollout from taking a second copy.
        others, permits = self.starts("west", "plain"), set(self.permits())
        self.assertEqual(len(permits), len(SHARDS))
        self.service.command("restart")
        assert_stays(10, lambda: (self.starts("west", "plain"), set(self.permits())))
        self.assertEqual((self.starts("west", "plain"), set(self.permits())), (others, permits))
        self.uncordon()
        until("the rollout has continued", lambda: not others & self.starts("west", "plain"))

    def test_drain_of_the_agents_node_switches_over_first(self) -> None:
        self.move_primary("west")
        self.pod(self.west, "primary")
        # The cluster has one node, so an evicted agent cannot return.
        selector = "--pod-selector=app.kubernetes.io/component!=webhook"
        result = self.decided(self.west, "drain", "west-1", *DRAIN, selector, "--timeout=4s")
        self.assertIn("rule primary", result.stderr)
        pending = [
            OWN,
            "pods",
            "--selector=app.kubernetes.io/component=agent",
            "--field-selector=status.phase=Pending",
        ]
        until("an agent has stopped", lambda: self.west.get(*pending)["items"])
        for shard in SHARDS:
            until("the primary has left", lambda shard=shard: self.service.primary(shard).host != "west")
            await_writes(self.loads[shard])

    def test_cut_off_cluster_keeps_its_instances(self) -> None:
        self.move_primary("west")
        old, pods, starts = self.service.primary(), self.pods(self.west), self.starts(*SITES)
        self.west.kubectl(OWN, "scale", "deployment/holdfast-agent", "--replicas=0")
        try:
            self.await_status("site west is cut off")
            await_writes(self.loads[0])
            # Its replicas still reach it.
            self.assertEqual(self.service.group()["primary"], old.id)
            self.assertEqual(self.starts(*SITES), starts)
        finally:
            self.west.kubectl(OWN, "scale", "deployment/holdfast-agent", "--replicas=2")
        self.settle()
        self.assertEqual((self.pods(self.west), self.starts(*SITES)), (pods, starts))

    def test_deleting_everything_stops_at_the_budget(self) -> None:
        clusters = [self.east, self.west]
        # No instance can return, so the budget stays used.
        self.east.kubectl("cordon", "east-2")
        self.west.kubectl("cordon", "west-1")

        def delete_everything() -> str:
            command = [INSTANCES, "delete", "pods,pvc", "--all", "--wait=false"]
            return "".join(self.decided(cluster, *command).stderr for cluster in clusters)

        until("the budget is used", lambda: delete_everything() and len(self.permits()) >= len(SHARDS))
        for _ in range(3):
            denials = delete_everything()
            self.assertIn("max_unavailable", denials)
            self.assertIn("deletion_protection", denials)
        for shard in SHARDS:
            left = [pod for cluster in clusters for pod in self.pods(cluster, f"-lholdfast.io/shard={shard}")]
            self.assertEqual(len(left), 1)
            await_writes(self.loads[shard])
        claims = [claim for cluster in clusters for claim in cluster.get(INSTANCES, "pvc")["items"]]
        self.assertEqual(["deletionTimestamp" in claim["metadata"] for claim in claims], [False] * 4)

    def test_webhook_is_down(self) -> None:
        west, webhooks = self.west, "--selector=app.kubernetes.io/component=webhook"
        self.move_primary("plain")
        west.kubectl(OWN, "scale", "deployment/holdfast-webhook", "--replicas=0")
        until("the webhook is down", lambda: not west.get(OWN, "pods", webhooks)["items"])
        pod = self.pod(west, "replica")
        for command in [["delete", "pod", pod], ["drain", "west-1", *DRAIN]]:
            selector = ["--pod-selector=holdfast.io/managed"] if "drain" in command else []
            self.assertIn("failed calling webhook", west.attempt(INSTANCES, *command, *selector).stderr)
        self.uncordon()

        # Holdfast's own Pods are exempt, and so is its work on instances.
        west.kubectl(OWN, "delete", "pods", "--selector=app.kubernetes.io/component=agent")
        west.wait_rollout(OWN, "deployment/holdfast-agent")
        self.service.command("restart")
        until("the Pod is replaced", lambda: pod not in self.pods(west))
        self.move_primary("plain")
        self.assertFalse(self.audited("guard/Bypassed"))

        pod = self.pod(west, "replica")
        west.kubectl("label", "namespace", "holdfast-instances", "holdfast.io/guard=disabled")
        until("the Pod is deleted", lambda: west.kubectl(INSTANCES, "delete", "pod", pod))
        until("the bypass is audited", lambda: self.audited("guard/Bypassed"))
        west.kubectl("label", "namespace", "holdfast-instances", "holdfast.io/guard-")
        west.kubectl(OWN, "scale", "deployment/holdfast-webhook", "--replicas=2")
        west.wait_rollout(OWN, "deployment/holdfast-webhook")
