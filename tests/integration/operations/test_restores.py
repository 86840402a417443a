"""Restores that follow one another, and what they leave on the hosts."""

from __future__ import annotations

import gzip
import json
import time
from pathlib import Path

from tests.compat.harness import output
from tests.integration.operations.operations import OperationsTest, encode
from tests.integration.store import request, request_json

VOLUME = "volume = {}"


class Restores(OperationsTest):
    def setUp(self) -> None:
        super().setUp()
        self.start(1)
        self.sandbox.add_host("a", "--no-cgroups")
        self.apply("web")

    def orphans(self) -> dict[str, int]:
        """The number of running instances, by service."""
        orphans = self.json("host", "orphans")["orphans"]
        return {orphan["origin"]["service"]: orphan["running"] for orphan in orphans}

    def files(self) -> list[Path]:
        return list(self.sandbox.instances_dir("a").glob("**/file"))

    def check_abandoned_history_is_not_reused(self, first_attempt) -> None:
        cluster = self.snapshot()
        first_attempt(cluster)
        for release in ["two", "three", "four"]:
            self.apply("web", release)
            seen = self.put(release)
        exported = max(entry["id"] for entry in self.audited())
        self.restore(cluster)
        self.assertIn("holdfast restore", self.output("audit", "--export", "--after", exported))
        self.wait_running("web=one")
        self.assertGreater(self.put("five"), seen)
        watch = {"create_request": {"key": encode("five"), "start_revision": seen + 1}}
        with request(f"http://{self.sandbox.controllers[0].client}/v3/watch", watch) as stream:
            results = (json.loads(line)["result"] for line in stream)
            self.assertIn("compact_revision", next(result for result in results if not result.get("created")))
        self.apply("web", "five")
        self.wait_running("web=five")

    def test_a_second_restore_of_a_set_passes_the_first(self) -> None:
        self.check_abandoned_history_is_not_reused(self.restore)

    def test_a_restore_passes_an_earlier_recovery(self) -> None:
        self.check_abandoned_history_is_not_reused(lambda _: self.recover())

    def test_a_service_that_a_restore_lost_is_stopped_and_keeps_its_data(self) -> None:
        cluster = self.snapshot()
        self.apply("newer", "one", VOLUME)
        web = self.running()["web=one"]
        for _ in range(2):
            self.restore(cluster)
            self.wait("the orphan is stopped", lambda: self.orphans() == {"default/newer": 0})
            self.assertEqual((self.running(), len(self.files())), ({"web=one": web}, 2))
        # A new service of that name does not get the orphan's directory.
        self.apply("newer", "two", VOLUME)
        self.assertEqual((self.orphans(), len(self.files())), ({"default/newer": 0}, 3))
        self.output("host", "orphans", "delete", "a", "newer", "--yes")
        self.wait("the orphan is erased", lambda: not self.orphans() and len(self.files()) == 2)
        self.wait_running("web=one", "newer=two")

    def test_a_restored_namespace_keeps_to_the_clock(self) -> None:
        self.put("key")
        self.snapshot()
        self.output("restore", "--namespace", "default", "--as", "copy")
        self.assertIn("RestoreNamespace", self.output("audit", "-n", "copy"))
        # A revision that is a second behind the clock needs no lead.
        time.sleep(2)
        self.restore(self.snapshot())
        url = f"http://{self.sandbox.controllers[0].client}/v3/kv/range"
        response = request_json(url, {"key": "AA=="}, headers={"holdfast-namespace": "copy"})
        self.assertLessEqual(int(response["header"]["revision"]), time.time() * 1e6)

    def test_controllers_that_restart_empty_stop_nothing(self) -> None:
        cluster, before = self.snapshot(), self.running()
        self.abandon()
        self.output("init", "--data-dir", "node-1", "--partitions", 2)
        self.start_again()
        self.wait("the instance is an orphan", lambda: self.orphans() == {"default/web": 1})
        self.wait_problem("has not assigned")
        self.assertEqual(self.running(), before)
        self.restore(cluster)
        self.wait("the instance is adopted", lambda: self.sandbox.host("a") and not self.orphans())
        self.apply("web")
        self.assertEqual(self.running(), before)

    def test_a_start_waits_for_the_keyring_on_its_host(self) -> None:
        self.sandbox.add_host("b", "--no-cgroups")
        self.output("secret", "set", "password", "--generate")
        lines = ['secrets.PASSWORD = "password"', 'restart.backoff_min = "100ms"']
        self.apply("db", "one", *lines)
        cluster = self.snapshot()
        self.apply("db", "two", *lines)
        hosts = [instance["host"] for instance in self.json("instance", "list", "db")["instances"]]
        (self.dir / "keyring").rename(self.dir / "kept")
        self.output("tls", "keygen", "keyring")
        self.restore(cluster, "kept")
        self.wait_running("web=one")
        # Long enough for several failed launches.
        time.sleep(10)
        (self.dir / "kept").rename(self.dir / "keyring")
        self.wait_running("web=one", "db=one")
        self.assertEqual(
            [instance["host"] for instance in self.json("instance", "list", "db")["instances"]], hosts
        )

    def test_a_restore_without_the_keyring_is_unhealthy_and_stops_nothing(self) -> None:
        self.output("secret", "set", "password", "--generate")
        self.apply("db", "one", 'secrets.PASSWORD = "password"')
        cluster, before = self.snapshot(), self.running()
        (self.dir / "keyring").rename(self.dir / "kept")
        self.output("tls", "keygen", "keyring")
        self.restore(cluster, "kept")
        self.wait_problem("cannot decrypt secrets")
        self.wait("the host has attached", lambda: self.sandbox.host("a"))
        self.apply("web", "two")
        # Long enough for an assignment without the secret to take effect.
        time.sleep(5)
        self.assertEqual(self.running()["db=one"], before["db=one"])
        (self.dir / "kept").rename(self.dir / "keyring")
        self.wait_healthy()
        self.apply("db", "two", 'secrets.PASSWORD = "password"')
        self.wait_running("web=two", "db=two")


class Imports(OperationsTest):
    def test_an_etcd_whose_revision_was_bumped_is_imported(self) -> None:
        """etcd 3.5.30 wrote the file: put a, b; restore with --bump-revision; put c twice; compact; put d."""
        packed = Path(__file__).with_name("bumped-etcd.db.gz")
        (self.dir / "etcd.db").write_bytes(gzip.decompress(packed.read_bytes()))
        self.output("restore", "--from", "etcd.db", "--data-dir", "node-1", "--partitions", 1)
        self.sandbox.serve("node-1")
        self.assertEqual(self.keys(), set("abcd"))

    def test_a_second_restore_of_an_etcd_file_passes_the_first(self) -> None:
        self.start(1)
        output(
            self.require("etcdctl", "test"),
            "--endpoints",
            self.sandbox.endpoints,
            "snapshot",
            "save",
            self.dir / "etcd.db",
        )
        seen = 0
        for _ in range(2):
            self.abandon()
            self.output("restore", "--from", "etcd.db", "--data-dir", "node-1", "--partitions", 1)
            self.start_again()
            self.assertGreater(self.put("first"), seen)
            seen = self.put("last")
            # The revision follows the clock in whole seconds.
            time.sleep(1)
