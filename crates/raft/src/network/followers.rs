//! Tracks a leader's followers to decide whether one of them may receive its entries in delayed batches.
//!
//! If the other followers respond promptly and form a quorum with the leader, the follower with the lowest id
//! is off the commit path. It then receives the entries of a few milliseconds in one append, which costs one
//! sync and one response instead of several.
//!
//! Invariant: once a commit may depend on the delayed follower, batching stops at the next check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use tokio::time::Instant;
use types::{NodeId, PartitionId, ReplicaId};

use crate::types::{AppendRequest, LogId, TypeConfig};

/// A follower that has not acknowledged within this time may be delaying a commit.
const PROMPT_ACK_LATENCY: Duration = Duration::from_millis(2);
/// After a node forwards a request, appends to it are not delayed for this long, since a client waits there.
const FORWARDER_TTL: Duration = Duration::from_millis(100);

/// The acknowledgement state of one follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AckState {
    /// It is unreachable, or nothing has been sent to it yet.
    Unreachable,
    /// It has acknowledged everything.
    Idle,
    /// Its oldest unacknowledged append was sent at this time.
    PendingSince(Instant),
}

/// The members to which the local leader replicates.
pub(crate) struct Followers {
    own: ReplicaId,
    members: Mutex<Members>,
    announced_commit: Mutex<Option<LogId>>,
    /// Set once the group runs.
    metrics: OnceLock<Metrics>,
}

type Metrics = WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

#[derive(Default)]
struct Members {
    ack_states: BTreeMap<(ReplicaId, u64), AckState>,
    /// The voter sets that each need a majority to commit. Empty until the membership is known.
    voters: Vec<BTreeSet<ReplicaId>>,
}

impl Members {
    /// Whether the leader and its other followers form a quorum without `replica`.
    fn has_quorum_without(&self, replica: ReplicaId, leader: ReplicaId) -> bool {
        let is_sent_to = |id: ReplicaId| self.ack_states.range((id, 0)..=(id, u64::MAX)).next().is_some();
        let counts = |id: ReplicaId| id == leader || (id != replica && is_sent_to(id));
        let commits =
            |set: &BTreeSet<ReplicaId>| 2 * set.iter().filter(|id| counts(**id)).count() > set.len();
        !self.voters.is_empty() && self.voters.iter().all(commits)
    }
}

/// Registers one follower for the lifetime of its replication client.
pub(super) struct Follower {
    all: Arc<Followers>,
    /// The second field distinguishes an old and a new client of the same replica while they overlap.
    key: (ReplicaId, u64),
}

impl Followers {
    /// Creates an empty tracker for the replica `own`.
    pub(super) fn new(own: ReplicaId) -> Followers {
        Followers {
            own,
            members: Mutex::default(),
            announced_commit: Mutex::default(),
            metrics: OnceLock::new(),
        }
    }

    pub(crate) fn set_metrics(&self, metrics: Metrics) {
        self.metrics.get_or_init(|| metrics);
    }

    /// Whether `follower` has acknowledged the entry that precedes a request's entries to the request's leader.
    pub(super) fn has_acknowledged_prev(&self, follower: ReplicaId, request: &AppendRequest) -> bool {
        let Some(metrics) = self.metrics.get() else {
            return false;
        };
        let metrics = metrics.borrow_watched();
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|all| *all.get(&follower.0)?);
        metrics.vote == request.vote && request.prev_log_id <= matched
    }

    /// The last entry that a follower may have been informed is committed. openraft can send that before it
    /// records the commit locally.
    pub(crate) fn announced_commit(&self) -> Option<LogId> {
        *self.announced_commit.lock()
    }

    /// Must be called before a commit index is sent.
    pub(super) fn announce_commit(&self, committed: Option<LogId>) {
        let mut announced = self.announced_commit.lock();
        *announced = committed.max(*announced);
    }

    /// Updates the voter sets. There are two during joint consensus.
    pub(crate) fn set_voters(&self, sets: &[BTreeSet<u64>]) {
        let ids = |set: &BTreeSet<u64>| set.iter().map(|id| ReplicaId(*id)).collect();
        self.members.lock().voters = sets.iter().map(ids).collect();
    }

    pub(super) fn join(self: &Arc<Self>, replica: ReplicaId) -> Follower {
        let mut members = self.members.lock();
        let last = members
            .ack_states
            .range((replica, 0)..=(replica, u64::MAX))
            .next_back();
        let key = (replica, last.map_or(0, |((_, nth), _)| nth + 1));
        members.ack_states.insert(key, AckState::Unreachable);
        Follower {
            all: self.clone(),
            key,
        }
    }
}

impl Follower {
    pub(super) fn set(&self, state: AckState) {
        self.all.members.lock().ack_states.insert(self.key, state);
    }

    /// Whether appends to this follower may be delayed: it has the lowest id, all others are prompt, and no
    /// commit depends on it.
    ///
    /// The lowest id is chosen because, within a term, a vote for a higher id wins. If the leader dies, the
    /// lagging follower's candidacy therefore cannot block the follower that has all entries.
    pub(super) fn may_batch(&self, now: Instant) -> bool {
        let members = self.all.members.lock();
        let prompt = |state: &AckState| match state {
            AckState::Unreachable => false,
            AckState::Idle => true,
            AckState::PendingSince(sent) => now.saturating_duration_since(*sent) < PROMPT_ACK_LATENCY,
        };
        let others = members.ack_states.iter().filter(|(key, _)| **key != self.key);
        let mut others = others.peekable();
        others.peek().is_some()
            && others.all(|(key, state)| *key > self.key && prompt(state))
            && members.has_quorum_without(self.key.0, self.all.own)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.all.members.lock().ack_states.remove(&self.key);
    }
}

/// When each node last forwarded a client request to each local partition.
#[derive(Default)]
pub struct RecentForwarders(Mutex<BTreeMap<(PartitionId, NodeId), Instant>>);

impl RecentForwarders {
    pub(super) fn record(&self, partition: PartitionId, by: NodeId) {
        self.0.lock().insert((partition, by), Instant::now());
    }

    pub(super) fn is_recent(&self, partition: PartitionId, by: NodeId, now: Instant) -> bool {
        let forwarded = self.0.lock().get(&(partition, by)).copied();
        forwarded.is_some_and(|at| now.saturating_duration_since(at) < FORWARDER_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lowest_id_may_batch_while_others_are_prompt() {
        let all = Arc::new(Followers::new(ReplicaId(3)));
        all.set_voters(&[BTreeSet::from([1, 2, 3])]);
        let first = all.join(ReplicaId(1));
        let last = all.join(ReplicaId(2));
        let check = |reason: &str, expected: bool| {
            let now = Instant::now();
            assert_eq!(
                [first.may_batch(now), last.may_batch(now)],
                [expected, false],
                "{reason}"
            );
        };
        check("neither is connected", false);
        first.set(AckState::Idle);
        check("the other is not connected", false);
        last.set(AckState::Idle);
        check("both are idle", true);
        last.set(AckState::PendingSince(Instant::now()));
        check("the other has a recent append in flight", true);
        tokio::time::advance(PROMPT_ACK_LATENCY).await;
        check("the other is slow to acknowledge", false);
        last.set(AckState::Idle);
        let next = all.join(ReplicaId(2));
        check("the other's new client has not sent anything", false);
        drop(next);
        check("the new client was dropped", true);
        drop(last);
        assert!(!first.may_batch(Instant::now()), "no other follower");
    }

    #[tokio::test(start_paused = true)]
    async fn follower_needed_for_quorum_does_not_batch() {
        let all = Arc::new(Followers::new(ReplicaId(9)));
        let members = [1, 2, 3].map(|id| all.join(ReplicaId(id)));
        members.iter().for_each(|member| member.set(AckState::Idle));
        let batches = |sets: &[&[u64]]| {
            let sets: Vec<BTreeSet<u64>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
            all.set_voters(&sets);
            members[0].may_batch(Instant::now())
        };
        assert!(!batches(&[]), "the voters are unknown");
        assert!(batches(&[&[1, 2, 9]]) && batches(&[&[1, 2, 3, 9]]));
        assert!(!batches(&[&[1, 9]]), "the others are learners");
        assert!(batches(&[&[2, 9]]), "the follower is a learner");
        assert!(!batches(&[&[1, 2, 9], &[1, 9]]), "one joint voter set needs it");
        assert!(
            batches(&[&[1, 2, 3]]) && !batches(&[&[1, 2]]),
            "the leader is being removed"
        );
        assert!(!batches(&[&[1, 7, 9]]), "nothing is sent to 7 yet");
    }

    #[tokio::test(start_paused = true)]
    async fn recent_forwarders_expire() {
        let forwarded = RecentForwarders::default();
        forwarded.record(PartitionId(1), NodeId(2));
        let is_recent =
            |partition, node| forwarded.is_recent(PartitionId(partition), NodeId(node), Instant::now());
        assert!(is_recent(1, 2) && !is_recent(1, 3) && !is_recent(2, 2));
        tokio::time::advance(FORWARDER_TTL).await;
        assert!(!is_recent(1, 2));
    }
}
