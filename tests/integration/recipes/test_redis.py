"""The recipe `redis`: a primary and two replicas, elected by Holdfast."""

from __future__ import annotations

import contextlib
import shutil
import signal

from tests.compat.harness import send, until
from tests.integration.databases import Redis
from tests.integration.recipes.deployment import (
    RecipeTest,
    Service,
    await_writes,
    built_in,
    edit,
    lost_writes,
)
from tests.integration.recipes.elected import ElectedScenarios


class RedisTest(ElectedScenarios, RecipeTest):
    def recipe(self) -> str:
        self.require("redis-server")
        # With `everysec`, a slow disk delays writes to the file, and some scenarios kill every member.
        return built_in("redis", 'settings.appendfsync = "no"')

    def connect_to(self, address: str) -> Redis:
        return Redis(address, replicas=1)

    def prepare(self) -> None:
        pass

    def accept_password(self, password: str) -> str:
        for member in self.service.members():
            with contextlib.closing(Redis(member.addresses["redis"])) as client:
                client.call("ACL", "SETUSER", "default", f">{password}")
        for member in self.service.members():
            with contextlib.closing(Redis(member.addresses["redis"])) as client:
                client.call("CONFIG", "SET", "masterauth", password)
        return "redis-password"

    def test_primary_that_exits_during_maintenance_is_replaced(self) -> None:
        self.start()
        old = self.service.primary()
        self.service.command("maintenance", "on")
        self.service.kill(old)
        self.service.await_failover(old)
        self.service.settle()
        self.assert_nothing_lost()

    def test_primary_that_crashes_while_a_replica_reboots_needs_no_operator(self) -> None:
        self.start()
        service = self.service
        old, away = service.primary(), service.replicas()[0]
        service.kill_host(away)
        await_writes(self.load)
        service.kill(old)
        until("the group has no primary", lambda: service.group()["role_phase"] == "fencing")
        self.deployment.start_stopped()
        service.settle()
        self.assert_nothing_lost()

    def test_primary_with_an_older_disk_does_not_overwrite_its_replicas(self) -> None:
        self.start()
        service = self.service
        old, replica = service.primary(), service.replicas()[0]
        data, earlier = service.home(old) / "data", self.deployment.dir / "earlier"
        with contextlib.closing(Redis(replica.addresses["redis"])) as client:
            until("there is a marker", lambda: client.call("FUNCTION", "LIST"))
            shutil.copytree(data, earlier, ignore=shutil.ignore_patterns("*.sock", "*.new"))
            # One marker may have been on its way.
            for _ in range(2):
                marker = client.call("FUNCTION", "LIST")
                until("there is a later one", lambda marker=marker: client.call("FUNCTION", "LIST") != marker)
        self.load.stop()
        service.await_replication()
        members = service.members()
        for member in members:
            self.sandbox.hosts[member.host].stop(signal.SIGKILL)
        for member in members:
            service.kill_host(member)
        shutil.rmtree(data)
        earlier.rename(data)
        self.deployment.start_stopped()
        until("the operator is asked", lambda: "less data" in service.group()["status"]["reason"])
        service.command("switchover", "--to", replica.id, "--force")
        service.settle()
        self.assertEqual(lost_writes(self.load.connect, self.load.acknowledged), [])

    def test_primary_without_replicas_stops_and_sets_its_last_writes_aside(self) -> None:
        self.start()
        service = self.service
        self.load.stop()
        old, replicas = service.primary(), service.replicas()
        with contextlib.closing(Redis(old.addresses["redis"])) as client:
            until(
                "it requires a replica",
                lambda: client.call("CONFIG", "GET", "min-replicas-to-write")[1] == "1",
            )
            for replica in replicas:
                send(service.home(replica), signal.SIGSTOP)
            client.call("CLIENT", "KILL", "TYPE", "replica")
            self.assertRaisesRegex(OSError, "NOREPLICAS", client.call, "SET", "refused", 1)
            # Stands for a write from before it has noticed.
            client.call("CONFIG", "SET", "min-replicas-to-write", 0)
            client.call("SET", "unreplicated", 1)
            client.call("CONFIG", "SET", "appendfsync", "always")
            client.call("SET", "synced", 1)
        service.kill(old)
        for replica in replicas:
            send(service.home(replica), signal.SIGCONT)
        service.await_failover(old)
        service.settle()
        logs = until("it is set aside", lambda: list(service.home(old).glob("data/aside/*/*.incr.aof")))
        self.assertTrue(any(b"unreplicated" in log.read_bytes() for log in logs))
        new = service.primary()
        service.command("switchover")
        service.settle()
        self.assertEqual(list(service.home(new).glob("data/aside/*")), [])

    def test_aborted_removal_of_a_shard_keeps_its_data(self) -> None:
        self.deploy(3)
        guard = '\n[guard]\nrate = { instances = 2, per = "1h" }\n'
        text = edit(self.recipe(), "shards = 1", "shards = 2") + guard
        service = Service(self.deployment, "first", text).start()
        with contextlib.closing(self.connect_to(service.address(shard=1))) as second:
            second.write(1)
        before = [member.id for member in service.members(shard=1)]
        service.command("scale", "--shards", 1, "--force")
        until(
            "the rate limit holds the last member",
            lambda: [member.state for member in service.members(shard=1)].count("offline") == 2,
        )
        self.sandbox.output("change", "abort", service.name)
        service.settle()
        self.assertEqual([member.id for member in service.members(shard=1)], before)
        self.assertEqual(lost_writes(lambda: Redis(service.address(shard=1)), [1]), [])

    def test_shards_are_independent_and_backed_up_together(self) -> None:
        self.deploy(3)
        service = Service(self.deployment, "first", self.recipe()).start()
        self.start_load(lambda: self.connect_to(service.address()))
        service.command("scale", "--shards", 2)
        service.settle()
        with contextlib.closing(self.connect_to(service.address(shard=1))) as second:
            second.write(-1)
        term, old = service.group()["term"], service.primary(shard=1)
        service.kill(old)
        service.await_failover(old, shard=1)
        service.settle()
        self.assertEqual(service.group()["term"], term)
        self.assert_nothing_lost()

        refused = self.sandbox.run("service", "scale", service.name, "--shards", 1)
        self.assertIn("--force", refused.stderr)
        copy = Service(self.deployment, "copy", edit(self.recipe(), "shards = 1", "shards = 2"))
        copy.start(service.backup())
        keys = [self.load.acknowledged[0], -1]
        for shard, absent in enumerate(reversed(keys)):
            address = copy.address(shard=shard)
            self.assertEqual(lost_writes(lambda address=address: Redis(address), keys), [absent])
