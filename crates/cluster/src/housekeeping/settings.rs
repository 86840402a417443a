//! Copies namespace settings from the cluster map to partitions that missed an update. The node that changed
//! the map may have crashed before it could update the partition.

use std::collections::BTreeMap;

use machine::command::{Body, NamespaceSettings};
use machine::record::meta::ClusterMap;
use machine::record::{Space, kv};
use machine::{Command, View, ViewError};
use types::{NamespaceId, PartitionId, Slot};

use super::internal_command;

/// Key spaces with their settings from the cluster map.
pub(crate) type SpaceSettings = Vec<(Space, NamespaceSettings)>;

/// Groups the settings in the cluster map by partition.
pub(crate) fn by_partition(map: &ClusterMap) -> BTreeMap<PartitionId, SpaceSettings> {
    let mut grouped: BTreeMap<PartitionId, SpaceSettings> = BTreeMap::new();
    for namespace in &map.namespaces {
        let slot = Slot::of_namespace(&namespace.name);
        let space = Space {
            slot,
            namespace: NamespaceId(namespace.id),
        };
        let configured = grouped.entry(map.partition_of(slot)).or_default();
        configured.push((space, namespace.configuration()));
    }
    grouped
}

/// Returns an update command for each key space whose settings are older than those in the map.
pub(crate) fn outdated(view: &dyn View, desired: &SpaceSettings) -> Result<Vec<Command>, ViewError> {
    let mut commands = Vec::new();
    for (space, settings) in desired {
        if kv::namespace(view, *space)?.is_outdated(settings) {
            commands.push(internal_command(*space, Body::NamespaceConfigure(*settings)));
        }
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use machine::record::meta::{Cluster, Namespace};
    use machine::{Batch, LogPosition, MemView};

    use super::*;

    fn map(generation: u64, quota_bytes: u64) -> ClusterMap {
        let namespace = Namespace {
            id: 7,
            name: "team".into(),
            settings: Some(NamespaceSettings {
                quota_bytes,
                ..NamespaceSettings::default()
            }),
            generation,
            ..Namespace::default()
        };
        ClusterMap {
            cluster: Some(Cluster {
                partitions: 4,
                ..Cluster::default()
            }),
            namespaces: vec![namespace],
            ..ClusterMap::default()
        }
    }

    #[test]
    fn missed_settings_are_proposed_once() {
        let partition = map(1, 0).partition_of(Slot::of_namespace("team"));
        let mut view = MemView::default();
        let updates = |view: &MemView, map: &ClusterMap| {
            let grouped = by_partition(map);
            assert_eq!(grouped.keys().collect::<Vec<_>>(), vec![&partition]);
            outdated(view, &grouped[&partition]).expect("in-memory reads cannot fail")
        };
        assert_eq!(
            updates(&view, &map(1, 0)),
            vec![],
            "default settings need no command"
        );
        for (generation, quota_bytes) in [(1, 10), (2, 20), (3, 0)] {
            let map = map(generation, quota_bytes);
            let commands = updates(&view, &map);
            assert_eq!(commands.len(), 1, "generation {generation}");
            let batch = Batch {
                commands,
                ..Batch::default()
            };
            let outcome = machine::Machine::CORE
                .apply(&view, LogPosition::default(), &batch)
                .expect("in-memory reads cannot fail");
            view.commit(&outcome.changes);
            assert_eq!(updates(&view, &map), vec![]);
        }
        assert_eq!(
            updates(&view, &map(2, 20)),
            vec![],
            "an older map must be ignored"
        );
    }
}
