"""The controller's metrics, scraped from a short-lived node.

The exporter omits a labelled metric until it has a sample, and some get one only after a failure. Those are
read from their `register` calls in the Rust sources.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import NamedTuple

from reference_support import ENVIRONMENT, ROOT, SourceError, holdfast, table

HOST = "127.0.0.1"
START_TIMEOUT_S = 60
PREFIX = "holdfast_"

STRING = r'"(?:[^"\\]|\\.)*"'
REGISTRATION = re.compile(
    rf'\.register\(\s*"(?P<name>\w+)",\s*(?P<help>{STRING}|\w+),\s*[\w.]*?(?P<field>\w+)\.clone\(\)',
    re.DOTALL,
)


class Metric(NamedTuple):
    type: str
    labels: list[str]
    help: str


def choose_ports() -> list[int]:
    if first := os.environ.get("HOLDFAST_TEST_PORT"):
        return [int(first) + offset for offset in range(3)]
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(3)]


def get(port: int, path: str) -> str | None:
    """Returns the body of a successful response."""
    connection = HTTPConnection(HOST, port, timeout=5)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else None
    except (OSError, HTTPException):
        return None
    finally:
        connection.close()


def scrape(binary: Path) -> str:
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile("w+") as log:
        data, pki = f"{directory}/data", f"{directory}/pki"
        holdfast(binary, "init", "--data-dir", data, "--partitions", "1")
        # Some metrics exist only with TLS.
        holdfast(binary, "tls", "init", "--dir", pki)
        holdfast(binary, "tls", "issue", "controller", "node", "--host", HOST, "--dir", pki)
        files = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
        tls = [f"--set=tls.{key}={pki}/{name}" for key, name in files.items()]
        ports = dict(zip(["client", "peer", "http"], choose_ports()))
        listen = [f"--listen-{name}={HOST}:{port}" for name, port in ports.items()]
        command = [str(binary), "serve", "--data-dir", data, *listen, *tls]
        node = subprocess.Popen(command, env=ENVIRONMENT, stderr=log)
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while node.poll() is None and time.monotonic() < deadline:
                if get(ports["http"], "/readyz") is not None and (text := get(ports["http"], "/metrics")):
                    return text
                time.sleep(0.05)
        finally:
            node.kill()
            node.wait()
        log.seek(0)
        raise SourceError(f"the controller did not become ready:\n{log.read()}")


def scraped(text: str) -> Iterator[tuple[str, Metric]]:
    for name, description, kind in re.findall(r"^# HELP (\w+) (.*)\n# TYPE \1 (\w+)", text, re.MULTILINE):
        sample = re.search(rf"^{name}(?:_total|_count|_info)?\{{(.*)\}}", text, re.MULTILINE)
        yield name, Metric(kind, re.findall(rf"(\w+)={STRING}", sample[1]) if sample else [], description)


def labelled() -> Iterator[tuple[str, Metric]]:
    """Yields the metrics that the sources register as a `Family`."""
    paths = sorted(ROOT.glob("crates/*/src/**/*.rs"))
    # These are other processes, except for logsink, which has only a plain counter.
    skipped = ("agent", "holdfast-entity", "kubernetes", "lb", "logsink")
    texts = [path.read_text("utf-8") for path in paths if path.relative_to(ROOT).parts[1] not in skipped]
    sources = [text for text in texts if "prometheus_client" in text]

    def find(pattern: str, source: str) -> str:
        """Returns the first group of the first match, preferring the given file."""
        found = re.search(pattern, "\n".join([source, *sources]), re.MULTILINE)
        if found is None:
            raise SourceError(f"cannot find a metric's declaration: no source matches {pattern}")
        return found[1]

    def expand(rust_type: str, source: str) -> str:
        if re.fullmatch(r"Family<.*|(Counter|Gauge|Histogram)\b.*", rust_type):
            return rust_type
        return expand(find(rf"\btype {re.escape(rust_type)} = (.*);", source), source)

    for source in sources:
        for call in REGISTRATION.finditer(source):
            declared = find(rf"^ +(?:pub\S* )?{call['field']}: ([A-Z](?:\w*|\w*<.*>)),$", source)
            family = re.match(r"Family<(\w+), (\w+)", expand(declared, source))
            if family is None:
                continue
            kind = expand(family[2], source).split("<")[0].lower()
            fields = find(rf"struct {family[1]} \{{([^}}]*)\}}", source)
            labels = re.findall(r"^ +(?:pub\S* )?(\w+):", fields, re.MULTILINE)
            literal = call["help"]
            if not literal.startswith('"'):
                literal = re.findall(rf"let {literal} =\s*({STRING})", source[: call.start()], re.DOTALL)[-1]
            description = re.sub(r"\\\n\s*", "", literal[1:-1]).replace('\\"', '"')
            # The exporter appends the full stop too.
            yield PREFIX + call["name"], Metric(kind, labels, f"{description}.")


def render(binary: Path) -> list[str]:
    # The sources take precedence, so that the page does not depend on which samples exist when it is scraped.
    metrics = {**dict(scraped(scrape(binary))), **dict(labelled())}
    rows = []
    for name, metric in sorted(metrics.items()):
        suffix = "_total" if metric.type == "counter" else ""
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        rows.append((f"`{name}{suffix}`", metric.type, labels, metric.help))
    return [
        "# Metrics",
        "A controller serves these in OpenMetrics format at `/metrics` on its HTTP and client ports.\n"
        "A metric with labels appears once it has a sample. Agents and load balancers have\n"
        "[their own](../guides/services.md#monitor).",
        table(["Name", "Type", "Labels", "Description"], rows),
    ]
