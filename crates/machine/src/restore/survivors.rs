//! Reconciles a surviving cluster map with the surviving data partitions.
//!
//! Each Raft group replicates independently, so a survivor's meta replica can be older than its other
//! replicas. The new cluster deletes any key space that its map lacks, so the map must catch up first.

use std::collections::BTreeSet;

use types::Slot;

use crate::record::meta::{self, ClusterMap, DEFAULT_NAMESPACE, Namespace};
use crate::record::{Space, kv, state};
use crate::view::{View, ViewError};

/// Returns the metadata of each key space that has records in `view` or is listed in `mapped`.
pub fn key_spaces(view: &dyn View, mapped: &[Space]) -> Result<Vec<(Space, kv::Namespace)>, ViewError> {
    let mut spaces: BTreeSet<Space> = state::namespaces_in(view)?.into_iter().collect();
    spaces.extend(mapped);
    let spaces = spaces.into_iter().filter(Space::is_key_space);
    spaces
        .map(|space| Ok((space, kv::namespace(view, space)?)))
        .collect()
}

/// Adds the key spaces that were created after `map`, and removes those that were deleted after it. Returns
/// the names given to the added ones, whose real names are lost.
pub fn reconcile_map(map: &mut ClusterMap, found: &[(Space, kv::Namespace)]) -> Vec<String> {
    let Some(cluster) = &mut map.cluster else {
        return Vec::new();
    };
    let first_unknown = cluster.next_namespace;
    let mut added = Vec::new();
    for (space, metadata) in found {
        let id = space.namespace.0;
        cluster.next_namespace = cluster.next_namespace.max(id.saturating_add(1));
        if id >= first_unknown && !metadata.deleted {
            let name = generated_name(*space, metadata.service);
            added.push(name.clone());
            map.namespaces.push(Namespace {
                id,
                name,
                settings: metadata.settings,
                generation: 1,
                ..Namespace::default()
            });
        }
    }
    let deleted = found.iter().filter(|(_, metadata)| metadata.deleted);
    let deleted: BTreeSet<u32> = deleted.map(|(space, _)| space.namespace.0).collect();
    // A namespace outlives its services, even if only its own deletion has survived.
    let live = map.namespaces.iter().filter(|entry| !deleted.contains(&entry.id));
    let parents: BTreeSet<String> = live
        .filter_map(|entry| Some(meta::service_of(&entry.name)?.0.to_owned()))
        .collect();
    map.namespaces
        .retain(|entry| !deleted.contains(&entry.id) || parents.contains(&entry.name));
    map.namespaces.sort_by(|a, b| a.name.cmp(&b.name));
    added
}

/// Returns a name that hashes to the key space's slot, because requests are routed by that hash.
fn generated_name(space: Space, is_service: bool) -> String {
    let name = |attempt: u64| {
        let name = format!("recovered-{}-{attempt}", space.namespace);
        if is_service {
            meta::service_space(DEFAULT_NAMESPACE, &name)
        } else {
            name
        }
    };
    let found = (0..u64::MAX)
        .map(name)
        .find(|name| Slot::of_namespace(name) == space.slot);
    found.expect("about one name in 4096 hashes to each slot")
}

#[cfg(test)]
mod tests {
    use types::NamespaceId;

    use super::*;
    use crate::record::meta::Cluster;

    #[test]
    fn map_catches_up_with_the_data_partitions() {
        let entry = |id, name: &str| Namespace {
            id,
            name: name.to_owned(),
            ..Namespace::default()
        };
        let mut map = ClusterMap {
            cluster: Some(Cluster {
                next_namespace: 4,
                ..Cluster::default()
            }),
            namespaces: vec![entry(1, "default"), entry(3, "deleted-later")],
            ..ClusterMap::default()
        };
        let found = |id, deleted, service| {
            let metadata = kv::Namespace {
                deleted,
                service,
                ..kv::Namespace::default()
            };
            (Space::new(Slot(77), NamespaceId(id)), metadata)
        };
        // Namespace 2 was deleted from the map, but its partition has not applied that yet.
        let found = [
            found(1, false, false),
            found(2, false, false),
            found(3, true, false),
            found(4, false, false),
            found(5, false, true),
            found(6, true, false),
        ];
        let added = reconcile_map(&mut map, &found);
        assert!(added[0].starts_with("recovered-4-") && added[1].starts_with("default/recovered-5-"));
        assert!(added.iter().all(|name| Slot::of_namespace(name) == Slot(77)));
        let ids: Vec<u32> = map.namespaces.iter().map(|entry| entry.id).collect();
        assert_eq!((ids, map.cluster.unwrap().next_namespace), (vec![1, 5, 4], 7));
    }
}
