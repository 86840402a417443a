"""Tokens, keyrings, file modes and the audit log, when an operator does something a second time."""

from __future__ import annotations

import os
import shutil
import stat

from tests.compat.harness import checked, run, skip
from tests.integration.operations.operations import OperationsTest


class Tokens(OperationsTest):
    def setUp(self) -> None:
        super().setUp()
        self.start(1, *self.prepare_tls())

    def create(self, *arguments: str) -> str:
        return self.output("auth", "token", "create", "bob", *arguments).strip()

    def can(self, token: str, verb: str) -> bool:
        result = self.sandbox.run("auth", "can-i", verb, "cluster", environment={"HOLDFAST_TOKEN": token})
        return result.returncode == 0

    def test_a_role_belongs_to_its_token(self) -> None:
        older = self.create("--role", "viewer")
        admin = self.create("--role", "admin", "--ttl", "5s")
        self.assertFalse(self.can(older, "write"))
        self.wait("the token expires", lambda: not self.can(admin, "read"))
        for token in [older, self.create("--role", "viewer"), self.create()]:
            self.assertEqual((self.can(token, "read"), self.can(token, "write")), (True, False))

    def test_a_certificate_is_all_that_an_etcd_client_needs(self) -> None:
        self.output("tls", "issue", "user", "patroni", "--group", "holdfast:etcd-clients", "--dir", "tls")
        tls = ["--cacert=tls/ca.crt", "--cert=tls/patroni.crt", "--key=tls/patroni.key"]
        etcdctl = [self.require("etcdctl", "test"), "--endpoints", self.sandbox.endpoints, *tls]
        checked(run(*etcdctl, "put", "leader", "one", cwd=self.dir))
        self.assertIn("one", checked(run(*etcdctl, "get", "leader", cwd=self.dir)))
        for request in ["apply services", "read secrets", "read keys -n other"]:
            self.assertEqual(self.sandbox.run(*tls, "auth", "can-i", *request.split()).stdout.strip(), "no")

    def test_an_expired_token_does_not_keep_its_role_from_deletion(self) -> None:
        self.output("auth", "role", "apply", "brief", "--verbs", "read", "--resources", "cluster")
        self.create("--role", "brief", "--ttl", "1s")
        self.wait("the role is deleted", lambda: self.output("auth", "role", "delete", "brief"))

    def test_rotation_and_bindings_keep_their_access(self) -> None:
        first = self.create("--role", "admin")
        [listed] = self.json("auth", "token", "list")["tokens"]
        second = self.create()
        self.output("auth", "token", "revoke", listed["id"])
        self.assertEqual((self.can(first, "read"), self.can(second, "write")), (False, True))
        self.output("auth", "token", "revoke", "bob")
        third = self.create()
        self.assertFalse(self.can(third, "read"))
        self.output("auth", "bind", "token:bob", "viewer")
        self.assertTrue(self.can(third, "read"))

    def test_an_author_cannot_approve_after_another_has_returned_to_the_version(self) -> None:
        self.sandbox.add_host("a", "--no-cgroups")
        self.apply("web", "one", "instances = 2")
        policy = 'name = "four-eyes"\nwaves = ["1 instance", "approve"]\nbake = "100ms"'
        self.output("guard", "policy", "set", "-f", self.sandbox.write("policy.toml", policy))
        ann, bob, cy = (
            {"HOLDFAST_TOKEN": self.output("auth", "token", "create", name, "--role", "admin").strip()}
            for name in ["ann", "bob", "cy"]
        )
        self.sandbox.write("service.toml", (self.dir / "service.toml").read_text().replace("=one", "=two"))
        for caller, command in [
            (ann, "service apply service.toml"),
            (bob, "change abort web"),
            (bob, "service rollback web --to 2"),
        ]:
            checked(self.sandbox.run(*command.split(), environment=caller))
        self.wait(
            "the update awaits an approval",
            lambda: "second principal" in self.refused("change", "approve", "web", **bob),
        )
        self.assertIn("second principal", self.refused("change", "approve", "web", **ann))
        checked(self.sandbox.run("change", "approve", "web", environment=cy))

    def test_a_tenant_lists_its_own_services(self) -> None:
        for namespace in ["team-a", "team-b"]:
            self.output("namespace", "create", namespace)
            self.sandbox.write("web.toml", f'name = "{namespace}-web"\ncommand = ["true"]')
            self.output("service", "apply", "web.toml", "-n", namespace)
        self.sandbox.write("web.toml", 'name = "web"\nnamespace = "default"\ncommand = ["true"]')
        self.assertIn("contradicts", self.refused("service", "apply", "web.toml", "-n", "team-a"))
        self.sandbox.environment["HOLDFAST_TOKEN"] = self.create("--role", "operator", "-n", "team-a")
        listed = self.output("service", "list")
        self.assertTrue("team-a-web" in listed and "team-b" not in listed, listed)


class Keyrings(OperationsTest):
    def test_a_controller_with_another_keyring_is_reported_and_stores_nothing(self) -> None:
        self.start(2)
        self.output("tls", "keygen", "wrong")
        odd = self.sandbox.serve("node-3", "--set=auth.keyring=wrong")
        self.sandbox.wait_replicated(3)
        self.wait_problem("auth.keyring lacks key")
        command = [self.sandbox.binary, "--endpoints", odd.client, "secret", "set", "lost", "--generate"]
        self.assertIn("which other controllers lack", run(*command).stderr)
        self.assertEqual(self.json("secret", "list")["secrets"], [])
        shutil.copy(self.dir / "keyring", self.dir / "wrong")
        self.wait_healthy()
        self.assertEqual(run(*command).returncode, 0)

    def test_a_file_that_lost_its_key_is_not_loaded(self) -> None:
        self.start(1)
        self.sandbox.add_host("a", "--no-cgroups")
        self.output("secret", "set", "password", "--generate")
        (self.dir / "keyring").unlink()
        self.output("tls", "keygen", "keyring")
        self.wait_problem("the previous keys stay in use")
        self.apply("db", "one", 'secrets.PASSWORD = "password"')


class Masking(OperationsTest):
    def test_earlier_values_stay_masked_after_an_agent_restart(self) -> None:
        self.start(1)
        agent = self.sandbox.add_host("a", "--no-cgroups")
        lines = [
            'name = "db"',
            'command = "printenv PASSWORD; exec sleep 3000"',
            "volume = {}",
            'secrets.PASSWORD = "password"',
            'update.bake = "100ms"',
        ]
        self.sandbox.write("db.toml", "\n".join(lines))
        for value in ["first-password", "the-second-password"]:
            self.output("secret", "set", "password", "--file", self.sandbox.write("value", value))
            self.output("service", "apply", "db.toml", "--wait")
            self.wait(
                "it has printed the value",
                lambda value=value: "*" * len(value) in self.output("service", "logs", "db"),
            )
        agent.stop()
        agent.start()
        log = self.wait("the log can be read", lambda: self.output("service", "logs", "db"))
        self.assertEqual(("password" in log, log.count("*")), (False, len("first-password" + value)))


class Directories(OperationsTest):
    def readable_by_others(self) -> list[str]:
        """The files of the controller, the agent and the repository that another user can read."""
        found, queue = [], [self.dir / name for name in ["node-1", "host-1", "repository"]]
        for path in queue:
            # The instances of a service may share these across users.
            if path.parent.name == "shared":
                continue
            mode = path.lstat().st_mode
            if stat.S_ISDIR(mode) and mode & 0o011:
                queue += path.iterdir()
            # An instance's user lists the names of its secret files, whose directory is the agent's.
            if not stat.S_ISLNK(mode) and mode & 0o044 and path.name != "values":
                found.append(str(path))
        return found

    def test_new_and_existing_directories_are_private(self) -> None:
        if os.geteuid() != 0:
            skip("machine", self.id(), "only root can run an instance as another user")
        self.dir.chmod(0o755)
        self.start(1)
        agent = self.sandbox.add_host("a", "--no-cgroups")
        self.output("secret", "set", "password", "--generate")
        lines = ['user = "daemon"', 'secrets.PASSWORD = "password"', "volume = {}"]
        self.apply("db", "one", *lines)
        self.snapshot()
        self.assertEqual(self.readable_by_others(), [])

        [node] = self.sandbox.controllers
        for process in [agent, node]:
            process.stop()
            # As release 7c20a0b left them. It kept no secrets on disk.
            home = self.dir / process.name
            run("chmod", "go+rx", home)
            run("chmod", "-R", "go+rX", *(path for path in home.iterdir() if "secret" not in path.name))
            process.start()
        node.wait_ready()
        [file] = self.sandbox.instances_dir("a").glob("**/file")
        file.unlink()
        self.apply("db", "two", *lines)
        self.wait("the instance has written to its directory", file.exists)
        self.assertEqual(self.readable_by_others(), [])


class Audit(OperationsTest):
    def find(self, method: str) -> dict:
        return next(entry for entry in self.audited() if method in entry["method"])

    def test_entries_say_what_happened(self) -> None:
        self.start(3)
        self.sandbox.add_host("a", "--no-cgroups")
        self.apply("web")
        self.apply("web", "two", "instances = 2")
        changes = [entry["message"] for entry in self.audited() if "Apply" in entry["method"]]
        self.assertTrue(any("environment" in text and "two" not in text for text in changes), changes)
        drained = self.sandbox.run("node", "drain", "node-3", "--detach")
        self.assertIn("warning", drained.stderr)
        self.wait("the drain is recorded", lambda: self.find("Drain")["outcome"] == "ok")
        self.output("node", "undrain", "node-3")
        self.sandbox.wait_replicated(3)
        self.recover()
        self.assertEqual(self.find("recover")["outcome"], "ok")
