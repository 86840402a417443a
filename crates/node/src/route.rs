//! Routes requests to a partition's leader, in at most one hop, and retries them while that is safe.
//!
//! A write must not be applied twice. Module `attempt` gives the retry rules and their invariants. A forwarded
//! write succeeds only once a serving local replica has applied it too, so a client reads its own writes.

mod listing;
mod read;
mod renew;
mod slot;
mod stream;
mod write;

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use machine::QueryResponse;
use machine::outcome::Reply;
use machine::record::meta::Location;
use prost::Message;
use proto::peer::Kind;
use tokio::time::Instant;
use types::{NodeId, PartitionId, ReplicaId};

use crate::admin::handle_admin;
use crate::attempt::{ATTEMPT_TIMEOUT, AttemptError};
use crate::core::Core;
use crate::error::ServerError;
use crate::leaders::Leader;
use crate::reads::Reservation;
use crate::request;

/// The result of a write that was committed and applied.
#[derive(Debug, Clone, PartialEq)]
pub struct Proposed {
    /// Where [`Core::propose`] has found the command's slot.
    pub location: Location,
    /// Term of the entry.
    pub term: u64,
    /// The replica that led that term.
    pub leader: ReplicaId,
    /// Log index of the entry.
    pub index: u64,
    /// The state machine's reply. [`Core::propose`] returns a refusal as [`ServerError::Refused`] instead.
    pub reply: Reply,
}

/// The result of a read.
#[derive(Debug, Clone)]
pub struct Queried {
    /// Where [`Core::query`] has found the query's slot.
    pub location: Location,
    /// The term known to the replica that served the read.
    pub term: u64,
    /// A lower bound on the log index that the replica had applied.
    pub index: u64,
    /// The state machine's response. [`Core::query`] returns a refusal as [`ServerError::Refused`] instead.
    pub response: QueryResponse,
    /// The response's share of the node's memory for reads. Keep it until the response has been sent.
    pub memory: Option<Reservation>,
}

/// Maximum delay before the leader is looked up again. A leader change ends the wait immediately.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(25);

/// How to proceed after an attempt whose outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RetryPolicy {
    /// The request has no effect, so retry it.
    Read,
    /// The request is idempotent or deduplicated. Retry it, but remember that it may have been applied.
    Idempotent,
    /// The request must not be applied twice, so fail.
    Never,
}

/// The destination of one attempt.
enum Target {
    Local(Box<raft::Replica>),
    Remote(NodeId),
    Unknown,
}

impl Core {
    /// Calls `attempt` with the presumed leader until it succeeds, fails permanently, or the deadline passes.
    /// Returns `NoLeader` only if the request had no effect.
    async fn with_leader<T, F>(
        &self,
        partition: PartitionId,
        policy: RetryPolicy,
        mut attempt: impl FnMut(Target, Duration) -> F,
    ) -> Result<T, ServerError>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        let deadline = self.request_deadline();
        let mut changes = self.leaders.changes();
        let mut attempt_index = 0;
        let mut maybe_applied = false;
        loop {
            changes.mark_unchanged();
            let mut remaining = deadline.saturating_duration_since(Instant::now());
            if policy != RetryPolicy::Never {
                // Do not spend the whole deadline on an unreachable leader. It may have been replaced.
                remaining = remaining.min(ATTEMPT_TIMEOUT);
            }
            let target = self
                .select_target(partition, attempt_index)
                .map_err(|error| client_error(error, maybe_applied))?;
            attempt_index += 1;
            let peer = match &target {
                Target::Remote(node) => Some(*node),
                Target::Local(_) | Target::Unknown => None,
            };
            let result = tokio::select! {
                biased;
                result = attempt(target, remaining) => result,
                () = self.leader_replaced(partition, peer) => Err(AttemptError::Unknown(
                    "the previous leader is unreachable and a new leader has been elected".into(),
                )),
            };
            let failed = match result {
                Ok(value) => return Ok(value),
                Err(failed) => failed,
            };
            let (hint, text) = match failed {
                AttemptError::Final(error) => return Err(client_error(error, maybe_applied)),
                AttemptError::Unknown(text) if policy == RetryPolicy::Never => {
                    return Err(ServerError::Timeout { text });
                }
                AttemptError::Unknown(text) => {
                    maybe_applied |= policy == RetryPolicy::Idempotent;
                    (None, text)
                }
                AttemptError::NotExecuted { leader, text } => (leader, text),
            };
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(client_error(
                    ServerError::NoLeader { partition, text },
                    maybe_applied,
                ));
            }
            self.leaders.hint(partition, hint, self.is_local(partition));
            // Retry immediately only if the next attempt goes to another node, to avoid a busy loop.
            let elsewhere = self.leaders.is_hint_adopted(partition, hint, self.node);
            if !elsewhere || self.is_local(partition) {
                let _ = tokio::time::timeout(remaining.min(LEADER_RETRY_DELAY), changes.changed()).await;
            }
        }
    }

    /// Completes once `peer` is both unreachable and no longer the leader, so that waiting for its
    /// response is pointless. A node that transfers its leadership is still reachable and reports the
    /// request's outcome itself.
    async fn leader_replaced(&self, partition: PartitionId, peer: Option<NodeId>) {
        let mut changes = self.leaders.changes();
        while let Some(peer) = peer {
            if self.leaders.get(partition).node.is_none_or(|node| node == peer) {
                // The sender lives as long as this node.
                let _ = changes.changed().await;
            } else if self.raft().is_silent(peer) {
                return;
            } else {
                tokio::time::sleep(LEADER_RETRY_DELAY).await;
            }
        }
        std::future::pending().await
    }

    /// Returns the earlier of the client's deadline and this node's request timeout.
    fn request_deadline(&self) -> Instant {
        let deadline = Instant::now() + self.timeout;
        request::deadline().map_or(deadline, |client_deadline| client_deadline.min(deadline))
    }

    /// Selects the destination of an attempt: the cached leader or, if none is known and no local replica
    /// will report one, each of the other replicas' nodes in turn.
    fn select_target(&self, partition: PartitionId, attempt_index: usize) -> Result<Target, ServerError> {
        if self.raft.get().is_none() {
            return Err(ServerError::Unavailable {
                text: "this node is starting".into(),
            });
        }
        if attempt_index > 0 && self.map_index.read().map.is_retired(partition) {
            return Err(ServerError::UnknownPartition { partition });
        }
        let known = self.leaders.get(partition);
        let replica = self.replica(partition);
        match (known.node, replica) {
            (Some(node), Some(replica)) if node == self.node => Ok(Target::Local(Box::new(replica))),
            (Some(node), _) if node != self.node => Ok(Target::Remote(node)),
            (None, Some(_)) if self.is_local(partition) || partition == PartitionId::META => {
                Ok(Target::Unknown)
            }
            _ => {
                let names = self.map_index.read().clone();
                let found = names.map.partitions.iter().find(|found| found.id == partition.0);
                let Some(found) = found else {
                    if names.map.cluster.is_none() {
                        return Err(ServerError::Unavailable {
                            text: "this node has not yet received the cluster map".into(),
                        });
                    }
                    return Err(ServerError::UnknownPartition { partition });
                };
                let nodes: Vec<u64> = found
                    .replicas
                    .iter()
                    .map(|r| r.node)
                    .filter(|node| *node != self.node.0)
                    .collect();
                Ok(nodes
                    .get(attempt_index % nodes.len().max(1))
                    .map_or(Target::Unknown, |node| Target::Remote(NodeId(*node))))
            }
        }
    }

    async fn send(
        &self,
        node: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        remaining: Duration,
    ) -> Result<Bytes, AttemptError> {
        let result = self
            .raft()
            .request(node, kind, partition, body, request::id(), remaining)
            .await;
        result.map_err(|error| AttemptError::from_request(partition, node, error))
    }

    /// Caches `node` as the leader after it has served a leader-only request, unless a local replica tracks
    /// that.
    fn record_leader(&self, partition: PartitionId, node: NodeId, term: u64) {
        let leader = Leader {
            node: Some(node),
            term,
            is_local: false,
        };
        // The leader is almost always cached already. Checking first avoids a write lock and wake-ups.
        if self.leaders.get(partition) != leader && !self.is_local(partition) {
            self.leaders.record_response(partition, leader);
        }
    }

    /// Like [`Core::leader`], but contacts the partition if this node has no serving replica of it. Returns
    /// `None` if there is no response within `limit`.
    pub async fn find_leader(&self, partition: PartitionId, limit: Duration) -> Option<(NodeId, u64)> {
        if !self.is_local(partition) {
            let pending = tokio::time::timeout(limit, self.read_index(partition)).await;
            pending.ok()?.ok()?;
        }
        self.leader(partition)
    }

    /// Transfers leadership of a partition to a node, which must hold a voting, caught-up replica.
    pub async fn transfer_leader(&self, partition: PartitionId, to: NodeId) -> Result<(), ServerError> {
        let map = self.map();
        let found = map.partitions.iter().find(|found| found.id == partition.0);
        let replica = found
            .ok_or(ServerError::UnknownPartition { partition })?
            .replicas
            .iter()
            .find(|replica| replica.node == to.0 && replica.voter)
            .map(|replica| ReplicaId(replica.id))
            .ok_or_else(|| ServerError::Invalid {
                text: format!("node {to} holds no voting replica of partition {partition}"),
            })?;
        let ask = proto::peer::AdminAsk {
            ask: Some(proto::peer::admin_ask::Ask::TransferTo(replica.0)),
        };
        let body = Bytes::from(ask.encode_to_vec());
        self.with_leader(partition, RetryPolicy::Idempotent, |target, remaining| {
            let body = body.clone();
            async move {
                match target {
                    Target::Local(_) if self.node == to => Ok(()),
                    // The cached leader may have died.
                    Target::Remote(node) if node == to => self
                        .send(node, Kind::ReadIndex, partition, Bytes::new(), remaining)
                        .await
                        .map(|_| ()),
                    Target::Local(_) => handle_admin(self, Kind::Admin, partition, body).await.map(|_| ()),
                    Target::Remote(node) => self
                        .send(node, Kind::Admin, partition, body, remaining)
                        .await
                        .map(|_| ()),
                    Target::Unknown => Err(unknown_leader()),
                }
            }
        })
        .await
    }

    /// Sends an administrative request to one node, which may be this one, without retrying.
    pub async fn admin_request(
        &self,
        node: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<Bytes, ServerError> {
        if node == self.node {
            return handle_admin(self, kind, partition, body)
                .await
                .map_err(|e| into_server_error(partition, e));
        }
        self.send(node, kind, partition, body, self.timeout)
            .await
            .map_err(|error| into_server_error(partition, error))
    }
}

fn unknown_leader() -> AttemptError {
    AttemptError::NotExecuted {
        leader: None,
        text: "no leader is known; an election may be in progress".into(),
    }
}

/// Makes sure that an error does not promise "not executed" if an earlier attempt may have been applied.
fn client_error(error: ServerError, maybe_applied: bool) -> ServerError {
    if maybe_applied { error.after_write() } else { error }
}

/// Converts the error of an attempt that will not be retried.
pub(crate) fn into_server_error(partition: PartitionId, failed: AttemptError) -> ServerError {
    match failed {
        AttemptError::Final(error) => error,
        AttemptError::Unknown(text) => ServerError::Timeout { text },
        AttemptError::NotExecuted { text, .. } => ServerError::NoLeader { partition, text },
    }
}
