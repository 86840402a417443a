//! Node-level metrics whose values are kept elsewhere (Raft, the log, the disk guard) and sampled at each
//! scrape.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raft::peer::{PeerState, PeerStatus, PeersStats};
use storage::LogStats;

use super::process::resident_bytes;
use crate::core::Core;

/// Labels of per-peer metrics.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ByPeer {
    peer: u64,
}

/// Labels of the peer state metric, which is 1 for the current state and 0 for the others.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ByState {
    peer: u64,
    state: &'static str,
}

type FloatGauge = Gauge<f64, AtomicU64>;
type SecondsCounter = Counter<f64, AtomicU64>;

/// The sampled node-level metrics.
#[derive(Default)]
pub(super) struct NodeMetrics {
    log: LogMetrics,
    proposals: ProposalMetrics,
    peers: PeerMetrics,
    memory_bytes: FloatGauge,
    disk_free_bytes: FloatGauge,
    disk_full: FloatGauge,
    disk_slow: FloatGauge,
    refused_disk: Counter,
    replicas: FloatGauge,
    leaders: FloatGauge,
    map_revision: FloatGauge,
    alarms: FloatGauge,
}

#[derive(Default)]
struct LogMetrics {
    fsyncs: Counter,
    fsync_seconds: SecondsCounter,
    fsync_slowest_seconds: FloatGauge,
    operations: Counter,
    written_bytes: Counter,
}

#[derive(Default)]
struct ProposalMetrics {
    entries: Counter,
    commands: Counter,
}

#[derive(Default)]
struct PeerMetrics {
    state: Family<ByState, FloatGauge>,
    heard_seconds: Family<ByPeer, FloatGauge>,
    quick_elections: Family<ByPeer, Counter>,
    frames_received: Counter,
    replies_sent: Counter,
    messages_received: Counter,
    messages_sent: Counter,
    connections_lost: Counter,
    refusals: Counter,
    refused_by_others: Counter,
}

/// Sets a counter to a monotonic total that is kept elsewhere.
fn set_counter(counter: &Counter, value: u64) {
    counter.inner().store(value, Ordering::Relaxed);
}

fn set_flag(gauge: &FloatGauge, value: bool) {
    gauge.set(f64::from(u8::from(value)));
}

impl NodeMetrics {
    pub(super) fn register(&self, r: &mut Registry) {
        self.log.register(r);
        self.proposals.register(r);
        self.peers.register(r);
        r.register(
            "memory_bytes",
            "Resident memory of the process, in bytes",
            self.memory_bytes.clone(),
        );
        r.register(
            "disk_free_bytes",
            "Free space on the data disk, in bytes",
            self.disk_free_bytes.clone(),
        );
        let help = "1 while writes are rejected because the data disk is nearly full, otherwise 0";
        r.register("disk_full", help, self.disk_full.clone());
        let help = "1 while log appends are slow and leadership is moved to other nodes, otherwise 0";
        r.register("disk_slow", help, self.disk_slow.clone());
        r.register(
            "refused_disk",
            "Number of writes rejected because the data disk was nearly full",
            self.refused_disk.clone(),
        );
        r.register(
            "replicas",
            "Number of replicas on this node",
            self.replicas.clone(),
        );
        r.register(
            "leaders",
            "Number of partitions that this node leads",
            self.leaders.clone(),
        );
        let help = "Revision of this node's copy of the cluster map";
        r.register("map_revision", help, self.map_revision.clone());
        r.register(
            "alarms",
            "Number of active alarms on this node",
            self.alarms.clone(),
        );
    }

    /// Samples all metrics.
    pub(super) fn sample(&self, core: &Core) {
        let stats = core.raft().stats();
        self.log.sample(&stats.log, &core.metrics().slowest_sync_us);
        set_counter(&self.proposals.entries, stats.entries);
        set_counter(&self.proposals.commands, stats.commands);
        self.peers.sample(&stats.peers, &core.raft().peers());
        self.memory_bytes.set(resident_bytes() as f64);
        self.disk_free_bytes.set(core.disk_guard().free_bytes() as f64);
        set_flag(&self.disk_full, core.disk_guard().is_full());
        set_flag(&self.disk_slow, core.disk_guard().is_slow());
        set_counter(&self.refused_disk, core.disk_guard().rejected_writes());
        self.replicas.set(stats.replicas as f64);
        self.leaders.set(stats.leaders as f64);
        let map = core.map();
        let revision = map.cluster.as_ref().map_or(0, |cluster| cluster.map_revision);
        self.map_revision.set(revision as f64);
        self.alarms.set(core.alarms().len() as f64);
    }
}

impl LogMetrics {
    fn register(&self, r: &mut Registry) {
        r.register(
            "log_fsyncs",
            "Number of fsyncs of the Raft log",
            self.fsyncs.clone(),
        );
        let help = "Total time spent in fsyncs of the Raft log, in seconds";
        r.register("log_fsync_seconds", help, self.fsync_seconds.clone());
        let help = "Duration of the slowest Raft log fsync since the previous scrape, in seconds";
        r.register(
            "log_fsync_slowest_seconds",
            help,
            self.fsync_slowest_seconds.clone(),
        );
        let help = "Number of Raft log operations written; divide by fsyncs for the group commit size";
        r.register("log_operations", help, self.operations.clone());
        r.register(
            "log_written_bytes",
            "Total data appended to the Raft log, in bytes",
            self.written_bytes.clone(),
        );
    }

    fn sample(&self, stats: &LogStats, carried_over_us: &AtomicU64) {
        set_counter(&self.fsyncs, stats.syncs);
        let seconds = stats.sync_us as f64 / 1e6;
        self.fsync_seconds
            .inner()
            .store(seconds.to_bits(), Ordering::Relaxed);
        let slowest_us = stats.slowest_us.max(carried_over_us.swap(0, Ordering::Relaxed));
        self.fsync_slowest_seconds.set(slowest_us as f64 / 1e6);
        set_counter(&self.operations, stats.operations);
        set_counter(&self.written_bytes, stats.bytes);
    }
}

impl ProposalMetrics {
    fn register(&self, r: &mut Registry) {
        r.register(
            "proposed_entries",
            "Number of log entries that this node has proposed",
            self.entries.clone(),
        );
        let help = "Number of commands that this node has proposed; divide by entries for the batch size";
        r.register("proposed_commands", help, self.commands.clone());
    }
}

/// All peer states, so that the inactive ones are exported as 0.
const STATES: [PeerState; 3] = [PeerState::Alive, PeerState::Silent, PeerState::Dead];

fn state_label(state: PeerState) -> &'static str {
    match state {
        PeerState::Alive => "alive",
        PeerState::Silent => "silent",
        PeerState::Dead => "dead",
    }
}

impl PeerMetrics {
    fn register(&self, r: &mut Registry) {
        let help = "1 for the peer's current state according to the failure detector, otherwise 0";
        r.register("peer_state", help, self.state.clone());
        let help = "Time since the last message from the peer, in seconds";
        r.register("peer_heard_seconds", help, self.heard_seconds.clone());
        let help = "Number of quick elections triggered because the peer appeared to be dead";
        r.register("peer_quick_elections", help, self.quick_elections.clone());
        let help = "Number of frames received from peers";
        r.register("peer_frames_received", help, self.frames_received.clone());
        r.register(
            "peer_replies_sent",
            "Number of replies sent to peers",
            self.replies_sent.clone(),
        );
        let help = "Number of messages received from peers, each with one or more frames";
        r.register("peer_messages_received", help, self.messages_received.clone());
        let help = "Number of messages sent to peers, each with one or more replies";
        r.register("peer_messages_sent", help, self.messages_sent.clone());
        let help = "Number of control connections to peers that were lost";
        r.register("peer_connections_lost", help, self.connections_lost.clone());
        let help = "Number of peer handshakes that this node rejected";
        r.register("handshakes_refused", help, self.refusals.clone());
        let help = "Number of this node's handshakes that peers rejected";
        r.register(
            "handshakes_refused_by_others",
            help,
            self.refused_by_others.clone(),
        );
    }

    fn sample(&self, stats: &PeersStats, peers: &[PeerStatus]) {
        // Clear first, so that removed peers are no longer exported.
        self.state.clear();
        self.heard_seconds.clear();
        self.quick_elections.clear();
        for peer in peers {
            let label = ByPeer { peer: peer.node.0 };
            for state in STATES {
                let label = ByState {
                    peer: peer.node.0,
                    state: state_label(state),
                };
                set_flag(&self.state.get_or_create(&label), peer.state == state);
            }
            if let Some(age_ms) = peer.last_contact_age_ms {
                let seconds = age_ms as f64 / 1e3;
                self.heard_seconds.get_or_create(&label).set(seconds);
            }
            set_counter(&self.quick_elections.get_or_create(&label), peer.quick_elections);
        }
        set_counter(&self.frames_received, stats.frames_in);
        set_counter(&self.replies_sent, stats.replies_out);
        set_counter(&self.messages_received, stats.messages_in);
        set_counter(&self.messages_sent, stats.messages_out);
        set_counter(&self.connections_lost, stats.connections_lost);
        set_counter(&self.refusals, stats.refusals);
        set_counter(&self.refused_by_others, stats.refused_by_others);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::encoding::text::encode;

    #[test]
    fn resident_memory_is_reported() {
        assert!(resident_bytes() > 100_000);
    }

    #[test]
    fn a_peer_is_in_one_state_until_it_is_removed() {
        let node = NodeMetrics::default();
        let mut registry = Registry::default();
        node.register(&mut registry);
        let peer = PeerStatus {
            silent_ms: 0,
            one_way_ms: 0,
            node: types::NodeId(2),
            address: String::new(),
            state: PeerState::Silent,
            boot: types::BootId(1),
            version: 1,
            last_contact_age_ms: Some(1500),
            suspicion: String::new(),
            quick_elections: 3,
            quick_groups: 5,
            refusal: None,
        };
        node.peers.sample(&PeersStats::default(), &[peer]);
        let text = |registry: &Registry| {
            let mut text = String::new();
            encode(&mut text, registry).expect("encodes");
            text
        };
        for line in [
            "peer_state{peer=\"2\",state=\"alive\"} 0",
            "peer_state{peer=\"2\",state=\"silent\"} 1",
            "peer_heard_seconds{peer=\"2\"} 1.5",
            "peer_quick_elections_total{peer=\"2\"} 3",
        ] {
            assert!(
                text(&registry).contains(line),
                "{line} is not in\n{}",
                text(&registry)
            );
        }
        node.peers.sample(&PeersStats::default(), &[]);
        assert!(!text(&registry).contains("peer=\"2\""), "{}", text(&registry));
    }
}
