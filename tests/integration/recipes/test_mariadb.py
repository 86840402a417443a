"""What a MariaDB's users keep in it, and what its administrators do to it."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess

from tests.compat.harness import checked, run, send, until
from tests.integration.databases import PASSWORD, MariaDb
from tests.integration.recipes.deployment import Member, RecipeTest, Service, await_writes, built_in, edit

ENVIRONMENT = {"PATH": os.environ["PATH"], "MYSQL_PWD": PASSWORD}


class MariaDbTest(RecipeTest):
    def setUp(self) -> None:
        self.require("mariadbd", "databases")
        self.deploy(4)
        self.text = built_in("mariadb", 'settings.event_scheduler = "ON"')
        self.service = Service(self.deployment, "first", self.text).start()
        self.query("create database shop; create table shop.writes (id int)")

    def command(self, sql: str, member: Member | None) -> list[str]:
        host, port = (member or self.service.primary()).addresses["sql"].split(":")
        return ["mariadb", "--no-defaults", "-h", host, "-P", port, "-u", "admin", "-NB", "-e", sql]

    def query(self, sql: str, member: Member | None = None) -> list[str]:
        return checked(run(*self.command(sql, member), env=ENVIRONMENT)).split()

    def await_rows(self, rows: int) -> None:
        for member in self.service.members():
            until(f"{member.id} has {rows} rows", lambda member=member: self.count(member) == rows)

    def hold(self, statements: str, member: Member) -> None:
        """Runs statements in a session that then stays open."""
        command = self.command(f"{statements}; select sleep(600)", member)
        session = subprocess.Popen(
            command, env=ENVIRONMENT, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        self.addCleanup(session.wait)
        self.addCleanup(session.kill)
        sleeping = "select count(*) from information_schema.processlist where info like 'select sleep%'"
        until("the session holds its locks", lambda: self.query(sleeping, member) == ["1"])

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

    def test_changes_of_primary_keep_the_states_of_events(self) -> None:
        service = self.service
        self.query(
            """use shop; create table paid (id int);
            create event tick on schedule every 1 second do insert into writes values (1);
            create event tidy on schedule every 1 second do do 1;
            create event bonus on schedule at now() + interval 4 second on completion preserve
                do insert into paid values (1)"""
        )
        until("the bonus is paid", lambda: self.query("select count(*) from shop.paid") == ["1"])
        self.query("alter event shop.tidy disable")
        states = "select name, status from mysql.event order by name; select count(*) from shop.paid"
        for change in [lambda: service.command("switchover"), lambda: service.kill(service.primary())]:
            old = service.primary()
            change()
            service.await_failover(old)
            service.settle()
            before = self.count()
            until("the enabled event runs", lambda before=before: self.count() > before + 1)
            self.assertEqual(
                self.query(states), ["bonus", "DISABLED", "tick", "ENABLED", "tidy", "DISABLED", "1"]
            )

    def test_tables_that_copies_cannot_keep_consistent_are_refused(self) -> None:
        for engine in ["MyISAM", "Aria", "MEMORY"]:
            result = run(
                *self.command(f"create table shop.t (id int) engine = {engine}", None), env=ENVIRONMENT
            )
            self.assertIn("NO_ENGINE_SUBSTITUTION", result.stderr)
        # A primary of an earlier version of the recipe accepts them, and its replicas have to follow.
        self.query("set enforce_storage_engine = null; create table shop.t (id int) engine = MyISAM")
        self.query("insert into shop.writes values (1)")
        self.await_rows(1)

    def test_flush_on_a_replica_counts_in_no_position_and_forces_no_copy(self) -> None:
        service = self.service
        self.await_rows(0)
        for rows in [1, 2, 3]:
            for times, replica in enumerate(service.replicas(), 1):
                self.query("flush privileges; flush status;" * times, replica)
            self.query("insert into shop.writes values (1)")
            self.await_rows(rows)
            service.await_replication()
            old = service.primary()
            service.command("switchover")
            service.await_failover(old)
            service.settle()
        self.query("insert into shop.writes values (1)")
        self.await_rows(4)
        # Each replica has copied the primary once, when it joined.
        logs = [(service.home(member) / "log").read_text() for member in service.members()]
        self.assertEqual(sum(log.count("copying the ") for log in logs), 2)

    def test_replica_that_has_flushed_does_not_outrank_one_with_more_commits(self) -> None:
        service = self.service
        self.await_rows(0)
        behind, _ = service.replicas()
        self.query("flush privileges; flush status; flush hosts", behind)
        # Its agent would start the replication again.
        self.sandbox.hosts[behind.host].child.send_signal(signal.SIGSTOP)
        old = service.primary()
        self.query("stop slave io_thread", behind)
        self.query("insert into shop.writes values (1); insert into shop.writes values (2)", old)
        service.kill_host(old)
        self.sandbox.hosts[behind.host].child.send_signal(signal.SIGCONT)
        self.assertEqual(self.count(service.await_failover(old)), 2)
        self.deployment.start_stopped()

    def test_locks_and_defaults_on_the_replicas_do_not_block_a_failover(self) -> None:
        service = self.service
        self.await_rows(0)
        first, second = service.replicas()
        self.hold("flush tables with read lock", first)
        self.hold("begin; select * from shop.writes", second)
        self.query("alter table shop.writes add note text; insert into shop.writes (id) values (1)")
        for replica in [first, second]:
            self.query("set global sql_select_limit = 1, sql_mode = oracle, autocommit = 0", replica)
        old = service.primary()
        service.kill_host(old)
        service.await_failover(old)
        self.assertEqual(self.query("select count(*) from shop.writes"), ["1"])
        self.deployment.start_stopped()
        service.settle()

    def test_new_member_gets_the_files_of_a_replica(self) -> None:
        self.query("create table shop.blobs (id int primary key, data blob)")
        self.query("use shop; insert into blobs select seq, random_bytes(1000) from seq_1_to_30000")
        self.query("insert into shop.writes values (1)")
        old = self.service.members()
        self.assertEqual(self.service.update(edit(self.text, "instances = 3", "instances = 4")).returncode, 0)
        self.service.settle()
        (new,) = (member for member in self.service.members() if member.id not in [it.id for it in old])
        log = self.service.command("logs", "--instance", new.id, "--lines", 10000)
        self.assertIn("copying the files of the member", log)
        self.assertNotIn("copying the primary", log)
        self.assertEqual(
            self.query("checksum table shop.blobs", new), self.query("checksum table shop.blobs")
        )
        self.service.command("switchover", "--to", new.id)
        self.query("insert into shop.writes values (2)")
        self.await_rows(2)
        until("the pieces are removed", lambda: not list(self.deployment.dir.glob("host-*/**/copies/*")))

    def test_replicas_are_rebuilt_from_a_primary_whose_commits_wait_for_them(self) -> None:
        self.query("use shop; create sequence s; create table numbered (id int default nextval(s))")
        self.query("xa start 'x'; insert into shop.numbered values (7); xa end 'x'; xa prepare 'x'")
        with MariaDb(self.service.address()) as session:
            session.create()
        self.service.backup()
        backups = len(self.sandbox.json("service", "backup", "list", "first")["backups"])
        self.start_load(lambda: MariaDb(self.service.address()))
        # Both replicas fail at the insert.
        self.query("use shop; set statement sql_log_bin = 0 for create table local (id int)")
        run(*self.command("insert into shop.local values (1)", None), env=ENVIRONMENT)
        for replica in self.service.replicas():
            until("it is rebuilt", lambda it=replica: self.query("select id from shop.local", it) == ["1"])
        self.service.settle()
        self.query("xa commit 'x'")
        await_writes(self.load)
        self.load.stop()
        self.service.await_replication()
        for replica in self.service.replicas():
            self.assertNotIn("copying the primary", self.service.command("logs", "--instance", replica.id))
            self.assertEqual(self.query("select id from shop.numbered", replica), ["7"])
            with MariaDb(replica.addresses["sql"]) as session:
                self.assertEqual(set(self.load.acknowledged) - session.values(), set())
        listed = ["service", "backup", "list", "first"]
        until("a backup has followed", lambda: len(self.sandbox.json(*listed)["backups"]) > backups)

    def test_commits_that_wait_for_a_replica_end_before_their_clients_cancel_them(self) -> None:
        primary, replicas = self.service.primary(), self.service.replicas()
        for replica in replicas:
            send(self.service.home(replica), signal.SIGSTOP)
        command = self.command("insert into shop.writes values (1)", primary)
        sessions = [subprocess.Popen(command, env=ENVIRONMENT, stderr=subprocess.DEVNULL) for _ in range(5)]
        self.assertEqual([session.wait(60) for session in sessions], [1] * 5)
        for replica in replicas:
            send(self.service.home(replica), signal.SIGCONT)
        self.service.settle()
        self.await_rows(self.count())
        for home in map(self.service.home, replicas):
            known = home / "data/upstream_position"
            until("it knows its primary's position", lambda it=known: int(it.read_text()) > 2)

    def test_replica_that_was_replaced_while_unreachable_blocks_no_failover(self) -> None:
        service = self.service
        old, gone = service.primary(), service.replicas()[0]
        self.sandbox.hosts[gone.host].stop(signal.SIGKILL)
        self.sandbox.output("instance", "replace", service.name, gone.id, "--force")
        senders = "select user from information_schema.processlist where command like 'Binlog%' order by 1"

        def has_only_members() -> bool:
            ready = [m.id for m in service.replicas() if m.state == "ready" and m.id != gone.id]
            return len(ready) == 2 and self.query(senders) == [f"holdfast.i{id}" for id in sorted(ready)]

        until("only the members replicate", has_only_members)
        until("its server is refused", lambda: "1045" in self.query("show slave status", gone))
        self.query("insert into shop.writes values (1)")
        service.kill_host(old)
        service.await_failover(old)
        self.assertEqual(until("there is a primary", self.count), 1)

    def test_replica_that_cannot_apply_the_log_is_copied_again(self) -> None:
        broken = self.service.replicas()[0]
        until("the replica has the table", lambda: self.count(broken) == 0)
        # It takes the GTID of the primary's next commit.
        self.query("set gtid_domain_id = 0; flush privileges", broken)
        self.query("insert into shop.writes values (1)")
        until("the replica has the row", lambda: self.count(broken) == 1)
        self.service.settle()
        self.assertEqual(len(list(self.service.home(broken).glob("data/aside/*.sql"))), 1)
        self.service.command("switchover", "--to", broken.id)
        self.assertEqual(until("there is a primary", self.count), 1)

    def test_replica_that_cannot_apply_the_log_does_not_block_a_failover(self) -> None:
        service = self.service
        self.await_rows(0)
        old, (broken, sound) = service.primary(), service.replicas()
        self.query("set gtid_domain_id = 0; flush privileges", broken)
        self.query("insert into shop.writes values (1)")
        until("the other replica has the row", lambda: self.count(sound) == 1)
        service.kill_host(old)
        self.assertEqual(service.await_failover(old).id, sound.id)
        self.query("insert into shop.writes values (2)")
        self.deployment.start_stopped()
        self.await_rows(2)

    def lose_primary_of_slow_replicas(self, delay_s: int):
        service = self.service
        self.await_rows(0)
        for replica in service.replicas():
            self.query(f"stop slave; change master to master_delay = {delay_s}; start slave", replica)
        self.query("insert into shop.writes values (1)")
        primary = service.primary()
        service.kill_host(primary)
        until("the replicas are fenced", lambda: "has not applied" in service.command("topology"))
        return primary

    def test_primary_resumes_while_its_replicas_are_still_applying(self) -> None:
        old = self.lose_primary_of_slow_replicas(3600)
        self.deployment.start_stopped()
        until("it commits", lambda: self.query("insert into shop.writes values (2)") is not None)
        self.assertEqual((self.service.primary().id, self.count()), (old.id, 2))

    def test_slow_replica_is_promoted_once_it_has_applied_everything(self) -> None:
        old = self.lose_primary_of_slow_replicas(60)
        self.service.await_failover(old)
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
