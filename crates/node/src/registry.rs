//! What features add to a node while it starts.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use proto::peer::Kind;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::connections::Connections;
use crate::core::Core;
use crate::exporter::{Collector, MetricsPage};
use crate::hooks::{Hooks, PeerStream, StateSource};
use crate::host::Host;
use crate::http::Introspection;
use crate::interceptor::Interceptor;
use crate::router::{GrpcService, Router};

/// Collects the parts of all features. Raft has not started yet while they register, so a feature may keep
/// [`Registry::core`] but must use it only from the services, tasks and hooks that it registers.
pub struct Registry<'a> {
    /// The node's core.
    pub core: &'a Arc<Core>,
    /// The kernel's settings. A feature with a section of its own receives it as an argument.
    pub config: &'a Config,
    /// The node's environment and disk.
    pub host: &'a Host,
    /// Cancelled when the node shuts down.
    pub shutdown: &'a CancellationToken,
    pub(crate) parts: FeatureParts,
}

/// Everything that was registered.
#[derive(Default)]
pub(crate) struct FeatureParts {
    pub(crate) grpc: Router,
    pub(crate) interceptor: Option<Arc<dyn Interceptor>>,
    pub(crate) descriptors: Vec<&'static [u8]>,
    pub(crate) http: axum::Router,
    pub(crate) metrics: prometheus_client::registry::Registry,
    pub(crate) collectors: Vec<Collector>,
    pub(crate) introspection: Introspection,
    pub(crate) client_http: axum::Router,
    pub(crate) client_connections: Arc<Connections>,
    pub(crate) tasks: Vec<BoxFuture<'static, ()>>,
    pub(crate) hooks: Vec<Arc<dyn Hooks>>,
    pub(crate) peer_streams: BTreeMap<Kind, Box<dyn PeerStream>>,
    pub(crate) state_source: Option<Arc<dyn StateSource>>,
}

impl Registry<'_> {
    /// Serves a gRPC service on the client port, behind the common middleware, and lists it in the health
    /// service.
    pub fn grpc(&mut self, service: impl GrpcService) {
        self.parts.grpc.add(service);
    }

    /// Passes every gRPC request through `interceptor`.
    pub fn interceptor(&mut self, interceptor: Arc<dyn Interceptor>) {
        let previous = self.parts.interceptor.replace(interceptor);
        assert!(previous.is_none(), "two features intercept requests");
    }

    /// Adds an encoded `FileDescriptorSet` to gRPC reflection. The kernel adds `holdfast.v1` itself.
    pub fn descriptors(&mut self, encoded: &'static [u8]) {
        self.parts.descriptors.push(encoded);
    }

    /// Serves routes on the HTTP port once the node has started. Like those of [`Registry::client_http`], they
    /// act for a client through [`crate::LocalGrpc`].
    pub fn http(&mut self, routes: axum::Router) {
        self.parts.http = std::mem::take(&mut self.parts.http).merge(routes);
    }

    /// The registry behind `/metrics`. It adds the prefix `holdfast_` to each name.
    pub fn metrics(&mut self) -> &mut prometheus_client::registry::Registry {
        &mut self.parts.metrics
    }

    /// The node's own metrics and readiness.
    pub fn introspection(&self) -> Introspection {
        self.parts.introspection.clone()
    }

    /// Serves routes on the client port. They do not pass the middleware; a route that acts for a client
    /// calls a gRPC service through the request's [`crate::LocalGrpc`] extension.
    pub fn client_http(&mut self, routes: axum::Router) {
        self.parts.client_http = std::mem::take(&mut self.parts.client_http).merge(routes);
    }

    /// The connections of the client port.
    pub fn client_connections(&self) -> Arc<Connections> {
        self.parts.client_connections.clone()
    }

    /// Adds metrics to `/metrics` under their exact names. `collect` runs at each scrape and must not block.
    pub fn collector(&mut self, collect: impl Fn(&Core, &mut MetricsPage) + Send + Sync + 'static) {
        self.parts.collectors.push(Box::new(collect));
    }

    /// Runs a task from the time the node has a cluster map that it serves until shutdown drops it. A leader task
    /// runs on every node and acts on the partitions in [`Core::led_here`].
    pub fn task(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.graceful_task(async move {
            shutdown.run_until_cancelled(task).await;
        });
    }

    /// Runs a task that watches [`Registry::shutdown`] itself. Shutdown waits for it up to the drain timeout.
    pub fn graceful_task(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.parts.tasks.push(Box::pin(task));
    }

    /// Subscribes to events on this node.
    pub fn hooks(&mut self, hooks: Arc<dyn Hooks>) {
        self.parts.hooks.push(hooks);
    }

    /// Serves the streams of one kind that other nodes open.
    pub fn peer_stream(&mut self, kind: Kind, handler: impl PeerStream + 'static) {
        let previous = self.parts.peer_streams.insert(kind, Box::new(handler));
        assert!(
            previous.is_none(),
            "two features serve peer streams of kind {kind:?}"
        );
    }

    /// Lets lagging replicas fetch their state from `source`.
    pub fn state_source(&mut self, source: Arc<dyn StateSource>) {
        let previous = self.parts.state_source.replace(source);
        assert!(previous.is_none(), "two features provide a state source");
    }
}
