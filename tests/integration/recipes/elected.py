"""Scenarios for the recipes whose primary Holdfast elects. None may lose an acknowledged write."""

from __future__ import annotations

import contextlib
import shutil
import signal
from unittest import mock

from tests.compat.harness import send, until
from tests.integration.databases import DatabaseError
from tests.integration.recipes.deployment import (
    Member,
    Service,
    await_writes,
    command_lines,
    lost_writes,
    members,
    with_lines,
    with_new_release,
)


class ElectedScenarios:
    """Mixed into a `RecipeTest` that provides `recipe`, `connect_to`, `prepare` and `accept_password`."""

    def start(self, agents: int = 3) -> None:
        self.deploy(agents)
        self.gates, text = self.deployment.dir / "gates", self.recipe()
        self.gates.mkdir()
        self.gates.chmod(0o777)
        for hook in ["promote", "dump"]:
            gate = f"{self.gates}/{hook}-$HOLDFAST_INSTANCE"
            pause = f"while [ -e {gate} ]; do touch {self.gates}/held; sleep 0.1; done; "
            text = with_lines(text, f"hooks.{hook} = '{pause}sh $HOLDFAST_FILES/run.sh {hook}'")
        self.service = Service(self.deployment, "first", text).start()
        self.prepare()
        self.start_load(lambda: self.connect_to(self.service.address()))

    def hold(self, hook: str, held: list[Member]) -> None:
        """Makes a hook wait on these members until `release`."""
        (self.gates / "held").unlink(missing_ok=True)
        for member in held:
            (self.gates / f"{hook}-{member.id}").touch()

    def release(self) -> None:
        for gate in self.gates.glob("*-*"):
            gate.unlink()

    def run_until_held(self, *arguments: object) -> None:
        command = self.sandbox.spawn("command", "service", *arguments)
        until("the hook has started", (self.gates / "held").exists)
        self.sandbox.processes.remove(command)
        command.stop(signal.SIGKILL)

    def await_blocked(self) -> None:
        def is_blocked() -> bool:
            group = self.service.group()
            assert "--force" in group["status"]["reason"], group["status"]
            return True

        until("the failover is blocked", is_blocked)
        self.assertNotIn("primary", [member.role for member in self.service.members()])

    def test_failover_switchover_and_controller_outage(self) -> None:
        self.start()
        service = self.service
        self.assertEqual(len({member.host for member in service.members()}), 3)
        with contextlib.closing(self.connect_to(service.address(listener=1))) as replica:
            self.assertRaisesRegex(DatabaseError, "read.only", replica.write, -1)

        old, replicas = service.primary(), service.replicas()
        service.kill(old)
        new = service.await_failover(old)
        self.assert_nothing_lost()
        change = service.group()["changes"][-1]
        self.assertEqual((change["from"], change["to"]), (old.id, new.id))
        self.assertLessEqual({str(member.id) for member in replicas}, set(change["positions"]))
        self.assertEqual(change["positions"][str(new.id)], max(change["positions"].values()))
        service.settle()

        # A fence also stops the writes of a session that is already open.
        with contextlib.closing(self.connect_to(*new.addresses.values())) as session:
            session.write(-2)
            service.command("switchover", "--to", old.id)
            self.assertEqual(service.primary().id, old.id)
            self.assertRaises(OSError, session.write, -3)
        self.assert_nothing_lost()
        service.settle()

        service.kill_host(old)
        service.await_failover(old)
        self.assert_nothing_lost()
        self.deployment.start_stopped()
        service.settle()
        self.check_without_controllers()

    def test_password_rotates_without_losing_writes(self) -> None:
        self.start()
        service, old = self.service, self.service.primary()
        # The procedure of version 1 of the recipes still works: first the database, then the secret.
        secret = self.accept_password("second-password")
        self.enterContext(mock.patch("tests.integration.databases.PASSWORD", "second-password"))
        self.deployment.set_secret(secret, "second-password")
        until("all are updated", lambda: all(member.version != old.version for member in service.members()))
        service.settle()
        self.assert_nothing_lost()

    def test_update_scale_and_drain(self) -> None:
        self.start(agents=4)
        service = self.service
        before, old = service.group(), service.primary()
        service.text = with_new_release(service.text)
        service.apply()
        violations = []

        def is_updated() -> bool:
            current = service.members()
            updated = {member.id for member in current if member.version != old.version}
            is_demoted = not any(member.id == old.id and member.role == "primary" for member in current)
            is_early = (is_demoted or old.id in updated) and len(updated - {old.id}) < 2
            if is_early or sum(member.state != "ready" for member in current if member.id != old.id) > 1:
                violations.append(current)
            return len(updated) == 3

        until("all instances are updated", is_updated)
        service.settle()
        self.assertEqual(violations, [], "replicas go first, one at a time")
        changes = [change for change in service.group()["changes"] if change["term"] > before["term"]]
        self.assertEqual([change["from"] for change in changes], [old.id])
        self.assert_nothing_lost()

        service.command("scale", 4)
        service.settle()
        newest = service.members()[-1]
        service.command("switchover", "--to", newest.id)
        service.command("scale", 3)
        service.settle()
        self.assertEqual(service.primary().id, newest.id, "scaling down spares the primary")
        self.assert_nothing_lost()

        host = service.primary().host
        self.sandbox.output("host", "drain", host)
        until("the host is empty", lambda: host not in [member.host for member in service.members()])
        service.settle()
        self.assert_nothing_lost()

    def test_backup_survives_the_controllers_and_restores(self) -> None:
        self.start()
        self.load.stop()
        self.service.await_replication()
        saved = list(self.load.acknowledged)
        self.load.start()
        first = self.service.await_backup()
        self.hold("dump", self.service.members())
        self.run_until_held("backup", "create", self.service.name, "--wait")
        self.deployment.kill_controllers()
        self.release()
        self.deployment.start_stopped()
        until("that backup is complete", lambda: self.service.await_backup() != first)
        backup = self.service.await_backup()
        self.assert_nothing_lost()

        copy = Service(self.deployment, "copy", self.recipe()).start(backup)
        copy.command("switchover")
        self.assertEqual(lost_writes(lambda: self.connect_to(copy.address()), saved), [])

    def test_primary_that_returns_empty_is_not_copied(self) -> None:
        self.start()
        service = self.service
        old, (lost, survivor) = service.primary(), service.replicas()
        # Without this replica there is no quorum, which would allow a primary with data to resume.
        service.kill_host(lost)
        await_writes(self.load)
        service.kill_host(old)
        for entry in (service.home(old) / "data").iterdir():
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        self.sandbox.hosts[old.host].start(self.sandbox.binary)

        def has_returned() -> bool:
            member = next(member for member in service.members() if member.id == old.id)
            return member.incarnation > old.incarnation and member.position == 0

        until("the old primary runs without data", has_returned)
        self.await_blocked()
        service.command("switchover", "--to", survivor.id, "--force")
        self.assert_nothing_lost()
        self.deployment.start_stopped()
        service.settle()
        service.command("switchover", "--to", old.id)
        self.assert_nothing_lost()

    def test_restarted_replica_does_not_count_and_the_last_primary_resumes(self) -> None:
        self.start()
        service = self.service
        old, (current, stale) = service.primary(), service.replicas()
        send(service.home(stale), signal.SIGSTOP)
        await_writes(self.load)
        service.kill_host(old)
        service.kill(current)
        send(service.home(stale), signal.SIGCONT)

        def has_restarted() -> bool:
            member = next(member for member in service.members() if member.id == current.id)
            return member.incarnation > current.incarnation and member.position is not None

        until("the replica has restarted", has_restarted)
        self.await_blocked()

        # As after a power failure, every member has now restarted.
        service.kill(stale)
        self.deployment.start_stopped()
        service.settle()
        self.assertEqual(service.primary().id, old.id)
        self.assert_nothing_lost()

    def strand_promotion(self) -> Member:
        """Leaves a `promote` hook waiting without its agent, until another member is primary."""
        late = self.service.replicas()[0]
        self.hold("promote", [late])
        self.run_until_held("switchover", self.service.name, "--to", late.id)
        self.sandbox.hosts[late.host].stop(signal.SIGKILL)
        self.service.await_failover(late)
        self.assert_nothing_lost()
        return late

    def test_promotion_that_outlives_its_agent_is_harmless(self) -> None:
        self.start()
        service = self.service

        def hooks(member: Member) -> list[int]:
            return [
                pid for pid, line in command_lines(service.home(member)).items() if str(self.gates) in line
            ]

        # The agent returns first, and ends the hook.
        late = self.strand_promotion()
        self.assertNotEqual(hooks(late), [])
        self.deployment.start_stopped()
        service.settle()
        until("the hook has ended", lambda: not hooks(late))
        self.release()

        # The hook finishes first. It makes a second primary, which no replica follows.
        late = self.strand_promotion()
        self.release()
        until("the hook has ended", lambda: not hooks(late))
        self.deployment.start_stopped()
        service.settle()
        self.assertIn(late.id, [member.id for member in service.replicas()])
        service.command("switchover", "--to", late.id)
        self.assert_nothing_lost()

    def test_controllers_die_and_a_member_joins_during_a_failover(self) -> None:
        self.start(agents=4)
        service = self.service
        before, old, slow = service.group(), service.primary(), service.replicas()[0]
        # The failover needs the position of this replica.
        send(service.home(slow), signal.SIGSTOP)
        service.kill(old)
        until("the failover has begun", lambda: service.group()["term"] > before["term"])
        service.command("scale", 4)
        until("the new instance exists", lambda: len(service.members()) == 4)
        self.assertNotIn("primary", [member.role for member in service.members()])
        self.deployment.kill_controllers()
        send(service.home(slow), signal.SIGCONT)
        self.deployment.start_stopped()
        service.settle()
        self.assertIn(service.primary().id, [member.id for member in members(before)])
        self.assert_nothing_lost()

    def test_primary_dies_while_a_replica_leaves(self) -> None:
        self.start(agents=4)
        service = self.service
        service.command("scale", 4)
        service.settle()
        # Only the replica that is about to leave acknowledges the last writes.
        staying = service.members()[:-1]
        old, others = service.primary(), [member for member in staying if member.role == "replica"]
        for member in others:
            send(service.home(member), signal.SIGSTOP)
        await_writes(self.load)
        service.command("scale", 3)
        service.kill(old)
        for member in others:
            send(service.home(member), signal.SIGCONT)
        service.settle()
        self.assert_nothing_lost()

    def test_replica_that_was_replaced_while_unreachable_blocks_no_failover(self) -> None:
        self.start(agents=4)
        service = self.service
        old, gone = service.primary(), service.replicas()[0]
        # Its server keeps replicating, and could acknowledge writes.
        self.sandbox.hosts[gone.host].stop(signal.SIGKILL)
        self.sandbox.output("instance", "replace", service.name, gone.id, "--force")

        def replicas() -> list[int]:
            return [member.id for member in service.replicas() if member.state == "ready"]

        until("it is replaced", lambda: len(replicas()) == 2 and gone.id not in replicas())
        until("it is expelled", (service.home(old) / "data/left").read_text)
        # With the others frozen, only that server could acknowledge a write.
        homes = [service.home(member) for member in service.replicas() if member.id in replicas()]
        for home in homes:
            send(home, signal.SIGSTOP)
        with contextlib.closing(self.connect_to(next(iter(old.addresses.values())))) as client:
            self.assertRaises(OSError, client.write, -1)
        for home in homes:
            send(home, signal.SIGCONT)
        self.assert_nothing_lost()
        service.kill_host(old)
        service.await_failover(old)
        self.assert_nothing_lost()
