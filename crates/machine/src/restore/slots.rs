//! Gives each slot one owner in a restored cluster, whatever moves were in progress.
//!
//! The new cluster's map decides. A partition serves the slots that it assigns there, even if they were frozen or had
//! only just arrived, and removes the rest in the background.

use std::ops::ControlFlow;

use bytes::Bytes;
use types::{PartitionId, Slot};

use crate::apply::{Context, transfer};
use crate::record::meta::{ClusterMap, Location, Partition, SlotMap};
use crate::record::ownership::{self, Holding, Ownership, Tenure};
use crate::record::slot_set::{SlotSet, all_slots};
use crate::transfer::RangeScan;
use crate::view::ViewError;

/// Rewrites a partition's ownership record. Slots in `lost` start empty. Fails if the partition lacks any other slot.
pub(super) fn adopt(
    context: &mut Context<'_>,
    map: &ClusterMap,
    partition: PartitionId,
    lost: &SlotSet,
) -> Result<(), ViewError> {
    let old = context.ownership.clone();
    let has_moves = map
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.moves.is_some());
    if !old.is_recorded && !has_moves && !map.slots.has_moved() {
        return Ok(());
    }
    let is_missing = |slot: &Slot| {
        let holding = old.holding(*slot);
        holding.is_none_or(|holding| holding.epoch < map.locate(*slot).epoch)
    };
    let missing: SlotSet = map.slots_of(partition).filter(is_missing).collect();
    if !missing.iter().all(|slot| lost.contains(slot)) {
        let text =
            format!("the cluster map assigns slots {missing} to partition {partition}, which lacks them");
        return Err(ViewError::new(text));
    }
    own(context, &missing, |slot| {
        let location = map.locate(slot);
        (location.partition == partition).then_some(location.epoch)
    })
}

/// Makes a partition own exactly the slots that have an epoch, and removes what it has of those in `missing`.
pub(super) fn own(
    context: &mut Context<'_>,
    missing: &SlotSet,
    epoch_of: impl Fn(Slot) -> Option<u64>,
) -> Result<(), ViewError> {
    let mut partial = Vec::new();
    RangeScan::starting_at(missing, &Bytes::new()).advance(&context.overlay, &mut |key, _| {
        partial.push(Bytes::copy_from_slice(key));
        ControlFlow::Continue(())
    })?;
    for key in partial {
        transfer::write(context, key, None)?;
    }
    let clock_ms = context.state.clock_ms;
    let owned = ownership::collect(|slot| {
        Some(Tenure {
            epoch: epoch_of(slot)?,
            ..context.ownership.resumed(slot, clock_ms).unwrap_or_default()
        })
    });
    context.set_ownership(Ownership {
        is_recorded: true,
        owned,
        clear_from: Some(Bytes::new()),
        ..Ownership::default()
    });
    Ok(())
}

/// What [`locate_slots`] could not find in its latest state.
#[derive(Debug, Default, PartialEq)]
pub struct SlotLosses {
    /// No partition has these slots.
    pub lost: SlotSet,
    /// These slots may have been written in a partition to which they moved after the copy that was found.
    pub outdated: SlotSet,
}

/// Assigns each slot to the one of `partitions` with its most recent complete copy. They need not be in the map: one
/// that gets a slot is added to it. The map and the partitions replicate independently, so any of them can be behind.
pub fn locate_slots(
    map: &mut ClusterMap,
    partitions: &[PartitionId],
    holding: impl Fn(PartitionId, Slot) -> Option<Holding>,
) -> SlotLosses {
    let mut lost = Vec::new();
    let mut outdated = Vec::new();
    let mut locations = Vec::new();
    for slot in all_slots() {
        let mapped = map.locate(slot);
        let copies = partitions
            .iter()
            .filter_map(|id| Some((holding(*id, slot)?, *id)));
        let Some((newest, partition)) =
            copies.max_by_key(|(holding, id)| (*holding, *id == mapped.partition))
        else {
            lost.push(slot);
            locations.push(mapped);
            continue;
        };
        if newest.epoch < mapped.epoch || !newest.is_serving {
            outdated.push(slot);
        }
        let epoch = newest.epoch;
        locations.push(Location { partition, epoch });
    }
    map.slots = SlotMap::collect(|slot| locations[usize::from(slot.0)]);
    for range in &map.slots.ranges {
        let id = range.partition;
        if let Err(position) = map.partitions.binary_search_by_key(&id, |known| known.id) {
            let added = Partition {
                id,
                ..Partition::default()
            };
            map.partitions.insert(position, added);
        }
        if let Some(cluster) = &mut map.cluster {
            cluster.partitions = cluster.partitions.max(id);
        }
    }
    SlotLosses {
        lost: lost.into_iter().collect(),
        outdated: outdated.into_iter().collect(),
    }
}
