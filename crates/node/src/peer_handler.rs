//! Serves requests from other nodes. A forwarded request is either served by the local replica or rejected
//! with a leader hint. It is never forwarded again, so no request takes more than one hop.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use machine::{Command, Query};
use prost::Message;
use proto::peer::{self, Kind};
use storage::IncomingCheckpoint;
use telemetry::Span;
use tokio::sync::mpsc;
use tonic::Status;
use types::{NodeId, PartitionId, limits};

use crate::admin::{decode, handle_admin, invalid, no_replica};
use crate::attempt::AttemptError;
use crate::core::Core;
use crate::hooks::{PeerStream, StateSource};
use crate::transfers::TransferThrottle;
use crate::{reads, request};

/// Maximum size of the response to a forwarded write.
const MAX_RESPONSE_BYTES: usize = raft::FRAME_BYTES_MAX - 64;
/// A response holds the key-values plus per-operation overhead, which the request's size bounds.
const _: () = assert!(
    limits::WRITE_BUDGET_BYTES + (limits::REQUEST_BYTES as u64) < MAX_RESPONSE_BYTES as u64,
    "the response to a committed write must fit in a peer frame"
);

/// The kernel's implementation of [`raft::RequestHandler`].
pub struct PeerHandler {
    core: Weak<Core>,
    transfers: Arc<TransferThrottle>,
    streams: BTreeMap<Kind, Box<dyn PeerStream>>,
    state_source: Option<Arc<dyn StateSource>>,
}

impl PeerHandler {
    /// Creates a handler. `transfer_bytes_per_second` is passed to [`TransferThrottle::new`].
    pub fn new(
        core: &Arc<Core>,
        transfer_bytes_per_second: u64,
        streams: BTreeMap<Kind, Box<dyn PeerStream>>,
        state_source: Option<Arc<dyn StateSource>>,
    ) -> PeerHandler {
        let transfers = TransferThrottle::new(
            core.env.clock.clone(),
            core.metrics.clone(),
            transfer_bytes_per_second,
        );
        PeerHandler {
            transfers: Arc::new(transfers),
            core: Arc::downgrade(core),
            streams,
            state_source,
        }
    }

    fn core(&self) -> Result<Arc<Core>, Status> {
        self.core
            .upgrade()
            .ok_or_else(|| Status::failed_precondition("0 the node is stopping"))
    }
}

#[async_trait]
impl raft::RequestHandler for PeerHandler {
    async fn handle(
        &self,
        from: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        request_id: Bytes,
    ) -> Result<Bytes, Status> {
        let core = self.core()?;
        let result = match kind {
            Kind::Propose => propose(&core, partition, body).await,
            Kind::Query => query(&core, partition, body).await,
            Kind::ReadIndex => read_index(&core, partition).await,
            Kind::Status | Kind::Admin => handle_admin(&core, kind, partition, body).await,
            other => Err(invalid(format!("{} is not a request", other.as_str_name()))),
        };
        tracing::debug!(
            request = request::display_id(&request_id),
            %from,
            kind = kind.as_str_name(),
            %partition,
            failed = result.as_ref().err().map(tracing::field::debug),
            "handled peer request"
        );
        result.map_err(|failed| failed.to_wire())
    }

    fn start_span(&self, trace_context: &[u8]) -> Span {
        let start = |core: Arc<Core>| core.tracer().follow_encoded("peer.serve", trace_context);
        self.core.upgrade().map(start).unwrap_or_default()
    }

    async fn handle_stream(
        &self,
        _: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        let core = self.core()?;
        match self.streams.get(&kind) {
            None => Err(invalid(format!("{} is not a stream", kind.as_str_name())).to_wire()),
            Some(_) if !core.is_local(partition) => Err(no_replica().to_wire()),
            Some(stream) => stream.serve(partition, body, out).await,
        }
    }

    async fn join(&self, request: peer::JoinRequest) -> Result<peer::JoinReply, Status> {
        let core = self.core()?;
        crate::join::admit(&core, request).await
    }

    fn log_hold(&self, partition: PartitionId) -> Option<raft::LogHold> {
        let core = self.core.upgrade()?;
        core.hooks().find_map(|hooks| hooks.log_hold(partition))
    }

    fn offer(&self, partition: PartitionId) -> Option<raft::SnapshotOffer> {
        self.state_source.as_ref()?.offer(partition)
    }

    async fn fetch(
        &self,
        partition: PartitionId,
        name: &str,
        into: Box<dyn IncomingCheckpoint>,
    ) -> io::Result<Box<dyn IncomingCheckpoint>> {
        let source = self.state_source.as_ref();
        let source = source.ok_or_else(|| io::Error::other("this node cannot fetch state from elsewhere"))?;
        source.fetch(partition, name, into, self.transfers.clone()).await
    }

    async fn throttle_transfer(&self, bytes: usize) {
        self.transfers.throttle(bytes).await;
    }

    fn throttled_time(&self) -> Duration {
        self.transfers.throttled_time()
    }
}

async fn propose(core: &Core, partition: PartitionId, body: Bytes) -> Result<Bytes, AttemptError> {
    let replica = local_leader(core, partition)?;
    let command = decode::<Command>(body)?;
    let Some(properties) = core.machine.properties(&command) else {
        return Err(invalid("this node does not support the forwarded command".into()));
    };
    let proposed = core
        .propose_local(&replica, command, properties, core.timeout)
        .await?;
    let reply = Bytes::from(proposed.reply.encode_to_vec());
    if reply.len() > MAX_RESPONSE_BYTES {
        // The write has been applied, so the error must not suggest that it was rejected.
        return Err(AttemptError::Unknown(format!(
            "applied at index {}, but the response of {} bytes is too large to forward between nodes",
            proposed.index,
            reply.len()
        )));
    }
    Ok(peer::Proposed {
        term: proposed.term,
        leader: proposed.leader.0,
        index: proposed.index,
        reply,
    }
    .encode_to_vec()
    .into())
}

async fn query(core: &Core, partition: PartitionId, body: Bytes) -> Result<Bytes, AttemptError> {
    let request = decode::<peer::QueryRequest>(body)?;
    let query = decode::<Query>(request.query)?;
    let queried = if request.serializable {
        let replica = core
            .replica(partition)
            .filter(|_| core.is_local(partition))
            .ok_or_else(no_replica)?;
        core.query_applied(&replica, query, core.timeout).await?
    } else {
        core.query_local(&local_leader(core, partition)?, query, core.timeout)
            .await?
    };
    let is_large = reads::is_large(queried.memory.as_ref());
    let encode = move || {
        let queried = queried;
        let response = peer::Queried {
            term: queried.term,
            index: queried.index,
            answer: queried.response.encode_to_vec().into(),
        };
        Bytes::from(response.encode_to_vec())
    };
    if is_large {
        core.env
            .blocking
            .run(encode)
            .await
            .map_err(|error| invalid(error.to_string()))
    } else {
        Ok(encode())
    }
}

async fn read_index(core: &Core, partition: PartitionId) -> Result<Bytes, AttemptError> {
    let point = local_leader(core, partition)?
        .read_index(core.timeout)
        .await
        .map_err(AttemptError::from_read)?;
    Ok(peer::ReadIndex {
        term: point.term,
        leader: point.leader.0,
        index: point.index,
    }
    .encode_to_vec()
    .into())
}

/// Returns the local replica if it is the leader, or else an error with a leader hint.
fn local_leader(core: &Core, partition: PartitionId) -> Result<raft::Replica, AttemptError> {
    match core.replica(partition) {
        Some(replica) if replica.is_leader() => Ok(replica),
        Some(replica) => Err(AttemptError::NotExecuted {
            leader: replica
                .leader()
                .map(|(_, node)| node)
                .filter(|node| *node != core.node),
            text: format!("node {} does not lead partition {partition}", core.node),
        }),
        None => Err(no_replica()),
    }
}
