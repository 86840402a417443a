//! Counts the writes and syncs of the log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::LogStats;

#[derive(Default)]
pub(super) struct Counters {
    syncs: AtomicU64,
    sync_us: AtomicU64,
    syncs_within: [AtomicU64; 14],
    slowest_us: AtomicU64,
    operations: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) bytes_at_reclaim: AtomicU64,
}

impl Counters {
    pub(super) fn record_sync(&self, elapsed: Duration, operations: u64, bytes: u64) {
        let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_us.fetch_add(us, Ordering::Relaxed);
        for (exponent, count) in self.syncs_within.iter().enumerate() {
            count.fetch_add(u64::from(us <= 1000 << exponent), Ordering::Relaxed);
        }
        self.slowest_us.fetch_max(us, Ordering::Relaxed);
        self.operations.fetch_add(operations, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the totals, and the slowest sync since the previous call.
    pub(super) fn stats(&self) -> LogStats {
        LogStats {
            // Read first and in ascending order, so that a concurrent sync rarely shows in a bucket alone.
            syncs_within: std::array::from_fn(|i| self.syncs_within[i].load(Ordering::Relaxed)),
            syncs: self.syncs.load(Ordering::Relaxed),
            sync_us: self.sync_us.load(Ordering::Relaxed),
            slowest_us: self.slowest_us.swap(0, Ordering::Relaxed),
            operations: self.operations.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }
}
