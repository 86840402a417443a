//! Numbers that only grow, and fence whoever holds an older one.

use std::fmt;

macro_rules! epoch {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

epoch!(
    /// Random number made when a data directory is created; the cluster remembers it with the node id.
    Incarnation(u64)
);
epoch!(
    /// Random number made at each process start; tells two processes of one identity apart.
    BootId(u64)
);
epoch!(
    /// Generation of a partition's directory, or of a plan.
    Generation(u64)
);
epoch!(
    /// The format that every node of the cluster understands; gates new commands.
    ClusterVersion(u32)
);

/// The newest format this build writes and understands. 1: the first. 2: with snapshot jobs. 3: with namespaces restored from
/// them. 4: with namespaces deleted and a bound on snapshots. 5: with a record of slots, and with services. 6: with images of small
/// partitions in snapshots, and records summed before they are published. 7: with sets that are announced. 8: with changes of
/// keys that name the change before.
pub const CLUSTER_VERSION: ClusterVersion = ClusterVersion(8);

/// The first version with snapshot jobs.
pub const SNAPSHOT_JOBS_SINCE: ClusterVersion = ClusterVersion(2);

/// The first version with namespaces restored into a cluster that runs.
pub const NAMESPACE_RESTORE_SINCE: ClusterVersion = ClusterVersion(3);

/// The first version with namespaces deleted.
pub const NAMESPACE_DELETE_SINCE: ClusterVersion = ClusterVersion(4);

/// The first version whose bound on snapshots can be set.
pub const SNAPSHOT_LIMITS_SINCE: ClusterVersion = ClusterVersion(4);

/// The first version whose clusters begin with a record of which partition holds which slot.
pub const SLOT_MAP_SINCE: ClusterVersion = ClusterVersion(5);

/// The first version with services.
pub const SERVICES_SINCE: ClusterVersion = ClusterVersion(5);

/// The first version whose snapshots may hold a small partition as an image.
pub const SNAPSHOT_IMAGES_SINCE: ClusterVersion = ClusterVersion(6);

/// The first version whose snapshots are published only if their records have the machine's hash.
pub const SNAPSHOTS_SUMMED_SINCE: ClusterVersion = ClusterVersion(6);

/// The first version whose sweeps spare what is announced for a set, before its snapshots are taken.
pub const SETS_ANNOUNCED_SINCE: ClusterVersion = ClusterVersion(7);

/// The first version whose changes of a key name the change before.
pub const LINKED_HISTORY_SINCE: ClusterVersion = ClusterVersion(8);

/// The oldest a peer may understand: nodes from it to [`CLUSTER_VERSION`] can be in one cluster, as while it is
/// being upgraded node by node.
pub const CLUSTER_VERSION_OLDEST: ClusterVersion = ClusterVersion(1);
