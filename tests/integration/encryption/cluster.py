"""A cluster with TLS, and a capture of what its hosts send. Use them only in namespaces of their own."""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
import threading
from collections.abc import Iterable
from pathlib import Path

from tests.compat.harness import Sandbox, output
from tests.integration.recipes.deployment import Deployment, RecipeTest

PROGRAMS = ["ip", "useradd", "openssl", "psql", "pgbouncer", "mariadbd", "redis-server"]
TLS_FLAGS = [
    "--set=tls.ca=tls/ca.crt",
    "--set=tls.cert=tls/node.crt",
    "--set=tls.key=tls/node.key",
    "--set=auth.max_staleness_ms=60000",
]
ETH_P_ALL, ETH_P_IP = 0x0003, 0x0800
SO_RCVBUFFORCE = 33


def credentials(sandbox: Sandbox, name: str) -> dict[str, Path]:
    tls = sandbox.dir / "tls"
    return {"cacert": tls / "ca.crt", "cert": tls / f"{name}.crt", "key": tls / f"{name}.key"}


def create_certificates(sandbox: Sandbox) -> dict[str, str]:
    """Returns the variables of an administrator."""
    sandbox.output("tls", "init")
    sandbox.output("tls", "issue", "controller", "node", "--host", "127.0.0.1")
    sandbox.output("tls", "issue", "user", "admin", "--admin")
    return {f"HOLDFAST_{name.upper()}": str(path) for name, path in credentials(sandbox, "admin").items()}


class SecureDeployment(Deployment):
    def __init__(self, agents: int, *settings: str, agent_flags: Iterable[str] = ()) -> None:
        super().__init__(agents)
        self.settings, self.agent_flags = settings, list(agent_flags)

    def start_controllers(self, *arguments: str) -> None:
        self.sandbox.environment |= create_certificates(self.sandbox)
        super().start_controllers(*arguments, *TLS_FLAGS, *(f"--set={setting}" for setting in self.settings))

    def start_agent(self, name: str, *arguments: str) -> None:
        self.sandbox.output("tls", "issue", "agent", name)
        flags = [f"--{flag}={path}" for flag, path in credentials(self.sandbox, name).items()]
        super().start_agent(name, *arguments, *flags, *self.agent_flags)


class Capture:
    """Finds texts in all IPv4 packets of the network namespace, including those that it bridges."""

    def __init__(self, *texts: str) -> None:
        self.texts = [text.encode() for text in texts]
        self.found: set[tuple[str, str, str]] = set()
        self.packets = 0
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_ALL))
        self.socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 28)
        self.socket.settimeout(0.2)
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        while not self.stopping.is_set():
            with contextlib.suppress(TimeoutError):
                packet, (device, protocol, kind, *_) = self.socket.recvfrom(1 << 16)
                # Loopback shows each packet twice.
                if protocol != ETH_P_IP or (device, kind) == ("lo", socket.PACKET_OUTGOING):
                    continue
                ends = socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20])
                matches = {(text.decode(), *ends) for text in self.texts if text in packet}
                self.packets += bool(matches)
                self.found |= matches

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()
        self.socket.close()

    def seen(self, at: str) -> set[str]:
        return {text for text, *ends in self.found.copy() if at in ends}

    def seen_except(self, *addresses: str) -> set[tuple[str, str, str]]:
        return {found for found in self.found.copy() if not set(found[1:]) & set(addresses)}


class EncryptionTest(RecipeTest):
    @classmethod
    def setUpClass(cls) -> None:
        if "HOLDFAST_TEST_ISOLATED" not in os.environ:
            raise RuntimeError("run this with `python3 -m tests encryption`, which isolates it")
        output("ip", "link", "set", "lo", "up")
        # Instances run as other users.
        Path(tempfile.gettempdir()).chmod(0o755)

    def secure(self, *settings: str, agent_flags: Iterable[str] = ()) -> None:
        self.deployment = SecureDeployment(3, *settings, agent_flags=agent_flags).__enter__()
        self.sandbox = self.deployment.sandbox
        self.addCleanup(lambda: self.deployment.__exit__(self.has_failed))

    def capture(self, *texts: str) -> Capture:
        capture = Capture(*texts)
        self.addCleanup(capture.stop)
        return capture
