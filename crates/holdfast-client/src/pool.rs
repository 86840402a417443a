//! Endpoint selection and the connection pool, with one connection per endpoint. A connection is established
//! before a request is handed to it, so a failure to connect proves that nothing was sent. An endpoint that
//! failed is tried last until its cooldown ends.

use crate::error::{Error, ErrorKind, chain};
use crate::pinning::{PinnedChannel, PinnedCluster};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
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
    /// The time limit for connecting to one endpoint, after which the next is tried. Default: 1 second.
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
    /// error, the client tries the next endpoint.
    async fn dial(&self, endpoint: &Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error>;
}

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
}

/// All endpoints of a client.
pub(crate) struct EndpointPool {
    members: Vec<PoolMember>,
    next: AtomicUsize,
    options: Options,
    pinned: PinnedCluster,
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
    ) -> Result<EndpointPool, Error> {
        let mut members = Vec::new();
        for text in endpoints {
            members.push(parse(text.as_ref(), &options)?);
        }
        if members.is_empty() {
            return Err(Error::new(ErrorKind::Invalid, "Connect", "no endpoints given"));
        }
        Ok(EndpointPool {
            next: AtomicUsize::new(options.first % members.len()),
            members,
            options,
            pinned: PinnedCluster::default(),
        })
    }

    /// Returns a pool of other endpoints that is pinned to the same cluster.
    pub(crate) fn with_endpoints<E: AsRef<str>>(
        &self,
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<EndpointPool, Error> {
        Ok(EndpointPool {
            pinned: self.pinned.clone(),
            ..EndpointPool::new(endpoints, options)?
        })
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.members.iter().map(|member| member.name.clone()).collect()
    }

    /// Returns the number of endpoints.
    #[cfg(feature = "etcd")]
    pub(crate) fn count(&self) -> usize {
        self.members.len()
    }

    /// Returns a connection, trying endpoints in their cooldown last. If none accepts a connection before the
    /// deadline, fails with `Unavailable`, and nothing was sent.
    pub(crate) async fn pick(&self, operation: &'static str, deadline: Instant) -> Result<Connection, Error> {
        let mut tried = Vec::new();
        for index in self.order() {
            match self.connect(index, deadline).await {
                Ok(connection) => {
                    self.advance(index);
                    return Ok(connection);
                }
                Err(text) => tried.push(format!("{} {text}", self.members[index].name)),
            }
        }
        let message = format!("no controller could be reached: {}", tried.join("; "));
        Err(Error::new(ErrorKind::Unavailable, operation, message))
    }

    /// Starts the endpoint's cooldown and moves on to the next endpoint. If `broken`, also drops the
    /// connection.
    pub(crate) fn mark_failed(&self, connection: &Connection, broken: bool) {
        let member = &self.members[connection.index];
        let mut state = lock(&member.state);
        if state.generation == connection.generation {
            state.cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
            if broken {
                state.channel = None;
            }
        }
        self.next
            .store((connection.index + 1) % self.members.len(), Ordering::Relaxed);
    }

    async fn dial(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
        match &self.options.env {
            None => endpoint.connect().await,
            Some(dialer) => dialer.dial(endpoint, self.options.connect_timeout).await,
        }
    }

    fn order(&self) -> Vec<usize> {
        let count = self.members.len();
        let start = self.next.load(Ordering::Relaxed) % count;
        let now = Instant::now();
        let rotation = (0..count).map(|step| (start + step) % count);
        let (cooling_down, good): (Vec<usize>, Vec<usize>) = rotation.partition(|index| {
            lock(&self.members[*index].state)
                .cooldown_until
                .is_some_and(|until| until > now)
        });
        good.into_iter().chain(cooling_down).collect()
    }

    fn advance(&self, used: usize) {
        let next = match self.options.spread {
            Spread::Sticky => used,
            Spread::RoundRobin => (used + 1) % self.members.len(),
        };
        self.next.store(next, Ordering::Relaxed);
    }

    async fn connect(&self, index: usize, deadline: Instant) -> Result<Connection, String> {
        let member = &self.members[index];
        {
            let state = lock(&member.state);
            if let Some(cluster_channel) = &state.channel {
                let (cluster_channel, dial) = (cluster_channel.clone(), state.generation);
                return Ok(Connection {
                    channel: cluster_channel,
                    endpoint: member.name.clone(),
                    index,
                    generation: dial,
                });
            }
        }
        let limit = deadline.min(Instant::now() + self.options.connect_timeout);
        let result = match timeout_at(limit, self.dial(&member.endpoint)).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(error)) => Err(chain(&error)),
            Err(_) => Err("connection timed out".to_owned()),
        };
        let mut state = lock(&member.state);
        match result {
            Ok(channel) => {
                state.generation += 1;
                state.cooldown_until = None;
                let cluster_channel = PinnedChannel::new(channel, self.pinned.clone());
                state.channel = Some(cluster_channel.clone());
                Ok(Connection {
                    channel: cluster_channel,
                    endpoint: member.name.clone(),
                    index,
                    generation: state.generation,
                })
            }
            Err(text) => {
                state.cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
                Err(text)
            }
        }
    }
}

fn lock(state: &Mutex<ConnectionState>) -> std::sync::MutexGuard<'_, ConnectionState> {
    state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn parse(text: &str, options: &Options) -> Result<PoolMember, Error> {
    let invalid = |reason: String| {
        let message = format!("endpoint {text:?} {reason}; expected host:port, such as 127.0.0.1:2379");
        Error::new(ErrorKind::Invalid, "Connect", message)
    };
    let name = text.trim().trim_end_matches('/');
    let name = name.strip_prefix("http://").unwrap_or(name);
    if name.starts_with("https://") {
        return Err(invalid("requires TLS, which is not supported".to_owned()));
    }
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
    Ok(PoolMember {
        name: name.to_owned(),
        endpoint,
        state: Mutex::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_validated() {
        for good in ["127.0.0.1:2379", "http://a.b:1/", " host:65535 ", "[::1]:2379"] {
            assert!(parse(good, &Options::default()).is_ok(), "{good}");
        }
        for bad in ["", "host", "host:", ":2379", "https://a:1", "host:99999", "a b:1"] {
            assert!(parse(bad, &Options::default()).is_err(), "{bad}");
        }
        assert!(EndpointPool::new(Vec::<String>::new(), Options::default()).is_err());
    }

    #[tokio::test]
    async fn connect_error_lists_every_endpoint() {
        // Nothing listens on loopback port 1.
        let route =
            EndpointPool::new(["127.0.0.1:1", "localhost:1"], Options::default()).expect("valid endpoints");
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

    #[tokio::test]
    async fn failed_endpoints_come_last() {
        let route = EndpointPool::new(["a:1", "b:1", "c:1"], Options::default()).expect("valid endpoints");
        assert_eq!(route.order(), [0, 1, 2]);
        lock(&route.members[0].state).cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
        assert_eq!(route.order(), [1, 2, 0]);
        route.advance(2);
        assert_eq!(route.order(), [2, 1, 0]);
    }
}
