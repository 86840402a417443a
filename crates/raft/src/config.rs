//! Node configuration, and the openraft configuration derived from it.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use types::limits::{LOG_BYTES_BEFORE_PURGE, LOG_ENTRIES_BEFORE_PURGE, LOG_ENTRIES_KEPT};
use types::{BootId, ClusterId, Incarnation, NodeId, PartitionId};

use crate::cold_start::ColdStart;
use crate::error::RaftError;

/// Heartbeat interval and election timeouts. Shorter values detect an unreachable leader sooner, but cost
/// idle CPU and cause spurious elections when a machine pauses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the heartbeats of one group.
    pub heartbeat_ms: u64,
    /// Minimum election timeout.
    pub election_min_ms: u64,
    /// Maximum election timeout. It is also the leader lease, during which voters reject other candidates.
    pub election_max_ms: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat_ms: 300,
            election_min_ms: 900,
            election_max_ms: 1150,
        }
    }
}

impl Timing {
    /// The maximum election timeout.
    pub fn election_max(&self) -> Duration {
        Duration::from_millis(self.election_max_ms)
    }

    /// Interval at which a node checks the timers of its quiescent groups.
    pub fn tick(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms) / 3
    }

    /// Timeout of a leadership transfer or membership change, long enough for several elections.
    pub fn change_timeout(&self) -> Duration {
        4 * self.election_max()
    }
}

/// When a replica's log is purged, and how much of it is kept. Lower values save disk space and startup time,
/// but lagging replicas need a full snapshot sooner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Number of applied entries above which the log is purged.
    pub entries: u64,
    /// Log size in bytes above which the log is purged.
    pub bytes: u64,
    /// Number of applied entries that a purge keeps for slightly lagging replicas. Fewer are kept if they are
    /// large.
    pub kept: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Retention {
            entries: LOG_ENTRIES_BEFORE_PURGE,
            bytes: LOG_BYTES_BEFORE_PURGE,
            kept: LOG_ENTRIES_KEPT,
        }
    }
}

/// The identity and settings of this process.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// The id of this node.
    pub node: NodeId,
    /// The cluster that this node belongs to.
    pub cluster: ClusterId,
    /// Identifies the data directory.
    pub incarnation: Incarnation,
    /// Identifies this process.
    pub boot: BootId,
    /// The number of times the data directory has been opened.
    pub boots: u64,
    /// Whether the disk may lack what the previous process has acknowledged.
    pub cold_start: ColdStart,
    /// The address at which peers reach this node.
    pub peer_address: String,
    /// The state machine that applies the entries of every group.
    pub machine: machine::Machine,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
    /// The log purge policy.
    pub retention: Retention,
    /// Free space on the data disk that incoming checkpoints must not use.
    pub disk_reserve_bytes: u64,
    /// Rate limit shared by all outgoing checkpoints. Heartbeats, votes and appends use separate lanes.
    pub transfer_bytes_per_second: u64,
}

/// Timeout of an entire snapshot transfer. A stalled transfer fails earlier, on its per-chunk timeout.
const SNAPSHOT_TIMEOUT_MS: u64 = 30 * 60 * 1000;
/// Maximum number of entries per AppendEntries request. The log store's read limit bounds the bytes.
const MAX_APPEND_ENTRIES: u64 = 256;
/// Capacity of the message queues of a group's core task.
const CORE_QUEUE_CAPACITY: u64 = 4096;

/// Builds the openraft configuration of one group.
///
/// openraft's snapshot and purge policies are disabled because [`crate::Node`] schedules both by log size and
/// entry count. A restarted leader does not campaign at once, because its group has usually elected another one,
/// which a higher term would depose.
pub(crate) fn group_config(partition: PartitionId, timing: Timing) -> Result<Arc<Config>, RaftError> {
    let config = Config {
        cluster_name: format!("partition {partition}"),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_min_ms,
        election_timeout_max: timing.election_max_ms,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        max_payload_entries: MAX_APPEND_ENTRIES,
        replication_lag_threshold: 1000,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        api_channel_size: Some(CORE_QUEUE_CAPACITY),
        notification_channel_size: Some(CORE_QUEUE_CAPACITY),
        removed_leader_step_down: StepDownPolicy::After(timing.heartbeat_ms / 2),
        // `quiescence::is_heartbeat_paused` applies this rule instead.
        quorum_loss_probe_interval: None,
        enable_pre_vote: Some(true),
        // `ticks` triggers the heartbeats of all groups together.
        enable_tick: false,
        // A follower whose disk was rolled back gets its entries again until it is replaced: see `record_reversion`.
        allow_log_reversion: Some(true),
        enable_leader_restore: Some(false),
        ..Default::default()
    };
    config
        .validate()
        .map(Arc::new)
        .map_err(|error| RaftError::Config(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_timing() {
        assert!(group_config(PartitionId(1), Timing::default()).is_ok());
        let inverted = Timing {
            heartbeat_ms: 300,
            election_min_ms: 200,
            election_max_ms: 100,
        };
        assert!(matches!(
            group_config(PartitionId(1), inverted),
            Err(RaftError::Config(_))
        ));
    }

    const CUSTOM_TIMING: Timing = Timing {
        heartbeat_ms: 90,
        election_min_ms: 310,
        election_max_ms: 470,
    };

    #[test]
    fn derived_timeouts_follow_timing() {
        let ms = Duration::from_millis;
        assert_eq!(CUSTOM_TIMING.election_max(), ms(470));
        assert_eq!(CUSTOM_TIMING.tick(), ms(30));
        assert_eq!(CUSTOM_TIMING.change_timeout(), ms(4 * 470));
    }

    #[test]
    fn group_config_uses_node_timing() {
        let config = group_config(PartitionId(7), CUSTOM_TIMING).expect("valid");
        assert!(config.cluster_name.contains('7'), "{}", config.cluster_name);
        let timing = (
            config.heartbeat_interval,
            config.election_timeout_min,
            config.election_timeout_max,
        );
        assert_eq!(timing, (90, 310, 470));
        assert_eq!(config.removed_leader_step_down, StepDownPolicy::After(45));

        // A transfer may take half an hour. Stalls are detected per chunk, outside openraft.
        assert_eq!(
            Duration::from_millis(config.install_snapshot_timeout).as_secs(),
            1800
        );
    }

    #[test]
    fn automatic_snapshots_purges_and_leader_restore_are_disabled() {
        let config = group_config(PartitionId(7), Timing::default()).expect("valid");
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never);
        assert_eq!(
            (config.max_in_snapshot_log_to_keep, config.purge_batch_size),
            (u64::MAX, 1)
        );
        assert_eq!(
            (config.enable_leader_restore, config.enable_pre_vote),
            (Some(false), Some(true))
        );
        assert_eq!(config.replication_lag_threshold, 1000);
        assert_eq!(config.max_payload_entries, MAX_APPEND_ENTRIES);
        let queues = [config.api_channel_size, config.notification_channel_size];
        assert_eq!(queues, [Some(CORE_QUEUE_CAPACITY); 2]);
    }
}
