//! Disables openraft's per-group ticker while no timer can expire.
//!
//! Each tick wakes the group's core task, ten times a second, usually to find nothing to do. With hundreds of
//! groups that is half the CPU time of an idle node. Instead, one task polls all groups: it disables the
//! ticker of leaders and of followers with recent leader contact, and triggers the leaders' heartbeats
//! itself.
//!
//! Invariant: an election never starts later than it would with the ticker always enabled.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::config::Timing;
use crate::groups::Groups;
use crate::replica::Group;

const TICKS_PER_HEARTBEAT: u32 = 3;

/// The ticker state of one replica.
#[derive(Default)]
pub(crate) struct TickerState {
    /// When the replica last received a message from its leader.
    leader_contact: Mutex<Option<Instant>>,
    /// Whether the ticker is disabled.
    disabled: AtomicBool,
}

impl TickerState {
    /// Records that the replica accepted a message from its leader that arrived at `received_at`.
    pub(crate) fn leader_contact(&self, received_at: Instant) {
        let mut last_contact = self.leader_contact.lock();
        *last_contact = (*last_contact).max(Some(received_at));
    }

    /// The time since the last message from the leader.
    pub(crate) fn contact_age(&self) -> Option<Duration> {
        self.leader_contact.lock().map(|at| at.elapsed())
    }

    fn contact_within(&self, limit: Duration, now: Instant) -> bool {
        let last_contact = *self.leader_contact.lock();
        last_contact.is_some_and(|at| now.saturating_duration_since(at) < limit)
    }
}

/// How long a follower's ticker may stay disabled after leader contact. This is two ticks short of the
/// minimum election timeout: one for the polling task to notice, and one for the ticker's first tick.
fn max_disabled_time(timing: Timing) -> Duration {
    Duration::from_millis(timing.election_min_ms).saturating_sub(2 * timing.tick())
}

/// Enables or disables the group's ticker. Returns whether the local replica is the leader.
fn update_ticker(group: &Group, limit: Duration, now: Instant) -> bool {
    let is_leader = group.own_leader_id().is_some();
    let disabled = is_leader || group.ticker.contact_within(limit, now);
    if group.ticker.disabled.swap(disabled, Ordering::Relaxed) != disabled {
        group.raft.runtime_config().tick(!disabled);
    }
    is_leader
}

/// Polls all groups several times per heartbeat interval, until the node is dropped.
pub(crate) async fn run(groups: Weak<Groups>, timing: Timing) {
    let limit = max_disabled_time(timing);
    let mut tick = interval(timing.tick());
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for round in 0_u32.. {
        let now = tick.tick().await;
        let Some(mut open) = groups.upgrade().map(|groups| groups.all()) else {
            return;
        };
        let is_heartbeat = round.is_multiple_of(TICKS_PER_HEARTBEAT);
        if is_heartbeat {
            open.iter()
                .for_each(|replica| replica.group().observe_availability());
        }
        open.retain(|replica| update_ticker(replica.group(), limit, now));
        if !is_heartbeat {
            continue;
        }
        // Do not hold the replicas across the await: they may be closed in the meantime.
        let leaders: Vec<_> = open
            .drain(..)
            .map(|replica| replica.group().raft.clone())
            .collect();
        let heartbeats = leaders.iter().map(|raft| async {
            // This fails only if the group has stopped.
            let _ = raft.trigger().heartbeat().await;
        });
        // A stuck core must not delay the others. It is triggered again in the next interval.
        let _ = timeout(timing.tick(), join_all(heartbeats)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticker_is_disabled_until_election_may_be_due() {
        let timing = Timing::default();
        let limit = max_disabled_time(timing);
        assert_eq!(
            limit + 2 * timing.tick(),
            Duration::from_millis(timing.election_min_ms)
        );
        let ticks = TickerState::default();
        let start = Instant::now();
        assert!(!ticks.contact_within(limit, start), "no leader contact yet");
        ticks.leader_contact(start);
        let just_before = start + limit - Duration::from_millis(1);
        assert!(ticks.contact_within(limit, start) && ticks.contact_within(limit, just_before));
        assert!(!ticks.contact_within(limit, start + limit));
        ticks.leader_contact(start + limit);
        ticks.leader_contact(start);
        assert!(
            ticks.contact_within(limit, start + limit),
            "an older timestamp is ignored"
        );
    }

    #[test]
    fn ticker_stays_enabled_with_short_election_timeout() {
        let short = Timing {
            heartbeat_ms: 300,
            election_min_ms: 150,
            election_max_ms: 200,
        };
        assert_eq!(max_disabled_time(short), Duration::ZERO);
    }
}
