//! Disables openraft's per-group ticker while no timer can expire.
//!
//! Each tick wakes the group's core task, ten times a second, usually to find nothing to do. With hundreds of
//! groups that is half the CPU time of an idle node. Instead, one task polls all groups: it disables the
//! ticker of leaders and of followers with recent leader contact, and sends the leaders' heartbeats, which
//! [quiescent](crate::quiescence) groups share.
//!
//! Invariant: an election starts no later than it would with the ticker always enabled and without quiescence.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::config::Timing;
use crate::groups::Groups;
use crate::peer::Peers;
use crate::quiescence::{self, Round};
use crate::replica::Group;
use crate::types::{Raft, Vote};

const TICKS_PER_HEARTBEAT: u32 = 3;

/// The ticker state of one replica.
pub(crate) struct TickerState {
    contact: Mutex<Contact>,
    /// How long the ticker stays disabled after a shared heartbeat. openraft's own timer has expired by then, so this
    /// is the leader lease plus a random election timeout, less the time until the first tick.
    shared_timeout: Duration,
    /// Whether the ticker is disabled.
    disabled: AtomicBool,
}

/// When a replica last received a message from its leader.
#[derive(Default, Clone, Copy)]
struct Contact {
    /// The last message that openraft accepted.
    own: Option<Instant>,
    /// The last shared heartbeat since then, with its leader's vote.
    shared: Option<(Vote, Instant)>,
}

impl TickerState {
    pub(crate) fn new(timing: Timing, rng: &dyn env::Rng) -> TickerState {
        let election_timeout =
            Duration::from_millis(rng.between(timing.election_min_ms, timing.election_max_ms));
        TickerState {
            contact: Mutex::default(),
            shared_timeout: (timing.election_max() + election_timeout).saturating_sub(2 * timing.tick()),
            disabled: AtomicBool::new(false),
        }
    }

    /// Records that the replica accepted a message from its leader that arrived at `received_at`.
    pub(crate) fn leader_contact(&self, received_at: Instant) {
        let mut contact = self.contact.lock();
        contact.own = contact.own.max(Some(received_at));
        contact.shared = contact.shared.filter(|(_, at)| *at > received_at);
    }

    /// Records a shared heartbeat. Returns false, and records nothing, before openraft's first leader contact.
    pub(crate) fn shared_contact(&self, vote: Vote, received_at: Instant) -> bool {
        let mut contact = self.contact.lock();
        contact.shared = contact.own.map(|_| (vote, received_at));
        contact.shared.is_some()
    }

    /// The time since the last message from the leader.
    pub(crate) fn contact_age(&self) -> Option<Duration> {
        let contact = *self.contact.lock();
        Some(contact.own.max(contact.shared.map(|(_, at)| at))?.elapsed())
    }

    /// The time since the last message from the leader with this vote, if that was a shared heartbeat.
    pub(crate) fn shared_contact_age(&self, vote: Vote) -> Option<Duration> {
        let (sender, at) = self.contact.lock().shared?;
        (sender == vote).then(|| at.elapsed())
    }

    /// When the ticker of a follower with this vote must be enabled. `limit` applies after an ordinary message.
    fn enable_at(&self, vote: Option<Vote>, limit: Duration) -> Option<Instant> {
        let contact = *self.contact.lock();
        match contact.shared {
            Some((sender, at)) if Some(sender) == vote => Some(at + self.shared_timeout),
            _ => Some(contact.own? + limit),
        }
    }
}

/// How long a follower's ticker may stay disabled after leader contact. This is two ticks short of the
/// minimum election timeout: one for the polling task to notice, and one for the ticker's first tick.
fn max_disabled_time(timing: Timing) -> Duration {
    Duration::from_millis(timing.election_min_ms).saturating_sub(2 * timing.tick())
}

/// Enables or disables the group's ticker. Returns when the group must be polled again.
fn update_ticker(group: &Group, is_leader: bool, limit: Duration, now: Instant) -> Instant {
    // A vote that changes from now on starts a new election timeout.
    let latest = now + limit;
    let enable_at = match is_leader {
        true => Some(latest),
        false => group.ticker.enable_at(group.log.vote(), limit),
    };
    let enable_at = enable_at.filter(|at| is_leader || now < *at);
    let disabled = enable_at.is_some();
    if group.ticker.disabled.swap(disabled, Ordering::Relaxed) != disabled {
        group.raft.runtime_config().tick(!disabled);
    }
    enable_at.map_or(latest, |at| at.min(latest))
}

/// Polls all groups once per heartbeat interval, and in between if a ticker must be enabled, until the node is
/// dropped.
pub(crate) async fn run(groups: Weak<Groups>, peers: Weak<Peers>, timing: Timing) {
    let limit = max_disabled_time(timing);
    let mut tick = interval(timing.tick());
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut next_poll = Instant::now();
    for nth in 0_u32.. {
        tick.tick().await;
        let (now, is_heartbeat) = (Instant::now(), nth.is_multiple_of(TICKS_PER_HEARTBEAT));
        if !is_heartbeat && now < next_poll {
            continue;
        }
        let Some(open) = groups.upgrade().map(|groups| groups.all()) else {
            return;
        };
        next_poll = now + limit;
        let (mut round, mut active) = (Round::default(), Vec::new());
        // This consumes the replicas, so none is held across the await: they may be closed in the meantime.
        for replica in open {
            let group = replica.group();
            let leader = group.own_leader_id();
            next_poll = next_poll.min(update_ticker(group, leader.is_some(), limit, now));
            if !is_heartbeat {
                continue;
            }
            group.observe_availability(leader);
            if leader.is_some_and(|leader| !round.add(group, leader, now))
                && !is_replicating(group)
                && !quiescence::is_heartbeat_paused(group)
            {
                active.push(group.raft.clone());
            }
        }
        if let Some(peers) = peers.upgrade().filter(|_| !round.is_empty()) {
            let rejected = round.send(peers, timing, now);
            tokio::spawn(async move { trigger_heartbeats(rejected.await, timing).await });
        }
        trigger_heartbeats(active, timing).await;
    }
}

/// Whether every follower has acknowledged a message of the last half interval, which then replaces a heartbeat.
fn is_replicating(group: &Group) -> bool {
    let Timing {
        heartbeat_ms,
        election_min_ms,
        ..
    } = group.timing;
    // The gap between two messages must stay within half an election timeout.
    let max_age =
        Duration::from_millis((heartbeat_ms / 2).min((election_min_ms / 2).saturating_sub(heartbeat_ms)));
    let metrics = group.metrics.borrow_watched();
    let members = metrics.heartbeat.iter().flatten();
    let mut followers = members.filter(|(id, _)| **id != group.replica.0).peekable();
    followers.peek().is_some()
        && followers.all(|(_, sent_at)| sent_at.is_some_and(|at| at.elapsed() < max_age))
}

/// Makes each leader send a heartbeat of its own.
async fn trigger_heartbeats(leaders: Vec<Raft>, timing: Timing) {
    let heartbeats = leaders.iter().map(|raft| async {
        // This fails only if the group has stopped.
        let _ = raft.trigger().heartbeat().await;
    });
    // A stuck core must not delay the others. It is triggered again in the next interval.
    let _ = timeout(timing.tick(), join_all(heartbeats)).await;
}

#[cfg(test)]
mod tests {
    use env::Env;

    use super::*;

    fn ticker() -> TickerState {
        TickerState::new(Timing::default(), &*Env::production().rng)
    }

    #[tokio::test(start_paused = true)]
    async fn ticker_is_disabled_until_election_may_be_due() {
        let timing = Timing::default();
        let limit = max_disabled_time(timing);
        assert_eq!(
            limit + 2 * timing.tick(),
            Duration::from_millis(timing.election_min_ms)
        );
        let (ticker, start) = (ticker(), Instant::now());
        assert_eq!(ticker.enable_at(None, limit), None, "no leader contact yet");
        ticker.leader_contact(start);
        assert_eq!(ticker.enable_at(None, limit), Some(start + limit));
        ticker.leader_contact(start + limit);
        ticker.leader_contact(start);
        let enable_at = ticker.enable_at(None, limit);
        assert_eq!(
            enable_at,
            Some(start + 2 * limit),
            "an older timestamp is ignored"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn shared_heartbeat_counts_until_the_vote_changes_or_the_group_wakes() {
        let (ticker, start, second) = (ticker(), Instant::now(), Duration::from_secs(1));
        let (vote, limit) = (Vote::new_committed(3, 7), max_disabled_time(Timing::default()));
        assert!(!ticker.shared_contact(vote, start), "no leader contact yet");
        ticker.leader_contact(start);
        assert!(ticker.shared_contact(vote, start + second));
        let disabled_for = |vote| ticker.enable_at(Some(vote), limit).map(|at| at - start);
        let timeout = disabled_for(vote).expect("there was contact") - second;
        assert!((1850..=2100).contains(&timeout.as_millis()), "{timeout:?}");
        assert_eq!(disabled_for(Vote::new(4, 8)), Some(limit));
        assert_eq!(ticker.shared_contact_age(Vote::new(4, 8)), None);
        ticker.leader_contact(start + 2 * second);
        assert_eq!(disabled_for(vote), Some(2 * second + limit));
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
