"""The cluster written by release 7c20a0b opens, works, restores and recovers completely."""

import unittest

from tests.compat import applications, cluster_fixture, fixture
from tests.compat.applications import Hosts, http_post
from tests.compat.cluster_fixture import encoded, etcd
from tests.compat.harness import differences, golden, until

EXPECTED = golden("7c20a0b/fixture.json")


class FixtureCase(unittest.TestCase):
    maxDiff = None

    def assert_contents(self, sandbox, expected, history=False):
        actual = until("the contents are readable", lambda: cluster_fixture.contents(sandbox, history))
        self.assertEqual(differences(expected, actual), [])

    def assert_entities_continue(self, sandbox, rounds):
        def call(account, *arguments):
            return int(sandbox.output("entity", "call", "bank", f"account/{account}", *arguments))

        def wait_for_balance(account, amount):
            def delivered():
                return not sandbox.json("entity", "get", "bank", f"account/{account}")["pending"]

            until(f"the messages of {account} are delivered", delivered)
            self.assertEqual(call(account, "get", "--read"), amount)

        applications.start_member(sandbox, [applications.built_program("released-entities")], "bank")
        for round_ in range(1, rounds + 1):
            self.assertEqual(call(f"plain-{round_}", "deposit", 100, "--request-id", "remembered"), 100)
            self.assertEqual(call(f"large-{round_}", "deposit", 1), 1)
            self.assertEqual(call(f"later-{round_}", "get", "--read"), 0)
            wait_for_balance(f"due-{round_}", 7)
            sandbox.output("entity", "resume", "bank", f"account/stopped-{round_}")
            wait_for_balance(f"stopped-{round_}", 21)


class DirectoriesTest(FixtureCase):
    def test_last_round_is_only_in_the_log(self):
        with Hosts() as sandbox:
            fixture.extract(cluster_fixture.ARCHIVE, sandbox.dir)
            cluster_fixture.assert_last_round_is_only_in_the_log(sandbox.dir)

    def test_cluster_opens_and_works(self):
        with applications.exclusive(cluster_fixture.ARCHIVE), Hosts() as sandbox:
            fixture.extract(cluster_fixture.ARCHIVE, sandbox.dir)
            cluster_fixture.reopen_controllers(sandbox)
            sandbox.wait_replicated(len(cluster_fixture.NODES))
            self.assert_contents(sandbox, EXPECTED["directories"], history=True)
            cluster_fixture.assert_consistent(sandbox)
            cluster_fixture.start_agents(sandbox)
            self.assert_snapshots_verify(sandbox)
            self.assert_entities_continue(sandbox, rounds=2)
            self.assert_policies_apply(sandbox)
            self.assert_update_continues(sandbox)
            self.assert_database_has(sandbox, "cache", ["round-1", "round-2"])
            self.assert_backup_restores(sandbox)
            self.assert_credentials_work(sandbox)
            cluster_fixture.assert_consistent(sandbox)

    def assert_snapshots_verify(self, sandbox):
        for snapshot_set in EXPECTED["sets"].values():
            report = sandbox.json("snapshot", "verify", "--set", snapshot_set)
            self.assertTrue(report["whole"], report)
            self.assertEqual([partition["opened"] for partition in report["partitions"]], [True] * 3)

    def assert_policies_apply(self, sandbox):
        for command in [["scale", "team-a/queue", 2], ["delete", "keeper", "--yes"]]:
            self.assertIn("denied by the guard", sandbox.run("service", *command).stderr)

    def assert_update_continues(self, sandbox):
        """The instances start on their volumes with their secrets, each in the version of its wave."""

        def starts():
            return sorted(path.read_text() for path in sandbox.dir.glob("host-*/instances/*/data/starts"))

        one, two = (f"{release} swordfish swordfish\n" for release in ["one", "two"])
        until("both instances start again", lambda: starts() == [one + one, one + two + two])
        cluster_fixture.wait_for_approval(sandbox)
        sandbox.output("change", "approve", "keeper")
        sandbox.output("change", "watch", "keeper", 1)
        until("the last wave is updated", lambda: starts() == [one + one + two, one + two + two])
        # An agent keeps a copy of its instances' secrets outside its directory until they are removed.
        unprotected = (cluster_fixture.KEEPER % "two").replace("protection = true", "protection = false")
        sandbox.output("service", "apply", sandbox.write("keeper.toml", unprotected))
        sandbox.output("service", "delete", "keeper", "--yes", "--wait")

    def assert_database_has(self, sandbox, service, keys):
        primary = applications.redis_primary(sandbox, service)
        self.assertEqual(sorted(applications.redis(primary, "KEYS *")), keys)
        self.assertEqual(applications.redis(primary, "SET new written", "WAIT 2 30000"), ["OK", "2"])
        sandbox.output("service", "delete", service, "--yes", "--wait")

    def assert_backup_restores(self, sandbox):
        # The default schedule has added a later one.
        backup = sandbox.json("service", "backup", "list", "cache")["backups"][0]
        sandbox.output(
            "service", "backup", "restore", f"default/cache/{backup['id']}", "--name", "copy", "--wait"
        )
        self.assert_database_has(sandbox, "copy", ["round-1"])

    def assert_credentials_work(self, sandbox):
        def log_in():
            login = {"name": "reader", "password": cluster_fixture.ETCD_USERS["reader"]}
            http_post(address, "/v3/auth/enable", {}, {"holdfast-namespace": "team-b"})
            return etcd(sandbox, "team-b", "auth/authenticate", login)["token"]

        address = sandbox.controllers[0].client
        token = until("the etcd user logs in", log_in)
        headers = {"holdfast-namespace": "team-b", "authorization": token}

        def read(key):
            status, body = http_post(address, "/v3/kv/range", {"key": encoded(key)}, headers)
            assert status < 500, body
            return status

        self.assertEqual(until("both reads end", lambda: [read("config"), read("txn/a")]), [200, 403])
        cluster_fixture.assert_tokens_work(sandbox, EXPECTED["tokens"])


class CopiesTest(FixtureCase):
    def assert_copy(self, expected, *command, rounds):
        expected = cluster_fixture.without_revisions(expected)
        # A copy has no shards until a member joins.
        for entity in expected["entities"].values():
            del entity["shard"]
        with Hosts() as sandbox:
            fixture.extract(cluster_fixture.ARCHIVE, sandbox.dir)
            sandbox.output(*command, "--data-dir", "copy")
            sandbox.serve("copy", *cluster_fixture.settings(sandbox))
            self.assert_contents(sandbox, expected)
            self.assert_entities_continue(sandbox, rounds)
            cluster_fixture.assert_consistent(sandbox)

    def test_snapshot_restores(self):
        source = ["--from", "repository", "--set", EXPECTED["sets"]["plain"]]
        self.assert_copy(EXPECTED["snapshot"], "restore", *source, rounds=1)

    def test_encrypted_snapshot_restores(self):
        source = ["--from", "repository", "--set", EXPECTED["sets"]["encrypted"], "--keyring", "keyring"]
        self.assert_copy(EXPECTED["snapshot"], "restore", *source, rounds=1)

    def test_directories_recover(self):
        self.assert_copy(EXPECTED["directories"], "recover", "--from", "node-2", "--from", "node-3", rounds=2)
