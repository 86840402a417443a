"""Who may see and do what: the read-only default, logins, and requests that other sites cause."""

from __future__ import annotations

import contextlib
import html
import http.server
import re
import socket
import ssl
import threading

from tests.compat.harness import free_address, until
from tests.integration.console.browser import ALIAS
from tests.integration.console.console import SECTIONS, ConsoleTest
from tests.integration.console.scene import Cluster, sleeper
from tests.integration.store import request

PRIVATE = "private-4711"
CHATTY = f"""
name = "chatty"
command = 'echo "$TOKEN"; exec sleep 3600'
environment.TOKEN = "{PRIVATE}"
update.bake = "100ms"
"""


class DevCluster(Cluster):
    """One controller, started by `holdfast dev`."""

    def start_dev(self, *arguments: str) -> None:
        base = until("three consecutive ports are free", self.try_ports)
        self.unused, self.environment["HOME"] = f"127.0.0.1:{base}", str(self.dir)
        self.dev = self.spawn("dev", "dev", "--nodes=1", "--partitions=1", f"--base-port={base}", *arguments)
        until("dev is ready", lambda: "ready: " in self.dev.log.read_text())
        self.console = re.search(r"^console: (\S+)$", self.dev.log.read_text(), re.MULTILINE)[1]

    def try_ports(self) -> int:
        base = int(free_address().split(":")[1])
        for port in [base + 1, base + 2]:
            socket.create_server(("127.0.0.1", port)).close()
        return base

    def url(self, path: str = "", node: int = 0) -> str:
        return self.console + path

    def __exit__(self, *failure: object) -> None:
        # SIGKILL would leave the controller running.
        if self.processes:
            self.dev.stop()
        super().__exit__(*failure)


class AccessTest(ConsoleTest):
    def snapshot_jobs(self) -> list:
        """Leaves out those of the schedule that `holdfast dev` sets."""
        return [
            job["id"] for job in self.cluster.json("snapshot", "jobs")["jobs"] if job["cause"] == "manual"
        ]


class ReadOnlyDefault(AccessTest):
    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start(1, 1, f'--set=console.hosts=["{ALIAS}"]')
        cls.cluster.add_host("host-1")
        cls.cluster.apply(CHATTY.replace(PRIVATE, f"{PRIVATE}-old"), "--wait")
        cls.cluster.apply(CHATTY, "--wait")
        cls.cluster.put(PRIVATE, PRIVATE)

    def test_no_page_has_data_or_actions(self) -> None:
        visited = []
        for url in self.crawl(forbidden=r"/keys|/logs"):
            visited.append(url)
            self.assertNotIn(PRIVATE, self.browser.select("html", "e.outerHTML")[0], url)
            self.assertEqual(self.browser.select("a.action, #confirm"), [], url)
            self.assertIn("Read-only", self.browser.text(".sidebar"))
        self.assertLessEqual(
            {self.url(f"/services/default/chatty/{tab}") for tab in ["logs", "versions"]}, {*visited}
        )
        self.open("/keys")
        self.expect("console.show_data = true")

    def test_a_submitted_confirmation_is_refused(self) -> None:
        self.open("/snapshots/create")
        self.expect("the console is read-only", "holdfast snapshot create")
        with self.browser.navigation():
            self.browser.script("document.querySelector('main form').submit()")
        self.assertEqual((self.browser.status, self.snapshot_jobs()), (403, []))
        self.expect("the console is read-only")

    def test_a_configured_host_name_is_served(self) -> None:
        self.browser.open(self.url().replace("127.0.0.1", ALIAS))
        self.expect("The cluster is")


class OtherSites(AccessTest):
    cluster_type = DevCluster

    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start_dev()

    @contextlib.contextmanager
    def other_site(self, page: str):
        """Serves one page on another port, and yields that port."""

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.wfile.write(f"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n{page}".encode())

        port = int(free_address().split(":")[1])
        with http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
            threading.Thread(target=server.serve_forever).start()
            try:
                yield port
            finally:
                server.shutdown()

    def test_a_form_of_another_origin_is_refused_even_with_the_token(self) -> None:
        self.open("/snapshots/create")
        [token] = self.browser.select("main [name=form_token]", "e.value")
        field = f'<input name="form_token" value="{html.escape(token)}">'
        form = (
            f'<form method="post" action="{self.url("/snapshots/create")}">{field}<button>Win</button></form>'
        )
        with self.other_site(form) as port:
            for host in ["127.0.0.1", ALIAS]:
                self.browser.open(f"http://{host}:{port}/")
                self.browser.follow("button")
                self.assertEqual(self.browser.status, 403)
                self.expect("does not accept forms from other sites", within="body")
        self.open("/snapshots/create")
        self.browser.select("main [name=form_token]", "e.value = 'wrong'")
        self.browser.follow("#confirm")
        self.expect("The form has expired")
        self.assertEqual(self.snapshot_jobs(), [])
        self.open("/snapshots/create")
        self.browser.follow("#confirm")
        self.assertEqual(len(self.snapshot_jobs()), 1)

    def test_another_origin_cannot_frame_or_read_a_page(self) -> None:
        with self.other_site(f'<iframe src="{self.url()}"></iframe>') as port:
            self.browser.open(f"http://127.0.0.1:{port}/")
            self.assertIn("frame-ancestors", str(self.browser.take_errors()))
            read = "return fetch(arguments[0]).then((response) => response.text(), (error) => error.name)"
            self.assertEqual(self.browser.script(read, self.url("/keys")), "TypeError")

    def test_an_unknown_host_name_is_refused(self) -> None:
        self.browser.open(self.url().replace("127.0.0.1", ALIAS))
        self.assertEqual(self.browser.status, 421)
        self.expect("console.hosts", within="body")

    def test_the_policy_blocks_an_inline_script(self) -> None:
        self.open("/snapshots/create")
        self.browser.script("document.body.setAttribute('onclick', 'window.hasRun = true')")
        self.browser.click("h1")
        self.assertIsNone(self.browser.script("return window.hasRun"))
        self.assertIn("Content Security Policy", str(self.browser.take_errors()))


class Login(AccessTest):
    cluster_type = DevCluster
    accept_any_certificate = True

    @classmethod
    def prepare(cls) -> None:
        cls.cluster.start_dev("--secure", "--data-dir=data", "--set=tls.http=require")
        for variable, name in [("CACERT", "ca.crt"), ("CERT", "admin.crt"), ("KEY", "admin.key")]:
            cls.cluster.environment[f"HOLDFAST_{variable}"] = f"data/tls/{name}"
        cls.cluster.add_host("host-1")
        for namespace in ["team-a", "team-b"]:
            cls.cluster.output("namespaces", "create", namespace)
            cls.cluster.apply(sleeper(f"{namespace}-app", f'namespace = "{namespace}"'), "--wait")

    def setUp(self) -> None:
        super().setUp()
        self.browser.devtools("Network.clearBrowserCookies")

    def submit(self, token: str) -> None:
        self.browser.fill("[name=token]", token)
        self.browser.follow("button", "Log in")

    def log_in(self, name: str, role: str, *arguments: str, path: str = "") -> str:
        token = self.cluster.output("auth", "token", "create", name, "--role", role, *arguments).strip()
        self.open(path)
        self.submit(token)
        self.expect(f"token:{name}", within="#principal")
        # The login form has status 401, which the browser logs.
        self.browser.take_errors()
        return token

    def test_every_section_needs_a_login(self) -> None:
        self.assertRegex(self.url(), "^https://")
        for section in [*SECTIONS, "/snapshots/create"]:
            self.open(section)
            self.check_page(401)
            self.assertEqual(self.browser.text("h1"), "Log in")
        self.submit("wrong")
        self.assertEqual((self.browser.status, len(self.browser.select("main .notice.bad"))), (401, 1))

    def test_an_administrator_logs_in_acts_and_logs_out(self) -> None:
        token = self.log_in("ann", "admin", path="/services?namespace=team-a")
        self.assertEqual(self.browser.url, self.url("/services?namespace=team-a"))
        [cookie] = self.browser.command("/cookie")
        self.assertTrue(cookie["httpOnly"] and cookie["secure"] and token not in cookie["value"], cookie)
        self.open("/snapshots/create")
        self.browser.follow("#confirm")
        self.expect("The cluster accepted the request.", within="#done")
        self.open("/audit")
        self.expect_row("token:ann", "Snapshots/Create")
        self.expect_row("token:ann", "console/Login")
        self.browser.follow("#logout")
        self.assertEqual(self.browser.text("h1"), "Log in")
        self.browser.command("/cookie", {"cookie": cookie})
        self.open("/audit")
        self.assertEqual(self.browser.status, 401)

    def test_a_client_certificate_logs_in(self) -> None:
        tls = self.cluster.dir / "data/tls"
        context = ssl.create_default_context(cafile=tls / "ca.crt")
        context.load_cert_chain(tls / "admin.crt", tls / "admin.key")
        with request(self.url("/services"), tls=context) as response:
            self.assertRegex(response.read().decode(), "(?s)user:admin.*team-a-app")
        until(
            "the login is audited",
            lambda: "by client certificate" in self.cluster.output("audit", "--export"),
        )

    def test_a_viewer_cannot_act(self) -> None:
        self.log_in("bob", "viewer")
        for url in self.crawl(forbidden="/audit"):
            self.assertEqual(self.browser.select("a.action"), [], url)
        jobs = self.snapshot_jobs()
        self.open("/snapshots/create")
        self.browser.follow("#confirm")
        self.expect("The cluster refused the request", "token:bob lacks")
        self.assertEqual((self.browser.status, self.snapshot_jobs()), (403, jobs))

    def test_a_tenant_sees_only_its_namespace(self) -> None:
        self.log_in("cy", "operator", "-n", "team-a", path="/services")
        self.expect("team-a-app")
        for section in SECTIONS:
            self.open(section)
            self.assertNotIn("team-b", self.browser.select("html", "e.outerHTML")[0], section)
        for path in ["/services/team-b/team-b-app", "/keys?namespace=team-b"]:
            self.open(path)
            self.assertEqual(self.browser.status, 403, path)

    def test_a_revocation_ends_an_open_page(self) -> None:
        self.log_in("dee", "viewer", path="/services")
        self.await_updates()
        self.cluster.output("auth", "token", "revoke", "dee")
        until("the login form replaces the page", lambda: self.browser.text("h1") == "Log in", 45)
