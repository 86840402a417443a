//! Calls this node's gRPC services on behalf of a visitor.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::{HeaderValue, Request, Response};
use futures::FutureExt;
use futures::future::BoxFuture;
use node::metrics::Metrics;
use node::{ClientInfo, LocalGrpc};
use proto::{metadata, v1};
use tonic::Status;
use tonic::body::Body;

/// Timeout of a page's calls. It is short, so that a page without a quorum says so promptly.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of an action's calls, as in the CLI.
pub(crate) const ACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// Prefixes of the methods that return users' data.
const DATA_METHODS: [&str; 4] = [
    "/etcdserverpb.",
    "/holdfast.v1.Instances/ReadLog",
    "/holdfast.v1.Entities/Get/",
    "/holdfast.v1.Entities/List",
];
/// Why a page shows no keys, logs or environment.
pub(crate) const DATA_HIDDEN: &str = "Authorization is off, so the console hides keys, logs, environment variables \
    and the contents of entities. Turn it on with `holdfast auth enable`, or set `console.show_data = true`.";

/// A gRPC transport that adds the visitor's credentials and a timeout to each call.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) grpc: LocalGrpc,
    pub(crate) client: ClientInfo,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) authorization: Option<HeaderValue>,
    pub(crate) namespace: Option<HeaderValue>,
    pub(crate) timeout: Duration,
    pub(crate) shows_data: bool,
}

macro_rules! clients {
    ($($name:ident: $module:ident::$client:ident,)*) => {
        $(pub(crate) fn $name(&self) -> v1::$module::$client<Api> {
            v1::$module::$client::new(self.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
        })*
    };
}

impl Api {
    clients! {
        access: access_client::AccessClient,
        agents: agents_client::AgentsClient,
        audit: audit_client::AuditClient,
        changes: changes_client::ChangesClient,
        cluster: cluster_client::ClusterClient,
        entities: entities_client::EntitiesClient,
        groups: groups_client::GroupsClient,
        guard: guard_client::GuardClient,
        instance_access: instance_access_client::InstanceAccessClient,
        instances: instances_client::InstancesClient,
        services: services_client::ServicesClient,
        sites: sites_client::SitesClient,
        snapshots: snapshots_client::SnapshotsClient,
        statistics: statistics_client::StatisticsClient,
        tasks: tasks_client::TasksClient,
        volumes: volumes_client::VolumesClient,
    }

    /// The transport for etcd calls in a namespace.
    pub(crate) fn in_namespace(&self, namespace: &str) -> Result<Api, Status> {
        let invalid = |_| Status::invalid_argument("A namespace's name must be printable ASCII text.");
        Ok(Api {
            namespace: Some(HeaderValue::try_from(namespace).map_err(invalid)?),
            ..self.clone()
        })
    }
}

impl tower::Service<Request<Body>> for Api {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // The slash tells `Get` from `GetApplication`.
        let method = format!("{}/", request.uri().path());
        if !self.shows_data && DATA_METHODS.iter().any(|prefix| method.starts_with(prefix)) {
            return std::future::ready(Ok(Status::permission_denied(DATA_HIDDEN).into_http())).boxed();
        }
        let timeout = HeaderValue::try_from(format!("{}m", self.timeout.as_millis())).ok();
        for (name, value) in [
            (metadata::AUTHORIZATION, &self.authorization),
            (metadata::NAMESPACE, &self.namespace),
            ("grpc-timeout", &timeout),
        ] {
            if let Some(value) = value {
                request.headers_mut().insert(name, value.clone());
            }
        }
        request.extensions_mut().insert(self.client.clone());
        self.metrics.console_requests.inc();
        // Not every handler observes the deadline.
        let response = tokio::time::timeout(self.timeout, self.grpc.call(request));
        let timed_out = |_| Status::deadline_exceeded("the request timed out").into_http();
        response
            .map(move |result| Ok(result.unwrap_or_else(timed_out)))
            .boxed()
    }
}
