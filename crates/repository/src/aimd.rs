//! AIMD control of the number of snapshot permits, so that snapshots use only the capacity that clients and
//! the repository can spare. The controller is pure: the caller supplies a sample about once per second.
//!
//! The limit grows by one per sample, and halves when commit or fsync latency exceeds 1.5 times its baseline.
//! The baseline is a moving average of the samples that snapshots are unlikely to have affected.
//!
//! A second, slower AIMD loop caps that limit when the repository times out or throttles requests. It acts at
//! most once per `COOLDOWN_SAMPLES`, because such overload shows only after requests time out.

use crate::permit::PermitBounds;

/// Latency up to this value never counts as slow, however low the baseline is.
const LATENCY_FLOOR_US: u64 = 5_000;
/// Samples between two changes of the repository limit. This is shorter than the default request timeout, so
/// that every round of timeouts causes a decrease.
const COOLDOWN_SAMPLES: u32 = 20;

/// Measurements since the previous sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadSample {
    /// Client writes applied on this node, as leader or follower.
    pub writes: u64,
    /// A high percentile of commit latency in microseconds, or `None` if there were no commits.
    pub commit_us: Option<u64>,
    /// Log fsync latency in microseconds, or `None` if there were no syncs.
    pub sync_us: Option<u64>,
    /// Free bytes on the data disk.
    pub free_bytes: u64,
    /// Whether snapshot work was running.
    pub busy: bool,
    /// Whether the repository throttled requests or they timed out.
    pub overloaded: bool,
}

/// Exponential moving average of a latency without snapshot load.
#[derive(Debug, Clone, Copy, Default)]
struct Baseline(Option<u64>);

impl Baseline {
    fn update(&mut self, sample: Option<u64>) {
        let average = |baseline: u64, sample: u64| (7 * baseline + sample) / 8;
        self.0 = match (self.0, sample) {
            (Some(baseline), Some(sample)) => Some(average(baseline, sample)),
            (baseline, sample) => baseline.or(sample),
        };
    }

    fn is_slow(&self, sample: Option<u64>) -> bool {
        match (self.0, sample) {
            (Some(baseline), Some(sample)) => sample > LATENCY_FLOOR_US && sample > baseline + baseline / 2,
            _ => false,
        }
    }
}

/// Computes the limit for one kind of permit.
#[derive(Debug, Clone)]
pub struct AimdLimiter {
    bounds: PermitBounds,
    reserve_bytes: u64,
    permits: usize,
    /// Cap on `permits`, from the repository's estimated capacity.
    repository_limit: usize,
    /// Samples since `repository_limit` was last lowered.
    samples_since_decrease: u32,
    commit: Baseline,
    sync: Baseline,
}

impl AimdLimiter {
    /// Starts at the minimum. The limit is zero while less than `reserve_bytes` is free.
    pub fn new(bounds: PermitBounds, reserve_bytes: u64) -> AimdLimiter {
        AimdLimiter {
            bounds,
            reserve_bytes,
            permits: bounds.min,
            repository_limit: bounds.max,
            samples_since_decrease: COOLDOWN_SAMPLES,
            commit: Baseline::default(),
            sync: Baseline::default(),
        }
    }

    /// Processes a sample and returns the new limit.
    pub fn observe(&mut self, load: &LoadSample) -> usize {
        let slow = self.commit.is_slow(load.commit_us) || self.sync.is_slow(load.sync_us);
        // At the minimum, snapshots are unlikely to be the cause of high latency, so it becomes the baseline.
        if !load.busy || self.permits == self.bounds.min {
            self.commit.update(load.commit_us);
            self.sync.update(load.sync_us);
        }
        self.adjust_repository_limit(load.overloaded);
        if load.free_bytes < self.reserve_bytes {
            self.permits = self.bounds.min;
            return 0;
        }
        self.permits = if slow { self.permits / 2 } else { self.permits + 1 };
        self.permits = self.permits.clamp(self.bounds.min, self.repository_limit);
        self.permits
    }

    fn adjust_repository_limit(&mut self, overloaded: bool) {
        self.samples_since_decrease = self.samples_since_decrease.saturating_add(1);
        if overloaded && self.samples_since_decrease >= COOLDOWN_SAMPLES {
            self.repository_limit = (self.permits / 2).max(self.bounds.min);
            self.samples_since_decrease = 0;
        } else if self.samples_since_decrease.is_multiple_of(COOLDOWN_SAMPLES) {
            self.repository_limit = (self.repository_limit + 1).min(self.bounds.max);
        }
    }
}

#[cfg(test)]
mod tests;
