"""One load balancer for all services: host names, certificates, contested ports and outages."""

from __future__ import annotations

import signal
import ssl

from tests.compat.harness import checked, free_address, http_get, output, run, until
from tests.integration.drivers.hosts import Network, ServiceTest
from tests.integration.isolation import ROUTER, create_router


def server(greeting: str, traffic: str) -> str:
    return f"""
        command = '''
        mkdir -p .well-known/acme-challenge
        echo {greeting} | tee index.html >.well-known/acme-challenge/t
        exec busybox httpd -f -p $PORT
        '''
        ports.http = 0
        readiness = {{ http = "/", period = "200ms" }}
        update.bake = "1s"
        traffic = {{ {traffic} }}
    """


class AllServicesTest(ServiceTest):
    @classmethod
    def setUpClass(cls):
        create_router()
        cls.network = Network()
        cls.network.start_controllers()
        cls.network.add_machine("a").start_agent()
        cls.monitor = free_address()
        flags = ["--all", "--dns=127.0.0.1:53", f"--listen-http={cls.monitor}", "--data-dir=lb"]
        cls.lb = cls.network.spawn("lb", "lb", *flags, "--trusted-proxies=127.0.0.9")
        cls.network.output("namespace", "host-names", "default", "--allow", "*.example.test")

    def get(self, url: str, *flags: str) -> str:
        """Returns the body, the status and any redirect."""
        trusted = self.network.dir / "trusted.crt"
        options = ["--silent", "--connect-to", f"::{ROUTER}:", "--write-out", "%{http_code} %{redirect_url}"]
        return run("curl", *options, *(["--cacert", trusted] * trusted.exists()), *flags, url).stdout.strip()

    def await_page(self, url: str, expected: str) -> None:
        def is_served() -> bool:
            self.assertEqual(self.get(url), expected)
            return True

        until(f"{url} is served", is_served)

    def presented(self, name: str) -> str:
        shown = run("openssl", "s_client", "-connect", f"{ROUTER}:443", "-servername", name).stdout
        return shown[shown.find(ssl.PEM_HEADER) : shown.find(ssl.PEM_FOOTER)]

    def test_host_names_share_the_ports_each_with_its_certificate(self):
        for name in ["one", "two"]:
            self.network.set_secret(name, self.network.certificate(f"{name}.example.test"))
            self.apply(name, server(name, f'host_names = ["{name}.example.test"], certificate = "{name}"'))
        self.apply("plain", server("plain", 'host_names = ["plain.example.test"]'))
        self.await_page("http://Plain.example.test./", "plain\n200")
        for name in ["one", "two"]:
            self.await_page(f"https://{name}.example.test/", f"{name}\n200")
            self.assertEqual(self.get(f"https://{name}.example.test/", "--http1.1"), f"{name}\n200")
        self.assertEqual(self.get("http://one.example.test/a?b=c"), "308 https://one.example.test/a?b=c")
        terminated = ["--header", "X-Forwarded-Proto: https"]
        self.assertEqual(self.get("http://one.example.test/", *terminated), "308 https://one.example.test/")
        self.assertEqual(
            self.get("http://one.example.test/", *terminated, "--interface", "127.0.0.9"), "one\n200"
        )
        self.assertEqual(self.get("http://one.example.test/.well-known/acme-challenge/t"), "one\n200")
        self.assertRegex(self.get("http://other.example.test/"), "404$")
        self.assertEqual(self.get("https://plain.example.test/", "--insecure"), "000")
        self.assertRegex(
            self.get("https://one.example.test/", "--header", "Host: plain.example.test"), "421$"
        )
        metrics = http_get(self.monitor, "/metrics")[1]
        self.assertIn('holdfast_lb_responses_total{namespace="default",service="two",code="200"}', metrics)
        self.assertEqual(metrics.count("# TYPE holdfast_lb_responses "), 1)
        self.assertIn(
            "10.0.100.", output("busybox", "nslookup", "-type=a", "two.default.holdfast", "127.0.0.1")
        )

        renewed = self.network.certificate("one.example.test")
        self.network.set_secret("one", renewed)
        until("the new certificate is presented", lambda: self.presented("one.example.test") in renewed)
        self.network.set_secret("one", "no certificate")
        until(
            "a broken one is ignored",
            lambda: "ignoring a service's new certificate" in self.lb.log.read_text(),
        )
        self.await_ready("one", incarnation=1)

        controller = self.network.controllers[0]
        controller.stop(signal.SIGKILL)
        self.addCleanup(lambda: (controller.start(), controller.wait_ready()))
        self.assertEqual(self.lb.stop(), 0)
        self.lb.start()
        self.await_page("https://one.example.test/", "one\n200")
        self.assertEqual(http_get(self.monitor, "/readyz")[0], 200)

    def test_a_host_name_belongs_to_its_first_service_within_the_allowed_ones(self):
        claim = 'host_names = ["claimed.example.test"]'
        self.apply("first", server("first", claim))
        self.assertIn("belongs to service first", self.attempt("second", server("second", claim)).stderr)
        self.assertIn(
            "is not allowed", self.attempt("second", server("x", 'host_names = ["bank.test"]')).stderr
        )
        self.await_page("http://claimed.example.test/", "first\n200")
        self.network.output("service", "delete", "first", "--yes", "--wait")
        self.apply("second", server("second", claim))
        self.await_page("http://claimed.example.test/", "second\n200")

    def test_a_contested_port_stays_with_the_older_service(self):
        listen = f'listen = ["{ROUTER}:8080"]'
        self.apply("older", server("older", listen))
        applied = self.attempt("newer", server("newer", 'listen = ["0.0.0.0:8080"]'), "--wait")
        checked(applied)
        self.assertIn("also an address of service older", applied.stderr)
        self.await_text("also an address of service older", "service", "describe", "newer")
        self.lb.stop()
        self.lb.start()
        self.await_page("http://any:8080/", "older\n200")
        self.network.output("service", "delete", "older", "--yes", "--wait")
        self.await_page("http://any:8080/", "newer\n200")

    def test_a_request_wakes_a_service_that_has_scaled_to_zero(self):
        scaling = 'instances = { min = 0, max = 1, down_delay = "2s", window = "5s", target.requests = 10 }'
        self.apply("sleepy", server("awake", 'host_names = ["sleepy.example.test"]') + scaling)
        self.await_page("http://sleepy.example.test/", "awake\n200")
        until("it has scaled to zero", lambda: not self.instances("sleepy"))
        self.assertEqual(self.get("http://sleepy.example.test/"), "awake\n200")
