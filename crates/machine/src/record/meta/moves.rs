//! The moves of slots between partitions, as the cluster map records them. See [`crate::transfer`].

use types::{PartitionId, Slot};

use super::ClusterMap;
use crate::record::slot_set::SlotSet;

/// The part of the cluster record that concerns moves.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Moves {
    /// The id of the latest move.
    #[prost(uint64, tag = "1")]
    pub last_id: u64,
    /// The epoch of the latest attempt.
    #[prost(uint64, tag = "2")]
    pub last_epoch: u64,
    /// The moves in progress and the latest finished ones, by id.
    #[prost(message, repeated, tag = "3")]
    pub moves: Vec<SlotMove>,
    /// One for each partition that has received slots.
    #[prost(message, repeated, tag = "4")]
    pub snapshot_floors: Vec<SnapshotFloor>,
    /// The slots that have been recovered, oldest first. No two have a slot in common.
    #[prost(message, repeated, tag = "5")]
    pub recovered: Vec<RecoveredSlots>,
}

/// Slots whose restore epoch is later than the cluster's, because their partition was recovered.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RecoveredSlots {
    #[prost(message, required, tag = "1")]
    pub slots: SlotSet,
    #[prost(uint64, tag = "2")]
    pub restore_epoch: u64,
}

impl Moves {
    /// The restore epoch of the latest recovery, or 0.
    pub fn last_restore_epoch(&self) -> u64 {
        let epochs = self.recovered.iter().map(|recovered| recovered.restore_epoch);
        epochs.max().unwrap_or(0)
    }
}

/// A snapshot of `partition` from before `index` would lack slots that the map assigns to it.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct SnapshotFloor {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// One move.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SlotMove {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint32, tag = "2")]
    pub source: u32,
    /// 0 until the first attempt has created a partition for the slots.
    #[prost(uint32, tag = "3")]
    pub target: u32,
    #[prost(message, required, tag = "4")]
    pub slots: SlotSet,
    #[prost(enumeration = "MoveState", tag = "5")]
    pub state: i32,
    /// The epoch of the latest attempt, or 0 before the first.
    #[prost(uint64, tag = "6")]
    pub epoch: u64,
    #[prost(uint32, tag = "7")]
    pub attempts: u32,
    /// What the move is for.
    #[prost(string, tag = "8")]
    pub reason: String,
    /// Why the last attempt was aborted.
    #[prost(string, tag = "9")]
    pub error: String,
    #[prost(uint64, tag = "10")]
    pub started_wall_ms: u64,
    #[prost(uint64, tag = "11")]
    pub ended_wall_ms: u64,
    /// The size of the slots' keys and values when the move was requested.
    #[prost(uint64, tag = "12")]
    pub size_bytes: u64,
    /// Set if the source has no quorum, and the target is built from what is left of it.
    #[prost(message, optional, tag = "13")]
    pub recovery: Option<Recovery>,
}

/// How the target of a move is built without the source's leader. The map lists the target only once it is complete.
/// Without a survivor and a set, it starts empty.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Recovery {
    /// The node that builds the target.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// The replica of the source on that node that is copied, or 0.
    #[prost(uint64, tag = "2")]
    pub survivor: u64,
    /// The snapshot set that is read instead, or 0.
    #[prost(uint64, tag = "3")]
    pub set: u64,
    /// The partition whose snapshot in that set has the slots. 0 stands for the source's, with its archived log.
    #[prost(uint32, tag = "4")]
    pub set_partition: u32,
    /// The target's first replica in the latest attempt.
    #[prost(uint64, tag = "5")]
    pub replica: u64,
    /// The slots' restore epoch, if the latest attempt is committed.
    #[prost(uint64, tag = "6")]
    pub restore_epoch: u64,
}

/// The state of a [`SlotMove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum MoveState {
    /// The source's leader has yet to start an attempt.
    Pending = 0,
    /// An attempt is in progress.
    Copying = 1,
    /// The map assigns the slots to the target.
    Done = 2,
    /// Too many attempts were aborted. The slots stay in the source.
    Failed = 3,
    /// An operator ended it. The slots stay in the source.
    Cancelled = 4,
}

impl SlotMove {
    /// Whether the move has yet to finish.
    pub fn is_active(&self) -> bool {
        matches!(self.state(), MoveState::Pending | MoveState::Copying)
    }

    /// Whether the move is active, and `partition` is its source or its target.
    pub fn occupies(&self, partition: u32) -> bool {
        self.is_active() && partition != 0 && (self.source == partition || self.target == partition)
    }
}

/// A change to the moves.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MoveCommand {
    #[prost(oneof = "MoveChange", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub change: Option<MoveChange>,
}

/// The kinds of [`MoveCommand`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum MoveChange {
    /// Requests a move, with the source, the target, the slots, the reason and the size. Replies `Allocated` with its id.
    #[prost(message, tag = "1")]
    Create(SlotMove),
    /// Starts an attempt. Replies `Allocated` with its epoch and, as the generation, the target. Only the proposer that
    /// gets this reply may carry out the attempt.
    #[prost(message, tag = "2")]
    Start(StartAttempt),
    /// Assigns the slots to the target.
    #[prost(message, tag = "3")]
    Commit(CommitAttempt),
    /// Ends an attempt unless it was committed.
    #[prost(message, tag = "4")]
    Abort(AbortAttempt),
    /// Ends the move with this id unless it is done.
    #[prost(uint64, tag = "5")]
    Cancel(u64),
    /// Removes a data partition that has no slots. Its id is never reused.
    #[prost(uint32, tag = "6")]
    Retire(u32),
    /// Turns the balancer's splits and merges on or off.
    #[prost(bool, tag = "7")]
    SetAutomatic(bool),
    /// Cancels the moves of a partition that has no quorum, and requests others that recover its slots. Replies `Allocated`
    /// with the first one's id and, as the generation, their number.
    #[prost(message, tag = "8")]
    Recover(RecoverPartition),
}

/// See [`MoveChange::Recover`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct RecoverPartition {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The partition's generation that the recovery was planned from.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// Each has its slots, its reason and its [`Recovery`]. Together they have each slot of the partition once.
    #[prost(message, repeated, tag = "3")]
    pub parts: Vec<SlotMove>,
}

/// See [`MoveChange::Start`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct StartAttempt {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The node that gets the first replica of a new target.
    #[prost(uint64, tag = "2")]
    pub founder: u64,
}

/// See [`MoveChange::Commit`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct CommitAttempt {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The log index at which the target verified the records.
    #[prost(uint64, tag = "2")]
    pub verified_index: u64,
}

/// See [`MoveChange::Abort`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct AbortAttempt {
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    #[prost(string, tag = "2")]
    pub error: String,
    /// Whether the next attempt creates another target, if this one was created for the move.
    #[prost(bool, tag = "3")]
    pub replaces_target: bool,
}

impl ClusterMap {
    fn move_records(&self) -> Option<&Moves> {
        self.cluster.as_ref()?.moves.as_ref()
    }

    /// The moves in progress and the latest finished ones, by id.
    pub fn moves(&self) -> &[SlotMove] {
        self.move_records().map_or(&[], |records| &records.moves)
    }

    /// Whether an attempt to move `slots` has moved them, or `None` if this map does not tell yet. Every later map gives
    /// the same answer to the attempt's source. So it does to the target, which the slots cannot leave before it knows.
    pub fn outcome(&self, epoch: u64, slots: &SlotSet, is_target: bool) -> Option<bool> {
        let is_running = |entry: &SlotMove| entry.epoch == epoch && entry.state() == MoveState::Copying;
        if self.move_records()?.last_epoch < epoch || self.moves().iter().any(is_running) {
            return None;
        }
        let moved_in = self.locate(slots.iter().next()?).epoch;
        // A source that has not settled starts no other move, so only the target can have passed the slots on.
        Some(if is_target {
            moved_in == epoch
        } else {
            moved_in >= epoch
        })
    }

    /// The restore epoch of a slot's key spaces: the cluster's, unless their partition has been recovered since.
    pub fn restore_epoch_of(&self, slot: Slot) -> u64 {
        let mut recovered = self.move_records().into_iter().flat_map(|moves| &moves.recovered);
        match recovered.find(|recovered| recovered.slots.contains(slot)) {
            Some(recovered) => recovered.restore_epoch,
            None => self.cluster.as_ref().map_or(0, |cluster| cluster.restore_epoch),
        }
    }

    /// A partition's log has all of its slots from this index on.
    pub fn snapshot_floor(&self, partition: PartitionId) -> u64 {
        let mut floors = self
            .move_records()
            .into_iter()
            .flat_map(|moves| &moves.snapshot_floors);
        floors
            .find(|floor| floor.partition == partition.0)
            .map_or(0, |floor| floor.index)
    }

    /// Whether the balancer may split and merge partitions now.
    pub fn is_auto_partitioning(&self) -> bool {
        let cluster = self.cluster.as_ref();
        cluster.is_some_and(|cluster| cluster.auto_partitioning && !cluster.frozen)
    }

    /// Whether a data partition has any slot.
    pub fn has_slots(&self, partition: u32) -> bool {
        // Without ranges, the slots are spread over all partitions.
        let ranges = &self.slots.ranges;
        ranges.is_empty() || ranges.iter().any(|range| range.partition == partition)
    }

    /// The data partitions that have no slots, and are not about to get any.
    pub fn empty_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let is_empty =
            |id: &u32| !self.has_slots(*id) && !self.moves().iter().any(|entry| entry.occupies(*id));
        let ids = self.partitions.iter().map(|partition| partition.id);
        ids.filter(|id| *id != 0).filter(is_empty).map(PartitionId)
    }

    /// The partitions that existed once, and were removed.
    pub fn retired_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let last = self.cluster.as_ref().map_or(0, |cluster| cluster.partitions);
        (1..=last).map(PartitionId).filter(|id| self.is_retired(*id))
    }

    /// Whether a partition existed once, and was removed.
    pub fn is_retired(&self, partition: PartitionId) -> bool {
        let last = self.cluster.as_ref().map_or(0, |cluster| cluster.partitions);
        let position = self
            .partitions
            .binary_search_by_key(&partition.0, |known| known.id);
        let is_being_built = || self.moves().iter().any(|entry| entry.occupies(partition.0));
        (1..=last).contains(&partition.0) && position.is_err() && !is_being_built()
    }
}
