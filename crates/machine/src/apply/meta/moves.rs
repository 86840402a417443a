//! Decides the moves of slots, and creates and removes partitions for them. [`crate::transfer`] describes the protocol.
//!
//! A snapshot set must have one snapshot of each partition in its map, and each slot in the one that the map names. The
//! slot map and the list of partitions therefore do not change while a set is being taken.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::PartitionId;
use types::limits;

use super::Edit;
use crate::apply::{CommandError, refusal, truncate_text};
use crate::outcome::{Allocated, CommandResult, Empty, RefusalKind};
use crate::record::key::{self, Kind};
use crate::record::meta::{
    self as records, AbortAttempt, CommitAttempt, Location, MoveChange, MoveCommand, MoveState, Moves,
    Partition, Recovery, SlotMap, SlotMove, SnapshotFloor, StartAttempt,
};
use crate::record::{Space, encode, snapshot};
use crate::view::ViewError;

pub(super) fn refuse<T>(kind: RefusalKind, text: impl Into<String>) -> Result<T, CommandError> {
    Err(refusal(kind, text).into())
}

impl Edit<'_, '_> {
    pub(super) fn moves(&mut self, command: &MoveCommand) -> Result<CommandResult, CommandError> {
        let before = self.cluster.moves.clone().unwrap_or_default();
        let mut moves = before.clone();
        let change = command.change.as_ref();
        let allocated = match change.expect("unknown commands fail before dispatch") {
            MoveChange::Create(request) => Some(self.create_move(&mut moves, request)?),
            MoveChange::Start(request) => Some(self.start_attempt(&mut moves, *request)?),
            MoveChange::Commit(request) => self.commit_attempt(&mut moves, *request).map(|()| None)?,
            MoveChange::Abort(request) => self.abort_attempt(&mut moves, request).map(|()| None)?,
            MoveChange::Cancel(id) => self.cancel_move(&mut moves, *id).map(|()| None)?,
            MoveChange::Retire(id) => self.retire(&mut moves, *id).map(|()| None)?,
            MoveChange::Recover(request) => Some(self.recover(&mut moves, request)?),
            MoveChange::SetAutomatic(is_on) => {
                self.cluster.auto_partitioning = *is_on;
                self.changed();
                None
            }
        };
        if moves != before {
            self.cluster.moves = Some(moves);
            self.changed();
        }
        Ok(allocated.map_or(CommandResult::Empty(Empty {}), CommandResult::Allocated))
    }

    /// Reads the slot map. A cluster that predates the record has its slots spread evenly.
    pub(super) fn slot_map(&self) -> Result<SlotMap, ViewError> {
        let stored = records::slots(&self.context.overlay)?;
        Ok(if stored.ranges.is_empty() {
            SlotMap::spread(self.cluster.partitions)
        } else {
            stored
        })
    }

    pub(super) fn put_slot_map(&self, slots: &SlotMap) -> Result<(), ViewError> {
        let slots_key = key::single(Space::PARTITION, Kind::Slots);
        self.context.overlay.put(slots_key, encode(slots))
    }

    fn check_no_set(&self) -> Result<(), CommandError> {
        if snapshot::is_taking_set(&self.context.overlay)? {
            return refuse(RefusalKind::Stale, "a snapshot set is being taken");
        }
        Ok(())
    }

    fn check_room_for_partition(&self) -> Result<(), CommandError> {
        if records::partitions(&self.context.overlay)?.len() > limits::PARTITIONS as usize {
            let text = format!("the cluster has {} partitions, the limit", limits::PARTITIONS);
            return refuse(RefusalKind::LimitReached, text);
        }
        Ok(())
    }

    fn create_move(&mut self, moves: &mut Moves, request: &SlotMove) -> Result<Allocated, CommandError> {
        let SlotMove { source, target, .. } = *request;
        if source == 0 || source == target || request.slots.is_empty() || !request.slots.is_valid() {
            return refuse(
                RefusalKind::Invalid,
                "a move needs some slots and two data partitions",
            );
        }
        self.partition(source)?;
        if target == 0 {
            self.check_room_for_partition()?;
        } else {
            self.partition(target)?;
        }
        for partition in [source, target] {
            if let Some(other) = moves.moves.iter().find(|other| other.occupies(partition)) {
                let text = format!("partition {partition} is busy with move {}", other.id);
                return refuse(RefusalKind::Stale, text);
            }
        }
        let slots = self.slot_map()?;
        let is_in_source = |slot| slots.partition_of(slot) == Some(PartitionId(source));
        if !request.slots.iter().all(is_in_source) {
            let text = format!("partition {source} no longer has all of the slots");
            return refuse(RefusalKind::Stale, text);
        }
        if moves.moves.iter().filter(|other| other.is_active()).count() >= limits::MOVES_ACTIVE {
            let text = format!("{} moves are in progress, the limit", limits::MOVES_ACTIVE);
            return refuse(RefusalKind::LimitReached, text);
        }
        // The even spread would change with the number of partitions.
        self.put_slot_map(&slots)?;
        Ok(Allocated {
            id: self.list_move(moves, request, None),
            generation: 0,
        })
    }

    /// Adds a pending move to the list, and returns its id.
    pub(super) fn list_move(&self, moves: &mut Moves, request: &SlotMove, recovery: Option<Recovery>) -> u64 {
        if moves.moves.len() >= limits::MOVES_LISTED
            && let Some(oldest) = moves.moves.iter().position(|other| !other.is_active())
        {
            moves.moves.remove(oldest);
        }
        moves.last_id += 1;
        moves.moves.push(SlotMove {
            id: moves.last_id,
            source: request.source,
            target: request.target,
            slots: request.slots.clone(),
            reason: truncate_text(&request.reason),
            size_bytes: request.size_bytes,
            started_wall_ms: self.context.state.wall_ms,
            recovery,
            ..SlotMove::default()
        });
        moves.last_id
    }

    fn start_attempt(&mut self, moves: &mut Moves, request: StartAttempt) -> Result<Allocated, CommandError> {
        let last_restore_epoch = moves.last_restore_epoch();
        let is_pending =
            |entry: &&mut SlotMove| entry.id == request.id && entry.state() == MoveState::Pending;
        let Some(entry) = moves.moves.iter_mut().find(is_pending) else {
            return refuse(RefusalKind::Stale, format!("move {} is not pending", request.id));
        };
        if let Some(recovery) = &mut entry.recovery {
            entry.target = self.start_recovery(recovery, last_restore_epoch);
        } else if entry.target == 0 {
            self.check_no_set()?;
            self.check_room_for_partition()?;
            self.node(request.founder)?;
            self.cluster.partitions += 1;
            entry.target = self.cluster.partitions;
            let partition = Partition {
                id: entry.target,
                generation: 1,
                replicas: vec![self.new_replica(request.founder, true, true)],
                kept_voters: 0,
            };
            self.put(Kind::Partition, u64::from(partition.id), &partition)?;
        }
        moves.last_epoch += 1;
        entry.epoch = moves.last_epoch;
        entry.attempts += 1;
        entry.set_state(MoveState::Copying);
        Ok(Allocated {
            id: entry.epoch,
            generation: entry.target.into(),
        })
    }

    fn commit_attempt(&mut self, moves: &mut Moves, request: CommitAttempt) -> Result<(), CommandError> {
        let epoch = request.epoch;
        let entry = match moves.moves.iter_mut().find(|entry| entry.epoch == epoch) {
            Some(entry) if entry.state() == MoveState::Done => return Ok(()),
            Some(entry) if entry.state() == MoveState::Copying => entry,
            _ => return refuse(RefusalKind::Stale, format!("attempt {epoch} was aborted")),
        };
        self.check_no_set()?;
        // The target's only replica must not be on a node that was removed while it built it.
        if let Some(recovery) = entry.recovery {
            self.node(recovery.node)?;
        }
        let partition = entry.target;
        let location = Location {
            partition: PartitionId(partition),
            epoch,
        };
        let before = self.slot_map()?;
        self.put_slot_map(&SlotMap::collect(|slot| {
            if entry.slots.contains(slot) {
                location
            } else {
                before.locate(slot).expect("the map is not empty")
            }
        }))?;
        entry.error.clear();
        self.finish_move(entry, MoveState::Done);
        moves.snapshot_floors.retain(|floor| floor.partition != partition);
        moves.snapshot_floors.push(SnapshotFloor {
            partition,
            index: request.verified_index,
        });
        self.commit_recovery(moves, epoch)
    }

    fn abort_attempt(&self, moves: &mut Moves, request: &AbortAttempt) -> Result<(), CommandError> {
        let is_running =
            |entry: &&mut SlotMove| entry.epoch == request.epoch && entry.state() == MoveState::Copying;
        let Some(entry) = moves.moves.iter_mut().find(is_running) else {
            return refuse(RefusalKind::Stale, format!("attempt {} has ended", request.epoch));
        };
        entry.error = truncate_text(&request.error);
        if request.replaces_target
            && !self
                .slot_map()?
                .ranges
                .iter()
                .any(|range| range.partition == entry.target)
        {
            entry.target = 0;
        }
        if entry.attempts < limits::MOVE_ATTEMPTS {
            entry.set_state(MoveState::Pending);
        } else {
            self.finish_move(entry, MoveState::Failed);
        }
        Ok(())
    }

    fn cancel_move(&self, moves: &mut Moves, id: u64) -> Result<(), CommandError> {
        let Some(entry) = moves.moves.iter_mut().find(|entry| entry.id == id) else {
            return refuse(RefusalKind::NotFound, format!("there is no move {id}"));
        };
        if entry.state() == MoveState::Done {
            return refuse(RefusalKind::Stale, format!("move {id} is done"));
        }
        if entry.is_active() {
            self.finish_move(entry, MoveState::Cancelled);
        }
        Ok(())
    }

    pub(super) fn finish_move(&self, entry: &mut SlotMove, state: MoveState) {
        entry.set_state(state);
        entry.ended_wall_ms = self.context.state.wall_ms;
    }

    pub(super) fn retire(&mut self, moves: &mut Moves, id: u32) -> Result<(), CommandError> {
        self.partition(id)?;
        let has_slots = self.slot_map()?.ranges.iter().any(|range| range.partition == id);
        if id == 0 || has_slots || moves.moves.iter().any(|entry| entry.occupies(id)) {
            return refuse(RefusalKind::Stale, format!("partition {id} is in use"));
        }
        self.check_no_set()?;
        let overlay = &self.context.overlay;
        if snapshot::task(overlay, id)?.is_some() {
            return refuse(
                RefusalKind::Stale,
                format!("a snapshot job waits for partition {id}"),
            );
        }
        for kind in [Kind::Partition, Kind::SnapshotLatest] {
            overlay.remove(key::number(Space::PARTITION, kind, id.into()))?;
        }
        moves.snapshot_floors.retain(|floor| floor.partition != id);
        self.cluster.leader_pins.retain(|pin| pin.partition != id);
        self.changed();
        Ok(())
    }
}
