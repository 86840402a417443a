"""Calls of entities are encrypted, and namespaces share no user."""

from __future__ import annotations

import json
import shutil
import ssl
import sys
import tempfile
from pathlib import Path

from tests.compat.harness import http_get, output, until
from tests.integration.encryption.cluster import EncryptionTest, credentials
from tests.integration.recipes.deployment import built_in

TEXT = "a-confidential-argument"
PROGRAM = """
from holdfast.entity import App, handler

app = App()

@app.entity("note")
class Note:
    text = ""

    @handler
    async def set(self, ctx, text):
        self.text = text
        return text

    @handler
    async def spread(self, ctx, text):
        return [await ctx.call(f"note/{number}", "set", text) for number in range(16)]

app.run()
"""


class EntityTest(EncryptionTest):
    def test_calls_to_and_between_members_are_encrypted(self) -> None:
        self.secure()
        sandbox = self.sandbox
        # Not loopback, so that its members count as exposed.
        output("ip", "address", "add", "10.0.0.9/32", "dev", "lo")
        capture = self.capture(TEXT)
        sandbox.output("service", "apply", sandbox.write("a.toml", 'name = "a"\nexternal = true\n[entities]'))
        sandbox.environment |= {
            "HOLDFAST_SERVICE": "a",
            "HOLDFAST_ADDRESS": "10.0.0.9",
            "HOLDFAST_ENDPOINTS": sandbox.endpoints,
            "HOLDFAST_BIN": str(sandbox.binary),
        }
        for name in ["one", "two"]:
            sandbox.launch(name, sys.executable, sandbox.write("note.py", PROGRAM))

        def owners() -> list[dict]:
            application = sandbox.json("entity", "shards", "a")
            assert len({shard["member"] for shard in application["shards"]} - {0}) == 2, application
            return application["members"]

        members = until("both members have shards", owners)
        spread = sandbox.output("entity", "call", "a", "note/first", "spread", json.dumps(TEXT))
        self.assertEqual(json.loads(spread), [TEXT] * 16)
        address = members[0]["address"].split("/")[-1]
        http_get(address, f"/{TEXT}-control")
        until("the capture sees plaintext", lambda: capture.found)
        self.assertEqual(capture.packets, 1)

        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.assertEqual([http_get(address, "/metrics", tls)[0] for tls in [None, context]], [401, 401])
        admin = credentials(sandbox, "admin")
        context.load_cert_chain(admin["cert"], admin["key"])
        self.assertEqual(http_get(address, "/metrics", context)[0], 200)


class UserTest(EncryptionTest):
    def test_namespaces_share_no_user(self) -> None:
        # The agents create accounts, which must not outlast the test.
        accounts = Path(tempfile.gettempdir(), "etc")
        shutil.copytree("/etc", accounts, symlinks=True)
        output("mount", "--bind", accounts, "/etc")
        self.addCleanup(output, "umount", "--lazy", "/etc")
        self.secure(agent_flags=["--instance-user=nobody"])
        sandbox, users = self.sandbox, []
        for namespace in ["a", "b"]:
            sandbox.output("namespace", "create", namespace)
        for namespace, recipe in [("a", "postgres"), ("b", "postgres"), ("b", "mariadb")]:
            sandbox.output("secret", "set", f"{namespace}/{recipe}-password", "--generate")
            text = built_in(recipe).replace('name = "db"', f'name = "{recipe}"\nnamespace = "{namespace}"')
            sandbox.output("service", "apply", sandbox.write("db.toml", text), "--wait")
            self.addCleanup(sandbox.run, "service", "delete", f"{namespace}/{recipe}", "--yes", "--wait")

        def task(namespace: str, line: str) -> str:
            pattern = f"{sandbox.dir}/host-?/instances/*/data/pgpass {sandbox.dir}/host-?/secrets/*/values/*"
            paths = output("sh", "-c", f"ls {pattern}").split()
            command = ["sh", "-c", 'id -un; cat "$@" 2>/dev/null | wc -c', "sh", *paths]
            name = f"task-{len(users)}"
            text = (
                f'name = "{name}"\nnamespace = "{namespace}"\ncommand = {json.dumps(command)}\n{line}\n[task]'
            )
            sandbox.output("service", "apply", sandbox.write("task.toml", text))
            result = sandbox.run("task", "run", f"{namespace}/{name}", "--wait")
            return (
                result.stderr if result.returncode else sandbox.output("task", "logs", f"{namespace}/{name}")
            )

        for namespace in ["default", "a", "b"]:
            user, readable = task(namespace, "").split()[-2:]
            self.assertEqual(readable, "0")
            users.append(user)
        volumes = sandbox.dir.glob("host-1/instances/*/data/*password*")
        users += {path.owner() for path in [*volumes, *sandbox.dir.glob("host-1/instances/*/data/pgpass")]}
        self.assertEqual(len(set(users)), 6, users)
        self.assertFalse({"postgres", "mysql"} & set(users))
        self.assertIn("--allow-user", task("a", 'user = "postgres"'))
