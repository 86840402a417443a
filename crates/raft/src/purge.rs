//! Decides when, and how far, each replica's log is purged.
//!
//! The state has no write-ahead log of its own, so an entry that is applied but not flushed exists only in
//! the Raft log. Purging too eagerly also turns a short lag into a full snapshot transfer, while never
//! purging lets one dead follower fill the disk.
//!
//! Once a log exceeds [`Retention::bytes`] or [`Retention::entries`], the state is flushed and the log is
//! purged up to the highest index that satisfies all of these rules:
//!
//! 1. It has been applied and flushed locally. An openraft "snapshot" here is exactly such a flush.
//! 2. It leaves [`Retention::kept`] entries, or fewer if they are large, for slightly lagging replicas.
//! 3. On the leader, every member has it, unless the log has grown to `LAGGARD_FACTOR` times its limit. A
//!    member that is further behind gets a snapshot.
//! 4. It does not pass a snapshot that a replica is receiving, from this node or from the repository, until
//!    that replica has caught up, unless the log takes too much of the free disk space.
//! 5. It does not pass what has been archived, within the same bound and that of the [`LogHold`].
//!
//! Repository snapshots have no other influence. They allow no earlier purge, because the repository may be
//! unavailable when it is needed. They retain nothing, because a paused schedule would then fill the disks.

use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use storage::{LogStore, PartitionStores};

use crate::config::Retention;
use crate::groups::Groups;
use crate::listener::LogHold;
use crate::network::{Network, OutgoingTransfers};
use crate::replica::Group;

/// Interval between purge checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the logs grow fast. Entries that are purged promptly never have to be flushed to the log's tables.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The rate from which the logs count as growing fast.
const BUSY_BYTES_PER_MS: u128 = 8 << 10;
/// A state with less than this to flush waits for the regular interval, because each flush adds a table.
const EARLY_FLUSH_BYTES: u64 = 8 << 20;
/// The multiple of its limit to which a log may grow for a lagging member.
const LAGGARD_FACTOR: u64 = 5;
/// During a snapshot transfer, a log may grow to the free disk space divided by this number.
const FREE_SPACE_DIVISOR: u64 = 4;

/// The inputs to the purge decision for one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct LogUsage {
    purged: u64,
    flushed: u64,
    applied: u64,
    last: u64,
    bytes: u64,
    /// On the leader, the lowest match index of any member.
    min_matched: Option<u64>,
    /// The index after which the receivers of snapshots still need the log.
    snapshot_floor: Option<u64>,
    /// The entries that have yet to be archived.
    hold: Option<LogHold>,
    /// The size up to which the log is retained for either.
    max_retained_bytes: u64,
}

/// The actions to take, in field order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct PurgePlan {
    purge: Option<u64>,
    flush: bool,
}

impl LogUsage {
    /// The average size of an entry.
    fn entry_bytes(&self) -> u64 {
        (self.bytes / self.last.saturating_sub(self.purged).max(1)).max(1)
    }

    fn unflushed_bytes(&self) -> u64 {
        self.applied.saturating_sub(self.flushed) * self.entry_bytes()
    }

    fn plan(&self, retention: Retention) -> PurgePlan {
        let entries = self.applied.saturating_sub(self.purged);
        if self.bytes <= retention.bytes && entries <= retention.entries {
            return PurgePlan::default();
        }
        // A repository snapshot is offered only while its last entry is in the log, so even a large one stays.
        let fitting = (retention.bytes / 4 / self.entry_bytes()).max(1);
        let keep = retention.kept.min(fitting);
        let mut through = self.applied.saturating_sub(keep);
        let wait_for_laggard = self.bytes <= LAGGARD_FACTOR.saturating_mul(retention.bytes)
            && entries <= LAGGARD_FACTOR.saturating_mul(retention.entries);
        if let Some(slowest) = self.min_matched
            && wait_for_laggard
        {
            through = through.min(slowest);
        }
        if let Some(sent) = self.snapshot_floor
            && self.bytes <= self.max_retained_bytes
        {
            through = through.min(sent);
        }
        if let Some(hold) = self.hold
            && self.bytes <= self.max_retained_bytes.min(hold.max_bytes)
        {
            through = through.min(hold.after);
        }
        // Under continuous writes a flush is always slightly behind when it completes. Purge as far as it
        // got.
        let flushed = through.min(self.flushed);
        PurgePlan {
            purge: (flushed > self.purged).then_some(flushed),
            flush: self.flushed < through,
        }
    }
}

fn read_usage(group: &Group, log: &dyn LogStore, sendings: &OutgoingTransfers, free_bytes: u64) -> LogUsage {
    let metrics = group.metrics.borrow_watched();
    let index = |id: &Option<crate::types::LogId>| id.map_or(0, |id| id.index);
    LogUsage {
        purged: index(&metrics.purged),
        flushed: index(&metrics.snapshot),
        applied: index(&metrics.last_applied),
        last: metrics.last_log_index.unwrap_or(0),
        bytes: log.size_bytes(group.replica),
        min_matched: metrics
            .replication
            .as_ref()
            .and_then(|members| members.values().map(index).min()),
        snapshot_floor: sendings.retention_floor(group.partition, |to| {
            let members = metrics.replication.as_ref();
            members.and_then(|members| members.get(&to.0)).map_or(0, index)
        }),
        hold: group.handler.log_hold(group.partition),
        max_retained_bytes: free_bytes / FREE_SPACE_DIVISOR,
    }
}

/// The time until the next check, given by how much the logs have grown or shrunk during the last `interval`.
fn next_interval(interval: Duration, changed_bytes: u64) -> Duration {
    if u128::from(changed_bytes) >= BUSY_BYTES_PER_MS * interval.as_millis() {
        BUSY_CHECK_INTERVAL
    } else {
        CHECK_INTERVAL.min(2 * interval)
    }
}

/// Checks all logs at least once a second until the node is dropped.
pub(crate) async fn run(
    groups: Weak<Groups>,
    network: Weak<Network>,
    log: Arc<dyn LogStore>,
    stores: Arc<dyn PartitionStores>,
    retention: Retention,
) {
    let mut interval = CHECK_INTERVAL;
    let mut total_bytes = 0;
    let mut since_regular = Duration::ZERO;
    loop {
        tokio::time::sleep(interval).await;
        since_regular += interval;
        let is_regular = since_regular >= CHECK_INTERVAL;
        if is_regular {
            since_regular = Duration::ZERO;
        }
        let before_bytes = std::mem::take(&mut total_bytes);
        let (Some(groups), Some(network)) = (groups.upgrade(), network.upgrade()) else {
            return;
        };
        // If the free space is unknown, assume none, so that nothing is retained for transfers.
        let free_bytes = stores.free_bytes().unwrap_or(0);
        for replica in groups.all() {
            let group = replica.group();
            let trigger = group.raft.trigger();
            let usage = read_usage(group, &*log, &network.transfers, free_bytes);
            total_bytes += usage.bytes;
            let step = usage.plan(retention);
            // The triggers fail only if the group has stopped, and then it needs no purge.
            if let Some(through) = step.purge {
                group.offers.purge_floor(through);
                let _ = trigger.purge_log(through).await;
            }
            if step.flush && (is_regular || usage.unflushed_bytes() >= EARLY_FLUSH_BYTES) {
                let _ = trigger.snapshot().await;
            }
        }
        interval = next_interval(interval, u64::abs_diff(before_bytes, total_bytes));
    }
}

#[cfg(test)]
mod tests;
