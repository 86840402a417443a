//! Keeps a service's claims of host names and listen addresses in line with its specification.

use std::sync::Arc;

use futures::future::BoxFuture;
use machine::record::meta::{Change, ClaimRoutes, RouteClaims, grant_routes};
use node::{Core, KeySpace, ServerError, meta_command};
use service_machine::{ServiceRecords, Spec};
use types::PartitionId;
use types::limits::CLAIMED_ADDRESSES;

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
    let index = map
        .namespaces
        .binary_search_by(|other| other.name.as_str().cmp(&space.name));
    let service = &map.namespaces[index.ok()?];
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
    if grant_routes(&map.namespaces, service, &wanted) == service.routes {
        return None;
    }
    let space = service.id;
    let command = meta_command(Change::ClaimRoutes(ClaimRoutes { space, wanted }));
    let core = core.clone();
    Some(Box::pin(async move {
        core.propose(PartitionId::META, command).await?;
        core.read_map().await.map(drop)
    }))
}
