//! Desired replica placement. Each change carries the partition generation that it was planned from.
//!
//! Do not reword the refusal messages: sessions cache them (see [`mod@crate::apply`]).

use types::limits::{HIGH_REPLICATION_FACTOR, REPLACE_AFTER_MIN_MS, REPLICATION_FACTOR};

use super::super::{CommandError, refusal, refusal_with_detail};
use super::Edit;
use crate::outcome::{Allocated, CommandResult, Empty, Refusal, RefusalKind};
use crate::record::key::Kind;
use crate::record::meta::{
    self as records, AddReplica, LeaderPin, MoveReplica, NodeState, Partition, RemoveReplica, ReplicaChange,
    ReplicaChanges, Replication, SetVoter,
};
use crate::replay::ZONES_SINCE;

impl Edit<'_, '_> {
    pub(super) fn set_replication(&mut self, request: Replication) -> Result<CommandResult, CommandError> {
        let allowed = [REPLICATION_FACTOR, HIGH_REPLICATION_FACTOR];
        if request
            .voters
            .is_some_and(|voters| !allowed.contains(&(voters as usize)))
        {
            return Err(refusal(RefusalKind::Invalid, "the number of voters must be 3 or 5").into());
        }
        if (1..REPLACE_AFTER_MIN_MS).contains(&request.replace_after_ms()) {
            let text = "replicas cannot be replaced after less than 5 seconds";
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        if request.voters.is_some() {
            for mut partition in records::partitions(&self.context.overlay)? {
                if std::mem::take(&mut partition.kept_voters) != 0 {
                    self.put(Kind::Partition, partition.id.into(), &partition)?;
                }
            }
        }
        let stored = self.cluster.replication.unwrap_or_default();
        self.cluster.replication = Some(Replication {
            voters: request.voters.or(stored.voters),
            replace_after_ms: request.replace_after_ms.or(stored.replace_after_ms),
        });
        self.changed();
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn change_replicas(
        &mut self,
        request: &ReplicaChanges,
    ) -> Result<CommandResult, CommandError> {
        let changes = request.steps.iter().filter_map(|step| step.change.as_ref());
        for (position, change) in changes.enumerate() {
            let result = match change {
                ReplicaChange::Add(request) => self.add_replica(request),
                ReplicaChange::Remove(request) => self.remove_replica(request),
                ReplicaChange::SetVoter(request) => self.set_voter(request),
                ReplicaChange::Move(request) => self.move_replica(request),
            };
            match result {
                // The earlier changes cannot be rolled back, and a refusal would drop the cluster record that they need.
                Err(CommandError::Refused(_)) if position > 0 => break,
                result => result?,
            };
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Records the number of voters after an operator's request, which is one without a generation.
    fn keep_voters(&self, partition: &mut Partition, generation: u64) {
        if generation == 0 && self.cluster.version >= ZONES_SINCE.0 {
            partition.kept_voters = partition.final_voters().count() as u32;
        }
    }

    pub(super) fn add_replica(&mut self, request: &AddReplica) -> Result<CommandResult, CommandError> {
        let mut partition = self.partition_at(request.partition, request.generation)?;
        self.check_active(request.node)?;
        if let Some(index) = index_on_node(&partition, request.node) {
            let replica = partition.replicas[index].id;
            let text = format!(
                "node {} holds replica {replica} of partition {}",
                request.node, partition.id
            );
            return Err(refusal_with_detail(RefusalKind::AlreadyExists, text, replica as i64).into());
        }
        let replica = self.new_replica(request.node, request.voter, false);
        let id = replica.id;
        partition.replicas.push(replica);
        if request.voter {
            self.keep_voters(&mut partition, request.generation);
        }
        let generation = self.put_partition(partition)?;
        self.changed();
        Ok(CommandResult::Allocated(Allocated { id, generation }))
    }

    pub(super) fn remove_replica(&mut self, request: &RemoveReplica) -> Result<CommandResult, CommandError> {
        let mut partition = self.partition_at(request.partition, request.generation)?;
        let index = index_of(&partition, request.replica)?;
        if is_last_voter(&partition, index) {
            return Err(refusal(
                RefusalKind::Invalid,
                "the last voter of a partition cannot be removed",
            )
            .into());
        }
        let removed = partition.replicas.remove(index);
        if let Some(replacement) = partition
            .replicas
            .iter_mut()
            .find(|other| other.replaces == removed.id)
        {
            replacement.replaces = removed.replaces;
        }
        if removed.voter && partition.kept_voters != 0 {
            self.keep_voters(&mut partition, request.generation);
        }
        let generation = self.put_partition(partition)?;
        self.changed();
        Ok(CommandResult::Allocated(Allocated {
            id: request.replica,
            generation,
        }))
    }

    pub(super) fn move_replica(&mut self, request: &MoveReplica) -> Result<CommandResult, CommandError> {
        let existing = self.partition_at(request.partition, request.generation)?;
        let old = index_on_node(&existing, request.from);
        let new = index_on_node(&existing, request.to);
        self.check_move(&existing, request, old, new)?;
        let mut partition = existing.clone();
        let new = match new {
            Some(new) => new,
            None => {
                let replica = self.new_replica(request.to, false, false);
                partition.replicas.push(replica);
                partition.replicas.len() - 1
            }
        };
        let id = partition.replicas[new].id;
        if let Some(old) = old {
            let leaving = &mut partition.replicas[old];
            if leaving.replaces == id {
                // This reverses a move that is still in progress.
                leaving.replaces = 0;
            }
            let (leaving, voter) = (leaving.id, leaving.voter);
            let replacement = &mut partition.replicas[new];
            replacement.replaces = leaving;
            replacement.voter |= voter;
        }
        let mut generation = existing.generation;
        if partition != existing {
            generation = self.put_partition(partition)?;
            self.changed();
        }
        Ok(CommandResult::Allocated(Allocated { id, generation }))
    }

    /// Invariant: a replica has at most one replacement, and replacements never form a cycle, so every chain
    /// of moves ends in a replica that stays (`invariant::map`).
    fn check_move(
        &self,
        partition: &Partition,
        request: &MoveReplica,
        old: Option<usize>,
        new: Option<usize>,
    ) -> Result<(), CommandError> {
        let from = request.from;
        let to = request.to;
        if partition.id == 0 || from == to {
            let text = "the meta partition stays on every node, and a move has two nodes";
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        if records::node(&self.context.overlay, from)?.is_none() {
            return Err(refusal(RefusalKind::NotFound, format!("there is no node {from}")).into());
        }
        let Some(old) = old.map(|index| &partition.replicas[index]) else {
            // The source has no replica: either the move is complete or there was nothing to move.
            return match new {
                Some(_) => Ok(()),
                None => Err(refusal(
                    RefusalKind::NotFound,
                    format!("node {from} holds no replica of partition {}", partition.id),
                )
                .into()),
            };
        };
        self.check_active(to)?;
        let busy = |replica: u64, node: u64| {
            let text = format!("replica {replica} is moving to node {node}");
            Err(refusal(RefusalKind::Stale, text).into())
        };
        if let Some(replacement) = partition
            .replacement_for(old.id)
            .filter(|replacement| replacement.node != to)
        {
            return busy(old.id, replacement.node);
        }
        let Some(new) = new.map(|index| &partition.replicas[index]) else {
            return Ok(());
        };
        match partition.replacement_for(new.id) {
            Some(replacement) if replacement.id != old.id => busy(new.id, replacement.node),
            _ if new.replaces != 0 && new.replaces != old.id => busy(new.replaces, to),
            _ => Ok(()),
        }
    }

    fn check_active(&self, node: u64) -> Result<(), CommandError> {
        match self.node(node)?.state() {
            NodeState::Active => Ok(()),
            NodeState::Draining | NodeState::Removed => {
                Err(refusal(RefusalKind::Stale, format!("node {node} is being drained")).into())
            }
        }
    }

    pub(super) fn pin_leader(&mut self, pin: LeaderPin) -> Result<CommandResult, CommandError> {
        let partition = self.partition(pin.partition)?;
        if !index_on_node(&partition, pin.node).is_some_and(|index| partition.replicas[index].voter) {
            let text = format!(
                "node {} holds no voting replica of partition {}",
                pin.node, pin.partition
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        let pins = &mut self.cluster.leader_pins;
        if !pins.contains(&pin) {
            pins.retain(|other| other.partition != pin.partition);
            pins.insert(pins.partition_point(|other| other.partition < pin.partition), pin);
            self.changed();
        }
        Ok(CommandResult::Empty(Empty {}))
    }

    pub(super) fn set_voter(&mut self, request: &SetVoter) -> Result<CommandResult, CommandError> {
        let mut partition = self.partition_at(request.partition, request.generation)?;
        let index = index_of(&partition, request.replica)?;
        if !request.voter && is_last_voter(&partition, index) {
            return Err(refusal(
                RefusalKind::Invalid,
                "the last voter of a partition must go on voting",
            )
            .into());
        }
        let mut generation = partition.generation;
        if partition.replicas[index].voter != request.voter {
            partition.replicas[index].voter = request.voter;
            self.keep_voters(&mut partition, request.generation);
            generation = self.put_partition(partition)?;
            self.changed();
        }
        Ok(CommandResult::Allocated(Allocated {
            id: request.replica,
            generation,
        }))
    }
}

/// Index in `partition.replicas` of the replica on `node`.
fn index_on_node(partition: &Partition, node: u64) -> Option<usize> {
    partition.replicas.iter().position(|replica| replica.node == node)
}

/// Index in `partition.replicas` of the replica with this id.
fn index_of(partition: &Partition, replica: u64) -> Result<usize, Refusal> {
    let index = partition
        .replicas
        .iter()
        .position(|existing| existing.id == replica);
    index.ok_or_else(|| {
        let text = format!("partition {} has no replica {replica}", partition.id);
        refusal(RefusalKind::NotFound, text)
    })
}

fn is_last_voter(partition: &Partition, index: usize) -> bool {
    let voters = partition.replicas.iter().filter(|replica| replica.voter).count();
    voters == 1 && partition.replicas[index].voter
}
