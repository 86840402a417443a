"""`holdfast recipe test` for every built-in recipe, in Pods under the `restricted` profile."""

from __future__ import annotations

import os
import subprocess
import unittest

from tests.integration.kubernetes.clusters import Machine
from tests.integration.kubernetes.image import IMAGE


class RecipesTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Machine({"east": 1}, ["postgres", "mariadb"]).clusters["east"]
        cls.cluster.add_volumes("east-1", 96)
        cls.cluster.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")

    def check(self, recipe, *settings):
        settings = [f'kubernetes = {{ image = "{IMAGE}", image_pull_policy = "Never" }}', *settings]
        settings.append('placement.anti_affinity = ""')
        command = [
            os.environ["HOLDFAST_BIN"],
            "recipe",
            "test",
            recipe,
            f"--kubeconfig={self.cluster.kubeconfig}",
        ]
        subprocess.run([*command, "--step-timeout=5m", *[f"--set={line}" for line in settings]], check=True)
        self.assertEqual(self.cluster.get("pods,pvc")["items"], [])

    def test_postgres(self):
        self.check("postgres")

    def test_mariadb(self):
        self.check("mariadb")

    def test_redis(self):
        self.check("redis", 'user = "redis"')

    def test_redis_cluster(self):
        self.check("redis-cluster", 'user = "redis"')

    def test_redis_sentinel(self):
        self.check("redis-sentinel", 'user = "redis"')
