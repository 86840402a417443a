//! Shortens a new leader's search for its followers' match indexes, using the log ids in their vote
//! responses.
//!
//! openraft finds the last entry that a follower shares with a new leader by binary search. Each probe is a
//! round trip, a log of 50,000 entries takes twelve, and nothing commits in the meantime. A replica that has
//! granted its vote accepts no entries from earlier leaders, so the log id that it reported remains valid and
//! most probes can be answered locally.
//!
//! Invariant: a local answer never counts as contact with the follower, since ReadIndex and the leader lease
//! depend on real contact.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use types::ReplicaId;

use crate::types::{AppendRequest, LeaderId, LogId, VoteRequest, VoteResponse};

/// The log positions that the voters of one group reported when they granted their votes.
#[derive(Default)]
pub(super) struct VoterLogs(Mutex<BTreeMap<ReplicaId, VoterLog>>);

struct VoterLog {
    /// The candidate that received the vote.
    candidate: LeaderId,
    /// Index of the voter's last entry, which the candidate also has.
    last_index: u64,
    /// The highest index that was answered locally.
    answered_index: u64,
}

impl VoterLogs {
    /// Records a voter's response if it granted the vote and its log is a prefix of the candidate's.
    pub(super) fn record_vote(&self, voter: ReplicaId, request: &VoteRequest, response: &VoteResponse) {
        let (Some(own), Some(voter_last)) = (request.last_log_id, response.last_log_id) else {
            return;
        };
        // Two logs that end in entries from the same leader are identical up to the shorter one's end.
        let is_known = own.leader_id == voter_last.leader_id && voter_last.index <= own.index;
        if response.vote_granted && response.vote == request.vote && is_known {
            let log = VoterLog {
                candidate: request.vote.leader_id,
                last_index: voter_last.index,
                answered_index: 0,
            };
            self.0.lock().insert(voter, log);
        }
    }

    /// Answers a probe for entries that the member is known to have. Only the entry before them is confirmed,
    /// because openraft would take more for a real response. Each probe is answered once, so a repeated probe
    /// reaches the member and exposes any mismatch.
    pub(super) fn answer_probe(&self, member: ReplicaId, request: &AppendRequest) -> Option<LogId> {
        let (before, last) = (request.prev_log_id?, request.entries.last()?.log_id);
        let mut logs = self.0.lock();
        let log = logs.get_mut(&member)?;
        let has_entries = log.candidate == request.vote.leader_id && last.index <= log.last_index;
        if !has_entries || before.index <= log.answered_index {
            return None;
        }
        log.answered_index = before.index;
        Some(before)
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::types::{Entry, Vote};

    const VOTER: ReplicaId = ReplicaId(2);

    fn id(term: u64, index: u64) -> LogId {
        LogId {
            leader_id: LeaderId { term, node_id: 1 },
            index,
        }
    }

    /// A voter whose log ends at `voter_last` responds in `term` to a candidate whose log ends at term 3,
    /// index 100.
    fn after_vote(term: u64, voter_last: LogId, vote_granted: bool) -> VoterLogs {
        let vote = Vote::new(term, 1);
        let response = VoteResponse {
            vote,
            vote_granted,
            last_log_id: Some(voter_last),
        };
        let all = VoterLogs::default();
        all.record_vote(VOTER, &VoteRequest::new(vote, Some(id(3, 100))), &response);
        all
    }

    /// A probe with the eight entries after index `before`.
    fn probe(term: u64, before: u64) -> AppendRequest {
        let entry = |index| Entry {
            log_id: id(3, index),
            payload: EntryPayload::Blank,
        };
        AppendRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: Some(id(3, before)),
            entries: (before + 1..=before + 8).map(entry).collect(),
            leader_commit: None,
        }
    }

    #[test]
    fn probe_within_voter_log_is_answered_locally_once() {
        let all = after_vote(4, id(3, 90), true);
        assert_eq!(all.answer_probe(VOTER, &probe(4, 50)), Some(id(3, 50)));
        assert_eq!(all.answer_probe(VOTER, &probe(4, 50)), None, "repeated probe");
        assert_eq!(all.answer_probe(VOTER, &probe(4, 82)), Some(id(3, 82)));
        assert_eq!(
            all.answer_probe(VOTER, &probe(4, 83)),
            None,
            "past the voter's log"
        );
        assert_eq!(
            all.answer_probe(ReplicaId(3), &probe(4, 50)),
            None,
            "did not vote"
        );
    }

    #[test]
    fn probe_is_sent_unless_logs_provably_match() {
        let check = |reason: &str, all: VoterLogs, term| {
            assert_eq!(all.answer_probe(VOTER, &probe(term, 50)), None, "{reason}")
        };
        check("vote not granted", after_vote(4, id(3, 90), false), 4);
        check("a vote for another term", after_vote(4, id(3, 90), true), 5);
        check(
            "a last entry from another leader",
            after_vote(4, id(2, 90), true),
            4,
        );
        check(
            "a longer log than the leader's",
            after_vote(4, id(3, 101), true),
            4,
        );
    }
}
