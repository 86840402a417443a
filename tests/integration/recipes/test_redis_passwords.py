"""The administrator's password of Sentinel and Redis Cluster changes while the members replicate."""

from __future__ import annotations

import os
from unittest import mock

from tests.compat.harness import run, until
from tests.integration.databases import PASSWORD, Redis
from tests.integration.recipes.clients import RedisCluster
from tests.integration.recipes.deployment import RecipeTest, Service, built_in, members

SECOND = "second-password"


class PasswordTest(RecipeTest):
    def accepts(self, password: str) -> set[bool]:
        environment = {"PATH": os.environ["PATH"], "REDISCLI_AUTH": password}
        found = set()
        for group in self.service.groups():
            for member in members(group):
                host, port = member.addresses.get("redis", member.addresses.get("sentinel")).split(":")
                found.add(
                    run("redis-cli", "-h", host, "-p", port, "ping", env=environment).stdout == "PONG\n"
                )
        return found

    def rotate(self, recipe: str, client) -> Service:
        self.require("redis-server")
        self.deploy(3)
        service = self.service = Service(self.deployment, "first", built_in(recipe)).start()
        self.start_load(lambda: client(service.address()))
        before = [(member.id, member.incarnation, member.role) for member in service.members()]
        self.deployment.set_secret("redis-password", SECOND)
        until("all accept the new password", lambda: self.accepts(SECOND) == {True})
        self.enterContext(mock.patch("tests.integration.databases.PASSWORD", SECOND))
        until("all refuse the old one", lambda: self.accepts(PASSWORD) == {False})
        service.settle()
        self.assertEqual(
            [(member.id, member.incarnation, member.role) for member in service.members()], before
        )
        self.assert_nothing_lost()
        service.command("switchover", "--shard", 0)
        service.settle()
        self.load.stop()
        service.await_replication()
        old = service.primary()
        service.kill_host(old)
        service.await_failover(old)
        self.deployment.start_stopped()
        service.settle()
        self.load.start()
        self.assert_nothing_lost()
        return service

    def test_redis_cluster(self) -> None:
        self.rotate("redis-cluster", RedisCluster)

    def test_redis_sentinel(self) -> None:
        self.require("nutcracker")
        service = self.rotate("redis-sentinel", Redis)
        service.command("scale", 2, "--component", "sentinel")
        service.settle()
        for sentinel in service.members(component="sentinel"):
            with Redis(sentinel.addresses["sentinel"]) as client:
                until("it has forgotten one", lambda it=client: it.call("INFO").count("sentinels=2") == 2)
