"""What a MariaDB's users keep in it, and what its administrators do to it."""

from __future__ import annotations

import os
import shutil

from deployment import Member, RecipeTest, Service, built_in
from harness import checked, run, until

from clients import PASSWORD


class MariaDbTest(RecipeTest):
    def setUp(self) -> None:
        self.require("mariadbd", "databases")
        self.deploy(4)
        self.text = built_in("mariadb", 'settings.event_scheduler = "ON"')
        self.service = Service(self.deployment, "first", self.text).start()
        self.query("create database shop; create table shop.writes (id int)")

    def query(self, sql: str, member: Member | None = None) -> list[str]:
        host, port = (member or self.service.primary()).addresses["sql"].split(":")
        command = ["mariadb", "--no-defaults", "-h", host, "-P", port, "-u", "admin", "-NB", "-e", sql]
        return checked(run(*command, env={"PATH": os.environ["PATH"], "MYSQL_PWD": PASSWORD})).split()

    def count(self, member: Member | None = None) -> int:
        return int(self.query("select count(*) from shop.writes", member)[0])

    def test_copies_have_large_rows_history_and_events(self) -> None:
        service = self.service
        self.query(
            """use shop; create table big (value longblob); insert into big values (repeat('x', 9000000));
            create table versioned (value int) with system versioning;
            insert into versioned values (1); update versioned set value = 2;
            create table gone (id int); create view invalid as select id from gone; drop table gone;
            create event tick on schedule every 1 second do insert into writes values (1)"""
        )
        contents = """select length(value) from shop.big; select @@max_allowed_packet;
            select count(*) from shop.versioned for system_time all; select definer from mysql.event"""
        expected = ["9000000", "16777216", "2", "admin@%"]

        service.command("scale", 4)
        until("there is a new member", lambda: len(service.members()) == 4)
        service.settle()
        service.command("switchover", "--to", service.members()[3].id)
        self.assertEqual(until("it is the primary", lambda: self.query(contents)), expected)
        before = self.count()
        until("the event runs on the new primary", lambda: self.count() > before + 2)
        service.settle()
        for replica in service.replicas():
            self.assertEqual(self.query("select status from mysql.event", replica), ["SLAVESIDE_DISABLED"])

        self.service = Service(self.deployment, "copy", self.text).start(service.backup())
        self.assertEqual(self.query(contents), expected)
        before = self.count()
        until("the event runs in the copy", lambda: self.count() > before)

    def test_replica_that_cannot_apply_the_log_is_copied_again(self) -> None:
        broken = self.service.replicas()[0]
        until("the replica has the table", lambda: self.count(broken) == 0)
        # It takes the GTID of the primary's next commit.
        self.query("flush privileges", broken)
        self.query("insert into shop.writes values (1)")
        until("the replica has the row", lambda: self.count(broken) == 1)
        self.service.settle()
        self.assertEqual(len(list(self.service.home(broken).glob("data/aside/*.sql"))), 1)
        self.service.command("switchover", "--to", broken.id)
        self.assertEqual(until("there is a primary", self.count), 1)

    def test_restarted_replica_keeps_what_it_has_only_received(self) -> None:
        service = self.service
        replicas = service.replicas()
        for replica in replicas:
            until("the replica has the table", lambda replica=replica: self.count(replica) == 0)
            self.query("stop slave; change master to master_delay = 3600; start slave", replica)
        self.query("insert into shop.writes values (1)")
        primary = service.primary()
        for member in [*replicas, primary]:
            service.kill_host(member)
        shutil.rmtree(service.home(primary) / "data")
        self.deployment.start_stopped()
        until(
            "the primary's loss is reported",
            lambda: "has returned with less data" in service.command("topology"),
        )
        furthest = max(service.members(), key=lambda member: member.position or 0)
        service.command("switchover", "--to", furthest.id, "--force")
        until("the replica is the primary", lambda: service.primary().id == furthest.id)
        self.assertEqual(self.count(), 1)
