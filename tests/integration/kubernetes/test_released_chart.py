"""Upgrades the chart of the previous release under a running Redis."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.compat.harness import RELEASE, skip, until
from tests.integration.databases import PASSWORD, Redis
from tests.integration.kubernetes import image
from tests.integration.kubernetes.installed import (
    CHART,
    INSTANCES,
    OWN,
    Installed,
    InstalledTest,
)
from tests.integration.load import Load
from tests.integration.recipes.deployment import await_writes, built_in, lost_writes


class ReleasedChartTest(InstalledTest):
    def setUp(self):
        self.installed = Installed(1)
        self.cluster, self.sandbox = self.installed.cluster, self.installed.sandbox

    def install_release(self):
        """Installs the released chart with its own binary."""
        cached = Path(os.environ["HOLDFAST_TEST_RELEASES"], RELEASE, "holdfast")
        released = Path(os.environ.get("HOLDFAST_OLDER") or cached)
        if not released.exists():
            skip("program", self.id(), f"{released} is missing; `make test-upgrade` builds {RELEASE}")
        directory, cluster = self.sandbox.dir, self.cluster
        archive = subprocess.check_output(["git", "archive", RELEASE, "deploy/helm"], cwd=CHART.parents[2])
        subprocess.run(["tar", "--extract"], input=archive, cwd=directory, check=True)
        built = image.build(directory / "image", released, name=f"{image.REPOSITORY}:{RELEASE}")
        cluster.import_image("east-1", built)
        shutil.rmtree(directory / "image")
        settings = f"--set=image.tag={RELEASE}"
        self.installed.helm(
            "install", "--create-namespace", settings, chart=directory / "deploy/helm/holdfast"
        )
        self.installed.log_in()
        cluster.wait_chart()
        return released

    def test_redis_keeps_running_through_the_upgrade(self):
        cluster, sandbox = self.cluster, self.sandbox
        released = self.install_release()
        until("the agent has attached", lambda: sandbox.host("east"))
        sandbox.output("secret", "set", "redis-password", "--file", sandbox.write("password", PASSWORD))
        text = built_in(
            "redis",
            f'kubernetes.image = "{image.IMAGE}"',
            'update.bake = "1s"',
            'placement.anti_affinity = ""',
        )
        apply = ["service", "apply", sandbox.write("cache.toml", text), "--force", "--wait"]
        sandbox.launch("apply", released, f"--endpoints={sandbox.endpoints}", *apply)

        def is_ready():
            views = sandbox.json("service", "list")["services"]
            return [view["service"]["status"]["health"] for view in views if view["service"]] == ["ready"]

        until("it is ready", is_ready)

        def connect():
            selector = "--selector=holdfast.io/role=primary"
            pod = cluster.get(INSTANCES, "pods", selector)["items"][0]
            return Redis(
                f"{pod['status']['podIP']}:{pod['spec']['containers'][0]['ports'][0]['containerPort']}"
            )

        until(
            "there is a primary",
            lambda: cluster.get(INSTANCES, "pods", "-lholdfast.io/role=primary")["items"],
        )
        load = Load(connect)
        await_writes(load)
        pods, host = set(self.installed.instance_pods()), sandbox.host("east")["id"]
        secrets = cluster.get(OWN, "secret", "holdfast-controller-tls", "holdfast-keyring")
        cluster.helm("upgrade", "holdfast", CHART, OWN, "--reuse-values", f"--set=image.tag={image.TAG}")
        cluster.wait_chart()
        until("the new agent has attached", is_ready)
        until("the listeners have Services", lambda: cluster.get(INSTANCES, "services")["items"])
        await_writes(load)
        load.stop()
        self.assertIsNone(load.last_error)
        self.assertEqual((set(self.installed.instance_pods()), sandbox.host("east")["id"]), (pods, host))
        self.assertEqual(cluster.get(OWN, "secret", "holdfast-controller-tls", "holdfast-keyring"), secrets)
        self.assertEqual(cluster.get(OWN, "configmap", "holdfast-bootstrap")["data"]["state"], "done")
        sandbox.output("service", "restart", "cache", "--wait")
        self.assertEqual(lost_writes(connect, load.acknowledged), [])
