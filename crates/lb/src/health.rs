//! Passive health checking (outlier detection): temporarily ejects instances whose requests fail.
//!
//! The load balancer sends no probes. Controllers are the authority on health, and ejection only covers the
//! time until they react.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// How a request to an instance failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// No connection could be established.
    Unreachable,
    /// The connection broke before the response, or the response was 502, 503 or 504.
    Failed,
}

/// Consecutive failures that eject an instance. A single connection failure also does.
const FAILURE_THRESHOLD: u32 = 3;
/// Duration of the first ejection. It doubles with each further failure.
const BASE_EJECTION_MS: u64 = 1000;
/// Maximum number of times that the ejection duration doubles.
const MAX_DOUBLINGS: u32 = 3;

/// The failure history of one instance.
#[derive(Debug, Default)]
pub struct Health {
    failures: AtomicU32,
    ejected_until_ms: AtomicU64,
}

impl Health {
    /// Returns whether the instance is currently ejected.
    pub fn is_ejected(&self, now_ms: u64) -> bool {
        self.ejected_until_ms.load(Relaxed) > now_ms
    }

    /// Records a successful response.
    pub fn record_success(&self) {
        // Checking first avoids writing a cache line that all threads read on every request.
        if self.failures.load(Relaxed) != 0 {
            self.failures.store(0, Relaxed);
        }
    }

    /// Records a failure and returns whether it ejects the instance. `counts` returns the number of ejected
    /// instances and the total.
    pub fn record_failure(
        &self,
        fault: FailureKind,
        now_ms: u64,
        counts: impl FnOnce() -> (usize, usize),
    ) -> bool {
        // Requests that were in flight together fail together, and count as one failure.
        if self.is_ejected(now_ms) {
            return false;
        }
        let previous = self.failures.load(Relaxed);
        let failures = match fault {
            FailureKind::Unreachable => previous.max(FAILURE_THRESHOLD - 1) + 1,
            FailureKind::Failed => previous + 1,
        };
        self.failures
            .store(failures.min(FAILURE_THRESHOLD + MAX_DOUBLINGS), Relaxed);
        if failures < FAILURE_THRESHOLD {
            return false;
        }
        let (ejected, total) = counts();
        let ejects = may_eject(fault, ejected, total);
        if ejects {
            let doublings = (failures - FAILURE_THRESHOLD).min(MAX_DOUBLINGS);
            self.ejected_until_ms
                .store(now_ms + (BASE_EJECTION_MS << doublings), Relaxed);
        }
        ejects
    }
}

/// Returns whether another instance may be ejected. At least one always remains. If instances are reachable
/// but failing, at most half are ejected, because the cause may be the requests or a shared dependency.
fn may_eject(fault: FailureKind, ejected: usize, total: usize) -> bool {
    match fault {
        FailureKind::Unreachable => ejected + 1 < total,
        FailureKind::Failed => (ejected + 1) * 2 <= total,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailureKind::{Failed, Unreachable};

    #[test]
    fn ejects_after_consecutive_failures_or_one_failed_connect() {
        let health = Health::default();
        let fails = |fault, now_ms| health.record_failure(fault, now_ms, || (0, 10));
        assert!(!fails(Failed, 0) && !fails(Failed, 0));
        health.record_success();
        assert!(!fails(Failed, 0) && !fails(Failed, 0) && fails(Failed, 0));
        assert!(health.is_ejected(999) && !health.is_ejected(1000));
        health.record_success();
        assert!(fails(Unreachable, 2000));
    }

    #[test]
    fn ejection_time_doubles_up_to_a_limit() {
        let health = Health::default();
        let mut now_ms = 1;
        for out_ms in [1000, 2000, 4000, 8000, 8000, 8000] {
            assert!(health.record_failure(Unreachable, now_ms, || (0, 10)));
            // A request that was in flight at the same time.
            assert!(!health.record_failure(Unreachable, now_ms, || (0, 10)));
            assert!(health.is_ejected(now_ms + out_ms - 1) && !health.is_ejected(now_ms + out_ms));
            now_ms += out_ms;
        }
    }

    #[test]
    fn never_ejects_all_instances() {
        for total in 0..9 {
            for fault in [Unreachable, Failed] {
                let ejected = (0..total)
                    .take_while(|ejected| may_eject(fault, *ejected, total))
                    .count();
                let expected = match fault {
                    Unreachable => total.saturating_sub(1),
                    Failed => total / 2,
                };
                assert_eq!(ejected, expected, "{fault:?} of {total}");
            }
        }
    }
}
