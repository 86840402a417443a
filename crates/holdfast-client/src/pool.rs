//! Endpoint selection and the connection pool, with one connection per endpoint. A connection is established
//! before a request is handed to it, so a failure to connect proves that nothing was sent. An endpoint that
//! failed is tried last until its cooldown ends.

use crate::credentials::LoadedCredentials;
use crate::endpoint_file::EndpointFile;
use crate::error::{Error, ErrorKind, chain};
use crate::pinning::{PinnedChannel, PinnedCluster};
use crate::throttle::Throttle;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};

/// The client's timeouts and endpoint selection. The defaults suit both interactive tools and controllers.
///
/// ```no_run
/// use holdfast_client::{Client, Options, Spread};
/// use std::time::Duration;
///
/// let options = Options {
///     timeout: Duration::from_secs(30),
///     spread: Spread::RoundRobin,
///     ..Options::default()
/// };
/// let client = Client::new(["10.0.0.1:2379", "10.0.0.2:2379"], options)?;
/// # Ok::<(), holdfast_client::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit for one request including its retries, and the longest outage that a stream survives.
    /// It does not cover waiting for the client's earlier writes, and opening a session is a separate
    /// request. Default: 10 seconds.
    pub timeout: Duration,
    /// The time limit for connecting to one endpoint, after which the next is tried. With TLS, the limit
    /// including the handshake is three times as long. Default: 1 second.
    pub connect_timeout: Duration,
    /// The time limit for one attempt, after which the request is retried elsewhere. Default: 5 seconds.
    pub attempt_timeout: Duration,
    /// How the endpoint for a request is selected. Default: [`Spread::Sticky`].
    pub spread: Spread,
    /// The index of the endpoint to try first. Vary it to spread many clients over the cluster. Default: 0.
    pub first: usize,
    /// Opens connections over a custom transport. Default: TCP.
    pub env: Option<Arc<dyn Dialer>>,
}

/// A custom transport, such as a proxy or a simulated network.
#[tonic::async_trait]
pub trait Dialer: std::fmt::Debug + Send + Sync {
    /// Connects to `endpoint` within `timeout`, usually with [`Endpoint::connect_with_connector`]. After an
    /// error, the client tries the next endpoint. A client that uses TLS calls [`Dialer::open`] instead.
    async fn dial(&self, endpoint: &Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error>;

    /// Opens a byte stream to `address`, a `host:port`, within `timeout`. The client runs TLS over it. By default
    /// it fails, so that the client bypasses neither TLS nor the dialer.
    async fn open(&self, address: &str, timeout: Duration) -> io::Result<Box<dyn Transport>> {
        let _ = (address, timeout);
        let text = "the custom dialer does not support TLS; implement `Dialer::open`";
        Err(io::Error::new(io::ErrorKind::Unsupported, text))
    }

    /// Adjusts the HTTP/2 settings for a stream from [`Dialer::open`].
    fn configure(&self, endpoint: Endpoint) -> Endpoint {
        endpoint
    }
}

/// A byte stream from [`Dialer::open`].
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The policy for selecting the endpoint of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spread {
    /// Uses one endpoint until it fails, so that the client reads its own writes.
    Sticky,
    /// Uses each endpoint in turn.
    RoundRobin,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(1),
            attempt_timeout: Duration::from_secs(5),
            spread: Spread::Sticky,
            first: 0,
            env: None,
        }
    }
}

/// How long an endpoint is tried last after a failure.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(1);
/// The interval and timeout of HTTP/2 pings, which detect a peer that vanished without closing the
/// connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a token file is read while its token is accepted.
const TOKEN_RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The round trips until a TLS connection is usable: TCP, the handshake and the server's first data.
const TLS_ROUND_TRIPS: u32 = 3;

/// Why no connection to an endpoint was established.
pub(crate) enum ConnectError {
    /// A retry may succeed.
    Unreachable(String),
    /// The TLS handshake will fail again until a certificate or a setting changes.
    Rejected(String),
}

/// One endpoint and the state of its connection.
struct PoolMember {
    name: String,
    endpoint: Endpoint,
    state: Mutex<ConnectionState>,
}

#[derive(Default)]
struct ConnectionState {
    channel: Option<PinnedChannel>,
    /// Incremented for each new connection, so that a late failure of an old one does not close it.
    generation: u64,
    cooldown_until: Option<Instant>,
    /// See [`EndpointPool::mark_rejected`].
    has_rejected: bool,
    /// Whether the pool follows a file that lacks this endpoint.
    is_unlisted: bool,
}

/// All endpoints of a client.
pub(crate) struct EndpointPool {
    /// Only grows, so that an index stays valid.
    members: Mutex<Vec<Arc<PoolMember>>>,
    file: Option<EndpointFile>,
    next: AtomicUsize,
    options: Options,
    credentials: LoadedCredentials,
    pinned: PinnedCluster,
    pub(crate) throttle: Throttle,
}

/// The connection selected for one attempt.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) channel: PinnedChannel,
    pub(crate) endpoint: String,
    index: usize,
    generation: u64,
}

impl EndpointPool {
    pub(crate) fn new<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        mut credentials: LoadedCredentials,
    ) -> Result<EndpointPool, Error> {
        let endpoints: Vec<E> = endpoints.into_iter().collect();
        if endpoints
            .iter()
            .any(|text| text.as_ref().trim().starts_with("https://"))
        {
            credentials.require_tls()?;
        }
        let mut members = Vec::new();
        for text in endpoints {
            let member = parse(text.as_ref(), &options, credentials.tls.is_some())?;
            if credentials.has_token() {
                credentials.check_private("a token", host_of(&member.endpoint))?;
            }
            members.push(Arc::new(member));
        }
        if members.is_empty() {
            return Err(Error::new(ErrorKind::Invalid, "Connect", "no endpoints given"));
        }
        Ok(EndpointPool {
            next: AtomicUsize::new(options.first % members.len()),
            members: Mutex::new(members),
            file: None,
            options,
            credentials,
            pinned: PinnedCluster::default(),
            throttle: Throttle::default(),
        })
    }

    /// Returns a pool of other endpoints that has the same credentials and is pinned to the same cluster.
    pub(crate) fn with_endpoints<E: AsRef<str>>(
        &self,
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<EndpointPool, Error> {
        Ok(EndpointPool {
            pinned: self.pinned.clone(),
            ..EndpointPool::new(endpoints, options, self.credentials.clone())?
        })
    }

    /// Also uses the endpoints that a file lists at any time.
    pub(crate) fn following(self, path: &Path) -> EndpointPool {
        EndpointPool {
            file: Some(EndpointFile::new(path)),
            ..self
        }
    }

    /// Returns all endpoints, after adding those that are new in the file.
    fn members(&self) -> MutexGuard<'_, Vec<Arc<PoolMember>>> {
        // Without TLS, a token may be sent only to the addresses that were checked.
        let file = self.file.as_ref().filter(|_| self.credentials.tls.is_some());
        let listed = file.and_then(EndpointFile::read_if_due);
        let mut members = lock(&self.members);
        let Some(listed) = listed else {
            return members;
        };
        let mut names = Vec::new();
        for new in listed
            .iter()
            .filter_map(|text| parse(text, &self.options, true).ok())
        {
            names.push(new.name.clone());
            if members.iter().all(|member| member.name != new.name) {
                members.push(Arc::new(new));
            }
        }
        for member in members.iter() {
            lock(&member.state).is_unlisted = !names.contains(&member.name);
        }
        members
    }

    fn member(&self, index: usize) -> Arc<PoolMember> {
        lock(&self.members)[index].clone()
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn credentials(&self) -> &LoadedCredentials {
        &self.credentials
    }

    /// Records that an endpoint rejected an established connection, and returns whether all have. If so, the next
    /// call starts again.
    pub(crate) fn mark_rejected(&self, connection: &Connection) -> bool {
        self.mark_failed(connection, true);
        let members = self.members();
        lock(&members[connection.index].state).has_rejected = true;
        let states = || members.iter().map(|member| lock(&member.state));
        let is_unanimous = states().all(|state| state.has_rejected);
        if is_unanimous {
            states().for_each(|mut state| state.has_rejected = false);
        }
        is_unanimous
    }

    /// Returns whether the token or the certificate has been replaced since `connection` was opened.
    pub(crate) fn has_newer_identity(&self, connection: &Connection) -> bool {
        connection.channel.identity != self.credentials.identity(Duration::ZERO)
    }

    /// Fails if sending a password to any endpoint would expose it on the network.
    #[cfg(feature = "etcd")]
    pub(crate) fn check_private(&self) -> Result<(), Error> {
        let members = self.members();
        let mut hosts = members.iter().map(|member| host_of(&member.endpoint));
        hosts.try_for_each(|host| self.credentials.check_private("a password", host))
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let mut members = self.members().clone();
        members.sort_by_cached_key(|member| lock(&member.state).is_unlisted);
        members.iter().map(|member| member.name.clone()).collect()
    }

    /// Returns the number of endpoints.
    #[cfg(feature = "etcd")]
    pub(crate) fn count(&self) -> usize {
        self.members().len()
    }

    /// Returns a connection, trying endpoints in their cooldown last. If none accepts a connection before the
    /// deadline, fails with `Unavailable`, or with `Denied` if all reject the TLS handshake. Nothing was sent.
    pub(crate) async fn pick(&self, operation: &'static str, deadline: Instant) -> Result<Connection, Error> {
        let mut tried = Vec::new();
        let mut kind = ErrorKind::Denied;
        for index in self.order() {
            let text = match self.connect(index, deadline).await {
                Ok(connection) => {
                    self.advance(index);
                    return Ok(connection);
                }
                Err(ConnectError::Rejected(text)) => text,
                Err(ConnectError::Unreachable(text)) => {
                    kind = ErrorKind::Unavailable;
                    text
                }
            };
            tried.push(format!("{} {text}", self.member(index).name));
        }
        let message = format!("no controller could be reached: {}", tried.join("; "));
        Err(Error::new(kind, operation, message))
    }

    /// Returns a new connection to the first endpoint, which is neither pooled nor pinned to a cluster.
    pub(crate) async fn connect_first(&self, deadline: Instant) -> Result<Channel, Error> {
        let member = &self.member(0);
        let (kind, text) = match self.dial_until(member, deadline).await {
            Ok(channel) => return Ok(channel),
            Err(ConnectError::Rejected(text)) => (ErrorKind::Denied, text),
            Err(ConnectError::Unreachable(text)) => (ErrorKind::Unavailable, text),
        };
        Err(Error::new(kind, "Connect", format!("{} {text}", member.name)))
    }

    /// Starts the endpoint's cooldown and moves on to the next endpoint. If `broken`, also drops the
    /// connection.
    pub(crate) fn mark_failed(&self, connection: &Connection, broken: bool) {
        let member = self.member(connection.index);
        let mut state = lock(&member.state);
        if state.generation == connection.generation {
            state.cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
            if broken {
                state.channel = None;
            }
        }
        self.next.store(connection.index + 1, Ordering::Relaxed);
    }

    async fn dial_until(&self, member: &PoolMember, deadline: Instant) -> Result<Channel, ConnectError> {
        let round_trips = self.credentials.tls.as_ref().map_or(1, |_| TLS_ROUND_TRIPS);
        let limit = deadline.min(Instant::now() + self.options.connect_timeout * round_trips);
        let result = timeout_at(limit, self.dial(member)).await;
        result.unwrap_or_else(|_| Err(ConnectError::Unreachable("connection timed out".to_owned())))
    }

    async fn dial(&self, member: &PoolMember) -> Result<Channel, ConnectError> {
        let endpoint = &member.endpoint;
        let options = &self.options;
        let dialed = match (&self.credentials.tls, &options.env) {
            // Boxed, because the future of every request would otherwise have room for a TLS session.
            (Some(tls), _) => {
                return Box::pin(crate::tls::connect(tls, &member.name, endpoint, options)).await;
            }
            (None, None) => endpoint.connect().await,
            (None, Some(dialer)) => dialer.dial(endpoint, options.connect_timeout).await,
        };
        dialed.map_err(|error| ConnectError::Unreachable(chain(&error)))
    }

    fn order(&self) -> Vec<usize> {
        let members = self.members();
        let count = members.len();
        let start = self.next.load(Ordering::Relaxed) % count;
        let now = Instant::now();
        let mut order: Vec<usize> = (0..count).map(|step| (start + step) % count).collect();
        order.sort_by_cached_key(|index| {
            let state = lock(&members[*index].state);
            let is_cooling_down = state.cooldown_until.is_some_and(|until| until > now);
            (is_cooling_down, state.is_unlisted)
        });
        order
    }

    fn advance(&self, used: usize) {
        let next = match self.options.spread {
            Spread::Sticky => used,
            Spread::RoundRobin => used + 1,
        };
        self.next.store(next, Ordering::Relaxed);
    }

    async fn connect(&self, index: usize, deadline: Instant) -> Result<Connection, ConnectError> {
        let member = &self.member(index);
        let identity = self.credentials.identity(TOKEN_RELOAD_INTERVAL);
        {
            let state = lock(&member.state);
            if let Some(cluster_channel) = state.channel.as_ref().filter(|open| open.identity == identity) {
                let cluster_channel = cluster_channel.clone();
                let dial = state.generation;
                return Ok(Connection {
                    channel: cluster_channel,
                    endpoint: member.name.clone(),
                    index,
                    generation: dial,
                });
            }
        }
        let result = self.dial_until(member, deadline).await;
        let mut state = lock(&member.state);
        match result {
            Ok(channel) => {
                state.generation += 1;
                state.cooldown_until = None;
                let cluster_channel = PinnedChannel::new(channel, self.pinned.clone(), identity);
                state.channel = Some(cluster_channel.clone());
                Ok(Connection {
                    channel: cluster_channel,
                    endpoint: member.name.clone(),
                    index,
                    generation: state.generation,
                })
            }
            Err(error) => {
                state.cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
                Err(error)
            }
        }
    }
}

pub(crate) fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Returns an endpoint's host name or IP address, without brackets.
pub(crate) fn host_of(endpoint: &Endpoint) -> &str {
    endpoint.uri().host().unwrap_or_default().trim_matches(['[', ']'])
}

fn parse(text: &str, options: &Options, uses_tls: bool) -> Result<PoolMember, Error> {
    let invalid = |reason: String| {
        let message = format!("endpoint {text:?} {reason}; expected host:port, such as 127.0.0.1:2379");
        Error::new(ErrorKind::Invalid, "Connect", message)
    };
    let name = text.trim().trim_end_matches('/');
    if uses_tls && name.starts_with("http://") {
        return Err(invalid("is plaintext, but the client uses TLS".to_owned()));
    }
    let bare = name
        .strip_prefix("http://")
        .or_else(|| name.strip_prefix("https://"));
    let name = bare.unwrap_or(name);
    let port = name
        .rsplit_once(':')
        .and_then(|(host, port)| (!host.is_empty()).then_some(port));
    if port.is_none_or(|port| port.parse::<u16>().is_err()) {
        return Err(invalid("lacks a valid host or port".to_owned()));
    }
    let endpoint = Endpoint::from_shared(format!("http://{name}"))
        .map_err(|error| invalid(format!("is malformed ({error})")))?
        .connect_timeout(options.connect_timeout)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
        .keep_alive_while_idle(false);
    // With one of its TLS features, tonic would start its own handshake for an `https` URI.
    let endpoint = match format!("https://{name}").parse() {
        Ok(origin) if uses_tls => endpoint.origin(origin),
        _ => endpoint,
    };
    Ok(PoolMember {
        name: name.to_owned(),
        endpoint,
        state: Mutex::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(endpoints: &[&str]) -> Result<EndpointPool, Error> {
        EndpointPool::new(endpoints, Options::default(), LoadedCredentials::default())
    }

    #[test]
    fn endpoints_are_validated() {
        for good in ["127.0.0.1:2379", "http://a.b:1/", " host:65535 ", "[::1]:2379"] {
            assert!(parse(good, &Options::default(), false).is_ok(), "{good}");
        }
        for bad in ["", "host", "host:", ":2379", "host:99999", "a b:1"] {
            assert!(parse(bad, &Options::default(), false).is_err(), "{bad}");
        }
        assert!(parse("https://a:1", &Options::default(), true).is_ok());
        assert!(parse("http://a:1", &Options::default(), true).is_err());
        assert!(pool(&[]).is_err());
    }

    #[tokio::test]
    async fn connect_error_lists_every_endpoint() {
        // Nothing listens on loopback port 1.
        let route = pool(&["127.0.0.1:1", "localhost:1"]).expect("valid endpoints");
        let Err(error) = route
            .pick("Status", Instant::now() + Duration::from_secs(5))
            .await
        else {
            panic!("expected both connections to be refused");
        };
        assert_eq!(error.kind, ErrorKind::Unavailable);
        assert!(
            error.message.contains("127.0.0.1:1 ") && error.message.contains("localhost:1 "),
            "{error}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failed_endpoints_come_last() {
        let route = pool(&["a:1", "b:1", "c:1"]).expect("valid endpoints");
        assert_eq!(route.order(), [0, 1, 2]);
        lock(&route.members()[0].state).cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
        assert_eq!(route.order(), [1, 2, 0]);
        route.advance(2);
        assert_eq!(route.order(), [2, 1, 0]);
    }
}
