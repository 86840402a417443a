"""A Redis primary that is stuck in a script. Redis Cluster does not depose one."""

from __future__ import annotations

import contextlib

from tests.compat.harness import until
from tests.integration.databases import Redis
from tests.integration.recipes.deployment import RecipeTest, Service, built_in

# Redis cannot kill a script that has written.
ENDLESS_SCRIPT = "redis.call('set', KEYS[1], 'script') while true do end"
KEY = "key"


class ScriptTest(RecipeTest):
    def check_deposed_primary_rejoins(self, recipe: str) -> None:
        self.require("redis-server")
        self.deploy(3)
        service = Service(self.deployment, "first", built_in(recipe)).start()
        old = service.primary()
        with contextlib.closing(Redis(old.addresses["redis"], timeout=3)) as client:
            client.call("SET", KEY, "before")
            until("a replica has it", lambda: client.call("WAIT", 1, 500))
            self.assertRaises(TimeoutError, client.call, "EVAL", ENDLESS_SCRIPT, 1, KEY)
        new = service.await_failover(old)
        until("it is a replica", lambda: old.id in [member.id for member in service.replicas()])
        service.settle()
        with contextlib.closing(Redis(new.addresses["redis"])) as client:
            self.assertEqual(client.call("GET", KEY), "before")

    def test_redis(self) -> None:
        self.check_deposed_primary_rejoins("redis")

    def test_sentinel(self) -> None:
        self.require("nutcracker")
        self.check_deposed_primary_rejoins("redis-sentinel")
