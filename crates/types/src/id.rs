//! Newtypes for all identifiers, so that a node id cannot be passed where a replica id is expected.
//!
//! The `Display` output of these types is stored in replicated state and must not change.

use std::fmt;
use std::str::FromStr;

use holdfast_id::id;
pub use holdfast_id::{NodeId, PartitionId, ReplicaId, SnapshotJobId, SnapshotSetId};

id!(
    /// Identifies a namespace. The meta partition allocates it. Names can be reused, but ids cannot.
    NamespaceId(u32)
);
id!(
    /// One of [`SLOTS`] hash buckets that map to partitions.
    Slot(u16)
);
id!(
    /// Identifies a client session of `holdfast.v1`. Together with a sequence number it identifies a write.
    ClientId(u64)
);

/// A cluster's random id, chosen at bootstrap. It is displayed in hexadecimal, as in etcd.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for ClusterId {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(ClusterId)
    }
}

/// Number of hash slots. It is fixed for the lifetime of a cluster.
pub const SLOTS: u16 = 4096;

impl Slot {
    /// The pseudo-slot for records that belong to the partition itself and never move with a slot.
    pub const PARTITION: Slot = Slot(u16::MAX);

    /// Returns the slot of a namespace. The hash must never change, so it is a small inline FNV-1a.
    pub fn of_namespace(name: &str) -> Slot {
        let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
        for byte in name.as_bytes() {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        Slot(((hash ^ (hash >> 32)) % u64::from(SLOTS)) as u16)
    }
}

/// Returns the name of the namespace in which load balancers journal a service's requests. The namespace is
/// deleted with the service.
pub fn journal_namespace(namespace: &str, service: &str) -> String {
    // Both names may contain dots. The length distinguishes (`a.b`, `c`) from (`a`, `b.c`).
    format!("requests.{}.{namespace}.{service}", namespace.len())
}

/// Checks that `text` can name the initiator of a change. The error says what is expected.
pub fn check_subject(text: &str) -> Result<(), &'static str> {
    let is_valid = match text.split_once(':') {
        Some((kind, name)) => matches!(kind, "user" | "token" | "kubernetes" | "etcd") && !name.is_empty(),
        None => matches!(text, "anonymous" | "autoscaler"),
    };
    is_valid
        .then_some(())
        .ok_or("expected user:NAME, token:NAME, kubernetes:NAME, anonymous or autoscaler")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_round_trips() {
        let id = ClusterId(0xabc);
        assert_eq!(id.to_string(), "0000000000000abc");
        assert_eq!(id.to_string().parse::<ClusterId>(), Ok(id));
    }

    #[test]
    fn slots_are_stable_and_in_range() {
        // Data is placed by slot, so changing the hash would make the keys of existing clusters unreachable.
        assert_eq!(
            ["default", "team-a"].map(Slot::of_namespace),
            [Slot(232), Slot(423)]
        );
        for n in 0..10_000 {
            assert!(Slot::of_namespace(&format!("ns-{n}")).0 < SLOTS);
        }
    }
}
