"""A plain HTTP proxy on loopback in front of an API server, which can inject that server's failures."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import ssl
import threading
from collections import Counter
from pathlib import Path

from tests.integration.kubernetes.clusters import Cluster, write_json

REASONS = {409: "Conflict", 410: "Expired", 429: "TooManyRequests", 500: "InternalError"}


def response(code: int) -> bytes:
    """An expired watch is a successful response with an error event."""
    status = {
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "code": code,
        "reason": REASONS[code],
    }
    status["message"] = "injected failure"
    body = json.dumps({"type": "ERROR", "object": status} if code == 410 else status) + "\n"
    head = f"HTTP/1.1 {200 if code == 410 else code} Injected\r\nContent-Type: application/json\r\n"
    return f"{head}Connection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


class FaultProxy:
    """Sends each request on its own connection, as the user `admin`."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.address, self.tls = cluster.address, ssl.create_default_context(cafile=cluster.machine.ca)
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.is_faulty, self.random = False, random.Random(1)
        self.is_tunnel_down = False
        self.injected: Counter[int | str] = Counter()
        self.watches: set[asyncio.StreamWriter] = set()
        self.loop = asyncio.new_event_loop()
        self.server = self.loop.run_until_complete(asyncio.start_server(self.serve, "127.0.0.1", 0))
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        server = {"server": f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"}
        config = json.loads(cluster.kubeconfig.read_text())
        config["clusters"][0]["cluster"] = server
        self.kubeconfig: Path = write_json(cluster.dir / f"{name}.kubeconfig", config)

    def start_faults(self) -> None:
        """Also ends the open watches."""
        self.is_faulty = True
        self.loop.call_soon_threadsafe(lambda: [watch.close() for watch in self.watches])

    def choose_fault(self, request: str) -> int | str | None:
        draw = self.random.random()
        if self.is_tunnel_down and ("/exec?" in request or "/log?" in request):
            return 500
        if not self.is_faulty:
            return None
        if "watch=true" in request:
            return 410
        if request.startswith("PATCH") and "/pods/" not in request and draw < 0.4:
            return 409
        if request.startswith(("POST", "PATCH", "DELETE")) and draw > 0.75:
            return "lost response"
        return 429 if draw < 0.2 else None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
            request, *headers = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")[:-2]
            fields = {name.lower(): value for name, value in (header.split(": ", 1) for header in headers)}
            body = await reader.readexactly(int(fields.get("content-length", 0)))
            if fault := self.choose_fault(request):
                self.injected[fault] += 1
            if isinstance(fault, int):
                writer.write(response(fault))
                return
            fields.update(
                authorization="Bearer admin", connection="Upgrade" if "upgrade" in fields else "close"
            )
            head = "\r\n".join([request, *(f"{name}: {value}" for name, value in fields.items()), "", ""])
            responses, requests = await asyncio.open_connection(self.address, 443, ssl=self.tls)
            with contextlib.closing(requests):
                requests.write(head.encode() + body)
                if fault:
                    await responses.read(1)
                    return
                if "watch=true" in request:
                    self.watches.add(writer)
                copies = [
                    asyncio.create_task(copy(*pair)) for pair in [(reader, requests), (responses, writer)]
                ]
                await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
                for task in copies:
                    task.cancel()
                self.watches.discard(writer)
