//! Routes incoming frames: Raft RPCs to the replica that they name, all others to the [`RequestHandler`].

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use env::Env;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderError;
use proto::peer::{self, Frame, JoinReply, JoinRequest, Kind};
use telemetry::Span;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;
use types::injected_bug::{self, InjectedBug};
use types::{BootId, NodeId, PartitionId, ReplicaId};

use super::election_reasons::{ElectionReason, ElectionReasons};
use super::followers::RecentForwarders;
use super::last_logs;
use super::receive::{self, AvailableSpace, SnapshotReceiver};
use super::{CONFIRM_DEAD_TIMEOUT, Registry};
use crate::convert::{self, Malformed};
use crate::fork;
use crate::listener::RequestHandler;
use crate::peer::{FrameHandler, Peers};
use crate::types::{AppendResponse, Raft, TransferRequest, TypeConfig, VoteResponse, last_log_id};

type Reply = BoxFuture<'static, Result<Bytes, Status>>;

/// The frame handler of a node.
pub struct Dispatcher {
    registry: Arc<dyn Registry>,
    requests: Arc<dyn RequestHandler>,
    election_reasons: Arc<ElectionReasons>,
    forwarders: Arc<RecentForwarders>,
    receiver: Arc<SnapshotReceiver>,
    peers: Arc<OnceLock<Weak<Peers>>>,
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the Raft group has stopped: {error}"))
}

impl Dispatcher {
    /// `peers` is set later, once the transport has started. `available_space` limits incoming checkpoints.
    pub fn new(
        registry: Arc<dyn Registry>,
        requests: Arc<dyn RequestHandler>,
        election_reasons: Arc<ElectionReasons>,
        forwarders: Arc<RecentForwarders>,
        env: Env,
        peers: Arc<OnceLock<Weak<Peers>>>,
        available_space: AvailableSpace,
    ) -> Arc<Dispatcher> {
        let receiving = Arc::new(SnapshotReceiver::new(env, available_space));
        tokio::spawn(receive::sweep(Arc::downgrade(&receiving)));
        Arc::new(Dispatcher {
            registry,
            requests,
            election_reasons,
            forwarders,
            receiver: receiving,
            peers,
        })
    }

    fn raft(&self, frame: &Frame) -> Result<(Raft, Arc<dyn storage::PartitionStore>), Status> {
        let partition = PartitionId(frame.partition);
        let replica = ReplicaId(frame.to_replica);
        self.registry.raft(partition, replica).ok_or_else(|| {
            Status::not_found(format!("replica {replica} of partition {partition} is not open"))
        })
    }

    fn report_votes(&self, from: NodeId, body: Bytes) -> Result<Bytes, Status> {
        let request: peer::VoteQueries = convert::decode("vote queries", body)?;
        let report = |query: &peer::VoteQuery| {
            let report = self.registry.report_vote(query);
            if report.read_index != 0 {
                self.forwarders.record(PartitionId(query.partition), from);
            }
            report
        };
        let reports = request.queries.iter().map(report).collect();
        Ok(convert::encode(&peer::VoteReports { reports }))
    }

    fn accept_heartbeats(&self, body: Bytes) -> Result<Bytes, Status> {
        let received_at = Instant::now();
        let request: peer::SharedHeartbeats = convert::decode("shared heartbeats", body)?;
        let accept = |heartbeat| self.registry.accept_heartbeat(heartbeat, received_at);
        let accepted = request.heartbeats.iter().map(accept).collect();
        Ok(convert::encode(&peer::SharedHeartbeatReplies { accepted }))
    }

    fn may_support(&self, at: (PartitionId, ReplicaId), body: &Bytes) -> bool {
        // The vote's own handler reports a malformed request.
        let Ok(request) = convert::decode::<peer::VoteRequest>("vote request", body.clone()) else {
            return true;
        };
        let last = request.last_log_id.unwrap_or_default();
        self.registry
            .may_support(at.0, at.1, (last.term, last.replica, last.index))
    }

    fn group(&self, kind: Kind, frame: Frame) -> Reply {
        let (raft, store) = match self.raft(&frame) {
            Ok(found) => found,
            Err(status) => return std::future::ready(Err(status)).boxed(),
        };
        let at = (PartitionId(frame.partition), ReplicaId(frame.to_replica));
        let receiving = self.receiver.clone();
        let rejection = || self.registry.vote_rejection(at.0, at.1);
        match kind {
            Kind::Append | Kind::Heartbeat => append(raft, frame, at, self.registry.clone()).boxed(),
            Kind::Vote | Kind::PreVote if !self.may_support(at, &frame.body) => {
                let text = "the replica may have lost entries, and the candidate may lack them";
                std::future::ready(Err(Status::unavailable(text))).boxed()
            }
            Kind::Vote => vote(raft, frame.body, rejection(), self.peers.clone()).boxed(),
            Kind::PreVote => pre_vote(raft, frame.body, rejection()).boxed(),
            Kind::TransferLeader => transfer(raft, at, frame.body, self.election_reasons.clone()).boxed(),
            Kind::CheckpointBegin => async move { receiving.begin(at, store, frame.body).await }.boxed(),
            Kind::CheckpointChunk => {
                let handler = self.requests.clone();
                let bytes = frame.body.len();
                async move {
                    let response = receiving.chunk(at, frame.body).await?;
                    // Throttle after writing to keep chunks in order. The late response slows the sender,
                    // whose window is small.
                    handler.throttle_transfer(bytes).await;
                    Ok(response)
                }
                .boxed()
            }
            _ => {
                let handler = self.requests.clone();
                async move { receiving.end(at, raft, handler, frame.body).await }.boxed()
            }
        }
    }
}

async fn append(
    raft: Raft,
    frame: Frame,
    at: (PartitionId, ReplicaId),
    registry: Arc<dyn Registry>,
) -> Result<Bytes, Status> {
    let received_at = Instant::now();
    let request: peer::AppendRequest = convert::decode("append request", frame.body)?;
    let is_prev_acknowledged = request.is_prev_acknowledged;
    let request = convert::append_request_from_proto(request)?;
    let committed = registry.committed(at.0, at.1);
    if committed.is_some_and(|committed| fork::contradiction(&request, committed).is_some())
        && let Some(description) = fork::confirm(&raft, &request).await
    {
        registry.record_fork(at.0, at.1, description);
        return Err(Status::unavailable(
            "the replica has committed entries that its leader lacks",
        ));
    }
    // A one-way append only announces the commit index, which a commit hint may have delivered already.
    if frame.id == 0 && request.entries.is_empty() && request.leader_commit <= committed {
        return Ok(Bytes::new());
    }
    if injected_bug::is_enabled(InjectedBug::FollowerAcksEarly) {
        tokio::spawn(async move { raft.append_entries(request).await });
        return Ok(convert::encode(&convert::append_response_to_proto(
            &AppendResponse::Success,
        )));
    }
    let (prev, last) = (request.prev_log_id, last_log_id(&request));
    let response = AppendResponse::new(raft.append_entries(request).await.map_err(stopped)?, last);
    match (&response, prev) {
        (AppendResponse::Success, _) => registry.record_leader_contact(at.0, at.1, received_at),
        (AppendResponse::Conflict(_), Some(prev)) if is_prev_acknowledged => {
            registry.record_reversion(at.0, at.1, prev)
        }
        _ => {}
    }
    Ok(convert::encode(&convert::append_response_to_proto(&response)))
}

/// Handles a pre-vote request. `rejection` is set during the leader lease of a quiescent group.
async fn pre_vote(raft: Raft, body: Bytes, rejection: Option<VoteResponse>) -> Result<Bytes, Status> {
    let request: peer::VoteRequest = convert::decode("vote request", body)?;
    let request = convert::vote_request_from_proto(&request)?;
    let response = match rejection {
        Some(rejection) => rejection,
        None => raft.pre_vote(request).await.map_err(stopped)?,
    };
    Ok(convert::encode(&convert::vote_response_to_proto(&response)))
}

/// Handles a vote request. The leader lease is bypassed only for a transfer that the leader requested, or if
/// the local failure detector confirms that the leader's process is dead.
async fn vote(
    raft: Raft,
    body: Bytes,
    rejection: Option<VoteResponse>,
    peers: Arc<OnceLock<Weak<Peers>>>,
) -> Result<Bytes, Status> {
    let wire: peer::VoteRequest = convert::decode("vote request", body)?;
    let mut request = convert::vote_request_from_proto(&wire)?;
    let mut bypasses_lease = wire.leadership_transfer;
    if bypasses_lease && !wire.planned {
        let peers = peers.get().and_then(Weak::upgrade);
        let detector = peers.and_then(|peers| peers.detector(NodeId(wire.dead_node)));
        let was_leader = leader_node(&raft).is_none_or(|node| node == NodeId(wire.dead_node));
        bypasses_lease = match detector {
            Some(detector) if was_leader => {
                detector
                    .confirms_dead(BootId(wire.dead_boot_id), CONFIRM_DEAD_TIMEOUT)
                    .await
            }
            Some(_) | None => false,
        };
    }
    if bypasses_lease {
        // openraft bypasses only the lease of the leader that the request names. The second attempt of a quick election
        // cannot name it, and no read relies on a lease.
        let vote = raft.with_raft_state(|state| *state.vote_ref()).await;
        request.leadership_transfer_from = Some(vote.map_err(stopped)?);
    }
    let response = match rejection.filter(|_| !bypasses_lease) {
        Some(rejection) => rejection,
        None => raft.vote(request).await.map_err(stopped)?,
    };
    Ok(convert::encode(&convert::vote_response_to_proto(&response)))
}

/// The node of the group's leader, if this replica knows it.
pub(super) fn leader_node(raft: &Raft) -> Option<NodeId> {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader?;
    metrics
        .membership_config
        .get_node(&leader)
        .map(|node| NodeId(node.node))
}

async fn transfer(
    raft: Raft,
    at: (PartitionId, ReplicaId),
    body: Bytes,
    election_reasons: Arc<ElectionReasons>,
) -> Result<Bytes, Status> {
    let request: peer::TransferRequest = convert::decode("transfer request", body)?;
    let request = convert::transfer_request_from_proto(&request)?;
    if *request.to_node_id() == at.1.0 {
        election_reasons.set(at.0, ElectionReason::Planned);
    }
    match raft
        .handle_transfer_leader(request.clone())
        .await
        .map_err(stopped)?
    {
        Ok(()) => Ok(Bytes::new()),
        // A rejection is encoded as a transfer request with the actual values. Its `to` field selects the
        // error.
        Err(TransferLeaderError::VoteChanged { actual, .. }) => Ok(convert::encode(
            &convert::transfer_request_to_proto(&TransferRequest::new(actual, 1, None)),
        )),
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
            let vote = *request.from_leader();
            Ok(convert::encode(&convert::transfer_request_to_proto(
                &TransferRequest::new(vote, 2, actual),
            )))
        }
    }
}

/// Decodes a rejection that [`transfer`] returned.
pub(super) fn transfer_refusal(
    request: &TransferRequest,
    actual: &peer::TransferRequest,
) -> Result<TransferLeaderError<TypeConfig>, Malformed> {
    let read = convert::transfer_request_from_proto(actual)?;
    Ok(match actual.to {
        1 => TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: *read.from_leader(),
        },
        _ => TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: read.last_log_id().copied(),
        },
    })
}

impl FrameHandler for Dispatcher {
    fn handle(&self, from: NodeId, frame: Frame) -> Reply {
        match Kind::try_from(frame.kind) {
            Ok(
                kind @ (Kind::Append
                | Kind::Heartbeat
                | Kind::Vote
                | Kind::PreVote
                | Kind::TransferLeader
                | Kind::CheckpointBegin
                | Kind::CheckpointChunk
                | Kind::CheckpointEnd),
            ) => self.group(kind, frame),
            Ok(Kind::QueryVotes) => std::future::ready(self.report_votes(from, frame.body)).boxed(),
            Ok(Kind::SharedHeartbeats) => std::future::ready(self.accept_heartbeats(frame.body)).boxed(),
            Ok(Kind::LastLog) => {
                std::future::ready(last_logs::handle_query(self.registry.as_ref(), frame.body)).boxed()
            }
            Ok(kind) => {
                let requests = self.requests.clone();
                let partition = PartitionId(frame.partition);
                if matches!(kind, Kind::Propose | Kind::ReadIndex) {
                    self.forwarders.record(partition, from);
                }
                let span = if frame.trace_context.is_empty() {
                    Span::default()
                } else {
                    requests.start_span(&frame.trace_context)
                };
                async move {
                    let handling = requests.handle(from, kind, partition, frame.body, frame.request_id);
                    span.scope(handling).await
                }
                .boxed()
            }
            Err(_) => {
                let status = Status::unimplemented(format!("frame of unknown kind {}", frame.kind));
                std::future::ready(Err(status)).boxed()
            }
        }
    }

    fn handle_stream(
        &self,
        from: NodeId,
        frame: Frame,
        out: mpsc::Sender<Bytes>,
    ) -> BoxFuture<'static, Result<(), Status>> {
        let requests = self.requests.clone();
        let partition = PartitionId(frame.partition);
        let kind = Kind::try_from(frame.kind).unwrap_or(Kind::Watch);
        async move {
            requests
                .handle_stream(from, kind, partition, frame.body, out)
                .await
        }
        .boxed()
    }

    fn join(&self, request: JoinRequest) -> BoxFuture<'static, Result<JoinReply, Status>> {
        let requests = self.requests.clone();
        async move { requests.join(request).await }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, LogId, Vote};

    #[test]
    fn transfer_rejection_decodes_expected_and_actual() {
        let last = |index| LogId::new(LeaderId { term: 3, node_id: 1 }, index);
        let old_vote = Vote::new_committed(3, 1);
        let new_vote = Vote::new_committed(4, 2);
        let request = TransferRequest::new(old_vote, 2, Some(last(9)));
        let rejection = |to: u64, last_log_id| {
            let rejection =
                convert::transfer_request_to_proto(&TransferRequest::new(new_vote, to, last_log_id));
            transfer_refusal(&request, &rejection).expect("well formed")
        };
        assert_eq!(
            rejection(1, None),
            TransferLeaderError::VoteChanged {
                expected: old_vote,
                actual: new_vote
            }
        );
        assert_eq!(
            rejection(2, Some(last(7))),
            TransferLeaderError::LogNotFlushed {
                expected: Some(last(9)),
                actual: Some(last(7))
            }
        );
    }
}
