"""No random combination of changes and faults costs a built-in recipe an acknowledged write.

`SEQUENCES=50` runs more than the default of 5 for each recipe.
"""

from __future__ import annotations

import json
import os
import subprocess

from tests.compat.harness import binary
from tests.integration.recipes.deployment import RecipeTest
from tests.integration.recipes.test_rules import PATIENT

SEQUENCES = int(os.environ.get("SEQUENCES", "5"))


class SequencesTest(RecipeTest):
    def check(self, recipe: str, *lines: str) -> None:
        user = [] if os.geteuid() == 0 else ['user = ""']
        settings = [f"--set={line}" for line in [*PATIENT, *user, *lines]]
        command = [binary(), "recipe", "test", recipe, f"--sequences={SEQUENCES}", "-o", "json", *settings]
        result = subprocess.run(command, capture_output=True, text=True, timeout=200 * (SEQUENCES + 1))
        self.assertEqual(result.returncode, 0, result.stderr)
        steps = json.loads(result.stdout)["steps"]
        self.assertEqual([step["result"] for step in steps], ["passed"] * (SEQUENCES + 1))
        self.assertTrue(all(step["actions"] for step in steps[1:]))

    def test_postgres(self) -> None:
        self.check("postgres", f'bin = "{self.require("postgres").parent}"')

    def test_mariadb(self) -> None:
        self.require("mariadbd", "databases")
        self.check("mariadb")

    def test_redis(self) -> None:
        self.require("redis-server")
        self.check("redis")

    def test_redis_sentinel(self) -> None:
        self.require("nutcracker")
        self.check("redis-sentinel")

    def test_redis_cluster(self) -> None:
        self.require("redis-server")
        self.check("redis-cluster")
