//! Derives the snapshot planner's observed state from the nodes' reports, and detects lost nodes and stalled
//! attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::{observed, without_stale_leaders};
use machine::record::meta::ClusterMap;
use machine::record::snapshot::{RunningAttempt, Snapshots};
use node::Core;
use planner::{ObservedCluster, ObservedSnapshots};
use proto::peer::{NodeReport, ReplicaReport, SnapshotReport};
use tokio::time::Instant;
use types::{NamespaceId, NodeId, PartitionId, Slot};

/// How long a node may miss reports, or omit an assigned attempt from them, before that counts as a failure.
/// One late response means nothing, and a healthy node learns of an assignment within milliseconds.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// A node's attempts are stalled if none of them has progressed for this long. It exceeds the longest unit of
/// work, which is reading or uploading one file.
const STALL_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// After this time without an observation, a partition may have had a leader in between. Schedules observe more often.
const MAX_OBSERVATION_GAP: Duration = Duration::from_secs(15);

/// A node's attempts, each with the sum of its bytes read, reused and uploaded.
type AttemptBytes = Vec<(u64, u64)>;

/// The latest observation of all nodes, with the history needed to detect timeouts.
#[derive(Default)]
pub(super) struct Observer {
    observed_at: Option<Instant>,
    pub(super) nodes: ObservedCluster,
    pub(super) partitions: ObservedSnapshots,
    /// The latest report of each node that responded or is still within [`GRACE_PERIOD`].
    reports: BTreeMap<NodeId, NodeReport>,
    /// When each unreachable node first failed to respond.
    unreachable_since: BTreeMap<NodeId, Instant>,
    /// Attempts that are missing from their node's report, with the time when that was first seen.
    unknown_attempts: BTreeMap<u64, Instant>,
    /// The partitions without a leader that has a quorum, with the time when that was first seen.
    leaderless_since: BTreeMap<PartitionId, Instant>,
    /// The progress of each node's attempts, with the time when it last changed.
    progress: BTreeMap<NodeId, (AttemptBytes, Instant)>,
}

impl Observer {
    pub(super) fn is_older_than(&self, age: Duration) -> bool {
        self.observed_at.is_none_or(|at| at.elapsed() >= age)
    }

    /// Gathers new reports from all nodes and updates the observed state.
    pub(super) async fn refresh(&mut self, core: &Core, snapshots: &Snapshots) {
        let responses = core.collect_reports(&[], false).await;
        self.observe(responses, snapshots, &core.map(), Instant::now());
    }

    fn observe(
        &mut self,
        responses: BTreeMap<NodeId, NodeReport>,
        snapshots: &Snapshots,
        map: &ClusterMap,
        now: Instant,
    ) {
        let previous = self.observed_at.replace(now);
        if previous.is_some_and(|at| now.duration_since(at) > MAX_OBSERVATION_GAP) {
            self.leaderless_since.clear();
        }
        let running: Vec<RunningAttempt> = snapshots.tasks.iter().filter_map(|task| task.running).collect();
        let nodes = running.iter().map(|running| NodeId(running.node));
        let unreachable = nodes.chain(self.reports.keys().copied());
        let unreachable = unreachable.filter(|node| !responses.contains_key(node)).collect();
        track_since(&mut self.unreachable_since, unreachable, now);
        for (node, report) in &responses {
            let current = progress(report);
            if self
                .progress
                .get(node)
                .is_none_or(|(before, _)| *before != current)
            {
                self.progress.insert(*node, (current, now));
            }
        }
        self.reports.extend(responses);
        let lost = |since: &Instant| now.duration_since(*since) >= GRACE_PERIOD;
        self.reports
            .retain(|node, _| !self.unreachable_since.get(node).is_some_and(lost));
        track_since(
            &mut self.unknown_attempts,
            unknown_attempts(&self.reports, &running),
            now,
        );

        // A replica that has lost its quorum may still claim to lead, and its state may be stale.
        self.reports = without_stale_leaders(std::mem::take(&mut self.reports));
        self.nodes = observed_cluster(&self.reports);
        let partitions = map.partitions.iter().map(|partition| PartitionId(partition.id));
        let leaderless = partitions.filter(|id| !self.nodes.partitions.contains_key(id));
        track_since(&mut self.leaderless_since, leaderless.collect(), now);
        let elapsed_ms = |since: &Instant| now.duration_since(*since).as_millis() as u64;
        // A new leader has no earlier reports, so nodes within the grace period are marked alive explicitly.
        let in_grace = self.unreachable_since.iter().filter(|(_, since)| !lost(since));
        self.nodes.alive.extend(in_grace.map(|(node, _)| *node));
        let missing = self.unknown_attempts.iter().filter(|(_, since)| lost(since));
        let mut stalled: BTreeSet<u64> = missing.map(|(attempt, _)| *attempt).collect();
        let unchanged = self.progress.values();
        let unchanged = unchanged.filter(|(_, since)| now.duration_since(*since) >= STALL_TIMEOUT);
        stalled.extend(unchanged.flat_map(|(attempts, _)| attempts.iter().map(|(attempt, _)| *attempt)));
        let leaders = leaders(&self.reports);
        let by_partition =
            |of: fn(&ReplicaReport) -> u64| leaders.iter().map(|(id, leader)| (*id, of(leader))).collect();
        self.partitions = ObservedSnapshots {
            applied: by_partition(|leader| leader.applied),
            written_bytes: by_partition(|leader| leader.written_bytes),
            namespace_partitions: namespace_partitions(map),
            stalled,
            leaderless_ms: self
                .leaderless_since
                .iter()
                .map(|(id, since)| (*id, elapsed_ms(since)))
                .collect(),
        };
    }
}

/// Makes `since` hold exactly the keys in `current`. Existing keys keep their time, and new ones get `now`.
fn track_since<K: Ord>(since: &mut BTreeMap<K, Instant>, current: BTreeSet<K>, now: Instant) {
    since.retain(|key, _| current.contains(key));
    for key in current {
        since.entry(key).or_insert(now);
    }
}

fn progress(report: &NodeReport) -> AttemptBytes {
    let bytes = |at: &SnapshotReport| at.size_bytes + at.reused_bytes + at.sent_bytes;
    report
        .snapshots
        .iter()
        .map(|at| (at.attempt, bytes(at)))
        .collect()
}

/// Returns the observed state used for placement. Nodes that have no repository or are stopping are marked as
/// full, so that they get no assignments.
fn observed_cluster(reports: &BTreeMap<NodeId, NodeReport>) -> ObservedCluster {
    let mut cluster = observed(reports);
    let ineligible = reports
        .iter()
        .filter(|(_, report)| !report.takes_snapshots || report.stopping);
    cluster.full.extend(ineligible.map(|(node, _)| *node));
    cluster
}

/// Returns the attempts that are assigned to a reachable node but missing from its report.
fn unknown_attempts(reports: &BTreeMap<NodeId, NodeReport>, running: &[RunningAttempt]) -> BTreeSet<u64> {
    let unknown = running.iter().filter(|running| {
        reports.get(&NodeId(running.node)).is_some_and(|report| {
            let mut known = report.snapshots.iter();
            !known.any(|known| known.attempt == running.attempt)
        })
    });
    unknown.map(|running| running.attempt).collect()
}

/// Returns the report of each partition's leader. If two replicas claim to lead, the higher term wins.
fn leaders(reports: &BTreeMap<NodeId, NodeReport>) -> BTreeMap<PartitionId, &ReplicaReport> {
    let mut leaders: BTreeMap<PartitionId, &ReplicaReport> = BTreeMap::new();
    let replicas = reports.values().flat_map(|report| &report.replicas);
    for leader in replicas.filter(|replica| replica.leads) {
        let known = leaders.entry(PartitionId(leader.partition)).or_insert(leader);
        if (leader.term, leader.applied) > (known.term, known.applied) {
            *known = leader;
        }
    }
    leaders
}

/// Returns the partitions that hold each namespace's data, which is always a single one.
fn namespace_partitions(map: &ClusterMap) -> BTreeMap<NamespaceId, BTreeSet<PartitionId>> {
    let partitions = map.namespaces.iter().map(|namespace| {
        let partition = map.partition_of(Slot::of_namespace(&namespace.name));
        (NamespaceId(namespace.id), BTreeSet::from([partition]))
    });
    partitions.collect()
}

#[cfg(test)]
mod tests;
