//! Envoy's endpoint discovery service (EDS, API v3). Each Envoy cluster name is a service, given as `NAME` or
//! `NAMESPACE/NAME`, with optional filters: `cache?component=redis&shard=0&role=primary&port=admin`. No
//! service name contains `?`.
//!
//! Draining instances are omitted, and Envoy lets their in-flight requests finish. Envoy does not hold
//! requests for a service that has no instances.

mod cluster_name;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use auth::{Call, Permission, Requirement, Resource, Verb};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use machine::outcome::RefusalKind;
use node::ServerError;
use node::rpc::{RpcResult, RpcStream};
use node::status::NO_LEADER;
use prost::Message;
use proto::envoy;
use proto::envoy::endpoint_discovery_service_server::EndpointDiscoveryService;
use proto::v1;
use tokio_stream::StreamMap;
use tonic::{Request, Response, Status, Streaming};

use super::{Service, endpoints};
use cluster_name::ClusterName;

/// The only xDS resource type served.
const TYPE_URL: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
/// Maximum number of clusters that one stream may subscribe to.
const MAX_CLUSTERS: usize = 4096;
/// Delay before a failed watch is reopened.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The weight of an instance that specifies none.
const DEFAULT_WEIGHT: u32 = 100;

#[tonic::async_trait]
impl EndpointDiscoveryService for Service {
    type StreamEndpointsStream = RpcStream<envoy::DiscoveryResponse>;

    async fn stream_endpoints(
        &self,
        request: Request<Streaming<envoy::DiscoveryRequest>>,
    ) -> RpcResult<Self::StreamEndpointsStream> {
        let envoy = EdsStream {
            service: self.clone(),
            call: auth::current()?,
            requests: request.into_inner(),
            clusters: StreamMap::new(),
            version: 0,
        };
        let responses = futures::stream::try_unfold(envoy, |mut envoy| async move {
            Ok(envoy.next().await?.map(|response| (response, envoy)))
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

/// The EDS stream of one Envoy.
struct EdsStream {
    service: Service,
    call: Arc<Call>,
    requests: Streaming<envoy::DiscoveryRequest>,
    clusters: StreamMap<String, BoxStream<'static, Result<envoy::ClusterLoadAssignment, Status>>>,
    version: u64,
}

impl EdsStream {
    /// Waits for the next update to any subscribed cluster. Returns `None` once Envoy has disconnected.
    async fn next(&mut self) -> Result<Option<envoy::DiscoveryResponse>, Status> {
        loop {
            tokio::select! {
                asked = self.requests.next() => match asked {
                    Some(Ok(asked)) => self.handle_request(asked).await?,
                    Some(Err(_)) | None => return Ok(None),
                },
                Some((_, cluster)) = self.clusters.next() => {
                    let cluster = cluster?;
                    self.version += 1;
                    let resource = envoy::Resource {
                        type_url: TYPE_URL.to_owned(),
                        value: cluster.encode_to_vec(),
                    };
                    return Ok(Some(envoy::DiscoveryResponse {
                        version_info: self.version.to_string(),
                        resources: vec![resource],
                        type_url: TYPE_URL.to_owned(),
                        nonce: self.version.to_string(),
                    }));
                }
            }
        }
    }

    /// Updates the subscriptions. Each request lists all subscribed clusters, and most are only ACKs.
    async fn handle_request(&mut self, request: envoy::DiscoveryRequest) -> Result<(), Status> {
        if !request.type_url.is_empty() && request.type_url != TYPE_URL {
            return Err(Status::invalid_argument(format!("type_url must be {TYPE_URL}")));
        }
        if let Some(refusal) = request.error_detail {
            tracing::warn!(text = refusal.message, "Envoy rejected an endpoint update");
        }
        if request.resource_names.len() > MAX_CLUSTERS {
            let text = format!("a stream can subscribe to at most {MAX_CLUSTERS} clusters");
            return Err(Status::resource_exhausted(text));
        }
        let unsubscribed: Vec<String> = self
            .clusters
            .keys()
            .filter(|known| !request.resource_names.contains(known))
            .cloned()
            .collect();
        for name in unsubscribed {
            self.clusters.remove(&name);
        }
        for name in request.resource_names {
            if !self.clusters.contains_key(&name) {
                let parsed = ClusterName::parse(&name);
                // An empty update would make Envoy drop its endpoints. It keeps them if the stream fails.
                if let Some(service) = parsed
                    .as_ref()
                    .ok()
                    .and_then(|parsed| parsed.request.service.as_ref())
                {
                    let permission =
                        Permission::on(Verb::Read, Resource::Services, &service.namespace, &service.name);
                    self.call.require(Requirement::Permission(permission)).await?;
                }
                let updates = match parsed {
                    Ok(parsed) => ClusterWatch::new(self.service.clone(), &name, parsed)
                        .into_stream()
                        .boxed(),
                    // Failing the stream would also cut off this Envoy's other clusters.
                    Err(error) => {
                        tracing::warn!(
                            cluster = name,
                            error,
                            "invalid Envoy cluster name; it has no endpoints"
                        );
                        let empty = futures::stream::iter([Ok(assignment(&name, &[]))]);
                        empty.chain(futures::stream::pending()).boxed()
                    }
                };
                self.clusters.insert(name, updates);
            }
        }
        Ok(())
    }
}

/// Watches one service on behalf of Envoy.
struct ClusterWatch {
    service: Service,
    name: String,
    parsed: ClusterName,
    /// The endpoints that accept requests, by instance.
    endpoints: BTreeMap<u64, v1::Endpoint>,
    /// If not empty, the only component to send.
    component: String,
    /// `None` if the watch must be opened.
    changes: Option<RpcStream<v1::EndpointsChange>>,
    /// Whether the first update has been sent. Envoy waits for it, even if it is empty.
    sent_initial: bool,
}

impl ClusterWatch {
    fn new(service: Service, name: &str, parsed: ClusterName) -> ClusterWatch {
        ClusterWatch {
            service,
            name: name.to_owned(),
            parsed,
            endpoints: BTreeMap::new(),
            component: String::new(),
            changes: None,
            sent_initial: false,
        }
    }

    /// Yields the current assignment, and a new one after each change, until this controller stops or
    /// loses its leader.
    fn into_stream(self) -> impl Stream<Item = Result<envoy::ClusterLoadAssignment, Status>> {
        futures::stream::try_unfold(self, |mut cluster| async move {
            cluster.wait_for_change().await?;
            cluster.sent_initial = true;
            let mut endpoints: Vec<&v1::Endpoint> = cluster.endpoints.values().collect();
            endpoints
                .retain(|endpoint| cluster.component.is_empty() || endpoint.component == cluster.component);
            let shares = v1::Endpoint::shares_with_unknown(endpoints.iter().map(|endpoint| endpoint.unknown));
            endpoints.retain(|endpoint| shares || !endpoint.unknown);
            let addresses = resolve_addresses(endpoints).await;
            Ok(Some((assignment(&cluster.name, &addresses), cluster)))
        })
    }

    /// Waits until there is an update to send. Fails if the service has no leader, so that Envoy
    /// moves to another controller. It keeps its last endpoints meanwhile.
    async fn wait_for_change(&mut self) -> Result<(), Status> {
        loop {
            match &mut self.changes {
                Some(changes) => match changes.next().await {
                    Some(Ok(change)) => {
                        if self.apply(change) || !self.sent_initial {
                            return Ok(());
                        }
                        continue;
                    }
                    Some(Err(status)) if status.message() == NO_LEADER.text => return Err(status),
                    Some(Err(_)) | None => self.changes = None,
                },
                None => match endpoints::watch_filtered(&self.service, self.parsed.request.clone()).await {
                    Ok(changes) => {
                        self.changes = Some(changes);
                        continue;
                    }
                    Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::NotFound => {
                        let had_any = !std::mem::take(&mut self.endpoints).is_empty();
                        if had_any || !self.sent_initial {
                            return Ok(());
                        }
                    }
                    Err(error @ (ServerError::NoLeader { .. } | ServerError::Unavailable { .. })) => {
                        return Err(error.into());
                    }
                    Err(_) => {}
                },
            }
            if self.service.core.is_stopping() {
                return Err(Status::unavailable("this node is stopping; connect to another"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Applies a change. Returns whether the endpoints differ afterwards.
    fn apply(&mut self, change: v1::EndpointsChange) -> bool {
        let before = (self.endpoints.clone(), self.component.clone());
        if change.whole {
            self.endpoints.clear();
        }
        if let Some(traffic) = change.traffic.filter(|_| !self.parsed.selects_groups()) {
            self.component = traffic.component;
        }
        for mut endpoint in change.endpoints {
            match self.parsed.address(&endpoint).filter(|_| !endpoint.draining) {
                Some(address) => {
                    endpoint.address = address;
                    self.endpoints.insert(endpoint.instance, endpoint)
                }
                None => self.endpoints.remove(&endpoint.instance),
            };
        }
        for instance in change.gone {
            self.endpoints.remove(&instance);
        }
        before.0 != self.endpoints || before.1 != self.component
    }
}

/// Resolves host names, because EDS accepts only IP addresses. Omits instances that cannot be resolved.
async fn resolve_addresses(endpoints: Vec<&v1::Endpoint>) -> Vec<(SocketAddr, &v1::Endpoint)> {
    let mut found = Vec::new();
    for endpoint in endpoints {
        let address = match endpoint.address.parse() {
            Ok(address) => Some(address),
            Err(_) => match tokio::net::lookup_host(&endpoint.address).await {
                Ok(mut addresses) => addresses.next(),
                Err(error) => {
                    tracing::warn!(%error, address = endpoint.address, "omitting unresolvable endpoint");
                    None
                }
            },
        };
        found.extend(address.map(|address| (address, endpoint)));
    }
    found
}

fn assignment(cluster: &str, endpoints: &[(SocketAddr, &v1::Endpoint)]) -> envoy::ClusterLoadAssignment {
    let mut zones: BTreeMap<&str, Vec<envoy::LbEndpoint>> = BTreeMap::new();
    for (address, endpoint) in endpoints {
        let socket = envoy::SocketAddress {
            address: address.ip().to_string(),
            port_value: address.port().into(),
        };
        let address = envoy::Address {
            socket_address: Some(socket),
        };
        let weight = match endpoint.weight {
            0 => DEFAULT_WEIGHT,
            weight => weight,
        };
        zones.entry(&endpoint.zone).or_default().push(envoy::LbEndpoint {
            endpoint: Some(envoy::Endpoint {
                address: Some(address),
            }),
            load_balancing_weight: Some(envoy::Weight { value: weight }),
        });
    }
    let localities = zones.into_iter().map(|(zone, lb_endpoints)| {
        let zone = zone.to_owned();
        envoy::LocalityLbEndpoints {
            locality: Some(envoy::Locality { zone }),
            lb_endpoints,
        }
    });
    envoy::ClusterLoadAssignment {
        cluster_name: cluster.to_owned(),
        endpoints: localities.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_grouped_by_zone_with_weights() {
        let endpoint = |zone: &str, weight| v1::Endpoint {
            zone: zone.into(),
            weight,
            ..v1::Endpoint::default()
        };
        let known = [endpoint("b", 0), endpoint("a", 50), endpoint("b", 7)];
        let addresses = ["10.0.0.1:80", "[fd00::1]:81", "10.0.0.3:82"];
        let both = addresses.iter().zip(&known);
        let both: Vec<_> = both
            .map(|(address, endpoint)| (address.parse().expect("an address"), endpoint))
            .collect();
        let built = assignment("team/web", &both);
        assert_eq!(built.cluster_name, "team/web");
        let mut actual = Vec::new();
        for zone in built.endpoints {
            let name = zone.locality.expect("locality is set").zone;
            for one in zone.lb_endpoints {
                let address = one.endpoint.and_then(|endpoint| endpoint.address);
                let socket = address
                    .and_then(|address| address.socket_address)
                    .expect("address is set");
                let weight = one.load_balancing_weight.map(|weight| weight.value);
                actual.push((name.clone(), socket.address, socket.port_value, weight));
            }
        }
        let one = |zone: &str, address: &str, port, weight| (zone.into(), address.into(), port, Some(weight));
        assert_eq!(
            actual,
            [
                one("a", "fd00::1", 81, 50),
                one("b", "10.0.0.1", 80, 100),
                one("b", "10.0.0.3", 82, 7)
            ]
        );
    }
}
