//! Namespace RPCs. A namespace's record is in the meta partition, and its usage statistics are in the
//! partition that holds its keys.

use std::collections::BTreeMap;
use std::time::Duration;

use machine::command::{Body, NamespaceSettings};
use machine::outcome::{Empty, RefusalKind};
use machine::query::{NamespaceInfo, QueryKind, QueryResult};
use machine::record::meta::{Change, ClusterMap, DeleteNamespace, Namespace, SetClientPort, service_of};
use machine::{Command, Query};
use node::MetaWriter;
use node::meta::allocated;
use node::{Core, KeySpace, ServerError};
use proto::v1;
use types::{PartitionId, Slot};

/// Maximum number of namespaces whose statistics are read concurrently.
pub(super) const MAX_CONCURRENT_READS: usize = 32;
/// Interval between checks of whether all nodes have applied a deletion.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time to wait for all nodes to apply a deletion.
const MAP_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Converts a namespace's record to its API message, without usage statistics.
pub(super) fn describe(namespace: &Namespace, map: &ClusterMap) -> v1::Namespace {
    let slot = Slot::of_namespace(&namespace.name);
    let settings = namespace.settings.unwrap_or_default();
    v1::Namespace {
        id: namespace.id,
        name: namespace.name.clone(),
        slot: u32::from(slot.0),
        partition: map.partition_of(slot).0,
        quota_bytes: settings.quota_bytes,
        retain_revisions: settings.retain_revisions,
        retain_ms: settings.retain_ms,
        client_port: namespace.client_port,
        client_addresses: map.namespace_addresses(namespace),
        ..v1::Namespace::default()
    }
}

/// Reads the revisions and sizes of a key space, linearizably.
pub async fn namespace_stats(core: &Core, space: &KeySpace) -> Result<NamespaceInfo, ServerError> {
    let query = Query {
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        kind: Some(QueryKind::Namespace(Empty {})),
        ..Query::default()
    };
    match core.query(space.partition, query, false).await?.response.result {
        Some(QueryResult::Namespace(info)) => Ok(info),
        other => Err(ServerError::Internal {
            text: format!("unexpected result for a namespace query: {other:?}"),
        }),
    }
}

/// Returns the key space of namespace `id`, or `None` if it was deleted, even if its name has been reused.
fn existing_key_space(core: &Core, id: u32, name: &str) -> Option<KeySpace> {
    core.key_space(name).ok().filter(|space| space.id.0 == id)
}

/// Fills in the usage statistics of namespaces, or why they are unknown. They stay zero if one was deleted.
async fn add_stats(core: &Core, namespaces: &mut [v1::Namespace]) {
    let spaces = namespaces
        .iter()
        .filter_map(|described| existing_key_space(core, described.id, &described.name))
        .collect();
    let read = |space: KeySpace| async move { namespace_stats(core, &space).await };
    let results = core.visit_key_spaces(spaces, read).await.into_iter();
    let mut results: BTreeMap<u32, _> = results.map(|(space, result)| (space.id.0, result)).collect();
    for described in namespaces {
        match results.remove(&described.id) {
            Some(Ok(info)) => {
                described.revision = info.revision;
                described.compact_revision = info.compact_revision;
                described.keys = info.keys;
                described.live_bytes = info.live_bytes;
                described.total_bytes = info.total_bytes;
            }
            Some(Err(ServerError::Refused(refusal))) if refusal.kind() == RefusalKind::Restoring => {
                described.restoring = true;
            }
            Some(Err(error)) if !core.is_key_space_deleted(described.id) => {
                described.unavailable = error.to_string();
            }
            Some(Err(_)) | None => {}
        }
    }
}

/// Implements `Cluster.ListNamespaces`.
pub(super) async fn list(core: &Core) -> Result<v1::ListNamespacesResponse, ServerError> {
    core.read_map().await?;
    let map = core.map();
    let mut namespaces: Vec<_> = map
        .namespaces
        .iter()
        // The key spaces of services are listed by the service API.
        .filter(|namespace| service_of(&namespace.name).is_none())
        .map(|namespace| describe(namespace, &map))
        .collect();
    add_stats(core, &mut namespaces).await;
    Ok(v1::ListNamespacesResponse { namespaces })
}

/// Rejects the name of a service's key space, which is created and deleted with its service.
fn reject_service_name(name: &str) -> Result<(), ServerError> {
    match service_of(name) {
        None => Ok(()),
        Some((parent, service)) => Err(ServerError::Invalid {
            text: format!("{service} is a service in namespace {parent}; manage it with `holdfast service`"),
        }),
    }
}

/// Implements `Cluster.PutNamespace`.
pub(super) async fn put(
    meta: &MetaWriter,
    request: v1::PutNamespaceRequest,
) -> Result<v1::PutNamespaceResponse, ServerError> {
    let core = &meta.core;
    reject_service_name(&request.name)?;
    core.read_map().await?;
    let settings = NamespaceSettings {
        quota_bytes: request.quota_bytes,
        retain_revisions: request.retain_revisions,
        retain_ms: request.retain_ms,
        ..NamespaceSettings::default()
    };
    let map = core.map();
    let known = map
        .namespaces
        .iter()
        .find(|namespace| namespace.name == request.name);
    // A retry in a session must carry the same change. The state machine returns the session's cached reply.
    let id = if request.create_only {
        0
    } else {
        known.map_or(0, |namespace| namespace.id)
    };
    let namespace = Namespace {
        id,
        name: request.name.clone(),
        settings: Some(settings),
        generation: 0,
        ..Namespace::default()
    };
    let change = Change::PutNamespace(namespace.clone());
    let put = allocated(meta.change(change, request.session).await?)?;
    configure(core, put.id as u32, &request.name)
        .await
        .map_err(ServerError::after_write)?;
    // Report the settings from this request and not from the map, so that a retry returns the original
    // settings even after a later update.
    let written = Namespace {
        id: put.id as u32,
        client_port: known.map_or(0, |known| known.client_port),
        ..namespace
    };
    let mut described = describe(&written, &core.map());
    add_stats(core, std::slice::from_mut(&mut described)).await;
    Ok(v1::PutNamespaceResponse {
        namespace: Some(described),
    })
}

/// Copies the latest settings to the namespace's partition. If this fails, that partition's housekeeping
/// copies them from the map later. Does nothing if the namespace has been deleted, as can happen before a
/// retry.
async fn configure(core: &Core, id: u32, name: &str) -> Result<(), ServerError> {
    let map = core.map();
    let namespace = map.namespaces.iter().find(|namespace| namespace.id == id);
    let (Some(namespace), Some(space)) = (namespace, existing_key_space(core, id, name)) else {
        return Ok(());
    };
    let configure = Command {
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        body: Some(Body::NamespaceConfigure(namespace.configuration())),
        ..Command::default()
    };
    core.propose(space.partition, configure).await?;
    Ok(())
}

/// Implements `Cluster.SetNamespacePort`.
pub(super) async fn set_port(
    meta: &MetaWriter,
    request: v1::SetNamespacePortRequest,
) -> Result<v1::Namespace, ServerError> {
    let core = &meta.core;
    reject_service_name(&request.name)?;
    core.read_map().await?;
    let change = SetClientPort {
        namespace: request.name.clone(),
        port: request.client_port,
    };
    if let Some(conflict) = core.map().client_port_conflict(&change) {
        let text = format!("cannot use port {}: {conflict}", change.port);
        return Err(ServerError::Invalid { text });
    }
    meta.change(Change::SetClientPort(change), None).await?;
    wait_for_map_propagation(core).await;
    let map = core.map();
    let found = map.namespaces.iter().find(|known| known.name == request.name);
    let found = found.ok_or(ServerError::UnknownNamespace { name: request.name })?;
    let mut described = describe(found, &map);
    add_stats(core, std::slice::from_mut(&mut described)).await;
    Ok(described)
}

/// Implements `Cluster.DeleteNamespace`.
pub(super) async fn delete(
    meta: &MetaWriter,
    request: v1::DeleteNamespaceRequest,
) -> Result<v1::DeleteNamespaceResponse, ServerError> {
    let core = &meta.core;
    reject_service_name(&request.name)?;
    let name = request.name.clone();
    let change = Change::DeleteNamespace(DeleteNamespace { name });
    let deleted = allocated(meta.change(change, request.session).await?)?;
    let slot = Slot::of_namespace(&request.name);
    let map = core.map();
    let partition = map.partition_of(slot);
    let close = Command {
        slot: u32::from(slot.0),
        namespace: deleted.id as u32,
        body: Some(Body::NamespaceDelete(Empty {})),
        ..Command::default()
    };
    // A node with a stale map may still forward writes. Closing the key space makes the partition reject
    // them. If this proposal fails, the partition's housekeeping closes it later.
    core.propose(partition, close)
        .await
        .map_err(ServerError::after_write)?;
    wait_for_map_propagation(core).await;
    Ok(v1::DeleteNamespaceResponse {
        id: deleted.id as u32,
        partition: partition.0,
    })
}

/// Waits until all reachable nodes have applied the current map. On a node with an older map, a client that
/// recreates the namespace would still be routed to the deleted one.
async fn wait_for_map_propagation(core: &Core) {
    let revision = core
        .map()
        .cluster
        .as_ref()
        .map_or(0, |cluster| cluster.map_revision);
    let propagated = async {
        loop {
            let reports = core.collect_reports(&[PartitionId::META.0], false).await;
            if reports.values().all(|report| report.map_revision >= revision) {
                return;
            }
            tokio::time::sleep(MAP_POLL_INTERVAL).await;
        }
    };
    // A node that lags for longer catches up eventually, and writes through it are rejected until then.
    let _ = tokio::time::timeout(MAP_PROPAGATION_TIMEOUT, propagated).await;
}
