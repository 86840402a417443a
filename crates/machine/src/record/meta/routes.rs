//! Claims of host names and listen addresses, by which a load balancer for all services tells them apart.
//!
//! A host name belongs to one service: the first to claim it among those whose namespace may. A listen address is never
//! refused, because services that no load balancer has in common can share one. Its claims are only ordered.

use std::collections::BTreeMap;

use super::{Namespace, service_of};

/// What one service has claimed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RouteClaims {
    #[prost(string, repeated, tag = "1")]
    pub host_names: Vec<String>,
    /// The secret with the certificate for those names; empty for none.
    #[prost(string, tag = "2")]
    pub certificate: String,
    /// Since when it has had each listen address, in milliseconds since the Unix epoch.
    #[prost(btree_map = "string, uint64", tag = "3")]
    pub addresses: BTreeMap<String, u64>,
}

/// See [`super::Change::ClaimRoutes`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClaimRoutes {
    /// The service's key space.
    #[prost(uint32, tag = "1")]
    pub space: u32,
    #[prost(message, required, tag = "2")]
    pub wanted: RouteClaims,
}

/// See [`super::Change::AllowHostNames`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct AllowHostNames {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, repeated, tag = "2")]
    pub patterns: Vec<String>,
}

/// Why a service cannot have a host name.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum HostNameConflict<'a> {
    /// Its namespace may not claim it.
    NotAllowed,
    /// Another service has it.
    Taken(&'a Namespace),
}

impl Namespace {
    /// Whether this namespace's services may claim a host name.
    pub fn allows_host_name(&self, name: &str) -> bool {
        let matches = |pattern: &String| match pattern.strip_prefix('*') {
            Some(suffix) => name.ends_with(suffix),
            None => pattern == name,
        };
        self.allowed_host_names.iter().any(matches)
    }
}

/// Whether a text is a lower-case DNS name.
pub fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// What keeps the service whose key space is called `service` from having a host name.
pub fn host_name_conflict<'a>(
    all: &'a [Namespace],
    service: &str,
    name: &str,
) -> Option<HostNameConflict<'a>> {
    let parent = service_of(service).map(|(parent, _)| parent);
    let mut parents = all.iter().filter(|other| parent == Some(&other.name));
    if !parents.any(|parent| parent.allows_host_name(name)) {
        return Some(HostNameConflict::NotAllowed);
    }
    let has_name = |other: &&Namespace| {
        let mut names = other.routes.iter().flat_map(|routes| &routes.host_names);
        other.name != service && names.any(|held| held == name)
    };
    all.iter().find(has_name).map(HostNameConflict::Taken)
}

/// The claims that a service has once it has asked for `wanted`. An address keeps the time of its first claim.
pub fn grant_routes(all: &[Namespace], service: &Namespace, wanted: &RouteClaims) -> Option<RouteClaims> {
    let held = service.routes.clone().unwrap_or_default();
    let mut granted = wanted.clone();
    granted.host_names.retain(|name| {
        held.host_names.contains(name) || host_name_conflict(all, &service.name, name).is_none()
    });
    for (address, since_wall_ms) in &mut granted.addresses {
        *since_wall_ms = held.addresses.get(address).copied().unwrap_or(*since_wall_ms);
    }
    (granted != RouteClaims::default()).then_some(granted)
}

/// The listen addresses of some services, indexed by port.
///
/// A namespace's own record reserves each address that one of its services has held. Clients go on sending their passwords there
/// after that service is deleted, so no other namespace may succeed it.
pub struct AddressClaims<'a>(BTreeMap<&'a str, Vec<AddressClaim<'a>>>);

struct AddressClaim<'a> {
    host: &'a str,
    since_wall_ms: u64,
    service: &'a Namespace,
}

impl<'a> AddressClaims<'a> {
    /// Indexes the claims of `services`.
    pub fn new(services: impl IntoIterator<Item = &'a Namespace>) -> AddressClaims<'a> {
        let mut by_port: BTreeMap<&str, Vec<AddressClaim<'_>>> = BTreeMap::new();
        for service in services {
            for (address, since_wall_ms) in service.routes.iter().flat_map(|routes| &routes.addresses) {
                if let Some((host, port)) = address.rsplit_once(':').filter(|(_, port)| *port != "0") {
                    by_port.entry(port).or_default().push(AddressClaim {
                        host,
                        since_wall_ms: *since_wall_ms,
                        service,
                    });
                }
            }
        }
        for claims in by_port.values_mut() {
            claims.sort_by_key(|claim| (claim.since_wall_ms, claim.service.id));
        }
        AddressClaims(by_port)
    }

    /// The service that has claimed an overlapping address before the one whose key space is called `service`, or else another
    /// namespace that reserves it.
    pub fn earlier(&self, service: &str, address: &str) -> Option<&'a Namespace> {
        let (host, port) = address.rsplit_once(':')?;
        let is_any = |host: &str| matches!(host, "0.0.0.0" | "[::]");
        let overlaps = |claim: &&AddressClaim<'_>| claim.host == host || is_any(claim.host) || is_any(host);
        let mut claimants = self
            .0
            .get(port)?
            .iter()
            .filter(overlaps)
            .map(|claim| claim.service);
        let first = claimants.next()?;
        let is_within_first = |name: &str| service_of(name).is_some_and(|(parent, _)| parent == first.name);
        let owner = claimants
            .find(|other| is_within_first(&other.name))
            .unwrap_or(first);
        let is_own_reservation = owner.id == first.id && is_within_first(service);
        (owner.name != service && !is_own_reservation).then_some(owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(id: u32, name: &str, host_name: &str, address: &str, since_wall_ms: u64) -> Namespace {
        Namespace {
            id,
            name: name.to_owned(),
            routes: Some(RouteClaims {
                host_names: vec![host_name.to_owned()],
                addresses: [(address.to_owned(), since_wall_ms)].into(),
                ..RouteClaims::default()
            }),
            ..Namespace::default()
        }
    }

    #[test]
    fn host_name_goes_to_the_first_service_that_may_have_it() {
        let shop = Namespace {
            name: "shop".to_owned(),
            allowed_host_names: vec!["*.shop.test".to_owned()],
            ..Namespace::default()
        };
        let all = [
            shop,
            service(2, "shop/web", "www.shop.test", "127.0.0.1:80", 5),
            service(3, "shop/api", "old.shop.test", "127.0.0.1:81", 7),
        ];
        let wanted = RouteClaims {
            host_names: ["www.shop.test", "api.shop.test", "badshop.test"]
                .map(str::to_owned)
                .into(),
            addresses: [("127.0.0.1:81".to_owned(), 99)].into(),
            ..RouteClaims::default()
        };
        let granted = grant_routes(&all, &all[2], &wanted).unwrap();
        assert_eq!(granted.host_names, ["api.shop.test"]);
        assert_eq!(granted.addresses["127.0.0.1:81"], 7);
    }

    #[test]
    fn earlier_claim_keeps_an_address_although_its_service_is_newer() {
        let all = [
            service(2, "a/old", "", "0.0.0.0:5432", 9),
            service(3, "a/new", "", "127.0.0.1:5432", 5),
        ];
        let claims = AddressClaims::new(&all);
        assert_eq!(claims.earlier("a/old", "0.0.0.0:5432"), Some(&all[1]));
        assert_eq!(claims.earlier("a/new", "127.0.0.1:5432"), None);
        assert_eq!(claims.earlier("a/other", "127.0.0.1:5433"), None);
    }

    #[test]
    fn address_stays_with_its_namespace_after_its_service_is_gone() {
        let address = "127.0.0.1:6379";
        let [reserved, waiting, successor] = [(1, "a", 5), (2, "b/x", 7), (3, "a/x", 9)]
            .map(|(id, name, since_wall_ms)| service(id, name, "", address, since_wall_ms));
        let vacant = AddressClaims::new([&reserved, &waiting]);
        assert_eq!(vacant.earlier("b/x", address), Some(&reserved));
        assert_eq!(vacant.earlier("a/x", address), None);
        let taken = AddressClaims::new([&reserved, &waiting, &successor]);
        assert_eq!(taken.earlier("a/x", address), None);
        for other in ["b/x", "a/y"] {
            assert_eq!(taken.earlier(other, address), Some(&successor));
        }
    }
}
