"""The methods of `holdfast.Client` that move slots between partitions."""

from __future__ import annotations

from ._transport import Transport
from .v1 import cluster_pb2 as pb


class MoveMethods(Transport):
    """A move proceeds in the background; see `slot_moves`. A dry run only plans it."""

    def split_partition(self, partition: int, *, dry_run: bool = False) -> pb.SlotMove:
        """Starts to move about half of a partition's data to a new partition."""
        split = pb.SplitPartition(partition=partition)
        return self._move_slots(pb.MoveSlotsRequest(split=split, dry_run=dry_run))

    def merge_partition(self, partition: int, into: int, *, dry_run: bool = False) -> pb.SlotMove:
        """Starts to move all of a partition's data to another. The partition is then removed."""
        merge = pb.MergePartition(partition=partition, into=into)
        return self._move_slots(pb.MoveSlotsRequest(merge=merge, dry_run=dry_run))

    def move_namespace(self, name: str, to: int | None = None, *, dry_run: bool = False) -> pb.SlotMove:
        """Starts to move a namespace, and any others in its slot, to a partition or to a new one."""
        namespace = pb.MoveNamespace(name=name, to=to)
        return self._move_slots(pb.MoveSlotsRequest(namespace=namespace, dry_run=dry_run))

    def slot_moves(self) -> list[pb.SlotMove]:
        """Lists the moves that are in progress, and the latest finished ones."""
        return list(self._unary("ListSlotMoves", pb.ListSlotMovesRequest(), pb.ListSlotMovesResponse).moves)

    def cancel_slot_move(self, move: int) -> pb.SlotMove:
        """Ends a move, which leaves its slots where they were."""
        return self._deduplicated("CancelSlotMove", pb.CancelSlotMoveRequest(id=move), pb.SlotMove)

    def auto_partitioning(self) -> pb.AutoPartitioning:
        """Returns whether splits and merges are automatic, and the assessment of each partition."""
        return self._unary("GetAutoPartitioning", pb.GetAutoPartitioningRequest(), pb.AutoPartitioning)

    def set_auto_partitioning(self, enabled: bool) -> pb.AutoPartitioning:
        """Turns automatic splits and merges on or off. Moves in progress continue."""
        request = pb.SetAutoPartitioningRequest(enabled=enabled)
        return self._deduplicated("SetAutoPartitioning", request, pb.AutoPartitioning)

    def _move_slots(self, request: pb.MoveSlotsRequest) -> pb.SlotMove:
        if request.dry_run:
            return self._unary("MoveSlots", request, pb.SlotMove)
        return self._deduplicated("MoveSlots", request, pb.SlotMove)
