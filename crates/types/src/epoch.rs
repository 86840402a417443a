//! Incarnations, generations and format versions: the numbers used to detect and fence off stale
//! participants.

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
    /// Random id of a data directory, chosen when it is created. The cluster map stores it with the node id.
    Incarnation(u64)
);
epoch!(
    /// Random id chosen at each process start. It distinguishes two processes with the same identity.
    BootId(u64)
);
epoch!(
    /// Generation of a partition's directory or of a plan.
    Generation(u64)
);
epoch!(
    /// A format version that every node in the cluster supports. It gates new commands.
    ClusterVersion(u32)
);

/// The restore epochs of a cluster before and after a restore.
///
/// An epoch is at least the Unix time in seconds, so a later restore has a higher one, even from the same set. A counter
/// that is visible outside the cluster continues at the epoch times a rate that it never sustains. It is then above
/// anything that an earlier cluster can have reached, whichever set that came from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoreJump {
    /// The epoch of the restored records.
    pub from: u64,
    /// The epoch of the new cluster.
    pub to: u64,
}

impl RestoreJump {
    /// The highest epoch. Agents store it in 32 bits, which last until the year 2106.
    pub const MAX_EPOCH: u64 = u32::MAX as u64;
    /// The rate for revisions and fencing tokens. They stay below 2^53, so JSON parsers read them exactly.
    pub const FAST: u64 = 1_000_000;
    /// The rate for ids that operators read.
    pub const SLOW: u64 = 1_000;

    /// The value at which a counter continues. One that is ahead of the clock keeps its lead.
    pub fn advance(self, counter: u64, per_second: u64) -> u64 {
        let floor = self.to.saturating_mul(per_second);
        if counter.saturating_add(per_second) <= floor {
            return floor;
        }
        let seconds = self.to.saturating_sub(self.from).max(1);
        counter.saturating_add(seconds.saturating_mul(per_second))
    }
}

/// The newest cluster version that this build supports. Each version enables:
///
/// 1. The base format.
/// 2. Snapshot jobs.
/// 3. Namespace restore.
/// 4. Namespace deletion and the cluster-wide snapshot limit.
/// 5. The slot map record and services.
/// 6. Images of small partitions in snapshots, and state hash verification before publishing.
/// 7. Early intents for snapshot sets.
/// 8. History records that link to their predecessor.
/// 9. Alarms, pinned leaders, sessions on service commands, imports of etcd snapshots, volumes and components.
/// 10. Access control, secrets and the audit log.
/// 11. Sites, change plans and the guard.
/// 12. Entities.
/// 13. Large values that are stored once, in blob files, and batched lease renewals.
/// 14. Rollouts between templates, typed reasons, artifacts, gates on traffic and waves by policy. Restore epochs from
///     the clock, roles that belong to one token, and join tokens. Journals and overflowing mailboxes of entities.
///     Lease renewals from the leader's memory. Moves of slots, and the cluster's time, on which the log archive relies.
/// 15. Zones, five voters, the replacement of lost nodes, the recovery of one partition, and sets that lack a partition.
///     Raft terms and indexes that clients see continue across moves. Secrets that are reloaded, metrics of databases,
///     restore drills and upgrades of data. Signals, patches and quotas of entities.
pub const CLUSTER_VERSION: ClusterVersion = ClusterVersion(15);

/// The first version with snapshot jobs.
pub const SNAPSHOT_JOBS_SINCE: ClusterVersion = ClusterVersion(2);

/// The first version that can restore a namespace into a running cluster.
pub const NAMESPACE_RESTORE_SINCE: ClusterVersion = ClusterVersion(3);

/// The first version that can delete namespaces.
pub const NAMESPACE_DELETE_SINCE: ClusterVersion = ClusterVersion(4);

/// The first version with a configurable limit on concurrent snapshots.
pub const SNAPSHOT_LIMITS_SINCE: ClusterVersion = ClusterVersion(4);

/// The first version that records the slot-to-partition assignment at bootstrap.
pub const SLOT_MAP_SINCE: ClusterVersion = ClusterVersion(5);

/// The first version with services.
pub const SERVICES_SINCE: ClusterVersion = ClusterVersion(5);

/// The first version whose snapshots may hold a small partition as an image.
pub const SNAPSHOT_IMAGES_SINCE: ClusterVersion = ClusterVersion(6);

/// The first version that verifies a snapshot's records against the state hash before publishing it.
pub const SNAPSHOT_HASH_CHECK_SINCE: ClusterVersion = ClusterVersion(6);

/// The first version whose sweeps respect a set's intent that was written before its snapshots were taken.
pub const EARLY_SET_INTENTS_SINCE: ClusterVersion = ClusterVersion(7);

/// The first version whose history records link to the key's previous change.
pub const LINKED_HISTORY_SINCE: ClusterVersion = ClusterVersion(8);

/// The first version with replicated alarms and with leaders that an operator has pinned to a node.
pub const ALARMS_SINCE: ClusterVersion = ClusterVersion(9);

/// The first version whose service commands can run in a session, and whose leaders write batch format 3.
pub const SERVICE_SESSIONS_SINCE: ClusterVersion = ClusterVersion(9);

/// The first version that can import a key space together with its history.
pub const IMPORT_SINCE: ClusterVersion = ClusterVersion(9);

/// The first version with volumes, components and the other settings of `workloads.proto`.
pub const VOLUMES_SINCE: ClusterVersion = ClusterVersion(9);

/// The first version with access control, secrets and the audit log.
pub const AUTH_SINCE: ClusterVersion = ClusterVersion(10);

/// The first version with sites, change plans and the guard.
pub const SITES_SINCE: ClusterVersion = ClusterVersion(11);

/// The oldest cluster version that this build supports. Nodes from this version to [`CLUSTER_VERSION`] can
/// share a cluster, as they do during a rolling upgrade.
pub const CLUSTER_VERSION_OLDEST: ClusterVersion = ClusterVersion(1);

/// The first version with entities.
pub const ENTITIES_SINCE: ClusterVersion = ClusterVersion(12);

/// The first version that stores a large value once, and whose checkpoints and snapshots may contain blob files.
pub const LARGE_VALUES_SINCE: ClusterVersion = ClusterVersion(13);

/// The first version with a command that renews several leases.
pub const BATCHED_RENEWALS_SINCE: ClusterVersion = ClusterVersion(13);

/// The first version with rollouts between templates, typed reasons, artifacts, gates on traffic and waves by policy.
pub const ROLLOUTS_SINCE: ClusterVersion = ClusterVersion(14);

/// The first version in which entities have invocations with journals, and mailboxes that overflow.
pub const JOURNALS_SINCE: ClusterVersion = ClusterVersion(14);

/// The first version whose leaders renew leases from memory, under a replicated cover.
pub const COVERED_LEASES_SINCE: ClusterVersion = ClusterVersion(14);

/// The first version that moves slots between partitions.
pub const SLOT_MOVES_SINCE: ClusterVersion = ClusterVersion(14);

/// The first version whose nodes exchange the cluster's time, so that archived logs can be cut consistently.
pub const LOG_ARCHIVE_SINCE: ClusterVersion = ClusterVersion(14);

/// The first version with roles that belong to one token, and with join tokens.
pub const TOKEN_ROLES_SINCE: ClusterVersion = ClusterVersion(14);

/// The first version with zones, five voters and lost nodes, and whose moves swap two voters in one change.
pub const ZONES_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version that removes a node that still holds replicas, and recovers one partition.
pub const PARTITION_RECOVERY_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version that publishes a set without the partitions that have no quorum.
pub const PARTIAL_SETS_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version whose log archive marks all idle partitions in one object.
pub const SHARED_MARKS_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version whose etcd API reports Raft terms and indexes that never fall when a namespace moves.
pub const CONTINUOUS_TERMS_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version with secrets that are reloaded, metrics of databases, restore drills, upgrades of data, and replicas
/// that stay trusted across a planned restart.
pub const DATABASE_OPERATIONS_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version with tasks, options and digests of containers, and claims of host names and listen addresses.
pub const APPLICATIONS_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version with more than 4,096 hosts or shards, and more than 16,384 instances in a service.
pub const LARGE_FLEETS_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version with services that a Kubernetes resource manages, allowances of namespaces, and the options of Pods that
/// need those.
pub const MANAGED_SERVICES_SINCE: ClusterVersion = ClusterVersion(15);

/// The first version in which entities have signals, patches, keys that survive a restore, and a history of invocations.
pub const SIGNALS_SINCE: ClusterVersion = ClusterVersion(15);

/// Join tokens for whole hosts, and the built-in binding of their load balancers.
pub const HOST_TOKENS_SINCE: ClusterVersion = ClusterVersion(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_restore_is_ahead_of_every_earlier_one() {
        const NOW: u64 = 1_800_000_000;
        let advance = |from, to, counter| RestoreJump { from, to }.advance(counter, RestoreJump::FAST);
        let first = advance(1, NOW, 500_000_000);
        let of_first = advance(NOW, NOW + 10, first + 40);
        let of_first_again = advance(NOW, NOW + 11, first + 40);
        let of_older_set = advance(1, NOW + 12, 7);
        for pair in [first + 40, of_first, of_first_again, of_older_set].windows(2) {
            assert!(pair[0] + RestoreJump::FAST <= pair[1], "{pair:?}");
        }
        let imported = 1 << 60;
        assert!(
            imported < advance(1, NOW, imported) && advance(1, NOW, imported) < advance(1, NOW + 1, imported)
        );
        assert!(advance(1, RestoreJump::MAX_EPOCH, 0) < 1 << 53);
    }
}
