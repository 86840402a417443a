"""The methods of `holdfast.Client` for the `Diagnostics` and `Statistics` services."""

from __future__ import annotations

from ._transport import Transport
from .v1 import diagnostics_pb2, statistics_pb2


class DiagnosticMethods(Transport):
    """What the nodes know about themselves. These calls need no quorum."""

    def describe_node(self) -> diagnostics_pb2.NodeDiagnostics:
        """Returns the serving node's version, configuration without secrets, metrics and readiness."""
        request = diagnostics_pb2.DescribeNodeRequest()
        return self._unary("Diagnostics.DescribeNode", request, diagnostics_pb2.NodeDiagnostics)

    def request_history(self) -> statistics_pb2.RequestHistory:
        """Returns the request rate and the write latency of the last 5 minutes."""
        request = statistics_pb2.GetRequestHistoryRequest()
        return self._unary("Statistics.GetRequestHistory", request, statistics_pb2.RequestHistory)

    def snapshot_activity(self, job: int = 0) -> statistics_pb2.SnapshotActivity:
        """Returns the snapshot permits of each node, and the attempts of `job` unless it is 0."""
        request = statistics_pb2.GetSnapshotActivityRequest(job=job)
        return self._unary("Statistics.GetSnapshotActivity", request, statistics_pb2.SnapshotActivity)
