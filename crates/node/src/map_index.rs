//! A node's copy of the cluster map, and how it follows the local meta replica.
//!
//! Every service has a key space in the map, and most requests that touch the meta partition refresh the copy. A
//! refresh therefore reads the cluster record first, and only as much more as that calls for:
//!
//! | Since the copy was made | It reads |
//! |---|---|
//! | The map's revision has not advanced | Nothing |
//! | The revision and the allocator of key space ids have advanced equally | The new key spaces |
//! | Anything else | The whole map |
//!
//! The second row holds because a creation increments both by one, and every other change only the revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use machine::record::meta::{self, Cluster, ClusterMap, Namespace, NamespaceIds};
use machine::{View, ViewError};
use types::{NamespaceId, Slot};

use crate::key_space::KeySpace;

/// The cluster map, with its namespaces indexed by name and by id.
#[derive(Clone, Default)]
#[cfg_attr(test, derive(Debug, PartialEq))]
pub(crate) struct MapIndex {
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) by_name: BTreeMap<Arc<str>, KeySpace>,
    pub(crate) by_id: BTreeMap<u32, KeySpace>,
    pub(crate) ids: NamespaceIds,
}

/// How the stored map differs from a copy.
pub(crate) enum MapUpdate {
    /// It is not newer. With its revision, which is 0 before bootstrap.
    None(u64),
    /// Only these key spaces were created. They are sorted by id.
    Created(Box<Cluster>, Vec<Namespace>),
    /// The whole map.
    Replaced(MapIndex),
}

impl MapUpdate {
    /// Reads what has changed since the copy whose cluster record is `known`.
    pub(crate) fn read(view: &dyn View, known: Option<&Cluster>) -> Result<MapUpdate, ViewError> {
        let Some(stored) = meta::cluster(view)? else {
            return Ok(MapUpdate::None(0));
        };
        match known {
            Some(known) if stored.map_revision <= known.map_revision => {
                Ok(MapUpdate::None(stored.map_revision))
            }
            Some(known) if has_only_creations(known, &stored) => {
                let ids = known.next_namespace..stored.next_namespace;
                let created = ids.filter_map(|id| meta::namespace(view, id).transpose());
                Ok(MapUpdate::Created(
                    Box::new(stored),
                    created.collect::<Result<_, _>>()?,
                ))
            }
            _ => Ok(MapUpdate::Replaced(MapIndex::new(meta::read(view)?))),
        }
    }

    /// The revision of the stored map.
    pub(crate) fn revision(&self) -> u64 {
        match self {
            MapUpdate::None(revision) => *revision,
            MapUpdate::Created(cluster, _) => cluster.map_revision,
            MapUpdate::Replaced(index) => index.revision(),
        }
    }
}

/// A restore advances both counters by jumps of its own, but also starts a new epoch.
fn has_only_creations(old: &Cluster, new: &Cluster) -> bool {
    let created = new.next_namespace.saturating_sub(old.next_namespace);
    new.restore_epoch == old.restore_epoch && new.map_revision - old.map_revision == u64::from(created)
}

impl MapIndex {
    fn new(map: ClusterMap) -> MapIndex {
        let spaces = map.namespaces.iter().map(|namespace| locate(&map, namespace));
        let by_name: BTreeMap<Arc<str>, KeySpace> = spaces.map(|space| (space.name.clone(), space)).collect();
        MapIndex {
            by_id: by_name
                .values()
                .map(|space| (space.id.0, space.clone()))
                .collect(),
            by_name,
            ids: NamespaceIds::new(&map),
            map: Arc::new(map),
        }
    }

    pub(crate) fn revision(&self) -> u64 {
        self.map
            .cluster
            .as_ref()
            .map_or(0, |cluster| cluster.map_revision)
    }

    /// Applies [`MapUpdate::Created`], of which a concurrent refresh may have applied a part. The map is copied only if
    /// a reader still holds it.
    pub(crate) fn add_created(&mut self, cluster: Cluster, created: Vec<Namespace>) {
        let map = Arc::make_mut(&mut self.map);
        map.cluster = Some(cluster);
        for namespace in created {
            let position = map
                .namespaces
                .binary_search_by(|other| other.name.cmp(&namespace.name));
            let Err(position) = position else { continue };
            let space = locate(map, &namespace);
            self.ids.add_created(namespace.id);
            self.by_id.insert(namespace.id, space.clone());
            self.by_name.insert(space.name.clone(), space);
            map.namespaces.insert(position, namespace);
        }
    }
}

fn locate(map: &ClusterMap, namespace: &Namespace) -> KeySpace {
    let slot = Slot::of_namespace(&namespace.name);
    KeySpace {
        id: NamespaceId(namespace.id),
        slot,
        partition: map.partition_of(slot),
        name: namespace.name.as_str().into(),
    }
}

#[cfg(test)]
mod tests;
