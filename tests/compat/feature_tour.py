"""A tour of databases, sites, changes, the guard, entities and access. `tour.py` describes the result."""

from tests.compat import applications
from tests.compat.applications import free_port, http_post
from tests.compat.harness import GOLDEN, RELEASE, free_address, http_get, until
from tests.compat.tour import Tour

WAVES = """
name = "waves"
command = ["sleep", "86400"]
environment = { RELEASE = "%s" }
instances = 2
sites = ["east", "west"]
volume = {}
traffic = { drain = "100ms" }
update = { bake = "100ms", waves = ["1 instance", "approve", "rest"] }
guard = { max_unavailable = 2, blast_radius = { instances = 100, per = "1h" } }
"""
VARIABLES = """
name = "variables"
[components.one]
command = 'env > instance; cp "$HOLDFAST_TOPOLOGY" topology; exec sleep 86400'
ports = { main = %d }
hooks = { bootstrap = 'env > hook' }
update = { bake = "100ms" }
traffic = { drain = "100ms" }
"""

# The tour provokes no sample of these metrics of agents, load balancers and the webhook. Their names,
# without the program's prefix, are checked in the binary.
UNSAMPLED_METRICS = [
    *["hook_failures", "responses", "rejections", "tcp_closed", "dns_responses", "tls_handshakes"],
    *["reviews", "review_seconds", "rejected_connections", "invalid_requests", "tls_reload_failed"],
]
SERVICE_PAGES = ["", "/instances", "/versions", "/autoscaler", "/events", "/volumes", "/logs", "/scale"]
CONSOLE_PAGES = [
    *["", "/audit", "/cluster", "/cluster/partitions/1", "/keys", "/keys/leases", "/services", "/snapshots"],
    *[
        "/changes",
        "/changes/default/waves",
        "/changes/default/waves/1",
        "/entities",
        "/entities/default/bank",
    ],
    *["/hosts", "/hosts/1", "/hosts/sites/east", "/assets/console.css", "/assets/console.js"],
    *[f"/services/default/cache{page}" for page in SERVICE_PAGES],
]
ETCD_PAGES = [
    *["/health", "/version", "/metrics", "/livez", "/livez/serializable_read", "/readyz"],
    *[f"/readyz/{check}" for check in ["data_corruption", "serializable_read", "linearizable_read"]],
]
# The routes of etcd's JSON gateway that take one request and return one response.
GATEWAY = {
    "kv": "range put deleterange txn compaction lease/leases lease/revoke lease/timetolive",
    "lease": "grant leases revoke timetolive",
    "cluster": "member/list",
    "maintenance": "status alarm hash",
    "lock": "unlock",
    "election": "leader proclaim resign",
    "auth": "status authenticate user/add user/get user/list user/delete user/changepw user/grant "
    "user/revoke role/add role/get role/list role/delete role/grant role/revoke",
}


class FeatureTour(Tour):
    def run(self):
        self.start()
        self.certificates()
        self.database()
        self.sites()
        self.changes()
        self.guard()
        self.entities()
        self.routes()
        self.await_metrics(self.monitored.values())
        self.teardown()
        self.access()
        self.recover()
        return self.lines

    def start(self):
        sandbox = self.sandbox
        self.record("tls keygen", "keyring")
        sandbox.cluster(1, 1, "--set", "auth.keyring=keyring", "--set", "console.show_data=true")
        self.record("site add", "east", "--label", "region=eu", "--weight", 2, "--capacity", 100)
        self.record("site add", "west")
        self.monitored = {"controller": sandbox.controllers[0].http}
        for name, site in [("host-a", "east"), ("host-b", "east"), ("host-c", "west")]:
            address = self.monitored["agent"] = free_address()
            sandbox.start_agent(name, "--site", site, "--listen-http", address)
        sandbox.wait_for_hosts()

    def certificates(self):
        self.record("tls init", "--dir", "tls")
        self.record("tls issue", "user", "ann", "--group", "team", "--dir", "tls")
        self.record("tls show", "tls/ann.crt")
        self.sandbox.environment["HOLDFAST_CONTEXTS"] = "contexts.toml"
        credentials = ["--cacert", "tls/ca.crt", "--cert", "tls/ann.crt", "--key", "tls/ann.key"]
        self.record("context set", "test", *credentials)
        for command in ["context use", "context show", "context env"]:
            self.record(command, "test")
        self.record("context list")
        self.record("context delete", "test")

    def database(self):
        listener = free_address()
        applications.start_redis(self.sandbox, listener)
        self.record("secret set", "unused", "--generate")
        self.record("secret list")
        self.record("secret reencrypt")
        self.record("secret delete", "unused", "--yes")
        address = self.monitored["lb"] = free_address()
        self.sandbox.spawn("lb", "lb", "--service", "cache", "--data-dir", "lb", "--listen-http", address)
        until("the load balancer reaches Redis", lambda: applications.redis(listener, "SET a b") == ["OK"])
        applications.redis_primary(self.sandbox)
        self.record("service switchover", "cache")
        applications.redis_primary(self.sandbox)
        for command in ["service topology", "service describe", "service explain", "instance list"]:
            self.observe(command, "cache")
        self.observe("volume list")
        self.record("service backup create", "cache", "--wait")
        backup = self.observe("service backup list", "cache")["backups"][-1]
        self.backup = f"default/cache/{backup['id']}"
        self.record("service backup drill", "cache", "--wait")
        copy = f'restore_from = "{self.backup}"\n' + applications.built_in_redis_recipe()
        copy = self.sandbox.write("copy.toml", copy.replace('name = "cache"', 'name = "copy"'))
        self.record("service apply", copy, "--dry-run")
        self.record("service convert", self.sandbox.write("task.yaml", "run: sleep 1\n"), "--name", "task")
        self.variables()

    def variables(self):
        """Records the variables of an instance of a component, and of one of its hooks."""
        self.sandbox.write("variables.toml", VARIABLES % free_port())
        self.sandbox.output("service", "apply", "variables.toml", "--wait")

        def recorded():
            for kind in ["instance", "hook"]:
                self.record_variables(kind)
            self.parse("HOLDFAST_TOPOLOGY", self.instance_file("topology"))
            return True

        until("the instance and its hook have run", recorded)

    def sites(self):
        self.observe("site list")
        self.observe("site describe", "east")
        self.record("site add", "spare")
        for command in ["site drain", "site undrain", "site remove"]:
            self.record(command, "spare")
        self.record("rebalance", "--dry-run", "--threshold", 100)

    def changes(self):
        self.sandbox.output("service", "apply", self.sandbox.write("waves.toml", WAVES % "one"), "--wait")
        self.record("change plan", "--file", self.sandbox.write("waves.toml", WAVES % "two"))
        self.sandbox.output("service", "apply", "waves.toml")

        def is_waiting():
            return "approval" in self.sandbox.json("change", "show", "waves")["reason"]

        until("the update waits for an approval", is_waiting)
        self.observe("change show", "waves")
        self.observe("change list", "waves")
        for command in ["change pause", "change resume", "change approve"]:
            self.record(command, "waves")
        self.record("change watch", "waves", 1)
        self.sandbox.output("service", "restart", "waves")
        until("the restart waits for an approval", is_waiting)
        self.record("change abort", "waves")

    def guard(self):
        self.record("guard policy set", "--file", GOLDEN / RELEASE / "policy.toml")
        self.record("guard policy list")
        self.record("guard policy get", "production")
        self.record("guard policy delete", "production", "--yes")
        self.record("guard check", "waves", "scale")
        self.record("guard freeze", "waves", "--reason", "test", "--for", "1h")
        self.parse("guard check", self.sandbox.run("-o", "json", "guard", "check", "waves", "scale").stdout)
        self.record("guard status", "waves")
        self.record("guard unfreeze", "waves")
        self.record("guard reset", "waves")

    def entities(self):
        sandbox = self.sandbox
        applications.declare_application(sandbox, "bank")
        program = applications.python_program("entities", RELEASE, sandbox.binary)
        applications.start_member(sandbox, program, "bank")
        self.record("entity call", "bank", "account/a", "deposit", 1)
        self.record("entity call", "bank", "branch/singleton", "open", '"account/child"')
        self.record("entity call", "bank", "account/a", "deposit", 1, "--send", "--delay", "1d")
        for command in ["entity parked retry", "entity parked drop"]:
            if command.endswith("retry"):
                self.record("entity call", "bank", "account/a", "fail", "--send")
            until("a message is parked", lambda: sandbox.json("entity", "get", "bank", "account/a")["parked"])
            self.record("entity get", "bank", "account/a")
            self.record("entity get", "bank", "account/child")
            self.record("entity list", "bank")
            self.record("entity parked list", "bank")
            self.record(command, "bank", "account/a", *(["--yes"] if command.endswith("drop") else []))
        self.observe("entity shards", "bank")
        self.record("entity resume", "bank", "account/child")
        self.record("entity delete", "bank", "account/child", "--yes")

    def routes(self):
        controller = self.sandbox.controllers[0]
        pages = [("controller", controller.http, f"/console{page}") for page in CONSOLE_PAGES]
        pages += [("client port", controller.client, page) for page in ETCD_PAGES]
        for name, address in self.monitored.items():
            pages += [(name, address, page) for page in ["/metrics", "/livez", "/readyz"]]

        def responded():
            for name, address, path in pages:
                status, body = http_get(address, path)
                self.lines.add(f"http {name} GET {path} {status}")
                if path in ["/health", "/version"]:
                    self.parse(f"GET {path}", body)
            self.posts(controller.client)
            self.assert_recorded("http ")
            return True

        until("the HTTP routes respond", responded)

    def posts(self, address):
        for prefix in ["v3", "v3beta"]:
            for path in [f"/{prefix}/{api}/{name}" for api in GATEWAY for name in GATEWAY[api].split()]:
                # An empty request is often invalid, but only a missing route has a response that is not JSON.
                if http_post(address, path, {})[1].startswith("{"):
                    self.lines.add(f"http client port POST {path}")
        assert not http_post(address, "/v3/kv/unknown", {})[1].startswith("{")
        for route in ["kv/put", "kv/range"]:
            self.parse(
                f"POST /v3/{route}", http_post(address, f"/v3/{route}", {"key": "YQ==", "value": "Yg=="})[1]
            )
        for call, argument in [
            ("deposit", 1),
            ("get?kind=read", None),
            ("get?kind=stale", None),
            ("deposit?kind=send&delay_ms=60000", 1),
            ("withdraw", 10**6),
            ("fail", None),
            ("unknown", None),
        ]:
            path = f"/v1/entities/default/bank/account/http/{call}"
            status, body = http_post(address, path, argument)
            self.lines.add(f"http client port POST {path} {status}")
            if status >= 400:
                self.parse("POST /v1/entities", body)

    def teardown(self):
        self.record("debug bundle", "--out", "bundle.tar.gz")
        self.sandbox.output("service", "scale", "waves", 1, "--force", "--wait")

        def retained():
            volumes = self.sandbox.json("volume", "list", "waves")["volumes"]
            return [volume["id"] for volume in volumes if volume["state"] == "retained"]

        (volume,) = until("a volume is retained", retained)
        self.record("volume delete", "waves", volume, "--yes")
        # An agent keeps a copy of its instances' secrets outside its directory until they are removed.
        self.sandbox.output("service", "delete", "cache", "--yes", "--wait")
        self.record("service backup restore", self.backup, "--name", "copy", "--no-listeners", "--wait")
        self.sandbox.output("service", "delete", "copy", "--yes", "--wait")
        self.record("service backup delete", self.backup, "--yes")

    def access(self):
        self.record("namespaces rate-limit", "default", 10_000, "--burst", 20_000)
        self.record("namespaces rate-limit")
        self.record("auth role apply", "deployer", "--file", GOLDEN / RELEASE / "role.toml")
        self.record("auth role show", "deployer")
        self.record("auth role list")
        self.record("auth bind", "user:ann", "deployer", "--namespace", "team-a")
        self.record("auth revoke", "user:bob")
        tokens = {name: self.record("auth token create", name, "--role", "admin")["secret"] for name in "ab"}
        for command in ["auth bindings", "auth token list", "auth status"]:
            self.record(command)
        self.sandbox.environment["HOLDFAST_TOKEN"] = tokens["a"]
        self.record("auth enable")
        self.record("auth whoami")
        self.record("auth can-i", "read", "services")
        override = self.record("guard override request", "waves", "--reason", "test")
        self.sandbox.environment["HOLDFAST_TOKEN"] = tokens["b"]
        self.record("guard override approve", "waves", override["id"])
        self.record("guard status", "waves")
        self.record("guard override revoke", "waves", override["id"])
        self.record("audit")
        self.record("auth disable")
        self.record("auth token revoke", "a")
        self.record("auth unrevoke", "user:bob")
        self.record("auth unbind", "user:ann", "deployer", "--namespace", "team-a")
        self.record("auth role delete", "deployer")

    def recover(self):
        self.sandbox.controllers[0].stop()
        self.record("recover", "--from", "node-1", "--dry-run")
        self.record("recover", "--from", "node-1", "--data-dir", "recovered")
