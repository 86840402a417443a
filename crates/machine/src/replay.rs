//! The cluster versions and batch formats at which `apply` changed what it writes.
//!
//! No running cluster is below any of them. But a killed controller's last writes are only in its log, and a restore
//! replays an archived log and compares state hashes. Entries that formats 8, 13 and 14 logged must therefore still give
//! the records that they gave then.

use types::ClusterVersion;

/// From this version on, a partition keeps the number of voters that an operator's change has left it with.
pub(crate) const ZONES_SINCE: ClusterVersion = ClusterVersion(15);

/// From this version on, a snapshot set is published without the partitions that have no quorum.
pub(crate) const PARTIAL_SETS_SINCE: ClusterVersion = ClusterVersion(15);

/// From this version on, a cluster may have more than 4,096 hosts.
pub(crate) const LARGE_FLEETS_SINCE: ClusterVersion = ClusterVersion(15);

/// From the first batch of this format on, each put or delete in a partition records the position of the put
/// it supersedes. Compaction can then find that put with a point read instead of a reverse seek.
pub(crate) const LINKED_HISTORY_FORMAT: u32 = 2;

/// From the first batch of this format on, a limited range in a transaction is charged only for the key-values
/// that it returns, a host that replaces another does not count against the host limit, and an instance of a managed
/// service must have a stored version.
pub const BOUNDED_RANGES_FORMAT: u32 = 3;

/// From the first batch of this format on, a put stores a large value only in the revision log, and a replica may
/// keep large records in blob files.
pub const LARGE_VALUES_FORMAT: u32 = 4;

/// From the first batch of this format on, every update and restart of a service has a change plan, a service records
/// the versions that never became stable, and the guard treats a rollback as an action of its own.
pub const ROLLOUTS_FORMAT: u32 = 5;

/// From the first batch of this format on, a client's put stores all but small values only in the revision log, and a
/// replica may keep its history in a column family of its own.
pub const SEPARATE_HISTORY_FORMAT: u32 = 5;

/// From the first batch of this format on, most puts write no version record.
pub(crate) const SPARSE_INDEX_FORMAT: u32 = 5;

/// From the first batch of this format on, shortening a key space's retention samples its revision, as a write does.
pub(crate) const SAMPLED_RETENTION_FORMAT: u32 = 5;
