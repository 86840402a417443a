"""Logical slots through changes of primary. `FAILOVERS=20` runs more than the default of 3."""

from __future__ import annotations

import contextlib
import os

from tests.compat.harness import free_address, until
from tests.integration.databases import PASSWORD
from tests.integration.recipes.administration import PostgresCase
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

    def test_subscriber_gets_every_row_once(self) -> None:
        service = self.start(LOGICAL)
        self.query("create publication feed for table writes")
        directory, address = self.owned_directory("subscriber"), free_address()
        self.as_owner("initdb", "-D", directory, "-U", "postgres", "--auth", "trust", "--no-sync")
        options = f"-h 127.0.0.1 -p {address.split(':')[1]} -k {directory} -c wal_retrieve_retry_interval=200"
        self.as_owner("pg_ctl", "start", "-D", directory, "-l", directory / "log", "-o", options)
        self.addCleanup(self.as_owner, "pg_ctl", "stop", "-D", directory, "-m", "immediate")
        with contextlib.closing(self.connect(address)) as subscriber:
            subscriber.query("create table writes (key int)")
            source = f"postgresql://postgres:{PASSWORD}@{service.address()}/postgres"
            subscriber.query(f"create subscription feed connection '{source}' publication feed")
            copied = "select srsubstate from pg_subscription_rel"
            until("the table is copied", lambda: subscriber.query(copied) == ["r"])
            for _ in range(FAILOVERS):
                await_writes(self.load)
                self.fail_over()
            service.command("switchover")
            self.assert_nothing_lost()
            self.load.stop()
            rows = "select key from writes order by key"
            until("the subscriber has the same rows", lambda: subscriber.query(rows) == self.query(rows))


class NewerSlotsTest(SlotsTest):
    def setUp(self) -> None:
        self.programs = self.newer_programs("postgresql")
