"""A program written against the released `client` crate still runs."""

import subprocess
import unittest

from harness import DEADLINE, Sandbox, binary


class ReleasedClientTest(unittest.TestCase):
    def test_program_runs(self):
        program = binary().with_name("released-client")
        self.assertTrue(program.exists(), f"{program} is missing: build it with --bin released-client")
        with Sandbox() as sandbox:
            sandbox.cluster(1, 2)
            result = subprocess.run(
                [program, sandbox.endpoints], capture_output=True, text=True, timeout=DEADLINE
            )
            self.assertEqual(result.returncode, 0, result.stderr)
            self.assertEqual(sandbox.json("job", "show", "team-a/queue", 1)["state"], "done")
