"""Clusters of the previous release reach the new defaults by the changelog's steps, while they serve."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from unittest import mock

from tests.compat.harness import RELEASE, Process, binary, skip, until
from tests.integration.databases import DATABASES, PASSWORD
from tests.integration.encryption.cluster import (
    TLS_FLAGS,
    EncryptionTest,
    SecureDeployment,
    create_certificates,
)
from tests.integration.encryption.test_databases import ROW, store_row
from tests.integration.load import Load
from tests.integration.recipes.deployment import Deployment, Service, await_writes, built_in


class UpgradeTest(EncryptionTest):
    def start_release(self, deployment: Deployment) -> None:
        cached = Path(os.environ["HOLDFAST_TEST_RELEASES"], RELEASE, "holdfast")
        released = Path(os.environ.get("HOLDFAST_OLDER") or cached)
        if not released.exists():
            skip("program", self.id(), f"{released} is missing; `make test-upgrade` builds {RELEASE}")
        with mock.patch.dict(os.environ, HOLDFAST_BIN=str(released)):
            self.deployment = deployment.__enter__()
        self.addCleanup(lambda: deployment.__exit__(self.has_failed))
        self.sandbox, self.loads = deployment.sandbox, {}
        for name, database in DATABASES.items():
            connect = partial(database, Service(deployment, name, built_in(name)).start().address())
            with until("a client connects", connect) as client:
                client.create()
            self.loads[name] = Load(connect, interval_s=0.1)
            self.addCleanup(self.loads[name].stop)

    def restart(self, process: Process, arguments: list[object]) -> None:
        self.assertEqual(process.stop(), 0, process.name)
        process.arguments = arguments
        process.start(binary())
        if process in self.sandbox.controllers:
            process.wait_ready()
            self.sandbox.wait_replicated(3)
        for load in self.loads.values():
            await_writes(load, 5)

    def restart_controllers(self, *flags: str) -> None:
        """Their flags are those of the first start, and these."""
        for controller in self.sandbox.controllers:
            first = self.first_arguments.setdefault(controller.name, list(controller.arguments))
            self.restart(controller, [*first, *flags])

    def restart_others(self) -> None:
        for process in self.sandbox.processes:
            if process not in self.sandbox.controllers:
                self.restart(process, process.arguments)

    def upgrade(self, *flags: str) -> None:
        self.first_arguments = {}
        self.restart_controllers(*flags)
        self.restart_others()
        self.sandbox.binary = binary()

    def apply_files_and_check(self) -> None:
        for service in self.deployment.services:
            preview = ["service", "apply", service.file(), "--dry-run"]
            until("the upgrade has ended", lambda preview=preview: ".tls" in self.sandbox.output(*preview))
            self.sandbox.output("service", "apply", service.file(), "--wait")
            service.settle()
        capture = self.capture(ROW, PASSWORD)
        for load in self.loads.values():
            await_writes(load)
            acknowledged = set(load.acknowledged)
            with load.connect() as client:
                store_row(client)
                self.assertEqual(acknowledged - client.values(), set())
            await_writes(load)
        listeners = [service.host for service in self.deployment.services]
        self.assertTrue(all(ROW in capture.seen(listener) for listener in listeners))
        self.assertEqual(capture.seen_except(*listeners), set())
        print(
            {name: round(load.longest_pause_s, 1) for name, load in self.loads.items()}, "s without a write"
        )

    def test_with_tls(self) -> None:
        self.start_release(SecureDeployment(3))
        self.upgrade()
        self.apply_files_and_check()

    def test_without_tls(self) -> None:
        self.start_release(Deployment(3))
        self.upgrade("--insecure")
        administrator = create_certificates(self.sandbox)
        for mode in ["allow", "prefer"]:
            modes = [f"--set=tls.client={mode}", f"--set=tls.peer={mode}"]
            self.restart_controllers("--insecure", *TLS_FLAGS, *modes)
        self.sandbox.environment |= administrator
        self.restart_others()
        self.restart_controllers("--insecure", *TLS_FLAGS)
        self.restart_controllers(*TLS_FLAGS)
        self.apply_files_and_check()
