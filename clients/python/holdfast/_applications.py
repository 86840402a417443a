"""The methods of `holdfast.Client` for the `Tasks`, `InstanceAccess` and `Routing` services."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Generator, Iterable

from ._transport import Retry, Transport
from .v1 import access_pb2, routing_pb2, tasks_pb2, workloads_pb2
from .v1 import services_pb2 as pb


class ApplicationMethods(Transport):
    """Tasks, commands in instances, and host names."""

    # Tasks

    def start_run(self, name: str, *, token: str = "", namespace: str = "default") -> tasks_pb2.Run:
        """Starts a run. `token` is its idempotency key; the default is random, so retries are safe."""
        request = tasks_pb2.StartRunRequest(namespace=namespace, name=name, token=token or uuid.uuid4().hex)
        return self._unary("Tasks.Start", request, tasks_pb2.Run, Retry.IDEMPOTENT)

    def cancel_run(
        self, name: str, run: int, *, confirm_stopped: bool = False, namespace: str = "default"
    ) -> tasks_pb2.Run:
        """Stops a run. `confirm_stopped` declares that an attempt on an unreachable host no longer runs."""
        request = tasks_pb2.CancelRunRequest(
            namespace=namespace, name=name, run=run, confirm_stopped=confirm_stopped
        )
        return self._unary("Tasks.Cancel", request, tasks_pb2.Run, Retry.IDEMPOTENT)

    def list_runs(self, name: str, *, namespace: str = "default") -> tasks_pb2.ListRunsResponse:
        """Returns a task's open and recent runs, and when its schedule is due next."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return self._unary("Tasks.List", request, tasks_pb2.ListRunsResponse)

    # InstanceAccess

    def exec_in_instance(
        self,
        name: str,
        instance: int,
        command: Iterable[str],
        *,
        stdin: Iterable[bytes] = (),
        namespace: str = "default",
    ) -> Generator[access_pb2.ExecOutput, None, None]:
        """Runs a command in an instance. The last output has its exit status or an error.

        It is never retried. Closing the generator kills the command.
        """
        start = access_pb2.ExecStart(
            namespace=namespace,
            name=name,
            instance=instance,
            command=workloads_pb2.ExecCommand(arguments=command),
        )
        inputs = (access_pb2.ExecInput(stdin=chunk) for chunk in stdin)
        self._find_live_endpoint("InstanceAccess.Exec")
        messages = itertools.chain([access_pb2.ExecInput(start=start)], inputs)
        for output in self._open("InstanceAccess.Exec", messages, self.timeout):
            yield output
            if output.HasField("exit_status") or output.error:
                return

    def get_usage(self, name: str, *, namespace: str = "default") -> dict[int, workloads_pb2.InstanceUsage]:
        """Measures the CPU and memory of the running instances whose hosts respond."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return dict(self._unary("InstanceAccess.GetUsage", request, access_pb2.ServiceUsage).instances)

    # Routing

    def list_routes(self) -> list[routing_pb2.Route]:
        """Returns the services that the caller may read, with their host names."""
        request = routing_pb2.ListRoutesRequest()
        return list(self._unary("Routing.ListRoutes", request, routing_pb2.ListRoutesResponse).routes)

    def get_route_certificate(self, name: str, *, namespace: str = "default") -> bytes:
        """Returns the certificate chain and the private key for a service's host names, in PEM."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return self._unary("Routing.GetCertificate", request, routing_pb2.RouteCertificate).pem

    def allow_host_names(self, patterns: Iterable[str], *, namespace: str = "default") -> None:
        """Replaces the patterns of the host names that a namespace's services may claim."""
        request = routing_pb2.AllowedHostNames(namespace=namespace, patterns=patterns)
        self._unary("Routing.AllowHostNames", request, routing_pb2.AllowedHostNames, Retry.IDEMPOTENT)

    def get_allowed_host_names(self, *, namespace: str = "default") -> list[str]:
        """Returns those patterns."""
        request = routing_pb2.GetAllowedHostNamesRequest(namespace=namespace)
        return list(
            self._unary("Routing.GetAllowedHostNames", request, routing_pb2.AllowedHostNames).patterns
        )
