//! Keeps a replica that may have forgotten acknowledged entries from electing a leader that lacks them.
//!
//! Raft assumes that a disk remembers. A disk that returns from an earlier copy looks exactly like one that has stopped or
//! crashed, so at each restart a replica asks the other voters where their logs end. Their answers give it a *floor*: a log id
//! that covers what it may have acknowledged. It then votes only for a candidate whose log reaches the floor, and campaigns
//! only once its own does. It accepts appends as usual, and is *confirmed* when its log has reached the floor.
//!
//! | Who has responded                                       | Floor             | After a lost tail |
//! |---------------------------------------------------------|-------------------|-------------------|
//! | A leader with a quorum                                  | The leader's log  | The same          |
//! | All voters                                              | The longest log   | The same          |
//! | A confirmed voter recently in touch with a leader       | The longest log   | No floor          |
//! | All voters but those whose nodes have lost them         | The longest log   | No floor          |
//! | None of these, until the wait has passed                | None is needed    | No floor          |
//!
//! The last three rows trade safety for availability where nothing suggests a loss. If there was one, [`crate::fork`] finds it.
//! A log that has dropped its tail is evidence, so such a replica waits without a limit.
//!
//! In those three cases the replica may also have forgotten a term in which it led. If it led in that term again, different
//! entries would have the same log id, and no fork could be found. It therefore skips many terms before it campaigns
//! or votes, since any leader may hand over to it.
//!
//! Invariant: this module only withholds votes and raises terms, so it cannot break Raft's safety.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use types::{NodeId, PartitionId, ReplicaId};

use crate::config::Timing;
use crate::groups::Groups;
use crate::network::last_logs::{self, LastLogId, LogEnd, LogEnds};
use crate::peer::Peers;
use crate::replica::Group;
use crate::ticks;
use crate::types::{Vote, VoteRequest};

/// For how long a voter that was in touch with a leader vouches for its log.
pub(crate) const WITNESS_TIME: Duration = Duration::from_secs(60);
/// A replica skips between this many terms and twice as many, which is more than it is likely to have forgotten. The number
/// is random, because the forgotten terms may include a skip. A move of slots allows for 10⁹ terms.
const MIN_SKIPPED_TERMS: u64 = 5_000;

/// What a node knows about the end of its previous process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ColdStart {
    /// There was none.
    #[default]
    No,
    /// The log is intact, but may be an earlier copy.
    Restart {
        /// How long replicas wait for the missing voters.
        wait: Duration,
    },
    /// The log has dropped a damaged last write.
    LostTail,
}

/// Why a replica takes no part in elections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoteWait {
    /// The nodes of the voters that have not responded.
    pub missing: BTreeSet<NodeId>,
    /// When the replica stops waiting, if it ever does.
    pub remaining: Option<Duration>,
}

/// Which candidates one replica may support.
pub(crate) struct VoteGuard {
    state: Mutex<State>,
    /// The end of the wait. `None` if it has no limit.
    deadline: Option<Instant>,
    /// An entry that a leader has proved the replica to have forgotten. No wait overrides it.
    forgotten: Mutex<LastLogId>,
    /// Whether the replica may have led in a later term than it remembers.
    is_term_in_doubt: AtomicBool,
    /// The number of terms to skip in that case.
    skip: u64,
    opened_at: Instant,
}

enum State {
    Waiting { missing: BTreeSet<NodeId> },
    Floor(LastLogId),
    Confirmed,
}

impl VoteGuard {
    /// The guard of a replica on a node that started at `started_at`. A replica that seems new needs one too, because the
    /// disk may predate it. It learns its term from a leader, so only one that `has_voted` doubts its own.
    pub(crate) fn new(
        start: ColdStart,
        started_at: Instant,
        has_voted: bool,
        rng: &dyn env::Rng,
    ) -> VoteGuard {
        let waiting = State::Waiting {
            missing: BTreeSet::new(),
        };
        let (state, deadline) = match start {
            ColdStart::No => (State::Confirmed, None),
            ColdStart::Restart { wait } => (waiting, Some(started_at + wait)),
            ColdStart::LostTail => (waiting, None),
        };
        VoteGuard {
            state: Mutex::new(state),
            deadline,
            forgotten: Mutex::default(),
            is_term_in_doubt: AtomicBool::new(has_voted && start != ColdStart::No),
            skip: rng.between(MIN_SKIPPED_TERMS, 2 * MIN_SKIPPED_TERMS),
            opened_at: Instant::now(),
        }
    }

    /// From now on, supports only candidates whose log reaches `forgotten`.
    pub(crate) fn require(&self, forgotten: LastLogId) {
        let mut required = self.forgotten.lock();
        *required = forgotten.max(*required);
    }

    /// Whether the replica may vote for a candidate, possibly itself, whose log ends at `candidate`.
    pub(crate) fn allows(&self, candidate: LastLogId) -> bool {
        if candidate < *self.forgotten.lock() {
            return false;
        }
        match *self.state.lock() {
            State::Confirmed => true,
            State::Floor(floor) if candidate >= floor => true,
            State::Floor(_) | State::Waiting { .. } => self.has_expired(),
        }
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(*self.state.lock(), State::Confirmed) || self.has_expired()
    }

    pub(crate) fn is_term_in_doubt(&self) -> bool {
        self.is_term_in_doubt.load(Ordering::Relaxed)
    }

    fn trust_term(&self) {
        self.is_term_in_doubt.store(false, Ordering::Relaxed);
    }

    pub(crate) fn wait(&self) -> Option<VoteWait> {
        match &*self.state.lock() {
            State::Waiting { missing } if !missing.is_empty() && !self.has_expired() => Some(VoteWait {
                missing: missing.clone(),
                remaining: self.deadline.map(|at| at.duration_since(Instant::now())),
            }),
            _ => None,
        }
    }

    fn has_expired(&self) -> bool {
        self.deadline.is_some_and(|at| Instant::now() >= at)
    }

    /// Takes the responses of one round. `missing` has the nodes of the other voters, and `may_respond` says whether any of
    /// those voters still exists.
    fn observe(&self, own: LastLogId, others: &[LogEnd], missing: BTreeSet<NodeId>, may_respond: bool) {
        let longest = others.iter().map(|other| other.last).fold(own, Ord::max);
        let has_witness = others.iter().any(|other| !other.is_cold);
        let is_log_intact = self.deadline.is_some();
        let is_complete = missing.is_empty() || (is_log_intact && (has_witness || !may_respond));
        let of_leader = others
            .iter()
            .filter(|other| other.is_leader)
            .map(|leader| leader.last)
            .max();
        if of_leader.is_some() || missing.is_empty() {
            self.trust_term();
        }
        let found = of_leader.or(is_complete.then_some(longest));
        let mut state = self.state.lock();
        // Each floor is enough by itself, and a rising one might never be reached under load.
        let floor = match *state {
            State::Confirmed => return,
            State::Floor(floor) => Some(found.map_or(floor, |found| found.min(floor))),
            State::Waiting { .. } => found,
        };
        *state = match floor {
            Some(floor) if own >= floor => State::Confirmed,
            Some(floor) => State::Floor(floor),
            None => State::Waiting { missing },
        };
    }
}

/// Surveys the voters of all replicas that doubt their log or their term, until the node is dropped.
pub(crate) async fn run(groups: Weak<Groups>, peers: Weak<Peers>, timing: Timing) {
    loop {
        let (Some(groups), Some(peers)) = (groups.upgrade(), peers.upgrade()) else {
            return;
        };
        let surveys: Vec<Survey> = groups
            .all()
            .iter()
            .filter_map(|open| Survey::new(open.group()))
            .collect();
        let interval = if surveys.is_empty() {
            timing.election_max()
        } else {
            timing.tick()
        };
        let mut ends = query_voters(&peers, &surveys, timing).await;
        ends.discarded.extend(groups.lost_by_peers());
        join_all(surveys.iter().map(|survey| survey.conclude(&ends))).await;
        let opened = groups.opened();
        drop((groups, peers));
        tokio::select! {
            () = sleep(interval) => {}
            () = opened.notified() => {}
        }
    }
}

/// One replica's question to its group.
struct Survey {
    /// Weak, so that the replica can be closed meanwhile.
    group: Weak<Group>,
    partition: PartitionId,
    is_voter: bool,
    others: Vec<(ReplicaId, NodeId)>,
}

impl Survey {
    /// Returns `None` if the replica needs no answer, or has yet to learn its voters from a leader.
    fn new(group: &Arc<Group>) -> Option<Survey> {
        let server = group.server.borrow_watched();
        let membership = server.membership_config.membership();
        let is_settled = group.vote_guard.is_confirmed() && !group.may_reuse_term();
        if is_settled || membership.voter_ids().next().is_none() {
            return None;
        }
        let others = membership.voter_ids().filter(|voter| *voter != group.replica.0);
        let located = |voter| Some((ReplicaId(voter), NodeId(membership.get_node(&voter)?.node)));
        Some(Survey {
            group: Arc::downgrade(group),
            partition: group.partition,
            is_voter: membership.voter_ids().any(|voter| voter == group.replica.0),
            others: others.filter_map(located).collect(),
        })
    }

    async fn conclude(&self, ends: &LogEnds) {
        let Some(group) = self.group.upgrade() else { return };
        let others = self.others.iter();
        let responses: Vec<LogEnd> = others
            .clone()
            .filter_map(|(id, _)| ends.running.get(id).copied())
            .collect();
        let silent = others.filter(|(id, _)| !ends.running.contains_key(id));
        let may_respond = silent.clone().any(|(id, _)| !ends.discarded.contains(id));
        let missing = silent.map(|(_, node)| *node).collect();
        group
            .vote_guard
            .observe(group.last_log(), &responses, missing, may_respond);
        // A higher term deposes a leader, so one that exists must have had the chance to reach this replica.
        let is_leaderless =
            !responses.is_empty() && group.vote_guard.opened_at.elapsed() >= group.timing.election_max();
        let is_candidate = self.is_voter && group.vote_guard.allows(group.last_log());
        if is_leaderless && is_candidate && group.may_reuse_term() {
            skip_terms(group.clone()).await;
        }
        ticks::update_election_timer(&group, Instant::now());
    }
}

/// Raises the replica's term by a vote for no replica. If openraft refuses that, the term stays in doubt.
pub(crate) async fn skip_terms(group: Arc<Group>) {
    let term = group.log.vote().map_or(0, |vote| vote.leader_id.term) + group.vote_guard.skip;
    let last_log = group.raft.data_metrics().borrow_watched().last_log;
    let request = VoteRequest::new(Vote::new(term, 0), last_log);
    let response = group.raft.vote(request).await;
    if response.is_ok_and(|response| response.vote_granted) {
        group.vote_guard.trust_term();
    }
}

/// Sends each node one query for all groups.
async fn query_voters(peers: &Arc<Peers>, surveys: &[Survey], timing: Timing) -> LogEnds {
    let mut by_node: BTreeMap<NodeId, Vec<(PartitionId, ReplicaId)>> = BTreeMap::new();
    for survey in surveys {
        for (replica, node) in &survey.others {
            by_node
                .entry(*node)
                .or_default()
                .push((survey.partition, *replica));
        }
    }
    let limit = Duration::from_millis(timing.election_min_ms);
    let queries = by_node
        .iter()
        .map(|(node, replicas)| last_logs::query_ends(peers, *node, replicas, limit));
    let mut all = LogEnds::default();
    for ends in join_all(queries).await.into_iter().flatten() {
        all.running.extend(ends.running);
        all.discarded.extend(ends.discarded);
    }
    all
}
