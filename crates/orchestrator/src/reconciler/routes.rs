//! Keeps a service's claims of host names and listen addresses in line with its specification.

use std::sync::Arc;

use futures::future::BoxFuture;
use machine::record::meta::{
    AddressClaims, Change, ClaimRoutes, ClusterMap, Namespace, RouteClaims, grant_routes, service_of,
};
use node::{Core, KeySpace, ServerError, meta_command};
use service_machine::{ServiceRecords, Spec};
use types::limits::{CLAIMED_ADDRESSES, RESERVED_ADDRESSES};
use types::{ClusterVersion, PartitionId};

use crate::service::routing::find;

/// The first version at which all controllers know that a namespace's claims are reservations.
const RESERVES_ADDRESSES: ClusterVersion = ClusterVersion(16);

/// The addresses that a service claims. Of a component's shards, the first stands for all.
pub(crate) fn listen_addresses(spec: &Spec) -> Vec<String> {
    let addresses = spec.programs().flat_map(|part| {
        let listeners = part.traffic.listeners.iter().map(|listener| &listener.address);
        part.traffic.listen.iter().chain(listeners)
    });
    addresses.take(CLAIMED_ADDRESSES).cloned().collect()
}

/// Returns the change of the service's claims that is due, if there is one.
pub(super) fn next_step(
    core: &Arc<Core>,
    space: &KeySpace,
    records: &ServiceRecords,
) -> Option<BoxFuture<'static, Result<(), ServerError>>> {
    let map = core.map();
    let service = find(&map, &space.name)?;
    let spec = records.spec()?;
    // The first claims of services from an earlier release come in any order, so each is dated by its oldest version.
    let with_time = |address: String| {
        let known = service
            .routes
            .as_ref()
            .and_then(|held| held.addresses.get(&address));
        let since_wall_ms = known.copied().or_else(|| {
            let versions = records.versions.iter().rev();
            let with_address =
                versions.take_while(|version| listen_addresses(&version.spec).contains(&address));
            with_address.last().map(|version| version.created_wall_ms)
        });
        (
            address,
            since_wall_ms.unwrap_or_else(|| core.env().clock.wall_ms()),
        )
    };
    // Like `Spec::published_traffic`, which is costly for many shards.
    let http = spec
        .programs()
        .filter(|part| !part.traffic.host_names.is_empty())
        .last();
    let wanted = RouteClaims {
        host_names: http
            .map(|part| part.traffic.host_names.clone())
            .unwrap_or_default(),
        certificate: http
            .map(|part| part.traffic.certificate.clone())
            .unwrap_or_default(),
        addresses: listen_addresses(spec).into_iter().map(with_time).collect(),
    };
    let claim = if grant_routes(&map.namespaces, service, &wanted) == service.routes {
        reservation(&map, service)?
    } else {
        ClaimRoutes {
            space: service.id,
            wanted,
        }
    };
    let core = core.clone();
    Some(Box::pin(async move { propose(&core, claim).await }))
}

/// Commits a change of claims, and waits until this node's map has it.
pub(crate) async fn propose(core: &Core, claim: ClaimRoutes) -> Result<(), ServerError> {
    core.propose(PartitionId::META, meta_command(Change::ClaimRoutes(claim)))
        .await?;
    core.read_map().await.map(drop)
}

/// Returns the claim with which a service's namespace reserves the addresses that the service holds, unless it has them all.
fn reservation(map: &ClusterMap, service: &Namespace) -> Option<ClaimRoutes> {
    let held = &service.routes.as_ref()?.addresses;
    let parent = find(map, service_of(&service.name)?.0)?;
    let mut wanted = parent.routes.clone().unwrap_or_default();
    let mut missing: Vec<_> = held
        .iter()
        .filter(|(address, _)| !wanted.addresses.contains_key(*address))
        .collect();
    if missing.is_empty() || map.version() < RESERVES_ADDRESSES {
        return None;
    }
    let claims = AddressClaims::new(&map.namespaces);
    missing.retain(|(address, _)| claims.earlier(&service.name, address).is_none());
    missing.truncate(RESERVED_ADDRESSES.saturating_sub(wanted.addresses.len()));
    if missing.is_empty() {
        return None;
    }
    wanted.addresses.extend(
        missing
            .into_iter()
            .map(|(address, since)| (address.clone(), *since)),
    );
    Some(ClaimRoutes {
        space: parent.id,
        wanted,
    })
}
