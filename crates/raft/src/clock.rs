//! The partition clock, which the leader stamps on log entries and on which leases expire.
//!
//! Wall clocks jump and differ between nodes, so the partition clock does not use them. A new leader starts
//! from the clock of its applied state and adds its own monotonic time.
//!
//! It also adds the time since it applied the last entry. Otherwise each leader change would lose time, and
//! leases would barely age in a partition whose leader changes often. This carry-over is capped at the
//! interval at which a live leader logs its clock.
//!
//! Leases must survive an outage, because clients cannot renew them during one. The clock therefore runs only
//! while the partition is *available*: a quorum has acknowledged the leader recently, and no entry is holding
//! up the renewals behind it. After an outage it stays stopped a little longer, so that clients can reconnect.
//!
//! ```text
//! quorum   ================|                          |====================
//! clock    runs------------------| stopped                    | runs-------
//!                          |-----| election_min_ms    |-------| RECOVERY_MS
//! ```
//!
//! Invariants:
//!
//! - The clock of a leader never goes backwards and is never behind its applied state.
//! - The clock never runs ahead of real time, so no lease expires early. The carry-over is safe because a
//!   replica applies an entry only after the leader has stamped it.

use std::sync::Arc;

use parking_lot::Mutex;
use types::injected_bug::{self, InjectedBug};

use crate::config::Timing;
use crate::state_machine::ApplyProgress;

/// Maximum time that a new leader carries over. A leader logs its clock about this often while leases exist.
const MAX_CARRY_OVER_MS: u64 = 1000;
/// Time for which the clock stays stopped after an outage.
const RECOVERY_MS: u64 = 2000;

/// The partition clock as one replica computes it.
pub(crate) struct PartitionClock {
    monotonic: Arc<dyn env::Clock>,
    progress: Arc<ApplyProgress>,
    timing: Timing,
    state: Mutex<ClockState>,
}

/// All times except `clock_ms` are on the monotonic clock.
#[derive(Default)]
struct ClockState {
    /// The last term in which this replica read the clock as the leader, or 0.
    term: u64,
    clock_ms: u64,
    /// When `clock_ms` was computed.
    read_at_ms: u64,
    available: bool,
    /// When the partition was last found available. `None` after a restart, which may end an outage.
    available_at_ms: Option<u64>,
    /// When the replica restarted, until it first follows a leader.
    restarted_at_ms: Option<u64>,
    /// The clock does not run before this time.
    resume_at_ms: u64,
}

impl PartitionClock {
    pub(crate) fn new(monotonic: Arc<dyn env::Clock>, progress: Arc<ApplyProgress>, timing: Timing) -> Self {
        let is_new = progress.clock().clock_ms == 0;
        let state = ClockState {
            available_at_ms: is_new.then(|| monotonic.now_ms()),
            restarted_at_ms: (!is_new).then(|| monotonic.now_ms()),
            ..ClockState::default()
        };
        PartitionClock {
            monotonic,
            progress,
            timing,
            state: Mutex::new(state),
        }
    }

    /// Updates the partition's availability. Must be called at least once per heartbeat interval, also on
    /// followers. `quorum_age_ms` is the time since this replica last had evidence of a working leader.
    pub(crate) fn observe(&self, leader_term: Option<u64>, quorum_age_ms: Option<u64>) {
        let limit_ms = self.timing.election_min_ms;
        let mut available =
            quorum_age_ms.is_some_and(|age_ms| age_ms <= limit_ms) && self.progress.stalled_ms() <= limit_ms;
        if injected_bug::is_enabled(InjectedBug::ClockWithoutQuorum) {
            available = true;
        }
        let mut state = self.state.lock();
        state.available = false;
        if available {
            self.mark_available(&mut state, self.monotonic.now_ms());
        }
        drop(state);
        self.now_ms(leader_term);
    }

    /// Records that this replica follows a leader, so that its restart did not end an outage. Otherwise replicas
    /// that crash and lead in turn would stop the clock forever. They may do so faster than `observe` is called.
    pub(crate) fn record_leader_contact(&self) {
        let mut state = self.state.lock();
        if let Some(restarted_at_ms) = state.restarted_at_ms.take()
            && !self.is_outage(restarted_at_ms, self.monotonic.now_ms())
        {
            state.available_at_ms = Some(self.monotonic.now_ms());
        }
    }

    /// Whether this time without a working leader is longer than an ordinary election.
    fn is_outage(&self, from_ms: u64, to_ms: u64) -> bool {
        to_ms.saturating_sub(from_ms) > 2 * self.timing.election_max_ms
    }

    fn mark_available(&self, state: &mut ClockState, now_ms: u64) {
        let ends_outage = |at_ms| self.is_outage(at_ms, now_ms);
        if state.available_at_ms.is_none_or(ends_outage) {
            state.resume_at_ms = now_ms + RECOVERY_MS;
        }
        state.available = true;
        state.available_at_ms = Some(now_ms);
    }

    /// The current clock value. `leader_term` is the current term if this replica is the leader. A follower
    /// returns the clock of its applied state.
    pub(crate) fn now_ms(&self, leader_term: Option<u64>) -> u64 {
        let applied = self.progress.clock();
        let Some(term) = leader_term else {
            return applied.clock_ms;
        };
        let mut state = self.state.lock();
        let now_ms = self.monotonic.now_ms();
        if injected_bug::is_enabled(InjectedBug::LeaseByWallClock) {
            let wall_ms = self.monotonic.wall_ms();
            let elapsed_ms = wall_ms.saturating_sub(state.read_at_ms) * u64::from(state.term == term);
            state.term = term;
            state.read_at_ms = wall_ms;
            state.clock_ms = applied.clock_ms.max(state.clock_ms + elapsed_ms);
            return state.clock_ms;
        }
        let is_new_term = state.term != term;
        if is_new_term {
            // A quorum has just voted for this replica.
            self.mark_available(&mut state, now_ms);
            if injected_bug::is_enabled(InjectedBug::LeaseReset) {
                state.resume_at_ms = now_ms + 20_000;
            }
        } else if state.available {
            // A longer step means that the process was paused, and so were its renewals.
            let elapsed_ms = now_ms.saturating_sub(state.read_at_ms.max(state.resume_at_ms));
            state.clock_ms += elapsed_ms.min(self.timing.election_min_ms);
        }
        // Entries from earlier terms can still be applied after this term began. Rebase if they are ahead.
        if is_new_term || applied.clock_ms > state.clock_ms {
            let elapsed_ms = now_ms.saturating_sub(applied.at_ms.max(state.resume_at_ms));
            state.clock_ms = applied.clock_ms + elapsed_ms.min(MAX_CARRY_OVER_MS);
        }
        state.term = term;
        state.read_at_ms = now_ms;
        state.clock_ms
    }
}

#[cfg(test)]
pub(crate) mod tests;
