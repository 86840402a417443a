"""The methods of `holdfast.Client` for the `Volumes`, `Rollouts`, `Groups` and `Backups` services."""

from __future__ import annotations

from collections.abc import Generator, Iterable

from google.protobuf.message import Message

from ._transport import Retry, Transport
from .client import HoldfastError, Kind
from .v1 import backups_pb2, stateful_pb2
from .v1 import services_pb2 as pb


class StatefulMethods(Transport):
    """Volumes, canary updates, and the groups and backups of services with components."""

    # Volumes

    def list_volumes(self, name: str = "", *, namespace: str = "default") -> list[stateful_pb2.Volume]:
        """Returns the attached and retained volumes of a service, by default of all services."""
        request = pb.ServiceRequest(namespace=namespace if name else "", name=name)
        return list(self._unary("Volumes.List", request, stateful_pb2.ListVolumesResponse).volumes)

    def attach_volume(
        self, name: str, volume: str, *, instance: int = 0, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Replaces an instance by one that uses a retained volume. The response's `id` is the new instance.

        By default, the instance with the volume's ordinal is replaced. Its own volume is retained.
        """
        request = stateful_pb2.VolumeRequest(namespace=namespace, name=name, volume=volume, instance=instance)
        return self._deduplicated("Volumes.Attach", request, pb.ServiceResponse)

    def delete_volume(self, name: str, volume: str, *, namespace: str = "default") -> pb.ServiceResponse:
        """Permanently erases a retained volume, as soon as its host is reachable."""
        request = stateful_pb2.VolumeRequest(namespace=namespace, name=name, volume=volume)
        return self._deduplicated("Volumes.Delete", request, pb.ServiceResponse)

    # Rollouts

    def promote_service(self, name: str, *, namespace: str = "default") -> pb.ServiceResponse:
        """Lets a canary update continue with the remaining instances."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return self._deduplicated("Rollouts.Promote", request, pb.ServiceResponse)

    # Groups

    def get_topology(self, name: str, *, namespace: str = "default") -> list[stateful_pb2.GroupInfo]:
        """Returns the shards of a service's components, with their roles, hooks and changes of primary."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return list(self._unary("Groups.Topology", request, stateful_pb2.TopologyResponse).groups)

    def switchover(
        self,
        name: str,
        component: str,
        shard: int = 0,
        *,
        to: int = 0,
        force: bool = False,
        namespace: str = "default",
    ) -> pb.ServiceResponse:
        """Requests that the instance `to`, by default the most advanced replica, becomes the primary.

        The response's `id` is the group's current term; `get_topology` shows the outcome as a change with a
        later one. `force` promotes `to` although a failover is blocked and acknowledged writes may be lost;
        that change has the current term.
        """
        group = stateful_pb2.GroupRequest(namespace=namespace, name=name, component=component, shard=shard)
        request = stateful_pb2.SwitchoverRequest(group=group, to=to, force=force)
        return self._deduplicated("Groups.Switchover", request, pb.ServiceResponse)

    def skip_hook(
        self, name: str, component: str, shard: int = 0, *, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Treats a group's pending lifecycle hook as successful."""
        request = stateful_pb2.GroupRequest(namespace=namespace, name=name, component=component, shard=shard)
        return self._deduplicated("Groups.SkipHook", request, pb.ServiceResponse)

    def set_maintenance(self, name: str, enabled: bool, *, namespace: str = "default") -> pb.ServiceResponse:
        """Starts or ends maintenance mode, which suspends a service's failovers."""
        request = stateful_pb2.MaintenanceRequest(namespace=namespace, name=name, enabled=enabled)
        return self._deduplicated("Groups.SetMaintenance", request, pb.ServiceResponse)

    def watch_group_endpoints(
        self,
        name: str,
        *,
        component: str = "",
        shard: int | None = None,
        role: str = "",
        namespace: str = "default",
        include_unknown: bool = False,
    ) -> Generator[pb.EndpointsChange, None, None]:
        """Like `watch_endpoints`, for one component, shard or role (`primary` or `replica`)."""
        service = pb.WatchEndpointsRequest(namespace=namespace, name=name, include_unknown=include_unknown)
        request = stateful_pb2.WatchGroupEndpointsRequest(
            service=service, component=component, shard=shard, role=role
        )
        yield from self._watch_endpoints("Groups.WatchEndpoints", request, request.service)

    def _watch_endpoints(
        self, rpc: str, request: Message, resume: pb.WatchEndpointsRequest
    ) -> Generator[pb.EndpointsChange, None, None]:
        """Yields each change once. `resume` is the part of `request` that holds the resume point."""
        space = 0
        while True:
            for change in self._stream(rpc, request, pb.EndpointsChange, endless=True):
                if change.space != space and not change.whole:
                    # The service was recreated during a reconnect, so the resume point is meaningless.
                    resume.revision = 0
                    break
                if change.space != space or change.revision > resume.revision:
                    space, resume.revision = change.space, change.revision
                    yield change

    # Backups

    def create_backup(self, name: str, *, namespace: str = "default") -> pb.Operation:
        """Starts a backup of a service, or returns the one in progress. Follow it with `get_operation`."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return self._unary("Backups.Create", request, pb.Operation, Retry.IDEMPOTENT)

    def drill_backup(self, name: str, *, namespace: str = "default") -> pb.Operation:
        """Starts a restore drill, or returns the one in progress. Follow it with `get_operation`."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return self._unary("Backups.Drill", request, pb.Operation, Retry.IDEMPOTENT)

    def restore_backup(self, backup: str, *, restore_to_wall_ms: int = 0) -> backups_pb2.Backup:
        """Replaces a paused service's data by its backup `NAMESPACE/SERVICE/ID`, and retains its volumes."""
        request = backups_pb2.RestoreBackupRequest(backup=backup, restore_to_wall_ms=restore_to_wall_ms)
        return self._unary("Backups.Restore", request, backups_pb2.Backup, Retry.NEVER)

    def list_backups(self, name: str = "", *, namespace: str = "default") -> list[backups_pb2.Backup]:
        """Returns the complete backups of a service, by default of the whole namespace."""
        request = pb.ServiceRequest(namespace=namespace, name=name)
        return list(self._unary("Backups.List", request, backups_pb2.ListBackupsResponse).backups)

    def get_backup(self, backup: str) -> backups_pb2.Backup:
        """Returns the backup `NAMESPACE/SERVICE/ID`. To restore it, apply a spec with `restore_from`."""
        return self._unary("Backups.Get", backups_pb2.BackupRequest(backup=backup), backups_pb2.Backup)

    def delete_backup(self, backup: str) -> backups_pb2.DeleteBackupResponse:
        """Permanently deletes the backup `NAMESPACE/SERVICE/ID`."""
        request = backups_pb2.BackupRequest(backup=backup)
        return self._unary("Backups.Delete", request, backups_pb2.DeleteBackupResponse, Retry.IDEMPOTENT)

    def download_backup_part(
        self, backup: str, component: str, shard: int = 0
    ) -> Generator[bytes, None, None]:
        """Yields what one group's `dump` hook wrote. The data is valid only if no error is raised."""
        rpc = "Backups.Download"
        request = backups_pb2.BackupPartRequest(backup=backup, component=component, shard=shard)
        for chunk in self._stream(rpc, request, backups_pb2.BackupChunk, Retry.NEVER):
            yield chunk.data
            if chunk.verified:
                return
        raise HoldfastError(Kind.UNKNOWN, rpc, "the stream ended before the data was verified")

    def upload_backup_part(
        self, messages: Iterable[backups_pb2.UploadBackupRequest]
    ) -> Generator[backups_pb2.UploadBackupResponse, None, None]:
        """Opens an agent's upload of one part: sends `messages` and yields the replies. It is not retried."""
        self._find_live_endpoint("Backups.Upload")
        yield from self._open("Backups.Upload", iter(messages), self.timeout)
