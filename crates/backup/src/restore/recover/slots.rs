//! Finds the slots among the sources of a recovery, which may be from before and after a move.

use std::collections::BTreeMap;

use machine::record::meta::{ClusterMap, Namespace};
use machine::record::ownership::Holding;
use machine::restore::{SlotLosses, locate_slots};
use types::{PartitionId, Slot, limits};

use super::Source;

/// The partitions that may have a source. The map may be older than some, and newer than the retirement of others.
pub(super) fn possible_partitions(map: &ClusterMap) -> impl Iterator<Item = PartitionId> + use<> {
    let last = map.cluster.as_ref().map_or(0, |cluster| cluster.partitions);
    (0..=last.saturating_add(limits::PARTITIONS)).map(PartitionId)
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
    let partitions: Vec<PartitionId> = found
        .map(|(id, _)| *id)
        .filter(|id| *id != PartitionId::META)
        .collect();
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
        Source::Snapshot(..) => {
            let location = set?.locate(slot);
            (location.partition == partition).then_some(Holding {
                epoch: location.epoch,
                is_serving: true,
            })
        }
        Source::Lost => None,
    };
    let mut losses = locate_slots(map, &partitions, holding);
    // The loss of a whole partition is reported as that.
    let has_source = |slot: &Slot| partitions.contains(&map.partition_of(*slot));
    losses.lost = losses.lost.iter().filter(has_source).collect();
    losses
}

/// Describes the namespaces that a move has put at risk. `set` is the map of the snapshots.
pub(super) fn warnings(
    map: &ClusterMap,
    losses: &SlotLosses,
    sources: &[(PartitionId, Source)],
    set: Option<&ClusterMap>,
) -> Vec<String> {
    let warning = |entry: &Namespace| {
        let name = &entry.name;
        let slot = Slot::of_namespace(name);
        let partition = map.partition_of(slot);
        let is_lost = losses.lost.contains(slot)
            || sources
                .iter()
                .any(|(id, source)| *id == partition && matches!(source, Source::Lost));
        let is_in_set = set.is_some_and(|set| set.namespaces.iter().any(|other| other.id == entry.id));
        if is_lost && is_in_set {
            Some(format!(
                "{name} was moved after the snapshot set, and starts empty; the set has an older copy for `holdfast restore --namespace`"
            ))
        } else if losses.lost.contains(slot) {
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
