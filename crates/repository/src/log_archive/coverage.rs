//! Derives from the names in the log archive how far it continues a set, and what it no longer needs.

use std::collections::{BTreeMap, BTreeSet};

use types::PartitionId;
use types::limits::CLOCK_SKEW_MS;

use super::{ListedSegment, OwnerChange};
use crate::manifest::SetManifest;

/// A listing of the log archive.
#[derive(Debug, Default)]
pub struct LogArchive {
    /// Each partition's segments, in order.
    pub segments: BTreeMap<PartitionId, Vec<ListedSegment>>,
    /// The changes of the partitions that have slots.
    pub owner_changes: BTreeSet<OwnerChange>,
}

/// Segments that continue a partition's snapshot without a gap.
#[derive(Debug, Default, PartialEq)]
pub struct Chain {
    /// In order. They may overlap.
    pub segments: Vec<ListedSegment>,
}

impl Chain {
    /// The time until which the chain is complete, or 0.
    pub fn until_ms(&self) -> u64 {
        self.segments
            .iter()
            .map(|segment| segment.id.until_ms)
            .max()
            .unwrap_or(0)
    }

    /// Omits what follows the first segment that is complete until `time_ms`.
    pub fn through(mut self, time_ms: u64) -> Chain {
        let last = self
            .segments
            .iter()
            .position(|segment| segment.id.until_ms >= time_ms);
        self.segments.truncate(last.map_or(usize::MAX, |last| last + 1));
        self
    }
}

impl LogArchive {
    /// The total size of the segments.
    pub fn size_bytes(&self) -> u64 {
        self.segments
            .values()
            .flatten()
            .map(|segment| segment.size_bytes)
            .sum()
    }

    /// The segments of a partition that end at `index` or later.
    pub fn since(&self, partition: PartitionId, index: u64) -> &[ListedSegment] {
        let all = self.segments.get(&partition).map_or(&[][..], Vec::as_slice);
        &all[all.partition_point(|segment| segment.id.last < index)..]
    }

    /// Follows a partition's log from its snapshot in `set`, or from its start if it was created later.
    ///
    /// The chain also ends where the time goes back, because a time no longer names one position after that. It then
    /// gives up the times that occur again, unless the later clock is before the set and thus plainly the wrong one.
    pub fn chain(&self, set: &SetManifest, partition: PartitionId) -> Chain {
        let mut reached = set.index_of(partition).unwrap_or(0);
        let mut latest_ms = 0;
        let mut segments: Vec<ListedSegment> = Vec::new();
        for segment in self.since(partition, reached) {
            let id = segment.id;
            if id.after > reached {
                continue;
            }
            let steps_back = id.after == reached && id.from_ms.saturating_add(2 * CLOCK_SKEW_MS) < latest_ms;
            if id.last > reached && (steps_back || id.from_ms == 0) {
                if id.until_ms >= set.created_wall_ms {
                    let repeated = segments
                        .iter()
                        .position(|earlier| earlier.id.until_ms > id.until_ms);
                    segments.truncate(repeated.unwrap_or(usize::MAX));
                }
                break;
            }
            reached = id.last;
            latest_ms = latest_ms.max(id.until_ms);
            segments.push(*segment);
        }
        Chain { segments }
    }

    /// The last time to which `set` can be continued. It is before the set if there is none. `owners` are the meta
    /// partition and those that have slots in the set.
    pub fn covered_until_ms(&self, set: &SetManifest, owners: BTreeSet<PartitionId>) -> u64 {
        self.covered_ignoring(set, owners, &BTreeSet::new())
    }

    /// The time until which a partition's snapshot in `set` can be continued, or 0.
    pub fn reach_ms(&self, set: &SetManifest, partition: PartitionId) -> u64 {
        if set.lacks(partition) {
            return 0;
        }
        self.chain(set, partition).until_ms()
    }

    /// Like [`LogArchive::covered_until_ms`], as if the logs of the `ignored` partitions had no end.
    pub fn covered_ignoring(
        &self,
        set: &SetManifest,
        mut owners: BTreeSet<PartitionId>,
        ignored: &BTreeSet<PartitionId>,
    ) -> u64 {
        let mut reaches: BTreeMap<PartitionId, u64> = ignored.iter().map(|id| (*id, u64::MAX)).collect();
        let mut reach_of_all = |owners: &BTreeSet<PartitionId>| {
            let reach = |id: &PartitionId| *reaches.entry(*id).or_insert_with(|| self.reach_ms(set, *id));
            owners.iter().map(reach).min().unwrap_or(0)
        };
        let mut until_ms = reach_of_all(&owners);
        let changes = self.owner_changes.iter();
        for change in changes.filter(|change| change.time_ms >= set.created_wall_ms) {
            let before_ms = change.time_ms.saturating_sub(1);
            if until_ms < before_ms {
                break;
            }
            if change.has_slots {
                owners.insert(change.partition);
            } else {
                owners.remove(&change.partition);
            }
            until_ms = reach_of_all(&owners).max(before_ms);
        }
        until_ms
    }

    /// The segments of a partition that precede all of `sets`.
    pub(super) fn obsolete(&self, partition: PartitionId, sets: &[&SetManifest]) -> &[ListedSegment] {
        let all = self.since(partition, 0);
        let latest_ms = all.iter().map(|segment| segment.id.until_ms).max().unwrap_or(0);
        let first_needed = |set: &&SetManifest| match set.index_of(partition) {
            Some(index) => index,
            // The partition was retired before the set, or else created after it.
            None if latest_ms < set.created_wall_ms => u64::MAX,
            None => 0,
        };
        let index = sets
            .iter()
            .filter(|set| !set.lacks(partition))
            .map(first_needed)
            .min()
            .unwrap_or(0);
        &all[..all.len() - self.since(partition, index).len()]
    }
}
