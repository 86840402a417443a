"""Runs Prometheus with the shipped rules against a cluster with TLS, an agent and a load balancer."""

import math
import re
import shutil
import signal
import time
import urllib.error
import urllib.parse

from tests.compat.harness import free_address
from tests.integration.monitoring.monitoring import DEPLOY, RULES, dashboard
from tests.integration.store import StoreTest, request_json

# A busy machine can meet the conditions of these alerts, though not for long enough to fire them.
LOAD_DEPENDENT = {"HoldfastWritesSlow", "HoldfastDiskSlow", "HoldfastDiskSpaceLow"}
VARIABLES = {"$cluster": "main", "$__rate_interval": "1m"}
# The smallest service that has a primary, backups, drills, an archive and metrics.
METRICS = """connections=1 max_connections=9 volume_bytes=1 max_volume_bytes=9 \
memory_bytes=1 max_memory_bytes=9 transaction_id_age=1 retained_wal_bytes=1"""
DATABASE = f"""
name = "db"
backup = {{ every = "1h", drill_every = 100 }}
[components.db]
command = 'mkdir -p $HOLDFAST_SPOOL; touch $HOLDFAST_SPOOL/1; exec sleep infinity'
ports.sql = 0
volume = {{}}
instances = 2
roles.election = "self"
roles.acks = 1
roles.probe = '''
if [ $HOLDFAST_ORDINAL = 0 ]; then echo role=primary position=1
else echo role=replica position=1 upstream=$HOLDFAST_PEERS linked=true; fi
'''
hooks.dump = "echo data >$HOLDFAST_BACKUP_FILE; echo archive_from=1"
hooks.load = "true"
hooks.metrics = "echo {METRICS}"
archive = {{}}
"""
TASK = """
name = "report"
command = ["true"]
task = {}
"""
APPLICATION = """
name = "cart"
external = true
[entities]
"""


class PrometheusTest(StoreTest):
    def start_cluster(self):
        """Starts the cluster with two ready services and a snapshot. Returns the addresses to scrape."""
        self.start_store(secure=True, repository=True)
        sandbox = self.sandbox
        hosts = [free_address(), free_address()]
        sandbox.spawn("agent", "agent", "--name", "host", "--data-dir", "host", "--listen-http", hosts[0])
        sandbox.output("service", "apply", sandbox.web_service(1), "--wait")
        sandbox.output("service", "apply", sandbox.write("db.toml", DATABASE), "--wait")
        listen = ["--listen", free_address(), "--listen-http", hosts[1]]
        listen += ["--tls-cert=tls/node.crt", "--tls-key=tls/node.key"]
        sandbox.spawn("lb", "lb", "--service", "web", "--data-dir", "lb", *listen)
        sandbox.output("snapshot", "create", "--wait")
        return [node.http for node in sandbox.controllers] + hosts

    def start_prometheus(self, program, targets):
        """Uses the example configuration, with these targets and shorter intervals."""
        example = (DEPLOY / "prometheus.yml").read_text().replace("15s", "2s")
        config, replaced = re.subn(r"10\.0\.[\d.]+:\d+", lambda _: targets.pop(0), example)
        self.assertEqual(re.findall(r'"([\d.]+):\d+"', config), ["127.0.0.1"] * replaced)
        shutil.copy(RULES, self.sandbox.dir)
        self.address = free_address()
        self.spawn(
            "prometheus",
            program,
            f"--config.file={self.sandbox.write('prometheus.yml', config)}",
            "--storage.tsdb.path=prometheus",
            f"--web.listen-address={self.address}",
        )
        self.wait("all targets are scraped", lambda: len(self.query("up == 1")) == replaced)

    def api(self, path, **parameters):
        response = request_json(f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}")
        return response["data"]

    def query(self, expression):
        for name, value in VARIABLES.items():
            expression = expression.replace(name, value)
        return [float(series["value"][1]) for series in self.api("query", query=expression)["result"]]

    def alerts(self, state):
        found = self.api("alerts")["alerts"]
        return {alert["labels"]["alertname"]: alert for alert in found if alert["state"] == state}

    def send_requests(self):
        """Sends a write and a request that fails to each controller."""
        for node in self.sandbox.controllers:
            url = f"https://{node.client}/v3/kv/put"
            request_json(url, {"key": "a2V5", "value": "dmFsdWU="}, tls=self.admin_tls)
            with self.assertRaises(urllib.error.HTTPError):
                request_json(url, {"key": ""}, tls=self.admin_tls)

    def stat(self, title):
        (panel,) = [panel for panel in dashboard()["panels"] if panel["title"] == title]
        (value,) = self.query(panel["targets"][0]["expr"])
        return value

    def check_dashboard(self):
        queries = [target["expr"] for panel in dashboard()["panels"] for target in panel.get("targets", [])]
        self.assertTrue(queries)

        def has_data():
            self.send_requests()
            for query in queries[:]:
                values = self.query(query)
                assert values and all(map(math.isfinite, values)), f"{query} returns {values}"
                queries.remove(query)
            return True

        self.wait("every query of the dashboard returns data", has_data)
        for title in ["Nodes down", "No quorum", "Services down", "Parked messages"]:
            self.assertEqual(self.stat(title), 0, title)
        self.assertLess(self.stat("Snapshot age"), time.monotonic() - self.started)
        self.assertEqual(self.query('sum(holdfast_services{health="ready"})'), [2])

    def check_rules(self):
        """Every rule can be evaluated and selects series that exist, and the healthy cluster meets none."""
        self.sandbox.output("service", "apply", self.sandbox.write("cart.toml", APPLICATION))
        self.sandbox.output("service", "apply", self.sandbox.write("report.toml", TASK))
        for name in ["entity_backlog_ratio", "task_failed", "service_member_metric", "service_drill_failed"]:
            self.wait(f"{name} has series", lambda name=name: self.query(f"holdfast_{name}"))
        rules = [rule for group in self.api("rules")["groups"] for rule in group["rules"]]
        self.assertEqual({rule["health"] for rule in rules}, {"ok"})
        for rule in rules:
            # The series of an error code exists only after such an error.
            query = re.sub(r"\{code=~.*?\}", "", rule["query"])
            for selector in re.findall(r"\b(?:holdfast_\w+|up\b)(?:\{.*?\})?", query):
                # A webhook needs Kubernetes.
                if not selector.startswith("holdfast_webhook_"):
                    self.assertTrue(self.query(selector), f"{rule['name']}: {selector}")
        self.assertEqual(self.alerts("firing"), {})
        self.wait("no alert is pending", lambda: self.alerts("pending").keys() <= LOAD_DEPENDENT)

    def wait_firing(self, name):
        return self.wait(f"{name} fires", lambda: self.alerts("firing").get(name))

    def test_the_dashboard_has_data_and_alerts_fire_when_nodes_die(self):
        program = self.require("prometheus", "monitoring")
        self.started = time.monotonic()
        self.start_prometheus(program, self.start_cluster())
        self.check_dashboard()
        self.check_rules()

        _, second, third = self.sandbox.controllers
        third.stop(signal.SIGKILL)
        summary = self.wait_firing("HoldfastNodeDown")["annotations"]["summary"]
        self.assertEqual(summary, f"Prometheus cannot scrape the controller {third.http}.")
        summary = self.wait_firing("HoldfastNodeUnreachable")["annotations"]["summary"]
        self.assertEqual(summary, "Node 3 is unreachable from 2 of the other controllers.")
        self.assertEqual(len(self.alerts("firing")), 2)
        self.assertEqual((self.stat("Nodes down"), self.stat("No quorum")), (1, 0))

        second.stop(signal.SIGKILL)
        summary = self.wait_firing("HoldfastQuorumLost")["annotations"]["summary"]
        self.assertEqual(summary, "5 partitions have no leader with a quorum.")

        second.start(self.sandbox.binary)
        self.restart(third)
        self.wait("the alerts are resolved", lambda: not self.alerts("firing"))
