//! Checks the cluster map: ids are below their allocators, replicas are on existing nodes, each partition has
//! a voter, and each slot belongs to a partition.

use std::collections::BTreeSet;

use super::Violations;
use crate::record::meta::{self};
use crate::view::{View, ViewError};

pub(super) fn check(view: &dyn View, violations: &mut Violations) -> Result<(), ViewError> {
    let map = meta::read(view)?;
    let Some(cluster) = &map.cluster else {
        let empty = map.nodes.is_empty() && map.partitions.is_empty() && map.namespaces.is_empty();
        violations.require(empty, || {
            "the cluster map has entries but no cluster record".into()
        });
        return Ok(());
    };
    // A destroyed node is removed before its replicas are.
    let present: BTreeSet<u64> = map.nodes.iter().map(|node| node.id).collect();
    for node in &map.nodes {
        violations.require(node.id < cluster.next_node, || {
            format!("node {} is past its allocator", node.id)
        });
    }
    let incarnations: BTreeSet<u64> = map.nodes.iter().map(|node| node.incarnation).collect();
    violations.require(incarnations.len() == map.nodes.len(), || {
        "two nodes share an incarnation".into()
    });
    let expected = cluster.partitions as usize + 1;
    let may_have_retired = cluster.moves.is_some() && map.partitions.len() < expected;
    violations.require(map.partitions.len() == expected || may_have_retired, || {
        format!(
            "expected {} partitions, found {}",
            cluster.partitions + 1,
            map.partitions.len()
        )
    });
    let mut replicas = BTreeSet::new();
    for partition in &map.partitions {
        let id = partition.id;
        violations.require(partition.replicas.iter().any(|replica| replica.voter), || {
            format!("partition {id} has no voter")
        });
        moves(partition, violations);
        let mut nodes = BTreeSet::new();
        for replica in &partition.replicas {
            violations.require(
                replica.id < cluster.next_replica && replicas.insert(replica.id),
                || {
                    format!(
                        "replica {} of partition {id} is not unique, or past its allocator",
                        replica.id
                    )
                },
            );
            violations.require(
                present.contains(&replica.node) && nodes.insert(replica.node),
                || {
                    format!(
                        "replica {} of partition {id} is on node {}, which is missing or listed twice",
                        replica.id, replica.node
                    )
                },
            );
        }
    }
    namespaces(&map, cluster, violations);
    slots(&map, cluster, violations);
    Ok(())
}

/// Checks that each replaced replica exists and has one replacement, and that replacements form no cycle.
fn moves(partition: &meta::Partition, violations: &mut Violations) {
    let mut replaced = BTreeSet::new();
    for replacement in partition.replicas.iter().filter(|replica| replica.replaces != 0) {
        let exists = partition
            .replicas
            .iter()
            .any(|other| other.id == replacement.replaces);
        violations.require(exists && replaced.insert(replacement.replaces), || {
            format!(
                "replica {} replaces {}, which is missing or already being replaced",
                replacement.id, replacement.replaces
            )
        });
    }
    let mut left = replaced.clone();
    for end in partition
        .replicas
        .iter()
        .filter(|replica| !replaced.contains(&replica.id))
    {
        let mut next = end.replaces;
        let leaving = |id: u64| partition.replicas.iter().find(|other| other.id == id);
        while let Some(leaving) = leaving(next).filter(|leaving| left.remove(&leaving.id)) {
            next = leaving.replaces;
        }
    }
    violations.require(left.is_empty(), || {
        format!(
            "partition {}: the replacements of {left:?} form a cycle",
            partition.id
        )
    });
}

fn namespaces(map: &meta::ClusterMap, cluster: &meta::Cluster, violations: &mut Violations) {
    let names: BTreeSet<&str> = map
        .namespaces
        .iter()
        .map(|namespace| namespace.name.as_str())
        .collect();
    violations.require(names.len() == map.namespaces.len(), || {
        "two namespaces share a name".into()
    });
    for namespace in &map.namespaces {
        violations.require(namespace.id < cluster.next_namespace, || {
            format!("namespace {} is past its allocator", namespace.name)
        });
    }
}

fn slots(map: &meta::ClusterMap, cluster: &meta::Cluster, violations: &mut Violations) {
    let ranges = &map.slots.ranges;
    let starts_at_zero = ranges.first().is_none_or(|range| range.first == 0);
    violations.require(
        starts_at_zero && ranges.is_sorted_by(|range, next| range.first < next.first),
        || "the slot ranges are not in order or do not start at slot 0".into(),
    );
    for range in ranges {
        let is_retired = map.is_retired(types::PartitionId(range.partition));
        violations.require(
            (1..=cluster.partitions).contains(&range.partition) && !is_retired,
            || {
                format!(
                    "slot {} is in partition {}, which is not a data partition",
                    range.first, range.partition
                )
            },
        );
    }
}
