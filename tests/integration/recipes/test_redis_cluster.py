"""The recipe `redis-cluster`: Redis Cluster, whose hooks move slots between shards."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal

from tests.compat.harness import send, until
from tests.integration.databases import Redis
from tests.integration.recipes.clients import RedisCluster
from tests.integration.recipes.deployment import (
    Member,
    RecipeTest,
    Service,
    await_writes,
    built_in,
    command_lines,
    lost_writes,
    members,
    with_new_release,
)

# Each of the thousands of slot moves waits for every primary's disk.
RESHARDING_DEADLINE_S = 1200


def call(member: Member, *command: object):
    with contextlib.closing(Redis(member.addresses["redis"])) as client:
        return client.call(*command)


def slots(member: Member) -> int:
    port = member.addresses["redis"].split(":")
    owned = [entry for entry in call(member, "CLUSTER", "SLOTS") if entry[2][:2] == [port[0], int(port[1])]]
    return sum(last - first + 1 for first, last, *_ in owned)


class ClusterTest(RecipeTest):
    def setUp(self) -> None:
        self.require("redis-server")
        self.recipe = built_in("redis-cluster")
        self.deploy(3)
        self.service = Service(self.deployment, "first", self.recipe).start()
        self.start_load(lambda: RedisCluster(self.service.address()))

    def assert_balanced(self, shards: int) -> None:
        owned = [slots(self.service.primary(shard)) for shard in range(shards)]
        self.assertEqual(sum(owned), 16384)
        self.assertLess(max(owned) - min(owned), 100, owned)
        known = f"cluster_known_nodes:{2 * shards}\r"
        for member in [member for group in self.service.groups() for member in members(group)]:
            until("the node knows exactly the members", lambda m=member: known in call(m, "CLUSTER", "INFO"))

    def interrupt_move(self, shard: int) -> None:
        """Kills the shard's hook at a moment when it has a slot open."""
        primary = until("the shard has a primary", lambda: self.service.primary(shard))

        def kill_with_open_slot() -> bool:
            hook = command_lines(self.service.home(primary))
            movers = [pid for pid, command in hook.items() if "--cluster-pipeline" in command]
            for pid in movers:
                os.kill(pid, signal.SIGSTOP)
            is_open = bool(movers) and "[" in call(primary, "CLUSTER", "NODES")
            for pid in [
                pid for pid, command in hook.items() if "run.sh\0shard_" in command and is_open
            ] + movers:
                os.kill(pid, signal.SIGKILL if is_open else signal.SIGCONT)
            return is_open

        until("a slot is open", kill_with_open_slot)

    def test_resharding_is_interrupted_and_loses_no_key(self) -> None:
        service = self.service
        self.assert_balanced(3)
        service.command("scale", "--shards", 5)
        self.interrupt_move(3)
        until("slots move to the last shard", lambda: slots(service.primary(4)) > 0, RESHARDING_DEADLINE_S)
        self.deployment.kill_controllers()
        await_writes(self.load)
        self.deployment.start_stopped()
        service.settle(RESHARDING_DEADLINE_S)
        self.assert_balanced(5)
        self.assert_nothing_lost()

        leaving = [service.primary(shard) for shard in [3, 4]]
        service.command("scale", "--shards", 3)
        self.interrupt_move(4)
        service.settle(RESHARDING_DEADLINE_S)
        self.assert_balanced(3)
        self.assert_nothing_lost()
        for member in leaving:
            # Its volume is retained, and records a primary without slots.
            lines = (service.home(member) / "data/nodes.conf").read_text().splitlines()
            own = next(line.split() for line in lines if "myself" in line)
            self.assertEqual((own[2], own[8:]), ("myself,master", []))

    def test_aborted_growth_by_two_shards_ends(self) -> None:
        service = self.service
        service.command("scale", "--shards", 5)
        until("slots move", lambda: slots(service.primary(3)) > 0 and service.replicas(4))
        self.sandbox.output("change", "abort", service.name)
        service.settle(RESHARDING_DEADLINE_S)
        self.assert_balanced(3)
        self.assert_nothing_lost()

    def test_host_with_most_primaries_is_lost(self) -> None:
        service = self.service
        shards = {shard: service.members(shard) for shard in range(3)}
        hosts = [member.host for group in shards.values() for member in group]
        host = max(hosts, key=hosts.count)
        moved = {shard: m for shard, group in shards.items() for m in group if m.host == host}
        for shard, member in moved.items():
            if member.role != "primary":
                service.command("switchover", "--to", member.id)
            service.settle()
            self.assertEqual(service.primary(shard).id, member.id)
        self.load.stop()
        for shard in moved:
            service.await_replication(shard)
        self.sandbox.kill_host(host)
        for shard, old in moved.items():
            service.await_failover(old, shard)
        self.load.start()
        self.assert_nothing_lost()
        self.deployment.start_stopped()
        service.settle()
        self.assert_balanced(3)

    def test_nodes_that_lose_their_volumes_rejoin(self) -> None:
        service = self.service
        self.load.stop()
        for victim in [service.primary, lambda: service.replicas()[0]]:
            count = call(service.primary(), "DBSIZE")
            until("the replica has every key", lambda n=count: call(service.replicas()[0], "DBSIZE") == n)
            old = victim()
            send(service.home(old), signal.SIGSTOP)
            for path in (service.home(old) / "data").iterdir():
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            service.kill(old)
            until(
                "it has rejoined",
                lambda old=old: any(
                    m.id == old.id and m.incarnation > old.incarnation for m in service.replicas()
                ),
            )
            service.settle()
            self.assert_balanced(3)
        self.load.start()
        self.assert_nothing_lost()

    def test_nodes_find_each_other_when_all_addresses_change(self) -> None:
        service = self.service
        for _ in range(2):
            await_writes(self.load)
            self.load.stop()
            old = service.primary()
            self.deployment.move_hosts()
            until("the primary has moved", lambda old=old: service.primary().addresses != old.addresses)
            service.settle()
            self.assert_balanced(3)
            self.load.start()
            self.assert_nothing_lost()

    def test_replica_leaves_a_removed_primary_that_it_takes_for_the_owner_of_the_slots(self) -> None:
        service = self.service
        replica, owner = service.replicas()[0], call(service.primary(), "CLUSTER", "MYID")
        service.kill_host(replica)
        path, removed, lines = service.home(replica) / "data/nodes.conf", "f" * 40, []
        for line in path.read_text().splitlines():
            words = line.split()
            if words[0] == owner:
                lines += [" ".join(words[:8]), " ".join([removed, "127.0.0.1:1@2", *words[2:]])]
            else:
                lines.append(line.replace(owner, removed))
        path.write_text("\n".join(lines) + "\n")
        self.deployment.start_stopped()
        until("it follows the removed node", lambda: call(replica, "ROLE")[2] == 1)
        # Any change of the members runs `reconfigure`.
        service.command("scale", 3)
        service.settle()
        self.assertNotIn(removed, call(replica, "CLUSTER", "NODES"))

    def test_new_shard_gets_the_functions_before_its_first_slot(self) -> None:
        library = '#!lua name=shop\nredis.register_function("one", function() return 1 end)'
        for shard in range(3):
            call(self.service.primary(shard), "FUNCTION", "LOAD", library)
        self.service.command("scale", "--shards", 4)
        until("slots move to the new shard", lambda: slots(self.service.primary(3)) > 0)
        self.assertEqual(call(self.service.primary(3), "FCALL", "one", 0), 1)

    def test_failover_planned_changes_and_backup(self) -> None:
        service = self.service
        # Replication is asynchronous, so only writes that the replica has are certain to survive.
        self.load.stop()
        old = service.primary(shard=1)
        self.assertEqual(call(old, "WAIT", 1, 20000), 1)
        until(
            "the replica has every key", lambda: call(service.replicas(1)[0], "DBSIZE") == call(old, "DBSIZE")
        )
        service.kill_host(old)
        service.await_failover(old, shard=1)
        self.deployment.start_stopped()
        service.settle()
        self.load.start()
        self.assert_nothing_lost()

        service.command("switchover", "--to", old.id)
        version = old.version
        service.text = with_new_release(service.text)
        service.apply()
        until(
            "all are updated", lambda: all(m.version != version for g in service.groups() for m in members(g))
        )
        service.settle()
        self.assert_nothing_lost()

        host = service.primary().host
        self.sandbox.output("host", "drain", host)
        until("the host is empty", lambda: all(m.host != host for g in service.groups() for m in members(g)))
        service.settle()
        self.assert_balanced(3)
        self.assert_nothing_lost()

        saved = list(self.load.acknowledged)
        await_writes(self.load, 50)
        copy = Service(self.deployment, "copy", self.recipe).start(service.backup())
        self.assertEqual(lost_writes(lambda: RedisCluster(copy.address()), saved), [])
