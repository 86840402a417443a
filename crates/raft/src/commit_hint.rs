//! Advances a follower's commit index from the leader's response to a forwarded request.
//!
//! After forwarding a request, a node waits for its own replica to apply the entry, but the new commit index
//! would only arrive with the next append, about a millisecond later. The response already proves that the
//! entry is committed, so it is turned into the empty AppendEntries request that the leader could have sent.
//!
//! Invariant: a hint is accepted only from the exact leader that this replica follows. Matching the term is
//! not enough: a term can also have an earlier leader that cannot commit, and the local log may hold its
//! entries.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use types::ReplicaId;
use types::injected_bug::{self, InjectedBug};

use crate::error::ReadError;
use crate::read::{self, ReadPoint};
use crate::replica::Group;
use crate::types::{AppendRequest, LeaderId, LogId, Vote};

/// The highest index hinted so far. It ensures that all waiters for one batch cause a single append.
#[derive(Default)]
pub(crate) struct CommitHints(AtomicU64);

/// Waits until the entry at `point`, which its leader has reported as committed, is applied locally. Fails if the
/// local entry at that index may be another one, as on a replica that has [forked](crate::fork) and does not know yet.
pub(crate) async fn wait_applied(
    group: &Group,
    point: ReadPoint,
    deadline: Duration,
) -> Result<(), ReadError> {
    wait_index(group, point, deadline).await?;
    let leader = LeaderId {
        term: point.term,
        node_id: point.leader.0,
    };
    let is_same = leader.node_id == 0
        || group.progress.last_is_from(leader)
        || group
            .log
            .id_at(point.index)
            .is_some_and(|id| id.leader_id == leader);
    if is_same {
        Ok(())
    } else {
        Err(ReadError::NotLeader { leader: None })
    }
}

async fn wait_index(group: &Group, point: ReadPoint, deadline: Duration) -> Result<(), ReadError> {
    if group.progress.applied_index() >= point.index {
        return Ok(());
    }
    let applied = read::wait_applied(&group.progress, point.index, deadline);
    tokio::pin!(applied);
    let vote = group.server.borrow_watched().vote;
    let needed = group.log.committed().is_none_or(|id| id.index < point.index);
    let append = needed.then(|| group.commit_hints.make_append(vote, group.replica, point));
    let Some(append) = append.flatten() else {
        return applied.await;
    };
    tokio::select! {
        biased;
        result = &mut applied => return result,
        // The result is ignored: if the entry has not arrived yet, the leader's own appends will commit it.
        // Boxed, because few waiters get here but every waiter's future would have to reserve the space.
        _ = Box::pin(group.raft.append_entries(append)) => {}
    }
    applied.await
}

impl CommitHints {
    /// Builds the append for a hint. Returns `None` if it is a duplicate or not from this replica's leader.
    fn make_append(&self, vote: Vote, replica: ReplicaId, point: ReadPoint) -> Option<AppendRequest> {
        let leader = vote.leader_id;
        let mut hinted_by = (point.term, point.leader.0);
        if injected_bug::is_enabled(InjectedBug::HintByTerm) {
            hinted_by = (point.term, leader.node_id);
        }
        let follows = vote.committed && (leader.term, leader.node_id) == hinted_by && point.leader != replica;
        if !follows || self.0.fetch_max(point.index, Ordering::Relaxed) >= point.index {
            return None;
        }
        let log_id = LogId::new(leader, point.index);
        Some(AppendRequest {
            vote,
            prev_log_id: Some(log_id),
            entries: Vec::new(),
            leader_commit: Some(log_id),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: ReplicaId = ReplicaId(7);

    /// A hint from `leader` in `term` that `index` is committed.
    fn hint(term: u64, leader: u64, index: u64) -> ReadPoint {
        ReadPoint {
            term,
            leader: ReplicaId(leader),
            index,
        }
    }

    #[test]
    fn hint_is_accepted_once_and_only_from_current_leader() {
        let vote_for = |leader: u64| Vote::new_committed(3, leader);
        let hints = CommitHints::default();
        let none = |vote: Vote, point: ReadPoint, reason: &str| {
            assert!(hints.make_append(vote, LOCAL, point).is_none(), "{reason}");
        };
        none(Vote::new(3, 8), hint(3, 8, 5), "not elected yet");
        none(vote_for(8), hint(2, 8, 5), "an older term");
        none(vote_for(8), hint(4, 8, 5), "a newer term");
        none(vote_for(7), hint(3, 7, 5), "the local replica is the leader");
        none(vote_for(8), hint(3, 9, 5), "another leader of the same term");
        none(vote_for(8), hint(3, 0, 5), "unknown leader");
        let append = hints
            .make_append(vote_for(8), LOCAL, hint(3, 8, 5))
            .expect("accepted");
        let log_id = Some(LogId::new(vote_for(8).leader_id, 5));
        assert_eq!((append.prev_log_id, append.leader_commit), (log_id, log_id));
        assert!(append.entries.is_empty());
        none(vote_for(8), hint(3, 8, 5), "duplicate hint");
        none(vote_for(8), hint(3, 8, 4), "stale hint");
        assert!(hints.make_append(vote_for(8), LOCAL, hint(3, 8, 6)).is_some());
    }
}
