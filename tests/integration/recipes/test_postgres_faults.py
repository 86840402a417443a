"""What PostgreSQL's manual warns of: stale disks, savepoints, connection limits, tablespaces and slots."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
import time
from pathlib import Path

from tests.compat.harness import output, send, until
from tests.integration.databases import PASSWORD
from tests.integration.recipes.administration import PostgresCase
from tests.integration.recipes.deployment import Service, await_writes, edit, lost_writes, with_lines


class FaultsTest(PostgresCase):
    def test_primary_with_an_older_disk_does_not_resume(self) -> None:
        service = self.start()
        old = service.primary()
        host, port = old.addresses["sql"].split(":")
        earlier = self.owned_directory("earlier")
        self.as_owner(
            "pg_basebackup", "-h", host, "-p", port, "-U", "postgres", "-D", earlier, "-c", "fast", "-N"
        )
        await_writes(self.load, 100)
        self.load.stop()
        service.await_replication()
        replicas, data = service.replicas(), self.data(old)
        for member in service.members():
            self.sandbox.hosts[member.host].stop(signal.SIGKILL)
        for member in [old, *replicas]:
            service.kill_host(member)
        shutil.rmtree(data / "pgdata")
        earlier.rename(data / "pgdata")
        self.deployment.start_stopped()
        until("the operator is asked", lambda: "less data" in service.group()["status"]["reason"])

        # The wrong choice keeps the replicas' data.
        service.command("switchover", "--to", old.id, "--force")
        service.settle()
        self.assertNotEqual(lost_writes(self.connect, self.load.acknowledged), [])
        for replica in replicas:
            self.assertEqual(len(list(self.data(replica).glob("aside/*/PG_VERSION"))), 1)

    def test_other_collation_version_keeps_standbys_from_serving_until_the_indexes_are_rebuilt(self) -> None:
        service = self.start()
        self.query("create collation german (provider = icu, locale = 'de', version = '1.0')")
        self.query(
            "create table names (name text collate german primary key); insert into names values ('ä')"
        )
        file = "select pg_relation_filenode('names_pkey')"
        before = self.query(file)
        with contextlib.closing(self.connect()) as session:
            # The rebuild waits for this transaction.
            session.query("begin; insert into names values ('b')")
            until("no standby is ready", lambda: [m.state for m in service.members()].count("ready") == 1)
            self.assert_nothing_lost()
            session.query("commit")
        service.settle()
        self.assertNotEqual(self.query(file), before)
        self.assertNotIn("1.0", self.on_all("select collversion from pg_collation where collname = 'german'"))

    def crash_with_savepoints(self, everything: bool) -> None:
        service = self.service
        with contextlib.closing(self.connect()) as session:
            session.query("begin;" + "savepoint s; insert into writes values (-1);" * 70 + "select")
            self.query("checkpoint")
            await_writes(self.load)
            self.on_all("checkpoint")
            old = service.primary()
            for member in service.members():
                # As PostgreSQL preallocates them. With so many, a listing of the directory begins with one.
                wal = self.data(member) / "pgdata/pg_wal"
                timeline = max(path.name for path in wal.glob("?" * 24))[:8]
                empty = [wal / f"{timeline}{number:016X}" for number in range(32, 256)]
                self.as_owner(shutil.which("truncate"), "--size=16M", *empty)
            if everything:
                self.crash_all()
            else:
                service.kill(old)
                service.await_failover(old)
        self.assert_nothing_lost()
        service.settle()
        self.assertEqual(self.on_all("select count(*) from writes where key = -1"), ["0"] * 3)

    def test_members_return_after_a_crash_with_many_savepoints(self) -> None:
        self.start()
        self.crash_with_savepoints(everything=False)
        self.crash_with_savepoints(everything=True)

    def test_clients_that_take_every_connection_cause_no_failover(self) -> None:
        service = self.start("settings.max_connections = 12")
        before = service.group()["term"]
        with contextlib.ExitStack() as sessions:
            with self.assertRaisesRegex(OSError, "too many clients"):
                for _ in range(13):
                    sessions.enter_context(contextlib.closing(self.connect())).query("select 1")
            # Longer than `failover_after`.
            end = time.monotonic() + 15
            while time.monotonic() < end:
                await_writes(self.load)
            self.assertEqual(service.group()["term"], before)
            service.command("switchover")
        self.assert_nothing_lost()

    def test_tablespaces_are_copied_backed_up_and_restored(self) -> None:
        # The members of this test share a file system, so the tablespace must exist before the standbys do.
        self.deploy(3)
        service = self.serve(
            with_lines(edit(self.recipe(), "instances = 3", "instances = 1"), "roles.acks = 0")
        )
        self.query(f"create tablespace fast location '{self.owned_directory('fast')}'")
        self.query("alter table writes set tablespace fast")
        self.update()
        self.assertIn("ANY 1", self.query("show synchronous_standby_names")[0])
        service.command("switchover")
        self.assert_nothing_lost()
        self.load.stop()
        service.await_replication()
        copy = Service(self.deployment, "copy", self.recipe()).start(service.backup())
        copy.command("switchover")
        self.assertEqual(lost_writes(lambda: self.connect(copy.address()), self.load.acknowledged), [])

    def create_tablespace_that_the_standbys_lack(self, location: Path) -> None:
        """The members share a file system, so the primary's directory moves away before they replay it."""
        service = self.service
        for replica in service.replicas():
            self.query("select pg_wal_replay_pause()", replica)
            state = functools.partial(self.query, "select pg_get_wal_replay_pause_state()", replica)
            until("the replay has paused", lambda state=state: state() == ["paused"])
        self.query(f"create tablespace fast location '{location}'")
        (link,) = (self.data(service.primary()) / "pgdata/pg_tblspc").iterdir()
        link.unlink()
        link.symlink_to(location.rename(location.with_name("moved")))
        self.query("create table placed tablespace fast as select 7 as value")
        for replica in service.replicas():
            self.query("select pg_wal_replay_resume()", replica)

    def assert_tablespace_is_replicated(self) -> None:
        members = len(self.service.members())
        until("all have the table", lambda: self.on_all("select value from placed") == ["7"] * members, 120)
        self.service.settle()
        self.service.command("switchover")
        self.assert_nothing_lost()

    def test_standby_creates_the_directory_of_a_new_tablespace(self) -> None:
        self.deploy(2)
        self.serve(edit(self.recipe(), "instances = 3", "instances = 2"))
        self.owned_directory("disk")
        self.create_tablespace_that_the_standbys_lack(self.owned_directory("disk/fast"))
        self.assert_tablespace_is_replicated()
        self.assertEqual(len(list(self.deployment.dir.glob("disk/fast/PG_*"))), 1)

    def test_standbys_that_cannot_create_the_directory_of_a_new_tablespace_copy_the_primary(self) -> None:
        if os.geteuid() != 0:
            self.skipTest("needs root, for a directory that PostgreSQL cannot write")
        self.start()
        self.create_tablespace_that_the_standbys_lack(self.owned_directory("fast"))
        self.assert_tablespace_is_replicated()
        self.assertFalse((self.deployment.dir / "fast").exists())

    def test_slots_follow_the_primary_and_retain_nothing_elsewhere(self) -> None:
        service = self.start('settings.wal_level = "logical"')
        old = service.primary()
        self.query("select pg_create_physical_replication_slot('external', true)")
        self.query("select pg_create_logical_replication_slot('changes', 'pgoutput')")
        position = "select restart_lsn from pg_replication_slots where slot_name = 'external'"
        until("the standbys have the slot", lambda: len(self.on_all(position)) == 3)
        service.command("switchover")
        self.assert_nothing_lost()
        self.query("select pg_replication_slot_advance('external', pg_current_wal_flush_lsn())")
        until(
            "the old primary's slot has advanced", lambda: self.query(position, old) == self.query(position)
        )
        self.query("select pg_drop_replication_slot('external')")
        self.query("select pg_drop_replication_slot('changes')")
        names = "select slot_name from pg_replication_slots where slot_name !~ '^holdfast_'"
        until("no member has a stale slot", lambda: self.on_all(names) == [])

    def test_service_that_follows_this_one_acknowledges_no_commit(self) -> None:
        service = self.start()
        text = self.recipe(f'source = "{service.address()}"', "roles.acks = 0")
        Service(self.deployment, "copy", edit(text, "instances = 3", "instances = 1")).start()
        senders = "select sync_state from pg_stat_replication order by 1"
        until("only its own standbys count", lambda: self.query(senders) == ["async", "quorum", "quorum"])

    def test_acks_do_not_fall_under_a_primary_that_is_down(self) -> None:
        service = self.start()
        old, (current, lagging) = service.primary(), service.replicas()
        send(service.home(lagging), signal.SIGSTOP)
        # More than the connection to that standby can buffer.
        self.query("create table filler as select repeat('x', 1000) from generate_series(1, 30000)")
        await_writes(self.load)
        service.kill_host(old)
        service.kill_host(current)
        send(service.home(lagging), signal.SIGCONT)
        service.use(self.recipe("roles.acks = 0"))
        service.apply()
        until("the failover waits for a quorum", lambda: "of the 2 required" in service.command("topology"))
        self.deployment.start_stopped()
        service.settle()
        self.assert_nothing_lost()
        self.assertEqual(self.query("show synchronous_standby_names"), [""])

    def test_first_password_with_a_line_break_can_be_rotated(self) -> None:
        self.deploy(3)
        self.deployment.set_secret("postgres-password", f"{PASSWORD}\n")
        self.service = service = Service(self.deployment, "first", self.recipe()).start()
        self.deployment.set_secret("postgres-password", PASSWORD)
        self.prepare()
        service.settle()
        self.start_load(self.connect)
        service.command("switchover")
        service.settle()
        self.assert_nothing_lost()

    def test_member_starts_after_a_kubelet_has_given_its_volume_to_a_group(self) -> None:
        service = self.start()
        replica = service.replicas()[0]
        service.kill_host(replica)
        output("chmod", "-R", "g+rwX", self.data(replica))
        self.deployment.start_stopped()
        until("it has restarted", lambda: any(m.incarnation > replica.incarnation for m in service.members()))
        service.settle()

    def test_hook_that_hangs_is_visible(self) -> None:
        self.deploy(3)
        gate = self.deployment.dir / "gate"
        wait = f"while [ -e {gate} ]; do echo held; sleep 1; done"
        service = self.serve(self.recipe(f"hooks.follow = '{wait}; sh $HOLDFAST_FILES/run.sh follow'"))
        gate.touch()
        replica = service.replicas()[0]
        service.kill(replica)
        until("the hook is listed", lambda: "held" in service.command("topology"))
        self.assertRegex(service.command("topology"), r"\nfollow +postgres-0-\d ")
        gate.unlink()
        service.settle()

    def test_primary_that_crashes_while_it_is_drained_hands_over_its_data(self) -> None:
        self.deploy(3)
        gate = self.deployment.dir / "gate"
        follow = f"hooks.follow = 'while [ -e {gate} ]; do sleep 0.1; done; sh $HOLDFAST_FILES/run.sh follow'"
        service = self.serve(edit(self.recipe("roles.acks = 0", follow), "instances = 3", "instances = 2"))
        old, replica = service.members()
        gate.touch()
        service.command("maintenance", "on")
        self.sandbox.output("host", "drain", old.host)
        service.kill(replica)
        until("the replica has restarted", lambda: service.members()[1].incarnation > replica.incarnation)
        service.command("maintenance", "off")
        service.kill(old)
        until("it has resumed", lambda: service.primary().incarnation > old.incarnation)
        gate.unlink()
        service.await_failover(old)
        self.assert_nothing_lost()
