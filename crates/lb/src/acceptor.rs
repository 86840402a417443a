//! Accepts client connections within one limit for the process, and serves HTTP on them.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use env::{Connection, Env, NetListener};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use types::limits;

use crate::body::ResponseBody;
use crate::client_socket::ClientSocket;
use crate::forwarding::{Peer, TrustedProxy};
use crate::load::InFlightGuard;
use crate::monitor::Metrics;
use crate::open_files::{self, WarningLimiter};
use crate::proxy::Proxy;

/// A client that sends no request for this long is disconnected.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Interval and timeout of HTTP/2 keepalive pings. gRPC limits only the pings that clients send.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// HTTP/2 flow-control windows, per stream and per connection.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;
/// Delay before accepting again after a failure.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Maximum size of the headers of an HTTP/2 request. hyper's default, 16 KiB, is far below its HTTP/1 limit.
const MAX_HEADER_LIST_BYTES: u32 = 64 * 1024;

/// Counts a client connection against the limit and in the metrics.
pub type Slot = (OwnedSemaphorePermit, InFlightGuard);

/// The service that a request goes to, or the response if there is none.
pub type Routed = Result<Arc<Proxy>, Box<Response<ResponseBody>>>;

/// What all listeners of a process share.
pub struct Acceptor {
    env: Env,
    /// Maximum number of client connections.
    pub limit: usize,
    permits: Arc<Semaphore>,
    builder: Builder<TokioExecutor>,
    limit_warnings: WarningLimiter,
    trusted_proxies: Vec<TrustedProxy>,
}

impl Acceptor {
    pub fn new(env: Env, trusted_proxies: Vec<TrustedProxy>) -> Arc<Acceptor> {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .half_close(true)
            .header_read_timeout(CLIENT_IDLE_TIMEOUT);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits::STREAMS_PER_CONNECTION)
            .max_header_list_size(MAX_HEADER_LIST_BYTES)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        let limit = open_files::connection_limit();
        Arc::new(Acceptor {
            env,
            limit,
            permits: Arc::new(Semaphore::new(limit)),
            builder,
            limit_warnings: WarningLimiter::default(),
            trusted_proxies,
        })
    }

    /// Describes the client at the address `remote`.
    pub fn peer(&self, remote: &str, is_tls: bool) -> Peer {
        Peer::new(remote, is_tls, &self.trusted_proxies)
    }

    /// Unlike `Net::listen`, this enables TCP keepalive on the accepted connections.
    pub async fn listen(&self, address: &str) -> io::Result<Box<dyn NetListener>> {
        self.env.net.bind(address).await?.listen().await
    }

    /// Accepts connections. At the connection limit, clients wait in the kernel's accept queue.
    pub async fn accept(
        self: Arc<Self>,
        mut listener: Box<dyn NetListener>,
        metrics: Arc<Metrics>,
        handle: impl Fn(Connection, Slot),
    ) {
        loop {
            let connection = match listener.accept().await {
                Ok(connection) => connection,
                Err(error) => {
                    if open_files::is_exhausted(&error) {
                        metrics.record_open_file_error(&error, self.env.clock.now_ms())
                    } else {
                        tracing::debug!(%error, "failed to accept a connection")
                    }
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            if self.permits.available_permits() == 0 && self.limit_warnings.allow(self.env.clock.now_ms()) {
                tracing::warn!(
                    limit = self.limit,
                    "reached the connection limit; new clients are waiting"
                );
            }
            let Ok(permit) = self.permits.clone().acquire_owned().await else {
                return;
            };
            handle(connection, (permit, InFlightGuard::begin(&metrics.connections)));
        }
    }

    /// Serves a client connection until it closes. After `stop`, finishes its in-flight requests first.
    pub async fn serve(
        &self,
        socket: ClientSocket,
        peer: Peer,
        stop: &CancellationToken,
        route: impl Fn(&Request<Incoming>) -> Routed,
    ) {
        let has_request = Arc::new(AtomicBool::new(false));
        let timeout = first_request_timeout(has_request.clone());
        let io = TokioIo::new(socket.clone());
        let shared = socket.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            has_request.store(true, Relaxed);
            shared.forward_interim_responses(&mut request);
            let http1_socket = (request.version() != Version::HTTP_2).then(|| shared.clone());
            let routed = route(&request);
            let peer = peer.clone();
            async move {
                let proxy = match routed {
                    Ok(proxy) => proxy,
                    Err(response) => return Ok(*response),
                };
                let response = std::pin::pin!(proxy.handle(&peer, request));
                Ok::<_, Infallible>(match http1_socket {
                    Some(socket) => socket.await_response(response).await,
                    None => response.await,
                })
            }
        });
        let exchange = async move {
            let mut serving = std::pin::pin!(self.builder.serve_connection_with_upgrades(io, service));
            tokio::select! {
                // Errors on the client's side of the connection are not reported.
                _ = serving.as_mut() => return,
                () = stop.cancelled() => {}
            }
            serving.as_mut().graceful_shutdown();
            let _ = serving.await;
        };
        tokio::select! {
            biased;
            () = exchange => {}
            () = timeout => return,
            () = socket.disconnected() => return,
        }
        socket.close().await;
    }
}

/// Completes only if the client sends no request within the idle timeout after connecting.
async fn first_request_timeout(has_request: Arc<AtomicBool>) {
    sleep(CLIENT_IDLE_TIMEOUT).await;
    if has_request.load(Relaxed) {
        std::future::pending().await
    }
}
