//! Binds and serves a node's three ports: peer, client and HTTP.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use env::{BoundSocket, Env, Incoming, NetListener};
use futures::{StreamExt, stream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use crate::client_port;
use crate::config::Config;
use crate::connections::{self, Connections};
use crate::core::Core;
use crate::exporter::{GrpcMetrics, MetricsPage};
use crate::fd_limit;
use crate::http;
use crate::interceptor::Next;
use crate::middleware::Middleware;
use crate::namespace_ports;
use crate::registry::FeatureParts;
use crate::request::Requests;
use crate::require_leader::RequireLeader;
use crate::router::Router;
use crate::start_error::StartError;
use crate::tls::{Acceptor, NodeTls, Port, STALE_GRACE_PERIOD};

/// Interval between the HTTP/2 pings that detect dead peers.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time that a peer has to acknowledge a ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of concurrent HTTP/2 requests per connection to the HTTP port.
const HTTP_STREAMS: u32 = 100;
/// The configuration key of the client port, for error messages.
const CLIENT_CONFIG_KEY: &str = "listen.client";

/// The bound ports, before they are served. Peers can already connect and wait. Clients are refused, so that
/// they fail over until this node is ready.
pub(crate) struct Listeners {
    pub(crate) client: BoundClientPort,
    pub(crate) peer: Box<dyn NetListener>,
    pub(crate) http: Box<dyn NetListener>,
}

/// The client port while it is bound but still refuses connections.
pub(crate) struct BoundClientPort {
    bound: Box<dyn BoundSocket>,
    address: String,
}

impl BoundClientPort {
    async fn bind(env: &Env, address: &str) -> Result<BoundClientPort, StartError> {
        let bound = env.net.bind(address).await;
        Ok(BoundClientPort {
            bound: bound.map_err(|source| bind_error(CLIENT_CONFIG_KEY, address, source))?,
            address: address.to_owned(),
        })
    }

    /// Starts accepting connections.
    pub(crate) async fn listen(self) -> Result<Box<dyn NetListener>, StartError> {
        let listening = self.bound.listen().await;
        listening.map_err(|source| bind_error(CLIENT_CONFIG_KEY, &self.address, source))
    }
}

async fn listen(
    env: &Env,
    config_key: &'static str,
    address: &str,
) -> Result<Box<dyn NetListener>, StartError> {
    let listening = env.net.listen(address).await;
    listening.map_err(|source| bind_error(config_key, address, source))
}

fn bind_error(what: &'static str, address: &str, source: std::io::Error) -> StartError {
    StartError::Listen {
        config_key: what,
        address: address.to_owned(),
        source,
    }
}

/// The advertised addresses.
#[derive(Debug, Clone)]
pub(crate) struct Addresses {
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) http: String,
}

impl Listeners {
    /// Binds all ports. The error names the address that failed.
    pub(crate) async fn bind(config: &Config, env: &Env) -> Result<Listeners, StartError> {
        Ok(Listeners {
            peer: listen(env, "listen.peer", &config.listen.peer).await?,
            client: BoundClientPort::bind(env, &config.listen.client).await?,
            http: listen(env, "listen.http", &config.listen.http).await?,
        })
    }

    /// Returns the addresses to advertise. A listen address with port 0 is replaced by the bound address.
    pub(crate) fn advertised(&self, config: &Config) -> Addresses {
        let resolve = |set: &Option<String>, listen: &str, bound: String| match set {
            Some(address) => address.clone(),
            None if listen.ends_with(":0") => bound,
            None => listen.to_owned(),
        };
        Addresses {
            client: resolve(
                &config.advertise.client,
                &config.listen.client,
                self.client.bound.local_address(),
            ),
            peer: resolve(
                &config.advertise.peer,
                &config.listen.peer,
                self.peer.local_address(),
            ),
            http: resolve(
                &config.advertise.http,
                &config.listen.http,
                self.http.local_address(),
            ),
        }
    }
}

/// The tasks that serve the ports. Dropping this aborts them, so a failed start leaves no port open.
#[derive(Default)]
pub(crate) struct Ports {
    pub(crate) client: String,
    pub(crate) http: String,
    peers: Option<JoinHandle<()>>,
    clients: Option<JoinHandle<()>>,
    namespaces: Option<JoinHandle<()>>,
    http_task: Option<JoinHandle<()>>,
    startup: Arc<http::Startup>,
    peer_connections: Arc<Connections>,
    http_connections: Arc<Connections>,
    shutdown_clients: CancellationToken,
    shutdown_peers: CancellationToken,
}

impl Ports {
    /// Serves peers.
    pub(crate) fn serve_peers<S>(&mut self, listen: Box<dyn NetListener>, tls: &Arc<NodeTls>, service: S)
    where
        S: tower::Service<
                tonic::codegen::http::Request<tonic::body::Body>,
                Response = tonic::codegen::http::Response<tonic::body::Body>,
                Error = std::convert::Infallible,
            > + tonic::server::NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
    {
        let share = || fd_limit::peer_share(fd_limit::current());
        let listen = connections::limit(listen, "peer", &self.peer_connections, share);
        let acceptor = acceptor(tls, Port::Peer, &self.peer_connections);
        let handshakes = Incoming::new(listen).map(move |connection| {
            let acceptor = acceptor.clone();
            async move {
                let mut connection = acceptor.accept(connection.ok()?).await?.connection;
                connection.close_when_stale(STALE_GRACE_PERIOD);
                Some(Ok::<_, std::io::Error>(connection))
            }
        });
        // The port's connection limit bounds the number of concurrent handshakes.
        let incoming = handshakes
            .buffer_unordered(usize::MAX)
            .filter_map(std::future::ready)
            .boxed();
        let server = Server::builder()
            .tcp_nodelay(true)
            .initial_stream_window_size(raft::peer::LANE_WINDOW_BYTES)
            .initial_connection_window_size(raft::peer::LANE_WINDOW_BYTES)
            .max_frame_size(raft::peer::LANE_HTTP2_FRAME_BYTES)
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .add_service(service);
        let shutdown = self.shutdown_peers.clone();
        self.peers = Some(tokio::spawn(async move {
            let served = server
                .serve_with_incoming_shutdown(incoming, shutdown.cancelled_owned())
                .await;
            log_server_exit("peers", served);
        }));
    }

    /// Serves the registered gRPC services, health, reflection and the HTTP routes of the client port, and adds
    /// the ports' metrics to `parts`. Every gRPC request passes the same middleware.
    pub(crate) fn serve_clients(
        &mut self,
        listen: Box<dyn NetListener>,
        parts: &mut FeatureParts,
        core: &Arc<Core>,
        config: &Config,
        stop: &CancellationToken,
    ) {
        self.client = listen.local_address();
        let map_source = core.clone();
        let share = move || fd_limit::client_share(fd_limit::current(), map_source.map().partitions.len());
        let counted = parts.client_connections.clone();
        let limit = move |listen| connections::limit(listen, "client", &counted, share.clone());
        let listen = limit(listen);
        let (sender, mut routed) = tokio::sync::mpsc::channel(1);
        self.namespaces = Some(tokio::spawn(namespace_ports::run(
            core.clone(),
            config.listen.client.clone(),
            limit,
            sender,
            self.shutdown_clients.clone(),
        )));
        let mut router = std::mem::take(&mut parts.grpc);
        let builtin = [
            proto::v1::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
        ];
        let descriptors = [&builtin, &parts.descriptors[..]].concat();
        let (reporter, health) = tonic_health::server::health_reporter();
        tokio::spawn(report_health(
            core.clone(),
            reporter,
            router.service_names(),
            stop.clone(),
        ));
        router.add(health);
        add_reflection(&mut router, &descriptors);
        let calls = Arc::new(GrpcMetrics::new(&descriptors, core.tracer().clone()));
        let grpc = Middleware {
            metrics: calls.clone(),
            requests: Requests::new(
                core.random_id(),
                core.cluster_id(),
                core.refusal.clone(),
                core.metrics().clone(),
            ),
            interceptor: parts.interceptor.take(),
            services: Next(Arc::new(RequireLeader {
                router,
                core: core.clone(),
            })),
        };
        let routes = http::metrics_router(self.startup.clone()).merge(std::mem::take(&mut parts.client_http));
        let (service, local) = client_port::dispatch(grpc, routes);
        parts.http = std::mem::take(&mut parts.http).layer(axum::Extension(local));
        self.clients = Some(tokio::spawn(client_port::serve(
            listen,
            stream::poll_fn(move |context| routed.poll_recv(context)),
            acceptor(core.tls(), Port::Client, &parts.client_connections),
            service,
            config.limits.streams_per_connection,
            config.node.worker_threads,
            self.shutdown_clients.clone(),
        )));
        let ports = [
            ("client", parts.client_connections.clone()),
            ("peer", self.peer_connections.clone()),
            ("http", self.http_connections.clone()),
        ];
        parts.collectors.push(Box::new(move |core, page| {
            collect_tls(core.tls(), page);
            collect_connections(&ports, page);
            calls.collect(page);
        }));
    }

    /// Serves metrics and health, including during startup.
    pub(crate) fn serve_http(
        &mut self,
        listen: Box<dyn NetListener>,
        tls: &Arc<NodeTls>,
        start: &Arc<http::Startup>,
        stop: &CancellationToken,
    ) {
        self.http = listen.local_address();
        self.startup = start.clone();
        let share = || fd_limit::http_share(fd_limit::current());
        let listen = connections::limit(listen, "http", &self.http_connections, share);
        let routes = http::router(start.clone());
        let service = tower::service_fn(move |request| client_port::call_routes(routes.clone(), request));
        let acceptor = acceptor(tls, Port::Http, &self.http_connections);
        let served = client_port::serve(
            listen,
            stream::pending(),
            acceptor,
            service,
            HTTP_STREAMS,
            1,
            stop.clone(),
        );
        self.http_task = Some(tokio::spawn(served));
    }

    /// Stops accepting clients and waits up to `limit` for in-flight requests. Remaining streams are then
    /// aborted.
    pub(crate) async fn drain(&self, limit: Duration) {
        self.shutdown_clients.cancel();
        let Some(clients) = &self.clients else { return };
        let started = tokio::time::Instant::now();
        while !clients.is_finished() && started.elapsed() < limit {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        clients.abort();
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        self.shutdown_peers.cancel();
        for task in [&self.peers, &self.clients, &self.namespaces, &self.http_task]
            .into_iter()
            .flatten()
        {
            task.abort();
        }
    }
}

fn acceptor(tls: &Arc<NodeTls>, port: Port, connections: &Arc<Connections>) -> Acceptor {
    Acceptor {
        node: tls.clone(),
        port,
        connections: connections.clone(),
    }
}

fn collect_tls(tls: &NodeTls, page: &mut MetricsPage) {
    let name = "holdfast_tls_certificate_expiry_timestamp_seconds";
    page.describe(
        name,
        "gauge",
        "Unix time at which a certificate expires. With TLS, the label `certificate` is `node` or `ca`",
    );
    for (which, certificate) in tls.certificates() {
        page.sample(
            name,
            &[("certificate", which)],
            (certificate.not_after_ms / 1000) as f64,
        );
    }
    let name = "holdfast_tls_certificate_notice_timestamp_seconds";
    let help = "Unix time from which a certificate's expiry needs attention: 14 days ahead, or in the last quarter of its lifetime";
    page.describe(name, "gauge", help);
    for (which, certificate) in tls.certificates() {
        page.sample(
            name,
            &[("certificate", which)],
            (certificate.notice_ms() / 1000) as f64,
        );
    }
    let help = "Number of connections that either side rejected for their certificate or for not using TLS";
    page.describe("holdfast_tls_rejections", "counter", help);
    for port in Port::ALL {
        page.sample(
            "holdfast_tls_rejections_total",
            &[("port", port.name())],
            tls.rejections(port) as f64,
        );
    }
}

fn collect_connections(ports: &[(&str, Arc<Connections>)], page: &mut MetricsPage) {
    page.describe(
        "holdfast_connections",
        "gauge",
        "Number of open inbound connections",
    );
    for (port, connections) in ports {
        let open = connections.open.load(Ordering::Relaxed);
        page.sample("holdfast_connections", &[("port", port)], open as f64);
    }
    let help = "Number of connections closed because the port had used up its share of file descriptors";
    page.describe("holdfast_connections_rejected", "counter", help);
    for (port, connections) in ports {
        let rejected = connections.rejected.load(Ordering::Relaxed);
        page.sample(
            "holdfast_connections_rejected_total",
            &[("port", port)],
            rejected as f64,
        );
    }
}

fn log_server_exit(what: &str, served: Result<(), tonic::transport::Error>) {
    if let Err(error) = served {
        tracing::error!(%error, "gRPC server for {what} failed");
    }
}

/// Adds both versions of gRPC reflection, so that tools can call the services without the `proto/` files.
fn add_reflection(router: &mut Router, descriptors: &[&'static [u8]]) {
    let builder = || {
        descriptors
            .iter()
            .fold(tonic_reflection::server::Builder::configure(), |builder, set| {
                builder.register_encoded_file_descriptor_set(set)
            })
    };
    match (builder().build_v1(), builder().build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => {
            router.add(v1);
            router.add(v1alpha);
        }
        (Err(error), _) | (_, Err(error)) => tracing::error!(%error, "failed to set up gRPC reflection"),
    }
}

/// Minimum interval between updates of the gRPC health service.
const MIN_HEALTH_INTERVAL: Duration = Duration::from_millis(250);
/// An update examines every partition, so the interval grows with their number.
const HEALTH_INTERVAL_PER_PARTITION: Duration = Duration::from_millis(1);

/// Keeps the gRPC health service in sync with readiness.
async fn report_health(
    core: Arc<Core>,
    reporter: tonic_health::server::HealthReporter,
    services: Vec<&'static str>,
    stop: CancellationToken,
) {
    let mut was_ready = None;
    loop {
        let ready = http::not_ready_reasons(&core).is_empty();
        if was_ready != Some(ready) {
            let status = if ready {
                tonic_health::ServingStatus::Serving
            } else {
                tonic_health::ServingStatus::NotServing
            };
            // The empty name stands for the whole server.
            for name in std::iter::once(&"").chain(&services) {
                reporter.set_service_status(name, status).await;
            }
            was_ready = Some(ready);
        }
        let interval = HEALTH_INTERVAL_PER_PARTITION * core.map().partitions.len() as u32;
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(interval.max(MIN_HEALTH_INTERVAL)) => {}
        }
    }
}
