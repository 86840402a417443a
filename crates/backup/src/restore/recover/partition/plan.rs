//! `Snapshots.RecoverPartition`: selects the sources of a recovery, and requests its moves.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use machine::record::meta::{
    Change, ClusterMap, MoveChange, MoveCommand, NodeState, Noop, Partition, RecoverPartition, Recovery,
    SlotMove,
};
use machine::record::ownership::Ownership;
use machine::record::slot_set::SlotSet;
use node::meta::allocated;
use node::{Core, MetaWriter, ServerError};
use prost::Message;
use proto::peer::{self, NodeReport, StatusAsk, SurvivorReport};
use proto::v1;
use tonic::Status;
use types::{NodeId, PartitionId, Slot};

use super::archived::{Archived, open_usable};
use crate::restore::recover::replay::rank;
use crate::restore::{RestoreError, RestoreSource, SetSelector};
use crate::snapshotter::Snapshotter;
use crate::status::restore_status;

type Reports = BTreeMap<NodeId, NodeReport>;

/// One new partition.
struct Part {
    slots: SlotSet,
    recovery: Recovery,
    described: v1::RecoveryPart,
}

/// What the repository can contribute.
#[derive(Default)]
struct Repository {
    /// The partition itself.
    own: Option<Archived>,
    /// The newest complete set, in which slots that have moved to the partition are still elsewhere.
    latest: Option<RestoreSource>,
    warnings: Vec<String>,
}

/// See `Snapshots.RecoverPartition`.
pub(crate) async fn recover(
    meta: &MetaWriter,
    snapshotter: Option<&Arc<Snapshotter>>,
    request: v1::RecoverPartitionRequest,
) -> Result<v1::PartitionRecovery, Status> {
    let session = request.session.filter(|_| !request.dry_run);
    let mut response = v1::PartitionRecovery {
        partition: request.partition,
        ..v1::PartitionRecovery::default()
    };
    // The session returns the first response to a retry, although the partition may be gone.
    let mut change = Change::Noop(Noop::default());
    if meta.is_new(session).await? {
        let planned = plan(&meta.core, snapshotter, &mut response).await?;
        if request.dry_run {
            return Ok(response);
        }
        check_consent(&request, &response)?;
        let change_of_moves = Some(MoveChange::Recover(planned));
        change = Change::Moves(MoveCommand {
            change: change_of_moves,
        });
    }
    let moves = allocated(meta.change(change, session).await?)?;
    response
        .parts
        .resize_with(moves.generation as usize, Default::default);
    for (id, part) in (moves.id..).zip(&mut response.parts) {
        part.move_id = id;
    }
    Ok(response)
}

fn check_consent(
    request: &v1::RecoverPartitionRequest,
    planned: &v1::PartitionRecovery,
) -> Result<(), Status> {
    let index = planned.parts.first().map_or(0, |part| part.index);
    if index < request.min_index {
        return Err(Status::failed_precondition(format!(
            "the recovery would now end at log index {index}, before {}; plan it again",
            request.min_index
        )));
    }
    if !planned.lost_namespaces.is_empty() && !request.accept_lost {
        return Err(Status::failed_precondition(format!(
            "no copy is left of {}; accept the loss to let them start empty",
            planned.lost_namespaces.join(", ")
        )));
    }
    Ok(())
}

/// Returns the command, and describes it in `response`.
async fn plan(
    core: &Core,
    snapshotter: Option<&Arc<Snapshotter>>,
    response: &mut v1::PartitionRecovery,
) -> Result<RecoverPartition, Status> {
    core.read_map().await?;
    let map = core.map();
    let id = PartitionId(response.partition);
    let partition = recoverable(&map, id)?;
    let request = StatusAsk {
        partitions: vec![id.0],
        survivors: true,
        ..StatusAsk::default()
    };
    let reports = core.collect_detailed_reports(&request).await;
    let survivor = best_survivor(&map, partition, &reports).map_err(Status::failed_precondition)?;
    let mut repository = Repository::default();
    match snapshotter {
        Some(snapshotter) => match read_repository(snapshotter, id).await {
            Ok(found) => repository = found,
            Err(error) if survivor.is_some() => {
                let cause = restore_status(error);
                response
                    .warnings
                    .push(format!("cannot read the repository: {}", cause.message()));
            }
            Err(error) => return Err(restore_status(error)),
        },
        None => {
            if let Some(other) = reports.values().find(|report| report.takes_snapshots) {
                let text = format!(
                    "this node has no snapshot repository; ask node {}, which has one",
                    other.node
                );
                return Err(Status::failed_precondition(text));
            }
        }
    }
    response.warnings.append(&mut repository.warnings);
    let (parts, lost) = select(&map, id, core.node_id(), survivor, &repository);
    let names = |filter: &dyn Fn(Slot) -> bool| {
        let names = map.namespaces.iter().map(|namespace| &namespace.name);
        names
            .filter(|name| filter(Slot::of_namespace(name)))
            .cloned()
            .collect()
    };
    response.lost_namespaces = names(&|slot| lost.contains(slot));
    let mut moves = Vec::new();
    for part in parts {
        response.parts.push(v1::RecoveryPart {
            node: part.recovery.node,
            set: part.recovery.set,
            namespaces: names(&|slot| part.slots.contains(slot) && !lost.contains(slot)),
            ..part.described
        });
        moves.push(SlotMove {
            slots: part.slots,
            reason: format!("recover partition {id}"),
            recovery: Some(part.recovery),
            ..SlotMove::default()
        });
    }
    Ok(RecoverPartition {
        partition: id.0,
        generation: partition.generation,
        parts: moves,
    })
}

fn recoverable(map: &ClusterMap, id: PartitionId) -> Result<&Partition, Status> {
    if id == PartitionId::META {
        let text =
            "partition 0 holds the cluster map, and has a quorum; without one, it needs `holdfast recover`";
        return Err(Status::invalid_argument(text));
    }
    let partition = map
        .partition(id)
        .ok_or(ServerError::UnknownPartition { partition: id })?;
    if !map.has_slots(id.0) {
        let text = format!("partition {id} has no slots, and is retired without a recovery");
        return Err(Status::failed_precondition(text));
    }
    Ok(partition)
}

/// Returns the replica with the most advanced log, if any is left. Fails unless all that are left have reported, and
/// cannot form a quorum.
fn best_survivor<'a>(
    map: &ClusterMap,
    partition: &Partition,
    reports: &'a Reports,
) -> Result<Option<(NodeId, &'a SurvivorReport)>, String> {
    let id = partition.id;
    let survivors = reports
        .iter()
        .flat_map(|(node, report)| report.survivors.iter().map(move |survivor| (*node, survivor)));
    let intact: BTreeSet<u64> = survivors.clone().map(|(_, survivor)| survivor.replica).collect();
    let best = survivors
        .filter(|(_, survivor)| survivor.last_log_id.is_some())
        .max_by_key(|(_, survivor)| survivor.last_log_id.as_ref().map(rank));
    let membership = best
        .and_then(|(_, best)| best.membership.clone())
        .unwrap_or_default();
    let replicas = reports.values().flat_map(|report| &report.replicas);
    // A corrupt replica may still vote. If it follows a leader, it does.
    let following = replicas
        .filter(|replica| replica.leader_node != 0 && reports.contains_key(&NodeId(replica.leader_node)));
    let voting: BTreeSet<u64> = following
        .map(|replica| replica.replica)
        .chain(intact.iter().copied())
        .collect();
    let has_majority = |voters: &peer::VoterSet| {
        2 * voters.replicas.iter().filter(|id| voting.contains(id)).count() > voters.replicas.len()
    };
    if !membership.configs.is_empty() && membership.configs.iter().all(has_majority) {
        return Err(format!(
            "partition {id} has a quorum, and needs no recovery; see `holdfast partition show {id}`"
        ));
    }
    let assigned = partition.replicas.iter().map(|replica| replica.node);
    let holders: BTreeSet<u64> = assigned
        .chain(membership.members.iter().map(|member| member.node))
        .collect();
    let is_destroyed = |node: &u64| {
        map.node(*node)
            .is_some_and(|node| node.state() == NodeState::Removed)
    };
    if let Some(node) = holders
        .iter()
        .find(|node| !is_destroyed(node) && !reports.contains_key(&NodeId(**node)))
    {
        return Err(format!(
            "node {node} holds a replica of partition {id} and is unreachable; bring it back or, if its data is gone for \
             good, run `holdfast node remove {node} --destroyed`"
        ));
    }
    for replica in &partition.replicas {
        let report = reports.get(&NodeId(replica.node));
        if report.is_some_and(|report| !report.broken.contains(&replica.id)) && !intact.contains(&replica.id)
        {
            return Err(format!(
                "node {} cannot read its replica of partition {id} now; wait until it has started, or see its log",
                replica.node
            ));
        }
    }
    Ok(best)
}

async fn read_repository(
    snapshotter: &Arc<Snapshotter>,
    partition: PartitionId,
) -> Result<Repository, RestoreError> {
    let url = snapshotter.settings().url.clone();
    let read = move |repository: repository::Repository| async move {
        let (own, mut warnings) = Archived::newest(repository.clone(), &url, partition, None).await?;
        let latest = match open_usable(&repository, &url, SetSelector::Latest, &mut warnings).await {
            Err(RestoreError::NotFound { .. } | RestoreError::UnusableSet { .. }) => None,
            found => Some(found?),
        };
        warnings.sort();
        warnings.dedup();
        Ok(Repository {
            own,
            latest,
            warnings,
        })
    };
    let wrapped = move |repository| async move { Ok(read(repository).await) };
    snapshotter.query_repository(wrapped).await?
}

fn from_repository(node: NodeId, archived: &Archived, set_partition: u32, slots: SlotSet) -> Part {
    Part {
        slots,
        recovery: Recovery {
            node: node.0,
            set: archived.source.set().number,
            set_partition,
            ..Recovery::default()
        },
        described: v1::RecoveryPart {
            source: "repository".to_owned(),
            index: archived.last.index,
            until_ms: archived.until_ms,
            ..v1::RecoveryPart::default()
        },
    }
}

/// The part that has the partition's newest state, with the slots of which that has a current copy.
fn newest_part(
    map: &ClusterMap,
    id: PartitionId,
    node: NodeId,
    survivor: Option<(NodeId, &SurvivorReport)>,
    archived: Option<&Archived>,
) -> Part {
    let surviving = survivor.and_then(|(_, survivor)| survivor.last_log_id.as_ref());
    if let Some(archived) = archived.filter(|archived| Some(rank(&archived.last)) > surviving.map(rank)) {
        let has_all = archived.last.index >= map.snapshot_floor(id);
        // A partial set's map names the slots of a partition whose data the set lacks.
        let is_in_set = !archived.source.set().lacks(id);
        let was_here = |slot: &Slot| is_in_set && archived.source.map().locate(*slot) == map.locate(*slot);
        return from_repository(
            node,
            archived,
            0,
            map.slots_of(id)
                .filter(|slot| has_all || was_here(slot))
                .collect(),
        );
    }
    let Some((node, survivor)) = survivor else {
        return Part {
            slots: SlotSet::default(),
            recovery: Recovery {
                node: node.0,
                ..Recovery::default()
            },
            described: v1::RecoveryPart {
                source: "none".to_owned(),
                ..v1::RecoveryPart::default()
            },
        };
    };
    let ownership = Ownership::decode(survivor.ownership.clone()).unwrap_or_default();
    let is_current = |slot: &Slot| {
        let holding = ownership.holding(*slot);
        holding.is_some_and(|holding| holding.epoch >= map.locate(*slot).epoch)
    };
    Part {
        slots: map.slots_of(id).filter(is_current).collect(),
        recovery: Recovery {
            node: node.0,
            survivor: survivor.replica,
            ..Recovery::default()
        },
        described: v1::RecoveryPart {
            source: "survivor".to_owned(),
            index: surviving.map_or(0, |last| last.index),
            until_ms: survivor.wall_ms,
            unconfirmed_entries: survivor.unconfirmed_entries,
            ..v1::RecoveryPart::default()
        },
    }
}

/// Whether a set has a namespace in this slot, and the partition that held it.
fn has_copy(set: &RestoreSource, slot: Slot) -> bool {
    let map = set.map();
    let is_used = map.namespaces.iter().any(|known| known.space().slot == slot);
    is_used && !set.set().lacks(map.partition_of(slot))
}

/// Divides the partition's slots among the sources. Also returns those that no source has; the first part gets them.
fn select(
    map: &ClusterMap,
    id: PartitionId,
    node: NodeId,
    survivor: Option<(NodeId, &SurvivorReport)>,
    repository: &Repository,
) -> (Vec<Part>, SlotSet) {
    let mut first = newest_part(map, id, node, survivor, repository.own.as_ref());
    let used: BTreeSet<Slot> = map.spaces_of(id).iter().map(|space| space.slot).collect();
    let mut elsewhere: BTreeMap<PartitionId, Vec<Slot>> = BTreeMap::new();
    let mut lost = Vec::new();
    for slot in used.into_iter().filter(|slot| !first.slots.contains(*slot)) {
        match &repository.latest {
            Some(set) if has_copy(set, slot) => {
                elsewhere
                    .entry(set.map().partition_of(slot))
                    .or_default()
                    .push(slot);
            }
            Some(_) | None => lost.push(slot),
        }
    }
    let others =
        elsewhere
            .into_iter()
            .zip(repository.latest.iter().cycle())
            .map(|((partition, slots), set)| {
                let archived = Archived::snapshot(set.clone(), partition);
                from_repository(node, &archived, partition.0, slots.into_iter().collect())
            });
    let mut parts: Vec<Part> = others.collect();
    let is_taken = |slot: &Slot| parts.iter().any(|part| part.slots.contains(*slot));
    first.slots = map.slots_of(id).filter(|slot| !is_taken(slot)).collect();
    if !first.slots.is_empty() {
        parts.insert(0, first);
    }
    (parts, lost.into_iter().collect())
}
