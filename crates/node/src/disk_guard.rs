//! Monitors the data disk's free space and latency.
//!
//! When free space falls below the reserve, partitions led here reject writes that add data, leadership moves
//! away, and an alarm is raised. The condition clears once free space exceeds the reserve by a margin, or
//! has exceeded it for a while, so that it does not flap. When the disk is slow, leadership also moves away if another node is faster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use storage::PartitionStores;

/// Interval between measurements.
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive measurements above the reserve after which no margin is needed. A small disk may never reach it.
const STEADY_MEASUREMENTS: u32 = 40;

/// The state of this node's disk.
pub struct DiskGuard {
    reserve_bytes: u64,
    free_bytes: AtomicU64,
    full: AtomicBool,
    /// Number of consecutive measurements above the reserve.
    steady: AtomicU32,
    slow: AtomicBool,
    rejected_writes: AtomicU64,
}

impl DiskGuard {
    /// Creates a guard that keeps `reserve_bytes` free.
    pub fn new(reserve_bytes: u64) -> DiskGuard {
        DiskGuard {
            reserve_bytes,
            free_bytes: AtomicU64::new(u64::MAX),
            full: AtomicBool::new(false),
            steady: AtomicU32::new(0),
            slow: AtomicBool::new(false),
            rejected_writes: AtomicU64::new(0),
        }
    }

    /// Records a free-space measurement. Returns whether [`DiskGuard::is_full`] changed.
    pub fn measure(&self, free_bytes: u64) -> bool {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        let was_full = self.full.load(Ordering::Relaxed);
        let margin = (self.reserve_bytes / 2).min(types::limits::DISK_MARGIN_BYTES);
        let resume_at = self.reserve_bytes.saturating_add(margin);
        let steady = if free_bytes < self.reserve_bytes {
            0
        } else {
            self.steady.load(Ordering::Relaxed).saturating_add(1)
        };
        self.steady.store(steady, Ordering::Relaxed);
        let full = if was_full && steady < STEADY_MEASUREMENTS {
            free_bytes < resume_at
        } else {
            free_bytes < self.reserve_bytes
        };
        self.full.store(full, Ordering::Relaxed);
        full != was_full
    }

    /// Whether writes are rejected for lack of space.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Whether log appends take too long to become durable.
    pub fn is_slow(&self) -> bool {
        self.slow.load(Ordering::Relaxed)
    }

    /// Free bytes at the last measurement.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Total number of writes rejected for lack of space.
    pub fn rejected_writes(&self) -> u64 {
        self.rejected_writes.load(Ordering::Relaxed)
    }

    /// Counts a rejected write and returns its error message.
    pub fn reject_write(&self) -> String {
        self.rejected_writes.fetch_add(1, Ordering::Relaxed);
        format!(
            "the leader's data disk has {} bytes free and a reserve of {} bytes; free up disk space",
            self.free_bytes(),
            self.reserve_bytes
        )
    }
}

/// Measures the disk periodically until `stop` is cancelled.
pub async fn watch(
    guard: Arc<DiskGuard>,
    stores: Arc<dyn PartitionStores>,
    appends: Arc<raft::DiskLatencyMonitor>,
    stop: tokio_util::sync::CancellationToken,
) {
    let mut ticker = tokio::time::interval(MEASURE_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let slow = appends.is_slow();
        match (guard.slow.swap(slow, Ordering::Relaxed), slow) {
            (false, true) => tracing::error!("data disk is slow; leadership will move to faster nodes"),
            (true, false) => tracing::info!("data disk latency has recovered"),
            (false, false) | (true, true) => {}
        }
        match stores.free_bytes() {
            Ok(free) if guard.measure(free) => {
                if guard.is_full() {
                    tracing::error!(
                        free,
                        reserve = guard.reserve_bytes,
                        "data disk is nearly full; rejecting writes"
                    );
                } else {
                    tracing::info!(free, "data disk has enough free space; accepting writes again");
                }
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot measure free disk space"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trips_below_the_reserve_and_recovers_well_above_it() {
        let guard = DiskGuard::new(100);
        for (free, full, changed) in [
            (1000, false, false),
            (100, false, false),
            (99, true, true),
            (120, true, false),
            (150, false, true),
        ] {
            assert_eq!(
                (guard.measure(free), guard.is_full()),
                (changed, full),
                "{free} free"
            );
        }
    }

    #[test]
    fn recovers_within_the_margin_once_the_space_is_steady() {
        let guard = DiskGuard::new(100);
        for _ in 0..2 {
            guard.measure(99);
            assert!((1..STEADY_MEASUREMENTS).all(|_| !guard.measure(120)) && guard.is_full());
        }
        assert!(guard.measure(120) && !guard.is_full());
    }
}
