"""What the demos of the controllers share: their narration, and a client."""

import base64
import http.client
import json
import time
from typing import Any

from tests.compat.harness import Sandbox

STARTED = time.monotonic()


def say(text: str) -> None:
    print(f"[{time.monotonic() - STARTED:5.1f} s] {text}", flush=True)


def show(sandbox: Sandbox, *command: str) -> None:
    say("$ holdfast " + " ".join(command))
    print(sandbox.output(*command), flush=True)


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


class Keys:
    """A client of etcd's JSON gateway that never retries."""

    def __init__(self, address: str) -> None:
        self.connection = http.client.HTTPConnection(address, timeout=30)

    def call(self, namespace: str, method: str, **request: object) -> Any:
        self.connection.request(
            "POST", f"/v3/kv/{method}", json.dumps(request), {"holdfast-namespace": namespace}
        )
        response = self.connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise OSError(f"{method}: {response.status} {body!r}")
        return json.loads(body)

    def on_orders(self, namespace: str, method: str) -> Any:
        return self.call(namespace, method, key=encoded(b"orders/"), range_end=encoded(b"orders0"))

    def orders(self, namespace: str) -> dict[str, str]:
        return {pair["key"]: pair["value"] for pair in self.on_orders(namespace, "range").get("kvs", [])}
