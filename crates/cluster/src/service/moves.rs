//! The RPCs that split and merge partitions and move namespaces. Each becomes a move of slots in the cluster map, which
//! module [`crate::moves`] carries out.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt};
use machine::outcome::RefusalKind;
use machine::record::meta::{Change, ClusterMap, MoveChange, MoveState, NodeState, Noop, SlotMove};
use machine::record::slot_set::SlotSet;
use node::meta::allocated;
use node::{Core, MetaWriter, ServerError};
use proto::v1;
use proto::v1::move_slots_request::Operation;
use types::{PartitionId, Slot};

use super::change::failed_precondition;
use super::namespace::{MAX_CONCURRENT_READS, namespace_stats};
use crate::moves::{is_replicated, is_taking_set, move_change};

/// Implements `Cluster.MoveSlots`.
pub(super) async fn create(
    meta: &MetaWriter,
    request: v1::MoveSlotsRequest,
) -> Result<v1::SlotMove, ServerError> {
    let core = &meta.core;
    let session = request.session.filter(|_| !request.dry_run);
    let change = if meta.is_new(session).await? {
        let planned = plan(core, request.operation).await?;
        if request.dry_run {
            return Ok(v1::SlotMove {
                state: "planned".to_owned(),
                ..describe(&planned, &core.map())
            });
        }
        move_change(MoveChange::Create(planned))
    } else {
        // The session returns the first response, although the slots may have moved since.
        Change::Noop(Noop::default())
    };
    let id = allocated(meta.change(change, session).await?)?.id;
    find(core, id).await.map_err(ServerError::after_write)
}

async fn find(core: &Core, id: u64) -> Result<v1::SlotMove, ServerError> {
    core.read_map().await?;
    let map = core.map();
    let found = map.moves().iter().find(|entry| entry.id == id);
    let found =
        found.ok_or_else(|| failed_precondition(format!("move {id} has ended and is no longer listed")))?;
    Ok(describe(found, &map))
}

/// Implements `Cluster.CancelSlotMove`.
pub(super) async fn cancel(
    meta: &MetaWriter,
    request: v1::CancelSlotMoveRequest,
) -> Result<v1::SlotMove, ServerError> {
    let change = move_change(MoveChange::Cancel(request.id));
    meta.change(change, request.session).await?;
    find(&meta.core, request.id)
        .await
        .map_err(ServerError::after_write)
}

/// Implements `Cluster.SetAutoPartitioning`.
pub(super) async fn set_automatic(
    meta: &MetaWriter,
    request: v1::SetAutoPartitioningRequest,
) -> Result<(), ServerError> {
    let change = move_change(MoveChange::SetAutomatic(request.enabled));
    meta.change(change, request.session).await.map(drop)
}

/// Implements `Cluster.ListSlotMoves`.
pub(super) async fn list(core: &Core) -> Result<v1::ListSlotMovesResponse, ServerError> {
    core.read_map().await?;
    let map = core.map();
    let mut moves: Vec<v1::SlotMove> = map.moves().iter().map(|entry| describe(entry, &map)).collect();
    let copying = map
        .moves()
        .iter()
        .filter(|entry| entry.state() == MoveState::Copying);
    let targets: Vec<u32> = copying.map(|entry| entry.target).collect();
    if !targets.is_empty() {
        let reports = core.collect_reports(&targets, false).await;
        for (described, entry) in moves.iter_mut().zip(map.moves()) {
            let replicas = reports.values().flat_map(|report| &report.replicas);
            let received = replicas.filter(|replica| entry.occupies(replica.partition));
            described.copied_bytes = received.map(|replica| replica.received_bytes).max().unwrap_or(0);
            let is_copying = entry.state() == MoveState::Copying && entry.recovery.is_none();
            if is_copying && !is_replicated(&map, &reports, PartitionId(entry.target)) {
                described.waiting_for = format!("all replicas of partition {}", entry.target);
            }
        }
    }
    if is_taking_set(core)? {
        for described in moves.iter_mut().filter(|described| described.ended_wall_ms == 0) {
            "a snapshot set to complete".clone_into(&mut described.waiting_for);
        }
    }
    for (described, entry) in moves.iter_mut().zip(map.moves()) {
        if let Some(obstacle) = removed_builder(entry, &map) {
            described.waiting_for = obstacle;
        }
    }
    Ok(v1::ListSlotMovesResponse { moves })
}

/// Explains a recovery that cannot end, because only the node that it was assigned to can carry it out.
fn removed_builder(entry: &SlotMove, map: &ClusterMap) -> Option<String> {
    let node = entry.recovery?.node;
    let is_removed = map
        .node(node)
        .is_none_or(|node| node.state() == NodeState::Removed);
    (entry.is_active() && is_removed).then(|| {
        format!(
            "node {node}, which was removed; run `holdfast partition cancel-move {}`, and recover partition {} again",
            entry.id, entry.source
        )
    })
}

fn describe(entry: &SlotMove, map: &ClusterMap) -> v1::SlotMove {
    let ranges = entry.slots.spans.iter().map(|span| v1::SlotRange {
        first: span.first,
        last: span.end - 1,
        partition: entry.target,
    });
    let names = map.namespaces.iter().map(|namespace| &namespace.name);
    let moving = names.filter(|name| entry.slots.contains(Slot::of_namespace(name)));
    let state = match entry.state() {
        MoveState::Pending => "pending",
        MoveState::Copying => "copying",
        MoveState::Done => "done",
        MoveState::Failed => "failed",
        MoveState::Cancelled => "cancelled",
    };
    v1::SlotMove {
        id: entry.id,
        source: entry.source,
        target: entry.target,
        slots: ranges.collect(),
        namespaces: moving.cloned().collect(),
        state: state.to_owned(),
        reason: entry.reason.clone(),
        attempts: entry.attempts,
        error: entry.error.clone(),
        size_bytes: entry.size_bytes,
        copied_bytes: 0,
        started_wall_ms: entry.started_wall_ms,
        ended_wall_ms: entry.ended_wall_ms,
        waiting_for: String::new(),
    }
}

fn invalid(text: impl Into<String>) -> ServerError {
    ServerError::Invalid { text: text.into() }
}

fn check_data_partition(map: &ClusterMap, id: u32) -> Result<PartitionId, ServerError> {
    let partition = PartitionId(id);
    if partition == PartitionId::META {
        return Err(invalid("partition 0 holds the cluster map and has no slots"));
    }
    if !map.partitions.iter().any(|known| known.id == id) {
        return Err(ServerError::UnknownPartition { partition });
    }
    Ok(partition)
}

async fn plan(core: &Core, operation: Option<Operation>) -> Result<SlotMove, ServerError> {
    let operation = operation.ok_or_else(|| invalid("the request has no operation"))?;
    core.read_map().await?;
    let map = core.map();
    let (source, target) = match &operation {
        Operation::Split(split) => (check_data_partition(&map, split.partition)?, None),
        Operation::Merge(merge) => (check_data_partition(&map, merge.partition)?, Some(merge.into)),
        Operation::Namespace(moved) => (core.key_space(&moved.name)?.partition, moved.to),
    };
    let target = target.map(|id| check_data_partition(&map, id)).transpose()?;
    let owned: Vec<Slot> = map.slots_of(source).collect();
    let sizes = slot_sizes(core, source).await?;
    let (slots, reason): (SlotSet, String) = match &operation {
        Operation::Split(_) => {
            // An empty namespace counts as a byte, so that those are divided too.
            let weights = sizes.iter().map(|(slot, size_bytes)| (*slot, size_bytes + 1));
            let slots = planner::split::plan_split(&owned, &weights.collect());
            let too_small = || failed_precondition(format!("partition {source} has too few slots to split"));
            (slots.ok_or_else(too_small)?, format!("split partition {source}"))
        }
        Operation::Merge(_) if target == Some(source) => {
            return Err(invalid("a partition cannot be merged into itself"));
        }
        Operation::Merge(merge) => (
            owned.iter().copied().collect(),
            format!("merge partition {source} into {}", merge.into),
        ),
        Operation::Namespace(moved) if target == Some(source) || (target.is_none() && owned.len() == 1) => {
            let text = format!("namespace {} is there already, in partition {source}", moved.name);
            return Err(failed_precondition(text));
        }
        Operation::Namespace(moved) => (
            std::iter::once(Slot::of_namespace(&moved.name)).collect(),
            format!("move namespace {}", moved.name),
        ),
    };
    if slots.is_empty() {
        return Err(failed_precondition(format!(
            "partition {source} has no slots, and is being retired"
        )));
    }
    Ok(SlotMove {
        source: source.0,
        target: target.map_or(0, |target| target.0),
        size_bytes: slots.iter().filter_map(|slot| sizes.get(&slot)).sum(),
        slots,
        reason,
        ..SlotMove::default()
    })
}

/// Returns the size of each slot of a partition that has a key space.
async fn slot_sizes(core: &Core, partition: PartitionId) -> Result<BTreeMap<Slot, u64>, ServerError> {
    let spaces = core.key_spaces(|space| space.partition == partition);
    let sizes = futures::stream::iter(spaces).map(|space| async move {
        match namespace_stats(core, &space).await {
            Ok(info) => Ok((space.slot, info.total_bytes)),
            Err(ServerError::Refused(refusal))
                if matches!(refusal.kind(), RefusalKind::Restoring | RefusalKind::NotFound) =>
            {
                Ok((space.slot, 0))
            }
            Err(error) => Err(error),
        }
    });
    let sizes: Vec<(Slot, u64)> = sizes.buffer_unordered(MAX_CONCURRENT_READS).try_collect().await?;
    let mut by_slot = BTreeMap::new();
    for (slot, size_bytes) in sizes {
        *by_slot.entry(slot).or_default() += size_bytes;
    }
    Ok(by_slot)
}

#[cfg(test)]
mod tests {
    use super::*;
    use machine::record::meta::Recovery;

    #[test]
    fn recovery_on_a_removed_node_says_what_to_do() {
        let map = ClusterMap::default();
        let mut entry = SlotMove {
            id: 7,
            source: 5,
            ..SlotMove::default()
        };
        entry.set_state(MoveState::Copying);
        assert_eq!(removed_builder(&entry, &map), None);
        entry.recovery = Some(Recovery {
            node: 4,
            ..Recovery::default()
        });
        let text = removed_builder(&entry, &map).unwrap();
        assert!(
            text.starts_with("node 4, which was removed") && text.contains("cancel-move 7"),
            "{text}"
        );
        entry.set_state(MoveState::Cancelled);
        assert_eq!(removed_builder(&entry, &map), None);
    }
}
