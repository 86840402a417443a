//! The `etcd_*` metrics that common dashboards and alerts query.
//!
//! They present the namespace `default` as one etcd cluster, whose members are the nodes with a replica of its
//! partition. Other nodes omit the metrics of its Raft group and its keys, so that they do not appear to have
//! lost their leader. The sizes of the other namespaces have Holdfast's own names.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use machine::outcome::Empty;
use machine::query::{NamespaceInfo, QueryKind, QueryResult};
use machine::record::meta::{DEFAULT_NAMESPACE, service_of};
use node::{Connections, Core, Hooks, KeySpace, MetricsPage, Registry};
use parking_lot::Mutex;
use raft::peer::PeerState;
use types::{NodeId, PartitionId};
use watch::Hub;

use crate::maintenance::quota_bytes;
use crate::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

/// Bounds the series of the namespaces' sizes.
const MAX_SIZED_NAMESPACES: usize = 256;

/// The counters that no other part of the node keeps.
pub(crate) struct Counters {
    core: Weak<Core>,
    /// etcd writes that timed out, found no leader or were shed.
    pub(crate) failed_proposals: AtomicU64,
    leader_changes: AtomicU64,
    last_leader: Mutex<Option<NodeId>>,
}

/// Registers the metrics.
pub(crate) fn register(registry: &mut Registry<'_>, hub: &Arc<Hub>) -> Arc<Counters> {
    let counters = Arc::new(Counters {
        core: Arc::downgrade(registry.core),
        failed_proposals: AtomicU64::default(),
        leader_changes: AtomicU64::default(),
        last_leader: Mutex::default(),
    });
    registry.hooks(counters.clone());
    let hub = hub.clone();
    let connections = registry.client_connections();
    let collected = counters.clone();
    registry.collector(move |core, page| {
        identity(core, page);
        traffic(&hub, &connections, &collected, page);
        wal(core, page);
        sizes(core, page);
        if let Ok(space) = core.key_space(DEFAULT_NAMESPACE)
            && let Some(replica) = core
                .replica(space.partition)
                .filter(|_| core.is_local(space.partition))
        {
            raft_group(core, &replica, &collected, page);
            key_space(&space, &replica, page);
        }
    });
    counters
}

impl Hooks for Counters {
    fn leadership_changed(&self, partition: PartitionId, _leading: bool) {
        let Some(core) = self.core.upgrade() else { return };
        if core
            .key_space(DEFAULT_NAMESPACE)
            .is_ok_and(|space| space.partition == partition)
            && let Some((leader, _)) = core.leader(partition)
            && self.last_leader.lock().replace(leader) != Some(leader)
        {
            self.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn identity(core: &Core, page: &mut MetricsPage) {
    let hex = |node: NodeId| format!("{:x}", node.0);
    let local = hex(core.node_id());
    let cluster_version = ETCD_CLUSTER_VERSION.trim_end_matches(".0");
    for (name, label, value, help) in [
        (
            "etcd_server_id",
            "server_id",
            &*local,
            "1, labelled with the node id in hexadecimal",
        ),
        (
            "etcd_server_version",
            "server_version",
            ETCD_VERSION,
            "1, labelled with the etcd version that is served",
        ),
        (
            "etcd_cluster_version",
            "cluster_version",
            cluster_version,
            "1, labelled with its major and minor version",
        ),
    ] {
        page.describe(name, "gauge", help);
        page.sample(name, &[(label, value)], 1.0);
    }
    let help = "1 if node `Local` considers node `Remote` alive, otherwise 0";
    page.describe("etcd_network_active_peers", "gauge", help);
    for peer in core.raft().peers() {
        let labels = [("Local", &*local), ("Remote", &hex(peer.node))];
        page.sample(
            "etcd_network_active_peers",
            &labels,
            f64::from(peer.state == PeerState::Alive),
        );
    }
}

fn traffic(hub: &Hub, connections: &Connections, counters: &Counters, page: &mut MetricsPage) {
    let received = connections.received_bytes() as f64;
    let sent = connections.sent_bytes() as f64;
    page.counter(
        "etcd_network_client_grpc_received_bytes",
        "Bytes received on the client port",
        received,
    );
    page.counter(
        "etcd_network_client_grpc_sent_bytes",
        "Bytes sent on the client port",
        sent,
    );
    let help = "Number of etcd writes through this node that timed out, found no leader or were shed";
    let failed = counters.failed_proposals.load(Ordering::Relaxed);
    page.counter("etcd_server_proposals_failed", help, failed as f64);
    let stats = hub.stats();
    let streams = stats.streams as f64;
    let watches = stats.watches as f64;
    page.gauge(
        "etcd_debugging_mvcc_watch_stream_total",
        "Number of open watch streams",
        streams,
    );
    page.gauge(
        "etcd_debugging_mvcc_watcher_total",
        "Number of watches on all open streams",
        watches,
    );
}

fn wal(core: &Core, page: &mut MetricsPage) {
    let stats = core.log_stats();
    let name = "etcd_disk_wal_fsync_duration_seconds";
    page.describe(
        name,
        "histogram",
        "Duration of the fsyncs of the Raft log, in seconds",
    );
    for (exponent, count) in stats.syncs_within.into_iter().enumerate() {
        let bound = (f64::from(1u32 << exponent) / 1e3).to_string();
        page.sample(&format!("{name}_bucket"), &[("le", &bound)], count as f64);
    }
    page.sample(&format!("{name}_bucket"), &[("le", "+Inf")], stats.syncs as f64);
    page.sample(&format!("{name}_sum"), &[], stats.sync_us as f64 / 1e6);
    page.sample(&format!("{name}_count"), &[], stats.syncs as f64);
    let help = "Total data appended to the Raft log, in bytes";
    page.gauge("etcd_disk_wal_write_bytes_total", help, stats.bytes as f64);
}

fn raft_group(core: &Core, replica: &raft::Replica, counters: &Counters, page: &mut MetricsPage) {
    let status = replica.status();
    let is_learner = status.learners.iter().any(|(id, _)| *id == replica.replica_id());
    for (name, help, value) in [
        (
            "has_leader",
            "1 if the partition of `default` has a known leader",
            u64::from(status.leader.is_some()),
        ),
        (
            "is_leader",
            "1 if this node leads the partition of `default`",
            u64::from(status.is_leader),
        ),
        (
            "is_learner",
            "1 if this node is a learner in the partition of `default`",
            u64::from(is_learner),
        ),
        (
            "proposals_committed_total",
            "Commit index of the partition of `default`",
            status.committed,
        ),
        (
            "proposals_applied_total",
            "Applied index of the partition of `default`",
            status.applied,
        ),
        (
            "proposals_pending",
            "Number of writes in flight to the partition of `default`, on its leader",
            core.in_flight(replica.partition()) as u64,
        ),
    ] {
        page.gauge(&format!("etcd_server_{name}"), help, value as f64);
    }
    let help = "Number of leader changes that this node has seen in the partition of `default`";
    let changes = counters.leader_changes.load(Ordering::Relaxed);
    page.counter("etcd_server_leader_changes_seen", help, changes as f64);
}

fn usage(space: &KeySpace, replica: &raft::Replica) -> Option<NamespaceInfo> {
    let query = crate::query_of(space, QueryKind::Namespace(Empty {}));
    // A read error is ignored here, because the apply loop detects it.
    match machine::execute_query(&*replica.view(), &query).ok()?.result? {
        QueryResult::Namespace(info) => Some(info),
        _ => None,
    }
}

/// Describes the namespaces that this node leads and that are closest to their quotas.
fn sizes(core: &Core, page: &mut MetricsPage) {
    let spaces = core.key_spaces(|space| service_of(&space.name).is_none() && core.leads(space.partition));
    let measure = |space: KeySpace| {
        let info = usage(&space, &core.replica(space.partition)?)?;
        let size = info.total_bytes as f64;
        Some((space.name, size, size / quota_bytes(&info) as f64))
    };
    let mut measured: Vec<_> = spaces.into_iter().filter_map(measure).collect();
    measured.sort_by(|a, b| b.2.total_cmp(&a.2));
    measured.truncate(MAX_SIZED_NAMESPACES);
    let help = "Size with history of the 256 namespaces that this node leads and that are closest to their quotas, by `name`";
    page.describe("holdfast_namespace_size_bytes", "gauge", help);
    for (name, size, _) in &measured {
        page.sample("holdfast_namespace_size_bytes", &[("name", name)], *size);
    }
    page.describe(
        "holdfast_namespace_quota_ratio",
        "gauge",
        "That size divided by the quota, by `name`",
    );
    for (name, _, ratio) in &measured {
        page.sample("holdfast_namespace_quota_ratio", &[("name", name)], *ratio);
    }
}

fn key_space(space: &KeySpace, replica: &raft::Replica, page: &mut MetricsPage) {
    let Some(info) = usage(space, replica) else { return };
    let size = "Size of `default` with its history, in bytes";
    for (name, help, value) in [
        (
            "etcd_server_quota_backend_bytes",
            "Quota of `default`, in bytes",
            quota_bytes(&info),
        ),
        ("etcd_mvcc_db_total_size_in_bytes", size, info.total_bytes),
        // Alerts read a difference as a need to defragment, which never arises here.
        ("etcd_mvcc_db_total_size_in_use_in_bytes", size, info.total_bytes),
        (
            "etcd_debugging_mvcc_db_total_size_in_bytes",
            size,
            info.total_bytes,
        ),
        (
            "etcd_debugging_mvcc_keys_total",
            "Number of keys in `default`",
            info.keys,
        ),
        (
            "etcd_debugging_mvcc_current_revision",
            "Current revision of `default`",
            info.revision as u64,
        ),
        (
            "etcd_debugging_mvcc_compact_revision",
            "Compacted revision of `default`",
            info.compact_revision as u64,
        ),
    ] {
        page.gauge(name, help, value as f64);
    }
}
