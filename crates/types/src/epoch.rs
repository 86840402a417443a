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

/// The newest cluster version that this build supports. Version 16 enables the meta command `Upgrade`.
pub const CLUSTER_VERSION: ClusterVersion = ClusterVersion(16);

/// The version of the previous release, which is the oldest that this build serves. Nodes from this version to
/// [`CLUSTER_VERSION`] can share a cluster, as they do during a rolling upgrade. A cluster that was stored at an earlier
/// version is upgraded before it serves; see docs/design/upgrades.md.
pub const CLUSTER_VERSION_OLDEST: ClusterVersion = ClusterVersion(15);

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
