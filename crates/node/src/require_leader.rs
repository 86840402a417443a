//! Ends calls that cannot make progress because their partition has no leader.
//!
//! A node that is cut off from its peers stays reachable for its clients. A stream on it would remain open and
//! silent, which a client cannot tell from "nothing has changed". Streams of current state therefore end, so
//! that the client moves to another node. Any other call opts in with etcd's `hasleader: true` metadata.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Frame;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{HeaderMap, HeaderName, Request, Response};
use types::{NodeId, PartitionId, Slot};

use crate::core::Core;
use crate::error::ServerError;
use crate::request;
use crate::router::Router;
use crate::rpc::RpcStream;
use crate::status::{TIMEOUT, after_write};

/// The metadata with which a client requires a leader.
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
/// How long a running call survives once [`Core::has_leader`] is false. In total this is about three election
/// timeouts, as in etcd, so that an ordinary election ends no call.
const GRACE: Duration = Duration::from_millis(1500);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long after its start a node waits for a leader instead of refusing a call. etcd opens its port only once it has
/// one, so clients that reconnect to a restarted node give up on that refusal.
const STARTUP_MS: u64 = 10_000;
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Core {
    /// Whether the partition has a leader that this node can use. Unlike [`Core::leader`], it turns false within
    /// about an election timeout after the leader or its quorum is lost. Without a local replica, it is an
    /// estimate: whether a majority of the partition's voters is reachable.
    pub fn has_leader(&self, partition: PartitionId) -> bool {
        if let Some(replica) = self.replica(partition).filter(|_| self.is_local(partition)) {
            return replica.has_working_leader();
        }
        self.has_majority(partition, |node| self.is_heard(node))
    }

    fn is_heard(&self, peer: NodeId) -> bool {
        self.raft().is_connected(peer) && !self.raft().is_silent(peer)
    }

    /// Whether a majority of the partition's voters is on this node and those that it hears from.
    pub(crate) fn reaches_quorum(&self, partition: PartitionId) -> bool {
        self.has_majority(partition, |node| node == self.node || self.is_heard(node))
    }

    fn has_majority(&self, partition: PartitionId, is_reachable: impl Fn(NodeId) -> bool) -> bool {
        let map = self.map();
        let replicas = map.partitions.iter().filter(|found| found.id == partition.0);
        let voters = replicas
            .flat_map(|found| &found.replicas)
            .filter(|replica| replica.voter);
        let (reachable, unreachable): (Vec<_>, Vec<_>) = voters
            .map(|replica| NodeId(replica.node))
            .partition(|node| is_reachable(*node));
        reachable.len() > unreachable.len()
    }
}

fn no_leader(partition: PartitionId) -> Status {
    let text = "this node has no contact with a leader that has a quorum; use another node".to_owned();
    ServerError::NoLeader { partition, text }.into()
}

/// Completes once the partition of `slot` has had no leader for [`GRACE`].
async fn leader_lost(core: Arc<Core>, slot: Slot) -> Status {
    let partition = loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let partition = core.locate(slot).partition;
        // A leader that has lost its quorum still sends heartbeats at times, so only a read proves a recovery.
        if !core.has_leader(partition)
            && !matches!(timeout(GRACE, core.read_index(partition)).await, Ok(Ok(_)))
            && core.locate(slot).partition == partition
        {
            break partition;
        }
    };
    // The call has been running, so it may have had an effect.
    after_write(no_leader(partition))
}

/// Yields the items of `stream` until it ends, or until `interrupt` completes with a last item.
fn until<T: Send + 'static>(
    stream: impl Stream<Item = T> + Send + 'static,
    interrupt: impl Future<Output = T> + Send + 'static,
) -> impl Stream<Item = T> + Send {
    futures::stream::unfold(
        Some((Box::pin(stream), Box::pin(interrupt))),
        |state| async move {
            let (mut stream, mut interrupt) = state?;
            tokio::select! {
                biased;
                item = stream.next() => Some((item?, Some((stream, interrupt)))),
                last = &mut interrupt => Some((last, None)),
            }
        },
    )
}

/// Makes a stream fail with etcd's "no leader" error once the meta partition has lost its leader.
pub fn end_without_meta_leader<T: Send + 'static>(core: &Arc<Core>, stream: RpcStream<T>) -> RpcStream<T> {
    end_without_leader(core, Slot::PARTITION, stream)
}

/// The same for the partition that holds `slot`.
pub fn end_without_leader<T: Send + 'static>(
    core: &Arc<Core>,
    slot: Slot,
    stream: RpcStream<T>,
) -> RpcStream<T> {
    let lost = leader_lost(core.clone(), slot);
    Box::pin(until(stream, async move { Err(lost.await) }))
}

/// Enforces the `hasleader` metadata for all services. It must run inside the request middleware.
pub(crate) struct RequireLeader {
    pub(crate) router: Router,
    pub(crate) core: Arc<Core>,
}

impl RequireLeader {
    pub(crate) fn call(&self, request: Request<Body>) -> BoxFuture<Response<Body>, Infallible> {
        if request
            .headers()
            .get(&HAS_LEADER)
            .is_none_or(|value| value != "true")
        {
            return self.router.call(request);
        }
        let core = self.core.clone();
        let router = self.router.clone();
        Box::pin(async move {
            // The native API starts from the cluster map. All other calls address a namespace.
            let is_native = request.uri().path().starts_with("/holdfast.");
            let space = request::namespace()
                .ok()
                .and_then(|name| core.key_space(&name).ok());
            let slot = space
                .filter(|_| !is_native)
                .map_or(Slot::PARTITION, |space| space.slot);
            while !core.has_leader(core.locate(slot).partition) {
                if core.serving_ms() >= STARTUP_MS {
                    return Ok(no_leader(core.locate(slot).partition).into_http());
                }
                tokio::time::sleep(STARTUP_CHECK_INTERVAL).await;
            }
            let mut lost = Box::pin(leader_lost(core, slot));
            let response = tokio::select! {
                biased;
                response = router.call(request) => response?,
                // "No leader" promises etcd clients that nothing was done, which is unknown by now.
                _ = &mut lost => return Ok(TIMEOUT.status("the partition lost its leader").into_http()),
            };
            if hyper::body::Body::is_end_stream(response.body()) {
                return Ok(response);
            }
            let trailers = async move {
                let mut trailers = HeaderMap::new();
                lost.await.add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            };
            Ok(response.map(|body| Body::new(StreamBody::new(until(BodyStream::new(body), trailers)))))
        })
    }
}
