//! Decides whether the agent restarts an instance that has ended, and when. This module is pure.
//!
//! Each restart is the next incarnation of the instance. Controllers number a start only after the agent has reported that it
//! makes no more attempts, so the two never give one number to different starts.
//!
//! ```text
//! running n --exit--> backing off, n + 1 --> running n + 1
//!     `--no policy, budget spent, or the first launch failed--> final: reported as ended
//! ```

use std::time::Duration;

use proto::v1::Restarts;
use types::limits::RESTART_BUDGET_MAX;

/// What has become of an instance since a controller last started it. It is persisted with the instance.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Attempts {
    /// The times of the failures within the policy's window, in milliseconds since the Unix epoch.
    #[prost(uint64, repeated, tag = "1")]
    pub failures_wall_ms: Vec<u64>,
    /// How the last attempt ended.
    #[prost(string, tag = "2")]
    pub cause: String,
    /// Whether it could not be launched.
    #[prost(bool, tag = "3")]
    pub launch_failed: bool,
    /// Whether the agent has numbered the current start.
    #[prost(bool, tag = "4")]
    pub is_local: bool,
    /// Whether the current start was seen running. It is not launched again, even if its driver loses it.
    #[prost(bool, tag = "5")]
    pub has_run: bool,
    /// Whether it has ended permanently. A later policy does not change that, because a controller may have acted on it.
    #[prost(bool, tag = "6")]
    pub is_final: bool,
    /// The kernel's boot id when a start was last seen running.
    #[prost(string, tag = "7")]
    pub boot_id: String,
}

/// How a start has ended.
pub struct End {
    pub cause: String,
    pub launch_failed: bool,
    /// False after a shutdown, a reboot or the end of a lease. The count of failures then begins again.
    pub is_failure: bool,
    /// For how long it is known to have been ready.
    pub ready_for: Duration,
    pub wall_ms: u64,
}

impl Attempts {
    /// Records the end of the current start. Returns the backoff before the next one, or `None` if there is none.
    pub fn end(&mut self, end: End, policy: Option<&Restarts>, random: u64) -> Option<Duration> {
        self.cause = end.cause;
        self.launch_failed = end.launch_failed;
        self.is_final = true;
        // A controller can try another host for a start that has never worked here.
        let policy = policy.filter(|_| self.is_local || !end.launch_failed)?;
        let failures = &mut self.failures_wall_ms;
        let has_recovered = policy.reset_ms > 0 && end.ready_for >= Duration::from_millis(policy.reset_ms);
        let is_reset = has_recovered || !end.is_failure;
        failures.retain(|at_ms| !is_reset && end.wall_ms.abs_diff(*at_ms) < policy.window_ms);
        failures.extend(end.is_failure.then_some(end.wall_ms));
        failures.drain(..failures.len().saturating_sub(RESTART_BUDGET_MAX + 1));
        if policy.max.is_some_and(|max| failures.len() > max as usize) {
            return None;
        }
        self.is_final = false;
        self.is_local = true;
        self.has_run = false;
        let doublings = failures.len().saturating_sub(1).min(16);
        let backoff_ms = policy
            .backoff_min_ms
            .saturating_mul(1 << doublings)
            .min(policy.backoff_max_ms);
        let jitter = f64::from(policy.jitter_percent().min(100)) * (random % 1000) as f64 / 100_000.0;
        Some(Duration::from_millis(backoff_ms).mul_f64(1.0 - jitter))
    }

    /// Whether the current start is one of the agent's, and has yet to run.
    pub fn is_pending(&self) -> bool {
        self.is_local && !self.has_run && !self.is_final
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(max: Option<u32>) -> Restarts {
        Restarts {
            max,
            window_ms: 60_000,
            backoff_min_ms: 1000,
            backoff_max_ms: 4000,
            jitter_percent: Some(0),
            reset_ms: 30_000,
        }
    }

    fn exit(wall_ms: u64) -> End {
        End {
            cause: "exit status: 1".to_owned(),
            launch_failed: false,
            is_failure: true,
            ready_for: Duration::ZERO,
            wall_ms,
        }
    }

    #[test]
    fn backoff_doubles_to_its_cap_and_never_ends_without_a_limit() {
        let mut attempts = Attempts::default();
        let mut backoff = |end| attempts.end(end, Some(&policy(None)), 999).unwrap().as_secs();
        let first: Vec<u64> = (0..500).map(|at_ms| backoff(exit(at_ms))).collect();
        assert_eq!((&first[..4], first[499]), (&[1, 2, 4, 4][..], 4));
        let ready_for = Duration::from_secs(30);
        assert_eq!(
            backoff(End {
                ready_for,
                ..exit(40_000)
            }),
            1
        );
    }

    #[test]
    fn limit_counts_only_failures_within_the_window() {
        let mut attempts = Attempts::default();
        let mut restarts = |end| attempts.end(end, Some(&policy(Some(1))), 0).is_some();
        assert!(restarts(exit(0)) && restarts(exit(60_000)));
        assert!(restarts(End {
            is_failure: false,
            ..exit(60_001)
        }));
        assert!(restarts(exit(60_002)) && !restarts(exit(60_003)));
        assert!(attempts.is_final);
    }

    #[test]
    fn failed_launch_is_retried_only_after_the_start_has_run() {
        let failed = || End {
            launch_failed: true,
            ..exit(0)
        };
        assert_eq!(Attempts::default().end(failed(), Some(&policy(None)), 0), None);
        let mut attempts = Attempts::default();
        attempts.end(exit(0), Some(&policy(None)), 0);
        assert!(attempts.end(failed(), Some(&policy(None)), 0).is_some());
    }
}
