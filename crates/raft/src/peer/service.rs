//! The server side of a lane: checks the peer's hello, handles its frames and writes the responses.
//!
//! A lane has no task of its own. Reading, handling and responding all happen when HTTP/2 polls the response
//! stream. This provides backpressure: a peer that does not read its responses is not read from either.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use proto::peer::peer_server::{Peer as PeerRpc, PeerServer};
use proto::peer::{Frame, Frames, Hello, IdentifyReply, JoinReply, JoinRequest, Kind, Lane};
use tokio::sync::mpsc;
use tokio::task::coop::unconstrained;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Request, Response, Status, Streaming};
use types::NodeId;
use types::limits::{LANE_MESSAGE_BYTES, LANE_QUEUE};

use super::frames::{Outbox, reply_frame};
use super::peers::Shared;
use super::remote::IncomingLane;
use super::stream::{self, Producer};
use super::transport::InboundStream;
use super::{HANDSHAKE_TIMEOUT, MESSAGE_BYTES_MAX};

/// Handles frames from peers. Frames are dispatched in arrival order per lane, and each returned future is
/// polled once before the next frame. Order-dependent work must therefore happen before the first suspension.
pub trait FrameHandler: Send + Sync + 'static {
    /// Handles a unary request. The future is dropped if the connection is lost.
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'static, Result<Bytes, Status>>;
    /// Handles a streaming request.
    fn handle_stream(
        &self,
        from: NodeId,
        frame: Frame,
        out: mpsc::Sender<Bytes>,
    ) -> BoxFuture<'static, Result<(), Status>>;
    /// Handles a join request from a node that has no identity yet.
    fn join(&self, request: JoinRequest) -> BoxFuture<'static, Result<JoinReply, Status>>;
}

/// The gRPC service of the peer port.
#[derive(Clone)]
pub struct PeerService(pub(super) Arc<Shared>);

impl PeerService {
    /// Wraps the service for mounting on a tonic server.
    pub fn server(self) -> PeerServer<PeerService> {
        PeerServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Accepts a lane from the peer at `remote`, over any transport. The returned stream must be polled to
    /// make progress, and dropping it closes the lane.
    pub async fn serve(&self, remote: &str, mut inbound: InboundStream) -> Result<LaneServer, Status> {
        let shared = self.0.clone();
        if shared.draining.is_cancelled() {
            return Err(Status::unavailable("this node is stopping"));
        }
        let first = tokio::time::timeout(HANDSHAKE_TIMEOUT, inbound.next())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the peer's hello"))?
            .transpose()?;
        let hello = first
            .and_then(|frames| frames.hello)
            .ok_or_else(|| Status::invalid_argument("a lane must begin with a hello"))?;
        let lane = Lane::try_from(hello.lane).map_err(|_| Status::invalid_argument("unknown lane"))?;
        let arrival = shared.admit(&hello, lane).map_err(|refusal| {
            shared.counters.count_refusal();
            shared.record_refusal(NodeId(hello.node_id), remote, &refusal, "refused");
            refusal.status()
        })?;
        Ok(LaneServer::new(shared, arrival, lane, inbound))
    }
}

#[tonic::async_trait]
impl PeerRpc for PeerService {
    type LaneStream = LaneServer;

    async fn lane(&self, request: Request<Streaming<Frames>>) -> Result<Response<LaneServer>, Status> {
        let remote = request
            .extensions()
            .get::<env::RemoteAddress>()
            .map(|remote| remote.0.to_string());
        let remote = remote
            .or_else(|| request.remote_addr().map(|remote| remote.to_string()))
            .unwrap_or_default();
        let served = self.serve(&remote, request.into_inner().boxed()).await?;
        Ok(Response::new(served))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        self.0.handler.join(request.into_inner()).await.map(Response::new)
    }

    async fn identify(&self, request: Request<Hello>) -> Result<Response<IdentifyReply>, Status> {
        let shared = &self.0;
        shared
            .identify(request.get_ref())
            .map_err(|refusal| refusal.status())?;
        let mut peers = shared.all();
        peers.retain(|peer| peer.lane(Lane::Control).link().is_some());
        Ok(Response::new(IdentifyReply {
            hello: Some(shared.identity.hello(Lane::Control, NodeId(0))),
            addresses: peers.iter().map(|peer| peer.address()).collect(),
        }))
    }
}

/// One incoming lane.
pub struct LaneServer {
    shared: Arc<Shared>,
    lane: IncomingLane,
    inbound: InboundStream,
    hello: Option<Hello>,
    running: FuturesUnordered<BoxFuture<'static, Frame>>,
    /// Responses for the next message.
    replies: Vec<Frame>,
    reply_bytes: usize,
    /// The queue of streamed responses.
    outbox: Arc<Outbox>,
    streams: HashMap<u64, Arc<Producer>>,
    draining: Pin<Box<WaitForCancellationFutureOwned>>,
    replaced: Pin<Box<WaitForCancellationFutureOwned>>,
    ended: bool,
}

impl Drop for LaneServer {
    fn drop(&mut self) {
        self.outbox.close();
        self.streams.values().for_each(|producer| producer.cancel());
    }
}

impl LaneServer {
    fn new(shared: Arc<Shared>, arrival: IncomingLane, lane: Lane, inbound: InboundStream) -> LaneServer {
        let hello = shared.identity.hello(lane, NodeId(0));
        LaneServer {
            draining: Box::pin(shared.draining.clone().cancelled_owned()),
            replaced: Box::pin(arrival.replaced.clone().cancelled_owned()),
            shared,
            lane: arrival,
            inbound,
            hello: Some(hello),
            running: FuturesUnordered::new(),
            replies: Vec::new(),
            reply_bytes: 0,
            outbox: Arc::new(Outbox::default()),
            streams: HashMap::new(),
            ended: false,
        }
    }

    fn reply(&mut self, frame: Frame) {
        self.reply_bytes += frame.body.len();
        self.replies.push(frame);
    }

    fn begin(&mut self, frame: Frame, cx: &mut Context<'_>) {
        let from = self.lane.node();
        let id = frame.id;
        let kind = frame.kind;
        match Kind::try_from(kind) {
            Ok(Kind::Ping) => self.reply(reply_frame(id, kind, Ok(Bytes::new()))),
            Ok(Kind::Goodbye) => self.lane.peer.detector.record_graceful_shutdown(),
            Ok(Kind::StreamCredit) => {
                if let Some(producer) = self.streams.get(&id) {
                    producer.grant(frame.body);
                }
            }
            Ok(Kind::WatchCancel) => {
                if let Some(producer) = self.streams.remove(&id) {
                    producer.cancel();
                }
            }
            Ok(Kind::Watch) => self.begin_stream(from, frame),
            Ok(Kind::Unspecified) | Err(_) => {
                let status = Status::unimplemented(format!("frame of unknown kind {kind}"));
                self.reply(reply_frame(id, kind, Err(status)));
            }
            Ok(_) => {
                let mut work = unconstrained(self.shared.handler.handle(from, frame));
                match Pin::new(&mut work).poll(cx) {
                    Poll::Ready(result) if id != 0 => self.reply(reply_frame(id, kind, result)),
                    Poll::Ready(_) => {}
                    Poll::Pending => self
                        .running
                        .push(work.map(move |result| reply_frame(id, kind, result)).boxed()),
                }
            }
        }
    }

    fn begin_stream(&mut self, from: NodeId, frame: Frame) {
        let id = frame.id;
        let kind = frame.kind;
        self.streams.retain(|_, producer| !producer.is_finished());
        if self.streams.len() >= LANE_QUEUE {
            let status = Status::resource_exhausted("too many streams between these nodes");
            return self.reply(reply_frame(id, kind, Err(status)));
        }
        let producer = stream::produce(&self.shared.handler, from, frame, self.outbox.clone());
        self.streams.insert(id, producer);
    }

    /// Reads and dispatches frames while there is capacity to handle them.
    fn poll_inbound(&mut self, cx: &mut Context<'_>) {
        while !self.ended && self.running.len() < LANE_QUEUE && self.reply_bytes < LANE_MESSAGE_BYTES {
            match self.inbound.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    self.lane.peer.detector.record_contact();
                    self.lane.peer.incoming_silence.reset();
                    self.shared.clock.observe(self.lane.node(), &message);
                    self.shared.counters.count_in(message.frames.len());
                    for frame in message.frames {
                        self.begin(frame, cx);
                    }
                }
                Poll::Ready(Some(Err(_)) | None) => self.ended = true,
                Poll::Pending => return,
            }
        }
    }

    fn poll_running(&mut self, cx: &mut Context<'_>) {
        while self.reply_bytes < LANE_MESSAGE_BYTES {
            let Poll::Ready(Some(reply)) = self.running.poll_next_unpin(cx) else {
                return;
            };
            if reply.id != 0 {
                self.reply(reply);
            }
        }
    }

    fn take_replies(&mut self) -> Frames {
        self.reply_bytes = 0;
        self.shared.clock.stamp(Frames {
            frames: std::mem::take(&mut self.replies),
            ..Frames::default()
        })
    }
}

impl Stream for LaneServer {
    type Item = Result<Frames, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if let Some(hello) = this.hello.take() {
            return Poll::Ready(Some(Ok(Frames {
                hello: Some(hello),
                ..Frames::default()
            })));
        }
        if this.ended || this.replaced.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        if this.draining.as_mut().poll(cx).is_ready() {
            this.ended = true;
            let goodbye = Frame {
                kind: Kind::Goodbye as i32,
                ..Frame::default()
            };
            return Poll::Ready(Some(Ok(Frames {
                frames: vec![goodbye],
                ..Frames::default()
            })));
        }
        this.poll_inbound(cx);
        this.poll_running(cx);
        let outbox = this.outbox.clone();
        let _ = outbox.poll_drain(&mut this.replies, cx);
        if !this.replies.is_empty() {
            this.shared.counters.count_out(this.replies.len());
            return Poll::Ready(Some(Ok(this.take_replies())));
        }
        if this.ended {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    }
}
