//! The mapping from hash slots to partitions.

use types::{NamespaceId, PartitionId, Slot, id::SLOTS};

use super::{ClusterMap, Namespace};
use crate::record::Space;
use crate::record::slot_set::all_slots;

/// A singleton record that assigns ranges of slots to partitions. Clusters bootstrapped before this record
/// existed do not have it, and their slots are spread evenly.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SlotMap {
    /// Sorted by first slot. The first range starts at slot 0.
    #[prost(message, repeated, tag = "1")]
    pub ranges: Vec<SlotRange>,
}

/// The slots from `first` up to the start of the next range.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SlotRange {
    #[prost(uint32, tag = "1")]
    pub first: u32,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    /// See [`Location::epoch`].
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
}

/// Where a slot is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Location {
    pub partition: PartitionId,
    /// The attempt that moved the slot there, or 0 if it has never moved.
    pub epoch: u64,
}

/// The Raft terms that clients see advance by this much for each epoch. No partition holds so many elections.
const TERMS_PER_EPOCH: u64 = 1_000_000_000;
/// Likewise for log indexes. It lasts for 30 years at 10,000 entries a second.
const INDEXES_PER_EPOCH: u64 = 10_000_000_000_000;

impl Location {
    /// A term of the partition as a client of the slot sees it. Each partition counts its own terms, but a client takes a
    /// lower one for the sign of a stale server, so it must be above those of the slot's earlier partitions.
    pub fn continuous_term(self, term: u64) -> u64 {
        self.epoch.saturating_mul(TERMS_PER_EPOCH).saturating_add(term)
    }

    /// Like [`Location::continuous_term`], for a log index.
    pub fn continuous_index(self, index: u64) -> u64 {
        self.epoch.saturating_mul(INDEXES_PER_EPOCH).saturating_add(index)
    }
}

impl SlotMap {
    /// Spreads the slots evenly over `partitions` partitions, not counting the meta partition.
    pub fn spread(partitions: u32) -> SlotMap {
        SlotMap::collect(|slot| evenly(slot, partitions))
    }

    /// Builds the map from the location of each slot.
    pub(crate) fn collect(locate: impl Fn(Slot) -> Location) -> SlotMap {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for slot in all_slots() {
            let location = locate(slot);
            if ranges.last().is_none_or(|range| range.location() != location) {
                ranges.push(SlotRange {
                    first: u32::from(slot.0),
                    partition: location.partition.0,
                    epoch: location.epoch,
                });
            }
        }
        SlotMap { ranges }
    }

    /// The location of a slot; `None` if the map is empty.
    pub fn locate(&self, slot: Slot) -> Option<Location> {
        let after = self
            .ranges
            .partition_point(|range| range.first <= u32::from(slot.0));
        Some(self.ranges.get(after.checked_sub(1)?)?.location())
    }

    /// The partition of a slot; `None` if the map is empty.
    pub fn partition_of(&self, slot: Slot) -> Option<PartitionId> {
        Some(self.locate(slot)?.partition)
    }

    /// Whether any slot has ever moved.
    pub fn has_moved(&self) -> bool {
        self.ranges.iter().any(|range| range.epoch != 0)
    }
}

impl SlotRange {
    fn location(&self) -> Location {
        Location {
            partition: PartitionId(self.partition),
            epoch: self.epoch,
        }
    }
}

/// The location of a slot when slots are spread evenly.
fn evenly(slot: Slot, partitions: u32) -> Location {
    Location {
        partition: PartitionId(1 + u32::from(slot.0) * partitions.max(1) / u32::from(SLOTS)),
        epoch: 0,
    }
}

impl Namespace {
    /// The namespace's key space.
    pub fn space(&self) -> Space {
        Space::new(Slot::of_namespace(&self.name), NamespaceId(self.id))
    }
}

impl ClusterMap {
    /// The partition that holds a slot.
    pub fn partition_of(&self, slot: Slot) -> PartitionId {
        self.locate(slot).partition
    }

    /// The location of a slot.
    pub fn locate(&self, slot: Slot) -> Location {
        self.slots.locate(slot).unwrap_or_else(|| {
            let partitions = self.cluster.as_ref().map_or(1, |cluster| cluster.partitions);
            evenly(slot, partitions)
        })
    }

    /// The key spaces that a partition holds.
    pub fn spaces_of(&self, partition: PartitionId) -> Vec<Space> {
        let spaces = self.namespaces.iter().map(Namespace::space);
        spaces
            .filter(|space| self.partition_of(space.slot) == partition)
            .collect()
    }

    /// The slots that a partition holds, ascending.
    pub fn slots_of(&self, partition: PartitionId) -> impl Iterator<Item = Slot> + '_ {
        all_slots().filter(move |slot| self.partition_of(*slot) == partition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::meta::Cluster;

    fn map(partitions: u32, slots: SlotMap) -> ClusterMap {
        ClusterMap {
            cluster: Some(Cluster {
                partitions,
                ..Cluster::default()
            }),
            slots,
            ..ClusterMap::default()
        }
    }

    #[test]
    fn slots_are_spread_over_all_partitions_in_order() {
        for partitions in [1, 3, 16, 256, 1024] {
            let old = map(partitions, SlotMap::default());
            let new = map(partitions, SlotMap::spread(partitions));
            let owner = |slot| new.partition_of(Slot(slot)).0;
            assert_eq!((owner(0), owner(4095)), (1, partitions));
            for slot in 1..4096 {
                let step = owner(slot) - owner(slot - 1);
                assert!(step <= 1, "{partitions}: slot {slot}");
                assert_eq!(
                    old.partition_of(Slot(slot)).0,
                    owner(slot),
                    "{partitions}: slot {slot}"
                );
            }
        }
    }

    #[test]
    fn every_slot_is_in_one_partition_and_the_meta_partition_has_none() {
        let map = map(3, SlotMap::spread(3));
        assert_eq!(map.slots_of(PartitionId::META).count(), 0);
        let all: Vec<u16> = (1..=3)
            .flat_map(|id| map.slots_of(PartitionId(id)).map(|slot| slot.0))
            .collect();
        assert_eq!(all, (0..SLOTS).collect::<Vec<_>>());
    }

    #[test]
    fn slot_map_overrides_even_spread() {
        let range = |first, partition| SlotRange {
            first,
            partition,
            epoch: 0,
        };
        let slots = SlotMap {
            ranges: vec![range(0, 2), range(7, 1), range(8, 2)],
        };
        let map = map(2, slots);
        let owner = |slot| map.partition_of(Slot(slot)).0;
        assert_eq!(
            [owner(0), owner(6), owner(7), owner(8), owner(4095)],
            [2, 2, 1, 2, 2]
        );
    }
}
