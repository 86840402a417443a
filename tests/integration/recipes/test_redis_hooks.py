"""The role hooks of the recipe `redis`, in orders that an agent produces only on a busy host."""

from __future__ import annotations

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from tests.compat.harness import require

FILES = Path(__file__).resolve().parents[3] / "recipes/redis"


class HookTest(unittest.TestCase):
    def test_hook_that_precedes_the_server_leaves_the_restart_marked(self) -> None:
        """A hook that removed the mark before the start had set it would leave the position at 0."""
        require(self.id(), "redis", "redis-server")
        for hook in ["follow", "promote"]:
            with self.subTest(hook), tempfile.TemporaryDirectory() as data:
                mark = Path(data) / "restarted"
                mark.touch()
                variables = {"HOLDFAST_FILES": str(FILES), "HOLDFAST_DATA": data}
                variables |= {"PRIMARY_HOST": "127.0.0.1", "PRIMARY_PORT": "1", "REDISCLI_AUTH": "a"}
                result = subprocess.run(
                    ["sh", FILES / "run.sh", hook],
                    env=os.environ | variables,
                    capture_output=True,
                    check=False,
                )
                self.assertIn(b"Could not connect", result.stderr)
                self.assertNotEqual(result.returncode, 0)
                self.assertTrue(mark.exists())
