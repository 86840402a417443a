"""The content of every page, in a populated cluster and in an empty one, and live updates."""

from tests.compat.harness import http_get, until
from tests.integration.console.browser import TAB
from tests.integration.console.console import NARROW, SECTIONS, ConsoleTest
from tests.integration.console.scene import OPEN, Scene, sleeper


class Populated(ConsoleTest):
    cluster_type = Scene

    @classmethod
    def prepare(cls) -> None:
        cls.require("redis-server", "redis-cli")
        cls.cluster.populate()

    def test_every_link_leads_to_a_sound_page(self) -> None:
        visited = " ".join(self.crawl())
        for part in [
            "partitions/",
            "jobs/",
            "sets/",
            "/logs",
            "/approve",
            "/switchover",
            "sites/",
            "leases/",
        ]:
            self.assertIn(part, visited)

    def test_overview(self) -> None:
        self.open()
        self.expect("The cluster is healthy", "Nodes 3 of 3", "Partitions 9 of 9", "Services 4 of 4", "set 2")
        self.expect("The update of default/cache needs an approval", "holdfast change approve cache 1")
        until(
            "requests are counted",
            lambda: self.assertRegex(self.browser.text(), r"[1-9][\d.]* requests/s") or 1,
        )

    def test_cluster(self) -> None:
        self.open("/cluster")
        for controller in self.cluster.controllers:
            self.expect_row(controller.name, "alive", controller.client)
        self.open("/cluster/partitions/1")

        def shows_leader() -> bool:
            replicas = self.cluster.json("partitions", "list", 1)["partitions"][0]["replicas"]
            [node] = [replica["node"] for replica in replicas if replica["role"] == "leader"]
            return f"Leader node-{node}" in self.browser.text()

        until("the page and the CLI name the same leader", shows_leader)

    def test_snapshots(self) -> None:
        self.open("/snapshots")
        self.expect_row("set 2", "reason=before-upgrade")
        self.browser.follow("td a", "job 1")
        self.expect("9 of 9", "reason=nightly", "Permits in use", "Export", "Upload")
        self.assertEqual(len(self.browser.select("#timeline tbody svg")), 9)

    def test_topology(self) -> None:
        self.open("/services")
        self.expect_row("billing", "payments", "ready")
        self.browser.follow("td a", "cache")
        for group in self.cluster.json("service", "topology", "cache")["groups"]:
            for member in group["members"]:
                instance = member["instance"]
                name = f"redis-{group['shard']}-{instance['ordinal']}"
                place = f"{member['host_name']} · {instance['site']}"
                self.expect(f"{name} {instance['role']} ✓ ready · version {instance['version']} {place}")
        self.browser.follow(".tabs a", "Volumes")
        self.expect_row("attached", "redis-1-2")

    def test_versions_autoscaler_and_events(self) -> None:
        self.open("/services/default/web/versions")
        self.expect("environment.RELEASE - 2.3.0 + 2.4.0", within="#diff")
        self.browser.follow(".tabs a", "Autoscaler")
        self.expect_row("2 to 3", "requests per second")
        self.browser.follow(".tabs a", "Events")
        self.expect_row("instance 3", "ready")

    def test_changes(self) -> None:
        self.open("/changes")
        self.expect_row("billing", "end-of-quarter close")
        self.open("/changes/default/cache")
        self.expect_row("total", "0 of 3")
        self.expect_row("deletion_protection of policy production")
        self.browser.follow("td a", "Plan 1")
        steps = self.cluster.json("change", "show", "cache")["steps"]
        self.expect("wave 2 of redis is waiting for an approval", f"2 of {len(steps)} steps done")
        self.expect(*[step["target"] for step in steps], within="svg text")

    def test_hosts_and_sites(self) -> None:
        self.open("/hosts")
        self.expect_row("west-2", "ready", "of 8.0 GiB")
        self.browser.follow("td a", "east-1")
        self.expect("zone=a")
        self.expect_row("cache", "redis-")
        self.open("/hosts/sites/east")
        self.expect("region=us-east", "east-2")
        self.assertNotIn("west-1", self.browser.text())

    def test_entities(self) -> None:
        self.open("/entities")
        self.browser.follow("td a", "orders")
        self.expect("16 shards owned")
        self.expect_row("order/1042", "charge", "the card was declined")

    def test_keys(self) -> None:
        self.open("/keys?prefix=/users/")
        keys = self.browser.select("tbody td:first-child")
        while self.browser.select("a[rel=next]"):
            self.browser.follow("a[rel=next]")
            keys += self.browser.select("tbody td:first-child")
        self.assertEqual(keys, [f"/users/{number:03}" for number in range(120)])
        self.assertIn("from=", self.browser.url)
        self.browser.fill("[name=prefix]", "/config/")
        self.browser.follow("button", "Show")
        self.browser.follow("td a", "/config/web/limits")
        for limit in [100, 250, 400]:
            self.expect_row(f'"requests_per_second": {limit}')
        self.open("/keys/leases")
        self.browser.follow("td a", "5ea5")
        self.expect("/locks/reindex")

    def test_audit(self) -> None:
        self.open("/audit")
        self.expect_row("Snapshots/Create")
        self.browser.click("[name=denied]")
        self.browser.follow("button", "Filter")
        denials = [str(entry["id"]) for entry in self.cluster.json("audit", "--denied")["entries"]]
        self.assertEqual(len(denials), 2)
        self.assertEqual(self.browser.select("tbody td:first-child"), denials[::-1])

    def test_unknown_objects_and_bad_parameters_get_an_error_page(self) -> None:
        for status, paths in [
            (404, ["/none", "/services/default/none", "/hosts/99", "/changes/default/cache/99"]),
            (400, ["/services/default/web/scale?instances=-1", "/audit?before=x"]),
        ]:
            for path in paths:
                self.open(path)
                self.check_page(status)

    def test_an_update_keeps_focus_and_input(self) -> None:
        self.open("/keys?prefix=/live/")
        self.browser.mark()
        self.browser.click("[name=namespace]")
        self.browser.press(TAB + "typed")
        self.cluster.put("/live/first", "1")
        self.expect("/live/first")
        self.browser.press(" on")
        self.assertEqual(self.browser.select(":focus", "[e.name, e.value]"), [["prefix", "typed on"]])
        self.browser.click("#pause")
        self.expect("Updates are paused", within="#stale")
        self.browser.click("#pause")
        self.cluster.put("/live/second", "2")
        self.expect("/live/second")
        self.assertEqual((self.browser.is_marked, self.browser.text("#stale")), (True, ""))

    def test_a_log_is_followed(self) -> None:
        instance = self.cluster.ready("web")[0]
        self.open(f"/services/default/web/logs?instance={instance['id']}")
        self.browser.mark()
        for number in range(60):
            http_get(instance["addresses"]["http"], f"/?request-{number}")
        self.expect("GET /?request-59", within="#log")
        position = "[e.scrollTop > 0, e.scrollHeight - e.scrollTop - e.clientHeight < 2]"
        self.assertEqual(
            (self.browser.select("#log", position), self.browser.is_marked), ([[True, True]], True)
        )

    def test_the_theme_follows_the_system_until_it_is_switched(self) -> None:
        def is_dark() -> bool:
            [color] = self.browser.select("body", "getComputedStyle(e).backgroundColor")
            return int(color.removeprefix("rgb(").split(",")[0]) < 128

        self.open()
        self.addCleanup(self.browser.script, "localStorage.clear()")
        for theme in ["dark", "light"]:
            self.browser.prefer(theme)
            self.assertEqual(is_dark(), theme == "dark")
        self.browser.click("#theme")
        self.browser.follow("nav a", "Cluster")
        self.assertTrue(is_dark())


class Empty(ConsoleTest):
    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(1, 1, *OPEN)

    def test_every_link_leads_to_a_sound_page(self) -> None:
        self.assertGreater(len(list(self.crawl())), len(SECTIONS))

    def test_each_section_says_how_to_fill_it(self) -> None:
        for section, hint in [
            ("/snapshots", "holdfast snapshot create"),
            ("/services", "holdfast service apply"),
            ("/changes", "No change plans"),
            ("/hosts", "holdfast agent"),
            ("/entities", "No entity applications"),
            ("/keys", "etcdctl put"),
            ("/keys/leases", "etcdctl lease grant"),
            ("/audit", "No entries"),
        ]:
            self.open(section)
            self.expect(hint, within=".empty")
        self.open()
        self.expect("The cluster has no snapshot")


class WithoutHosts(ConsoleTest):
    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(1, 1, *OPEN)
        cls.cluster.apply(sleeper("waiting", instances=1))

    def test_an_instance_that_is_not_placed_has_no_log_yet(self) -> None:
        until("the instance exists", lambda: self.cluster.json("instance", "list", "waiting")["instances"])
        self.open("/services/default/waiting/logs")
        self.expect("Not placed yet")


class Zones(ConsoleTest):
    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(3, 1, *OPEN)
        for controller, zone in zip(cls.cluster.controllers, "aab"):
            controller.stop()
            controller.arguments.append(f"--set=node.zone={zone}")
            controller.start()

    def test_nodes_are_grouped_by_zone_with_what_may_fail(self) -> None:
        self.open("/cluster")
        self.expect("The cluster survives the loss of any 1 node.")
        self.expect_row("Zone a", "cannot be lost")
        self.expect_row("Zone b", "may fail")


class Application(ConsoleTest):
    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(1, 1, *OPEN)
        cls.cluster.add_host("host-1", f"--docker={cls.cluster.dir}/stopped.sock")
        cls.cluster.apply(sleeper("worker", instances=1))
        cls.cluster.apply('name = "report"\ncommand = ["true"]\ntask.schedule = "0 3 29 2 *"')
        cls.cluster.apply('name = "front"\nimage = "front:1.4"')
        cls.cluster.apply('name = "files"\ncommand = ["sleep", "600"]\nvolume = {}')
        cls.cluster.output("task", "run", "report", "--wait")

    def test_every_link_leads_to_a_sound_page(self) -> None:
        self.assertIn("/report/runs", " ".join(self.crawl()))

    def test_a_task_shows_its_schedule_and_runs(self) -> None:
        self.open("/services")
        self.browser.follow("td a", "report")
        self.expect("0 3 29 2 *")
        self.expect_row("1", "succeeded")

    def test_an_instance_shows_its_usage(self) -> None:
        self.open("/services/default/worker/instances")
        self.expect_row("ready", "0.00", "iB")

    def test_a_service_with_data_shows_what_can_be_restored(self) -> None:
        until(
            "it is backed up",
            lambda: self.cluster.json("service", "describe", "files")["coverage"]["gap"] == "",
        )
        self.open("/services/default/files/instances")
        self.expect("Restorable to", "ago", "No drill yet")

    def test_a_service_shows_its_image(self) -> None:
        self.open("/services/default/front/instances")
        self.expect("Image front:1.4")

    def test_a_host_shows_that_its_engine_is_down(self) -> None:
        self.open("/hosts")
        self.expect_row("host-1", "driver down")
        self.browser.follow("td a", "host-1")
        self.expect("Driver docker takes no instances", "stopped.sock")


class FailedService(ConsoleTest):
    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(1, 1, *OPEN)
        cls.cluster.add_host("host-1")
        cls.cluster.apply(
            'name = "doomed"\ncommand = ["false"]\nrestart = { max = 1, backoff_min = "100ms" }'
        )

    def test_it_is_called_failed_and_the_cluster_is_not_called_healthy(self) -> None:
        self.open("/services")
        self.expect_row("doomed", "failed")
        self.open()
        self.expect("The controllers are healthy, but")

    def test_the_navigation_is_one_row_on_a_phone(self) -> None:
        self.open()
        self.browser.resize(NARROW)
        self.assertLess(self.browser.select(".sidebar", "e.offsetHeight")[0], 80)
