"""The client for all services of `holdfast.v1`. The `.proto` files document the messages and errors."""

from __future__ import annotations

import uuid
from collections.abc import Generator, Iterable
from typing import TypeVar

from ._applications import ApplicationMethods
from ._diagnostics import DiagnosticMethods
from ._entities import EntityMethods
from ._moves import MoveMethods
from ._replication import ReplicationMethods
from ._security import SecurityMethods
from ._sites import SiteMethods
from ._snapshots import SnapshotMethods
from ._stateful import StatefulMethods
from ._transport import Retry
from .v1 import cluster_pb2
from .v1 import services_pb2 as pb

_Self = TypeVar("_Self", bound="Client")


class Client(
    ApplicationMethods,
    DiagnosticMethods,
    EntityMethods,
    MoveMethods,
    ReplicationMethods,
    SecurityMethods,
    SiteMethods,
    SnapshotMethods,
    StatefulMethods,
):
    """A thread-safe connection to one Holdfast cluster. Failed calls raise `HoldfastError`.

    Methods that act on a service take its name first, and its namespace as a keyword. Methods that return a
    generator send nothing until it is iterated; closing it cancels the stream.

    A change that would abandon the only copy of a stateful service's data raises `Kind.REFUSED`, unless it
    has `force=True`.

    Args:
        endpoints: `host:port` or `https://host:port` of one or more controllers.
        timeout: Seconds that a request may take, including retries. For a stream, the longest outage.
        attempt_timeout: Seconds that one attempt may take before the client fails over.
        credentials: TLS files and a token, such as `Credentials.from_env()`. Default: anonymous plaintext.
    """

    def __enter__(self: _Self) -> _Self:
        return self

    # Cluster. The other methods of this service are inherited.

    def set_namespace_port(self, name: str, port: int) -> cluster_pb2.Namespace:
        """Gives a namespace a client port of its own on every node, or with 0 removes it."""
        request = cluster_pb2.SetNamespacePortRequest(name=name, client_port=port)
        return self._unary("SetNamespacePort", request, cluster_pb2.Namespace)

    def delete_namespace(self, name: str) -> cluster_pb2.DeleteNamespaceResponse:
        """Deletes a namespace with all its keys. It must have no services."""
        request = cluster_pb2.DeleteNamespaceRequest(name=name)
        return self._deduplicated("DeleteNamespace", request, cluster_pb2.DeleteNamespaceResponse)

    def watch_map(self) -> Generator[cluster_pb2.Map, None, None]:
        """Yields the cluster map, then each newer revision of it."""
        revision = 0
        for update in self._stream("WatchMap", cluster_pb2.GetMapRequest(), cluster_pb2.Map, endless=True):
            if update.revision > revision:
                revision = update.revision
                yield update

    # Services

    def apply_service(
        self,
        name: str,
        spec: pb.Spec,
        *,
        namespace: str = "default",
        if_version: int = 0,
        create_only: bool = False,
        dry_run: bool = False,
        force: bool = False,
    ) -> pb.ApplyServiceResponse:
        """Creates a service or starts an update. A nonzero `if_version` must be the desired version."""
        request = pb.ApplyServiceRequest(
            namespace=namespace,
            name=name,
            spec=spec,
            version=if_version,
            create_only=create_only,
            dry_run=dry_run,
        )
        if dry_run:
            return self._unary("Services.Apply", request, pb.ApplyServiceResponse, force=force)
        return self._deduplicated("Services.Apply", request, pb.ApplyServiceResponse, force)

    def get_service(self, name: str, *, namespace: str = "default") -> pb.ServiceView:
        """Returns a service with its instances, versions, operations and events."""
        return self._unary("Services.Get", pb.ServiceRequest(namespace=namespace, name=name), pb.ServiceView)

    def list_services(self, namespace: str = "") -> list[pb.ServiceView]:
        """Returns the specification and status of the services in a namespace, by default in all."""
        request = pb.ListServicesRequest(namespace=namespace)
        return list(self._unary("Services.List", request, pb.ListServicesResponse).services)

    def list_available_services(self, namespace: str = "") -> pb.ListServicesResponse:
        """Like `list_services`, but names the services of an unavailable partition instead of failing."""
        request = pb.ListServicesRequest(namespace=namespace)
        return self._unary("Services.List", request, pb.ListServicesResponse, partial=True)

    def watch_service(
        self, name: str, *, namespace: str = "default"
    ) -> Generator[pb.ServiceView, None, None]:
        """Yields a service's state, then each newer one. Raises `Kind.NOT_FOUND` once it is deleted."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        created, revision = 0, 0
        for view in self._stream("Services.Watch", request, pb.ServiceView, endless=True):
            # Revisions start again if the service is recreated.
            if view.service.created_wall_ms != created or view.revision > revision:
                created, revision = view.service.created_wall_ms, view.revision
                yield view

    def pause_service(self, name: str, *, namespace: str = "default") -> pb.ServiceResponse:
        """Stops all instances of a service and keeps their data."""
        return self._set_service_state(namespace, name, pb.DESIRED_PAUSED)

    def resume_service(self, name: str, *, namespace: str = "default") -> pb.ServiceResponse:
        """Starts the instances of a paused service again."""
        return self._set_service_state(namespace, name, pb.DESIRED_RUNNING)

    def delete_service(self, name: str, *, namespace: str = "default") -> pb.ServiceResponse:
        """Starts the permanent deletion of a service, its instances and their data."""
        return self._set_service_state(namespace, name, pb.DESIRED_DELETED)

    def _set_service_state(self, namespace: str, name: str, state: pb.Desired) -> pb.ServiceResponse:
        request = pb.WantServiceRequest(namespace=namespace, name=name, desired=state)
        return self._deduplicated("Services.Want", request, pb.ServiceResponse)

    def scale_service(
        self, name: str, instances: int | None, *, force: bool = False, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Overrides the number of instances. `None` returns control to the specification."""
        request = pb.ScaleServiceRequest(namespace=namespace, name=name, instances=instances)
        return self._deduplicated("Services.Scale", request, pb.ServiceResponse, force)

    def rollback_service(
        self, name: str, version: int = 0, *, force: bool = False, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Returns to an earlier version, by default the last good one. The response's `id` is the version."""
        request = pb.RollbackServiceRequest(namespace=namespace, name=name, version=version)
        return self._deduplicated("Services.Rollback", request, pb.ServiceResponse, force)

    def restart_service(
        self, name: str, *, force: bool = False, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Restarts all instances according to the update policy, once even if the request is retried."""
        restarts = self.get_service(name, namespace=namespace).service.restarts + 1
        request = pb.RestartServiceRequest(namespace=namespace, name=name, restarts=restarts)
        return self._unary("Services.Restart", request, pb.ServiceResponse, Retry.IDEMPOTENT, force=force)

    def report_load(
        self, name: str, report: pb.LoadReport, *, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Reports load to the autoscaler."""
        request = pb.ReportLoadRequest(namespace=namespace, name=name, report=report)
        return self._unary("Services.ReportLoad", request, pb.ServiceResponse, Retry.IDEMPOTENT)

    def claim_service(self, name: str, owner: str, *, ttl_ms: int, namespace: str = "default") -> int:
        """Claims or renews ownership of an external service. Returns the epoch for the owner's writes."""
        request = pb.ClaimOwnerRequest(namespace=namespace, name=name, owner=owner, ttl_ms=ttl_ms)
        return self._unary("Services.ClaimOwner", request, pb.ClaimOwnerResponse, Retry.IDEMPOTENT).epoch

    def step_service(self, name: str, step: pb.Step, *, namespace: str = "default") -> pb.ServiceResponse:
        """Applies one reconciliation step of the owner atomically. After any error, read and plan again."""
        request = pb.StepRequest(namespace=namespace, name=name, step=step)
        return self._deduplicated("Services.Step", request, pb.ServiceResponse)

    def put_autoscaler_state(
        self, name: str, state: bytes, *, epoch: int, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Stores the owner's opaque autoscaler state."""
        request = pb.PutAutoscalerStateRequest(namespace=namespace, name=name, epoch=epoch, state=state)
        return self._unary("Services.PutAutoscalerState", request, pb.ServiceResponse, Retry.IDEMPOTENT)

    # Instances

    def stop_instance(self, name: str, instance: int, *, namespace: str = "default") -> pb.ServiceResponse:
        """Takes an instance offline. It keeps its ordinal, host and data."""
        return self._set_instance_state(namespace, name, instance, pb.WISH_OFFLINE)

    def start_instance(self, name: str, instance: int, *, namespace: str = "default") -> pb.ServiceResponse:
        """Brings an offline or failed instance back online."""
        return self._set_instance_state(namespace, name, instance, pb.WISH_SAME)

    def replace_instance(
        self, name: str, instance: int, *, force: bool = False, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Removes an instance, so that a new one takes its place. Its volume is retained."""
        return self._set_instance_state(namespace, name, instance, pb.WISH_GONE, force)

    def _set_instance_state(
        self, namespace: str, name: str, instance: int, state: pb.Wish, force: bool = False
    ) -> pb.ServiceResponse:
        request = pb.WantInstanceRequest(namespace=namespace, name=name, instance=instance, wish=state)
        return self._deduplicated("Instances.Want", request, pb.ServiceResponse, force)

    def remove_instance(
        self, name: str, instance: int, *, force: bool = False, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Removes an instance, retains its volume and scales down. The response's `id` is the new count."""
        request = pb.RemoveInstanceRequest(namespace=namespace, name=name, instance=instance)
        return self._deduplicated("Instances.Remove", request, pb.ServiceResponse, force)

    def read_log(
        self, name: str, instance: int, offset: int | None = None, *, namespace: str = "default"
    ) -> tuple[bytes, int]:
        """Returns a chunk of an instance's log, by default its tail, and the offset of the next chunk."""
        request = pb.ReadLogRequest(namespace=namespace, name=name, instance=instance)
        if offset is not None:
            setattr(request, "from", offset)
        chunk = self._unary("Instances.ReadLog", request, pb.LogPiece)
        return chunk.text, getattr(chunk, "from") + len(chunk.text)

    # Operations

    def begin_operation(
        self,
        name: str,
        kind: str,
        *,
        token: str,
        epoch: int,
        target: str = "",
        data: bytes = b"",
        timeout_ms: int = 0,
        namespace: str = "default",
    ) -> pb.Operation:
        """Records the start of an operation, or returns the existing one with the same token."""
        request = pb.BeginOperationRequest(
            namespace=namespace,
            name=name,
            epoch=epoch,
            kind=kind,
            token=token,
            target=target,
            data=data,
            timeout_ms=timeout_ms,
        )
        return self._unary("Operations.Begin", request, pb.Operation, Retry.IDEMPOTENT)

    def advance_operation(
        self,
        name: str,
        operation: int,
        step: int,
        *,
        epoch: int,
        data: bytes = b"",
        text: str = "",
        namespace: str = "default",
    ) -> pb.Operation:
        """Moves an operation to the next step, or counts another attempt of the current one."""
        request = pb.AdvanceOperationRequest(
            namespace=namespace, name=name, epoch=epoch, operation=operation, step=step, data=data, text=text
        )
        return self._unary("Operations.Advance", request, pb.Operation, Retry.NEVER)

    def complete_operation(
        self, name: str, operation: int, *, epoch: int, text: str = "", namespace: str = "default"
    ) -> pb.Operation:
        """Ends an operation successfully."""
        request = pb.EndOperationRequest(
            namespace=namespace, name=name, epoch=epoch, operation=operation, text=text
        )
        return self._unary("Operations.Complete", request, pb.Operation, Retry.IDEMPOTENT)

    def fail_operation(
        self, name: str, operation: int, *, epoch: int, text: str = "", namespace: str = "default"
    ) -> pb.Operation:
        """Ends an operation as failed, or as cancelled if cancellation was requested."""
        request = pb.EndOperationRequest(
            namespace=namespace, name=name, epoch=epoch, operation=operation, text=text
        )
        return self._unary("Operations.Fail", request, pb.Operation, Retry.IDEMPOTENT)

    def cancel_operation(self, name: str, operation: int, *, namespace: str = "default") -> pb.Operation:
        """Asks the service's owner to abort and undo an operation."""
        request = pb.OperationRequest(namespace=namespace, name=name, operation=operation)
        return self._unary("Operations.Cancel", request, pb.Operation, Retry.IDEMPOTENT)

    def get_operation(self, name: str, operation: int, *, namespace: str = "default") -> pb.Operation:
        """Returns one operation of a service."""
        request = pb.OperationRequest(namespace=namespace, name=name, operation=operation)
        return self._unary("Operations.Get", request, pb.Operation)

    def list_operations(self, name: str, *, namespace: str = "default") -> list[pb.Operation]:
        """Returns a service's running and recently finished operations, oldest first."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return list(self._unary("Operations.List", request, pb.ListOperationsResponse).operations)

    # Jobs

    def submit_job(self, name: str, data: str, *, token: str = "", namespace: str = "default") -> pb.Job:
        """Enqueues a job. `token` is its idempotency key; the default is random, so retries are safe."""
        request = pb.SubmitJobRequest(
            namespace=namespace,
            name=name,
            token=token or uuid.uuid4().hex,
            data=data,
            generated_token=not token,
        )
        return self._unary("Jobs.Submit", request, pb.Job, Retry.IDEMPOTENT)

    def claim_job(
        self, name: str, worker: str, *, ttl_ms: int, instance: int = 0, namespace: str = "default"
    ) -> pb.Job | None:
        """Returns the job that `worker` holds, or claims the next one. Returns `None` if there is none."""
        request = pb.ClaimJobRequest(
            namespace=namespace, name=name, worker=worker, instance=instance, ttl_ms=ttl_ms
        )
        job = self._unary("Jobs.Claim", request, pb.Job, Retry.IDEMPOTENT)
        return job if job.id else None

    def renew_job(
        self, name: str, job: int, worker: str, *, ttl_ms: int, namespace: str = "default"
    ) -> pb.Job:
        """Extends a claim to `ttl_ms` from now. Raises `Kind.REFUSED` if the worker has lost the job."""
        request = pb.TellJobRequest(
            namespace=namespace, name=name, job=job, worker=worker, state=pb.JOB_CLAIMED, ttl_ms=ttl_ms
        )
        return self._unary("Jobs.Tell", request, pb.Job, Retry.IDEMPOTENT)

    def complete_job(
        self,
        name: str,
        job: int,
        worker: str,
        *,
        result: str = "",
        text: str = "",
        namespace: str = "default",
    ) -> pb.Job:
        """Ends a claimed job successfully."""
        request = pb.TellJobRequest(
            namespace=namespace,
            name=name,
            job=job,
            worker=worker,
            state=pb.JOB_DONE,
            result=result,
            text=text,
        )
        return self._unary("Jobs.Tell", request, pb.Job, Retry.IDEMPOTENT)

    def fail_job(
        self,
        name: str,
        job: int,
        worker: str,
        *,
        result: str = "",
        text: str = "",
        namespace: str = "default",
    ) -> pb.Job:
        """Ends a claimed job as failed, with `text` as the reason. It is not handed to another worker."""
        request = pb.TellJobRequest(
            namespace=namespace,
            name=name,
            job=job,
            worker=worker,
            state=pb.JOB_FAILED,
            result=result,
            text=text,
        )
        return self._unary("Jobs.Tell", request, pb.Job, Retry.IDEMPOTENT)

    def cancel_job(self, name: str, job: int, *, namespace: str = "default") -> pb.Job:
        """Cancels a waiting or claimed job."""
        request = pb.JobRequest(namespace=namespace, name=name, job=job)
        return self._unary("Jobs.Cancel", request, pb.Job, Retry.IDEMPOTENT)

    def get_job(self, name: str, job: int, *, namespace: str = "default") -> pb.Job:
        """Returns one job of a service."""
        return self._unary("Jobs.Get", pb.JobRequest(namespace=namespace, name=name, job=job), pb.Job)

    def list_jobs(self, name: str, *, namespace: str = "default") -> list[pb.Job]:
        """Returns a service's unfinished and recently finished jobs, in order of submission."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return list(self._unary("Jobs.List", request, pb.ListJobsResponse).jobs)

    # Endpoints

    def watch_endpoints(
        self, name: str, *, namespace: str = "default", include_unknown: bool = False
    ) -> Generator[pb.EndpointsChange, None, None]:
        """Yields all endpoints of a service, then deltas. A change with `whole` set is a full list.

        With `include_unknown`, instances whose host is lost stay listed, marked as `unknown`.
        """
        request = pb.WatchEndpointsRequest(namespace=namespace, name=name, include_unknown=include_unknown)
        yield from self._watch_endpoints("Endpoints.Watch", request, request)

    # Agents

    def attach_host(self, messages: Iterable[pb.FromHost]) -> Generator[pb.ToHost, None, None]:
        """Opens an agent's stream to one controller: sends `messages`, `hello` first, and yields the replies.

        The stream does not reconnect, because only the agent knows what to send again. An agent needs one
        client and one stream for each controller.
        """
        self._find_live_endpoint("Agents.Attach")
        yield from self._open("Agents.Attach", iter(messages), self.timeout)

    def list_hosts(self) -> list[pb.Host]:
        """Returns all registered hosts."""
        return list(self._unary("Agents.List", pb.ListHostsRequest(), pb.ListHostsResponse).hosts)

    def drain_host(self, host: int, *, force: bool = False) -> pb.Host:
        """Starts moving a host's instances elsewhere, and places no new ones on it."""
        return self._deduplicated(
            "Agents.SetLeaving", pb.SetHostLeavingRequest(host=host, leaving=True), pb.Host, force
        )

    def undrain_host(self, host: int) -> pb.Host:
        """Makes a drained host eligible for instances again."""
        return self._deduplicated(
            "Agents.SetLeaving", pb.SetHostLeavingRequest(host=host, leaving=False), pb.Host
        )

    def release_orphan(self, host: int, orphan: pb.Orphan, *, erase: bool = False) -> None:
        """Stops the instances of one of a host's `orphans`, and with `erase` deletes its data."""
        request = pb.ReleaseOrphanRequest(
            host=host, space=orphan.space, cluster_id=orphan.origin.cluster_id, erase=erase
        )
        self._unary("Agents.ReleaseOrphan", request, pb.HostResponse, Retry.IDEMPOTENT)

    def remove_host(self, host: int) -> None:
        """Permanently removes a host. Its instances are considered gone."""
        self._deduplicated("Agents.Remove", pb.HostRequest(host=host), pb.HostResponse)
