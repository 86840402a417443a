//! What a restore needs of a set and of the log archive. A namespace does not depend on the other data partitions.

use std::collections::BTreeSet;

use machine::record::meta::ClusterMap;
use repository::SetManifest;
use repository::log_archive::{LogArchive, OwnerChange};
use types::{PartitionId, Slot};

use super::owners;
use crate::snapshotter::decode_map;

/// What is restored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    #[default]
    Cluster,
    /// A namespace or a service in this slot.
    Slot(Slot),
}

impl Scope {
    /// The partitions of `map` that the restore reads.
    pub(super) fn partitions(self, map: &ClusterMap) -> BTreeSet<PartitionId> {
        match self {
            Scope::Cluster => owners(map),
            Scope::Slot(slot) => [PartitionId::META, map.partition_of(slot)].into(),
        }
    }

    /// Whether a set has those partitions.
    pub(super) fn is_in(self, set: &SetManifest) -> bool {
        let has_slot = |slot| decode_map(&set.map).is_ok_and(|map| !set.lacks(map.partition_of(slot)));
        match self {
            Scope::Cluster => !set.is_partial(),
            Scope::Slot(slot) => !set.is_partial() || has_slot(slot),
        }
    }

    /// The last time to which the archive continues a set, wherever the slots have moved since.
    pub(super) fn certain_until_ms(self, archive: &LogArchive, set: &SetManifest) -> u64 {
        decode_map(&set.map).map_or(0, |map| archive.covered_until_ms(set, self.partitions(&map)))
    }

    /// The last time to which the archive continues a set, if there is any. For a slot, the names in the archive do not
    /// tell whether it has moved, so the replay must confirm a time after [`Scope::certain_until_ms`].
    pub(super) fn until_ms(self, archive: &LogArchive, set: &SetManifest) -> Option<u64> {
        let mut until_ms = self.certain_until_ms(archive, set);
        // A partition that receives slots is back, so a complete set reaches further than one that lacks it.
        let is_back = |change: &OwnerChange| {
            change.has_slots && change.time_ms >= set.created_wall_ms && set.lacks(change.partition)
        };
        if self != Scope::Cluster && !archive.owner_changes.iter().any(is_back) {
            let partitions = self.partitions(&decode_map(&set.map).ok()?);
            let if_unmoved_ms = partitions.into_iter().map(|id| archive.reach_ms(set, id)).min();
            until_ms = until_ms.max(if_unmoved_ms.unwrap_or(0));
        }
        (until_ms >= set.created_wall_ms).then_some(until_ms)
    }
}

#[cfg(test)]
mod tests {
    use machine::record::meta::{Cluster, Partition, SlotMap};
    use repository::SetMember;
    use repository::log_archive::{ListedSegment, SegmentId};

    use super::*;
    use crate::snapshotter::encode_map;

    const IN_FIRST: Scope = Scope::Slot(Slot(0));
    const IN_SECOND: Scope = Scope::Slot(Slot(4095));

    /// A set of time 100 with two data partitions, whose snapshots are at index 10.
    fn set(missing_partitions: &[u32]) -> SetManifest {
        let partition = |id| Partition {
            id,
            ..Partition::default()
        };
        let map = ClusterMap {
            cluster: Some(Cluster::default()),
            partitions: (0..3).map(partition).collect(),
            slots: SlotMap::spread(2),
            ..ClusterMap::default()
        };
        let member = |partition| SetMember {
            partition,
            index: 10,
            ..SetMember::default()
        };
        SetManifest {
            map: encode_map(&map),
            snapshots: (0..3)
                .filter(|id| !missing_partitions.contains(id))
                .map(member)
                .collect(),
            missing_partitions: missing_partitions.to_vec(),
            created_wall_ms: 100,
            ..SetManifest::default()
        }
    }

    /// Each partition's log from index 10 on, until a time.
    fn archive(until_ms: &[u64]) -> LogArchive {
        let mut archive = LogArchive::default();
        for (partition, &until_ms) in (0..).zip(until_ms) {
            let id = SegmentId {
                last: 20,
                until_ms,
                after: 10,
                from_ms: 100,
                attempt: 1,
            };
            archive
                .segments
                .insert(PartitionId(partition), vec![ListedSegment { id, size_bytes: 1 }]);
        }
        archive
    }

    #[test]
    fn lost_partition_limits_only_the_cluster_and_its_own_slots() {
        let archive = archive(&[900, 800, 200]);
        let until_ms = |set: &SetManifest| {
            [Scope::Cluster, IN_FIRST, IN_SECOND].map(|scope| scope.until_ms(&archive, set))
        };
        assert_eq!(until_ms(&set(&[])), [Some(200), Some(800), Some(200)]);
        let partial = set(&[2]);
        assert_eq!(until_ms(&partial), [None, Some(800), None]);
        assert!(IN_FIRST.is_in(&partial) && !IN_SECOND.is_in(&partial) && !Scope::Cluster.is_in(&partial));
    }

    #[test]
    fn recovered_partition_continues_no_earlier_set_and_limits_no_other() {
        // Partition 3 replaces partition 2 at time 500, and its log starts at index 10.
        let mut archive = archive(&[900, 800, 200, 900]);
        archive.owner_changes = BTreeSet::from([(2, false), (3, true)].map(|(id, has_slots)| OwnerChange {
            time_ms: 500,
            has_slots,
            partition: PartitionId(id),
        }));
        let set = set(&[]);
        let until_ms = [Scope::Cluster, IN_FIRST, IN_SECOND].map(|scope| scope.until_ms(&archive, &set));
        assert_eq!(until_ms, [Some(200), Some(800), Some(200)]);
        assert_eq!(IN_FIRST.certain_until_ms(&archive, &set), 499);
    }
}
