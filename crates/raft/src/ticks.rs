//! Sends the heartbeats of all groups from one task, and postpones the elections of quiescent followers.
//!
//! A heartbeat timer per group would wake an idle node hundreds of times a second, and no two heartbeats would share a
//! message. openraft's timer is therefore off, and one task triggers the heartbeats of all leaders, which
//! [quiescent](crate::quiescence) groups share. openraft does not see shared heartbeats, so the task also turns its
//! election timer off while a follower receives them.
//!
//! Invariant: an election starts no later than it would without quiescence.

use std::sync::Weak;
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

/// What one replica has heard from its leader.
pub(crate) struct LeaderContact {
    last: Mutex<Contact>,
    /// How long elections stay off after a shared heartbeat. openraft's own timer has expired by then, so this is the
    /// leader lease plus a random election timeout, less one tick for the polling task to notice.
    shared_timeout: Duration,
}

/// When a replica last received a message from its leader.
#[derive(Default, Clone, Copy)]
struct Contact {
    /// The last message that openraft accepted.
    own: Option<Instant>,
    /// The last shared heartbeat since then, with its leader's vote.
    shared: Option<(Vote, Instant)>,
}

impl LeaderContact {
    pub(crate) fn new(timing: Timing, rng: &dyn env::Rng) -> LeaderContact {
        let election_timeout =
            Duration::from_millis(rng.between(timing.election_min_ms, timing.election_max_ms));
        LeaderContact {
            last: Mutex::default(),
            shared_timeout: (timing.election_max() + election_timeout).saturating_sub(timing.tick()),
        }
    }

    /// Records that the replica accepted a message from its leader that arrived at `received_at`.
    pub(crate) fn record(&self, received_at: Instant) {
        let mut contact = self.last.lock();
        contact.own = contact.own.max(Some(received_at));
        contact.shared = contact.shared.filter(|(_, at)| *at > received_at);
    }

    /// Records a shared heartbeat. Returns false, and records nothing, before openraft's first leader contact.
    pub(crate) fn record_shared(&self, vote: Vote, received_at: Instant) -> bool {
        let mut contact = self.last.lock();
        contact.shared = contact.own.map(|_| (vote, received_at));
        contact.shared.is_some()
    }

    /// The time since the last message from the leader.
    pub(crate) fn age(&self) -> Option<Duration> {
        let contact = *self.last.lock();
        Some(contact.own.max(contact.shared.map(|(_, at)| at))?.elapsed())
    }

    /// The time since the last message from the leader with this vote, if that was a shared heartbeat.
    pub(crate) fn shared_age(&self, vote: Vote) -> Option<Duration> {
        let (sender, at) = self.last.lock().shared?;
        (sender == vote).then(|| at.elapsed())
    }

    /// Until when shared heartbeats keep a follower with this vote from campaigning.
    fn postponed_until(&self, vote: Option<Vote>) -> Option<Instant> {
        let (sender, at) = self.last.lock().shared?;
        (Some(sender) == vote).then(|| at + self.shared_timeout)
    }
}

/// Turns the group's election timer on or off. If it is off, returns when it must be turned on.
pub(crate) fn update_election_timer(group: &Group, now: Instant) -> Option<Instant> {
    let postponed_until = group
        .contact
        .postponed_until(group.log.vote())
        .filter(|at| now < *at);
    let config = group.raft.runtime_config();
    // Each call of `elect` wakes the group's core task.
    let is_on = postponed_until.is_none() && group.may_campaign();
    if config.is_elect_enabled() != is_on {
        config.elect(is_on);
    }
    postponed_until
}

/// Polls all groups once per heartbeat interval, and in between if an election timer must be turned on,
/// until the node is dropped.
pub(crate) async fn run(groups: Weak<Groups>, peers: Weak<Peers>, timing: Timing) {
    let mut tick = interval(timing.tick());
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut next_poll = Instant::now();
    for nth in 0_u32.. {
        tick.tick().await;
        let now = Instant::now();
        let is_heartbeat = nth.is_multiple_of(TICKS_PER_HEARTBEAT);
        if !is_heartbeat && now < next_poll {
            continue;
        }
        let Some(open) = groups.upgrade().map(|groups| groups.all()) else {
            return;
        };
        next_poll = now + timing.election_max();
        let mut round = Round::default();
        let mut active = Vec::new();
        // This consumes the replicas, so none is held across the await: they may be closed in the meantime.
        for replica in open {
            let group = replica.group();
            if let Some(at) = update_election_timer(group, now) {
                next_poll = next_poll.min(at);
            }
            if !is_heartbeat {
                continue;
            }
            let leader = group.own_leader_id();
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

    fn new_contact() -> LeaderContact {
        LeaderContact::new(Timing::default(), &*Env::production().rng)
    }

    #[tokio::test(start_paused = true)]
    async fn shared_heartbeat_counts_until_the_vote_changes_or_the_group_wakes() {
        let contact = new_contact();
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let vote = Vote::new_committed(3, 7);
        assert!(!contact.record_shared(vote, start), "no leader contact yet");
        contact.record(start);
        assert!(contact.record_shared(vote, start + second));
        let postponed_for = |vote| contact.postponed_until(Some(vote)).map(|at| at - start);
        let timeout = postponed_for(vote).expect("there was contact") - second;
        assert!((1950..=2200).contains(&timeout.as_millis()), "{timeout:?}");
        assert_eq!(postponed_for(Vote::new(4, 8)), None);
        assert_eq!(contact.shared_age(Vote::new(4, 8)), None);
        contact.record(start + 2 * second);
        assert_eq!(postponed_for(vote), None);
    }
}
