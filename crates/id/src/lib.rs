//! Typed identifiers of Holdfast's API, so that a node cannot be passed where a replica is expected. The client
//! and the server share these types.
//!
//! Their `Display` output is stored in replicated state and must not change.

pub mod entity;

/// Defines an identifier that wraps an integer.
#[doc(hidden)]
#[macro_export]
macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name(pub $inner);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map($name)
            }
        }
    };
}

id!(
    /// A controller and its data directory. IDs start at 1 and are never reused within a cluster.
    NodeId(u64)
);
id!(
    /// A partition, which is one Raft group.
    PartitionId(u32)
);
id!(
    /// One copy of a partition on one node. IDs are unique in the cluster and never reused.
    ReplicaId(u64)
);
id!(
    /// A snapshot job. IDs start at 1 and are never reused.
    SnapshotJobId(u64)
);
id!(
    /// A snapshot set. IDs start at 1, and the highest is the latest.
    SnapshotSetId(u64)
);

impl PartitionId {
    /// The partition that stores nodes, the slot map, namespaces and policies.
    pub const META: PartitionId = PartitionId(0);
}
