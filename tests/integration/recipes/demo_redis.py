"""`make demo-redis`: runs examples/recipes/redis.toml under load, through failures and changes."""

from __future__ import annotations

import signal
import sys
import time

from tests.compat.harness import until
from tests.integration.databases import Redis
from tests.integration.load import Load
from tests.integration.recipes.deployment import (
    RECIPES,
    Deployment,
    Service,
    await_writes,
    edit,
    lost_writes,
    with_new_release,
)

STARTED = time.monotonic()


def say(text: str) -> None:
    print(f"[{time.monotonic() - STARTED:5.1f} s] {text}", flush=True)


def disturb(service: Service, load: Load) -> None:
    old = service.primary()
    say(f"killing the primary, instance {old.id} on {old.host}")
    service.kill(old)
    say(f"instance {service.await_failover(old).id} is the primary")
    service.settle()

    say("killing the leading controller")
    partitions = service.sandbox.json("partitions", "list")["partitions"]
    leader = next(replica for replica in partitions[-1]["replicas"] if replica["role"] == "leader")
    service.sandbox.controllers[leader["node"] - 1].stop(signal.SIGKILL)
    await_writes(load, 200)

    say("updating the service: the replicas, one switchover, then the old primary")
    service.text = with_new_release(service.text)
    until("the update is accepted", lambda: service.apply() or True)
    until(
        "all instances are updated",
        lambda: all(member.version != old.version for member in service.members()),
    )
    service.settle()

    say("adding a shard")
    service.command("scale", "--shards", 2)
    service.settle()


def main() -> int:
    recipe = (RECIPES / "redis.toml").read_text()
    say("starting three controllers, three agents, a load balancer and the service")
    with Deployment(agents=3) as deployment:
        service = Service(deployment, "cache", recipe).start()
        say(f"writing to {service.address()}; a write counts once WAIT 1 has confirmed it")
        loads = [Load(lambda: Redis(service.address(), replicas=1), interval_s=0.002)]
        await_writes(loads[0], 500)
        disturb(service, loads[0])
        loads.append(Load(lambda: Redis(service.address(shard=1), replicas=1), interval_s=0.002))
        await_writes(loads[1], 500)
        for shard, load in enumerate(loads):
            load.stop()
            service.await_replication(shard)
        print(f"\n{service.command('topology')}")

        backup = service.backup()
        say(f"restoring backup {backup} as a new service")
        copy = Service(deployment, "restored", edit(recipe, "shards = 1", "shards = 2")).start(backup)

        def count_lost(source: Service) -> int:
            addresses = [source.address(shard=shard) for shard in range(2)]
            pairs = zip(addresses, loads, strict=True)
            return sum(
                len(lost_writes(lambda a=address: Redis(a), load.acknowledged)) for address, load in pairs
            )

        lost, unrestored = count_lost(service), count_lost(copy)
        say("deleting the services")
    print(f"\nmissing after the restore: {unrestored}")
    print(f"acknowledged writes:       {sum(len(load.acknowledged) for load in loads)}")
    print(f"lost writes:               {lost}")
    print(f"longest pause:             {max(load.longest_pause_s for load in loads):.2f} s")
    return 1 if lost or unrestored else 0


if __name__ == "__main__":
    sys.exit(main())
