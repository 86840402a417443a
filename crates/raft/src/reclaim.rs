//! Reclaims the disk space of deleted records and purged log entries.
//!
//! RocksDB drops a deleted record only when it compacts the files that contain it, and compactions are driven
//! by writes. If clients delete data and then go idle, the space is never freed. Each replica is therefore
//! checked once a second, or less often while it is small and unchanged. Its files are compacted if all of these hold:
//!
//! 1. No history compaction is pending and the write rate is low. Otherwise RocksDB compacts by itself.
//! 2. A large enough fraction of the files is garbage, which bounds write amplification regardless of the
//!    size of the state. The threshold is lower when disk space is short.
//! 3. The last attempt has not just run out of space. The store takes only the steps that fit.
//!
//! A node compacts one replica at a time, concurrently with writes. Compaction flushes more than
//! [`crate::purge`] knows about, which is harmless.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use env::Blocking;
use machine::record::{kv, state};
use machine::{View, ViewError};
use storage::{LogStore, PartitionStores};
use types::PartitionId;
use types::limits::{DISK_MARGIN_BYTES, RECLAIM_BYTES, RECLAIM_IDLE_WRITE_BYTES, RECLAIM_LOW_SPACE_BYTES};

use crate::groups::Groups;
use crate::replica::Replica;

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged state that is too small to compact is skipped in all but one of this many checks. It can still grow,
/// by a flush.
const CHECKS_PER_FULL_CHECK: u32 = 10;
/// After a compaction that lacked the space to finish, this many checks start no other.
const CHECKS_BEFORE_RETRY: u32 = 10;
/// A state is compacted once its garbage reaches its size divided by this number.
const GARBAGE_DIVISOR: u64 = 4;
/// The divisor that applies when disk space is low.
const LOW_SPACE_GARBAGE_DIVISOR: u64 = 16;

/// Space accounting that is carried from one check to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SpaceUsage {
    /// Total bytes of all applied batches.
    written_bytes: u64,
    /// Bytes of keys and values, both live and historical.
    stored_bytes: u64,
    /// Bytes deleted since space was last reclaimed.
    removed_bytes: u64,
    /// Whether a history compaction, or the removal of slots that have moved away, has steps left.
    compaction_pending: bool,
    /// See [`CHECKS_BEFORE_RETRY`].
    postponed_checks: u32,
}

impl SpaceUsage {
    fn read(view: &dyn View, before: SpaceUsage) -> Result<SpaceUsage, ViewError> {
        let written_bytes = state::read(view)?.written_bytes;
        if written_bytes == before.written_bytes {
            // Nothing has been applied since the last check.
            return Ok(before);
        }
        let mut usage = SpaceUsage {
            written_bytes,
            compaction_pending: machine::record::ownership::read(view)?.clear_from.is_some(),
            ..SpaceUsage::default()
        };
        for space in state::namespaces_in(view)? {
            let numbers = kv::namespace(view, space)?;
            usage.stored_bytes += numbers.live_bytes + numbers.total_bytes;
            usage.compaction_pending |= numbers.compaction_pending;
        }
        Ok(usage.after(before))
    }

    /// Accumulates the bytes deleted since `before`.
    fn after(self, before: SpaceUsage) -> SpaceUsage {
        let deleted_bytes = before.stored_bytes.saturating_sub(self.stored_bytes);
        SpaceUsage {
            removed_bytes: before.removed_bytes + deleted_bytes,
            postponed_checks: before.postponed_checks,
            ..self
        }
    }

    fn is_idle(self, before: SpaceUsage) -> bool {
        !self.compaction_pending
            && self.written_bytes.saturating_sub(before.written_bytes) <= RECLAIM_IDLE_WRITE_BYTES
    }

    /// Estimates the garbage in the state's files, assuming a uniform compression ratio.
    fn waste_bytes(self, size_bytes: u64) -> u64 {
        let removed = u128::from(self.removed_bytes);
        let part = u128::from(size_bytes) * removed;
        part.checked_div(removed + u128::from(self.stored_bytes))
            .unwrap_or(0) as u64
    }
}

/// Free space and reserve of the data disk.
#[derive(Debug, Clone, Copy)]
struct DiskSpace {
    free_bytes: u64,
    reserve_bytes: u64,
}

impl DiskSpace {
    /// Whether to compact files of `size_bytes`, of which `waste_bytes` are garbage.
    fn should_compact(self, size_bytes: u64, waste_bytes: u64) -> bool {
        // With this little space, writes are being rejected or soon will be.
        let is_low = self.free_bytes < self.reserve_bytes.saturating_add(DISK_MARGIN_BYTES);
        let (min_bytes, part) = if is_low {
            (RECLAIM_LOW_SPACE_BYTES, LOW_SPACE_GARBAGE_DIVISOR)
        } else {
            (RECLAIM_BYTES, GARBAGE_DIVISOR)
        };
        waste_bytes >= min_bytes.max(size_bytes / part)
    }
}

/// Checks all replicas and the log once a second until the node is dropped.
pub(crate) async fn run(
    groups: Weak<Groups>,
    log: Arc<dyn LogStore>,
    stores: Arc<dyn PartitionStores>,
    reserve_bytes: u64,
    blocking: Blocking,
) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // The applied index at which each partition was last found too small to compact.
    let mut small: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for nth in 0_u32.. {
        tick.tick().await;
        let Some(mut open) = groups.upgrade().map(|groups| groups.all()) else {
            return;
        };
        if nth.is_multiple_of(CHECKS_PER_FULL_CHECK) {
            small.clear();
        }
        open.retain(|replica| small.get(&replica.partition()) != Some(&replica.applied_index()));
        // Hold only the ids, so that a replica can be closed before its turn.
        let partitions: Vec<PartitionId> = open.iter().map(Replica::partition).collect();
        drop(open);
        let stores = stores.clone();
        let open = groups.clone();
        let check_all = move || {
            let mut small = Vec::new();
            for partition in partitions {
                let Some(replica) = open.upgrade().and_then(|open| open.get(partition)) else {
                    continue;
                };
                let applied = replica.applied_index();
                let size_bytes = replica.group().store.size_bytes();
                if size_bytes < RECLAIM_LOW_SPACE_BYTES {
                    small.push((partition, applied));
                    continue;
                }
                // The view has already reported any read error to the storage error handler.
                let _ = reclaim_replica(&replica, size_bytes, &*stores, reserve_bytes);
            }
            small
        };
        small.extend(blocking.run(check_all).await.unwrap_or_default());
        let log = log.clone();
        let groups = groups.clone();
        // A stopping node has no open replicas.
        let should_continue = move || groups.upgrade().is_some_and(|groups| !groups.all().is_empty());
        let _ = blocking.run(move || log.reclaim(&should_continue)).await;
    }
}

/// Maintains the stores of all replicas once a second until the node is dropped. This must not wait for a
/// compaction in [`run`], because garbage collection goes on until it is stopped.
pub(crate) async fn maintain_stores(groups: Weak<Groups>, blocking: Blocking) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let Some(open) = groups.upgrade().map(|groups| groups.all()) else {
            return;
        };
        let maintain = |replica: Replica| replica.group().store.maintain();
        let _ = blocking.run(move || open.into_iter().for_each(maintain)).await;
    }
}

/// Compacts the files of one replica, which take `size_bytes`, if that is worthwhile. Blocks.
fn reclaim_replica(
    replica: &Replica,
    size_bytes: u64,
    stores: &dyn PartitionStores,
    reserve_bytes: u64,
) -> Result<(), ViewError> {
    let group = replica.group();
    let cached = *group.progress.space_usage.lock();
    let before = cached.unwrap_or_else(|| SpaceUsage {
        removed_bytes: group.store.removed_bytes(),
        ..SpaceUsage::default()
    });
    // Use a point-in-time view: releasing one makes RocksDB look for data that no reader needs any more.
    let mut usage = SpaceUsage::read(&*replica.view(), before)?;
    let disk = DiskSpace {
        free_bytes: stores.free_bytes().unwrap_or(0),
        reserve_bytes,
    };
    usage.postponed_checks = usage.postponed_checks.saturating_sub(1);
    let removed_bytes = usage.removed_bytes;
    let should_compact = usage.postponed_checks == 0
        && usage.is_idle(before)
        && disk.should_compact(size_bytes, usage.waste_bytes(size_bytes));
    if should_compact {
        usage.removed_bytes = 0;
    }
    // Store this before compacting: a snapshot installed in the meantime resets the accounting.
    *group.progress.space_usage.lock() = Some(usage);
    if !should_compact {
        return Ok(());
    }
    if group.store.reclaim(&|| !group.progress.is_stopped()) {
        let after_bytes = group.store.size_bytes();
        tracing::info!(partition = %group.partition, size_bytes, after_bytes, "reclaimed disk space of deleted records");
    } else if let Some(usage) = &mut *group.progress.space_usage.lock() {
        tracing::warn!(partition = %group.partition, disk.free_bytes, "too little free space to reclaim all deleted records; will retry");
        usage.removed_bytes = removed_bytes;
        usage.postponed_checks = CHECKS_BEFORE_RETRY;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn usage(held: u64, removed: u64) -> SpaceUsage {
        SpaceUsage {
            stored_bytes: held * MIB,
            removed_bytes: removed * MIB,
            ..SpaceUsage::default()
        }
    }

    #[test]
    fn compacts_only_with_enough_garbage() {
        // Sizes are in MiB, with a compression ratio of two.
        for (free, held, removed, expected) in [
            (10_000, 0, 0, false),
            (10_000, 0, 31, false),
            (10_000, 0, 32, true),
            (10_000, 301, 99, false),
            (10_000, 300, 100, true),
            (599, 600, 400, true),
            // Disk space is low.
            (384, 376, 24, false),
            (383, 376, 24, false),
            (383, 375, 25, true),
            (383, 1, 1, false),
            (383, 1, 2, true),
            (383, 384, 384, true),
        ] {
            let disk = DiskSpace {
                free_bytes: free * MIB,
                reserve_bytes: 256 * MIB,
            };
            let size_bytes = (held + removed) * MIB / 2;
            let waste_bytes = usage(held, removed).waste_bytes(size_bytes);
            let case = format!("{free} free, {held} held, {removed} removed");
            assert_eq!(disk.should_compact(size_bytes, waste_bytes), expected, "{case}");
        }
    }

    #[test]
    fn accumulates_deleted_bytes_and_waits_until_idle() {
        let full = usage(100, 3);
        assert_eq!(usage(40, 0).after(full), usage(40, 63));
        assert_eq!(usage(140, 0).after(full), usage(140, 3));
        assert!(full.is_idle(full));
        let pending = SpaceUsage {
            compaction_pending: true,
            ..full
        };
        let written = SpaceUsage {
            written_bytes: 2 * MIB,
            ..full
        };
        assert!(!pending.is_idle(full) && !written.is_idle(full));
    }
}
