//! Whether a replica can vouch for its log: see [`crate::cold_start`] and [`crate::fork`].

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;
use types::injected_bug::{self, InjectedBug};

use super::{Group, Replica};
use crate::cold_start::{VoteWait, WITNESS_TIME, skip_terms};
use crate::network::last_logs::{self, LastLogId, LogEnd};
use crate::ticks;
use crate::types::LogId;

impl Group {
    pub(crate) fn last_log(&self) -> LastLogId {
        last_logs::comparable(self.raft.data_metrics().borrow_watched().last_log)
    }

    pub(crate) fn may_campaign(&self) -> bool {
        self.errors.fork().is_none() && !self.may_reuse_term() && self.vote_guard.allows(self.last_log())
    }

    /// Whether the replica may vote for a candidate. If only its term prevents that, it skips terms for the next request.
    pub(crate) fn may_support(self: &Arc<Group>, candidate: LastLogId) -> bool {
        if !self.vote_guard.allows(candidate) {
            return false;
        }
        if self.may_reuse_term() {
            tokio::spawn(skip_terms(self.clone()));
            return false;
        }
        true
    }

    /// Whether the replica's next term may be one that it has forgotten. A leader's message brings its term up to date.
    pub(crate) fn may_reuse_term(&self) -> bool {
        if injected_bug::is_enabled(InjectedBug::TermReused) {
            return false;
        }
        self.vote_guard.is_term_in_doubt() && self.contact.age().is_none()
    }

    /// Handles the proof that the disk has lost an acknowledged entry. It may have lost votes too, which no leader can
    /// send again, so the replica is replaced under a new id.
    pub(crate) fn record_reversion(&self, forgotten: LogId) {
        self.vote_guard.require(last_logs::comparable(Some(forgotten)));
        self.errors.record_corruption(|| {
            let index = forgotten.index;
            format!("its log lacks entry {index}, which it has acknowledged: the disk was rolled back or has lost a write")
        });
        ticks::update_election_timer(self, Instant::now());
    }

    /// What the replica tells a peer about the end of its log.
    pub(crate) fn log_end(&self) -> LogEnd {
        let age = self.quorum_age_ms().map(Duration::from_millis);
        let was_in_touch = |limit| age.is_some_and(|age| age <= limit);
        LogEnd {
            last: self.last_log(),
            is_cold: !(self.vote_guard.is_confirmed() && was_in_touch(WITNESS_TIME)),
            is_leader: self.own_leader_id().is_some() && was_in_touch(self.timing.election_max()),
        }
    }
}

impl Replica {
    /// Whether the replica has whatever it may have acknowledged before this node started.
    pub fn is_confirmed(&self) -> bool {
        self.group().vote_guard.is_confirmed()
    }

    /// Whom the replica waits for before it votes, if anybody.
    pub fn vote_wait(&self) -> Option<VoteWait> {
        self.group().vote_guard.wait()
    }

    /// Describes how the replica's committed log differs from its leader's, if it does.
    pub fn fork(&self) -> Option<&str> {
        self.group().errors.fork()
    }
}
