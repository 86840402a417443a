//! Tells from a replica's probes whether its data is too old for clients. This module is pure.
//!
//! Positions have the database's own unit, so lag is measured in time: a replica lags by as long as it has known of a position
//! without applying it. That compares no clocks of different hosts, and needs no controller.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::probe_output::{ProbeOutput, REPLICA};

pub const DEFAULT_MAX_LAG: Duration = Duration::from_secs(30);
/// How long a replica may have something to apply without applying anything.
pub const STALL_AFTER: Duration = Duration::from_secs(10);
/// The limit is divided into this many intervals, each with one sample.
const SAMPLES: u32 = 30;

#[derive(Default)]
pub struct LagTracker {
    /// What a replica that is behind has applied, and since when.
    behind: Option<(u64, Instant)>,
    /// The positions that it has yet to apply, each with the time at which it has learned of it.
    pending: VecDeque<(u64, Instant)>,
}

impl LagTracker {
    /// Records a probe that has started at `now`. Returns whether the replica has stalled or exceeds `max_lag`.
    pub fn record(&mut self, output: &ProbeOutput, max_lag: Duration, now: Instant) -> bool {
        if output.role != REPLICA {
            *self = LagTracker::default();
            return false;
        }
        let applied = output.applied.unwrap_or(output.position);
        let since = match self.behind {
            Some((before, since)) if before == applied => since,
            _ => now,
        };
        self.behind = (applied < output.position).then_some((applied, since));
        let known = output.position.max(output.upstream_position);
        // A position above the known one was in the log of an earlier primary.
        self.pending
            .retain(|(position, _)| applied < *position && *position <= known);
        let is_overdue = |(_, since): &(u64, Instant)| now - *since >= max_lag;
        if applied < known
            && self
                .pending
                .back()
                .is_none_or(|(_, last)| now - *last >= max_lag / SAMPLES)
        {
            self.pending.push_back((known, now));
        }
        while self.pending.get(1).is_some_and(is_overdue) {
            self.pending.pop_front();
        }
        self.pending.front().is_some_and(is_overdue)
            || self.behind.is_some_and(|(_, since)| now - since >= STALL_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which a replica is too far behind a primary that writes 10 in each of the first 100.
    fn lagging_seconds(received: impl Fn(u64) -> u64, applied: impl Fn(u64) -> u64) -> Vec<u64> {
        let (start, mut lag) = (Instant::now(), LagTracker::default());
        let mut is_lagging = |second: u64| {
            let output = ProbeOutput {
                role: REPLICA,
                upstream_position: 10 * second.min(100),
                position: received(second).min(1000),
                applied: Some(applied(second).min(1000)),
                ..ProbeOutput::default()
            };
            assert!(lag.pending.len() <= SAMPLES as usize + 2);
            lag.record(&output, DEFAULT_MAX_LAG, start + Duration::from_secs(second))
        };
        (0..300).filter(|second| is_lagging(*second)).collect()
    }

    #[test]
    fn a_replica_that_receives_or_applies_at_half_speed_lags_until_it_has_caught_up() {
        let (full, half) = (|second: u64| 10 * second, |second: u64| 5 * second);
        assert_eq!(lagging_seconds(full, half), Vec::from_iter(61..200));
        assert_eq!(lagging_seconds(half, half), Vec::from_iter(61..200));
    }

    #[test]
    fn a_constant_delay_below_the_limit_is_no_lag() {
        let delayed = |second: u64| 10 * second.saturating_sub(25);
        assert!(lagging_seconds(delayed, delayed).is_empty());
    }
}
