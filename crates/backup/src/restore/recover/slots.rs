//! Finds the slots among the sources of a recovery, which may be from before and after a move.

use std::collections::BTreeMap;

use machine::record::meta::{ClusterMap, Namespace};
use machine::record::ownership::Holding;
use machine::restore::{SlotLosses, locate_slots};
use types::{PartitionId, Slot, limits};

use super::Source;
use crate::restore::RestoreSource;

/// The partitions that may have a source. The map may be older than some, and newer than the retirement of others.
pub(super) fn possible_partitions(map: &ClusterMap) -> impl Iterator<Item = PartitionId> + use<> {
    let last = map.cluster.as_ref().map_or(0, |cluster| cluster.partitions);
    (0..=last.saturating_add(limits::PARTITIONS)).map(PartitionId)
}

/// Adds the snapshots that a survivor supersedes as sources of further partitions. They have the slots that have since
/// moved from the survivor to a partition that is lost. One that gets no slot is not recovered.
pub(super) fn add_superseded_snapshots(
    map: &ClusterMap,
    sources: &mut BTreeMap<PartitionId, Source>,
    set: &RestoreSource,
) {
    let is_found = |id: &PartitionId| !matches!(sources[id], Source::Lost);
    let last_found = sources
        .keys()
        .copied()
        .filter(is_found)
        .max()
        .map_or(0, |id| id.0);
    let last = map
        .cluster
        .as_ref()
        .map_or(0, |cluster| cluster.partitions)
        .max(last_found);
    let survivors = sources
        .iter()
        .filter(|(id, source)| **id != PartitionId::META && matches!(source, Source::Survivor(_)));
    let snapshots: Vec<_> = survivors
        .filter_map(|(id, _)| set.snapshot(*id))
        .cloned()
        .collect();
    for (number, (id, manifest)) in (last + 1..).zip(snapshots) {
        sources.insert(PartitionId(number), Source::Snapshot(id, manifest));
    }
}

/// Assigns each slot in `map` to the partition whose source has its newest copy. `set` is the map of the snapshots.
pub(super) fn locate(
    map: &mut ClusterMap,
    sources: &BTreeMap<PartitionId, Source>,
    set: Option<&ClusterMap>,
) -> SlotLosses {
    let found = sources
        .iter()
        .filter(|(_, source)| !matches!(source, Source::Lost));
    let mut partitions: Vec<PartitionId> = found
        .map(|(id, _)| *id)
        .filter(|id| *id != PartitionId::META)
        .collect();
    // Of equal copies the last is chosen, which must be a survivor's.
    partitions.sort_by_key(|id| matches!(sources[id], Source::Survivor(_)));
    let surviving = map.clone();
    let holding = |partition: PartitionId, slot: Slot| match &sources[&partition] {
        Source::Survivor(chosen) if chosen.ownership.is_recorded => chosen.ownership.holding(slot),
        // It has the slots that it was created with, but only the map and its records tell which those are.
        Source::Survivor(chosen) => {
            let location = surviving.locate(slot);
            let is_original = location.partition == partition && location.epoch == 0;
            let has_records = chosen.stored_slots.contains(slot);
            chosen
                .ownership
                .holding(slot)
                .filter(|_| is_original || has_records)
        }
        Source::Snapshot(id, _) => {
            let location = set?.locate(slot);
            (location.partition == id.partition).then_some(Holding {
                epoch: location.epoch,
                is_serving: true,
            })
        }
        Source::Lost => None,
    };
    let mut losses = locate_slots(map, &partitions, holding);
    let is_superseded = |id: u32| matches!(sources.get(&PartitionId(id)), Some(Source::Snapshot(taken, _)) if taken.partition.0 != id);
    if map
        .slots
        .ranges
        .iter()
        .any(|range| is_superseded(range.partition))
        && let Some(cluster) = &mut map.cluster
    {
        // The slots have changed their partition, though perhaps not their epoch.
        cluster.moves.get_or_insert_default();
    }
    // The loss of a whole partition is reported as that.
    let has_source = |slot: &Slot| partitions.contains(&map.partition_of(*slot));
    losses.lost = losses.lost.iter().filter(has_source).collect();
    losses
}

/// Describes the namespaces that a move has put at risk.
pub(super) fn warnings(map: &ClusterMap, losses: &SlotLosses) -> Vec<String> {
    let warning = |entry: &Namespace| {
        let name = &entry.name;
        let slot = Slot::of_namespace(name);
        if losses.lost.contains(slot) {
            Some(format!(
                "{name} was moved, and no surviving replica has all of it"
            ))
        } else if losses.outdated.contains(slot) {
            Some(format!(
                "{name} was moved or about to be; writes after the move may be missing"
            ))
        } else {
            None
        }
    };
    map.namespaces.iter().filter_map(warning).collect()
}
