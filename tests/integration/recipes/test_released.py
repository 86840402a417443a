"""Services of the four released recipe files keep working, and move to the built-in recipes under load."""

from __future__ import annotations

import contextlib
import os
import signal

from tests.compat import fixture
from tests.compat.harness import GOLDEN, checked, run, until
from tests.integration.databases import PASSWORD, Redis
from tests.integration.recipes.clients import Postgres, RedisCluster
from tests.integration.recipes.deployment import RecipeTest, Service, built_in, edit, lost_writes, read_recipe


class ReleasedTest(RecipeTest):
    def move(self, name: str, connect, released: str = "", *lines: str) -> Service:
        self.deploy(3)
        service = Service(self.deployment, "first", released or read_recipe(name)).start()
        if name == "postgres":
            with contextlib.closing(
                until("the listener serves", lambda: connect(service.address()))
            ) as session:
                session.query("create table writes (key int)")
                session.query("alter system set work_mem = '7MB'")
        self.start_load(lambda: connect(service.address()))
        service.command("switchover", "--shard", 0)
        service.settle()
        saved = list(self.load.acknowledged)
        self.assert_nothing_lost()
        backup = service.backup()
        before = {member.id for member in service.members()}

        result = service.update(built_in(name, *lines))
        self.assertEqual(result.returncode, 0, result.stderr)
        service.settle()
        self.assertIn(f"{name}, version", service.command("describe"))
        self.assertEqual({member.id for member in service.members()}, before)
        service.command("switchover", "--shard", 0)
        service.settle()
        self.assert_nothing_lost()
        copy = Service(self.deployment, "copy", built_in(name, *lines)).start(backup)
        self.assertEqual(lost_writes(lambda: connect(copy.address()), saved), [])
        return service

    def test_postgres(self) -> None:
        programs = self.require("postgres").parent
        text = edit(read_recipe("postgres"), "/usr/lib/postgresql/15/bin", str(programs))
        text = text if os.geteuid() == 0 else edit(text, 'user = "postgres"', "")
        service = self.move(
            "postgres", lambda address: Postgres(programs / "psql", address), text, f'bin = "{programs}"'
        )
        with contextlib.closing(
            Postgres(programs / "psql", service.members()[0].addresses["sql"])
        ) as session:
            self.assertEqual(session.query("show work_mem"), ["7MB"])

    def test_redis(self) -> None:
        self.require("redis-server")
        self.move("redis", lambda address: Redis(address, replicas=1))

    def test_redis_8_resumes_after_all_members_have_restarted(self) -> None:
        path = f"{self.newer_programs('redis-server')}:{os.environ['PATH']}"
        self.deploy(3)
        text = f'{read_recipe("redis")}\n[environment]\nPATH = "{path}"\n'
        service = Service(self.deployment, "first", text).start()
        self.start_load(lambda: Redis(service.address(), replicas=1))
        self.load.stop()
        old = service.primary()
        with contextlib.closing(Redis(service.replicas()[0].addresses["redis"])) as replica:
            self.assertIn("redis_version:8", replica.call("INFO", "server"))
            # It will restart with the offset of this rewrite, and the primary with a lower one.
            replica.call("BGREWRITEAOF")
            until("it is rewritten", lambda: "aof_rewrite_in_progress:0" in replica.call("INFO"))
        with contextlib.closing(Redis(old.addresses["redis"])) as primary:
            primary.call("SET", "last", "write")
            primary.call("WAITAOF", 1, 0, 0)
        for host in self.sandbox.hosts.values():
            host.stop(signal.SIGKILL)
        for host in self.sandbox.hosts:
            self.sandbox.kill_host(host)
        self.deployment.start_stopped()
        until("the primary has resumed", lambda: service.primary().incarnation > old.incarnation)
        service.settle()
        self.assertEqual(lost_writes(self.load.connect, self.load.acknowledged), [])

    def test_redis_sentinel(self) -> None:
        self.require("nutcracker")
        self.move("redis-sentinel", Redis)

    def test_redis_cluster(self) -> None:
        self.require("redis-server")
        self.move("redis-cluster", RedisCluster)


class VersionTest(RecipeTest):
    """Services of the built-in recipes of a3f745fc take the current version, and keep their data."""

    def update(self, name: str, write, read, *lines: str) -> None:
        self.deploy(3)
        fixture.extract(GOLDEN / "a3f745fc/recipes.tar.xz", self.deployment.dir)
        current = built_in(name, *lines)
        service = Service(
            self.deployment, "first", edit(current, 'recipe = "', 'recipe = "./recipes/')
        ).start()
        until("a write succeeds", lambda: write(service.address(), 1) or True)
        result = service.update(current)
        self.assertEqual(result.returncode, 0, result.stderr)
        service.settle()
        self.assertEqual([member.incarnation > 1 for member in service.members()], [True] * 3)
        write(service.address(), 2)
        old = service.primary()
        service.kill(old)
        service.await_failover(old)
        service.settle()
        self.assertEqual(read(service.address()), ["1", "2"])

    def update_sql(self, name: str, query, *lines: str) -> None:
        insert = "create table if not exists writes (id int); insert into writes values ({})"
        self.update(
            name,
            lambda address, key: query(address, insert.format(key)),
            lambda address: query(address, "select id from writes order by id"),
            *lines,
        )

    def test_postgres(self) -> None:
        programs = self.require("postgres").parent

        def query(address: str, sql: str) -> list[str]:
            with contextlib.closing(Postgres(programs / "psql", address)) as session:
                return session.query(sql)

        self.update_sql("postgres", query, f'bin = "{programs}"')

    def test_mariadb(self) -> None:
        self.require("mariadbd", "databases")

        def query(address: str, sql: str) -> list[str]:
            host, port = address.split(":")
            sql = f"create database if not exists shop; use shop; {sql}"
            command = ["mariadb", "--no-defaults", "-h", host, "-P", port, "-u", "admin", "-NB", "-e", sql]
            return checked(run(*command, env={"PATH": os.environ["PATH"], "MYSQL_PWD": PASSWORD})).split()

        self.update_sql("mariadb", query)

    def test_redis(self) -> None:
        self.require("redis-server")

        def call(address: str, *words: object):
            with contextlib.closing(Redis(address)) as client:
                reply = client.call(*words)
                client.call("WAIT", 1, 0)
                return reply

        self.update(
            "redis",
            lambda address, key: call(address, "RPUSH", "writes", key),
            lambda address: call(address, "LRANGE", "writes", 0, -1),
        )
