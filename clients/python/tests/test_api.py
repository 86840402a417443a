"""Tests the installed package against the cluster in HOLDFAST_ENDPOINTS.

The cluster needs a snapshot repository. It needs no agent: the tests play that part themselves.
"""

import os
import queue
import sys
import threading
import unittest
import uuid
from contextlib import closing
from pathlib import Path

from holdfast import Client, HoldfastError, Kind
from holdfast.v1 import policies_pb2, snapshots_pb2
from holdfast.v1 import services_pb2 as pb

sys.path.append(str(Path(__file__).resolve().parents[3]))
from tests.compat.harness import until

ENDPOINTS = os.environ["HOLDFAST_ENDPOINTS"].split(",")
TIMEOUT_SECONDS = 30


class FakeAgent:
    """Attaches to one controller and reports every assigned instance as ready, without running it.

    Only the leader sends assignments. Like a real agent, it reports to all controllers, through `outboxes`.
    """

    def __init__(self, test, endpoint, outboxes):
        self.client = Client([endpoint])
        self.outbox = queue.Queue()
        hello = pb.HostHello(name=test.name, uid=test.uid, labels=test.labels, protocol=5)
        self.outbox.put(pb.FromHost(hello=hello))
        self.outboxes = outboxes
        outboxes.append(self.outbox)
        self.inbox = self.client.attach_host(iter(self.next_message, None))
        self.host = next(self.inbox).welcome.host
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()
        test.addCleanup(self.stop)

    def next_message(self):
        try:
            return self.outbox.get(timeout=0.5)
        except queue.Empty:
            return pb.FromHost()  # A heartbeat.

    def run(self):
        for message in self.inbox:
            if message.HasField("log"):
                offset = getattr(message.log, "from")
                chunk = pb.LogPiece(ask=message.log.ask, text=b"hello"[offset:], **{"from": offset})
                self.outbox.put(pb.FromHost(log=chunk))
            elif message.HasField("orders"):
                instances = [
                    pb.InstanceFact(
                        instance=order.instance,
                        incarnation=order.incarnation,
                        state=pb.PROCESS_RUNNING if order.runs else pb.PROCESS_STOPPED,
                        ready=order.runs,
                        addresses={"http": f"127.0.0.1:{order.instance}"},
                    )
                    for order in message.orders.orders
                ]
                orders = message.orders
                report = pb.HostFacts(space=orders.space, instances=instances, erased=orders.erase)
                for outbox in self.outboxes:
                    outbox.put(pb.FromHost(facts=report))

    def stop(self):
        self.outbox.put(None)
        self.thread.join(TIMEOUT_SECONDS)
        self.client.close()


class ApiTest(unittest.TestCase):
    def setUp(self):
        self.client = Client(ENDPOINTS, timeout=TIMEOUT_SECONDS)
        self.addCleanup(self.client.close)
        self.uid = uuid.uuid4().int >> 65
        self.name = f"py-{self.uid:x}"
        self.labels = {"test": self.name}

    def spec(self, command="serve", **fields):
        return pb.Spec(
            launch=pb.Launch(command=[command], ports=[pb.Port(name="http")]),
            placement=pb.Placement(labels=self.labels),
            update=pb.Update(bake_ms=0),
            traffic=pb.Traffic(drain_ms=0),
            **fields,
        )

    def view(self):
        return self.client.get_service(self.name)

    def ready(self):
        return [instance.id for instance in self.view().instances if instance.state == pb.INSTANCE_READY]

    def log(self, instance):
        """Returns None until the host's report has reached the client's controller."""
        try:
            return self.client.read_log(self.name, instance)
        except HoldfastError as error:
            self.assertIs(error.kind, Kind.NOT_FOUND, error)
            return None

    def attach_host(self):
        outboxes = []
        return [FakeAgent(self, endpoint, outboxes).host for endpoint in ENDPOINTS][-1]

    def assert_fails(self, kind, call, *args, **kwargs):
        with self.assertRaises(HoldfastError) as caught:
            call(*args, **kwargs)
        self.assertIs(caught.exception.kind, kind, caught.exception)

    def test_cluster(self):
        created = self.client.put_namespace(self.name)
        self.assertEqual(self.client.delete_namespace(self.name).id, created.id)
        self.assert_fails(Kind.NOT_FOUND, self.client.delete_namespace, self.name)
        self.assert_fails(Kind.INVALID, self.client.delete_namespace, "default")

    def test_auto_partitioning(self):
        before = self.client.auto_partitioning()
        self.addCleanup(self.client.set_auto_partitioning, before.enabled)
        self.assertTrue(before.partitions)
        for enabled in (True, False):
            self.assertEqual(self.client.set_auto_partitioning(enabled).enabled, enabled)
            self.assertEqual(self.client.auto_partitioning().enabled, enabled)

    def test_replication(self):
        client = self.client
        before = client.replication()
        self.addCleanup(client.set_replication, replace_after_ms=before.replace_after_ms)
        self.assertEqual(before.voters, 3)
        never = client.set_replication(replace_after_ms=0)
        self.assertEqual((never.voters, never.replace_after_ms), (3, 0))
        self.assertEqual(client.set_replication(voters=3), never)
        self.assert_fails(Kind.INVALID, client.set_replication, voters=4)

    def test_what_is_running_is_neither_removed_nor_recovered(self):
        client = self.client
        self.assert_fails(Kind.NOT_FOUND, client.remove_destroyed_node, 99)
        self.assert_fails(Kind.REFUSED, client.remove_destroyed_node, client.status().node_id)
        self.assert_fails(Kind.INVALID, client.recover_partition, 0, dry_run=True)
        self.assert_fails(Kind.NOT_FOUND, client.recover_partition, 999, dry_run=True)
        self.assert_fails(Kind.REFUSED, client.recover_partition, client.namespaces()[0].partition)

    def test_available_services(self):
        self.client.apply_service(self.name, self.spec())
        self.addCleanup(self.client.delete_service, self.name)
        listed = self.client.list_available_services("default")
        self.assertIn(self.name, [view.name for view in [*listed.services, *listed.unavailable]])

    def test_another_cluster_rejects_the_client(self):
        self.assertEqual(self.client.status().cluster_id, int(self.client._cluster, 16))
        self.client._cluster = "0000000000000001"
        self.assert_fails(Kind.REFUSED, self.client.status)

    def test_snapshots(self):
        client, copy = self.client, f"{self.name}-copy"
        client.put_namespace(self.name, quota_bytes=1 << 20)
        started = client.create_snapshot(labels=self.labels)
        *_, job = client.watch_snapshot_job(started.id)
        self.assertEqual(job.state, "done", job)
        self.assertIn(job.id, [listed.id for listed in client.list_snapshot_jobs()])
        self.assertEqual(client.cancel_snapshot_job(job.id).state, "done")
        self.assertIn(job.set, [listed.id for listed in client.list_snapshot_sets().sets])
        self.assertEqual(dict(client.get_snapshot_set(job.set).labels), self.labels)
        self.assertTrue(client.pin_snapshot_set(job.set).pinned)
        self.assertNotIn(job.set, client.prune_snapshots(dry_run=True)[-1].sets)
        results = list(client.verify_snapshot_set(job.set))
        self.assertEqual(len(results), job.partitions)
        self.assertLessEqual({result.state for result in results}, {"whole", "hashed"})
        self.assert_fails(Kind.NOT_FOUND, list, client.verify_snapshot_set(job.set, partitions=[9999]))
        (planned,) = client.restore_namespace(self.name, copy, set_id=job.set, dry_run=True)
        self.assertEqual(planned.state, "found")
        self.assertTrue(all(times.from_ms > 1 for times in client.list_restorable_times().intervals))
        self.assert_fails(Kind.INVALID, list, client.restore_namespace(self.name, copy, to_ms=1))
        *_, restored = client.restore_namespace(self.name, copy, set_id=job.set)
        self.assertEqual(restored.state, "done")
        self.assertEqual([n.quota_bytes for n in client.namespaces() if n.name == copy], [1 << 20])
        self.assertFalse(client.pin_snapshot_set(job.set, False).pinned)

    def test_snapshot_settings(self):
        self.client.put_namespace(self.name)
        schedule = snapshots_pb2.SnapshotSchedule(namespace=self.name, interval_ms=60_000, paused=True)
        self.assertEqual(self.client.set_snapshot_schedule(schedule), schedule)
        self.assertIn(schedule, self.client.list_snapshot_schedules())
        self.client.delete_snapshot_schedule(self.name)
        self.assertNotIn(schedule, self.client.list_snapshot_schedules())
        self.client.set_snapshot_limits(concurrency=2)
        self.assertEqual(self.client.get_snapshot_limits().at_once, 2)
        self.assertEqual(self.client.set_snapshot_limits(concurrency=0).at_once, 1024)

    def test_services(self):
        client, name = self.client, self.name
        self.attach_host()
        self.assertEqual(client.apply_service(name, self.spec(), dry_run=True).version, 1)
        self.assert_fails(Kind.NOT_FOUND, self.view)
        self.assert_fails(Kind.INVALID, client.apply_service, name, pb.Spec())
        client.apply_service(name, self.spec())
        self.assertIn(name, [service.name for service in client.list_services()])
        until("an instance is ready", self.ready)
        self.assert_fails(Kind.REFUSED, client.apply_service, name, self.spec("new"), if_version=9)
        self.assertTrue(client.apply_service(name, self.spec("new"), if_version=1).replaces)
        self.assertEqual(client.rollback_service(name, 1).id, 1)
        client.restart_service(name)
        self.assertEqual(self.view().service.restarts, 1)
        client.scale_service(name, 0)
        self.assertTrue(self.view().service.HasField("scaled"))
        client.scale_service(name, None)
        self.assertFalse(self.view().service.HasField("scaled"))
        client.report_load(name, pb.LoadReport(reporter="test", requests=3))
        self.assertEqual(self.view().load.buckets[-1].reports[0].requests, 3)
        client.pause_service(name)
        watch = client.watch_service(name)
        self.assertEqual(next(watch).service.desired, pb.DESIRED_PAUSED)
        client.resume_service(name)
        self.assertTrue(any(view.service.desired == pb.DESIRED_RUNNING for view in watch))
        client.delete_service(name)
        self.assert_fails(Kind.NOT_FOUND, list, watch)

    def test_instances_and_endpoints(self):
        client, name = self.client, self.name
        self.attach_host()
        client.apply_service(name, self.spec())
        (first,) = until("an instance is ready", self.ready)
        self.assertEqual(until("the log is served", lambda: self.log(first)), (b"hello", 5))
        self.assertEqual(client.read_log(name, first, 3), (b"lo", 5))
        with closing(client.watch_endpoints(name)) as changes:
            self.assertEqual([endpoint.instance for endpoint in next(changes).endpoints], [first])
            client.stop_instance(name, first)
            self.assertTrue(any(first in change.gone for change in changes))
        client.start_instance(name, first)
        self.assertEqual(until("an instance is ready", self.ready), [first])
        client.replace_instance(name, first)
        (second,) = until("another instance is ready", lambda: set(self.ready()) - {first})
        self.assertEqual(client.remove_instance(name, second).id, 0)

    def test_external_owner_and_operations(self):
        client, name = self.client, self.name
        client.apply_service(name, self.spec(external=True))
        epoch = client.claim_service(name, "owner", ttl_ms=60_000)
        self.assert_fails(Kind.REFUSED, client.claim_service, name, "rival", ttl_ms=60_000)
        client.put_autoscaler_state(name, b"state", epoch=epoch)
        self.assertEqual(self.view().load.state, b"state")
        step = pb.Step(
            epoch=epoch, generation=self.view().service.generation, instances=[pb.Instance(version=1)]
        )
        client.step_service(name, step)
        self.assert_fails(Kind.REFUSED, client.step_service, name, step)
        self.assertEqual(len(self.view().instances), 1)

        first, again, second = (client.begin_operation(name, "copy", token=t, epoch=epoch).id for t in "aab")
        self.assertEqual(first, again)
        self.assertEqual(client.advance_operation(name, first, 1, epoch=epoch, data=b"x").step, 1)
        self.assertEqual(client.complete_operation(name, first, epoch=epoch).state, pb.OPERATION_DONE)
        self.assertEqual(client.get_operation(name, first).data, b"x")
        self.assertEqual(client.cancel_operation(name, second).state, pb.OPERATION_CANCELLING)
        self.assertEqual(client.fail_operation(name, second, epoch=epoch).state, pb.OPERATION_CANCELLED)
        self.assertEqual([operation.id for operation in client.list_operations(name)], [first, second])

    def test_jobs(self):
        client, where = self.client, {"namespace": self.name}
        client.put_namespace(self.name)
        client.apply_service("queue", self.spec(), **where)
        self.assertIsNone(client.claim_job("queue", "worker", ttl_ms=60_000, **where))
        done, again, failed, cancelled = (client.submit_job("queue", t, token=t, **where).id for t in "aabc")
        self.assertEqual(done, again)
        self.assertEqual(client.claim_job("queue", "worker", ttl_ms=60_000, **where).id, done)
        self.assert_fails(Kind.REFUSED, client.renew_job, "queue", done, "rival", ttl_ms=60_000, **where)
        client.renew_job("queue", done, "worker", ttl_ms=60_000, **where)
        client.complete_job("queue", done, "worker", result="42", **where)
        self.assertEqual(client.get_job("queue", done, **where).result, "42")
        client.claim_job("queue", "worker", ttl_ms=60_000, **where)
        client.fail_job("queue", failed, "worker", text="bad input", **where)
        client.cancel_job("queue", cancelled, **where)
        states = [job.state for job in client.list_jobs("queue", **where)]
        self.assertEqual(states, [pb.JOB_DONE, pb.JOB_FAILED, pb.JOB_CANCELLED])

    def test_sites_changes_and_guard(self):
        client, name = self.client, self.name
        self.labels["site"] = name
        self.assertEqual(client.put_site(name, labels={"region": "eu"}, weight=2).state, "empty")
        self.attach_host()
        waves = [policies_pb2.Wave(kind="rest", needs_approval=True)]
        spec = self.spec(sites=[policies_pb2.SiteShare(name=name)], plan=policies_pb2.PlanRules(waves=waves))
        client.apply_service(name, spec)
        until("the version is good", lambda: self.view().service.status.good)
        self.assertIn((name, 2), [(site.name, site.weight) for site in client.list_sites()])
        self.assertEqual([one.site for one in client.explain(name)], [name])
        self.assertFalse(client.rebalance(name, dry_run=True).moves)
        capacity = client.get_capacity()
        self.assertNotIn(name, [pending.service for pending in capacity.pending])
        self.assertNotIn(name, [host.name for host in capacity.idle])

        self.assertIn("restart", [step.action for step in client.preview_change(name, restart=True).steps])
        client.restart_service(name)
        until("the change needs an approval", lambda: "approval" in client.get_change(name).reason)
        plan = client.pause_change(name).id
        self.assertEqual(client.get_change(name, plan).state, "paused")
        client.resume_change(name)
        until("the change needs an approval", lambda: "approval" in client.get_change(name).reason)
        client.approve_change(name)
        until("the change is done", lambda: client.list_changes(name)[-1].state == "done")
        self.assert_fails(Kind.REFUSED, client.abort_change, name, plan)

        policy = policies_pb2.GuardPolicy(name=name, services=[name], allow=["class:pipeline"])
        self.assertEqual(client.put_guard_policy(policy), 1)
        self.assertIn(policy, client.list_guard_policies())
        self.assertEqual(list(client.get_guard_status(name).policies), [policy])
        self.assertEqual(client.check_guard(name, "restart").rule, "allow")
        decision = client.check_guard(name, "restart", subject="user:ci", initiator_class="pipeline")
        self.assertTrue(decision.allowed)
        instance = self.view().instances[0]
        self.assertFalse(
            client.admit(name, instance.id, incarnation=instance.incarnation, user="eve").allowed
        )
        self.assert_fails(Kind.REFUSED, client.drain_site, name)
        client.delete_guard_policy(name)

        self.assertTrue(client.drain_site(name).draining)
        self.assertFalse(client.undrain_site(name).draining)
        self.assert_fails(Kind.REFUSED, client.remove_site, name)

    def test_agents(self):
        host = self.attach_host()
        self.assertIn((host, self.name), [(listed.id, listed.name) for listed in self.client.list_hosts()])
        self.assertTrue(self.client.drain_host(host).leaving)
        self.assertFalse(self.client.undrain_host(host).leaving)
        self.client.remove_host(host)
        self.assertNotIn(host, [listed.id for listed in self.client.list_hosts()])
        self.assert_fails(Kind.INVALID, list, self.client.attach_host([pb.FromHost()]))


if __name__ == "__main__":
    unittest.main(verbosity=2)
