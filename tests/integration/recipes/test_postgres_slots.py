"""Logical slots through changes of primary. `FAILOVERS=20` runs more than the default of 3."""

from __future__ import annotations

import contextlib
import os
import signal
import time

from tests.compat.harness import free_address, send, until
from tests.integration.databases import PASSWORD
from tests.integration.recipes.administration import PostgresCase
from tests.integration.recipes.clients import Postgres
from tests.integration.recipes.deployment import await_writes

FAILOVERS = int(os.environ.get("FAILOVERS", "3"))
LOGICAL = 'settings.wal_level = "logical"'


class SlotsTest(PostgresCase):
    def await_copies(self) -> None:
        for replica in self.service.replicas():
            until("the standby has the slot", (self.data(replica) / "logical_slots").exists)

    def fail_over(self) -> None:
        self.await_copies()
        old = self.service.primary()
        self.service.kill(old)
        self.service.await_failover(old)
        self.service.settle()

    def test_unread_changes_survive_a_restart_and_a_failover(self) -> None:
        self.start(LOGICAL)
        self.load.stop()
        self.query("select pg_create_logical_replication_slot('feed', 'test_decoding')")
        self.query("create table orders as select generate_series(1, 100) as id")
        # The changes have to be decoded with catalogs that have been rewritten since.
        self.query("alter table orders add note text; vacuum full pg_attribute")
        changes = "pg_logical_slot_peek_changes('feed', null, null)"
        unread = f"select count(*) from {changes} where data ~ 'orders: INSERT'"
        self.update(LOGICAL, "settings.max_connections = 50")
        self.assertEqual(self.query(unread), ["100"])
        self.fail_over()
        self.assertEqual(self.query(unread), ["100"])
        self.query("select pg_drop_replication_slot('feed')")
        others = "select slot_name from pg_replication_slots where slot_name !~ '^holdfast_[0-9]+$'"
        until("no member retains anything for it", lambda: self.on_all(others) == [])

    def subscribe(self) -> Postgres:
        """Starts another server that subscribes to the table `writes`."""
        self.query("create publication feed for table writes")
        directory, address = self.owned_directory("subscriber"), free_address()
        self.as_owner("initdb", "-D", directory, "-U", "postgres", "--auth", "trust", "--no-sync")
        options = f"-h 127.0.0.1 -p {address.split(':')[1]} -k {directory} -c wal_retrieve_retry_interval=200"
        self.as_owner("pg_ctl", "start", "-D", directory, "-l", directory / "log", "-o", options)
        self.addCleanup(self.as_owner, "pg_ctl", "stop", "-D", directory, "-m", "immediate")
        subscriber = self.enterContext(contextlib.closing(self.connect(address)))
        subscriber.query("create table writes (key int)")
        source = f"postgresql://postgres:{PASSWORD}@{self.service.address()}/postgres"
        subscriber.query(f"create subscription feed connection '{source}' publication feed")
        copied = "select srsubstate from pg_subscription_rel"
        until("the table is copied", lambda: subscriber.query(copied) == ["r"])
        return subscriber

    def test_subscriber_gets_every_row_once(self) -> None:
        service = self.start(LOGICAL)
        subscriber = self.subscribe()
        for _ in range(FAILOVERS):
            await_writes(self.load)
            self.fail_over()
        service.command("switchover")
        self.assert_nothing_lost()
        self.load.stop()
        rows = "select key from writes order by key"
        until("the subscriber has the same rows", lambda: subscriber.query(rows) == self.query(rows))

    def test_subscriber_stays_consistent_when_a_failover_undoes_commits(self) -> None:
        service = self.start(LOGICAL)
        subscriber = self.subscribe()
        self.load.stop()
        self.await_copies()
        can_wait = int(self.query("show server_version_num")[0]) >= 170000
        if can_wait:
            waits = "select failover from pg_replication_slots where slot_name = 'feed'"
            until("the slot waits for the standbys", lambda: self.query(waits) == ["t"])
        old, standbys = service.primary(), [service.home(member) for member in service.replicas()]
        for home in standbys:
            send(home, signal.SIGSTOP)
        self.query("select pg_terminate_backend(pid, 5000) from pg_stat_replication where sync_priority > 0")
        self.query("set synchronous_commit = local; insert into writes select -generate_series(1, 10000)")
        time.sleep(3)
        service.kill(old)
        for home in standbys:
            send(home, signal.SIGCONT)
        service.await_failover(old)
        self.start_load(self.connect)
        self.load.stop()
        self.assertEqual(self.query("select count(*) from writes where key < 0"), ["0"])
        rows = f"select key from writes where key >= 0 or {can_wait} order by key"
        until("the subscriber has the same rows", lambda: subscriber.query(rows) == self.query(rows))


class NewerSlotsTest(SlotsTest):
    def setUp(self) -> None:
        self.programs = self.newer_programs("postgresql")
