//! The openraft type configuration (ids, log entries, responses) and aliases for the types derived from it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use machine::Outcome;
use openraft::RaftTypeConfig;
use openraft::raft::AppendError;
use storage::{Checkpoint, IncomingCheckpoint};
use telemetry::Span;
use tokio::sync::OwnedSemaphorePermit;

use crate::offers::ActiveOffer;
use crate::state_machine::StateMachine;

/// The payload of a normal log entry: an encoded [`machine::Batch`].
#[derive(Clone, PartialEq, Eq, Default)]
pub struct EncodedBatch(pub Bytes);

impl fmt::Debug for EncodedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.0.len())
    }
}

impl fmt::Display for EncodedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.0.len())
    }
}

/// The node that hosts a replica. Addresses are stored in the meta partition, not in the Raft membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaNode {
    /// The node id.
    pub node: u64,
}

/// Delivers the result of one proposal. The callback runs in the apply loop and must not block.
pub struct ProposalResponder<T> {
    callback: Box<dyn FnOnce(T) + Send>,
    /// Released as soon as the entry is committed.
    uncommitted: Option<OwnedSemaphorePermit>,
    /// The current spans of the entry's sampled commands.
    phases: Vec<Span>,
}

impl<T> ProposalResponder<T> {
    /// Creates a responder that passes the result to `callback`.
    pub fn new(callback: impl FnOnce(T) + Send + 'static) -> Self {
        ProposalResponder {
            callback: Box::new(callback),
            uncommitted: None,
            phases: Vec::new(),
        }
    }

    /// Holds `permit` until the entry is committed or the proposal fails.
    pub(crate) fn with_permit(self, permit: OwnedSemaphorePermit) -> Self {
        ProposalResponder {
            uncommitted: Some(permit),
            ..self
        }
    }

    /// Ends `phases` when the entry is committed, and records its apply after each.
    pub(crate) fn with_phases(self, phases: Vec<Span>) -> Self {
        ProposalResponder { phases, ..self }
    }
}

impl<T: openraft::OptionalSend + 'static> openraft::raft::responder::Responder<TypeConfig, T>
    for ProposalResponder<T>
{
    fn on_commit(&mut self, _: LogId) {
        self.uncommitted = None;
        self.phases
            .iter_mut()
            .for_each(|phase| phase.advance("raft.apply"));
    }

    fn on_complete(self, result: T) {
        drop(self.phases);
        (self.callback)(result);
    }
}

/// The openraft type configuration. It is written by hand because the macro cannot override `Responder`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

#[allow(deprecated)]
impl RaftTypeConfig for TypeConfig {
    type D = EncodedBatch;
    /// Shared between the waiting proposals and the [`crate::ApplyListener`].
    type R = Arc<Outcome>;
    /// A [`types::ReplicaId`].
    type NodeId = u64;
    type Node = ReplicaNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, ReplicaNode>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = crate::runtime::Runtime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// An [`AppendResult`] as it is sent, without the log ids that the leader knows from its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendResponse {
    /// All entries were accepted.
    Success,
    /// Only the entries up to this one were accepted.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry before the new ones.
    Conflict(Option<ConflictHint>),
    /// The follower has seen this higher vote.
    HigherVote(Vote),
}

impl AppendResponse {
    /// Converts the result of a request whose last entry, or else whose previous entry, is `last`.
    pub(crate) fn new(result: AppendResult, last: Option<LogId>) -> AppendResponse {
        match result {
            Ok(matching) if matching == last => AppendResponse::Success,
            Ok(matching) => AppendResponse::PartialSuccess(matching),
            Err(AppendError::Conflict { hint, .. }) => AppendResponse::Conflict(hint),
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

/// The log id up to which a follower matches its leader if it accepts `request`.
pub(crate) fn last_log_id(request: &AppendRequest) -> Option<LogId> {
    let last_entry = request.entries.last().map(|entry| entry.log_id);
    last_entry.or(request.prev_log_id)
}

/// The data of a Raft snapshot that is being sent or installed.
pub enum SnapshotData {
    /// A checkpoint of the local state, to be sent to a peer.
    Local(Arc<dyn Checkpoint>),
    /// A snapshot in the repository, which the receiving replica downloads itself.
    Repository(ActiveOffer),
    /// A fully received checkpoint, ready to be installed.
    Received(Box<dyn IncomingCheckpoint>),
    /// The result of building a snapshot: the local state was flushed, and there is nothing to send.
    Flushed,
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotData::Local(_) => write!(f, "local checkpoint"),
            SnapshotData::Repository(_) => write!(f, "repository snapshot"),
            SnapshotData::Received(_) => write!(f, "received checkpoint"),
            SnapshotData::Flushed => write!(f, "flushed state"),
        }
    }
}

/// Handle to one Raft group.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;
/// A term and its leader. A term can have two leaders, of which only one can commit.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
/// The metrics that a group publishes.
pub type Metrics = openraft::RaftMetrics<TypeConfig>;
/// The leader id and index of a log entry.
pub type LogId = openraft::LogId<LeaderId>;
/// A vote for a leader id. It is committed once a quorum has granted it.
pub type Vote = openraft::Vote<LeaderId>;
/// The payload of a log entry.
pub type Payload = openraft::EntryPayload<EncodedBatch, Membership>;
/// One log entry.
pub type Entry = openraft::Entry<LeaderId, Payload>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, ReplicaNode>;
/// A membership and the id of the log entry that set it.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
/// The last log id and the membership that a snapshot includes.
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
/// Snapshot metadata and data.
pub type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotData>;
/// The node of each member, by replica id.
pub type Members = BTreeMap<u64, ReplicaNode>;
/// A RequestVote request.
pub type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
/// A RequestVote response.
pub type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
/// An AppendEntries request, which is also used for heartbeats.
pub type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
/// The last entry that matches after an AppendEntries request, or why the request was rejected.
pub type AppendResult = openraft::raft::AppendResult<TypeConfig>;
/// Samples of a follower's log, from which the leader chooses its next probe.
pub type ConflictHint = openraft::raft::ConflictHint<TypeConfig>;
/// A leadership transfer request.
pub type TransferRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;

#[cfg(test)]
mod tests {
    use openraft::raft::responder::Responder;
    use tokio::sync::{Semaphore, oneshot};

    use super::*;

    #[test]
    fn responder_releases_permit_on_commit_and_responds_on_apply() {
        let permits = Arc::new(Semaphore::new(1));
        let (sender, mut receiver) = oneshot::channel();
        let permit = permits
            .clone()
            .try_acquire_owned()
            .expect("a permit is available");
        let respond =
            ProposalResponder::new(move |result: u64| sender.send(result).expect("the receiver is alive"));
        let mut respond = respond.with_permit(permit);
        assert_eq!(permits.available_permits(), 0);
        let leader_id = LeaderId { term: 1, node_id: 1 };
        respond.on_commit(LogId { leader_id, index: 5 });
        assert_eq!(permits.available_permits(), 1);
        assert!(receiver.try_recv().is_err());
        respond.on_complete(7);
        assert_eq!(receiver.try_recv(), Ok(7));
    }
}
