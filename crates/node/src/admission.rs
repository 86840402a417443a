//! Admission control at the leader: limits the writes in flight per partition.
//!
//! Queueing under overload only adds latency, so excess writes are rejected immediately with a retry hint.
//! The limit is `limits.partition_queue`. While the most recent write took [`SLOW_WRITE_LATENCY`] or longer,
//! it drops to [`SLOW_IN_FLIGHT_LIMIT`], which keeps the queueing delay short.
//!
//! A rejected write never reaches the log, so it is always safe to retry. Urgent commands, such as lease
//! renewals, bypass this limit. Module `window` sheds load earlier, at the node that forwards a write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use types::PartitionId;

/// Write latency at or above which a partition counts as slow and the lower limit applies.
const SLOW_WRITE_LATENCY: Duration = Duration::from_millis(250);
/// Limit on in-flight writes for a slow partition. It still allows throughput over high-latency links.
const SLOW_IN_FLIGHT_LIMIT: usize = 1024;

/// Counts writes in flight per partition.
pub struct Admission {
    limit: usize,
    loads: RwLock<BTreeMap<PartitionId, Arc<PartitionLoad>>>,
}

#[derive(Default)]
struct PartitionLoad {
    in_flight: AtomicUsize,
    /// Latency of the most recently completed write, in microseconds.
    last_latency_us: AtomicU64,
}

/// The slot of one admitted write. Dropping it releases the slot, whether the write succeeded, failed or was
/// cancelled.
pub struct AdmissionPermit(Arc<PartitionLoad>);

impl AdmissionPermit {
    /// Records the latency of the completed write.
    pub fn record_latency(&self, latency: Duration) {
        self.0
            .last_latency_us
            .store(latency.as_micros() as u64, Ordering::Relaxed);
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Admission {
    /// Creates a limiter that admits up to `limit` concurrent writes per partition.
    pub fn new(limit: usize) -> Admission {
        Admission {
            limit,
            loads: RwLock::default(),
        }
    }

    /// Admits one write, or returns the retry delay in milliseconds.
    pub fn try_admit(&self, partition: PartitionId) -> Result<AdmissionPermit, u64> {
        let known = self.loads.read().get(&partition).cloned();
        let load = known.unwrap_or_else(|| self.loads.write().entry(partition).or_default().clone());
        let before = load.in_flight.fetch_add(1, Ordering::Relaxed);
        let slow = load.last_latency_us.load(Ordering::Relaxed) >= SLOW_WRITE_LATENCY.as_micros() as u64;
        let admitted = AdmissionPermit(load);
        if before >= self.limit || slow && before >= SLOW_IN_FLIGHT_LIMIT {
            Err(BUSY_RETRY_MS)
        } else {
            Ok(admitted)
        }
    }

    /// Returns the number of writes in flight for a partition.
    pub fn in_flight(&self, partition: PartitionId) -> usize {
        self.loads
            .read()
            .get(&partition)
            .map_or(0, |load| load.in_flight.load(Ordering::Relaxed))
    }
}

/// Time that a client should wait before it retries a rejected write, in milliseconds.
pub const BUSY_RETRY_MS: u64 = 50;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_above_the_limit_and_releases_slots() {
        let admission = Admission::new(2);
        let first = admission.try_admit(PartitionId(1));
        let second = admission.try_admit(PartitionId(1));
        assert!(first.is_ok() && second.is_ok());
        assert!(admission.try_admit(PartitionId(1)).is_err());
        assert!(
            admission.try_admit(PartitionId(2)).is_ok(),
            "each partition has its own limit"
        );
        drop(first);
        assert!(admission.try_admit(PartitionId(1)).is_ok());
        assert_eq!(admission.in_flight(PartitionId(1)), 1);
        drop(second);
        assert_eq!(admission.in_flight(PartitionId(1)), 0);
    }

    #[test]
    fn slow_writes_lower_the_limit() {
        let admission = Admission::new(2 * SLOW_IN_FLIGHT_LIMIT);
        let enter = || admission.try_admit(PartitionId(1)).ok();
        let first = enter().expect("admitted");
        first.record_latency(SLOW_WRITE_LATENCY);
        let others: Vec<AdmissionPermit> = std::iter::from_fn(enter).collect();
        assert_eq!(others.len() + 1, SLOW_IN_FLIGHT_LIMIT);
        first.record_latency(SLOW_WRITE_LATENCY / 2);
        let more: Vec<AdmissionPermit> = std::iter::from_fn(enter).collect();
        assert_eq!(more.len(), SLOW_IN_FLIGHT_LIMIT);
    }
}
