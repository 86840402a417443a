//! Tests of the partition clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::*;

/// A manually set clock, in milliseconds.
#[derive(Default)]
pub(crate) struct FakeClock(AtomicU64);

impl env::Clock for FakeClock {
    fn now(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::SeqCst))
    }
    fn wall_ms(&self) -> u64 {
        1_000_000 + self.0.load(Ordering::SeqCst)
    }
}

struct Replica {
    monotonic: Arc<FakeClock>,
    progress: Arc<ApplyProgress>,
    clock: PartitionClock,
}

impl Replica {
    fn new() -> Replica {
        let monotonic = Arc::new(FakeClock::default());
        let progress = ApplyProgress::new(monotonic.clone());
        let clock = PartitionClock::new(monotonic.clone(), progress.clone(), Timing::default());
        clock.observe(None, Some(0));
        Replica {
            monotonic,
            progress,
            clock,
        }
    }

    /// A replica that starts with an applied clock of 100, and has not heard of a leader.
    fn restarted() -> Replica {
        let mut replica = Replica::new();
        replica.apply(100);
        let progress = replica.progress.clone();
        replica.clock = PartitionClock::new(replica.monotonic.clone(), progress, Timing::default());
        replica
    }

    /// Advances the time to `ms`, while the replica is in contact with a leader.
    fn at(&self, ms: u64) -> &Replica {
        self.run_until(ms, None, |_| Some(0));
        self
    }

    /// Advances the time to `ms` in ticks. Returns the partition clock.
    fn run_until(&self, ms: u64, term: Option<u64>, quorum_age_ms: impl Fn(u64) -> Option<u64>) -> u64 {
        let mut now_ms = self.monotonic.0.load(Ordering::SeqCst);
        while now_ms < ms {
            now_ms = ms.min(now_ms + 100);
            self.monotonic.0.store(now_ms, Ordering::SeqCst);
            self.clock.observe(term, quorum_age_ms(now_ms));
        }
        self.clock.now_ms(term)
    }

    fn apply(&self, clock_ms: u64) {
        self.progress.advance_clock(clock_ms);
    }
}

#[test]
fn new_leader_carries_over_time_since_last_apply() {
    let replica = Replica::new();
    replica.at(5_000).apply(100);
    replica.at(5_200).apply(100);
    assert_eq!(replica.at(5_300).clock.now_ms(None), 100, "as follower");
    assert_eq!(replica.at(5_400).clock.now_ms(Some(2)), 500);
    assert_eq!(replica.at(5_600).clock.now_ms(Some(2)), 700);
    // Neither a reapplied entry nor an entry with its own stamp moves the leader's clock.
    replica.apply(100);
    replica.apply(650);
    assert_eq!(replica.at(5_700).clock.now_ms(Some(2)), 800);
}

#[test]
fn carry_over_is_capped() {
    let replica = Replica::new();
    replica.at(5_000).apply(100);
    assert_eq!(replica.at(65_000).clock.now_ms(Some(2)), 100 + MAX_CARRY_OVER_MS);
    assert_eq!(replica.at(65_200).clock.now_ms(Some(2)), 300 + MAX_CARRY_OVER_MS);
}

/// Without the carry-over, frequent leader changes would extend leases far beyond their TTL.
#[test]
fn frequent_leader_changes_lose_little_time() {
    const EACH_MS: u64 = 400;
    const DELAY_MS: u64 = 10;
    let replicas = [Replica::new(), Replica::new()];
    let mut clock_ms = 0;
    for term in 1..=50 {
        let from = term * EACH_MS;
        let leader = &replicas[term as usize % 2];
        let stamp = leader.at(from).clock.now_ms(Some(term));
        assert!(
            (clock_ms..=from).contains(&stamp),
            "{stamp} at {from} after {clock_ms}"
        );
        clock_ms = stamp;
        for replica in &replicas {
            replica.at(from + DELAY_MS).apply(stamp);
        }
    }
    let lost = 50 * EACH_MS - clock_ms;
    assert!(
        lost <= EACH_MS + 50 * DELAY_MS,
        "{lost} ms of {} lost",
        50 * EACH_MS
    );
}

#[test]
fn clock_stops_during_an_outage_and_briefly_after_it() {
    let replica = Replica::new();
    let term = Some(1);
    assert_eq!(replica.clock.now_ms(term), 0);
    assert_eq!(replica.run_until(5_000, term, |_| Some(0)), 5_000);
    assert_eq!(replica.run_until(21_000, term, |now| Some(now - 5_000)), 5_900);
    assert_eq!(replica.run_until(21_100 + RECOVERY_MS, term, |_| Some(0)), 5_900);
    assert_eq!(replica.run_until(22_100 + RECOVERY_MS, term, |_| Some(0)), 6_900);
}

#[test]
fn leader_elected_after_an_outage_carries_nothing_over() {
    let replica = Replica::new();
    replica.at(5_000).apply(100);
    replica.run_until(21_000, None, |now| Some(now - 5_000));
    assert_eq!(replica.clock.now_ms(Some(2)), 100);
    assert_eq!(replica.run_until(21_500 + RECOVERY_MS, Some(2), |_| Some(0)), 600);
}

#[test]
fn restart_stops_the_clock_unless_another_replica_leads() {
    let elected = Replica::restarted();
    assert_eq!(elected.clock.now_ms(Some(2)), 100);
    assert_eq!(elected.run_until(RECOVERY_MS, Some(2), |_| Some(0)), 100);

    let follower = Replica::restarted();
    follower.run_until(500, None, |_| None);
    follower.clock.record_leader_contact();
    follower.apply(3_000);
    // It is elected before its next tick.
    follower.monotonic.0.store(600, Ordering::SeqCst);
    assert_eq!(follower.clock.now_ms(Some(3)), 3_100);
    assert_eq!(follower.run_until(1_600, Some(3), |_| Some(0)), 4_100);

    let after_outage = Replica::restarted();
    after_outage.run_until(20_000, None, |_| None);
    after_outage.clock.record_leader_contact();
    assert_eq!(after_outage.at(20_500).clock.now_ms(Some(3)), 100);
    assert_eq!(after_outage.run_until(21_500, Some(3), |_| Some(0)), 100);
}

#[test]
fn pause_of_the_process_barely_counts() {
    let replica = Replica::new();
    assert_eq!(replica.clock.now_ms(Some(1)), 0);
    replica.monotonic.0.store(60_000, Ordering::SeqCst);
    assert_eq!(replica.clock.now_ms(Some(1)), Timing::default().election_min_ms);
}
