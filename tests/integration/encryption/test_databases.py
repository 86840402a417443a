"""On a cluster with TLS, nothing that a database stores or replicates crosses the network in plaintext."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from tests.compat.harness import output, run, until
from tests.integration.databases import PASSWORD, Database, MariaDb, Postgres, Redis, Sql
from tests.integration.encryption.cluster import EncryptionTest
from tests.integration.load import Load
from tests.integration.recipes.deployment import Service, await_writes, built_in, with_lines

ROW = "a-confidential-row"
OFF = 'tls = "off"'


def store_row(client: Database) -> None:
    if isinstance(client, Sql):
        client.query(f"CREATE TABLE IF NOT EXISTS {client.table}_texts (value text)")
        client.query(f"INSERT INTO {client.table}_texts VALUES ('{ROW}')")
    else:
        client.call("SET", "text", ROW)
        client.call("WAIT", 2, 5000)


class Scenarios:
    database: type[Database]
    port: str

    def connect(self, listener: int = 0) -> Database:
        client = self.database(self.service.address(listener))
        if isinstance(client, Redis):
            client.replicas = 1
        return client

    def start(self, *lines: str) -> None:
        self.service = Service(self.deployment, "db", built_in(self.database.recipe, *lines)).start()
        with until("a client connects", self.connect) as client:
            client.create()
        self.load = Load(self.connect)
        self.addCleanup(self.load.stop)

    def assert_nothing_lost(self) -> None:
        await_writes(self.load)
        acknowledged = set(self.load.acknowledged)
        with until("a client connects", self.connect) as client:
            self.assertEqual(acknowledged - client.values(), set())

    def store_row(self) -> None:
        with until("a client connects", self.connect) as client:
            store_row(client)
        await_writes(self.load)

    def serials(self) -> list[str]:
        """Those of the certificates that the members present."""
        starts = {"postgres": ["-starttls", "postgres"], "mariadb": ["-starttls", "mysql"]}
        found = []
        for member in self.service.members():
            target = ["-connect", member.addresses[self.port], *starts.get(self.database.recipe, [])]
            certificate = output("openssl", "s_client", *target)
            found.append(output("openssl", "x509", "-noout", "-serial", stdin=certificate))
        return found

    def test_nothing_is_plaintext_through_a_copy_a_failover_and_renewals(self) -> None:
        self.secure("tls.lifetime_ms=30000")
        capture = self.capture(ROW, PASSWORD)
        self.start()
        service = self.service
        self.store_row()
        with self.assertRaises(OSError):
            self.database(service.primary().addresses[self.port]).close()
        # That client has sent its password to a member, which is not what the capture is about.
        time.sleep(1)
        capture.found = {found for found in capture.found if found[0] == ROW}

        incarnations = [member.incarnation for member in service.members()]
        session, first = self.load.session, self.serials()
        until("all certificates are renewed", lambda: not set(first) & set(self.serials()))
        self.assertEqual([member.incarnation for member in service.members()], incarnations)
        self.assertIs(self.load.session, session)

        self.deployment.kill_controllers()
        # Longer than a certificate's lifetime.
        time.sleep(32)
        try:
            self.connect().close()
        finally:
            self.deployment.start_stopped()
        service.settle()

        replica = service.replicas()[0]
        self.sandbox.output("instance", "replace", service.name, replica.id)
        until("it is replaced", lambda: replica.id not in [member.id for member in service.members()])
        service.settle()
        old = service.primary()
        service.kill_host(old)
        service.await_failover(old)
        self.deployment.start_stopped()
        service.settle()
        self.store_row()
        self.assert_nothing_lost()
        self.assertIn(ROW, capture.seen(service.host))
        self.assertEqual(capture.seen_except(service.host), set())

    def test_a_running_service_turns_tls_on(self) -> None:
        self.secure()
        capture = self.capture(ROW)
        self.start(OFF)
        self.store_row()
        until("the capture sees plaintext", lambda: capture.seen_except(self.service.host))
        updated = self.service.update(built_in(self.database.recipe))
        self.assertEqual(updated.returncode, 0, updated.stderr)
        self.service.settle()
        capture = self.capture(ROW, PASSWORD)
        self.store_row()
        self.assert_nothing_lost()
        self.assertEqual(capture.seen_except(self.service.host), set())
        self.assertRaises(OSError, self.database, self.service.primary().addresses[self.port])
        rollback = self.sandbox.run("service", "rollback", "db", "--to", 1)
        self.assertIn("without TLS", rollback.stderr)

    def test_a_replica_follows_no_primary_from_another_ca(self) -> None:
        self.secure()
        self.start()
        replica = self.service.replicas()[0]
        # The agent repairs this file only with the group's next change.
        agent = self.deployment.dir / replica.host
        (authority,) = agent.glob("secrets/*/values/HOLDFAST_TLS_CA")
        authority.write_text((self.deployment.dir / "tls/ca.crt").read_text())
        home = next(agent.glob("instances/*"))
        self.reconnect(home / "data", authority)
        until("it rejects the primary", lambda: self.rejection in (home / "log").read_text().lower())


class PostgresTest(Scenarios, EncryptionTest):
    database, port, rejection = Postgres, "sql", "certificate verify failed"

    def reconnect(self, data: Path, _: Path) -> None:
        (socket,) = data.glob(".s.PGSQL.*[0-9]")
        statement = "select pid from pg_stat_wal_receiver"
        receiver = output(
            "psql", "-At", "-h", data, "-p", socket.suffix[1:], "-U", "postgres", "-c", statement
        )
        os.kill(int(receiver), signal.SIGTERM)

    def psql(self, address: str, options: str):
        host, port = address.split(":")
        target = f"host={host} port={port} user=postgres {options}"
        statement = f"select ssl, '{ROW}' from pg_stat_ssl where pid = pg_backend_pid()"
        return run("psql", "-XAt", target, "-c", statement, env={**os.environ, "PGPASSWORD": PASSWORD})

    def test_libpq_connects_in_every_mode_also_through_the_pooler(self) -> None:
        self.secure()
        capture = self.capture(ROW)
        text = built_in("postgres", "pooler = true")
        pooler = '\n[components.pgbouncer]\nlisteners = [\n{ tcp = "127.0.0.1:6432" },\n]\n'
        service = Service(self.deployment, "db", text + pooler).start()
        authority = self.deployment.dir / "workloads.crt"
        authority.write_text(self.sandbox.output("service", "ca", "db"))
        verified = f"sslmode=verify-full sslrootcert={authority}"
        direct = service.primary().addresses["sql"]
        self.assertEqual(self.psql(direct, verified).stdout, f"t|{ROW}\n")
        self.assertIn("no encryption", self.psql(direct, "sslmode=disable").stderr)
        for address in [service.address(0), service.address(2)]:
            named = f"{verified} host=db.default.holdfast hostaddr={service.host}"
            for options in ["", "sslmode=disable", "sslmode=require channel_binding=prefer", named]:
                result = self.psql(address, options)
                self.assertEqual(result.stdout, f"t|{ROW}\n", f"{address} {options}: {result.stderr}")
        service.command("switchover")
        until("the pooler serves", lambda: self.psql(service.address(2), "").returncode == 0)
        self.assertEqual(capture.seen_except(service.host), set())

    def test_hba_can_confine_the_superuser(self) -> None:
        self.secure()
        self.start('hba = ["hostssl all postgres all reject", "host all all all md5"]')
        data = self.service.home(self.service.primary()) / "data"
        rules = (data / "config/pg_hba.conf").read_text()
        self.assertNotIn("postgres all md5", rules)
        self.assertIn(f"hostssl replication postgres {self.sandbox.network}.2/32 md5", rules)
        self.service.command("switchover")
        self.service.settle()
        self.assert_nothing_lost()


class MariaDbTest(Scenarios, EncryptionTest):
    database, port, rejection = MariaDb, "sql", "ssl connection error"

    def reconnect(self, data: Path, _: Path) -> None:
        client = ["mariadb", "--no-defaults", "-S", data / "db.sock", "-u", "mysql"]
        output("setpriv", "--reuid=mysql", *client, "-e", "stop slave; start slave")

    def test_a_running_service_takes_a_certificate_of_its_own(self) -> None:
        self.secure()
        self.start(OFF)
        self.load.stop()
        self.deployment.set_certificate("own")
        files = ('tls_certificate = "db.crt"', 'tls_key = "db.key"')
        self.assertIn("cannot encrypt and verify", self.service.update(built_in("mariadb", *files)).stderr)
        updated = self.service.update(built_in("mariadb", *files, OFF))
        self.assertEqual(updated.returncode, 0, updated.stderr)
        self.service.settle()
        own = output("openssl", "x509", "-noout", "-serial", "-in", self.deployment.dir / "db.crt")
        self.assertEqual(self.serials(), [own] * 3)
        self.assertRaises(OSError, self.connect)

    def test_the_stock_client_connects_with_and_without_tls(self) -> None:
        self.secure()
        self.start()
        host, port = self.service.address().split(":")
        client = ["mariadb", "--no-defaults", "-h", host, "-P", port, "-u", "admin", "-N"]
        statement = "show session status like 'Ssl_version'"
        other_plugin = ["--skip-ssl", "--default-auth=client_ed25519"]
        for options in [[], ["--skip-ssl"], ["--skip-ssl", "--compress"], other_plugin]:
            self.assertIn("TLSv1", output(*client, f"-p{PASSWORD}", *options, "-e", statement))
        self.assertIn("Access denied", run(*client, "-pwrong", "--skip-ssl", "-e", "do 1").stderr)


class RedisTest(Scenarios, EncryptionTest):
    database, port, rejection = Redis, "redis", "certificate verify failed"

    def reconnect(self, data: Path, authority: Path) -> None:
        client = ["redis-cli", "-s", data / "redis.sock", "-a", PASSWORD]
        output(*client, "config", "set", "tls-ca-cert-file", authority)
        output(*client, "client", "kill", "type", "master")

    def test_an_update_that_a_member_serves_with_tls_is_not_aborted(self) -> None:
        self.secure()
        self.start(OFF)
        self.service.use(built_in("redis"))
        self.service.apply()
        until(
            "a member has TLS", lambda: (2, "ready") in [(m.version, m.state) for m in self.service.members()]
        )
        self.assertIn("without TLS", self.sandbox.run("change", "abort", "db").stderr)
        self.service.settle()
        self.assert_nothing_lost()

    def test_sentinel_is_refused_unless_its_file_declines_tls(self) -> None:
        self.secure()
        text = built_in("redis-sentinel")
        refused = self.sandbox.run("service", "apply", self.sandbox.write("a.toml", text))
        self.assertIn('set `tls = "off"`', refused.stderr)
        self.sandbox.output(
            "service", "apply", "--dry-run", self.sandbox.write("a.toml", with_lines(text, OFF))
        )

    def test_redis_cluster_is_encrypted(self) -> None:
        self.secure()
        capture = self.capture(ROW, PASSWORD)
        service = Service(self.deployment, "db", built_in("redis-cluster")).start()
        authority = self.deployment.dir / "workloads.crt"
        authority.write_text(self.sandbox.output("service", "ca", "db"))
        host, port = service.address().split(":")
        client = [
            "redis-cli",
            "-c",
            "-e",
            "--tls",
            "--cacert",
            authority,
            "-h",
            host,
            "-p",
            port,
            "-a",
            PASSWORD,
        ]
        for key in "abc":
            until("it is stored", lambda key=key: output(*client, "set", key, ROW))
        service.command("switchover", "--shard", 1)
        service.settle()
        self.assertEqual([output(*client, "get", key) for key in "abc"], [f"{ROW}\n"] * 3)
        plain = run("redis-cli", "-c", "-h", host, "-p", port, "-a", PASSWORD, "get", "a")
        self.assertIn("needs TLS", plain.stdout + plain.stderr)
        service.command("scale", "--component", "redis", "--shards", 4, "--wait")
        service.settle()
        self.assertEqual([output(*client, "get", key) for key in "abc"], [f"{ROW}\n"] * 3)
        self.assertNotIn("failed", service.command("topology"))
        self.assertEqual(capture.seen_except(service.host), set())
