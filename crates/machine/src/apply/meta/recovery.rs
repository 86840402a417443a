//! Decides the recovery of a partition that has lost its quorum. A recovery is a [move](super::moves) of all its slots,
//! whose target one node builds from a surviving replica or a snapshot.
//!
//! Each attempt has a new target, which the map lists only from the commit on. No node therefore opens a replica that is
//! half built, and no snapshot waits for one.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::PartitionId;

use super::Edit;
use super::moves::refuse;
use crate::apply::CommandError;
use crate::outcome::{Allocated, RefusalKind};
use crate::record::key::Kind;
use crate::record::meta::{
    MoveState, Moves, Partition, RecoverPartition, RecoveredSlots, Recovery, Replica, SlotMove,
};
use crate::record::slot_set::all_slots;

impl Edit<'_, '_> {
    pub(super) fn recover(
        &mut self,
        moves: &mut Moves,
        request: &RecoverPartition,
    ) -> Result<Allocated, CommandError> {
        let source = request.partition;
        let is_valid =
            |part: &SlotMove| part.recovery.is_some() && part.slots.is_valid() && !part.slots.is_empty();
        if source == 0 || request.parts.is_empty() || !request.parts.iter().all(is_valid) {
            return refuse(
                RefusalKind::Invalid,
                "a recovery needs a data partition and its slots",
            );
        }
        self.partition_at(source, request.generation)?;
        let slots = self.slot_map()?;
        let is_covered = |slot| {
            let parts = request.parts.iter().filter(|part| part.slots.contains(slot));
            parts.count() == usize::from(slots.partition_of(slot) == Some(PartitionId(source)))
        };
        if !all_slots().all(is_covered) {
            let text = format!("the slots of partition {source} have changed since the recovery was planned");
            return refuse(RefusalKind::Stale, text);
        }
        // The even spread would change with the number of partitions.
        self.put_slot_map(&slots)?;
        for entry in moves.moves.iter_mut().filter(|entry| entry.occupies(source)) {
            self.finish_move(entry, MoveState::Cancelled);
        }
        let first = moves.last_id + 1;
        for part in &request.parts {
            let planned = SlotMove {
                source,
                target: 0,
                ..part.clone()
            };
            self.list_move(moves, &planned, part.recovery);
        }
        Ok(Allocated {
            id: first,
            generation: request.parts.len() as u64,
        })
    }

    /// Allocates the replica and the restore epoch of an attempt, and returns its target.
    pub(super) fn start_recovery(&mut self, recovery: &mut Recovery, last_restore_epoch: u64) -> u32 {
        recovery.replica = self.new_replica(recovery.node, true, false).id;
        let last_epoch = last_restore_epoch.max(self.cluster.restore_epoch);
        recovery.restore_epoch = (last_epoch + 1).max(self.context.state.wall_ms / 1000);
        self.cluster.partitions += 1;
        self.cluster.partitions
    }

    /// Completes the commit of attempt `epoch`, if that belongs to a recovery.
    pub(super) fn commit_recovery(&mut self, moves: &mut Moves, epoch: u64) -> Result<(), CommandError> {
        let entry = moves.moves.iter().find(|entry| entry.epoch == epoch);
        let Some((entry, recovery)) = entry.and_then(|entry| Some((entry.clone(), entry.recovery?))) else {
            return Ok(());
        };
        let target = Partition {
            id: entry.target,
            generation: 1,
            replicas: vec![Replica {
                id: recovery.replica,
                node: recovery.node,
                voter: true,
                ..Replica::default()
            }],
            kept_voters: 0,
        };
        self.put(Kind::Partition, target.id.into(), &target)?;
        for earlier in &mut moves.recovered {
            let remaining = earlier.slots.iter().filter(|slot| !entry.slots.contains(*slot));
            earlier.slots = remaining.collect();
        }
        moves.recovered.retain(|earlier| !earlier.slots.is_empty());
        moves.recovered.push(RecoveredSlots {
            slots: entry.slots,
            restore_epoch: recovery.restore_epoch,
        });
        match self.retire(moves, entry.source) {
            // It has the slots of another part, or is retired later like any partition without slots.
            Err(CommandError::Refused(_)) => Ok(()),
            result => result,
        }
    }
}
