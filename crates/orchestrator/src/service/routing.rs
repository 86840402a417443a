//! The `holdfast.v1.Routing` gRPC service, and the conflicts between services' claims.

use auth::secrets::{SecretId, Vault};
use holdfast_tls::Identity;
use machine::record::meta::{
    AddressClaims, AllowHostNames, Change, ClaimRoutes, ClusterMap, HostNameConflict, Namespace,
    host_name_conflict, service_of, service_space,
};
use node::rpc::RpcResult;
use node::{ServerError, meta_command};
use prost::Message;
use proto::v1;
use service_machine::Spec;
use tonic::{Request, Response, Status};
use types::PartitionId;

use super::{Service, namespace_or_default};
use crate::reconciler::routes::{self, listen_addresses};

/// By how much the clock of a certificate's issuer may be ahead.
const CLOCK_SKEW_MS: u64 = 60_000;

/// The record of a namespace, or of a service by the name of its key space.
pub(crate) fn find<'a>(map: &'a ClusterMap, name: &str) -> Option<&'a Namespace> {
    let index = map
        .namespaces
        .binary_search_by(|other| other.name.as_str().cmp(name));
    index.ok().map(|index| &map.namespaces[index])
}

/// Names a service to the users of `viewer`, who may not know those of other namespaces.
fn other_service(viewer: &str, other: &Namespace) -> String {
    match service_of(viewer).zip(service_of(&other.name)) {
        Some(((own, _), (namespace, name))) if own == namespace => format!("service {name}"),
        _ => "a service in another namespace".to_owned(),
    }
}

/// Why the service with the key space `service` cannot have some of its host names.
pub(super) fn host_name_conflicts(map: &ClusterMap, service: &str, spec: &Spec) -> Vec<String> {
    let namespace = service_of(service).map_or("", |(namespace, _)| namespace);
    let describe = |name: &String| {
        Some(match host_name_conflict(&map.namespaces, service, name)? {
            HostNameConflict::NotAllowed => format!(
                "host name {name} is not allowed in namespace {namespace}; an administrator can add it with \
                 `holdfast namespace host-names {namespace} --allow {name}`"
            ),
            HostNameConflict::Taken(owner) => {
                format!("host name {name} belongs to {}", other_service(service, owner))
            }
        })
    };
    let names = spec.programs().flat_map(|part| &part.traffic.host_names);
    names.filter_map(describe).collect()
}

/// The listen addresses of that service that another has claimed first.
pub(super) fn address_conflicts(map: &ClusterMap, service: &str, spec: &Spec) -> Vec<String> {
    let addresses = listen_addresses(spec);
    if addresses.is_empty() {
        return Vec::new();
    }
    let claims = AddressClaims::new(&map.namespaces);
    let describe = |address: &String| {
        let earlier = claims.earlier(service, address)?;
        if service_of(&earlier.name).is_none() {
            return Some(format!(
                "{address} was an address of another namespace, which keeps it in `holdfast lb --all` until an administrator \
                 applies this file with --force"
            ));
        }
        let owner = other_service(service, earlier);
        Some(format!(
            "{address} is also an address of {owner}, which keeps it in `holdfast lb --all`"
        ))
    };
    addresses.iter().filter_map(describe).collect()
}

/// Why a certificate cannot replace `old`. It need not have a name that `old` lacks too.
fn certificate_problem(
    pem: &[u8],
    old: Option<&Identity>,
    host_names: &[String],
    now_ms: u64,
) -> Option<String> {
    let new = match Identity::parse(pem) {
        Ok(new) => new,
        Err(error) => return Some(error.to_string()),
    };
    if now_ms >= new.expires_ms() {
        return Some("the new certificate has expired".to_owned());
    }
    if now_ms + CLOCK_SKEW_MS < new.valid_from_ms() {
        return Some("the new certificate is not valid yet".to_owned());
    }
    let is_lost = |host: &&String| !new.covers(host) && old.is_none_or(|old| old.covers(host));
    let lost = host_names.iter().find(is_lost)?;
    Some(format!(
        "the new certificate is not for {lost}; to change the host names, apply the service with another secret"
    ))
}

impl Service {
    /// Rejects a specification with a host name that it cannot have, or a certificate that cannot be used.
    pub(super) async fn check_routes(
        &self,
        namespace: &str,
        name: &str,
        spec: &Spec,
    ) -> Result<(), ServerError> {
        if spec.programs().all(|part| part.traffic.host_names.is_empty()) {
            return Ok(());
        }
        self.core.read_map().await?;
        let mut errors = host_name_conflicts(&self.core.map(), &service_space(namespace, name), spec);
        let secret = spec.published_traffic().certificate;
        if !secret.is_empty() {
            let pem = self
                .certificate(namespace, &secret)
                .await
                .map_err(|status| status.message().to_owned());
            let parsed = pem.and_then(|pem| Identity::parse(&pem).map_err(|error| error.to_string()));
            errors.extend(parsed.err().map(|error| format!("traffic.certificate: {error}")));
        }
        if errors.is_empty() {
            return Ok(());
        }
        let text = errors.join("; ");
        Err(ServerError::Invalid { text })
    }

    /// Rejects a new value for a secret that is the certificate of host names, unless clients would accept it in its place.
    pub(super) async fn check_new_certificate(
        &self,
        namespace: &str,
        secret: &str,
        pem: &[u8],
    ) -> Result<(), Status> {
        let map = self.core.map();
        let users = map.namespaces.iter().filter_map(|record| {
            let (parent, service) = service_of(&record.name)?;
            let claims = record.routes.as_ref()?;
            (parent == namespace && claims.certificate == secret).then_some((service, &claims.host_names))
        });
        let users: Vec<_> = users.collect();
        if users.is_empty() {
            return Ok(());
        }
        let old = self.certificate(namespace, secret).await.ok();
        let old = old.and_then(|pem| Identity::parse(&pem).ok());
        for (service, host_names) in users {
            if let Some(cause) =
                certificate_problem(pem, old.as_ref(), host_names, self.core.raft().time_ms())
            {
                return Err(Status::invalid_argument(format!(
                    "secret {secret} is the certificate of service {service}, and keeps its value: {cause}"
                )));
            }
        }
        Ok(())
    }

    /// Releases the addresses of a spec that another namespace merely reserves, if the caller could apply services there.
    pub(super) async fn release_addresses(&self, service: &str, spec: &Spec) -> Result<(), ServerError> {
        for address in listen_addresses(spec) {
            let map = self.core.map();
            let earlier = AddressClaims::new(&map.namespaces).earlier(service, &address);
            let Some(namespace) = earlier.filter(|earlier| service_of(&earlier.name).is_none()) else {
                continue;
            };
            let permission =
                auth::Permission::within(auth::Verb::Apply, auth::Resource::Services, &namespace.name);
            if auth::current().is_ok_and(|call| call.has(permission)) {
                let mut wanted = namespace.routes.clone().unwrap_or_default();
                let port = address.rsplit(':').next();
                wanted
                    .addresses
                    .retain(|reserved, _| reserved.rsplit(':').next() != port);
                let space = namespace.id;
                routes::propose(&self.core, ClaimRoutes { space, wanted }).await?;
            }
        }
        Ok(())
    }

    async fn certificate(&self, namespace: &str, secret: &str) -> Result<Vec<u8>, Status> {
        let id = SecretId(self.namespace_id(namespace).await?, secret);
        let policy = self.store.sync().await?;
        let current = id.versions(&policy).last().map(|current| current.version);
        let missing = || {
            Status::not_found(format!(
                "secret {secret} not found; create it with `holdfast secret set {namespace}/{secret}`"
            ))
        };
        let version = current.ok_or_else(missing)?;
        Vault::load(&self.store).await?.open(id, version)
    }

    async fn allowed_host_names(&self, namespace: &str) -> RpcResult<v1::AllowedHostNames> {
        self.namespace_id(namespace).await?;
        self.core.read_map().await?;
        let map = self.core.map();
        Ok(Response::new(v1::AllowedHostNames {
            namespace: namespace.to_owned(),
            patterns: find(&map, namespace)
                .map(|found| found.allowed_host_names.clone())
                .unwrap_or_default(),
        }))
    }
}

#[tonic::async_trait]
impl v1::routing_server::Routing for Service {
    async fn list_routes(
        &self,
        request: Request<v1::ListRoutesRequest>,
    ) -> RpcResult<v1::ListRoutesResponse> {
        let call = auth::current()?;
        // A load balancer closes what is missing, so neither the map nor the permissions may be outdated.
        let policy = self.store.sync().await?;
        self.core.read_map().await?;
        call.grants().map_err(|denial| denial.status())?;
        let map = self.core.map();
        let is_readable = |record: &&Namespace| {
            service_of(&record.name).is_some_and(|(namespace, name)| {
                call.has(auth::Permission::on(
                    auth::Verb::Read,
                    auth::Resource::Services,
                    namespace,
                    name,
                ))
            })
        };
        let services: Vec<&Namespace> = map.namespaces.iter().filter(is_readable).collect();
        let reserves = |record: &&Namespace| {
            record.routes.is_some()
                && service_of(&record.name).is_none()
                && call.has(auth::Permission::within(
                    auth::Verb::Read,
                    auth::Resource::Services,
                    &record.name,
                ))
        };
        let addresses = AddressClaims::new(
            map.namespaces
                .iter()
                .filter(reserves)
                .chain(services.iter().copied()),
        );
        let route = |record: &&Namespace| {
            let (namespace, name) = service_of(&record.name)?;
            let claims = record.routes.clone().unwrap_or_default();
            let secret = SecretId(find(&map, namespace)?.id, &claims.certificate);
            let contested = claims
                .addresses
                .keys()
                .filter(|own| addresses.earlier(&record.name, own).is_some());
            Some(v1::Route {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                space: record.id,
                contested_addresses: contested.cloned().collect(),
                certificate_version: secret
                    .versions(&policy)
                    .last()
                    .map_or(0, |current| current.version),
                host_names: claims.host_names,
                certificate: claims.certificate,
            })
        };
        let mut response = v1::ListRoutesResponse {
            digest: 0,
            routes: services.iter().filter_map(route).collect(),
        };
        response.digest = xxhash_rust::xxh3::xxh3_64(&response.encode_to_vec()).max(1);
        if response.digest == request.get_ref().digest {
            response.routes.clear();
        }
        Ok(Response::new(response))
    }

    async fn get_certificate(&self, request: Request<v1::ServiceRequest>) -> RpcResult<v1::RouteCertificate> {
        let request = request.into_inner();
        let namespace = namespace_or_default(&request.namespace);
        self.core.read_map().await?;
        let map = self.core.map();
        let claims =
            find(&map, &service_space(namespace, &request.name)).and_then(|found| found.routes.as_ref());
        let secret = claims
            .map(|claims| &claims.certificate)
            .filter(|name| !name.is_empty());
        let missing = || Status::not_found(format!("service {} has no certificate", request.name));
        let pem = self.certificate(namespace, secret.ok_or_else(missing)?).await?;
        Ok(Response::new(v1::RouteCertificate { pem }))
    }

    async fn allow_host_names(
        &self,
        request: Request<v1::AllowedHostNames>,
    ) -> RpcResult<v1::AllowedHostNames> {
        let request = request.into_inner();
        let namespace = namespace_or_default(&request.namespace);
        let change = Change::AllowHostNames(AllowHostNames {
            namespace: namespace.to_owned(),
            patterns: request
                .patterns
                .iter()
                .map(|pattern| pattern.to_ascii_lowercase())
                .collect(),
        });
        self.core.propose(PartitionId::META, meta_command(change)).await?;
        self.allowed_host_names(namespace).await
    }

    async fn get_allowed_host_names(
        &self,
        request: Request<v1::GetAllowedHostNamesRequest>,
    ) -> RpcResult<v1::AllowedHostNames> {
        self.allowed_host_names(namespace_or_default(&request.get_ref().namespace))
            .await
    }
}
