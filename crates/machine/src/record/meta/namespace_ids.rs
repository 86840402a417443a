//! Derives from the cluster map which namespace ids have been deleted.

use std::collections::BTreeSet;

use super::ClusterMap;

/// The allocated and the live namespace ids of a cluster map.
///
/// Ids only increase, so an id below the allocator that is missing from the map was deleted. A stale map
/// never reports a newer namespace as deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamespaceIds {
    next: u32,
    live: BTreeSet<u32>,
}

impl NamespaceIds {
    /// Extracts the ids from `map`.
    pub fn new(map: &ClusterMap) -> NamespaceIds {
        NamespaceIds {
            next: map.cluster.as_ref().map_or(0, |cluster| cluster.next_namespace),
            live: map.namespaces.iter().map(|namespace| namespace.id).collect(),
        }
    }

    /// Records the creation of a namespace with the next id.
    pub fn add_created(&mut self, namespace: u32) {
        self.live.insert(namespace);
        if self.next != 0 {
            self.next = self.next.max(namespace + 1);
        }
    }

    /// Whether the namespace with this id was deleted.
    pub fn is_deleted(&self, namespace: u32) -> bool {
        namespace != 0 && namespace < self.next && !self.live.contains(&namespace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::meta::{Cluster, Namespace};

    #[test]
    fn unallocated_ids_are_not_deleted() {
        let named = |id| Namespace {
            id,
            ..Namespace::default()
        };
        let map = ClusterMap {
            cluster: Some(Cluster {
                next_namespace: 4,
                ..Cluster::default()
            }),
            namespaces: vec![named(3), named(1)],
            ..ClusterMap::default()
        };
        let ids = NamespaceIds::new(&map);
        let deleted: Vec<u32> = (0..9).filter(|id| ids.is_deleted(*id)).collect();
        assert_eq!(deleted, [2]);
        assert!(!NamespaceIds::new(&ClusterMap::default()).is_deleted(1));
    }
}
