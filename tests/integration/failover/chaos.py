"""Injects faults while clients write, and checks after each that no acknowledged write was lost.

Each round starts from a converged group, so that the database suffers one failure at a time:

1. Two more clients connect directly to the primary, and keep writing to it whatever happens.
2. The scenario injects its fault, and waits for the reaction that the fault calls for.
3. Everything is healed. The group must converge, and each member must have every acknowledged write.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import random
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.compat.harness import Failure, output, until
from tests.integration.databases import Address, Database
from tests.integration.failover.cluster import Cluster, Group
from tests.integration.failover.hosts import Host, Network, log, send_signal
from tests.integration.failover.users import other_users, without_free_connections
from tests.integration.load import Violation, Writer

CLIENTS = 3
WRITE_PAUSE_S = 0.05
FAILOVER_DEADLINE_S = 60
ROLLOUT_DEADLINE_S = 300
# Several times the recipes' `failover_after`.
OBSERVATION_S = 10


def kill_host(_: Cluster, host: Host) -> None:
    # A host without power does not reset its connections either.
    host.cut()
    host.kill()


# What can happen to one member.
FAULTS: dict[str, Callable[[Cluster, Host], None]] = {
    "kill-process": Cluster.kill_database,
    "kill-host": kill_host,
    "pause-process": lambda cluster, host: host.suspend("--exact", cluster.database.process),
    "pause-agent": lambda cluster, host: send_signal(cluster.agent_pids(host), signal.SIGSTOP),
    "pause-host": lambda _, host: host.suspend(),
    "cut": lambda _, host: host.cut(),
    "cut-inbound": lambda _, host: host.cut(outbound=False),
    "cut-outbound": lambda _, host: host.cut(inbound=False),
    "cut-controllers": lambda cluster, host: host.cut(cluster.controllers),
    "cut-to-controllers": lambda cluster, host: host.cut(cluster.controllers, inbound=False),
    "cut-from-controllers": lambda cluster, host: host.cut(cluster.controllers, outbound=False),
}
# A primary still works after these faults. They depose it only if the replicas' agents cannot reach it.
SILENCING_FAULTS = ["pause-agent", "cut-controllers", "cut-to-controllers", "cut-from-controllers"]
# What happens to the controllers during a failover.
CONTROLLER_FAULTS = ["", "", "", "leader-before", "leader-during", "all-during"]


class Run:
    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster, self.history = cluster, cluster.history
        self.random = random.Random(seed)
        self.controller_faults = self.shuffled(CONTROLLER_FAULTS)
        self.counts: collections.Counter[str] = collections.Counter()

    def shuffled(self, names: list[str]) -> Iterator[str]:
        """Yields every name once in a random order, over and over."""
        return itertools.chain.from_iterable(self.random.sample(names, len(names)) for _ in itertools.count())

    def note(self, event: str) -> None:
        self.counts[event] += 1
        self.history.record("fault", name=event)
        log(f"  {event}")

    def failovers(self) -> int:
        """The number of terms in which another member took over without being asked to."""
        changes = [change for change in self.cluster.changes.values() if "switchover" not in change["reason"]]
        return sum(change["from"] not in (0, change["to"]) for change in changes)

    def round(self, scenario: str, group: Group) -> Group:
        log(f"{scenario}: term {group.term}, primary on {group.primary.host.name}")
        self.counts[scenario] += 1
        self.history.record("fault", name=scenario, term=group.term, primary=group.primary.host.name)
        direct = partial(Writer, self.history, database=self.cluster.database, pause=WRITE_PAUSE_S)
        # One keeps sending new writes. The other waits for an acknowledgement, however late it comes.
        with (
            direct("direct-hasty", address=lambda: group.primary.address, timeout=1),
            direct("direct-patient", address=lambda: group.primary.address, timeout=600),
        ):
            time.sleep(self.random.uniform(0.2, 1))
            SCENARIOS[scenario](self, group)
            self.history.record("heal")
            self.cluster.heal()
            until("the group is ready again", self.cluster.ready_group)
        return self.cluster.verify()

    def fail_primary(self, group: Group, fault: str) -> None:
        with other_users(self.cluster.database, group):
            self.replace_primary(group, fault)

    def replace_primary(self, group: Group, fault: str) -> None:
        controllers = next(self.controller_faults)
        leader = until("the service has a leader", self.cluster.leader) if controllers else None
        victims = self.cluster.controllers if controllers == "all-during" else [leader] if leader else []
        replica = self.random.choice(group.replicas).host
        if self.random.random() < 0.5:
            self.note("with one replica behind")
            group.primary.host.cut([replica])
            time.sleep(0.5)
        if controllers == "leader-before":
            self.note("with the leader killed just before")
            victims[0].kill()
        if fault in SILENCING_FAULTS:
            group.primary.host.drop_new_connections(member.host for member in group.replicas)
        FAULTS[fault](self.cluster, group.primary.host)
        try:
            if controllers.endswith("during"):
                self.interrupt_failover(group, self.random.choice(group.replicas).host, victims)
            until("there is a new primary", lambda: self.has_new_primary(group), FAILOVER_DEADLINE_S, 0.5)
        except TimeoutError as error:
            # On an overloaded machine a second member can look unresponsive, which rightly blocks a failover.
            self.note("without a failover in time")
            if self.counts["without a failover in time"] > 1 + self.failovers() // 20:
                raise Violation(f"too many faults caused no failover: {error}") from error
            return
        self.history.wait_for_write(time.monotonic(), "listener")
        # The old primary's clients get time to have a write acknowledged that the new primary lacks.
        time.sleep(self.random.uniform(0.3, 1))

    def interrupt_failover(self, group: Group, replica: Host, victims: list[Host]) -> None:
        """Kills controllers in mid-failover, which one replica's agent delays until it has been observed."""
        agent = self.cluster.agent_pids(replica)

        # The agent runs briefly between the polls, so that its host never counts as lost.
        def has_begun() -> bool:
            send_signal(agent, signal.SIGSTOP)
            time.sleep(0.6)
            if (begun := self.cluster.group()).term > group.term:
                self.counts["observed without a primary"] += not begun.primary_id
                return True
            send_signal(agent, signal.SIGCONT)
            return False

        until("a failover has begun", has_begun, FAILOVER_DEADLINE_S, period=0.03)
        # Without a delay the kill precedes the last fence. With one, it can strike at any later step.
        if self.random.random() < 0.5:
            replica.resume()
            time.sleep(self.random.uniform(0, 0.3))
        for host in victims:
            host.kill()
        self.note(f"with {'all controllers' if len(victims) > 1 else 'the leader'} killed in mid-failover")
        replica.resume()
        if len(victims) > 1:
            for host in victims:
                host.boot()
                self.cluster.restart(host)

    def has_new_primary(self, old: Group) -> bool:
        group = self.cluster.group()
        return group.term > old.term and group.primary_id != 0

    def fail_replica(self, group: Group) -> None:
        """Writes continue without a replica."""
        fault = self.random.choice(list(FAULTS))
        self.note(f"replica: {fault}")
        FAULTS[fault](self.cluster, self.random.choice(group.replicas).host)
        self.history.wait_for_write(time.monotonic() + self.random.uniform(0, 5), "listener")

    def kill_agent(self, group: Group) -> None:
        """The primary serves without its agent, and is adopted by the next one."""
        send_signal(self.cluster.agent_pids(group.primary.host), signal.SIGKILL)
        self.history.wait_for_write(time.monotonic() + self.random.uniform(0, 5), "listener")

    def silence_agent(self, group: Group) -> None:
        """A primary that its replicas reach keeps its role while its agent is not heard from."""
        fault = self.random.choice(SILENCING_FAULTS)
        self.note(f"primary: {fault}")
        FAULTS[fault](self.cluster, group.primary.host)
        self.history.wait_for_write(time.monotonic() + OBSERVATION_S, "listener")
        if until("the group is known", self.cluster.group).term != group.term:
            raise Violation(f"{fault} deposed a working primary")

    def switch_over(self, group: Group) -> None:
        """A switchover survives the death of the leader."""
        leader = until("the service has a leader", self.cluster.leader)
        killer = threading.Timer(self.random.uniform(0, 0.6), leader.kill)
        killer.start()
        try:
            self.cluster.sandbox.output("service", "switchover", self.cluster.service)
        except Failure as error:
            # The old primary resumes if the candidate does not catch up in time.
            log(f"  {error}")
        killer.join()
        self.history.wait_for_write(time.monotonic(), "listener")

    def kill_controllers(self, _: Group) -> None:
        """The database and the listener serve without any controller, to new connections too."""
        for host in self.cluster.controllers:
            host.kill()
        time.sleep(OBSERVATION_S)
        with self.cluster.database(self.cluster.listener) as connection:
            self.history.write("without-controllers", connection)

    def cut_with_balancer(self, group: Group) -> None:
        """A load balancer that is cut off together with the primary stops reading from it."""
        for host in [*self.cluster.controllers, *(replica.host for replica in group.replicas)]:
            host.cut([group.primary.host])
            host.cut_from_clients()
        start = time.monotonic()

        def reads(address: Address) -> bool:
            with contextlib.suppress(OSError), self.cluster.database(address, timeout=3) as connection:
                return connection.is_primary()
            return False

        def is_withdrawn() -> bool:
            return not reads(self.cluster.listener) and reads(group.primary.address)

        until("the listener has withdrawn the primary", is_withdrawn, FAILOVER_DEADLINE_S, 1)
        log(f"  withdrawn within {time.monotonic() - start:.0f} s")

    def lose_two(self, group: Group, fault: str) -> None:
        """The last replica is not promoted, because it may lack acknowledged writes."""
        lost, survivor = self.random.sample(group.replicas, 2)
        group.primary.host.cut([survivor.host])
        self.history.wait_for_write(time.monotonic())
        for member in (lost, group.primary):
            FAULTS[fault](self.cluster, member.host)
        end = time.monotonic() + OBSERVATION_S
        while time.monotonic() < end:
            promoted = False
            # Fencing may restart the server.
            with contextlib.suppress(Failure, OSError):
                promoted = self.cluster.group().primary_id == survivor.id
                with self.cluster.database(survivor.address) as connection:
                    promoted |= connection.is_primary()
            if promoted:
                raise Violation(f"{survivor.host.name} was promoted although two members were lost")
            time.sleep(1)

    def reconfigure(self, group: Group) -> None:
        """A setting that needs restarts reaches every member, although one crashes during the rollout."""
        name, *values = self.cluster.database.setting
        self.cluster.configure(name, values[self.counts["reconfigure"] % 2])
        time.sleep(self.random.uniform(0, 8))
        self.cluster.kill_database(self.random.choice(group.members).host)

        def is_complete() -> bool:
            service = self.cluster.sandbox.json("service", "describe", self.cluster.service)["service"]
            pending = [member["restart_pending"] for member in self.cluster.topology()["members"]]
            return service["status"]["phase"] == "running" and not any(pending)

        until("the setting is in effect", is_complete, ROLLOUT_DEADLINE_S, 1)

    def fail_in_transaction(self, group: Group) -> None:
        """An open transaction holds up no failover, and leaves nothing behind."""
        with self.cluster.database(group.primary.address) as connection:
            connection.begin()
            self.history.wait_for_write(time.monotonic(), "listener")
            self.replace_primary(group, self.random.choice(["kill-process", "kill-host", "cut"]))

    def exhaust_connections(self, group: Group) -> None:
        """Members without a free connection keep their roles, and a primary that dies then is replaced."""
        with without_free_connections(self.cluster.database, [member.address for member in group.members]):
            time.sleep(OBSERVATION_S)
            if until("the group is known", self.cluster.group).term != group.term:
                raise Violation("exhausted connections deposed a working primary")
            self.cluster.kill_database(group.primary.host)
            until("there is a new primary", lambda: self.has_new_primary(group), FAILOVER_DEADLINE_S, 0.5)

    def restore_stale_disk(self, group: Group, everything: bool) -> None:
        """The primary's host returns with an older copy of its volume, alone or after all hosts were down."""
        volume, stale = self.cluster.volume(group.primary), self.cluster.directory / "stale"
        group.primary.host.suspend()
        output("cp", "-a", volume, stale)
        group.primary.host.resume()
        self.cluster.verify()
        self.history.wait_for_write(time.monotonic() + 1, "listener")
        victims = group.members if everything else [group.primary]
        for member in victims:
            member.host.suspend()
        for member in victims:
            kill_host(self.cluster, member.host)
        shutil.rmtree(volume)
        stale.rename(volume)
        self.cluster.heal()
        self.choose_primary()

    def choose_primary(self) -> None:
        """Plays the operator, who picks the member with the most data when the controllers ask."""
        start = time.monotonic()

        def serves() -> bool:
            topology = self.cluster.topology()
            positions = {member["instance"]["id"]: member["position"] for member in topology["members"]}
            if "less data" in topology["status"]["reason"] and None not in positions.values():
                self.note("with the operator's choice")
                best = max(positions, key=positions.__getitem__)
                self.cluster.sandbox.output(
                    "service", "switchover", self.cluster.service, "--to", best, "--force"
                )
            return self.history.acknowledged[-1].start > start

        until("the group serves again", serves, ROLLOUT_DEADLINE_S, 1)

    def remove_write(self, _: Group) -> None:
        """Tests the test: removes an acknowledged value, which must fail the run."""
        with self.cluster.database(self.cluster.listener) as connection:
            connection.remove(self.history.acknowledged[-1].value)

    def summary(self) -> str:
        acknowledged = self.history.acknowledged
        direct = sum(write.client.startswith("direct") for write in acknowledged)
        lines = [f"{count:6} {name}" for name, count in sorted(self.counts.items())]
        lines.append(f"{self.cluster.database.recipe}: {self.failovers()} failovers")
        lines.append(
            f"{len(acknowledged)} of {self.history.attempted} writes acknowledged, {direct} directly"
        )
        return "\n".join(lines)


SCENARIOS: dict[str, Callable[[Run, Group], None]] = {
    **{fault: partial(Run.fail_primary, fault=fault) for fault in FAULTS},
    "fail-replica": Run.fail_replica,
    "kill-agent": Run.kill_agent,
    "silence-agent": Run.silence_agent,
    "switchover": Run.switch_over,
    "kill-controllers": Run.kill_controllers,
    "cut-with-balancer": Run.cut_with_balancer,
    "cut-two": partial(Run.lose_two, fault="cut"),
    "kill-two": partial(Run.lose_two, fault="kill-host"),
    "reconfigure": Run.reconfigure,
    "long-transaction": Run.fail_in_transaction,
    "exhausted-connections": Run.exhaust_connections,
    "stale-disk": partial(Run.restore_stale_disk, everything=False),
    "stale-disk-after-outage": partial(Run.restore_stale_disk, everything=True),
    "remove-write": Run.remove_write,
}


def run(
    network: Network,
    binary: Path,
    database: type[Database],
    failovers: int,
    seed: int,
    only: list[str] | None,
) -> None:
    """Runs until there have been `failovers` failovers, and every scenario has run at least once."""
    log(f"{database.recipe}: seed {seed}")
    cluster = Cluster(network, binary, database)
    test = Run(cluster, seed)
    # With `everysec`, Redis may not have written its last writes when it is killed.
    excluded = {"remove-write"} | (
        {"kill-two", "stale-disk-after-outage"} if database.recipe == "redis" else set()
    )
    names = only or [name for name in SCENARIOS if name not in excluded]
    if failovers and not FAULTS.keys() & names:
        raise Failure("none of these faults causes a failover; pass --failovers 0")
    scenarios = test.shuffled(names)
    group = cluster.start()
    try:
        with contextlib.ExitStack() as clients:
            for number in range(CLIENTS):
                name = f"listener-{number}"
                writer = Writer(cluster.history, name, database, lambda: cluster.listener, WRITE_PAUSE_S, 5)
                clients.enter_context(writer)
            while test.failovers() < failovers or not all(test.counts[name] for name in names):
                group = test.round(next(scenarios), group)
        cluster.verify()
    finally:
        print(test.summary(), flush=True)
    print("0 acknowledged writes lost")
