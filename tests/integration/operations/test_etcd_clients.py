"""etcdctl's long-running commands survive rolling restarts, as they do with etcd."""

from __future__ import annotations

import signal

from tests.integration.operations.operations import OperationsTest, encode


class RollingRestart(OperationsTest):
    def check(self, program: str) -> None:
        etcdctl = self.require(program, "test")
        self.start(3)
        nodes = self.sandbox.controllers

        def launch(name: str, endpoints: str, *command: object):
            return self.spawn(name, etcdctl, f"--endpoints={endpoints}", "--dial-timeout=60s", *command)

        def wait_printed(process, text: str) -> None:
            self.wait(
                f"{process.name} prints {text}",
                lambda: process.child.poll() or text in process.log.read_text(),
            )
            self.assertIsNone(process.child.poll(), process.log.read_text())

        lease = self.etcd("lease/grant", TTL=60)["ID"]
        self.etcd("kv/put", key=encode("leased"), lease=lease)
        everywhere = self.sandbox.endpoints
        watches = [launch(f"watch-{node.name}", node.client, "watch", "key", "--rev=1") for node in nodes]
        keeper = launch("keeper", everywhere, "lease", "keep-alive", f"{int(lease):x}")
        holder = launch("holder", everywhere, "lock", "--ttl=60", "lock")
        leader = launch("leader", everywhere, "elect", "election", "first")
        wait_printed(holder, "lock/")
        wait_printed(leader, "first")
        waiter = launch("waiter", everywhere, "lock", "--ttl=60", "lock")
        candidate = launch("candidate", everywhere, "elect", "election", "second")
        observer = launch("observer", everywhere, "elect", "--listen", "election")
        wait_printed(observer, "first")
        self.wait("both have queued", lambda: len(self.keys()) == 5)
        queued = self.keys()

        for number, node in enumerate(nodes * 2):
            self.assertEqual(node.stop(), 0)
            self.restart(node)
            self.put("key", f"value-{number}")
            for watch in watches:
                wait_printed(watch, f"value-{number}")
        self.assertEqual(self.keys(), queued | {"key"})
        self.assertNotIn("lock/", waiter.log.read_text())
        wait_printed(keeper, "keepalived")
        holder.stop(signal.SIGINT)
        leader.stop(signal.SIGINT)
        wait_printed(waiter, "lock/")
        wait_printed(candidate, "second")
        wait_printed(observer, "second")

    def test_etcdctl_3_5_1(self) -> None:
        self.check("etcdctl-3.5.1")

    def test_the_distributions_etcdctl(self) -> None:
        self.check("etcdctl")
