"""The recipe `redis-sentinel`: shards of Redis, Sentinel and nutcracker, as three components."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal

from tests.compat.harness import send, until
from tests.integration.databases import PASSWORD, Redis
from tests.integration.recipes.deployment import (
    RecipeTest,
    Service,
    await_writes,
    built_in,
    edit,
    lost_writes,
    members,
    with_new_release,
)

ORDER = ["redis", "sentinel", "proxy"]


class SentinelTest(RecipeTest):
    def setUp(self) -> None:
        self.require("redis-server")
        self.require("nutcracker")
        self.recipe = built_in("redis-sentinel")
        self.deploy(4)
        self.service = Service(self.deployment, "first", self.recipe)

    def start(self) -> None:
        self.service.start()
        self.start_load(lambda: Redis(self.service.address()))

    def apply_in_order(self) -> None:
        """Applies the file, and checks that a component changes only after those before it."""
        old = {group["version"] for group in self.service.groups()} if self.has_started() else set()
        self.service.apply()
        violations = []

        def is_finished() -> bool:
            groups, waiting_for = self.service.groups(), None
            for component in ORDER:
                instances = [m for group in groups if group["component"] == component for m in members(group)]
                changed = [member for member in instances if member.version not in old and member.addresses]
                if changed and waiting_for:
                    violations.append(f"{component} did not wait for {waiting_for}")
                if not instances or len(changed) < len(instances):
                    waiting_for = component
            return not waiting_for

        until("all components have changed", is_finished)
        self.assertEqual(violations, [])

    def has_started(self) -> bool:
        return hasattr(self, "load")

    def pause_load(self) -> None:
        """Replication is asynchronous, so only writes that the replicas have are certain to survive."""
        self.load.stop()
        for shard in range(2):
            for member in self.service.members(shard):
                until(
                    "the replica has every key",
                    lambda m=member, s=shard: size(m) == size(self.service.primary(s)),
                )

    def test_proxy_runs_as_any_user_and_logs_to_the_instance(self) -> None:
        user = 'user = "nobody"' if os.geteuid() == 0 else ""
        self.service.use(f"{self.recipe}{user}\n")
        self.start()
        proxy = self.service.members(component="proxy")[0]
        self.assertIn("nutcracker-", (self.service.home(proxy) / "log").read_text())

    def test_start_failover_and_backup(self) -> None:
        self.apply_in_order()
        self.start()
        service = self.service
        await_writes(self.load, 100)
        self.pause_load()
        self.assertTrue(all(size(service.primary(shard)) for shard in range(2)), "both shards have keys")
        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        service.settle()
        self.load.start()
        self.assert_nothing_lost()

        self.pause_load()
        old = service.primary(shard=1)
        service.kill_host(old)
        shutil.rmtree(service.home(old) / "data/appendonlydir")
        (service.home(old) / "data/server.conf").unlink()
        self.deployment.start_stopped()
        service.await_failover(old, shard=1)
        service.settle()
        self.load.start()
        self.assert_nothing_lost()
        self.check_without_controllers()

        self.pause_load()
        copy = Service(self.deployment, "copy", self.recipe).start(service.backup())
        self.assertEqual(lost_writes(lambda: Redis(copy.address()), self.load.acknowledged), [])

    def test_sentinels_leave_a_stranger_at_a_former_address_alone(self) -> None:
        self.start()
        service = self.service
        gone = service.replicas()[0]
        host, port = gone.addresses["redis"].split(":")
        self.sandbox.output("host", "drain", gone.host)
        until("the replica has moved", lambda: all(m.host != gone.host for m in service.members()))
        service.settle()
        # Like a member of another shard, it has the same password.
        options = ["--bind", host, "--port", port, "--requirepass", PASSWORD, "--dbfilename", "stranger.rdb"]
        self.sandbox.launch("stranger", "redis-server", *options)
        with contextlib.closing(until("it listens", lambda: Redis(f"{host}:{port}"))) as stranger:
            until("a Sentinel is refused", lambda: stranger.call("ACL", "LOG"))
            self.assertEqual(stranger.call("PUBSUB", "CHANNELS"), [])
            self.assertEqual(stranger.call("ROLE")[0], "master")
        self.assert_nothing_lost()

    def test_shards_recover_when_all_addresses_change(self) -> None:
        self.start()
        service = self.service
        for _ in range(2):
            await_writes(self.load)
            self.pause_load()
            old = service.primary()
            self.deployment.move_hosts()
            until("the primary has moved", lambda old=old: service.primary().addresses != old.addresses)
            service.settle()
            self.load.start()
            self.assert_nothing_lost()
        self.pause_load()
        old = service.primary()
        service.kill_host(old)
        service.await_failover(old)
        self.deployment.start_stopped()
        service.settle()
        self.load.start()
        self.assert_nothing_lost()

    def test_primary_moves_before_a_probe_has_recorded_its_election(self) -> None:
        self.start()
        service = self.service
        self.pause_load()
        old = service.primary()
        for host in self.sandbox.hosts:
            self.sandbox.kill_host(host)
        (service.home(old) / "data/elected").unlink(missing_ok=True)
        self.deployment.move_hosts()
        until("the primary has moved", lambda: service.primary().addresses != old.addresses)
        service.settle()
        self.load.start()
        self.assert_nothing_lost()

    def test_replica_that_is_still_copying_is_not_elected(self) -> None:
        service = self.service
        service.use(edit(edit(self.recipe, "shards = 2", "shards = 1"), "instances = 2", "instances = 1"))
        self.start()
        self.load.stop()
        old = service.primary()
        with contextlib.closing(Redis(old.addresses["redis"])) as client:
            client.call("CONFIG", "SET", "appendfsync", "always", "rdb-key-save-delay", 10_000_000)
            client.call("SET", "synced", 1)
        service.command("scale", 2, "--component", "redis")
        for sentinel in service.members(component="sentinel"):
            with contextlib.closing(Redis(sentinel.addresses["sentinel"])) as client:
                until(
                    "it is known",
                    lambda c=client: any("err" in it for it in c.call("SENTINEL", "REPLICAS", "shard-0")),
                )
        service.kill(old)
        until("it has resumed", lambda: service.primary().incarnation > old.incarnation)
        service.settle()
        self.load.start()
        self.assert_nothing_lost()

    def test_primary_that_is_cut_off_refuses_writes(self) -> None:
        self.start()
        service = self.service
        self.load.stop()
        others = [*service.replicas(), *service.members(component="sentinel")]
        with contextlib.closing(Redis(service.primary().addresses["redis"])) as client:

            def is_refused() -> bool:
                try:
                    return not client.call("SET", "key", 1)
                except OSError as error:
                    return "NOREPLICAS" in str(error)

            for other in others:
                send(service.home(other), signal.SIGSTOP)
            until("it refuses writes", is_refused)
            for other in others:
                send(service.home(other), signal.SIGCONT)
        service.settle()
        self.load.start()
        self.assert_nothing_lost()
        refused = self.sandbox.run("service", "scale", service.name, "--shards", 3, "--component", "redis")
        self.assertIn("moves no keys", refused.stderr)

    def test_planned_changes_lose_nothing(self) -> None:
        self.start()
        service = self.service
        service.command("scale", 3, "--component", "redis")
        service.settle()
        chosen = service.members()[-1]
        service.command("switchover", "--to", chosen.id)
        self.assertEqual(service.primary().id, chosen.id)
        self.assert_nothing_lost()

        # The file has two instances per shard, so this also scales down.
        service.text = with_new_release(service.text)
        self.apply_in_order()
        service.settle()
        self.assert_nothing_lost()

        host = service.primary().host
        self.sandbox.output("host", "drain", host)
        until("the host is empty", lambda: all(m.host != host for g in service.groups() for m in members(g)))
        service.settle()
        self.assert_nothing_lost()


def size(member) -> int:
    client = Redis(member.addresses["redis"])
    try:
        return client.call("DBSIZE")
    finally:
        client.close()
