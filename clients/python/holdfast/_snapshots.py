"""The methods of `holdfast.Client` for the `Snapshots` service."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping
from contextlib import closing

from ._transport import Retry, Transport
from .client import HoldfastError, Kind
from .v1 import snapshots_pb2 as pb


class SnapshotMethods(Transport):
    """Backup and restore."""

    def create_snapshot(
        self,
        *,
        partitions: Iterable[int] = (),
        namespace: str = "",
        labels: Mapping[str, str] | None = None,
        min_log_index: int = 0,
        min_log_indexes: Mapping[int, int] | None = None,
    ) -> pb.SnapshotJob:
        """Starts a snapshot job, by default of all partitions. Follow it with `watch_snapshot_job`."""
        request = pb.CreateSnapshotRequest(
            partitions=partitions,
            namespace=namespace,
            labels=labels,
            min_log_index=min_log_index,
            min_log_indexes=min_log_indexes,
            session=self._new_session(),
        )
        updates = self._stream("Snapshots.Create", request, pb.SnapshotJob, endless=True)
        with closing(updates):
            return next(updates)

    def watch_snapshot_job(self, job: int) -> Generator[pb.SnapshotJob, None, None]:
        """Yields a job's state until it ends. Check the last `state`: a failed job raises no error."""
        request = pb.SnapshotJobRequest(job=job)
        for update in self._stream("Snapshots.WatchJob", request, pb.SnapshotJob, endless=True):
            yield update
            if update.ended_ms:
                return

    def list_snapshot_jobs(self, *, running_only: bool = False) -> list[pb.SnapshotJob]:
        """Returns the retained snapshot jobs, oldest first, without their tasks."""
        request = pb.ListSnapshotJobsRequest(running_only=running_only)
        return list(self._unary("Snapshots.ListJobs", request, pb.ListSnapshotJobsResponse).jobs)

    def cancel_snapshot_job(self, job: int) -> pb.SnapshotJob:
        """Cancels a snapshot job. One that has already ended is returned unchanged."""
        request = pb.SnapshotJobRequest(job=job)
        return self._deduplicated("Snapshots.CancelJob", request, pb.SnapshotJob)

    def list_snapshot_sets(self) -> pb.ListSnapshotSetsResponse:
        """Returns all snapshot sets, oldest first, and the URL of the repository."""
        request = pb.ListSnapshotSetsRequest()
        return self._unary("Snapshots.ListSets", request, pb.ListSnapshotSetsResponse)

    def get_snapshot_set(self, set_id: int = 0) -> pb.SnapshotSet:
        """Returns a snapshot set, by default the latest readable one."""
        request = pb.SnapshotSetRequest(set=set_id)
        return self._unary("Snapshots.GetSet", request, pb.SnapshotSet)

    def list_restorable_times(self) -> pb.RestorableTimes:
        """Returns the intervals to which the sets and the log archive can restore, oldest first."""
        request = pb.ListRestorableTimesRequest()
        return self._unary("Snapshots.ListRestorableTimes", request, pb.RestorableTimes)

    def pin_snapshot_set(self, set_id: int, pinned: bool = True) -> pb.SnapshotSet:
        """Exempts a set from retention, or ends the exemption."""
        request = pb.PinSnapshotSetRequest(set=set_id, pinned=pinned)
        return self._deduplicated("Snapshots.PinSet", request, pb.SnapshotSet)

    def prune_snapshots(self, *, dry_run: bool = False) -> list[pb.PrunedSnapshots]:
        """Deletes what retention does not keep, and returns the reports of what was deleted."""
        request = pb.PruneSnapshotsRequest(dry_run=dry_run)
        return list(self._stream("Snapshots.Prune", request, pb.PrunedSnapshots))

    def verify_snapshot_set(
        self, set_id: int = 0, *, partitions: Iterable[int] = (), sample_percent: int = 0
    ) -> Generator[pb.VerifiedSnapshot, None, None]:
        """Verifies a set, by default the latest, and yields one result per partition.

        Corruption is reported in a result's `state`, not as an error.
        """
        # Name the set and its partitions, so that a reconnect resumes with the remaining ones.
        rpc, found = "Snapshots.Verify", self.get_snapshot_set(set_id)
        available = {snapshot.partition for snapshot in found.partitions}
        if not available:
            raise HoldfastError(Kind.CORRUPT, rpc, f"set {found.id} has no partitions: {found.damage}")
        selected = set(partitions) or available
        if missing := sorted(selected - available):
            raise HoldfastError(Kind.NOT_FOUND, rpc, f"set {found.id} has no partitions {missing}")
        request = pb.VerifySnapshotRequest(
            set=found.id, partitions=sorted(selected), sample_percent=sample_percent
        )
        for result in self._stream(rpc, request, pb.VerifiedSnapshot, endless=True):
            request.partitions.remove(result.partition)
            yield result
            if not request.partitions:
                return

    def restore_namespace(
        self,
        namespace: str,
        new_name: str = "",
        *,
        in_place: bool = False,
        set_id: int = 0,
        until_ms: int = 0,
        to_ms: int = 0,
        to_revision: int = 0,
        repository: str = "",
        cluster_id: int = 0,
        dry_run: bool = False,
    ) -> Generator[pb.NamespaceRestore, None, None]:
        """Restores a namespace, or a service (`NAMESPACE/NAME`), under a new name and yields progress.

        `to_ms` replays the archived log through a time (`2**64 - 1` for the latest), and `to_revision` up to
        a revision. One that the archive does not cover raises `Kind.INVALID`.

        `in_place` replaces the keys of the namespace itself, and needs a time, a revision or a set.

        Iterate to the end: closing the generator aborts the restore. An interrupted restore is not retried.
        """
        request = pb.RestoreNamespaceRequest(
            namespace=namespace,
            new_name=new_name,
            in_place=in_place,
            set=set_id,
            until_ms=until_ms,
            to_ms=to_ms,
            to_revision=to_revision,
            cluster_id=cluster_id,
            dry_run=dry_run,
        )
        setattr(request, "from", repository)
        rpc = "Snapshots.RestoreNamespace"
        with closing(self._stream(rpc, request, pb.NamespaceRestore, Retry.NEVER, endless=True)) as updates:
            for progress in updates:
                yield progress
                if dry_run or progress.state == "done":
                    return

    def import_namespace(self, step: pb.ImportNamespaceRequest) -> pb.ImportNamespaceResponse:
        """Applies one step of an import. A repeated step has no effect, so it is retried."""
        return self._unary("Snapshots.ImportNamespace", step, pb.ImportNamespaceResponse)

    def list_snapshot_schedules(self) -> list[pb.SnapshotSchedule]:
        """Returns the cluster's snapshot schedule, if any, followed by those of namespaces."""
        request = pb.ListSnapshotSchedulesRequest()
        response = self._unary("Snapshots.ListSchedules", request, pb.ListSnapshotSchedulesResponse)
        return list(response.schedules)

    def set_snapshot_schedule(self, schedule: pb.SnapshotSchedule) -> pb.SnapshotSchedule:
        """Replaces the schedule of `schedule.namespace`, or the cluster's if that is empty."""
        request = pb.SetSnapshotScheduleRequest(schedule=schedule)
        return self._deduplicated("Snapshots.SetSchedule", request, pb.SnapshotSchedule)

    def delete_snapshot_schedule(self, namespace: str = "") -> None:
        """Deletes the schedule of a namespace, by default the cluster's."""
        schedule = pb.SnapshotSchedule(namespace=namespace)
        request = pb.SetSnapshotScheduleRequest(schedule=schedule, remove=True)
        self._deduplicated("Snapshots.SetSchedule", request, pb.SnapshotSchedule)

    def get_snapshot_limits(self) -> pb.SnapshotLimits:
        """Returns the cluster-wide limits on snapshot concurrency."""
        request = pb.GetSnapshotLimitsRequest()
        return self._unary("Snapshots.GetLimits", request, pb.SnapshotLimits)

    def set_snapshot_limits(self, *, concurrency: int) -> pb.SnapshotLimits:
        """Limits how many partitions are snapshotted concurrently. 0 restores the default."""
        limits = pb.SnapshotLimits(at_once=concurrency)
        request = pb.SetSnapshotLimitsRequest(limits=limits)
        return self._deduplicated("Snapshots.SetLimits", request, pb.SnapshotLimits)
