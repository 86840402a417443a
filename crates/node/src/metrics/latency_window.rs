//! Estimates the 95th percentile of the latencies recorded since it was last read. It is a log-linear
//! histogram, so recording a sample costs one atomic addition.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Number of buckets per power of two.
const SUB_BUCKETS: u32 = 8;
/// Number of buckets needed to cover a `u32` of microseconds.
const BUCKETS: usize = 32 * SUB_BUCKETS as usize;
/// The percentile to report.
const PERCENTILE: u64 = 95;

/// A histogram of the latencies recorded since the last [`LatencyWindow::take`].
pub struct LatencyWindow([AtomicU32; BUCKETS]);

impl Default for LatencyWindow {
    fn default() -> LatencyWindow {
        LatencyWindow([const { AtomicU32::new(0) }; BUCKETS])
    }
}

fn bucket(us: u32) -> usize {
    let us = us.max(SUB_BUCKETS);
    let exponent = us.ilog2();
    (exponent * SUB_BUCKETS + ((us >> (exponent - SUB_BUCKETS.ilog2())) - SUB_BUCKETS)) as usize
}

/// Returns the lower bound of a bucket, in microseconds.
fn lower_bound(bucket: usize) -> u64 {
    let (exponent, step) = (bucket as u32 / SUB_BUCKETS, bucket as u32 % SUB_BUCKETS);
    u64::from(SUB_BUCKETS + step) << exponent >> SUB_BUCKETS.ilog2()
}

impl LatencyWindow {
    /// Records one latency.
    pub fn record(&self, latency: Duration) {
        let us = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);
        self.0[bucket(us)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the percentile in microseconds and resets the histogram. Returns `None` if there were no
    /// samples.
    pub fn take(&self) -> Option<u64> {
        let counts: Vec<u64> = self
            .0
            .iter()
            .map(|count| u64::from(count.swap(0, Ordering::Relaxed)))
            .collect();
        let rank = (counts.iter().sum::<u64>() * PERCENTILE).div_ceil(100);
        let mut cumulative = 0;
        let reached = counts.iter().position(|count| {
            cumulative += count;
            rank > 0 && cumulative >= rank
        });
        reached.map(lower_bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_approximates_the_percentile_and_resets() {
        let recent = LatencyWindow::default();
        for us in 1..=1000 {
            recent.record(Duration::from_micros(us * 10));
        }
        let found = recent.take().expect("samples were recorded");
        assert!((8400..=9500).contains(&found), "{found}");
        assert_eq!(recent.take(), None);
        for latency in [Duration::ZERO, Duration::from_secs(1 << 40)] {
            recent.record(latency);
        }
        assert!(recent.take() > Some(1 << 31));
    }

    #[test]
    fn buckets_are_in_order() {
        for us in [8, 9, 15, 16, 17, 100, 1000, 1 << 20, u32::MAX] {
            let at = bucket(us);
            assert!(lower_bound(at) <= u64::from(us), "{us}");
            assert!(at + 1 == BUCKETS || u64::from(us) < lower_bound(at + 1), "{us}");
        }
    }
}
