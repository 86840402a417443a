"""Runs every command against a live cluster and records its machine-readable interfaces.

The result is a set of lines, such as `json status .nodes: number` or `metric holdfast_leaders gauge`.
"""

import json
import re

from tests.compat.harness import free_address, http_get, until
from tests.compat.wire import Channel

TYPES = {bool: "boolean", int: "number", float: "number", str: "string", list: "array", dict: "object"}
QUEUE = 'name = "queue"\ndriver = "queue"\nexternal = true\ninstances = {}\n'

# The tour cannot provoke these reliably, so only the reference of the metrics is checked for them.
RARE_METRICS = ["snapshot_fetched_bytes", "snapshot_retries", "snapshot_under_way", "snapshot_waiting"]

# Scripts compare these keys with constants, so the constants are recorded too.
ENUMERATED = ["state", "role", "detector", "health", "phase", "desired", "wish", "mode", "balance"]


def shape(value, path, values):
    if value is not None:
        yield f"{path}: {TYPES[type(value)]}"
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}.{key}"
            yield from shape(item, f"{path}.{key}", values)
            if values and key in ENUMERATED and isinstance(item, str):
                yield f"{path}.{key} = {item}"
    elif isinstance(value, list):
        for item in value:
            yield from shape(item, f"{path}[]", values)


class Tour:
    def __init__(self, sandbox, expected=()):
        """Output that trails the cluster's state is polled until it has shown its `expected` lines."""
        self.sandbox = sandbox
        self.expected = set(expected)
        self.lines = set()

    def record(self, command, *arguments, values=False):
        """Runs a command with JSON output. `values` is for output that does not depend on timing."""
        result = self.sandbox.run("-o", "json", *command.split(), *arguments)
        assert result.returncode == 0, f"{command} {arguments}: {result.stderr}{result.stdout}"
        return self.parse(command, result.stdout, values)

    def observe(self, command, *arguments):
        """Polls a read-only command, which must show all of its expected keys and values at this point."""

        def complete():
            document = self.record(command, *arguments, values=True)
            self.assert_recorded(f"json {command} $")
            return document

        return until(f"`{command}` prints its released keys and values", complete)

    def assert_recorded(self, *prefixes):
        missing = sorted(line for line in self.expected - self.lines if line.startswith(prefixes))
        assert not missing, f"missing {missing}"

    def parse(self, command, text, values=False):
        document = None
        while text := text.lstrip():
            document, end = json.JSONDecoder().raw_decode(text)
            self.lines.update(shape(document, f"json {command} $", values))
            text = text[end:]
        return document

    def instance_file(self, name):
        text = "".join(path.read_text() for path in self.sandbox.dir.glob(f"host-*/instances/*/data/{name}"))
        assert text.endswith(("\n", "}")), f"{name} has not been written"
        return text

    def record_variables(self, kind):
        """Reads the output of `env` from the file `kind` in the data of a component's instance."""
        names = re.findall(r"^(?:HOLDFAST_|PORT|PRIMARY_)\w*", self.instance_file(kind), re.M)
        self.lines.update(f"instance variable of a component's {kind} {name}" for name in names)

    def run(self, rpcs):
        self.start()
        self.namespaces()
        self.services()
        self.jobs()
        self.snapshots()
        self.teardown_services()
        self.partitions()
        self.rpcs(rpcs)
        self.routes()
        self.repository_outage()
        return {line for line in self.lines if not any(f"holdfast_{name}" in line for name in RARE_METRICS)}

    def start(self):
        self.record("config default")
        self.record("config check", "--listen-client", free_address())
        self.record("init", "--data-dir", "node-1", "--partitions", 1)
        self.repository = self.sandbox.dir / "repository"
        self.settings = ["--set", f"snapshots.repository=file://{self.repository}"]
        self.settings += ["--set", "snapshots.retry_budget_ms=200"]
        for number in [1, 2, 3]:
            self.sandbox.serve(f"node-{number}", *self.settings)
        self.sandbox.agent("host-a", "a")
        self.sandbox.wait_replicated(3)
        self.record("partitions freeze")
        for command in ["status", "nodes", "nodes list", "partitions", "partitions list"]:
            self.observe(command)
        self.record("nodes add")

    def namespaces(self):
        self.record("namespaces create", "team-a", "--quota", "1GiB")
        self.record("namespaces set", "team-a", "--retain", "30m")
        self.record("namespaces")
        self.record("namespaces list")

    def services(self):
        file = self.sandbox.web_service(1)
        self.record("service apply", file, "--dry-run")
        self.record("service apply", file, "--wait")
        for command in ["service", "service list", "host", "host list"]:
            self.observe(command)
        for command in ["service get", "service describe", "service logs"]:
            self.observe(command, "web")
        instance = self.observe("instance list", "web")["instances"][0]["id"]
        self.observe("instance describe", "web", instance)
        for start in (self.sandbox.dir / "starts").iterdir():
            names = re.findall(r"^(?:HOLDFAST_|PORT).*", start.read_text(), re.M)
            self.lines.update(f"instance variable {name}" for name in names)
        self.record("service restart", "web", "--wait")
        operation = self.record("operation list", "web")["operations"][-1]["id"]
        self.record("operation show", "web", operation)
        for instances in [1, 2]:
            self.record("service apply", self.sandbox.write("queue.toml", QUEUE.format(instances)))
        self.record("service history", "queue")
        self.record("service diff", "queue")
        self.record("service rollback", "queue", "--to", 1)
        self.record("service scale", "queue", 3)
        self.record("service pause", "queue")
        self.record("service resume", "queue")
        operation = until("an operation has begun", self.begin_operation)
        self.record("operation cancel", "queue", operation, values=True)

    def begin_operation(self):
        """Both calls are idempotent, so they can be repeated if an election interrupts them."""
        with Channel(self.sandbox.controllers[0].client) as channel:
            queue = {1: "default", 2: "queue"}
            epoch = channel.call("holdfast.v1.Services/ClaimOwner", {**queue, 3: "me", 4: 60_000}).number(1)
            begun = channel.call("holdfast.v1.Operations/Begin", {**queue, 3: epoch, 4: "copy", 5: "token"})
        return begun.number(1)

    def jobs(self):
        for _ in range(4):
            job = self.record("job submit", "queue", "data", values=True)["id"]
        self.record("job cancel", "queue", job, values=True)
        for program in ["cat", "false"]:
            self.sandbox.run("job", "work", "queue", "--once", "--", program)
        self.record("job show", "queue", 1, values=True)
        self.record("job list", "queue", values=True)

    def snapshots(self):
        first = self.record("snapshot create", "--wait", "--label", "why=test")
        self.record("snapshot watch", first["job"])
        self.record("snapshot jobs", values=True)
        self.record("snapshot list")
        self.record("snapshot verify", values=True)
        for command in ["snapshot show", "snapshot pin", "snapshot unpin"]:
            self.record(command, "latest")
        self.record("restore", "--from", self.repository, "--dry-run")
        self.record("restore", "--from", self.repository, "--data-dir", "restored")
        self.record("restore", "--namespace", "team-a", "--as", "team-b")
        self.record("restore", "--namespace", "default/queue", "--as", "default/queue-b")
        self.record("namespaces delete", "team-b", "--yes")
        self.record("snapshot create", "--wait")
        self.record("snapshot diff", first["set"], "latest")
        self.record("snapshot schedule", "--keep", 1, "--window", "22:30-6")
        self.record("snapshot prune", "--dry-run")
        self.record("snapshot limits", "--concurrency", 1)
        # This job waits for a log index that is never reached, so it is still running when it is cancelled.
        self.record("snapshot cancel", self.record("snapshot create", "--min-log-id", 10**9)["job"])

    def teardown_services(self):
        watch = self.sandbox.spawn("watch", "-o", "json", "service", "watch", "web")
        # The log also holds stderr, where a slow request prints a notice.
        json_line = re.compile(r"^\{.*\n", re.M)
        view = until("the watch prints the service", lambda: json_line.search(watch.log.read_text()))
        watch.stop()
        self.parse("service watch", view[0])
        instance = self.record("instance list", "web")["instances"][0]["id"]
        for command in ["instance offline", "instance online", "instance replace"]:
            self.record(command, "web", instance)

        def replacement():
            instances = self.sandbox.json("instance", "list", "web")["instances"]
            return max({each["id"] for each in instances} - {instance}, default=None)

        self.record("instance remove", "web", until("the instance is replaced", replacement))
        self.record("service delete", "web", "--yes", "--wait")
        self.record("host drain", "host-a")
        self.record("host undrain", "host-a")
        next(process for process in self.sandbox.processes if process.name == "host-a").stop()
        until("the host is removed", lambda: self.record("host remove", "host-a", "--yes"))

    def partitions(self):
        self.observe("partitions show", 1)
        self.record("partitions check", 1)
        self.record("partitions check")

        # A transfer is refused while its target lags, and an election can undo it.
        def planned_moves():
            for partition in [0, 1]:
                self.record("partitions transfer", partition, "--to", 1)
            return self.record("partitions balance", "--dry-run")["moves"]

        until("the leaders are unbalanced", planned_moves)
        fourth = self.sandbox.serve("node-4", *self.settings)
        replica = self.record("partitions add-replica", 1, "--node", 4, "--learner")["replica"]
        self.record("partitions promote", 1, "--replica", replica)
        self.record("partitions remove-replica", 1, "--replica", replica)
        self.record("partitions move", 1, "--from", 3, "--to", 4)
        self.record("partitions thaw")
        self.record("nodes drain", 4, "--detach")
        self.record("nodes undrain", 4)
        self.record("nodes drain", 4)
        self.metrics()
        self.sandbox.controllers.remove(fourth)
        self.record("nodes remove", 4)

    def rpcs(self, methods):
        """Sends an empty request to each method on the client port. Only UNIMPLEMENTED counts as missing."""

        def served(method):
            with Channel(self.sandbox.controllers[0].client) as channel:
                # Without a name, Lock would wait for the lease of the nameless Campaign to expire.
                return channel.implements(method, {1: "lock"} if method.endswith("/Lock") else {})

        assert not served("holdfast.v1.Cluster/Unknown") and not served("unknown.Service/Unknown")
        self.lines.update(f"served {method}" for method in methods if served(method))

    def routes(self):
        def responded():
            for path in ["/metrics", "/livez", "/readyz"]:
                self.lines.add(f"http GET {path} {http_get(self.sandbox.controllers[0].http, path)[0]}")
            self.assert_recorded("http ")
            return True

        until("the HTTP routes respond", responded)

    def metrics(self):
        for controller in self.sandbox.controllers:
            self.scrape(controller.http)

    def await_metrics(self, addresses):
        def scraped():
            for address in addresses:
                self.scrape(address)
            self.assert_recorded("metric ", "series ")
            return True

        until("the released metrics are served", scraped)

    def scrape(self, address):
        text = http_get(address, "/metrics")[1]
        self.lines.update(f"metric {typed}" for typed in re.findall(r"^# TYPE (.*)", text, re.M))
        for name, labels in re.findall(r"^(\w+)(\S*) ", text, re.M):
            self.lines.add(f"series {name}")
            for label, value in re.findall(r'(\w+)="(.*?)"', labels):
                self.lines.add(f"series {name} {label}")
                if label in ["kind", "state"]:
                    self.lines.add(f"series {name} {label}={value}")

    def repository_outage(self):
        """Some metrics have no series until a snapshot has failed."""
        self.repository.rename(self.sandbox.dir / "moved")
        self.repository.touch()
        # The command fails if the job has already failed when it first reports.
        self.sandbox.run("snapshot", "create")
        names = ["repository_failures", "snapshot_failures"]

        def reported():
            self.metrics()
            missing = [n for n in names if not any(f"metric holdfast_{n} " in line for line in self.lines)]
            assert not missing, missing
            self.assert_recorded("metric ", "series ")
            return True

        until("the outage shows in the metrics", reported)
