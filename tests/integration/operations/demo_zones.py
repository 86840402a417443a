"""`make demo-zones`: six controllers under load lose a zone for good, heal, and lose one more controller."""

import collections
import http.client
import itertools
import os
import shutil
import signal
import sys
import threading

from tests.compat.harness import Controller, Sandbox, until
from tests.integration.operations.demonstration import Keys, encoded, say, show

ZONES = ["a", "b", "c"]
TENANTS = [f"tenant-{number}" for number in range(12)]
PARTITIONS = 4
WRITERS = 3
# The default is ten minutes.
REPLACE_AFTER = "10s"


class Writer(threading.Thread):
    """Adds orders to every tenant in turn. It never retries, and changes controllers after a failure."""

    def __init__(self, number: int, addresses: list[str]) -> None:
        super().__init__(daemon=True)
        self.number, self.stopping = number, threading.Event()
        self.addresses = itertools.cycle(addresses[number:] + addresses[:number])
        self.acknowledged: dict[str, dict[str, str]] = {tenant: {} for tenant in TENANTS}
        self.failures: list[str] = []

    def run(self) -> None:
        keys = Keys(next(self.addresses))
        for order, tenant in enumerate(itertools.cycle(TENANTS)):
            if self.stopping.wait(0.03):
                return
            key, value = encoded(b"orders/%d-%d" % (self.number, order)), encoded(os.urandom(16))
            try:
                keys.call(tenant, "put", key=key, value=value)
                self.acknowledged[tenant][key] = value
            except (OSError, http.client.HTTPException) as error:
                self.failures.append(str(error))
                keys.connection.close()
                keys = Keys(next(self.addresses))


class Load:
    """The writers, of which each starts in another zone."""

    def __init__(self, sandbox: Sandbox) -> None:
        addresses = [controller.client for controller in sandbox.controllers]
        self.writers = [Writer(number, addresses) for number in range(WRITERS)]
        for writer in self.writers:
            writer.start()

    def written(self, tenant: str) -> int:
        return sum(len(writer.acknowledged[tenant]) for writer in self.writers)

    def failures(self) -> list[str]:
        return [failure for writer in self.writers for failure in writer.failures]

    def summary(self) -> str:
        return f"{sum(map(self.written, TENANTS))} puts succeeded and {len(self.failures())} failed"

    def wait_for_every_tenant(self) -> None:
        # A writer's first response may be to a request that was applied earlier.
        goals = {tenant: self.written(tenant) + WRITERS + 1 for tenant in TENANTS}
        until(
            "every tenant accepts writes",
            lambda: all(self.written(tenant) >= goal for tenant, goal in goals.items()),
        )
        say(f"every tenant accepts writes; so far, {self.summary()}")

    def stop(self) -> None:
        for writer in self.writers:
            writer.stopping.set()
            writer.join()

    def count_lost(self, keys: Keys, tenant: str) -> int:
        # A tuple, because `until` takes an empty result for a failure.
        (stored,) = until(f"{tenant} is read", lambda: (keys.orders(tenant),))
        orders = (order for writer in self.writers for order in writer.acknowledged[tenant].items())
        return sum(stored.get(key) != value for key, value in orders)


def start(sandbox: Sandbox) -> None:
    say(f"starting two controllers in each of the zones {', '.join(ZONES)}")
    sandbox.output("init", "--data-dir", f"{ZONES[0]}-1", "--partitions", PARTITIONS)
    for number, zone in itertools.product((1, 2), ZONES):
        sandbox.serve(f"{zone}-{number}", "--zone", zone)
    for tenant in TENANTS:
        sandbox.output("namespace", "create", tenant)
    show(sandbox, "partition", "replication", "--replace-after", REPLACE_AFTER)

    def is_spread() -> bool:
        status = sandbox.json("status")
        return not status["problems"] and status["survivability"]["zone_failure"]

    until("the cluster survives the loss of any zone", is_spread)


def destroy(sandbox: Sandbox, victims: list[Controller]) -> None:
    for victim in victims:
        victim.child.send_signal(signal.SIGKILL)
    for victim in victims:
        victim.child.wait()
        shutil.rmtree(sandbox.dir / victim.name)
        sandbox.controllers.remove(victim)


def wait_until_healed(sandbox: Sandbox) -> None:
    def is_healed() -> bool:
        for partition in sandbox.json("partition", "list")["partitions"]:
            roles = sorted(replica["role"] for replica in partition["replicas"])
            assert partition["id"] == 0 or roles == ["follower", "follower", "leader"], partition
        return sandbox.json("status")["survivability"]["node_failures"] > 0

    until("the lost replicas are replaced", is_healed)


def busiest(sandbox: Sandbox) -> Controller:
    """Returns the controller that leads the most partitions."""
    partitions = sandbox.json("partition", "list")["partitions"]
    led = collections.Counter(partition["leader_node"] for partition in partitions)
    ids = {node["name"]: node["id"] for node in sandbox.json("node", "list")["nodes"]}
    return max(sandbox.controllers, key=lambda controller: led[ids[controller.name]])


def main() -> int:
    with Sandbox() as sandbox:
        start(sandbox)
        say(f"{WRITERS} clients write to {len(TENANTS)} tenants, without retries")
        load = Load(sandbox)
        load.wait_for_every_tenant()
        show(sandbox, "status")

        say(f"zone {ZONES[0]} is destroyed, with the disks of both controllers")
        destroy(sandbox, [node for node in sandbox.controllers if node.name.startswith(ZONES[0])])
        load.wait_for_every_tenant()
        show(sandbox, "status")

        say(f"nobody intervenes; after {REPLACE_AFTER} of silence, the cluster replaces the lost replicas")
        wait_until_healed(sandbox)
        load.wait_for_every_tenant()
        show(sandbox, "status")
        show(sandbox, "node", "list")

        victim = busiest(sandbox)
        say(f"controller {victim.name}, which leads the most partitions, is destroyed too")
        destroy(sandbox, [victim])
        load.wait_for_every_tenant()
        show(sandbox, "status")

        load.stop()
        say(load.summary())
        for failure, count in collections.Counter(load.failures()).most_common(5):
            print(f"{count:6} times: {failure}")
        keys = Keys(sandbox.controllers[0].client)
        lost = sum(load.count_lost(keys, tenant) for tenant in TENANTS)
        say(f"{lost} acknowledged writes are lost")
        return 1 if lost else 0


if __name__ == "__main__":
    sys.exit(main())
