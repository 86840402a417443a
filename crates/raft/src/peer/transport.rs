//! The transport under a lane: a gRPC stream on a dedicated connection, or in-memory messages in a
//! simulation.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use async_trait::async_trait;
use env::{Connection, Net, OneShotConnector, Signal};
use futures::stream::BoxStream;
use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};
use proto::peer::peer_client::PeerClient;
use proto::peer::{Frames, Hello, IdentifyReply};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use super::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, LANE_WINDOW_BYTES, MESSAGE_BYTES_MAX};

/// The messages that one side of a lane sends: its hello, then frames. Ends when the lane closes.
pub type OutboundStream = BoxStream<'static, Frames>;
/// The messages that one side of a lane receives. On the dialing side, dropping it closes the lane.
pub type InboundStream = BoxStream<'static, Result<Frames, Status>>;

/// Why a stream could not be opened.
#[derive(Debug)]
pub enum TransportError {
    /// Connecting failed. A refused connection must be reported as [`io::ErrorKind::ConnectionRefused`],
    /// because the failure detector relies on it.
    Connect(io::Error),
    /// The connection was established, but the stream was not.
    Broken(String),
    /// The peer rejected the stream.
    Refused(Status),
}

/// The source of the error that an [`InboundStream`] yields once if its connection should be replaced. The stream
/// continues afterwards.
#[derive(Debug, thiserror::Error)]
#[error("the connection is stale")]
struct Stale;

/// Whether an error of an [`InboundStream`] only asks for a new connection.
pub fn is_stale(status: &Status) -> bool {
    std::error::Error::source(status).is_some_and(|source| source.is::<Stale>())
}

/// Opens the bidirectional streams that lanes run on.
#[async_trait]
pub trait LaneTransport: Send + Sync + 'static {
    /// Opens a stream to the peer port at `address`, within a bounded time.
    async fn open(&self, address: &str, sending: OutboundStream) -> Result<InboundStream, TransportError>;
}

/// The gRPC transport, with one connection per stream.
pub struct GrpcTransport {
    net: Arc<dyn Net>,
}

impl GrpcTransport {
    /// Creates a transport that connects over `net`.
    pub fn new(net: Arc<dyn Net>) -> GrpcTransport {
        GrpcTransport { net }
    }
}

#[async_trait]
impl LaneTransport for GrpcTransport {
    async fn open(&self, address: &str, outbound: OutboundStream) -> Result<InboundStream, TransportError> {
        let mut io = self
            .net
            .connect(address, CONNECT_TIMEOUT)
            .await
            .map_err(TransportError::Connect)?;
        let stale = io.take_stale();
        let abort = Arc::new(AbortSignal::default());
        let guard = AbortOnDrop(abort.clone());
        let connection = Connection::new(AbortableIo { io, abort }, address);
        let opened =
            tokio::time::timeout(HANDSHAKE_TIMEOUT, begin(connection, SendableStream(outbound))).await;
        let (client, inbound) =
            opened.map_err(|_| TransportError::Broken("timed out opening the lane stream".into()))??;
        Ok(GuardedStream {
            inbound,
            stale,
            _guard: guard,
            _client: client,
        }
        .boxed())
    }
}

/// Calls `Peer.Identify` on a connection of its own, within a bounded time.
pub(super) async fn identify(
    net: &Arc<dyn Net>,
    address: &str,
    hello: Hello,
) -> Result<IdentifyReply, String> {
    let connection = net.connect(address, CONNECT_TIMEOUT).await;
    let connector = OneShotConnector::new(connection.map_err(|error| error.to_string())?);
    let call = async {
        let channel = Endpoint::from_static("http://peer")
            .connect_with_connector(connector)
            .await;
        let mut client = PeerClient::new(channel.map_err(|error| root_cause(&error))?);
        let reply = client.identify(hello).await;
        Ok(reply.map_err(|status| reason(&status))?.into_inner())
    };
    let reply = tokio::time::timeout(HANDSHAKE_TIMEOUT, call).await;
    reply.unwrap_or_else(|_| Err("timed out waiting for the peer's hello".to_owned()))
}

/// Wraps the boxed stream because the compiler cannot prove that a future holding it directly is `Send`.
struct SendableStream(OutboundStream);

impl Stream for SendableStream {
    type Item = Frames;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Frames>> {
        self.0.poll_next_unpin(cx)
    }
}

/// A stream and the client that owns its connection.
type OpenedStream = (PeerClient<Channel>, Streaming<Frames>);

async fn begin(connection: Connection, outbound: SendableStream) -> Result<OpenedStream, TransportError> {
    let channel = Endpoint::from_static("http://peer")
        .initial_stream_window_size(LANE_WINDOW_BYTES)
        .initial_connection_window_size(LANE_WINDOW_BYTES)
        .connect_with_connector(OneShotConnector::new(connection))
        .await
        .map_err(|error| TransportError::Broken(root_cause(&error)))?;
    let mut client = PeerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let inbound = client.lane(outbound).await.map_err(TransportError::Refused)?;
    Ok((client, inbound.into_inner()))
}

/// An inbound stream that keeps its connection open.
struct GuardedStream {
    inbound: Streaming<Frames>,
    stale: Option<Signal>,
    _guard: AbortOnDrop,
    _client: PeerClient<Channel>,
}

impl Stream for GuardedStream {
    type Item = Result<Frames, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self
            .stale
            .take_if(|stale| stale.as_mut().poll(cx).is_ready())
            .is_some()
        {
            return Poll::Ready(Some(Err(Status::from_error(Box::new(Stale)))));
        }
        self.inbound.poll_next_unpin(cx)
    }
}

/// Aborts the connection on drop.
struct AbortOnDrop(Arc<AbortSignal>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Aborts a connection from outside, even if the peer no longer responds.
#[derive(Default)]
struct AbortSignal {
    abort: AtomicBool,
    reader: AtomicWaker,
}

impl AbortSignal {
    fn abort(&self) {
        self.abort.store(true, Ordering::Release);
        self.reader.wake();
    }

    fn check(&self) -> io::Result<()> {
        if self.abort.load(Ordering::Acquire) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "connection closed by this node",
            ));
        }
        Ok(())
    }
}

struct AbortableIo {
    io: Connection,
    abort: Arc<AbortSignal>,
}

impl AsyncRead for AbortableIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.abort.reader.register(cx.waker());
        self.abort.check()?;
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for AbortableIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.abort.check()?;
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.abort.check()?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.abort.check()?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.abort.check()?;
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

/// The root cause of a stream error.
pub fn reason(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => root_cause(source),
        None => status.message().to_owned(),
    }
}

fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut inner = error;
    while let Some(source) = inner.source() {
        inner = source;
    }
    inner.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the stream broke")]
    struct StreamError(#[source] io::Error);

    #[test]
    fn reports_root_cause_or_status_message() {
        let plain = Status::internal("no more");
        assert_eq!(reason(&plain), "no more");
        let mut status = Status::unknown("transport error");
        status.set_source(Arc::new(StreamError(io::Error::other("reset by peer"))));
        assert_eq!(reason(&status), "reset by peer");
        assert!(!is_stale(&status) && is_stale(&Status::from_error(Box::new(Stale))));
    }
}
