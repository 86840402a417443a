"""A cluster with the Helm chart as a new user installs it, and a client of PostgreSQL in it."""

from __future__ import annotations

import base64
import json
import subprocess
import unittest
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.compat.harness import until
from tests.integration.isolation import ROUTER
from tests.integration.kubernetes import image
from tests.integration.kubernetes.clusters import Machine
from tests.integration.recipes.clients import Postgres
from tests.integration.recipes.deployment import PatientSandbox

CHART = Path(__file__).resolve().parents[3] / "deploy/helm/holdfast"
CONTROLLERS = "holdfast-controller.holdfast.svc.east.test"
OWN, INSTANCES = "--namespace=holdfast", "--namespace=holdfast-instances"
PSQL = Path("/usr/bin/psql")


class RemoteSandbox(PatientSandbox):
    endpoints = ",".join(f"holdfast-controller-{index}.{CONTROLLERS}:2379" for index in range(3))


class Installed:
    """Node 1 has the controllers. The agents are on the others."""

    def __init__(self, nodes: int, databases: Sequence[str] = ()) -> None:
        self.machine = Machine({"east": nodes}, databases)
        self.cluster = self.machine.clusters["east"]
        (self.machine.dir / "sandbox/repository").mkdir(parents=True)
        self.sandbox = RemoteSandbox(directory=self.machine.dir / "sandbox")
        first = {"nodeSelector": {"kubernetes.io/hostname": "east-1"}, "resources": None}
        for index in range(min(2, nodes), nodes + 1):
            self.cluster.kubectl("label", "node", f"east-{index}", "pool=agents")
        self.values: dict[str, Any] = {
            "image": {"repository": image.REPOSITORY, "tag": image.TAG},
            "clusterDomain": self.cluster.domain,
            "controller": {**first, "partitions": 1, "requireSeparateNodes": False},
            "agent": {"site": "east", "nodeSelector": {"pool": "agents"}, "resources": None},
            "webhook": {**first, "replicas": 1},
            "operator": dict(first),
            "maintainer": dict(first),
        }

    def start_repository(self) -> None:
        options = [f"--host={ROUTER}", "--port=9000", "--access-key=id", "--secret-key=key"]
        self.sandbox.launch("s3", "s3s-fs", *options, self.sandbox.dir)
        self.values["controller"]["env"] = {
            "HOLDFAST_SNAPSHOTS_REPOSITORY": "s3://repository/holdfast",
            "AWS_ENDPOINT": f"http://{ROUTER}:9000",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "id",
            "AWS_SECRET_ACCESS_KEY": "key",
        }

    def helm(self, command: str, *arguments: object, chart: Path = CHART) -> str:
        values = self.sandbox.dir / self.sandbox.write("values.json", json.dumps(self.values))
        return self.cluster.helm(command, "holdfast", chart, OWN, "--values", values, *arguments)

    def log_in(self) -> None:
        """Gives the CLI the generated administrator's certificate."""
        secret = until("it is issued", lambda: self.cluster.get(OWN, "secret", "holdfast-admin-tls"))
        for variable, key in [("CACERT", "ca.crt"), ("CERT", "tls.crt"), ("KEY", "tls.key")]:
            text = base64.b64decode(secret["data"][key]).decode()
            self.sandbox.environment[f"HOLDFAST_{variable}"] = self.sandbox.write(key, text)

    def pods(self, part: str) -> list[Any]:
        return self.cluster.get(OWN, "pods", f"--selector=app.kubernetes.io/component={part}")["items"]

    def instance_pods(self) -> dict[str, Any]:
        return {pod["metadata"]["uid"]: pod for pod in self.cluster.get(INSTANCES, "pods")["items"]}

    def leading_agent(self) -> Any:
        (lease,) = self.cluster.get(INSTANCES, "leases")["items"]
        name = lease["spec"]["holderIdentity"].split("_")[0]
        return self.cluster.get(OWN, "pod", name)

    def set_secret(self, namespace: str, name: str, value: str, label: str = "true") -> None:
        metadata = {"name": name, "namespace": namespace, "labels": {"holdfast.io/secret": label}}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"value": value}}
        self.cluster.kubectl("apply", "--filename=-", stdin=json.dumps(secret))

    def attempt(
        self, namespace: str, name: str, spec: object, *flags: str
    ) -> subprocess.CompletedProcess[str]:
        """Applies a resource, which may be denied."""
        kind = {"apiVersion": "holdfast.io/v1alpha1", "kind": "HoldfastService"}
        resource = {**kind, "metadata": {"name": name, "namespace": namespace}, "spec": spec}
        return self.cluster.attempt("apply", "--filename=-", *flags, stdin=json.dumps(resource))

    def await_reason(self, namespace: str, name: str, reason: str) -> Any:
        """Waits for a reason of the resource's current generation, and returns its status."""

        def read() -> Any:
            resource = self.cluster.get(f"--namespace={namespace}", "hfs", name)
            status = resource.get("status", {})
            assert status.get("observedGeneration") == resource["metadata"]["generation"], status
            assert status["conditions"][0]["reason"] == reason, status["conditions"][0]
            return status

        return until(f"{name} is {reason}", read)

    def resolve(self, namespace: str, alias: str) -> str:
        """Follows an alias to a ready endpoint, as DNS and kube-proxy would."""
        target = self.cluster.get(f"--namespace={namespace}", "service", alias)["spec"]["externalName"]
        selector = f"--selector=kubernetes.io/service-name={target.split('.')[0]}"
        for found in self.cluster.get(INSTANCES, "endpointslices", selector)["items"]:
            for endpoint in found.get("endpoints") or []:
                if endpoint["conditions"].get("ready"):
                    return f"{endpoint['addresses'][0]}:{found['ports'][0]['port']}"
        raise ConnectionRefusedError(f"{alias} has no endpoint")

    def postgres(self, namespace: str, service: str) -> Postgres:
        return Postgres(PSQL, self.resolve(namespace, f"{service}-postgres-0-primary"))

    def print_state(self) -> None:
        print(self.cluster.attempt("get", "pods,hfs", "--all-namespaces", "--output=wide").stdout)
        print(
            self.cluster.attempt(OWN, "logs", "--selector=!job-name", "--prefix", "--tail=5").stdout,
            flush=True,
        )


class InstalledTest(unittest.TestCase):
    """Prints the state of the cluster after a failure."""

    installed: Installed

    def run(self, result: Any = None) -> None:
        problems = len(result.errors + result.failures)
        super().run(result)
        if len(result.errors + result.failures) > problems:
            self.installed.print_state()
