"""`make demo-outage`: a web service and Redis stay in service while all controllers are down.

Usage: python3 -m tests.integration.recipes.demo_outage [SECONDS]
The outage lasts ten minutes by default.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import re
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from tests.compat.harness import HERE, Process, free_address, http_get, processes, send, until
from tests.integration.databases import Redis
from tests.integration.load import Traffic
from tests.integration.recipes.demo_redis import say
from tests.integration.recipes.deployment import RECIPES, Deployment, Member, Service, lost_writes

WEB = """
name = "web"
command = {command}
instances = 3
ports.http = 0
readiness = {{ http = "/", period = "200ms", timeout = "10s" }}
update.bake = "100ms"
"""


class CutOffByKill(Exception):
    """A response had begun when its process was killed. The load balancer does not retry such a request."""


class Browser:
    """Requests pages of instance.py, each under a new path, so that the access log tells who responded."""

    def __init__(self, access_log: Path) -> None:
        self.access_log = access_log
        self.pages = itertools.count()
        # The processes that were killed on purpose so far.
        self.killed: set[int] = set()

    def get(self, address: str) -> None:
        path = f"/{next(self.pages)}"
        try:
            status, body = http_get(address, path)
        # The load balancer closes the connection, often before it has forwarded the response's headers.
        except (http.client.IncompleteRead, http.client.RemoteDisconnected) as error:
            responders = re.findall(rf"^{path} (\d+)$", self.access_log.read_text(), re.MULTILINE)
            if responders and int(responders[-1]) in self.killed:
                raise CutOffByKill from error
            raise
        if status != 200:
            raise OSError(f"status {status}: {body}")


class Scene:
    """Both services under load. The web service has two load balancers, as it would in production."""

    def __init__(self, deployment: Deployment, recipe: str) -> None:
        self.deployment, self.sandbox = deployment, deployment.sandbox
        self.cache = Service(deployment, "cache", recipe).start()
        starts = self.sandbox.dir / "starts"
        starts.mkdir()
        access_log = self.sandbox.dir / "access.log"
        self.browser = Browser(access_log)
        command = json.dumps([sys.executable, str(HERE / "instance.py"), str(starts), str(access_log)])
        file = self.sandbox.write("web.toml", WEB.format(command=command))
        self.sandbox.output("service", "apply", file, "--wait")
        self.listeners = [free_address(), free_address()]
        self.balancers = [self.start_balancer(*pair) for pair in enumerate(self.listeners)]
        self.is_restarting_balancer = False
        self.primary, self.replicas = self.cache.primary(), self.cache.replicas()
        self.client: Redis | None = None
        self.keys, self.acknowledged = itertools.count(), []
        self.cut_off = 0
        self.traffic = {"web": Traffic(self.browse, 0.01), "redis": Traffic(self.write, 0.01)}

    def start_balancer(self, number: int, listen: str) -> Process:
        name = f"lb-web-{number}"
        balancer = self.sandbox.spawn(name, "lb", "--service=web", f"--data-dir={name}", f"--listen={listen}")
        until("the load balancer serves", lambda: http_get(listen, "/")[0] == 200)
        return balancer

    def browse(self) -> None:
        try:
            self.get()
        except CutOffByKill:
            self.cut_off += 1

    def get(self) -> None:
        """Like a browser, tries the second address if the first refuses the connection."""
        try:
            self.browser.get(self.listeners[0])
        except ConnectionRefusedError:
            self.browser.get(self.listeners[1])
        except ConnectionResetError as error:
            # The kernel resets the connections that are waiting to be accepted when a listener closes.
            if not self.is_restarting_balancer or isinstance(error, http.client.RemoteDisconnected):
                raise
            self.browser.get(self.listeners[1])

    def write(self) -> None:
        key = next(self.keys)
        client, self.client = self.client or Redis(self.cache.address(), replicas=1), None
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(client.close)
            client.write(key)
            cleanup.pop_all()
        self.client = client
        self.acknowledged.append(key)

    def web_processes(self) -> set[int]:
        started = {int(file.name) for file in (self.sandbox.dir / "starts").iterdir()}
        return started.intersection(processes(self.sandbox.dir))

    def kill_web(self, host: str) -> None:
        homes = self.sandbox.instances_dir(host).iterdir()
        before = self.web_processes()
        home = next(home for home in homes if before.intersection(processes(home)))
        self.browser.killed.update(processes(home))
        send(home, signal.SIGKILL)
        until("it runs again", lambda: self.web_processes() - before)

    def kill_replica(self, replica: Member) -> None:
        def replication() -> str:
            with contextlib.closing(Redis(replica.addresses["redis"])) as client:
                return client.call("INFO", "server", "replication")

        run_id = next(line for line in replication().splitlines() if line.startswith("run_id:"))
        self.cache.kill(replica)
        until(
            "it replicates again", lambda: run_id not in (text := replication()) and "link_status:up" in text
        )

    def faults(self) -> Iterator[str]:
        """Announces each fault, injects it, and waits for the recovery."""
        for replica in self.replicas:
            yield f"killing the web instance on {replica.host}"
            self.kill_web(replica.host)
            yield f"killing the Redis replica on {replica.host}"
            self.kill_replica(replica)
        yield f"killing and restarting the agent of the Redis primary, on {self.primary.host}"
        self.sandbox.hosts[self.primary.host].stop(signal.SIGKILL)
        self.sandbox.hosts[self.primary.host].start()
        yield f"killing the web instance on {self.primary.host}"
        self.kill_web(self.primary.host)
        yield "restarting a load balancer"
        self.is_restarting_balancer = True
        self.balancers[0].stop()
        self.balancers[0].start()
        until("it serves from its cache", lambda: http_get(self.listeners[0], "/")[0] == 200)
        self.is_restarting_balancer = False


def run(deployment: Deployment, recipe: str, outage_s: float) -> list[str]:
    """Returns what went wrong."""
    scene = Scene(deployment, recipe)
    say(f"killing all controllers for {outage_s:.0f} s")
    deployment.kill_controllers()
    began = time.monotonic()
    for number, fault in enumerate(scene.faults(), 1):
        time.sleep(max(0, began + number * outage_s / 8 - time.monotonic()))
        say(fault)
    time.sleep(max(0, began + outage_s - time.monotonic()))

    say("starting the controllers")
    before = scene.web_processes(), {member.id for member in [scene.primary, *scene.replicas]}
    deployment.start_stopped()
    until(
        "the restarts are recorded",
        lambda: all(member.incarnation > 1 for member in scene.cache.replicas()) and scene.cache.is_settled(),
    )
    problems = []
    members = scene.cache.members()
    if before != (scene.web_processes(), {member.id for member in members}):
        problems.append("instances were restarted when the controllers returned")
    primary = scene.cache.primary()
    if (primary.id, primary.incarnation) != (scene.primary.id, scene.primary.incarnation):
        problems.append("the primary was replaced or restarted")

    print()
    for name, traffic in scene.traffic.items():
        traffic.stop()
        served = traffic.served - (scene.cut_off if name == "web" else 0)
        print(f"{name + ' requests:':16} {served} served, {len(traffic.failures)} failed")
        problems += [f"{name}, {failure.at - began:.1f} s: {failure.text}" for failure in traffic.failures]
    print(f"{'cut off:':16} {scene.cut_off} in flight on a killed web instance")
    if scene.client:
        scene.client.close()
    lost = lost_writes(lambda: Redis(scene.cache.address()), scene.acknowledged)
    print(f"{'lost writes:':16} {len(lost)}")
    deployment.sandbox.output("service", "delete", "web", "--yes", "--wait")
    return problems + [f"write {key} was lost" for key in lost]


def main() -> int:
    outage_s = float(sys.argv[1]) if len(sys.argv) > 1 else 600
    say("starting three controllers, three agents, load balancers, a web service and Redis")
    with Deployment(agents=3) as deployment:
        problems = run(deployment, (RECIPES / "redis.toml").read_text(), outage_s)
    print(*problems, sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
