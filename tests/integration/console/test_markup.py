"""Puts markup into every string that a user can choose. It must appear as text and create no element."""

import json
import signal
from urllib.parse import urlencode

from tests.compat.harness import until
from tests.integration.console.console import ConsoleTest
from tests.integration.console.scene import OPEN
from tests.integration.recipes.deployment import edit

PARAMETERS = {
    "/services": ["q", "namespace", "kind", "health", "page", "done"],
    "/services/default/noisy": ["component", "shard"],
    "/services/default/noisy/instances": ["q", "site", "state", "host"],
    "/services/default/noisy/events": ["q"],
    "/services/default/noisy/scale": ["instances"],
    "/services/default/noisy/rollback": ["to"],
    "/cluster/moves/namespace": ["name", "to"],
    "/hosts": ["q"],
    "/entities/default/orders": ["after"],
    "/keys": ["namespace", "prefix", "from"],
    "/keys/value": ["key"],
    "/audit": ["principal", "namespace", "since", "before"],
}


def markup(field: str) -> str:
    """Leaves an attribute or a title, and would create elements and run a script."""
    return f"<x-injected {field}>\"'></title><img src=x onerror=alert(1)>&lt;"


def toml(field: str) -> str:
    return json.dumps(markup(field))


NOISY = f"""
name = "noisy"
command = ["sh", "-c", 'echo "$0"; printf "%03000d\\n"; exec sleep 3600', {toml("argument")}]
environment.TEXT = {toml("environment")}
settings.text = {toml("setting")}
update = {{ bake = "100ms", waves = ["1 instance", "approve"] }}
traffic.drain = "100ms"
instances = 2
guard.allow = ["anonymous", "class:person", {json.dumps("user:" + markup("allowed"))}]
"""

FAILING = f"""
name = "failing"
command = ["sh", "-c", 'echo "$0"; exit 1', {toml("last-words")}]
restart.max = 0
"""

FIELDS = ["argument", "environment", "changed", "setting", "last-words", "freeze", "entity", "error", "key"]
FIELDS += ["value", "node", "site", "site-label", "host-label", "snapshot-label"]


class Markup(ConsoleTest):
    @classmethod
    def prepare(cls) -> None:
        cluster = cls.cluster
        cluster.start(1, 1, *OPEN)
        [node] = cluster.controllers
        node.stop(signal.SIGTERM)
        node.arguments[node.arguments.index("--node-name") + 1] = markup("node")
        node.start(cluster.binary)
        node.wait_ready()
        cluster.output("site", "add", "east", f"--label=text={markup('site-label')}")
        label = f"--label=text={markup('host-label')}"
        # The names of hosts, sites, namespaces and services cannot contain markup, but a `site` label can.
        cluster.add_host("w" * 120, "--site=east", label)
        cluster.add_host("stray", label, f"--label=site={markup('site')}")
        cluster.apply(NOISY, "--wait")
        cluster.apply(edit(NOISY, "x-injected environment", "x-injected changed"))
        cluster.apply(FAILING)
        cluster.start_orders(1)
        cluster.output("guard", "freeze", "orders", f"--reason={markup('freeze')}")
        cluster.deny("service", "restart", "orders")
        cluster.park(f"order/{markup('entity').replace('/', '')}", markup("timer"), markup("error"))
        cluster.etcd("lease/grant", ID=1, TTL=3600)
        cluster.put(markup("key"), markup("value"), lease=1)
        cluster.put("k" * 2000, "v" * 20_000)
        cluster.output("snapshot", "create", "--wait", f"--label=text={markup('snapshot-label')}")
        cluster.await_approval("noisy")
        until(
            "the instance has failed",
            lambda: "last-words" in cluster.output("service", "describe", "failing"),
        )

    def test_the_checks_would_notice_an_unescaped_string(self) -> None:
        self.open("/snapshots/create")
        self.browser.script("document.querySelector('h1').innerHTML = arguments[0]", markup("unescaped"))
        self.assertRaisesRegex(AssertionError, "foreign element", self.check_page)

    def test_stored_markup_is_text(self) -> None:
        text = "".join(self.browser.text("body") for _ in self.crawl())
        self.assertEqual([field for field in FIELDS if f"<x-injected {field}>" not in text], [])
        self.open(f"/keys/value?{urlencode({'key': markup('key')})}")
        self.expect(markup("key"), markup("value"))
        self.open("/services/default/noisy/logs")
        self.expect(markup("argument"), within="#log")

    def test_markup_in_a_url_is_text(self) -> None:
        text = markup("url")
        segment = urlencode({"": text})[1:]
        paths = [f"{path}?{urlencode({name: text})}" for path, names in PARAMETERS.items() for name in names]
        for path in ["", "/services/default", "/hosts", "/hosts/sites", "/snapshots/jobs", "/keys/leases"]:
            paths.append(f"{path}/{segment}")
        for path in paths:
            with self.subTest(path=path):
                self.open(path)
                self.assertIn(self.browser.status, [200, 400, 404])
                self.check_page(self.browser.status)
        self.open(f"/hosts?{urlencode({'q': text})}")
        self.assertEqual(self.browser.select("[name=q]", "e.value"), [text])

    def test_markup_in_the_audit_log_is_text(self) -> None:
        self.cluster.output("auth", "bind", f"user:{markup('subject')}", "viewer")
        self.open("/audit")
        self.check_page()
        self.expect("<x-injected subject>")
