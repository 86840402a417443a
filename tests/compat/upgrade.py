"""A rolling upgrade from HOLDFAST_OLDER to HOLDFAST_BIN under load. scripts/test-upgrade.sh runs it."""

import contextlib
import http.client
import itertools
import threading
import time
import unittest

from harness import Sandbox, binary, free_address, http_get, until
from wire import Channel, RpcError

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


class Load:
    """One writer per controller and two HTTP clients, running until the context is left."""

    def __init__(self, controllers, address):
        self.address = address
        self.stopped = threading.Event()
        self.written = [[] for _ in controllers]  # (key, revision) of each acknowledged write
        self.responses = []
        self.failures = []  # (start, end, cause) of each failed HTTP request
        self.threads = [threading.Thread(target=self.request) for _ in range(2)]
        for number, controller in enumerate(controllers):
            self.threads.append(threading.Thread(target=self.write, args=(number, controller.client)))

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def write(self, number, endpoint):
        keys = (f"load/{n}" for n in itertools.count())
        while not self.stopped.wait(0.05):
            # The outcome of a failed write is unknown, so its key is not used again.
            with contextlib.suppress(OSError, RpcError), Channel(endpoint) as channel:
                while not self.stopped.wait(0.01):
                    key = next(keys)
                    response = channel.call("etcdserverpb.KV/Put", {1: key, 2: key}, NAMESPACES[number])
                    self.written[number].append((key, response.message(1).number(3)))

    def request(self):
        while not self.stopped.wait(0.01):
            start = time.monotonic()
            try:
                status, body = http_get(self.address, "/")
            except (OSError, http.client.HTTPException) as error:
                status, body = None, repr(error)
            if status == 200:
                self.responses.append(body)
            else:
                self.failures.append((start, time.monotonic(), f"{status} {body}"))

    def wait_for_progress(self):
        goals = [(done, len(done) + 50) for done in [*self.written, self.responses]]
        until("every client makes progress", lambda: all(len(done) >= goal for done, goal in goals))


class UpgradeTest(unittest.TestCase):
    def test_rolling_upgrade(self):
        with Sandbox(binary("HOLDFAST_OLDER")) as sandbox:
            self.sandbox = sandbox
            sandbox.cluster(3, PARTITIONS)
            for namespace in NAMESPACES[1:]:
                sandbox.output("namespaces", "create", namespace)
            agents = [sandbox.agent(f"host-{zone}", zone) for zone in "ab"]
            until("both hosts are registered", lambda: len(sandbox.json("host", "list")["hosts"]) == 2)
            sandbox.output("service", "apply", sandbox.web_service(2), "--wait")
            address = free_address()
            balancer = sandbox.spawn("lb", "lb", "--service", "web", "--listen", address, "--data-dir", "lb")
            until("the load balancer serves", lambda: http_get(address, "/")[0] == 200)
            instances = self.instances()

            with Load(sandbox.controllers, address) as load:
                load.wait_for_progress()
                for controller in sandbox.controllers:
                    self.replace(controller)
                    controller.wait_ready()
                    sandbox.wait_replicated(3)
                    load.wait_for_progress()
                    self.assert_replicas_agree()
                for agent in agents:
                    self.replace(agent)
                    load.wait_for_progress()
                    self.wait_for_agents(instances)
                outage_start = time.monotonic()
                self.replace(balancer)
                until("the load balancer serves again", lambda: http_get(address, "/")[0] == 200)
                outage_end = time.monotonic()
                load.wait_for_progress()

            unexpected = [
                cause for start, end, cause in load.failures if end < outage_start or start > outage_end
            ]
            self.assertEqual(unexpected, [], "HTTP requests failed while the load balancer was running")
            self.assert_no_write_lost(load)
            self.assert_replicas_agree()
            self.assertEqual(self.instances(), instances, "instances were restarted")

            # The new agents must also be able to stop the processes that they adopted.
            sandbox.binary = binary()
            sandbox.output("service", "delete", "web", "--yes", "--wait")
            for pid in instances["processes"]:
                self.assertFalse(is_running(pid), f"instance process {pid} outlived its service")
            print(f"{sum(map(len, load.written))} writes, {len(load.responses)} HTTP responses")

    def replace(self, process):
        self.assertEqual(process.stop(), 0, f"{process.name} did not exit cleanly")
        process.start(binary())

    def instances(self):
        listed = self.sandbox.json("instance", "list", "web")["instances"]
        processes = sorted(path.name for path in (self.sandbox.dir / "starts").iterdir())
        self.assertEqual(len({each["host"] for each in listed}), 2, listed)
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
            with Channel(controller.client) as channel:
                for method, request, field in REJECTED:
                    session = {1: channel.call("holdfast.v1.Cluster/OpenSession", {}).number(1), 2: 1}
                    with self.assertRaises(RpcError, msg=f"{method} {request}"):
                        channel.call(f"holdfast.v1.{method}", {**request, field: session})
        for partition in range(PARTITIONS + 1):
            hashes = until("all replicas report a hash", lambda partition=partition: self.hashes(partition))
            self.assertEqual(len(set(hashes)), 1, f"the replicas of partition {partition} differ: {hashes}")

    def hashes(self, partition):
        with Channel(self.sandbox.controllers[0].client) as channel:
            response = channel.call("holdfast.v1.Cluster/CheckConsistency", {1: partition})
        hashes = [replica.text(3) for replica in response.messages(2)]
        return hashes if len(hashes) == 3 and all(hashes) else None

    def assert_no_write_lost(self, load):
        for controller in self.sandbox.controllers:
            with Channel(controller.client) as channel:
                for namespace, written in zip(NAMESPACES, load.written):
                    response = channel.call("etcdserverpb.KV/Range", {1: "load/", 2: "load0"}, namespace)
                    stored = {(kv.text(1), kv.text(5), kv.number(3)) for kv in response.messages(2)}
                    lost = [key for key, revision in written if (key, key, revision) not in stored]
                    self.assertEqual(lost, [], f"{controller.name} lost writes to {namespace}")


def is_running(pid):
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False
