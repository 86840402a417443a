//! Resolves namespace names to slots and partitions, and builds commands addressed to them.

use std::collections::BTreeMap;
use std::sync::Arc;

use machine::Command;
use machine::command::Body;
use machine::record::meta::{Change, ClusterMap, MetaCommand, NamespaceIds};
use types::{NamespaceId, PartitionId, Slot};

use crate::request;

/// The location of a namespace's keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySpace {
    /// The namespace id, which records and commands carry.
    pub id: NamespaceId,
    /// The slot that the name hashes to.
    pub slot: Slot,
    /// The partition that holds the slot.
    pub partition: PartitionId,
    /// The namespace's name.
    pub name: Arc<str>,
}

/// The cluster map, with its namespaces indexed by name and by id.
#[derive(Default)]
pub(crate) struct MapIndex {
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) by_name: BTreeMap<Arc<str>, KeySpace>,
    pub(crate) by_id: BTreeMap<u32, KeySpace>,
    pub(crate) ids: NamespaceIds,
}

impl MapIndex {
    pub(crate) fn new(map: ClusterMap) -> MapIndex {
        let spaces = map.namespaces.iter().map(|namespace| {
            let name: Arc<str> = namespace.name.as_str().into();
            let slot = Slot::of_namespace(&name);
            let partition = map.partition_of(slot);
            (
                name.clone(),
                KeySpace {
                    id: NamespaceId(namespace.id),
                    slot,
                    partition,
                    name,
                },
            )
        });
        let spaces: BTreeMap<Arc<str>, KeySpace> = spaces.collect();
        MapIndex {
            by_id: spaces.values().map(|space| (space.id.0, space.clone())).collect(),
            by_name: spaces,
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
}

/// Builds a command for the meta partition, without a session.
pub fn meta_command(change: Change) -> Command {
    Command {
        principal: request::principal(),
        slot: u32::from(Slot::PARTITION.0),
        body: Some(Body::Meta(MetaCommand { change: Some(change) })),
        ..Command::default()
    }
}

/// Builds a command for a key space, on behalf of the current request's principal.
pub fn command(space: &KeySpace, body: Body) -> Command {
    Command {
        principal: request::principal(),
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        body: Some(body),
        ..Command::default()
    }
}

#[cfg(test)]
mod tests {
    use machine::record::meta::{SlotMap, SlotRange};

    use super::*;

    #[test]
    fn names_resolve_to_their_partition() {
        let cluster = machine::record::meta::Cluster {
            partitions: 9,
            map_revision: 3,
            ..Default::default()
        };
        let namespace = machine::record::meta::Namespace {
            id: 1,
            name: "default".into(),
            ..Default::default()
        };
        let all = SlotRange {
            first: 0,
            partition: 9,
        };
        let names = MapIndex::new(ClusterMap {
            cluster: Some(cluster),
            namespaces: vec![namespace],
            slots: SlotMap { ranges: vec![all] },
            ..Default::default()
        });
        let space = &names.by_name["default"];
        assert_eq!(space.partition, PartitionId(9));
        assert_eq!((names.revision(), space.id), (3, NamespaceId(1)));
    }
}
