//! Detects a leader that lacks an entry which the local replica has committed.
//!
//! Raft rules that out, unless a quorum was elected by a disk that had forgotten the entry ([`crate::cold_start`]). openraft
//! assumes that committed prefixes match, so it would go on applying the leader's log to a state with another history.
//! Each append is therefore compared with the commit index first. A replica that has forked takes no further part in its
//! group. It is not replaced automatically, because it may hold the only copy of acknowledged writes.

use types::injected_bug::{self, InjectedBug};

use crate::types::{AppendRequest, LogId, Raft};

/// Returns an entry of the request's sender that cannot be in one log with `committed`.
pub(crate) fn contradiction(request: &AppendRequest, committed: LogId) -> Option<LogId> {
    let contradicts = |theirs: &LogId| match theirs.index.cmp(&committed.index) {
        std::cmp::Ordering::Less => theirs.leader_id > committed.leader_id,
        std::cmp::Ordering::Equal => theirs.leader_id != committed.leader_id,
        std::cmp::Ordering::Greater => theirs.leader_id < committed.leader_id,
    };
    let entries = request.entries.iter().map(|entry| entry.log_id);
    request.prev_log_id.into_iter().chain(entries).find(contradicts)
}

/// Describes the fork that a request proves, if any. The log of a deposed leader may differ, so the vote and the commit
/// index are read together.
pub(crate) async fn confirm(raft: &Raft, request: &AppendRequest) -> Option<String> {
    let state = raft.with_raft_state(|state| (*state.vote_ref(), state.local_committed().copied()));
    let (vote, committed) = state.await.ok()?;
    let committed = committed?;
    if injected_bug::is_enabled(InjectedBug::ForkIgnored) {
        return None;
    }
    if request.vote.leader_id < vote.leader_id {
        return None;
    }
    let theirs = contradiction(request, committed)?;
    Some(format!(
        "it has committed index {} in term {}, but its leader's log has index {} in term {}",
        committed.index, committed.leader_id.term, theirs.index, theirs.leader_id.term
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, Vote};

    #[test]
    fn only_an_entry_that_cannot_share_a_log_contradicts() {
        let id = |term, index| LogId::new(LeaderId { term, node_id: 1 }, index);
        for (term, index, contradicts) in [
            (2, 9, false),
            (3, 9, false),
            (4, 9, true),
            (2, 10, true),
            (3, 10, false),
            (4, 10, true),
            (2, 11, true),
            (3, 11, false),
            (4, 11, false),
        ] {
            let request = AppendRequest {
                vote: Vote::new_committed(5, 1),
                prev_log_id: Some(id(term, index)),
                entries: Vec::new(),
                leader_commit: None,
            };
            assert_eq!(
                contradiction(&request, id(3, 10)).is_some(),
                contradicts,
                "{term} {index}"
            );
        }
    }
}
