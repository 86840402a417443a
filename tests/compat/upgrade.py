"""A rolling upgrade from HOLDFAST_OLDER to HOLDFAST_BIN under load. scripts/test-upgrade.sh runs it.

The cluster has TLS and authorization. An HTTP service, Redis and an entity application run throughout.
Invocations are suspended, and a task's run stays open, across the upgrade.
"""

import contextlib
import http.client
import itertools
import json
import threading
import time
import unittest

from tests.compat import applications, tasks
from tests.compat.applications import redis
from tests.compat.harness import RELEASE, Sandbox, binary, free_address, http_get, until
from tests.compat.invocations import Shop
from tests.compat.secured import SecuredHosts
from tests.compat.wire import RpcError
from tests.compat.workflows import Office

PARTITIONS = 4
NAMESPACES = ["default", "team-a", "team-b"]
WEB = {1: "default", 2: "web"}

# (method, request, field number of its session). A session stores the rejection in replicated state,
# so versions that word it differently would diverge.
REJECTED = [
    ("Cluster/PutNamespace", {1: "team-a", 6: 1}, 5),
    ("Cluster/DeleteNamespace", {1: "default"}, 2),
    ("Cluster/DeleteNamespace", {1: "missing"}, 2),
    ("Cluster/RemoveNode", {1: 1}, 2),
    ("Cluster/RemoveNode", {1: 999}, 2),
    ("Cluster/UndrainNode", {1: 999}, 2),
    ("Cluster/AddReplica", {1: 1, 2: 1}, 4),
    ("Cluster/RemoveReplica", {1: 1, 2: 999}, 3),
    ("Services/Apply", {**WEB, 3: {1: {2: "true"}}, 5: 1}, 7),
    ("Services/Apply", {**WEB, 3: {1: {2: "true"}}, 4: 999}, 7),
    ("Services/Rollback", {**WEB, 3: 999}, 4),
    ("Services/Step", {**WEB, 3: {1: 999}}, 4),
    ("Instances/Want", {**WEB, 3: 999, 4: 1}, 5),
    ("Instances/Remove", {**WEB, 3: 999}, 4),
    ("Agents/SetLeaving", {1: 999, 2: 1}, 3),
]
BANK = """
name = "bank"
command = %s
instances = 2
ports = { entities = %d }
placement = { anti_affinity = "host", host_grace = "1h" }
update = { bake = "100ms" }
entities = { shards = 8 }
"""


class Load:
    """One writer per controller and two HTTP clients, running until the context is left."""

    def __init__(self, sandbox, address):
        self.sandbox, self.address = sandbox, address
        self.stopped = threading.Event()
        self.written = [[] for _ in sandbox.controllers]  # (key, revision) of each acknowledged write
        self.responses = []
        self.failures = []  # (start, end, cause) of each failed HTTP request
        self.outages = []  # (start, end) of each restart of the load balancer
        self.threads = [threading.Thread(target=self.request) for _ in range(2)]
        for number, controller in enumerate(sandbox.controllers):
            self.threads.append(threading.Thread(target=self.write, args=(number, controller)))

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def write(self, number, controller):
        keys = (f"load/{n}" for n in itertools.count())
        while not self.stopped.wait(0.05):
            # The outcome of a failed write is unknown, so its key is not used again.
            with contextlib.suppress(OSError, RpcError), self.sandbox.channel(controller) as channel:
                while not self.stopped.wait(0.01):
                    key = next(keys)
                    response = channel.call("etcdserverpb.KV/Put", {1: key, 2: key}, NAMESPACES[number])
                    self.written[number].append((key, response.message(1).number(3)))

    def request(self):
        while not self.stopped.wait(0.01):
            start = time.monotonic()
            try:
                status, body = http_get(self.address, "/", self.sandbox.https)
            except (OSError, http.client.HTTPException) as error:
                status, body = None, repr(error)
            if status == 200:
                self.responses.append(body)
            else:
                self.failures.append((start, time.monotonic(), f"{status} {body}"))

    def wait_for_progress(self):
        goals = [(done, len(done) + 50) for done in [*self.written, self.responses]]
        until("every client makes progress", lambda: all(len(done) >= goal for done, goal in goals))


class Applications:
    """Redis and the entity application, each with a client that runs until the context is left."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.listener = free_address()
        self.member_port = applications.free_port()
        self.stopped = threading.Event()
        self.written = []  # the keys that a replica has confirmed
        self.writer = threading.Thread(target=self.write)

    def __enter__(self):
        sandbox = self.sandbox
        applications.start_redis(sandbox, self.listener)
        self.balancer = sandbox.start_balancer("lb-cache", "--service", "cache")
        program = applications.python_program("entities", RELEASE, sandbox.binary)
        self.run_members(program)
        arguments = applications.entity_arguments(sandbox, program, "bank", "load")
        self.caller = applications.Program(sandbox, "caller", arguments)
        self.writer.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.writer.join()
        self.caller.stop()

    def run_members(self, program):
        credentials = [f"{name}={value}" for name, value in self.sandbox.credentials.items()]
        text = BANK % (json.dumps(["env", *credentials, *program, "member"]), self.member_port)
        self.sandbox.output("service", "apply", self.sandbox.write("bank.toml", text), "--wait")

    def write(self):
        for key in itertools.count():
            if self.stopped.wait(0.05):
                return
            if redis(self.listener, f"SET {key} {key}", "WAIT 1 5000") in (["OK", "1"], ["OK", "2"]):
                self.written.append(str(key))

    def transfers(self):
        return sum(line.isdigit() for line in self.caller.log.read_text().splitlines())

    def wait_for_progress(self):
        writes, transfers = len(self.written) + 10, self.transfers() + 10
        until("Redis acknowledges writes", lambda: len(self.written) >= writes)
        until(
            "entities respond", lambda: self.caller.child.poll() is not None or self.transfers() >= transfers
        )
        assert self.caller.child.poll() is None, self.caller.log.read_text()[-2000:]

    def processes(self):
        """Returns the ids of the Redis servers and of the members."""
        processes = self.sandbox.instance_processes().items()
        found = {
            "redis": sorted(pid for pid, command in processes if command.startswith("redis-server")),
            "members": sorted(pid for pid, command in processes if command.endswith("\0member\0")),
        }
        assert (len(found["redis"]), len(found["members"])) == (3, 2), processes
        return found

    def assert_nothing_lost(self):
        sandbox = self.sandbox
        applications.redis_primary(sandbox)
        for member in applications.redis_members(sandbox):

            def has_every_write(address=member["addresses"]["redis"]):
                lost = set(self.written) - set(redis(address, "KEYS *"))
                assert not lost, f"it lacks {sorted(lost)}"
                return True

            until(f"Redis instance {member['id']} has every acknowledged write", has_every_write)
        assert self.caller.child.returncode == 0, self.caller.log.read_text()[-2000:]
        until(
            "every message is delivered",
            lambda: not sandbox.json("entity", "get", "bank", "account/sink")["pending"],
        )
        balances = [applications.balance(sandbox, "bank", account) for account in ["source", "sink"]]
        assert balances == [self.transfers()] * 2, f"{self.transfers()} transfers have left {balances}"


class UpgradeTest(unittest.TestCase):
    def test_rolling_upgrade(self):
        with SecuredHosts(binary("HOLDFAST_OLDER")) as sandbox:
            self.sandbox = sandbox
            self.start_cluster()
            instances = self.instances()
            suspended = self.suspend_invocations()
            tasks.declare(sandbox)
            tasks.write_open_runs(sandbox)
            with Load(sandbox, self.address) as load, Applications(sandbox) as running:
                # A Redis server forks to send its data to a replica.
                processes = until("the instances have started", running.processes)
                primary = applications.redis_primary(sandbox)
                self.replace_all(load, instances, running)
                certificates = sandbox.certificates()
                self.await_newest_cluster_version()
                self.assertEqual(until("the instances run", running.processes), processes)
                self.assertEqual(applications.redis_primary(sandbox), primary, "Redis has failed over")
                self.update(running, processes)
                self.resume_invocations(suspended)
                tasks.assert_open_runs_finish(sandbox, attempted=[1, 3])
                sandbox.await_renewals(certificates)
                running.wait_for_progress()

            unexpected = [
                cause
                for start, end, cause in load.failures
                if all(end < down or start > up for down, up in load.outages)
            ]
            self.assertEqual(unexpected, [], "HTTP requests failed while the load balancer was running")
            self.assert_no_write_lost(load)
            running.assert_nothing_lost()
            self.assert_replicas_agree()
            self.assertEqual(self.instances(), instances, "instances were restarted")

            # The new agents must also be able to stop the processes that they adopted.
            for service in ["web", "cache", "bank", "report"]:
                sandbox.output("service", "delete", service, "--yes", "--wait")
            # An agent's watchdog exits by itself after the last lease of a task.
            until("only the agents are left", lambda: not sandbox.instance_processes())
            print(
                f"{sum(map(len, load.written))} writes, {len(load.responses)} HTTP responses,",
                f"{len(running.written)} Redis writes, {running.transfers()} transfers between entities",
            )

    def start_cluster(self):
        sandbox = self.sandbox
        sandbox.output("tls", "keygen", "keyring")
        sandbox.cluster(3, PARTITIONS, "--set", "auth.keyring=keyring")
        for namespace in NAMESPACES[1:]:
            sandbox.output("namespaces", "create", namespace)
        for zone in "abc":
            sandbox.start_agent(f"host-{zone}", "--label", f"zone={zone}")
        sandbox.wait_for_hosts()
        sandbox.output("service", "apply", sandbox.web_service(3), "--wait")
        self.address = free_address()
        self.balancer = sandbox.start_balancer("lb", "--service", "web", "--listen", self.address)
        until("the load balancer serves", self.is_served)

    def is_served(self):
        return http_get(self.address, "/", self.sandbox.https)[0] == 200

    def suspend_invocations(self):
        """Returns the applications, by the names of their programs."""
        sandbox = self.sandbox
        suspended = {"durable": Shop(sandbox, "shop"), "workflows": Office(sandbox, "office")}
        for name, application in suspended.items():
            application.program = applications.python_program(name, RELEASE, sandbox.binary)
            application.declare()
            application.suspend()
        return suspended

    def resume_invocations(self, suspended):
        for name, application in suspended.items():
            application.program = applications.python_program(name, "current", binary())
            application.resume()
        for application in suspended.values():
            application.assert_finished_once()

    def await_newest_cluster_version(self):
        """The cluster must reach the version with which the binary under test creates a new one."""
        with Sandbox() as new:
            new.cluster(1, 1)
            newest = cluster_version(new)
        until(f"the cluster has version {newest}", lambda: cluster_version(self.sandbox) == newest)

    def replace_all(self, load, instances, running):
        """Restarts each controller, agent and load balancer with the binary under test."""

        def wait_for_progress():
            load.wait_for_progress()
            running.wait_for_progress()

        wait_for_progress()
        for controller in self.sandbox.controllers:
            self.replace(controller)
            controller.wait_ready()
            self.sandbox.wait_replicated(3)
            wait_for_progress()
            self.assert_replicas_agree()
        for agent in self.sandbox.agents:
            self.replace(agent)
            wait_for_progress()
            self.wait_for_agents(instances)
        down = time.monotonic()
        self.replace(self.balancer)
        until("the load balancer serves again", self.is_served)
        load.outages.append((down, time.monotonic()))
        self.replace(running.balancer)
        wait_for_progress()
        self.sandbox.binary = binary()

    def replace(self, process):
        self.assertEqual(process.stop(), 0, f"{process.name} did not exit cleanly")
        process.start(binary())

    def update(self, running, processes):
        """Replaces the adopted processes, which takes a switchover and mixes members of both versions."""
        self.sandbox.output("service", "restart", "cache", "--wait")
        running.wait_for_progress()
        running.run_members(applications.python_program("entities", "current", binary()))
        running.wait_for_progress()
        survivors = [pid for pids in processes.values() for pid in pids if is_running(pid)]
        self.assertEqual(survivors, [], "processes have outlived their update")

    def instances(self):
        listed = self.sandbox.json("instance", "list", "web")["instances"]
        processes = sorted(path.name for path in (self.sandbox.dir / "starts").iterdir())
        self.assertEqual(len({each["host"] for each in listed}), 3, listed)
        self.assertTrue(all(map(is_running, processes)), "an instance process has exited")
        records = [(each["id"], each["incarnation"], each["host"], each["state"]) for each in listed]
        return {"records": records, "processes": processes}

    def wait_for_agents(self, instances):
        """A log is read from its host, so a successful read shows that the agent is attached."""
        for instance, *_ in instances["records"]:
            logs = ["service", "logs", "web", "--instance", instance]
            until("the agent serves logs", lambda logs=logs: "started" in self.sandbox.output(*logs))

    def assert_replicas_agree(self):
        for controller in self.sandbox.controllers:
            with self.sandbox.channel(controller) as channel:
                for method, request, field in REJECTED:
                    opened = until(
                        "a session opens", lambda: channel.call("holdfast.v1.Cluster/OpenSession", {})
                    )
                    session = {1: opened.number(1), 2: 1}
                    with self.assertRaises(RpcError, msg=f"{method} {request}"):
                        channel.call(f"holdfast.v1.{method}", {**request, field: session})
        for partition in range(PARTITIONS + 1):
            hashes = until("all replicas report a hash", lambda partition=partition: self.hashes(partition))
            self.assertEqual(len(set(hashes)), 1, f"the replicas of partition {partition} differ: {hashes}")

    def hashes(self, partition):
        with self.sandbox.channel(self.sandbox.controllers[0]) as channel:
            response = channel.call("holdfast.v1.Cluster/CheckConsistency", {1: partition})
        hashes = [replica.text(3) for replica in response.messages(2)]
        return hashes if len(hashes) == 3 and all(hashes) else None

    def assert_no_write_lost(self, load):
        for controller in self.sandbox.controllers:
            with self.sandbox.channel(controller) as channel:
                for namespace, written in zip(NAMESPACES, load.written):
                    response = channel.call("etcdserverpb.KV/Range", {1: "load/", 2: "load0"}, namespace)
                    stored = {(kv.text(1), kv.text(5), kv.number(3)) for kv in response.messages(2)}
                    lost = [key for key, revision in written if (key, key, revision) not in stored]
                    self.assertEqual(lost, [], f"{controller.name} lost writes to {namespace}")


def cluster_version(sandbox):
    return sandbox.json("status")["cluster_version"]


def is_running(pid):
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False
