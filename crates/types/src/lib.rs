//! Identifiers, versions and limits shared by all other crates. They have no behaviour beyond parsing and
//! formatting.

pub mod epoch;
pub mod id;
pub mod injected_bug;
pub mod limits;
pub mod stored_text;
pub mod workload_tls;

pub use epoch::{BootId, ClusterVersion, Generation, Incarnation};
pub use holdfast_id::entity;
pub use id::{
    ClientId, ClusterId, NamespaceId, NodeId, PartitionId, ReplicaId, Slot, SnapshotJobId, SnapshotSetId,
};
