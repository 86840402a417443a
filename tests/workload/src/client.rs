//! A workload client: connections to the controllers, request timeouts and its own random numbers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use env::{Connector, Env};
use etcd_client::{Channel, Client as Etcd};
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::Endpoint;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service};

use crate::identity::{Identity, TlsNet};
use crate::snapshots::RepositoryAccess;

/// How long a client waits for a response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(2000);
/// How long a client waits for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The environment in which a workload's clients run.
#[derive(Clone)]
pub struct ClientContext {
    /// Clock, randomness and network.
    pub env: Env,
    /// The client endpoint of each controller, as `host:port`.
    pub endpoints: Vec<String>,
    /// Multiplier for the think time between operations.
    pub think_time_factor: u64,
    /// Whether the run injects no faults. If so, no request may time out.
    pub fault_free: bool,
    /// How far emulated pauses have advanced the controllers' clocks beyond that of the clients, in milliseconds.
    pub clock_lead_ms: Arc<AtomicU64>,
    /// Whether the controllers' wall clocks may be set far off. A time then no longer names one point in the history.
    pub clocks_may_jump: bool,
    /// Set to stop the clients.
    pub stop: Arc<AtomicBool>,
    /// Direct access to the snapshot repository, if the cluster has one.
    pub snapshots: Option<RepositoryAccess>,
    /// Set if the cluster requires TLS and authentication.
    pub identity: Option<Identity>,
}

/// One client of a workload.
#[derive(Clone)]
pub struct Client {
    /// A unique id, starting at 1.
    pub id: u64,
    pub context: ClientContext,
}

impl Client {
    /// Whether the client should keep running.
    pub fn is_running(&self) -> bool {
        !self.context.stop.load(Ordering::Relaxed)
    }

    /// Returns the time in nanoseconds on the clock that all clients share.
    pub fn now_ns(&self) -> u64 {
        self.context.env.clock.now().as_nanos() as u64
    }

    /// Returns a random number in `0..bound`.
    pub fn below(&self, bound: u64) -> u64 {
        self.context.env.rng.between(0, bound)
    }

    /// Returns true with a probability of one in `times`.
    pub fn once_in(&self, times: u64) -> bool {
        self.below(times) == 0
    }

    /// Returns the zero-based index of a random controller.
    pub fn any_node(&self) -> usize {
        self.below(self.context.endpoints.len() as u64) as usize
    }

    /// Sleeps for a random time in the given range, scaled by the think time factor.
    pub async fn pause(&self, low_ms: u64, high_ms: u64) {
        let ms = self.context.env.rng.between(low_ms, high_ms + 1);
        tokio::time::sleep(Duration::from_millis(ms * self.context.think_time_factor)).await;
    }

    /// Returns a lazy channel to a controller. It connects on first use and reconnects after a failure.
    pub fn channel(&self, node: usize) -> tonic::transport::Channel {
        self.endpoint(node).connect_with_connector_lazy(self.connector())
    }

    /// Connects to a random controller, retrying until one accepts. Connecting first keeps requests that
    /// could never be sent from being recorded with an unknown outcome.
    ///
    /// A client that has been told to stop tries only once and then returns a lazy channel, on which the next
    /// request times out normally.
    pub async fn connect_any(&self) -> (usize, tonic::transport::Channel) {
        loop {
            let node = self.any_node();
            let endpoint = self.endpoint(node);
            let connected = endpoint.connect_with_connector(self.connector());
            if let Ok(Ok(channel)) = tokio::time::timeout(CONNECT_TIMEOUT, connected).await {
                return (node, channel);
            }
            if !self.is_running() {
                return (node, self.channel(node));
            }
            self.pause(10, 100).await;
        }
    }

    /// Returns an etcd client for a namespace on any reachable controller. See [`Client::connect_any`].
    pub async fn connect(&self, namespace: &'static str) -> (usize, Etcd) {
        let (node, channel) = self.connect_any().await;
        (node, etcd(channel, namespace).await)
    }

    /// Returns an etcd client for a namespace on the given controller, without connecting yet.
    pub async fn etcd(&self, node: usize, namespace: &'static str) -> Etcd {
        etcd(self.channel(node), namespace).await
    }

    fn endpoint(&self, node: usize) -> Endpoint {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.context.endpoints[node]));
        endpoint
            .expect("an endpoint is host:port")
            .timeout(REQUEST_TIMEOUT)
    }

    fn connector(&self) -> Connector {
        let mut net = self.context.env.net.clone();
        if let Some(Identity { tls, .. }) = self.context.identity.clone() {
            net = Arc::new(TlsNet { net, tls });
        }
        Connector::new(net, CONNECT_TIMEOUT)
    }
}

/// Returns an etcd client for a namespace that uses the channel.
pub(crate) async fn etcd(channel: tonic::transport::Channel, namespace: &'static str) -> Etcd {
    let named = NamespaceHeader {
        channel,
        namespace: HeaderValue::from_static(namespace),
    };
    let created = Etcd::from_channel(Channel::Custom(BoxCloneSyncService::new(named)), None).await;
    created.expect("creating a client without credentials sends no request")
}

/// Middleware that adds the namespace header to each request.
#[derive(Clone)]
struct NamespaceHeader {
    channel: tonic::transport::Channel,
    namespace: HeaderValue,
}

impl Service<Request<Body>> for NamespaceHeader {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.channel.poll_ready(cx).map_err(BoxError::from)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request
            .headers_mut()
            .insert(proto::metadata::NAMESPACE, self.namespace.clone());
        let sent = self.channel.call(request);
        Box::pin(async move { sent.await.map_err(BoxError::from) })
    }
}
