//! The cluster's time, with which leaders stamp their log entries: a hybrid logical clock in Unix milliseconds.
//!
//! A point-in-time restore cuts the logs of all partitions at one time, so an entry must not be stamped earlier than
//! anything that it depends on, such as the cluster map or the other side of a move. Every message between nodes
//! therefore carries the sender's time, and the receiver never stamps anything lower afterwards.
//!
//! That alone would let one wrong clock push the whole cluster years ahead. A node therefore uses the majority's wall
//! clock if its own is more than [`CLOCK_SKEW_MS`] from that. Two accepted clocks can differ by twice as much, and it
//! adopts no time that is further ahead. The time goes back only if the clock that it relies on does, by more than that.
//!
//! If no majority agrees, the nodes must still follow one clock, or their logs could not be cut consistently. They take
//! the earliest that is not behind the last time known to have passed, which is in their logs after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;

use env::Clock;
use parking_lot::Mutex;
use proto::peer::Frames;
use types::NodeId;
use types::injected_bug::{self, InjectedBug};
use types::limits::CLOCK_SKEW_MS;

/// Interval at which the wall clocks are compared.
const VOTE_INTERVAL_MS: u64 = 100;
/// How long the clock of a silent peer counts.
const READING_TTL_MS: u64 = 60_000;

/// One node's view of the cluster's time.
pub struct ClusterClock {
    local: Arc<dyn Clock>,
    state: Mutex<State>,
}

/// A reading of the cluster's time, for decisions that a corrected clock would not undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WitnessedTime {
    /// The time, in Unix milliseconds.
    pub time_ms: u64,
    /// How many nodes' clocks agree on it, which may include this node's. It is 0 if they are no majority of those heard.
    pub agreeing: usize,
    /// How long the local clock has run without a jump, in milliseconds.
    pub steady_ms: u64,
}

/// An offset is a wall clock minus the local monotonic clock.
#[derive(Default)]
struct State {
    highest_ms: u64,
    peers: BTreeMap<NodeId, Reading>,
    /// The local offset at the last vote.
    own_offset_ms: i64,
    /// The offset that is followed instead of the local one, if any.
    followed_offset_ms: Option<i64>,
    /// The last time that several clocks agreed on, or else the latest one in the local logs.
    passed_ms: u64,
    /// How many clocks formed the majority at the last vote, or 0 if there was none.
    agreeing: usize,
    next_vote_ms: u64,
    /// The monotonic time at which the local clock was first read, or last seen to jump.
    steady_since_ms: u64,
}

struct Reading {
    offset_ms: i64,
    received_ms: u64,
}

fn offset(wall_ms: u64, monotonic_ms: u64) -> i64 {
    wall_ms.wrapping_sub(monotonic_ms) as i64
}

impl State {
    /// Returns the wall clock to rely on, and raises the time to it.
    fn advance(&mut self, wall_ms: u64, monotonic_ms: u64) -> u64 {
        let own_ms = offset(wall_ms, monotonic_ms);
        let has_jumped = own_ms.abs_diff(self.own_offset_ms) > CLOCK_SKEW_MS;
        if has_jumped {
            self.steady_since_ms = monotonic_ms;
        }
        if monotonic_ms >= self.next_vote_ms || has_jumped {
            self.vote(own_ms, monotonic_ms);
        }
        let trusted_ms = monotonic_ms.saturating_add_signed(self.followed_offset_ms.unwrap_or(own_ms));
        if self.highest_ms < trusted_ms || self.highest_ms - trusted_ms > 2 * CLOCK_SKEW_MS {
            self.highest_ms = trusted_ms;
        }
        trusted_ms
    }

    /// Raises the time to `time_ms`, unless that is further ahead than an accepted clock can be.
    fn adopt(&mut self, time_ms: u64, wall_ms: u64, monotonic_ms: u64) {
        let trusted_ms = self.advance(wall_ms, monotonic_ms);
        if time_ms <= trusted_ms.saturating_add(2 * CLOCK_SKEW_MS) {
            self.highest_ms = self.highest_ms.max(time_ms);
        }
    }

    fn vote(&mut self, own_ms: i64, monotonic_ms: u64) {
        self.peers
            .retain(|_, reading| monotonic_ms < reading.received_ms + READING_TTL_MS);
        let peers = self.peers.values().map(|reading| reading.offset_ms);
        let mut offsets: Vec<i64> = peers.chain([own_ms]).collect();
        offsets.sort_unstable();
        let median_ms = offsets[offsets.len() / 2];
        let agrees = |offset_ms: &i64| offset_ms.abs_diff(median_ms) <= CLOCK_SKEW_MS;
        let agreeing = offsets.iter().copied().filter(agrees).count();
        let is_majority = 2 * agreeing > offsets.len();
        self.agreeing = if is_majority { agreeing } else { 0 };
        let wall_ms = |offset_ms: i64| monotonic_ms.saturating_add_signed(offset_ms);
        if self.agreeing > 1 {
            self.passed_ms = wall_ms(median_ms);
        }
        self.followed_offset_ms = if is_majority {
            (!agrees(&own_ms)).then_some(median_ms)
        } else {
            let earliest_ms = self.passed_ms.saturating_sub(2 * CLOCK_SKEW_MS);
            let plausible = offsets
                .iter()
                .find(|offset_ms| wall_ms(**offset_ms) >= earliest_ms);
            plausible.or(offsets.last()).copied()
        };
        if injected_bug::is_enabled(InjectedBug::WrongClockTrusted) {
            self.followed_offset_ms = None;
        }
        self.own_offset_ms = own_ms;
        self.next_vote_ms = monotonic_ms + VOTE_INTERVAL_MS;
    }
}

impl ClusterClock {
    pub(super) fn new(local: Arc<dyn Clock>) -> ClusterClock {
        ClusterClock {
            local,
            state: Mutex::default(),
        }
    }

    /// The current time.
    pub fn now_ms(&self) -> u64 {
        self.read(self.local.wall_ms())
    }

    /// Continues after `stamp_ms`, the last time in a local log, so that a restart repeats no time.
    pub(crate) fn resume(&self, stamp_ms: u64) {
        let mut state = self.state.lock();
        if state.agreeing <= 1 {
            state.passed_ms = state.passed_ms.max(stamp_ms);
            state.next_vote_ms = 0;
        }
        state.adopt(stamp_ms, self.local.wall_ms(), self.local.now_ms());
    }

    /// The current time, with the evidence that it is right.
    pub fn witnessed(&self) -> WitnessedTime {
        let mut state = self.state.lock();
        let monotonic_ms = self.local.now_ms();
        state.advance(self.local.wall_ms(), monotonic_ms);
        WitnessedTime {
            time_ms: state.highest_ms,
            agreeing: state.agreeing,
            steady_ms: monotonic_ms.saturating_sub(state.steady_since_ms),
        }
    }

    /// How far the wall clock of each peer that was heard recently is ahead of the local one, in milliseconds.
    pub fn peer_offsets_ms(&self) -> BTreeMap<NodeId, i64> {
        let mut state = self.state.lock();
        state.advance(self.local.wall_ms(), self.local.now_ms());
        let peers = state.peers.iter();
        peers
            .map(|(node, reading)| (*node, reading.offset_ms.saturating_sub(state.own_offset_ms)))
            .collect()
    }

    fn read(&self, wall_ms: u64) -> u64 {
        let mut state = self.state.lock();
        state.advance(wall_ms, self.local.now_ms());
        state.highest_ms
    }

    /// Adds the time to an outgoing message.
    pub(super) fn stamp(&self, mut message: Frames) -> Frames {
        let wall_ms = self.local.wall_ms();
        message.time_ms = self.read(wall_ms);
        message.wall_offset_ms = offset(wall_ms, message.time_ms);
        message
    }

    /// Adopts the time of a received message. Must be called before its frames are handled.
    pub(super) fn observe(&self, from: NodeId, message: &Frames) {
        if injected_bug::is_enabled(InjectedBug::TimeNotCarried) {
            return;
        }
        if message.time_ms == 0 {
            return;
        }
        let mut state = self.state.lock();
        let monotonic_ms = self.local.now_ms();
        let peer_wall_ms = message.time_ms.saturating_add_signed(message.wall_offset_ms);
        let reading = Reading {
            offset_ms: offset(peer_wall_ms, monotonic_ms),
            received_ms: monotonic_ms,
        };
        if state.peers.insert(from, reading).is_none() {
            state.next_vote_ms = 0;
        }
        state.adopt(message.time_ms, self.local.wall_ms(), monotonic_ms);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

    struct Wall(AtomicU64);

    impl Clock for Wall {
        fn now(&self) -> Duration {
            Duration::ZERO
        }

        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    /// The times of nodes with these wall clocks, after all have exchanged messages.
    fn times<const N: usize>(walls_ms: [u64; N]) -> [u64; N] {
        times_after(0, walls_ms)
    }

    /// The same for nodes whose logs end at `stamp_ms`.
    fn times_after<const N: usize>(stamp_ms: u64, walls_ms: [u64; N]) -> [u64; N] {
        let clocks = walls_ms.map(|wall_ms| ClusterClock::new(Arc::new(Wall(wall_ms.into()))));
        clocks.iter().for_each(|clock| clock.resume(stamp_ms));
        for _ in 0..2 {
            for (id, sender) in (1..).zip(&clocks) {
                let others = clocks.iter().filter(|other| !std::ptr::eq(*other, sender));
                others.for_each(|other| other.observe(NodeId(id), &sender.stamp(Frames::default())));
            }
        }
        clocks.map(|clock| clock.now_ms())
    }

    #[test]
    fn time_follows_the_fastest_clock_unless_the_majority_contradicts_it() {
        assert_eq!(times([NOW_MS, NOW_MS + 500, NOW_MS - 900]), [NOW_MS + 500; 3]);
        assert_eq!(
            times([NOW_MS - 20_000, NOW_MS, NOW_MS + 20_000]),
            [NOW_MS + 20_000; 3]
        );
        assert_eq!(times([NOW_MS + YEAR_MS, NOW_MS, NOW_MS]), [NOW_MS; 3]);
        assert_eq!(times([NOW_MS, NOW_MS, 5]), [NOW_MS; 3]);
    }

    #[test]
    fn clocks_without_a_majority_follow_the_earliest_that_the_logs_allow() {
        let [past_ms, future_ms] = [NOW_MS - YEAR_MS, NOW_MS + YEAR_MS];
        assert_eq!(times_after(NOW_MS, [NOW_MS, future_ms]), [NOW_MS; 2]);
        assert_eq!(times_after(NOW_MS, [past_ms, NOW_MS]), [NOW_MS; 2]);
        assert_eq!(times_after(NOW_MS, [past_ms, future_ms, NOW_MS]), [NOW_MS; 3]);
        assert_eq!(times_after(future_ms, [past_ms, NOW_MS]), [NOW_MS; 2]);
    }

    #[test]
    fn a_restart_after_a_small_step_back_repeats_no_time() {
        assert_eq!(times_after(NOW_MS, [NOW_MS - 20_000; 3]), [NOW_MS; 3]);
        assert_eq!(times_after(NOW_MS + YEAR_MS, [NOW_MS; 3]), [NOW_MS; 3]);
    }

    #[test]
    fn time_stands_still_after_a_small_step_back_and_follows_a_large_one() {
        let wall = Arc::new(Wall((NOW_MS + YEAR_MS).into()));
        let clock = ClusterClock::new(wall.clone());
        for (wall_ms, expected_ms) in [
            (NOW_MS + YEAR_MS, NOW_MS + YEAR_MS),
            (NOW_MS, NOW_MS),
            (NOW_MS - 5000, NOW_MS),
        ] {
            wall.0.store(wall_ms, Ordering::Relaxed);
            assert_eq!(clock.now_ms(), expected_ms);
        }
    }
}
