//! The HTTP/1.1 and HTTP/2 server of the client port, which the HTTP port uses too.
//!
//! It drives hyper directly for two reasons: [`executor`] keeps client work from starving Raft, and
//! [`coalesce`] combines small socket writes. See `docs/design/request-path.md`.

mod coalesce;
mod dispatch;
mod executor;

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use env::{Incoming, NetListener, Signal};
use futures::future::{Either, OptionFuture};
use futures::{Stream, StreamExt};
use hyper::rt::Executor as _;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::Service;

use self::coalesce::{CoalescingStream, PEEK_BYTES};
pub use self::dispatch::LocalGrpc;
pub(crate) use self::dispatch::{call_routes, dispatch};
use self::executor::Executor;
use crate::connections::SILENCE_TIMEOUT;
use crate::exposure::Access;
use crate::namespace_ports::{NamespacePort, Routed};
use crate::tls::{Accepted, Acceptor, STALE_GRACE_PERIOD};

/// The start of the HTTP/2 client preface. No HTTP/1.1 request starts like this.
const HTTP2_PREFIX: [u8; PEEK_BYTES] = *b"PRI ";
/// Interval between the HTTP/2 pings that detect dead clients.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time that a client has to acknowledge a ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a request's header list.
const HEADER_BYTES: u32 = 16 * 1024;
/// Time that an HTTP/1.1 connection may stay idle between requests. It exceeds the 90 s after which Go's
/// client closes an idle connection, so that the server rarely closes one that is about to be reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of each buffer of an HTTP/1.1 connection, and therefore of a request's headers.
const HTTP1_BUFFER_BYTES: usize = 64 * 1024;
/// Number of stream resets at which a connection is closed as abusive. It applies to requests that the client
/// cancelled before the server accepted them, which is every request that times out while the process is
/// paused, and separately to stream errors over the connection's lifetime, such as data for a finished call.
const MAX_RESET_STREAMS: usize = 32 * 1024;
/// Flow-control windows per stream and per connection, in bytes.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;

/// Time for which connections are still accepted after shutdown begins, to empty the kernel's accept queue.
const ACCEPT_GRACE_PERIOD: Duration = Duration::from_millis(10);

/// Time between GOAWAY and the end of a connection's streams, so that clients open the next ones on another connection.
const GOAWAY_DELAY: Duration = Duration::from_millis(250);

/// Serves connections until `shutdown` is cancelled, then waits for in-flight requests. Dropping the future
/// closes the remaining connections.
///
/// `streams` limits the concurrent requests per connection. Connections are distributed round-robin over one
/// executor for each of the runtime's `threads`. `routed` has the connections to the ports of namespaces.
pub(crate) async fn serve<S>(
    listen: Box<dyn NetListener>,
    mut routed: impl Stream<Item = Routed> + Unpin,
    acceptor: Acceptor,
    service: S,
    streams: u32,
    threads: usize,
    shutdown: CancellationToken,
) where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let mut running = JoinSet::new();
    let mut executors = Vec::new();
    for _ in 0..threads.max(1) {
        let (executor, run) = Executor::new();
        running.spawn(run);
        executors.push((http2_builder(executor.clone(), streams), executor));
    }
    let draining = CancellationToken::new();
    let mut count = 0;
    let mut accept = |connection, port: Option<Arc<NamespacePort>>| {
        let (http, executor) = &executors[count % executors.len()];
        count += 1;
        let acceptor = acceptor.clone();
        let service = service.clone();
        let http = http.clone();
        let draining = draining.clone();
        executor.execute(async move {
            if let Some(mut accepted) = acceptor.accept(connection).await {
                if let Some(port) = port {
                    port.claim(&mut accepted);
                }
                let access = acceptor.access(&accepted);
                serve_connection(accepted, access, service, http, draining).await;
            }
        });
    };
    let mut incoming = Incoming::new(listen);
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(Ok(connection)) = incoming.next() => accept(connection, None),
            Some((connection, port)) = routed.next() => accept(connection, Some(port)),
        }
    }
    // A connection in the accept queue may already carry a request, so it must be served. The listener is
    // closed before GOAWAY is sent, because clients reconnect immediately: they must be refused and fail
    // over, instead of sending a request on a connection that is about to be reset.
    let accept_queued = async {
        while let Some(Ok(connection)) = incoming.next().await {
            accept(connection, None);
        }
    };
    let _ = timeout(ACCEPT_GRACE_PERIOD, accept_queued).await;
    drop(incoming);
    draining.cancel();
    drop(executors);
    while running.join_next().await.is_some() {}
}

async fn serve_connection<S>(
    accepted: Accepted,
    access: Access,
    service: S,
    http: http2::Builder<Executor>,
    draining: CancellationToken,
) where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let Accepted {
        mut connection,
        client,
        is_http2,
        ..
    } = accepted;
    let closing = client.closing.clone();
    let handler = service_fn(move |mut request: Request<_>| {
        if let Some(text) = access.refusal(request.uri().path()) {
            return Either::Left(std::future::ready(Ok(unauthorized(text))));
        }
        request.extensions_mut().insert(client.clone());
        // The services are always ready, so `poll_ready` is skipped.
        Either::Right(service.clone().call(request.map(Body::new)))
    });
    let mut stale = connection.take_stale();
    let stream = CoalescingStream::new(connection);
    let io = TokioIo::new(stream.clone());
    // hyper-util's protocol detection is not used, because at shutdown it drops a connection whose first bytes
    // have not been read yet. After ALPN, the client may wait for the server to speak first.
    let start = if is_http2 {
        Ok(HTTP2_PREFIX)
    } else {
        peek(&stream, stale.as_mut()).await
    };
    match start {
        Ok(HTTP2_PREFIX) => {
            let served = http.serve_connection(io, handler);
            drive(
                &stream,
                served,
                http2::Connection::graceful_shutdown,
                &draining,
                stale,
                &closing,
            )
            .await;
        }
        Ok(_) => {
            let served = http1_builder().serve_connection(io, handler);
            drive(
                &stream,
                served,
                http1::Connection::graceful_shutdown,
                &draining,
                stale,
                &closing,
            )
            .await;
        }
        Err(_closed) => {}
    }
}

/// gRPC clients report HTTP status 401 as `UNAUTHENTICATED`.
fn unauthorized(text: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::new(http_body_util::Full::from(text)));
    *response.status_mut() = hyper::StatusCode::UNAUTHORIZED;
    response
}

/// Returns the first bytes, unless they take too long or the connection becomes stale first.
async fn peek(stream: &CoalescingStream, stale: Option<&mut Signal>) -> io::Result<[u8; PEEK_BYTES]> {
    tokio::select! {
        biased;
        Some(()) = OptionFuture::from(stale) => Err(io::ErrorKind::ConnectionAborted.into()),
        start = timeout(SILENCE_TIMEOUT, stream.peek()) => start?,
    }
}

/// Drives a connection until it ends. Shuts it down gracefully once `draining` is cancelled or it is `stale`, and
/// in the latter case closes it after a grace period.
async fn drive<C: Future>(
    stream: &CoalescingStream,
    connection: C,
    graceful_shutdown: fn(Pin<&mut C>),
    draining: &CancellationToken,
    stale: Option<Signal>,
    closing: &CancellationToken,
) {
    let mut connection = pin!(connection);
    let is_stale = tokio::select! {
        biased;
        () = stream.run(connection.as_mut()) => return,
        () = draining.cancelled() => false,
        Some(()) = OptionFuture::from(stale) => true,
    };
    graceful_shutdown(connection.as_mut());
    if timeout(GOAWAY_DELAY, stream.run(connection.as_mut()))
        .await
        .is_ok()
    {
        return;
    }
    closing.cancel();
    if is_stale {
        timeout(STALE_GRACE_PERIOD, stream.run(connection))
            .await
            .unwrap_or_default()
    } else {
        stream.run(connection).await
    }
}

fn http1_builder() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HTTP1_BUFFER_BYTES);
    http
}

fn http2_builder(executor: Executor, streams: u32) -> http2::Builder<Executor> {
    let mut http = http2::Builder::new(executor);
    http.timer(TokioTimer::new())
        // gRPC clients ignore the date header, which would enlarge every response.
        .auto_date_header(false)
        .max_concurrent_streams(streams)
        .max_pending_accept_reset_streams(MAX_RESET_STREAMS)
        .max_local_error_reset_streams(MAX_RESET_STREAMS)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_header_list_size(HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    http
}

#[cfg(test)]
mod tests {
    use env::{Net, TcpNet};
    use tonic::transport::{Channel, Endpoint};
    use tower::ServiceExt;

    use super::*;
    use crate::config::Config;
    use crate::tls::{NodeTls, Port};

    fn plaintext() -> Acceptor {
        Acceptor {
            node: NodeTls::start(&Config::default(), &env::Env::production()).expect("no files to load"),
            port: Port::Client,
            connections: Default::default(),
        }
    }

    async fn listen_and_connect() -> (Box<dyn NetListener>, Channel) {
        let listen = TcpNet.listen("127.0.0.1:0").await.expect("a free port");
        let endpoint = Endpoint::from_shared(format!("http://{}", listen.local_address()));
        let channel = endpoint.expect("an address").connect().await;
        (listen, channel.expect("the kernel accepts the connection"))
    }

    async fn empty(_: Request<Body>) -> Result<Response<Body>, Infallible> {
        Ok(Response::new(Body::empty()))
    }

    async fn send_request(channel: Channel) -> Result<(), tonic::transport::Error> {
        let request = Request::get("http://any/").body(Body::empty());
        channel.oneshot(request.expect("well formed")).await.map(drop)
    }

    /// If the connection were reset instead, the client could not know whether its request was executed.
    #[tokio::test]
    async fn queued_connection_is_served_during_shutdown() {
        let (listen, channel) = listen_and_connect().await;
        let shutdown = CancellationToken::new();
        shutdown.cancel();
        let service = tower::service_fn(empty);
        let (result, ()) = tokio::join!(
            send_request(channel),
            serve(
                listen,
                futures::stream::pending(),
                plaintext(),
                service,
                8,
                1,
                shutdown
            )
        );
        result.expect("the request is served");
    }

    #[tokio::test]
    async fn reconnect_after_goaway_is_refused() {
        let (listen, channel) = listen_and_connect().await;
        let address = listen.local_address();
        let shutdown = CancellationToken::new();
        let service = tower::service_fn(empty);
        let served = tokio::spawn(serve(
            listen,
            futures::stream::pending(),
            plaintext(),
            service,
            8,
            1,
            shutdown.clone(),
        ));
        send_request(channel.clone())
            .await
            .expect("the request is served");
        shutdown.cancel();
        // The channel reconnects when its connection is closed.
        while send_request(channel.clone()).await.is_ok() {}
        let refused = TcpNet.connect(&address, Duration::from_secs(60)).await;
        assert_eq!(
            refused.err().map(|error| error.kind()),
            Some(std::io::ErrorKind::ConnectionRefused)
        );
        served.await.expect("the server stops");
    }
}
