"""Kills and pauses controllers while a page is open."""

import signal

from tests.compat.harness import until
from tests.integration.console.console import SECTIONS, ConsoleTest
from tests.integration.console.scene import OPEN


class Failures(ConsoleTest):
    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(3, 2, *OPEN)
        cls.cluster.put("greeting", "hello")

    def tearDown(self) -> None:
        self.restart()

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.cluster.controllers[node].stop(signal.SIGKILL)

    def restart(self) -> None:
        for controller in self.cluster.controllers:
            controller.child.send_signal(signal.SIGCONT)
            if controller.child.poll() is not None:
                controller.start(self.cluster.binary)
        for controller in self.cluster.controllers:
            controller.wait_ready()
        self.cluster.wait_replicated(3)

    def watch(self, path: str) -> None:
        self.open(path)
        self.await_updates()
        self.assertEqual(self.browser.text("#stale, #notices"), "")
        self.browser.mark()

    def expect_recovery(self, key: str) -> None:
        """The open page of keys shows a new one, without a reload."""
        until("the key is written", lambda: self.cluster.put(key, "yes") is None)
        self.expect(key)
        until("the notices have gone", lambda: self.browser.text("#stale, #notices") == "")
        self.assertTrue(self.browser.is_marked)

    def test_a_page_outlives_its_controller(self) -> None:
        self.watch("/keys")
        self.kill(0)
        self.expect("This page is stale", "The controller is not responding", within="#stale")
        self.expect_row("greeting")
        self.restart()
        self.expect_recovery("restarted")

    def test_a_stale_page_links_to_the_other_controllers(self) -> None:
        self.watch("/keys?prefix=greet")
        self.kill(0)
        self.expect("node-2 node-3", within="#stale")
        self.browser.follow("#stale a", "node-3")
        self.assertEqual(self.browser.url, self.cluster.url("/keys?prefix=greet", node=2))
        self.expect_row("greeting")
        self.browser.follow("nav a", "Overview")
        self.expect("serving but degraded", "Node 1 (node-1) is unreachable", "Start the controller again")
        self.browser.follow("nav a", "Cluster")
        self.expect_row("node-1", "dead")

    def test_a_paused_controller_makes_the_page_stale(self) -> None:
        self.watch("/keys")
        self.cluster.controllers[0].child.send_signal(signal.SIGSTOP)
        self.expect("This page is stale", "The controller is not responding", within="#stale")
        self.restart()
        self.expect_recovery("resumed")

    def test_a_lost_quorum_is_reported(self) -> None:
        self.watch("/keys")
        self.kill(1, 2)
        self.expect("Controller node-1 has lost quorum", within="#notices")
        self.expect("This page is stale", "The update failed", within="#stale")
        self.expect_row("greeting")
        self.restart()
        self.expect_recovery("regained")

    def test_every_section_opens_without_a_quorum(self) -> None:
        self.watch("")
        self.kill(1, 2)
        self.expect("The cluster is unavailable", "Node 2 (node-2) is unreachable")
        for section in SECTIONS:
            self.open(section)
            self.assertIn("has lost quorum", self.browser.text("#notices"), section)
        self.open("/cluster")
        self.expect_row("node-3", "dead")
        self.open("/snapshots/create")
        self.browser.follow("#confirm")
        self.expect("The outcome is unknown")
