"""What a repository protects when nothing else is set: every recipe and plain volumes, also under kills."""

from __future__ import annotations

import random
import re
import shutil
import signal
import time
from pathlib import Path

from tests.compat.harness import output, run, skip, until
from tests.integration.databases import DATABASES
from tests.integration.recipes.administration import utc
from tests.integration.recipes.deployment import RecipeTest, Service, built_in, edit

FILES = 'name = "files"\ncommand = ["sh", "-c", "ls >>starts; exec sleep 86400"]\nvolume = {}\n'


class BackupCase(RecipeTest):
    def coverage(self, name):
        return self.sandbox.json("service", "describe", name)["coverage"]

    def backups(self, name):
        listed = self.sandbox.json("service", "backup", "list", name)["backups"]
        return [backup for backup in listed if backup["complete"]]

    def await_covered(self, name):
        until(f"{name} is covered", lambda: self.coverage(name)["gap"] == "")

    def limit_disk(self, size):
        """Starts the first host on a file system of its own."""
        disk = self.deployment.dir / "host-1"
        disk.mkdir()
        if run("mount", "-t", "tmpfs", "-o", f"size={size},mode=755", "tmpfs", disk).returncode != 0:
            skip("machine", self.id(), "needs to mount a file system")
        self.addCleanup(output, "umount", "--lazy", disk)
        self.deployment.start_agent("host-1")
        self.addCleanup(self.empty_host)

    def empty_host(self):
        for service in self.sandbox.json("service", "list")["services"]:
            self.sandbox.run("service", "delete", service["name"], "--yes", "--wait")
        self.deployment.services.clear()
        self.sandbox.kill_host("host-1")

    def restore(self, *arguments):
        self.sandbox.output("service", "backup", "restore", *arguments, "--yes", "--wait")


class DatabaseTest(BackupCase):
    def start(self, recipe, *lines):
        self.deploy(3)
        self.kind = DATABASES[recipe]
        self.service = Service(self.deployment, "first", built_in(recipe, *lines)).start()
        self.await_covered("first")
        self.call(lambda database: database.create())

    def programs(self):
        return [f'bin = "{self.require("postgres").parent}"']

    def call(self, action):
        def attempt():
            with self.kind(self.service.address()) as database:
                return (action(database),)

        return until("the database responds", attempt)[0]

    def write(self, *values):
        for value in values:
            self.call(lambda database, value=value: database.write(value))

    def assert_restores(self, values, *arguments):
        self.restore(*arguments)
        self.service.settle()
        self.assertEqual(self.call(lambda database: database.values()), values)

    def check_restores_in_place(self):
        self.write(1, 2)
        # MariaDB logs this as one transaction, and replays it as two.
        table = self.kind.table
        self.call(lambda database: database.query(f"create table {table}_copy as select * from {table}"))
        self.service.command("switchover")
        self.service.settle()
        self.write(3)
        second = int(time.time()) + 1
        until("that second has ended", lambda: time.time() > second + 1)
        self.write(4)
        self.assert_restores({1, 2, 3}, "first", "--time", utc(second))
        volumes = self.sandbox.json("volume", "list", "first")["volumes"]
        self.assertEqual(len(volumes), 6, volumes)
        # The log that was abandoned is never replayed again.
        self.write(5)
        self.await_covered("first")
        self.write(6)
        self.assert_restores({1, 2, 3, 5, 6}, "first")

    def test_postgres_is_restored_in_place_to_a_time_and_to_the_latest(self):
        self.start("postgres", *self.programs())
        self.check_restores_in_place()

    def test_mariadb_is_restored_in_place_to_a_time_and_to_the_latest(self):
        self.require("mariadb-backup", "databases")
        self.start("mariadb")
        # Each member then has a GTID domain of its own in its logs.
        for replica in self.service.replicas():
            with self.kind(replica.addresses["sql"]) as database:
                database.query("flush privileges")
        dated = "set statement timestamp = unix_timestamp() + 3600 for create table chaos.future (id int)"
        self.call(lambda database: database.query(dated))
        self.check_restores_in_place()

    def test_failing_repository_stops_no_database_and_a_backup_closes_the_gap(self):
        self.deploy(0)
        self.limit_disk("1G")
        alone = edit(
            built_in("postgres", "roles.acks = 0", *self.programs()), "instances = 3", "instances = 1"
        )
        self.kind, self.service = DATABASES["postgres"], Service(self.deployment, "first", alone).start()
        self.await_covered("first")
        self.call(lambda database: database.create())
        before, repository = self.backups("first"), self.deployment.dir / "repository"
        repository.rename(repository.with_name("away"))
        repository.touch()
        # Leaves a little more than the reserve.
        disk = self.deployment.dir / "host-1"
        output("fallocate", "--length", shutil.disk_usage(disk).free - (150 << 20), disk / "filler")
        values, incarnation = set(), self.service.primary().incarnation

        def write_segment():
            values.add(len(values))
            self.write(max(values))
            self.call(lambda database: database.query("select pg_switch_wal(); checkpoint"))
            return True

        until("the backlog is discarded", lambda: write_segment() and list(disk.glob("**/.gap")))
        until("it is reported", lambda: "default/first" in " ".join(self.sandbox.json("status")["problems"]))
        self.assertEqual(self.service.primary().incarnation, incarnation)
        (disk / "filler").unlink()
        repository.unlink()
        repository.with_name("away").rename(repository)
        until("a backup has followed", lambda: len(self.backups("first")) > len(before))
        write_segment()
        self.assert_restores(values, "first")

    def test_redis_is_restored_in_place_to_its_latest_backup(self):
        self.require("redis-server", "redis")
        self.start("redis")
        self.write(1, 2)
        self.service.await_replication()
        self.sandbox.output("service", "backup", "create", "first", "--wait")
        self.write(3)
        self.assert_restores({1, 2}, "first", "--time", "latest")


class VolumeTest(BackupCase):
    def start(self, text=FILES):
        self.deploy(1)
        self.sandbox.output("service", "apply", self.sandbox.write("files.toml", text), "--wait")
        self.await_covered("files")

    def data(self):
        """The directory of the newest instance."""
        homes = self.sandbox.instances_dir("host-1").glob("*-*/data")
        return max(homes, key=lambda data: int(data.parent.name.split("-")[1]))

    def test_files_come_back_and_an_unchanged_one_is_not_uploaded_again(self):
        self.start()
        old, content = self.data(), random.randbytes(24 << 20)
        (old / "a directory").mkdir(mode=0o750)
        (old / "a directory/büro.bin").write_bytes(content)
        (old / "link").symlink_to("/nowhere")
        for _ in range(2):
            self.sandbox.output("service", "backup", "create", "files", "--wait")
        full, again = (backup["uploaded_bytes"] for backup in self.backups("files")[-2:])
        self.assertGreater(full, len(content))
        self.assertLess(again, len(content) / 5)
        (old / "later").touch()

        self.restore("files")
        new = self.data()
        self.assertNotEqual(new, old)
        self.assertEqual((new / "a directory/büro.bin").read_bytes(), content)
        self.assertEqual((new / "a directory").stat().st_mode & 0o777, 0o750)
        self.assertEqual(str((new / "link").readlink()), "/nowhere")
        self.assertEqual([(data / "later").exists() for data in (old, new)], [True, False])
        self.assertIn("default/files", self.sandbox.output("status"))

    def test_backup_and_restore_need_no_copy_on_disk_or_in_memory(self):
        self.deploy(0)
        self.limit_disk("1G")
        self.sandbox.output("service", "apply", self.sandbox.write("files.toml", FILES), "--wait")
        with (self.data() / "file").open("wb") as file:
            for _ in range(700):
                file.write(random.randbytes(1 << 20))
        digest = output("cksum", self.data() / "file").split()[:2]
        self.sandbox.output("service", "backup", "create", "files", "--wait")
        (self.data() / "file").unlink()
        self.restore("files")
        self.assertEqual(output("cksum", self.data() / "file").split()[:2], digest)
        status = Path(f"/proc/{self.sandbox.hosts['host-1'].child.pid}/status").read_text()
        self.assertLess(int(re.findall(r"VmHWM:\s*(\d+) kB", status)[0]), 250_000)

    def test_instance_that_fills_the_disk_is_stopped_until_the_reserve_is_free(self):
        self.deploy(0)
        self.limit_disk("200M")
        script = "while [ ! -e full ]; do head -c 100K /dev/zero >>big; sleep 0.2; done; exec sleep 86400"
        text = f'name = "files"\ncommand = ["sh", "-c", "{script}"]\nvolume = {{}}\nbackup = false\n'
        self.sandbox.output("service", "apply", self.sandbox.write("files.toml", text), "--wait")
        disk = self.deployment.dir / "host-1"
        output("fallocate", "--length", shutil.disk_usage(disk).free - (21 << 20), disk / "filler")
        until(
            "it is stopped",
            lambda: "filling the host's disk" in self.sandbox.output("service", "describe", "files"),
        )
        self.assertGreater(shutil.disk_usage(disk).free, 2 << 20)
        (self.data() / "full").touch()
        (disk / "filler").unlink()
        until(
            "it runs",
            lambda: self.sandbox.json("instance", "list", "files")["instances"][0]["state"] == "ready",
        )

    def test_damaged_backup_starts_no_instance(self):
        self.start()
        (self.data() / "file").write_bytes(random.randbytes(1 << 20))
        self.sandbox.output("service", "backup", "create", "files", "--wait")
        chunks = (path for path in self.deployment.dir.glob("repository/backups/**/*") if path.is_file())
        largest = max(chunks, key=lambda path: path.stat().st_size)
        largest.write_bytes(largest.read_bytes()[:-1000] + bytes(1000))
        self.sandbox.output("service", "backup", "restore", "files", "--yes")
        until(
            "the damage is reported", lambda: "corrupt" in self.sandbox.output("service", "describe", "files")
        )
        instances = self.sandbox.json("instance", "list", "files")["instances"]
        self.assertNotIn("ready", [instance["state"] for instance in instances])
        self.assertIn("default/files: it is down until", self.sandbox.run("status", "--check").stdout)

    def test_every_listed_backup_restores_after_kills_during_backups_and_collections(self):
        self.start(f"{FILES}backup = {{ keep = 3 }}\n")
        seed = random.randrange(1 << 32)
        print(f"seed {seed}")
        generator, contents = random.Random(seed), {}
        blocks = [generator.randbytes(2 << 20) for _ in range(8)]
        for _ in range(10):
            # Blocks leave and return, so that a backup reuses chunks that a collection would remove.
            content = b"".join(generator.sample(blocks, 4))
            (self.data() / "file").write_bytes(content)
            before = {backup["name"] for backup in self.backups("files")}
            self.sandbox.output("service", "backup", "create", "files")
            time.sleep(generator.uniform(0, 2))
            generator.choice([*self.sandbox.controllers, self.sandbox.hosts["host-1"]]).stop(signal.SIGKILL)
            self.deployment.start_stopped()
            until(
                "a backup is complete",
                lambda: self.sandbox.output("service", "backup", "create", "files", "--wait"),
            )
            contents |= {it["name"]: content for it in self.backups("files") if it["name"] not in before}
        listed = [backup["name"] for backup in self.backups("files")]
        self.assertTrue(listed)
        for number, name in enumerate(listed):
            self.sandbox.output("service", "backup", "restore", name, f"--name=copy-{number}", "--wait")
            homes = self.sandbox.instances_dir("host-1").glob("*-*/data/file")
            newest = max(homes, key=lambda file: int(file.parents[1].name.split("-")[0]))
            self.assertTrue(newest.read_bytes() == contents[name], name)
