"""Each runbook that changes the cluster, after each other one and after itself."""

from __future__ import annotations

import itertools
import shutil
import signal

from tests.integration.operations.operations import OperationsTest

SECRET = 'secrets.PASSWORD = "password"'


def all_pairs(steps: list) -> list:
    """A sequence in which each step follows each step once (a de Bruijn sequence)."""
    sequence = []
    for index, first in enumerate(steps):
        sequence += [first, *itertools.chain(*((first, second) for second in steps[index + 1 :]))]
    return [*sequence, steps[0]]


class Runbooks(OperationsTest):
    def replace_lost_node(self) -> None:
        lost, *others = self.sandbox.controllers
        [old] = [
            node["id"]
            for node in self.json("node", "list")["nodes"]
            if node["name"] == lost.name and node["state"] == "active"
        ]
        lost.stop(signal.SIGKILL)
        shutil.rmtree(self.dir / lost.name)
        self.sandbox.controllers[:] = [*others, lost]
        self.join_through(lost, others[0])
        lost.start()
        lost.wait_ready()
        self.output("node", "drain", old)
        self.output("node", "remove", old)

    def restart_without_quorum(self) -> None:
        failed = self.sandbox.controllers[:2]
        for node in failed:
            node.stop(signal.SIGKILL)
        for node in failed:
            node.start()

    def recover_from_a_survivor(self) -> None:
        # The survivor may lack the last write otherwise.
        self.keys()
        self.wait(
            "no replica lags",
            lambda: (
                not any(
                    replica["lag"]
                    for partition in self.json("partition", "list")["partitions"]
                    for replica in partition["replicas"]
                )
            ),
        )
        self.recover()

    def restore_a_snapshot(self) -> None:
        cluster = self.snapshot()
        self.put("after the snapshot")
        self.restore(cluster)

    def upgrade(self) -> None:
        for node in self.sandbox.controllers:
            self.assertEqual(node.stop(), 0)
            self.restart(node)
            self.wait_healthy()
        self.agent.stop()
        self.agent.start()

    def renew_certificates(self) -> None:
        for kind, name in [("controller", "node"), ("user", "admin"), ("agent", "a")]:
            self.output("tls", "issue", kind, name, "--force")
        serial = self.json("tls", "show", "tls/node.crt")["certificates"][0]["serial"]

        def is_reloaded() -> bool:
            certificates = self.json("status")["certificates"]
            return {one["serial"] for one in certificates if one["kind"] == "controller"} == {serial}

        self.wait("the controllers have reloaded", is_reloaded)

    def rotate_the_keyring(self) -> None:
        keyring = self.dir / "keyring"
        self.output("tls", "keygen", keyring)
        old, new = keyring.read_text().splitlines(keepends=True)
        keyring.write_text(new + old)
        self.output("secret", "reencrypt")
        keyring.write_text(new)

    def test_every_runbook_after_every_runbook(self) -> None:
        self.scheme = "https"
        self.start(3, *self.prepare_tls())
        self.output("tls", "issue", "agent", "a")
        self.agent = self.sandbox.add_host("a", "--no-cgroups", "--cert=tls/a.crt", "--key=tls/a.key")
        self.output("secret", "set", "password", "--generate")
        self.apply("db", "one", SECRET, "volume = {}")
        database, written, revision = self.running()["db=one"], set(), 0
        runbooks = [
            self.replace_lost_node,
            self.restart_without_quorum,
            self.recover_from_a_survivor,
            self.restore_a_snapshot,
            self.upgrade,
            self.renew_certificates,
            self.rotate_the_keyring,
        ]
        sequence = all_pairs(runbooks)
        self.assertEqual(len(set(itertools.pairwise(sequence))), len(runbooks) ** 2)
        for number, runbook in enumerate(sequence):
            print(number, runbook.__name__, flush=True)
            runbook()
            self.sandbox.wait_replicated(3)
            self.wait_healthy()
            self.assertEqual(self.keys(), written)
            previous, revision = revision, self.put(f"key-{number}")
            self.assertGreater(revision, previous)
            written.add(f"key-{number}")
            self.apply("web", str(number), SECRET)
            self.wait_running("db=one", f"web={number}")
            self.assertEqual(self.running()["db=one"], database)
