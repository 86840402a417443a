//! Encoding of the cluster map that is stored in a snapshot set.

use bytes::Bytes;
use machine::guard::GuardPolicy;
use machine::record::meta::{Cluster, ClusterMap, Namespace, Node, Partition, Site, SlotMap};
use prost::{DecodeError, Message};

/// The stored format. Fields may only be added, and tags must never be reused.
#[derive(Clone, PartialEq, Message)]
struct StoredMap {
    #[prost(message, optional, tag = "1")]
    cluster: Option<Cluster>,
    #[prost(message, repeated, tag = "2")]
    nodes: Vec<Node>,
    #[prost(message, repeated, tag = "3")]
    partitions: Vec<Partition>,
    #[prost(message, repeated, tag = "4")]
    namespaces: Vec<Namespace>,
    #[prost(message, optional, tag = "5")]
    slots: Option<SlotMap>,
    #[prost(message, repeated, tag = "6")]
    sites: Vec<Site>,
    #[prost(message, repeated, tag = "7")]
    guard_policies: Vec<GuardPolicy>,
}

/// Encodes the map for a set's manifest.
pub(crate) fn encode_map(map: &ClusterMap) -> Bytes {
    let map = map.clone();
    let stored = StoredMap {
        cluster: map.cluster,
        nodes: map.nodes,
        partitions: map.partitions,
        namespaces: map.namespaces,
        slots: Some(map.slots),
        sites: map.sites,
        guard_policies: map.guard_policies,
    };
    Bytes::from(stored.encode_to_vec())
}

/// Decodes the map of a set's manifest.
pub(crate) fn decode_map(bytes: &Bytes) -> Result<ClusterMap, DecodeError> {
    let stored = StoredMap::decode(bytes.clone())?;
    Ok(ClusterMap {
        cluster: stored.cluster,
        nodes: stored.nodes,
        partitions: stored.partitions,
        namespaces: stored.namespaces,
        slots: stored.slots.unwrap_or_default(),
        sites: stored.sites,
        guard_policies: stored.guard_policies,
        // Hosts are not stored, because a restore does not need them.
        hosts: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use machine::record::meta::SlotRange;
    use types::{PartitionId, Slot};

    use super::*;

    #[test]
    fn map_round_trips() {
        let range = |first, partition| SlotRange {
            first,
            partition,
            epoch: 0,
        };
        let stored = StoredMap {
            cluster: Some(Cluster {
                partitions: 2,
                ..Cluster::default()
            }),
            ..StoredMap::default()
        };
        let before = decode_map(&stored.encode_to_vec().into()).expect("valid encoding");
        assert_eq!(
            before.partition_of(Slot(4095)),
            PartitionId(2),
            "default slot map"
        );
        let moved = ClusterMap {
            slots: SlotMap {
                ranges: vec![range(0, 2), range(4095, 1)],
            },
            sites: vec![Site::default()],
            guard_policies: vec![GuardPolicy::default()],
            ..before
        };
        assert_eq!(decode_map(&encode_map(&moved)), Ok(moved));
    }
}
