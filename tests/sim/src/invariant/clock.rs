//! An outage does not age leases: while most voters of a partition are down, its leader's clock stops.
//!
//! The stamps of the entries that a leader appends are exact readings of its clock. Between two of them, the clock
//! may advance only by the time during which a majority was running, plus what it takes to notice each outage.

use std::collections::BTreeMap;

use types::{NodeId, ReplicaId};

use super::{ClusterView, Invariant, OpenReplica, batch_of};

/// Time for which a leader's clock may run on in an outage: the longest election timeout of any plan.
const DETECTION_MS: u64 = 1800;
/// How much faster than simulated time a host's clock may run, as a fraction `1 / N`, with a margin.
const DRIFT_DIVISOR: u64 = 8;
/// Allowance for the time between stamping an entry and observing it in the log.
const SLACK_MS: u64 = 500;

/// The current leaders, by replica.
#[derive(Default)]
pub struct ClockStops {
    leaders: BTreeMap<ReplicaId, Leader>,
    checked_at_ms: u64,
}

struct Leader {
    host_index: usize,
    /// The host's boot count and the term.
    tenure: (u64, u64),
    voters: Vec<NodeId>,
    last_log: u64,
    /// The length of the current outage so far.
    outage_ms: u64,
    /// The last stamp from before an outage, and the time since then that counts.
    since: Option<(u64, u64)>,
    /// Whether an outage has lasted longer than [`DETECTION_MS`] since that stamp.
    interrupted: bool,
}

impl Invariant for ClockStops {
    fn name(&self) -> &'static str {
        "the partition clock stops without a quorum"
    }

    fn check(&mut self, view: &ClusterView<'_>) -> Result<(), String> {
        let step_ms = view
            .now_ms
            .saturating_sub(std::mem::replace(&mut self.checked_at_ms, view.now_ms));
        let processes = view.hosts.iter().filter_map(|host| host.process);
        let mut running: Vec<NodeId> = processes.map(|(raft, _)| raft.node_id()).collect();
        running.extend(view.hosts.iter().filter_map(|host| host.stopping));
        self.leaders
            .retain(|_, leader| view.hosts[leader.host_index].process.is_some());
        for leader in self.leaders.values_mut() {
            leader.advance(step_ms, &running);
        }
        view.changed
            .iter()
            .try_for_each(|open| self.check_replica(view, open))
    }
}

impl Leader {
    fn advance(&mut self, step_ms: u64, running: &[NodeId]) {
        let up = self.voters.iter().filter(|node| running.contains(node)).count();
        self.outage_ms = if 2 * up > self.voters.len() {
            0
        } else {
            self.outage_ms + step_ms
        };
        match &mut self.since {
            Some((_, counted_ms)) if self.outage_ms <= DETECTION_MS => *counted_ms += step_ms,
            _ => self.interrupted = true,
        }
    }
}

impl ClockStops {
    fn check_replica(&mut self, view: &ClusterView<'_>, open: &OpenReplica) -> Result<(), String> {
        let host = &view.hosts[open.host_index];
        let status = &open.status;
        let tenure = (host.boots, status.term);
        // In a joint configuration, a majority of all voters is not what makes a quorum.
        let is_current = status.is_leader && !status.is_joint;
        let known = self.leaders.remove(&open.replica);
        if !is_current {
            return Ok(());
        }
        let mut leader = known.filter(|known| known.tenure == tenure).unwrap_or(Leader {
            host_index: open.host_index,
            tenure,
            voters: Vec::new(),
            last_log: status.last_log,
            outage_ms: 0,
            since: None,
            interrupted: false,
        });
        leader.voters = status.voters.iter().map(|(_, node)| *node).collect();
        let appended = std::mem::replace(&mut leader.last_log, status.last_log) < status.last_log;
        let entry = host
            .disk
            .entry(open.replica, status.last_log, false)
            .filter(|_| appended);
        if let Some(stamp_ms) = entry.and_then(|entry| Some(batch_of(&entry)?.clock_ms)) {
            if let Some((since_ms, counted_ms)) = leader.since.filter(|_| leader.interrupted)
                && stamp_ms > since_ms + counted_ms + counted_ms / DRIFT_DIVISOR + SLACK_MS
            {
                return Err(format!(
                    "the clock of partition {} advanced by {} ms, although it had a quorum for at most {counted_ms} ms",
                    open.partition,
                    stamp_ms - since_ms
                ));
            }
            if leader.outage_ms == 0 {
                leader.since = Some((stamp_ms, 0));
                leader.interrupted = false;
            }
        }
        self.leaders.insert(open.replica, leader);
        Ok(())
    }
}
