"""Tests the installed package against fake controllers: RPC coverage, failover and retries."""

import importlib
import importlib.metadata
import importlib.resources
import inspect
import pkgutil
import socket
import time
import typing
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import grpc
from google.protobuf import message_factory
from grpc import StatusCode

import holdfast.v1
from holdfast import Client, HoldfastError, Kind, _throttle
from holdfast.v1 import backups_pb2, cluster_pb2, entity_store_pb2, security_pb2, snapshots_pb2
from holdfast.v1 import services_pb2 as pb

RPCS = {
    f"{service.name}.{method.name}": method
    for module in pkgutil.iter_modules(holdfast.v1.__path__)
    if module.name.endswith("_pb2")
    for service in importlib.import_module(f"holdfast.v1.{module.name}").DESCRIPTOR.services_by_name.values()
    # The members of an application serve this one, not the controllers.
    if service.name != "EntityOwner"
    for method in service.methods
}


class Abort(typing.NamedTuple):
    code: StatusCode
    metadata: tuple = ()
    text: str = "injected"


TIMED_OUT = Abort(StatusCode.UNAVAILABLE)
NO_LEADER = Abort(StatusCode.UNAVAILABLE, (("holdfast-not-sent", "1"),))
REJECTED = Abort(StatusCode.FAILED_PRECONDITION)


class FakeController(grpc.GenericRpcHandler):
    """Records requests, and plays `script[rpc]`: for each call, a list of messages and aborts to send."""

    def __init__(self, test):
        self.script = {}
        self.requests = {}
        self.metadata = {}
        server = grpc.server(ThreadPoolExecutor(4), handlers=[self])
        self.endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        test.addCleanup(server.stop, None)

    def service(self, details):
        rpc = details.method.removeprefix("/holdfast.v1.").replace("/", ".")
        request_type = message_factory.GetMessageClass(RPCS[rpc].input_type)
        response_type = message_factory.GetMessageClass(RPCS[rpc].output_type)

        def handle(requests, context):
            self.requests.setdefault(rpc, []).append(next(requests, None))
            self.metadata = dict(details.invocation_metadata)
            context.send_initial_metadata([("holdfast-cluster", "c1")])
            for item in self.script[rpc].pop(0) if self.script.get(rpc) else [response_type()]:
                if isinstance(item, Abort):
                    context.set_trailing_metadata(item.metadata)
                    context.abort(item.code, item.text)
                yield item

        return grpc.stream_stream_rpc_method_handler(
            handle, request_type.FromString, response_type.SerializeToString
        )


class FakeClusterTest(unittest.TestCase):
    def setUp(self):
        self.server = FakeController(self)
        self.client = self.connect(self.server.endpoint)

    def connect(self, *endpoints, **options):
        client = Client(endpoints, **options)
        self.addCleanup(client.close)
        return client

    def assert_fails(self, kind, call, *args, **kwargs):
        with self.assertRaises(HoldfastError) as caught:
            call(*args, **kwargs)
        self.assertIs(caught.exception.kind, kind, caught.exception)

    def test_every_rpc_has_a_method(self):
        partitions = [snapshots_pb2.PartitionSnapshot()]
        for rpc, method in RPCS.items():
            if method.server_streaming:
                self.server.script[rpc] = [[REJECTED]] * 10
        self.server.script["Snapshots.GetSet"] = [[snapshots_pb2.SnapshotSet(partitions=partitions)]] * 10
        for name, method in inspect.getmembers(self.client, inspect.ismethod):
            if name.startswith("_") or name == "close":
                continue
            self.assertTrue(method.__doc__, name)
            arguments = {
                p.name: placeholder(p.annotation)
                for p in inspect.signature(method).parameters.values()
                if p.default is p.empty and p.kind is not p.VAR_POSITIONAL
            }
            with suppress(HoldfastError):
                result = method(**arguments)
                if inspect.isgenerator(result):
                    list(result)
        self.assertIn("Agents.Attach", RPCS)
        # Only the agent serves commands.
        self.assertEqual(set(RPCS) - set(self.server.requests), {"InstanceAccess.ServeExec"})

    def test_package_has_type_information(self):
        self.assertEqual(importlib.metadata.metadata("holdfast")["Name"], "holdfast")
        for path in ("py.typed", "v1/cluster_pb2.pyi", "v1/services_pb2.pyi", "v1/stateful_pb2.pyi"):
            self.assertTrue((importlib.resources.files("holdfast") / path).is_file(), path)

    def test_retry_reuses_the_sequence_number(self):
        self.server.script["Cluster.OpenSession"] = [[cluster_pb2.OpenSessionResponse(client_id=7)]]
        self.server.script["Agents.Remove"] = [[TIMED_OUT]]
        self.client.remove_host(1)
        self.client.remove_host(2)
        sent = [(r.session.client_id, r.session.seq) for r in self.server.requests["Agents.Remove"]]
        self.assertEqual(sent, [(7, 1), (7, 1), (7, 2)])

    def test_expired_session_is_replaced_without_repeating_the_write(self):
        self.server.script["Cluster.OpenSession"] = [
            [cluster_pb2.OpenSessionResponse(client_id=n)] for n in (7, 8)
        ]
        expired = Abort(StatusCode.FAILED_PRECONDITION, (("holdfast-session-expired", "1"),))
        self.server.script["Agents.Remove"] = [[expired]]
        self.assert_fails(Kind.SESSION_EXPIRED, self.client.remove_host, 1)
        self.client.remove_host(1)
        self.assertEqual([r.session.client_id for r in self.server.requests["Agents.Remove"]], [7, 8])

    def test_wait_for_earlier_writes_counts_against_the_timeout(self):
        client = self.connect(self.server.endpoint, timeout=0.2)
        with ThreadPoolExecutor() as pool, client._turn:
            writes = [pool.submit(client.remove_host, 1), pool.submit(client.put_namespace, "a")]
            for write in writes:
                self.assert_fails(Kind.RETRY, write.result, timeout=60)
        self.assertEqual(self.server.requests, {})

    def test_retried_submission_reuses_its_token(self):
        self.server.script["Jobs.Submit"] = [[TIMED_OUT]]
        self.client.submit_job("web", "a")
        self.client.submit_job("web", "a")
        first, retry, second = (request.token for request in self.server.requests["Jobs.Submit"])
        self.assertTrue(first)
        self.assertEqual(first, retry)
        self.assertNotEqual(first, second)

    def test_unsafe_writes_are_retried_only_if_not_sent(self):
        # The text must not be mistaken for gRPC's own connection error.
        ambiguous = Abort(StatusCode.UNAVAILABLE, text="failed to connect to the leader")
        for rpc, call in {
            "Operations.Advance": lambda: self.client.advance_operation("web", 1, 1, epoch=1),
            "Snapshots.RestoreNamespace": lambda: list(self.client.restore_namespace("a", "b")),
        }.items():
            with self.subTest(rpc):
                self.server.script[rpc] = [[NO_LEADER], [ambiguous]]
                self.assert_fails(Kind.UNKNOWN, call)
                self.assertEqual(len(self.server.requests[rpc]), 2)

    def test_restore_sends_the_point_in_time(self):
        rpc = "Snapshots.RestoreNamespace"
        replayed = snapshots_pb2.NamespaceRestore(state="done", restored_to_ms=9)
        for field in ("to_ms", "to_revision"):
            with self.subTest(field):
                self.server.script[rpc] = [[replayed]]
                self.assertEqual(list(self.client.restore_namespace("a", "b", **{field: 9})), [replayed])
                self.assertEqual(getattr(self.server.requests[rpc][-1], field), 9)

    def test_rejection_after_an_ambiguous_attempt_is_unknown(self):
        self.server.script["Jobs.Cancel"] = [[TIMED_OUT], [REJECTED], [NO_LEADER], [REJECTED]]
        self.assert_fails(Kind.UNKNOWN, self.client.cancel_job, "web", 1)
        self.assert_fails(Kind.REFUSED, self.client.cancel_job, "web", 1)

    def test_service_writes_are_retried_in_their_session(self):
        self.server.script["Services.Rollback"] = [[TIMED_OUT]]
        self.client.rollback_service("web")
        first, second = self.server.requests["Services.Rollback"]
        self.assertEqual((first.session.seq, first), (1, second))

    def test_session_and_force_are_sent_as_metadata(self):
        self.server.script["Cluster.OpenSession"] = [[cluster_pb2.OpenSessionResponse(client_id=7)]]
        self.server.script["Volumes.Delete"] = [[TIMED_OUT]]
        self.client.drain_host(1, force=True)
        self.assertIn("holdfast-force", self.server.metadata)
        self.client.delete_volume("db", "1-2")
        self.assertEqual(len(self.server.requests["Volumes.Delete"]), 2)
        self.assertEqual(self.server.metadata["holdfast-session"], "7/2")
        self.assertNotIn("holdfast-force", self.server.metadata)

    def test_group_watch_resumes_with_its_filter(self):
        changes = [pb.EndpointsChange(space=1, revision=n, whole=n == 5) for n in (5, 6)]
        self.server.script["Groups.WatchEndpoints"] = [[changes[0], TIMED_OUT], changes]
        watch = self.client.watch_group_endpoints("db", shard=0, role="primary")
        self.assertEqual([next(watch).revision for _ in range(2)], [5, 6])
        resumed = self.server.requests["Groups.WatchEndpoints"][1]
        self.assertEqual(
            (resumed.service.revision, resumed.HasField("shard"), resumed.role), (5, True, "primary")
        )

    def test_download_must_end_verified(self):
        data, end = backups_pb2.BackupChunk(data=b"rows"), backups_pb2.BackupChunk(verified=True)
        self.server.script["Backups.Download"] = [[data, end], [data]]
        self.assertEqual(b"".join(self.client.download_backup_part("a/b/c", "db")), b"rows")
        self.assert_fails(Kind.UNKNOWN, list, self.client.download_backup_part("a/b/c", "db"))

    def test_ambiguous_attempt_outranks_later_errors_at_the_deadline(self):
        self.server.script["Services.Want"] = [[TIMED_OUT]] + [[NO_LEADER]] * 100
        self.assert_fails(Kind.UNKNOWN, self.connect(self.server.endpoint, timeout=0.5).pause_service, "web")

    @mock.patch.object(_throttle, "MEMORY_SECONDS", 3600)
    def test_a_rejection_for_overload_limits_only_its_rpc(self):
        busy = Abort(StatusCode.RESOURCE_EXHAUSTED, (("holdfast-retry-after-ms", "1"),))
        self.server.script["Cluster.Status"] = [[busy]]
        self.client.status()
        (window,) = self.client._windows.values()
        self.assertEqual(sum(window.try_acquire() for _ in range(100)), _throttle.MIN_LIMIT)
        self.client.nodes()
        with mock.patch.object(self.client, "timeout", 0.1):
            self.assert_fails(Kind.RETRY, self.client.status)
        self.assertEqual(len(self.server.requests["Cluster.Status"]), 2)
        with mock.patch.object(_throttle, "MEMORY_SECONDS", 0):
            self.client.status()

    def test_retry_after_is_honoured(self):
        busy = Abort(StatusCode.RESOURCE_EXHAUSTED, (("holdfast-retry-after-ms", "300"),))
        self.server.script["Cluster.Status"] = [[busy]]
        start = time.monotonic()
        self.client.status()
        self.assertGreaterEqual(time.monotonic() - start, 0.3)

    def test_requests_name_the_first_cluster(self):
        self.client.status()
        self.assertNotIn("holdfast-cluster", self.server.metadata)
        self.client.status()
        self.assertEqual(self.server.metadata["holdfast-cluster"], "c1")

    def test_dead_and_hung_endpoints_are_skipped(self):
        with socket.socket() as dead, socket.create_server(("127.0.0.1", 0)) as hung:
            dead.bind(("127.0.0.1", 0))
            endpoints = [f"127.0.0.1:{s.getsockname()[1]}" for s in (dead, hung)] + [self.server.endpoint]
            self.connect(*endpoints, attempt_timeout=0.5).advance_operation("web", 1, 1, epoch=1)
            self.assertEqual(len(self.server.requests["Operations.Advance"]), 1)
            self.connect(*endpoints, attempt_timeout=0.5).create_snapshot()
            client = self.connect(*endpoints[:2], timeout=1, attempt_timeout=0.3)
            self.assert_fails(Kind.UNAVAILABLE, client.advance_operation, "web", 1, 1, epoch=1)

    def test_endpoint_watch_resumes_and_detects_a_recreated_service(self):
        def change(space, revision, whole=False):
            return pb.EndpointsChange(space=space, revision=revision, whole=whole)

        self.server.script["Endpoints.Watch"] = [
            [change(1, 5, whole=True), TIMED_OUT],
            [change(1, 5), change(1, 6)],
            [change(2, 6)],
            [change(2, 9, whole=True)],
        ]
        changes = self.client.watch_endpoints("web")
        self.assertEqual([next(changes).revision for _ in range(3)], [5, 6, 9])
        self.assertEqual([r.revision for r in self.server.requests["Endpoints.Watch"]], [0, 5, 6, 0])

    def test_denial_after_an_ambiguous_write_is_unknown(self):
        denied = Abort(StatusCode.PERMISSION_DENIED)
        self.server.script["Agents.Remove"] = [[denied], [TIMED_OUT], [denied]]
        self.assert_fails(Kind.DENIED, self.client.remove_host, 1)
        self.assert_fails(Kind.UNKNOWN, self.client.remove_host, 1)

    def test_tls_client_on_a_plaintext_port(self):
        with self.assertRaisesRegex(HoldfastError, "does not use TLS"):
            self.connect(f"https://{self.server.endpoint}", timeout=60).status()

    def test_service_watch_never_goes_back(self):
        views = [pb.ServiceView(revision=revision) for revision in range(4)]
        self.server.script["Services.Watch"] = [[views[2], TIMED_OUT], views[1:]]
        watch = self.client.watch_service("web")
        self.assertEqual([next(watch).revision for _ in range(2)], [2, 3])

    def test_verification_resumes_with_the_remaining_partitions(self):
        partitions = [snapshots_pb2.PartitionSnapshot(partition=n) for n in (0, 1)]
        self.server.script["Snapshots.GetSet"] = [[snapshots_pb2.SnapshotSet(id=4, partitions=partitions)]]
        self.server.script["Snapshots.Verify"] = [
            [snapshots_pb2.VerifiedSnapshot(partition=n)] for n in (1, 0)
        ]
        self.assertEqual([result.partition for result in self.client.verify_snapshot_set()], [1, 0])
        sent = [(r.set, list(r.partitions)) for r in self.server.requests["Snapshots.Verify"]]
        self.assertEqual(sent, [(4, [0, 1]), (4, [0])])


def placeholder(annotation):
    """Returns a value for a required parameter, whose annotation is a type or the source text of one."""
    if not isinstance(annotation, str):
        return annotation()
    if annotation.startswith("pb."):
        name = annotation.removeprefix("pb.")
        return next(getattr(it, name) for it in (pb, security_pb2, snapshots_pb2) if hasattr(it, name))()
    if annotation.startswith("store."):
        return getattr(entity_store_pb2, annotation.removeprefix("store."))()
    if "_pb2." in annotation.partition("[")[0]:
        module, name = annotation.split(".")
        return getattr(importlib.import_module(f"holdfast.v1.{module}"), name)()
    values = {"str": "x", "bytes": b"", "bool": True, "int": 1, "int | None": 1, "Iterable": []}
    return values[annotation.partition("[")[0]]


if __name__ == "__main__":
    unittest.main(verbosity=2)
