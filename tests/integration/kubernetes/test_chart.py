"""The chart's second day: gated restarts, renewals, and the loss of every volume."""

from __future__ import annotations

import ssl

from tests.compat.harness import until
from tests.integration.kubernetes.clusters import assert_stays
from tests.integration.kubernetes.installed import CONTROLLERS, OWN, Installed, InstalledTest
from tests.integration.store import request


class ChartTest(InstalledTest):
    def setUp(self):
        self.installed = Installed(1)
        self.cluster = self.installed.cluster

    def controllers(self):
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in self.installed.pods("controller")}

    def test_updates_wait_certificates_renew_and_no_cluster_is_created_twice(self):
        installed, cluster = self.installed, self.cluster
        installed.values["maintainer"]["lifetimeSeconds"] = 420
        installed.helm("install", "--create-namespace")
        cluster.wait_chart()
        maintainer = [OWN, "exec", "deployment/holdfast-maintainer", "--", "holdfast"]
        until("it is healthy", lambda: cluster.kubectl(*maintainer, "status", "--check"))
        cluster.kubectl(*maintainer, "secret", "set", "a", "--file=/etc/holdfast/tls/ca.crt")
        address = (f"holdfast-controller-1.{CONTROLLERS}", 2379)
        first = ssl.get_server_certificate(address)

        # Only the API server knows the webhooks' paths.
        anonymous = ssl._create_unverified_context()
        for part in ["webhook", "operator"]:
            ip = installed.pods(part)[0]["status"]["podIP"]
            with self.assertRaisesRegex(OSError, "404"):
                request(f"https://{ip}:8443/validate", {}, tls=anonymous)

        # Controller 0 cannot be scheduled again, and the others must not be restarted meanwhile.
        cluster.kubectl("taint", "node", "east-1", "full=true:NoSchedule")
        cluster.kubectl(OWN, "delete", "pod", "holdfast-controller-0")
        installed.values["controller"]["env"] = {"CHANGED": "1"}
        installed.helm("upgrade")
        until(
            "it says why",
            lambda: "waiting for holdfast-controller-0" in cluster.kubectl(OWN, "describe", "sts"),
        )
        before = self.controllers()
        assert_stays(20, self.controllers)
        cluster.kubectl(*maintainer, "service", "list")
        cluster.kubectl("taint", "node", "east-1", "full-")

        def is_updated():
            (found,) = cluster.get(OWN, "statefulsets")["items"]
            if found["status"].get("readyReplicas", 0) < 2:
                raise RuntimeError("the quorum was lost")
            return found["status"].get("updatedReplicas") == found["status"]["readyReplicas"] == 3

        until("all are updated", is_updated, 300, period=0.5)
        self.assertNotEqual(before["holdfast-controller-1"], self.controllers()["holdfast-controller-1"])

        until("the renewed certificate is served", lambda: ssl.get_server_certificate(address) != first, 420)
        until("it is healthy", lambda: cluster.kubectl(*maintainer, "status", "--check"))

        cluster.kubectl(OWN, "delete", "pvc", "--all", "--wait=false")
        cluster.kubectl(OWN, "delete", "pods", "--selector=app.kubernetes.io/component=controller")
        logs = [OWN, "logs", "holdfast-controller-0"]
        until("it joins instead", lambda: "holdfast-bootstrap records" in cluster.kubectl(*logs))
        assert_stays(
            15, lambda: cluster.get(OWN, "statefulsets")["items"][0]["status"].get("readyReplicas", 0)
        )
        self.assertNotEqual(cluster.attempt(*maintainer, "status").returncode, 0)
