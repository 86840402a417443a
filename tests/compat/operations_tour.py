"""A tour of joining, recipes, moves, invocations and restores. `tour.py` describes the result."""

import json

from tests.compat import applications, archive_fixture, cluster_fixture
from tests.compat.cluster_fixture import encoded, etcd
from tests.compat.harness import GOLDEN, RELEASE, free_address, http_get, until
from tests.compat.invocations import Shop
from tests.compat.tour import Tour

RECIPE = GOLDEN / RELEASE / "own-recipe"
STORE = f"""
name = "store"
[components.store]
recipe = "{RECIPE}"
password = "password"
archive = {{}}
settings = {{ size = %d }}
"""
UNPLACEABLE = """
name = "unplaceable"
command = ["sleep", "86400"]
sites = ["east"]
resources = { cpu = 64, memory = "1TiB" }
devices = { gpu = 1 }
placement = { labels = { disk = "ssd" } }
"""

CONSOLE_PAGES = ["/cluster/moves", "/cluster/nodes/1", "/entities/default/shop", "/assets/icon.svg"]


class OperationsTour(Tour):
    def run(self):
        self.start()
        self.join()
        self.recipes()
        self.capacity()
        self.moves()
        self.invocations()
        self.database()
        self.routes()
        self.await_metrics(self.monitored)
        self.restores()
        self.orphans()
        return self.lines

    def start(self):
        """The controller issues certificates, and also accepts plaintext."""
        sandbox = self.sandbox
        sandbox.output("tls", "keygen", "keyring")
        sandbox.output("tls", "init")
        sandbox.output("tls", "issue", "controller", "node-1", "--host", "127.0.0.1")
        files = {"ca": "ca.crt", "ca_key": "ca.key", "cert": "node-1.crt", "key": "node-1.key"}
        tls = [f"--set=tls.{key}=tls/{name}" for key, name in files.items()]
        self.settings = [*cluster_fixture.settings(sandbox), *tls, "--set=tls.client=allow"]
        sandbox.cluster(1, 1, *self.settings, *archive_fixture.SETTINGS)
        archive_fixture.await_base_set(sandbox)
        self.record("namespace create", "team-a")
        etcd(sandbox, "team-a", "kv/put", {"key": encoded("a"), "value": encoded("b")})
        self.before_services = archive_fixture.await_archive(sandbox)
        self.monitored = [sandbox.controllers[0].http]

    def join(self):
        sandbox = self.sandbox
        token = self.record("tls token", "agent", "host-a")["secret"]
        self.record("auth token list")
        joined = sandbox.run(
            "-o", "json", "tls", "join", "--dir", "joined", environment={"HOLDFAST_JOIN_TOKEN": token}
        )
        self.parse("tls join", joined.stdout)
        self.monitored.append(free_address())
        credentials = ["--cacert=joined/ca.crt", "--cert=joined/tls.crt", "--key=joined/tls.key"]
        sandbox.output("site", "add", "east")
        sandbox.start_agent("host-a", "--site=east", "--listen-http", self.monitored[-1], *credentials)
        sandbox.wait_for_hosts()
        until(
            "the agent has reported its certificate", lambda: "host-a" in json.dumps(sandbox.json("status"))
        )
        self.observe("status")

    def recipes(self):
        self.record("recipe")
        self.record("recipe list")
        self.record("recipe show", "postgres")
        self.record("recipe export", "redis", "exported")

    def capacity(self):
        self.sandbox.output("service", "apply", self.sandbox.write("unplaceable.toml", UNPLACEABLE))
        until("an instance is pending", lambda: self.sandbox.json("host", "capacity")["pending"])
        self.observe("host capacity")
        self.observe("service explain", "unplaceable")

    def moves(self):
        self.record("namespace move", "team-a", "--dry-run")
        target = self.record("namespace move", "team-a")["target"]
        self.record("partition merge", target, "--into", 1)
        self.record("partition split", 1)
        # A move waits for a snapshot set, and this one waits for a log index that is never reached.
        job = self.sandbox.json("snapshot", "create", "--min-log-id", 10**9)["job"]
        self.record("partition cancel-move", self.record("namespace move", "team-a", "--no-wait")["id"])
        self.sandbox.output("snapshot", "cancel", job)
        self.observe("partition moves")
        for setting in ["on", "off"]:
            self.record("partition auto", setting)
        for command in ["partition auto", "node list", "partition list", "namespace list"]:
            self.observe(command)

    def database(self):
        """Runs a recipe whose hooks record their variables."""
        sandbox = self.sandbox
        sandbox.output("secret", "set", "password", "--generate")
        for size in [1, 2]:
            self.record("service apply", sandbox.write("store.toml", STORE % size), "--wait")
        until(
            "the base backup is complete",
            lambda: sandbox.json("service", "backup", "list", "store")["backups"],
        )
        until("a file is archived", lambda: list(sandbox.dir.glob("repository/backups/**/archive/*/*/*")))
        self.record("service maintenance", "store", "on")
        for command in ["service topology", "service describe", "service backup list", "instance list"]:
            self.observe(command, "store")
        self.record("service maintenance", "store", "off")
        self.record("service switchover", "store")
        self.record("service backup restore", "store", "--time", "latest", "--name", "copy", "--wait")
        for action in ["start", "fence", "promote", "follow", "validate", "reconfigure", "dump", "load"]:
            until(f"`{action}` has run", lambda action=action: self.instance_file(action))
            self.record_variables(action)

    def invocations(self):
        sandbox = self.sandbox
        shop = Shop(sandbox, "shop", applications.python_program("durable", RELEASE, sandbox.binary))
        shop.declare()
        self.monitored.append(shop.start_member("SHOP_FAULTS=1").http)
        sandbox.output(*shop.call("done"))
        for order in ["parked", "endless", "cancelled", "retried"]:
            sandbox.output(*shop.call(order), "--send")
        until("an order is parked", lambda: shop.get("order/parked")["parked"])
        for order in ["endless", "cancelled", "retried"]:
            until(
                "an order sleeps",
                lambda order=order: (shop.get(f"order/{order}")["running"] or {}).get("delay_ms", 0) > 1000,
            )
        self.record("entity invocations", "shop")
        self.record("entity invocations", "shop", "--journal")
        for command in ["entity list", "entity parked list", "entity shards"]:
            self.observe(command, "shop")
        self.record("service describe", "shop")
        for order in ["done", "parked", "endless"]:
            self.record("entity get", "shop", f"order/{order}")
            result = sandbox.run("-o", "json", *shop.command("result", order, f"place-{order}"))
            self.parse("entity result", result.stdout, values=True)
            self.lines.add(f"exit status of entity result for the order `{order}`: {result.returncode}")
        self.record("entity cancel", "shop", "order/cancelled", "--request-id", "place-cancelled")
        self.record(
            "entity cancel",
            "shop",
            "order/endless",
            shop.get("order/endless")["running"]["id"],
            "--force",
            "--yes",
        )
        self.record("entity parked retry", "shop", "order/parked", "--force")
        sandbox.output("entity", "call", "shop", "stock/a", "take", 1, "--send", "--delay", "1d")
        self.record("entity purge", "shop", "stock/a", "--method", "take", "--yes")

    def routes(self):
        def responded():
            for page in CONSOLE_PAGES:
                status, _ = http_get(self.sandbox.controllers[0].http, f"/console{page}")
                self.lines.add(f"http controller GET /console{page} {status}")
            self.assert_recorded("http ")
            return True

        until("the HTTP routes respond", responded)

    def restores(self):
        self.observe("snapshot list")
        self.record("snapshot verify")
        self.record("restore", "--namespace", "team-a", "--as", "team-b", "--to", self.before_services)
        self.record("restore", "--namespace", "team-a", "--as", "team-c", "--to-revision", 2)
        # A cluster with a keyring encrypts its sets, as CHANGELOG.md says.
        source = ["--from", "repository", "--keyring", "keyring"]
        self.record("restore", *source, "--to", "latest", "--dry-run")
        self.record("restore", *source, "--to", self.before_services, "--data-dir", "restored")

    def orphans(self):
        """The restored cluster does not know the services on the agent's host."""
        sandbox = self.sandbox
        (controller,) = sandbox.controllers
        controller.stop()
        controller.arguments[controller.arguments.index("--data-dir") + 1] = "restored"
        controller.start()
        controller.wait_ready()
        until("there are two orphans", lambda: len(sandbox.json("host", "orphans")["orphans"]) == 2)
        for command in ["host orphans", "host orphans list", "host list"]:
            self.observe(command)
        self.record("host orphans stop", "host-a", "default/store")
        # An agent keeps a copy of its instances' secrets outside its directory until they are removed.
        for service in ["store", "copy"]:
            self.record("host orphans delete", "host-a", f"default/{service}", "--yes")
        until("the orphans are gone", lambda: not sandbox.json("host", "orphans")["orphans"])
