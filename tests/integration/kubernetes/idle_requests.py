"""Counts the API requests of an idle agent and operator with 5 Pods and with 500.

Run it with `python3 -m tests kubernetes.idle_requests`. The API server has no kubelets, so this stands in for
them, and for the `exec` that launches a program. The count leaves out `exec`, logs and watches.
"""

from __future__ import annotations

import http.client
import json
import ssl
import time
import unittest

from tests.compat.harness import until
from tests.integration.kubernetes.clusters import Machine
from tests.integration.kubernetes.installed import CHART
from tests.integration.recipes.deployment import PatientSandbox

SERVICES = 5
WINDOW_S = 60


class IdleRequests(unittest.TestCase):
    def call(self, method, path, body=None):
        headers = {"Authorization": "Bearer admin", "Content-Type": "application/merge-patch+json"}
        self.api.request(method, f"/api/v1/namespaces/default/{path}", body and json.dumps(body), headers)
        return json.load(self.api.getresponse())

    def launch_pending(self):
        for holder in self.call("GET", "configmaps?labelSelector=holdfast.io/host")["items"]:
            record = json.loads(holder["metadata"]["annotations"]["holdfast.io/record"])
            if record["phase"] == "Prepared" and not record["binding"]:
                container = {"name": "main", "state": {"running": {}}}
                status = {"phase": "Running", "podIP": "127.0.0.1", "containerStatuses": [container]}
                self.call("PATCH", f"pods/{record['pod']}/status", {"status": status})
            elif record["phase"] == "Prepared":
                annotations = {"holdfast.io/record": json.dumps({**record, "phase": "Launched"})}
                metadata = {
                    "resourceVersion": holder["metadata"]["resourceVersion"],
                    "annotations": annotations,
                }
                self.call("PATCH", f"configmaps/{holder['metadata']['name']}", {"metadata": metadata})

    def start(self):
        self.cluster = cluster = Machine({"east": 0}).clusters["east"]
        sandbox = PatientSandbox(directory=cluster.machine.dir / "holdfast")
        sandbox.dir.mkdir()
        sandbox.cluster(1, 1)
        self.api = http.client.HTTPSConnection(cluster.address, context=ssl._create_unverified_context())
        definition = cluster.helm(
            "template", "holdfast", CHART, "--namespace=holdfast", "--show-only=templates/crd.yaml"
        )
        cluster.kubectl("apply", "--filename=-", stdin=definition)
        token = sandbox.output("auth", "token", "create", "operator", "--role=operator").strip()
        cluster.kubectl("create", "secret", "generic", "holdfast-token", f"--from-literal=token={token}")
        cluster.kubectl("label", "secret", "holdfast-token", "holdfast.io/secret=token")
        agent, operator = (
            cluster.write_kubeconfig(cluster.dir / f"{user}.json", user) for user in ["agent", "operator"]
        )
        flags = ["--kubernetes", "--kubernetes-leader-election", "--capacity=cpu=1000,mem=1TiB"]
        sandbox.spawn("agent", "agent", "--name=east", f"--kubeconfig={agent}", *flags)
        certificate = cluster.machine.issue("operator", "subjectAltName=IP:127.0.0.1")
        flags = ["--site=east", "--instance-namespace=default", f"--kubeconfig={operator}"]
        files = [f"--tls-cert={certificate}", f"--tls-key={certificate.with_suffix('.key')}"]
        sandbox.spawn("operator", "operator", "services", *flags, *files)

    def measure(self, pods):
        service = {"command": "true", "kubernetes": {"image": "none"}, "instances": pods // SERVICES}
        kind = {"apiVersion": "holdfast.io/v1alpha1", "kind": "HoldfastService"}
        for index in range(SERVICES):
            resource = json.dumps(
                {**kind, "metadata": {"name": f"idle-{index}"}, "spec": {"service": service}}
            )
            until(
                "it is applied",
                lambda resource=resource: self.cluster.kubectl("apply", "--filename=-", stdin=resource),
            )

        def is_ready():
            self.launch_pending()
            counts = [resource["status"].get("ready") for resource in self.cluster.get("hfs")["items"]]
            assert counts == [f"{pods // SERVICES}/{pods // SERVICES}"] * SERVICES, counts
            return True

        until(f"{pods} Pods are ready", is_ready, 900)
        # Rollouts end, and the readiness is published.
        time.sleep(30)
        before = {user: self.cluster.count_requests(user) for user in ["agent", "operator"]}
        time.sleep(WINDOW_S)
        counts = {user: self.cluster.count_requests(user) - count for user, count in before.items()}
        print(f"{pods} Pods: {counts} requests in {WINDOW_S} s", flush=True)
        return sum(counts.values())

    def test_measure(self):
        self.start()
        few, many = self.measure(5), self.measure(500)
        self.assertGreater(few, 0, "the Lease's renewals were not counted")
        print(f"ratio: {many / few:.2f}")
