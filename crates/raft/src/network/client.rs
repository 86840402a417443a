//! The RPC client from one local replica to one remote replica.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{AppendError, SnapshotResponse, TransferLeaderResponse};
use proto::peer::{self, Kind, Lane};
use tokio::time::Instant;
use tonic::Code;
use types::{NodeId, PartitionId, ReplicaId};

use super::election_reasons::ElectionReason;
use super::followers::{AckState, Follower, Followers};
use super::pipeline::Pipeline;
use super::{APPEND_TIMEOUT, MIN_CONTROL_TIMEOUT, Network, checkpoint};
use crate::RequestError;
use crate::convert;
use crate::peer::{Reply, frame};
use crate::storage_errors::StorageErrorHandler;
use crate::types::{
    AppendRequest, AppendResponse, AppendResult, LogId, Snapshot, SnapshotData, SnapshotMeta,
    TransferRequest, TypeConfig, Vote, VoteRequest, VoteResponse, last_log_id,
};

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// Implements openraft's network interface for one target replica.
pub struct GroupClient {
    pub(super) network: Arc<Network>,
    pub(super) partition: PartitionId,
    pub(super) own: ReplicaId,
    pub(super) errors: Arc<StorageErrorHandler>,
    pub(super) target: ReplicaId,
    pub(super) node: NodeId,
    pub(super) followers: Arc<Followers>,
    /// The replication state of the target. `None` for a heartbeat client, which uses the control lane.
    pub(super) follower: Option<Follower>,
}

/// Maps a request error for openraft. Requests that certainly did not reach the replica make it back off.
pub(super) fn rpc_error(error: RequestError) -> RPCError<TypeConfig> {
    match error {
        RequestError::NotSent(text) => RPCError::Unreachable(Unreachable::from_string(text)),
        RequestError::Refused {
            code: Code::NotFound | Code::Unavailable,
            text,
        } => RPCError::Unreachable(Unreachable::from_string(text)),
        RequestError::Refused { text, .. } => RPCError::Network(NetworkError::from_string(text)),
        RequestError::Unknown(text) => RPCError::Network(NetworkError::from_string(text)),
    }
}

pub(super) fn malformed(error: convert::Malformed) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&error))
}

/// Decodes the response to an append of the entries after `prev` up to `last`.
pub(super) fn append_result(response: Bytes, prev: Option<LogId>, last: Option<LogId>) -> Rpc<AppendResult> {
    let response = convert::decode("append response", response).map_err(malformed)?;
    Ok(
        match convert::append_response_from_proto(&response).map_err(malformed)? {
            AppendResponse::Success => Ok(last),
            AppendResponse::PartialSuccess(matching) => Ok(matching),
            AppendResponse::Conflict(hint) => {
                let text = "conflict reported for an append without a previous log id";
                let log_id = prev.ok_or_else(|| RPCError::Network(NetworkError::from_string(text)))?;
                Err(AppendError::Conflict { log_id, hint })
            }
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        },
    )
}

impl GroupClient {
    pub(super) fn begin(&self, lane: Lane, kind: Kind, body: Bytes) -> Result<Reply, RequestError> {
        let frame = frame(kind, self.partition, self.target, self.own, body);
        self.network.peers.begin(self.node, lane, frame)
    }

    pub(super) async fn call(
        &self,
        lane: Lane,
        kind: Kind,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RequestError> {
        self.begin(lane, kind, body)?.within(limit).await
    }

    /// Encodes an append that is about to be sent.
    pub(super) fn encode_append(&self, request: &AppendRequest) -> Bytes {
        self.followers.announce_commit(request.leader_commit);
        convert::encode(&peer::AppendRequest {
            is_prev_acknowledged: self.followers.has_acknowledged_prev(self.target, request),
            ..convert::append_request_to_proto(request)
        })
    }

    /// Sends an empty append that gets no response. If it is lost, the next heartbeat has the commit index too.
    pub(super) fn notify_commit(&self, request: &AppendRequest) {
        let body = self.encode_append(request);
        let frame = frame(Kind::Append, self.partition, self.target, self.own, body);
        let _ = self.network.peers.one_way(self.node, Lane::Log, frame);
    }

    /// Publishes this follower's acknowledgement state to the other clients of the group.
    pub(super) fn set_ack_state(&self, state: AckState) {
        if let Some(follower) = &self.follower {
            follower.set(state);
        }
    }

    /// Whether appends to this follower may be delayed and batched.
    pub(super) fn may_batch(&self, now: Instant) -> bool {
        let batches = |follower: &Follower| follower.may_batch(now);
        self.follower.as_ref().is_some_and(batches)
            && !self.network.forwarders.is_recent(self.partition, self.node, now)
    }

    /// Sends a snapshot and returns the receiver's vote.
    ///
    /// If the receiver is unreachable or rejects the probe, the snapshot is released before waiting for it:
    /// the wait can last days, and a checkpoint and the log after it can pin a lot of disk space. Once the
    /// receiver is ready, this returns an error so that openraft retries with a fresh snapshot.
    async fn send_snapshot(
        &self,
        vote: Vote,
        meta: &SnapshotMeta,
        state: SnapshotData,
    ) -> Result<Vote, StreamingError<TypeConfig>> {
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let retention = self.network.transfers.begin(self.partition, self.target, index);
        let size_bytes = match &state {
            SnapshotData::Repository(offered) => offered.offer.size_bytes,
            _ => self.network.transfers.last_size(self.partition, self.target),
        };
        if let Err(error) = checkpoint::probe(self, &vote, meta, size_bytes).await {
            tracing::info!(node = %self.node, partition = %self.partition, %error, "peer cannot accept a checkpoint yet; waiting");
            drop((retention, state));
            checkpoint::wait_until_accepted(self, &vote, meta).await;
            let text = "the peer is ready for a checkpoint; retry with a fresh one";
            return Err(StreamingError::Unreachable(Unreachable::from_string(text)));
        }
        let vote = match state {
            SnapshotData::Local(checkpoint) => checkpoint::send(self, vote, meta, checkpoint).await?,
            SnapshotData::Repository(offered) => checkpoint::send_offer(self, vote, meta, &offered).await?,
            SnapshotData::Received(_) | SnapshotData::Flushed => {
                let text = "only a local checkpoint can be sent";
                return Err(StreamingError::Network(NetworkError::from_string(text)));
            }
        };
        retention.installed();
        Ok(vote)
    }

    async fn control(&self, kind: Kind, body: Bytes, option: &RPCOption) -> Rpc<Bytes> {
        let limit = option.soft_ttl().max(MIN_CONTROL_TIMEOUT);
        self.call(Lane::Control, kind, body, limit)
            .await
            .map_err(rpc_error)
    }
}

impl RaftNetworkV2<TypeConfig> for GroupClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, rpc: AppendRequest, option: RPCOption) -> Rpc<AppendResult> {
        let body = self.encode_append(&rpc);
        let response = match self.follower {
            None => self.control(Kind::Heartbeat, body, &option).await?,
            Some(_) => {
                let limit = option.soft_ttl().max(APPEND_TIMEOUT);
                self.call(Lane::Log, Kind::Append, body, limit)
                    .await
                    .map_err(rpc_error)?
            }
        };
        append_result(response, rpc.prev_log_id, last_log_id(&rpc))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult>>>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        if self.follower.is_none() {
            return stream_append_sequential(self, input, option);
        }
        let limit = option.soft_ttl().max(APPEND_TIMEOUT);
        let pipeline: BoxStream<'s, _> = Box::pin(Pipeline::new(self, input, limit));
        Box::pin(std::future::ready(Ok(pipeline)))
    }

    async fn vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Rpc<VoteResponse> {
        let mut request = convert::vote_request_to_proto(&rpc);
        if request.leadership_transfer {
            match self.network.election_reasons.get(self.partition) {
                Some(ElectionReason::Planned) => request.planned = true,
                Some(ElectionReason::Dead(node, boot)) => {
                    request.dead_node = node.0;
                    request.dead_boot_id = boot.0;
                }
                None => request.leadership_transfer = false,
            }
        }
        let response = self
            .control(Kind::Vote, convert::encode(&request), &option)
            .await?;
        let response = convert::decode("vote response", response).map_err(malformed)?;
        convert::vote_response_from_proto(&response).map_err(malformed)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Rpc<VoteResponse> {
        let body = convert::encode(&convert::vote_request_to_proto(&rpc));
        let response = self.control(Kind::PreVote, body, &option).await?;
        let response = convert::decode("vote response", response).map_err(malformed)?;
        convert::vote_response_from_proto(&response).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, &snapshot.meta, snapshot.snapshot) => Ok(SnapshotResponse::new(sent?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferRequest,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let body = convert::encode(&convert::transfer_request_to_proto(&request));
        let limit = option.hard_ttl().max(MIN_CONTROL_TIMEOUT);
        let response = self
            .call(Lane::Control, Kind::TransferLeader, body, limit)
            .await
            .map_err(rpc_error)?;
        let refusal: Option<peer::TransferRequest> = if response.is_empty() {
            None
        } else {
            Some(convert::decode("transfer response", response).map_err(malformed)?)
        };
        Ok(match refusal {
            None => Ok(()),
            Some(actual) => Err(super::dispatch::transfer_refusal(&request, &actual).map_err(malformed)?),
        })
    }

    fn backoff(&self) -> Option<Backoff> {
        let mut delays = proto::Backoff::new(Duration::from_millis(20), Duration::from_millis(320));
        let rng = self.network.env.rng.clone();
        Some(Backoff::new(std::iter::repeat_with(move || {
            delays.next_delay_with(rng.next_u64())
        })))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::scripted_peer::{Sender, never};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn backoff_is_exponential_and_capped() {
        let client = Sender::to(|_, _| never()).await.client(2).await;
        let waits = client.backoff().expect("a backoff").take(7);
        for (wait, limit) in waits.zip([20, 40, 80, 160, 320, 320, 320]) {
            assert!(
                (limit / 2..=limit).contains(&wait.as_millis()),
                "{wait:?} of {limit} ms"
            );
        }
    }
}
