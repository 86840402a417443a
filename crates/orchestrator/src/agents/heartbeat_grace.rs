//! Keeps an overloaded controller from taking its own backlog for the silence of hosts.
//!
//! A silent host costs work: its groups are planned again, and its primaries are checked. If the heartbeats were only
//! queued, that work delays further heartbeats, and the controller ends up doing little else. So each host that turns out to
//! be alive makes the controller wait a little longer for all of them, as in Lifeguard's local health multiplier. The extra
//! time drains at a fixed rate, like a leaky bucket.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The extra time that one false alarm adds.
const STEP: Duration = Duration::from_millis(10);
const MAX_EXTRA: Duration = Duration::from_secs(2);
/// Extra time takes this many times its own length to drain.
const DRAIN_FACTOR: u32 = 30;

/// How much longer than usual this controller waits for a heartbeat.
#[derive(Default)]
pub(super) struct HeartbeatGrace {
    drained_at: Mutex<Option<Instant>>,
}

impl HeartbeatGrace {
    pub(super) fn extra(&self, now: Instant) -> Duration {
        let drained_at = self.drained_at.lock().unwrap_or(now);
        drained_at.saturating_duration_since(now) / DRAIN_FACTOR
    }

    /// Records that a host that counted as silent has been heard on the same stream.
    pub(super) fn record_false_alarm(&self, now: Instant) {
        let extra = MAX_EXTRA.min(self.extra(now) + STEP);
        *self.drained_at.lock() = Some(now + extra * DRAIN_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasional_false_alarms_do_not_add_up() {
        let grace = HeartbeatGrace::default();
        let mut now = Instant::now();
        for _ in 0..1000 {
            assert_eq!(grace.extra(now), Duration::ZERO);
            grace.record_false_alarm(now);
            now += Duration::from_secs(1);
        }
    }

    #[test]
    fn a_storm_of_false_alarms_adds_a_bounded_time_for_a_minute() {
        let grace = HeartbeatGrace::default();
        let now = Instant::now();
        (0..5000).for_each(|_| grace.record_false_alarm(now));
        let after = |seconds| grace.extra(now + Duration::from_secs(seconds));
        assert_eq!(
            [after(0), after(30), after(60)],
            [MAX_EXTRA, MAX_EXTRA / 2, Duration::ZERO]
        );
    }
}
