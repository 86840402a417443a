//! Connection pool for one instance. HTTP/1.1 uses one connection per in-flight request and keeps idle ones
//! for reuse. HTTP/2 multiplexes requests.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use env::Env;
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use types::limits;

use crate::body::RequestBody;
use crate::instance_socket::InstanceSocket;

/// Timeout for establishing a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an idle connection is kept. Some servers close idle connections after two seconds.
pub const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Concurrent requests per HTTP/2 connection. Servers are expected to allow at least this many (RFC 9113,
/// section 6.5.2).
const MAX_STREAMS: usize = 100;
/// HTTP/2 flow-control windows, per stream and per connection.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;
/// Interval between HTTP/2 pings while a call is silent. By default, a gRPC server closes the connection of a
/// client that pings more often than every five minutes, or without a call in flight.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(6 * 60);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

type Response = hyper::Response<Incoming>;

/// Why a request got no response.
pub enum SendError {
    /// No part of the request was sent, so it is always safe to send it elsewhere.
    Unsent(Box<Request<RequestBody>>, io::Error),
    /// The request may have reached the instance.
    MaybeSent(hyper::Error),
}

/// The connections to one instance.
#[derive(Default)]
pub struct ConnectionPool {
    idle: Arc<IdleConnections>,
    http2: tokio::sync::Mutex<Vec<Http2Connection>>,
    tasks: ConnectionTasks,
}

/// Runs the tasks that drive an instance's connections and tunnels, until the token is cancelled.
#[derive(Clone, Default)]
struct ConnectionTasks(CancellationToken);

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for ConnectionTasks {
    fn execute(&self, task: F) {
        // Each poll locks the token, so tasks do not share one.
        let cancel = self.0.child_token();
        tokio::spawn(async move { drop(cancel.run_until_cancelled(task).await) });
    }
}

/// Idle HTTP/1.1 connections, most recently used last.
#[derive(Default)]
pub struct IdleConnections {
    all: Mutex<Vec<(http1::SendRequest<RequestBody>, Instant)>>,
    /// While set, no connection of either protocol is kept for reuse.
    is_draining: AtomicBool,
}

/// An HTTP/2 connection. Each in-flight request holds a clone, and it closes when the last is dropped.
#[derive(Clone)]
pub struct Http2Connection {
    sender: http2::SendRequest<RequestBody>,
    streams: Arc<()>,
}

/// A request's hold on the connection that carries its response.
pub enum ConnectionHandle {
    /// An HTTP/1.1 connection, and the pool to return it to.
    Http1(http1::SendRequest<RequestBody>, Arc<IdleConnections>),
    /// A stream of an HTTP/2 connection.
    Http2(Http2Connection),
}

impl ConnectionHandle {
    /// Releases the connection for reuse once the response is complete.
    pub fn release(self) {
        match self {
            ConnectionHandle::Http1(sender, pool) => pool.put(sender),
            ConnectionHandle::Http2(shared) => drop(shared),
        }
    }
}

impl IdleConnections {
    fn put(&self, sender: http1::SendRequest<RequestBody>) {
        let mut all = lock(&self.all);
        if sender.is_closed() || self.is_draining.load(Relaxed) {
            return;
        }
        if all.len() >= limits::LB_IDLE_CONNECTIONS {
            all.remove(0);
        }
        all.push((sender, Instant::now()));
    }

    /// Takes a connection that appears usable. Connections still finishing a response stay in the pool.
    fn take(&self, max_idle: Duration) -> Option<http1::SendRequest<RequestBody>> {
        let mut all = lock(&self.all);
        let now = Instant::now();
        let index = all
            .iter()
            .rposition(|(sender, since)| sender.is_ready() && now.duration_since(*since) < max_idle)?;
        Some(all.remove(index).0)
    }
}

impl ConnectionPool {
    /// Sends a request over HTTP/1.1 and waits for the response head. Uses a new connection unless one
    /// has been idle for less than `max_idle`.
    pub async fn send_http1(
        &self,
        env: &Env,
        address: &str,
        max_idle: Duration,
        mut request: Request<RequestBody>,
    ) -> Result<(Response, ConnectionHandle), SendError> {
        while let Some(mut sender) = self.idle.take(max_idle) {
            match classify(sender.try_send_request(request).await) {
                // The connection was closed while idle.
                Err(SendError::Unsent(returned, _)) => request = *returned,
                done => return done.map(|response| (response, self.http1_handle(sender))),
            }
        }
        let mut sender = match self.dial(env, address).await {
            Ok(sender) => sender,
            Err(error) => return Err(SendError::Unsent(Box::new(request), error)),
        };
        let response = classify(sender.try_send_request(request).await)?;
        Ok((response, self.http1_handle(sender)))
    }

    /// Sends a request over HTTP/2 and waits for the response head.
    pub async fn send_http2(
        &self,
        env: &Env,
        address: &str,
        mut request: Request<RequestBody>,
    ) -> Result<(Response, ConnectionHandle), SendError> {
        loop {
            let (mut shared, reused) = match self.http2_connection(env, address).await {
                Ok(found) => found,
                Err(error) => return Err(SendError::Unsent(Box::new(request), error)),
            };
            match classify(shared.sender.try_send_request(request).await) {
                // The connection has just closed, so the next iteration will not pick it.
                Err(SendError::Unsent(returned, _)) if reused => request = *returned,
                done => return done.map(|response| (response, ConnectionHandle::Http2(shared))),
            }
        }
    }

    fn http1_handle(&self, sender: http1::SendRequest<RequestBody>) -> ConnectionHandle {
        ConnectionHandle::Http1(sender, self.idle.clone())
    }

    async fn dial(&self, env: &Env, address: &str) -> io::Result<http1::SendRequest<RequestBody>> {
        let socket = InstanceSocket::new(env.net.connect(address, CONNECT_TIMEOUT).await?);
        let handshake = http1::Builder::new()
            // A proxy must remove such whitespace (RFC 9112, section 5.1).
            .allow_spaces_after_header_name_in_responses(true)
            .handshake(TokioIo::new(socket));
        let (sender, driver) = handshake.await.map_err(io::Error::other)?;
        self.spawn(driver.with_upgrades());
        Ok(sender)
    }

    /// Returns an HTTP/2 connection with a free stream, and whether it already existed. Concurrent callers
    /// wait for a dial in progress.
    async fn http2_connection(&self, env: &Env, address: &str) -> io::Result<(Http2Connection, bool)> {
        let mut all = self.http2.lock().await;
        all.retain(|shared| !shared.sender.is_closed());
        if let Some(shared) = all
            .iter()
            .find(|shared| Arc::strong_count(&shared.streams) <= MAX_STREAMS)
        {
            return Ok((shared.clone(), true));
        }
        let connection = TokioIo::new(env.net.connect(address, CONNECT_TIMEOUT).await?);
        let mut builder = http2::Builder::new(self.tasks.clone());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        let (sender, driver) = builder.handshake(connection).await.map_err(io::Error::other)?;
        self.spawn(driver);
        let shared = Http2Connection {
            sender,
            streams: Arc::new(()),
        };
        if !self.idle.is_draining.load(Relaxed) {
            all.push(shared.clone());
        }
        Ok((shared, false))
    }

    /// Spawns a task that drives a connection or a tunnel. Errors surface through the requests on it.
    pub fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        self.tasks.execute(task);
    }

    /// Closes the HTTP/1.1 connections that have been idle for too long.
    pub fn close_expired(&self) {
        lock(&self.idle.all).retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
    }

    /// While draining, each connection is closed as soon as it carries no request. The instance's agent ends
    /// the drain when none is left.
    pub fn set_draining(&self, is_draining: bool) {
        self.idle.is_draining.store(is_draining, Relaxed);
        if is_draining {
            lock(&self.idle.all).clear();
            // If a dial holds the lock, the next call catches up.
            if let Ok(mut all) = self.http2.try_lock() {
                all.clear();
            }
        }
    }

    /// Aborts all connections, including their in-flight requests, because the instance is presumed dead.
    pub fn abort_all(&self) {
        self.tasks.0.cancel();
    }
}

fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Classifies a send error. hyper returns the request only if it has not started writing it.
fn classify(result: Result<Response, TrySendError<Request<RequestBody>>>) -> Result<Response, SendError> {
    result.map_err(|mut error| match error.take_message() {
        Some(request) => SendError::Unsent(Box::new(request), io::Error::other(error.into_error())),
        None => SendError::MaybeSent(error.into_error()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use env::{Connection, Net, NetListener};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::sync::mpsc;

    /// A network whose only server never responds to a call, and reports when it is pinged.
    struct SilentServer(mpsc::UnboundedSender<Instant>);

    #[tonic::async_trait]
    impl Net for SilentServer {
        async fn connect(&self, address: &str, _: Duration) -> io::Result<Connection> {
            let (client, server) = duplex(4096);
            tokio::spawn(acknowledge_pings(server, self.0.clone()));
            Ok(Connection::new(client, address))
        }

        async fn listen(&self, _: &str) -> io::Result<Box<dyn NetListener>> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    async fn acknowledge_pings(
        mut io: DuplexStream,
        pings: mpsc::UnboundedSender<Instant>,
    ) -> io::Result<()> {
        const SETTINGS: u8 = 4;
        const PING: u8 = 6;
        io.read_exact(&mut [0; 24]).await?;
        io.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await?;
        loop {
            let mut header = [0; 9];
            io.read_exact(&mut header).await?;
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            io.read_exact(&mut payload).await?;
            if header[3] == PING {
                pings.send(Instant::now()).expect("the test is running");
                header[4] = 1;
                io.write_all(&[&header[..], &payload].concat()).await?;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_call_is_pinged_at_most_every_five_minutes_and_can_be_aborted() {
        let (sender, mut pings) = mpsc::unbounded_channel();
        let env = Env {
            net: Arc::new(SilentServer(sender)),
            ..Env::production()
        };
        let pool = ConnectionPool::default();
        let request = Request::post("http://a/s/m").body(RequestBody::Empty);
        let call = pool.send_http2(&env, "a:1", request.expect("well formed"));
        let observe = async {
            let mut previous = Instant::now();
            for _ in 0..3 {
                let ping = pings.recv().await.expect("a ping");
                assert!(
                    ping - previous > Duration::from_secs(300),
                    "{:?}",
                    ping - previous
                );
                previous = ping;
            }
            pool.abort_all();
        };
        let (result, ()) = tokio::join!(call, observe);
        assert!(matches!(result, Err(SendError::MaybeSent(_))));
    }
}
