"""What `service apply --wait` prints for the first example of each database's guide."""

from __future__ import annotations

import os
from pathlib import Path

from tests.integration.recipes.deployment import RecipeTest, Service, with_lines

GUIDES = Path(__file__).resolve().parents[3] / "docs/guides"


class FirstApplyTest(RecipeTest):
    def check(self, guide: str) -> None:
        self.deploy(3)
        self.deployment.set_secret("app-password", "secret")
        text = (GUIDES / guide).read_text().split("```toml\n")[1].split("```")[0]
        if os.geteuid() != 0:
            text = with_lines(text, 'user = ""')
        result = Service(self.deployment, "first", "").update(text)
        self.assertIn("version 1 is running with 3 instances", result.stdout)
        self.assertIn("origin.recipe", result.stdout)
        self.assertNotIn(".sh", result.stdout)
        self.assertNotRegex(result.stderr, "fail|error|exit status|change of primary")

    def test_postgres(self) -> None:
        self.require("postgres")
        self.check("postgresql.md")

    def test_redis(self) -> None:
        self.require("redis-server")
        self.check("recipes.md")
