//! Decides which components get certificates, issues them, and tells load balancers how to verify them. See
//! docs/design/workload-tls.md.

use std::collections::BTreeMap;

use auth::workloads::{self, WorkloadAuthority};
use node::config::TlsMode;
use node::{KeySpace, ServerError};
use proto::v1;
use service_machine::{ISSUES_CERTIFICATES, Spec};
use tonic::Status;
use types::workload_tls::{CA_SECRET, IDENTITY_SECRET, OFF, OUTAGE_GRACE_MS, UNSUPPORTED};

use super::Service;
use crate::service_name;

/// Whether the cluster gives certificates to a component that has none yet.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Issuance {
    /// The cluster has no TLS, so the keys would travel in plaintext.
    NoTls,
    /// Not until an upgrade has finished, for this reason.
    Postponed(String),
    Available,
}

/// Replaces each component's `tls` by the value to store. Returns a warning if one stays without TLS for now.
fn decide(spec: &mut Spec, desired: Option<&Spec>, issuance: &Issuance) -> Result<Option<String>, String> {
    if let Some(component) = desired.and_then(|desired| desired.loses_tls_in(spec)) {
        return Err(format!(
            "components.{component}.tls: it runs with TLS, and this file has none; use a current recipe, or set `tls = \"off\"`"
        ));
    }
    let mut warning = None;
    for component in &mut spec.components {
        let name = &component.name;
        let old = desired.and_then(|desired| desired.part(name));
        let has_tls = old.is_some_and(|old| !old.launch.tls.is_empty());
        let tls = &mut component.spec.launch.tls;
        match (tls.as_str(), issuance) {
            ("" | OFF, _) => tls.clear(),
            (UNSUPPORTED, _) if has_tls || *issuance == Issuance::Available => {
                return Err(format!(
                    "components.{name}.tls: its members cannot encrypt and verify their connections to each other; use \
                     another recipe or the cluster's certificates, or accept that with `tls = \"off\"`"
                ));
            }
            _ if has_tls => {}
            (_, Issuance::Available) => {}
            (_, Issuance::NoTls) => tls.clear(),
            (_, Issuance::Postponed(reason)) => {
                tls.clear();
                warning = Some(format!(
                    "component {name} runs without TLS, because {reason}; apply the file again after the upgrade"
                ));
            }
        }
    }
    Ok(warning)
}

/// Whether the instances of any component of a stored spec get certificates.
pub(super) fn has_certificates(spec: &v1::Spec) -> bool {
    let mut launches = spec
        .components
        .iter()
        .filter_map(|component| component.spec.as_ref()?.launch.as_ref());
    launches.any(|launch| !launch.tls.is_empty())
}

/// The name by which a load balancer verifies a service's instances. Not every service's own name is a valid DNS name.
fn server_name(space: u32) -> String {
    format!("service-{space}.holdfast")
}

impl Service {
    /// See [`decide`].
    pub(super) fn decide_tls(
        &self,
        spec: &mut Spec,
        desired: Option<&Spec>,
    ) -> Result<Option<String>, ServerError> {
        decide(spec, desired, &self.issuance()).map_err(|text| ServerError::Invalid { text })
    }

    fn issuance(&self) -> Issuance {
        if self.core.tls().config().client_mode() < TlsMode::Require {
            return Issuance::NoTls;
        }
        if self.core.map().version() < ISSUES_CERTIFICATES {
            return Issuance::Postponed("not all controllers have been upgraded".to_owned());
        }
        let hosts = &self.services.hosts;
        let mut agents = hosts.connected().into_iter().filter_map(|host| hosts.hello(host));
        match agents.find(|hello| !hello.renews_certificates) {
            Some(old) => Issuance::Postponed(format!("the agent of host {} has not been upgraded", old.name)),
            None => Issuance::Available,
        }
    }

    /// Returns a new certificate for an instance and that of its CA, by the names of their references.
    pub(super) async fn issue_certificate(
        &self,
        request: &v1::ResolveSecretsRequest,
    ) -> Result<BTreeMap<String, Vec<u8>>, Status> {
        let map = self.core.map();
        let host = map.hosts.iter().find(|host| host.name == request.host);
        let hello = host.and_then(|host| self.services.hosts.hello(host.id));
        if hello.is_some_and(|hello| !hello.renews_certificates) {
            let text = format!(
                "the agent of host {} cannot renew certificates; upgrade it",
                request.host
            );
            return Err(Status::invalid_argument(text));
        }
        let space = self.space(&request.namespace, &request.name).await?;
        let (namespace, name) = service_name(&space);
        let authority = WorkloadAuthority::open(&self.store, self.namespace_id(namespace).await?).await?;
        let domain = format!("{name}.{namespace}.holdfast");
        let below = format!("*.{domain}");
        let hosts = [&request.address, &domain, &below, "localhost", "127.0.0.1", "::1"];
        let lifetime_ms = self.core.tls().config().lifetime().as_millis() as u64;
        let not_after_ms = self
            .core
            .env()
            .clock
            .wall_ms()
            .saturating_add(lifetime_ms)
            .saturating_add(OUTAGE_GRACE_MS);
        let identity = authority.issue(&server_name(space.id.0), &hosts, not_after_ms)?;
        Ok(BTreeMap::from([
            (IDENTITY_SECRET.to_owned(), identity.into_bytes()),
            (CA_SECRET.to_owned(), authority.certificate().as_bytes().to_vec()),
        ]))
    }

    /// The certificate of the CA for a service's instances. It is empty until the first has asked for its own.
    pub(super) async fn workload_ca(&self, space: &KeySpace) -> Result<String, ServerError> {
        let namespace = self.namespace_id(service_name(space).0).await?;
        let mut policy = self.store.policy();
        if workloads::certificate(&policy, namespace).is_none() {
            policy = self.store.sync().await?;
        }
        Ok(workloads::certificate(&policy, namespace)
            .unwrap_or_default()
            .to_owned())
    }

    /// Adds to the endpoints with TLS what a load balancer needs to verify them.
    pub(super) async fn with_trust(
        &self,
        space: &KeySpace,
        mut change: v1::EndpointsChange,
    ) -> Result<v1::EndpointsChange, Status> {
        if change.endpoints.iter().all(|endpoint| endpoint.tls.is_empty()) {
            return Ok(change);
        }
        let ca = self.workload_ca(space).await?;
        for endpoint in change
            .endpoints
            .iter_mut()
            .filter(|endpoint| !endpoint.tls.is_empty())
        {
            endpoint.tls_ca.clone_from(&ca);
            endpoint.tls_name = server_name(space.id.0);
        }
        Ok(change)
    }
}

#[cfg(test)]
mod tests {
    use service_machine::workload::Component;

    use super::*;

    fn spec(tls: &str) -> Spec {
        let mut component = Component {
            name: "db".to_owned(),
            ..Component::default()
        };
        component.spec.launch.tls = tls.to_owned();
        Spec {
            components: vec![component],
            ..Spec::default()
        }
    }

    #[test]
    fn tls_is_on_wherever_it_can_be_and_ends_only_on_request() {
        let postponed = Issuance::Postponed("an agent is old".to_owned());
        for (running, written, issuance, expected) in [
            ("", "redis", &Issuance::Available, Ok(("redis", false))),
            ("", "redis", &Issuance::NoTls, Ok(("", false))),
            ("", "redis", &postponed, Ok(("", true))),
            ("", "off", &Issuance::Available, Ok(("", false))),
            ("", "", &Issuance::Available, Ok(("", false))),
            ("", "unsupported", &Issuance::NoTls, Ok(("", false))),
            ("", "unsupported", &Issuance::Available, Err(())),
            ("redis", "redis", &Issuance::NoTls, Ok(("redis", false))),
            ("redis", "redis", &postponed, Ok(("redis", false))),
            ("redis", "off", &Issuance::Available, Ok(("", false))),
            ("redis", "", &Issuance::Available, Err(())),
            ("redis", "unsupported", &Issuance::NoTls, Err(())),
        ] {
            let mut new = spec(written);
            let decided = decide(&mut new, Some(&spec(running)), issuance);
            let stored = new.components[0].spec.launch.tls.as_str();
            let found = decided.map(|warning| (stored, warning.is_some())).map_err(drop);
            assert_eq!(found, expected, "{running:?} to {written:?}, {issuance:?}");
        }
    }
}
