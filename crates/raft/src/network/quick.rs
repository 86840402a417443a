//! Quick elections: when a peer's process dies, the groups that it led hold an election immediately.
//!
//! Election timeouts must be long to keep hundreds of groups cheap and stable, but a crashed process can be
//! detected within milliseconds (see [`crate::peer::FailureDetector`]). A surviving voter then campaigns with
//! a vote request that asks the others to ignore the leader lease. To avoid split votes, the survivors first
//! compare their logs:
//!
//! ```text
//! node found dead -> ask the other voters for their last log ids (one request per node)
//!   local log is the best (or wins the tie-break) -> campaign as soon as all reachable ones have responded
//!   otherwise, or those are no majority           -> campaign after 20-50 ms, unless another replica has
//! no leader 300 ms later -> repeat once, then fall back to the election timeouts
//! ```
//!
//! Invariants:
//!
//! - Only the leader lease is bypassed. Raft's vote and log checks still apply, so no committed entry is
//!   lost. No read relies on the lease, so a false positive costs only a pause.
//! - A voter bypasses the lease only if its own failure detector agrees.
//! - Each boot of a peer triggers at most one round, with exponential backoff for a flapping node.
//!
//! See `docs/design/elections.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use env::Env;
use futures::future::{BoxFuture, Shared, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::WaitError;
use tokio::sync::broadcast;
use types::{BootId, NodeId, PartitionId, ReplicaId};

use super::Registry;
use super::dispatch::leader_node;
use super::election_reasons::{ElectionReason, ElectionReasons};
use super::last_logs::{self, LastLogId};
use crate::peer::{DeadEvidence, Peers};
use crate::types::{Metrics, Raft, TransferRequest, Vote};

/// Range of the random delay of candidates that are not first. The maximum is also the log query timeout.
const JITTER_MS: (u64, u64) = (20, 50);
/// Minimum and maximum delay between two rounds for the same node. The delay doubles while rounds follow each
/// other within twice the current delay.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// Timeout for a replica to start its election.
const CAMPAIGN_START_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts per round. The second one covers a first candidate that was rejected by a voter that had not yet
/// detected the failure: the candidate's vote for itself can then block that voter's election in the same
/// term.
const ATTEMPTS: usize = 2;
/// How long to wait for a new leader before the next attempt.
const ELECTION_WAIT: Duration = Duration::from_millis(300);

/// Rate-limits election rounds per node.
#[derive(Default)]
struct RoundLimiter {
    /// For each node: the last boot seen dead, the time of the last round, and the current backoff.
    nodes: BTreeMap<NodeId, (BootId, Duration, Duration)>,
}

impl RoundLimiter {
    /// Allows at most one round per boot of a node, and none during the backoff.
    fn allow(&mut self, evidence: &DeadEvidence, now: Duration) -> bool {
        let Some((boot, last, wait)) = self.nodes.get_mut(&evidence.node) else {
            self.nodes.insert(evidence.node, (evidence.boot, now, BACKOFF.0));
            return true;
        };
        if *boot == evidence.boot {
            return false;
        }
        *boot = evidence.boot;
        let since = now.saturating_sub(*last);
        if since < *wait {
            return false;
        }
        let resets_backoff = since >= *wait * 2;
        *wait = if resets_backoff {
            BACKOFF.0
        } else {
            (*wait * 2).min(BACKOFF.1)
        };
        *last = now;
        true
    }
}

/// A group that lost its leader.
struct LeaderlessGroup {
    partition: PartitionId,
    replica: ReplicaId,
    raft: Raft,
    /// The vote at the time the leader was found dead.
    old_vote: Vote,
    /// The vote at the start of this attempt.
    vote: Vote,
    /// The other voters, except those on the dead node.
    others: Vec<(ReplicaId, NodeId)>,
}

/// The task that runs quick elections for all groups of a node.
pub(super) struct QuickElections {
    peers: Weak<Peers>,
    registry: Arc<dyn Registry>,
    election_reasons: Arc<ElectionReasons>,
    env: Env,
}

impl QuickElections {
    pub(super) fn new(
        peers: &Arc<Peers>,
        registry: Arc<dyn Registry>,
        election_reasons: Arc<ElectionReasons>,
        env: Env,
    ) -> QuickElections {
        QuickElections {
            peers: Arc::downgrade(peers),
            registry,
            election_reasons,
            env,
        }
    }

    /// Handles failure detector events until the peer transport is dropped.
    pub(super) async fn run(self, mut deaths: broadcast::Receiver<DeadEvidence>) {
        let mut rounds = RoundLimiter::default();
        // Rounds run concurrently, so groups that cannot elect do not delay the handling of the next failure.
        let mut running = FuturesUnordered::new();
        loop {
            let death = tokio::select! {
                biased;
                death = deaths.recv() => death,
                Some(()) = running.next(), if !running.is_empty() => continue,
            };
            let evidence = match death {
                Ok(evidence) => evidence,
                Err(broadcast::error::RecvError::Lagged(_)) => continue,
                Err(broadcast::error::RecvError::Closed) => return,
            };
            let Some(peers) = self.peers.upgrade() else { return };
            let orphans = self.leaderless_groups(evidence.node);
            if orphans.is_empty() || !rounds.allow(&evidence, self.env.clock.now()) {
                continue;
            }
            tracing::warn!(node = %evidence.node, groups = orphans.len(), "starting quick elections");
            if let Some(health) = peers.detector(evidence.node) {
                health.count_quick_elections(orphans.len() as u64);
            }
            running.push(self.round(peers, evidence, orphans));
        }
    }

    /// The groups that the dead node led and in which the local replica is a voter.
    fn leaderless_groups(&self, dead: NodeId) -> Vec<LeaderlessGroup> {
        let mut orphans = Vec::new();
        for (partition, replica, raft) in self.registry.groups() {
            if leader_node(&raft) != Some(dead) {
                continue;
            }
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            let voters: BTreeSet<u64> = membership.voter_ids().collect();
            if !voters.contains(&replica.0) {
                continue;
            }
            let others = voters.iter().filter(|voter| **voter != replica.0);
            let others = others
                .filter_map(|voter| Some((ReplicaId(*voter), NodeId(membership.get_node(voter)?.node))));
            orphans.push(LeaderlessGroup {
                partition,
                replica,
                old_vote: metrics.vote,
                vote: metrics.vote,
                others: others.filter(|(_, node)| *node != dead).collect(),
                raft: raft.clone(),
            });
        }
        orphans
    }

    async fn round(&self, peers: Arc<Peers>, evidence: DeadEvidence, mut orphans: Vec<LeaderlessGroup>) {
        for _ in 0..ATTEMPTS {
            let queries = query_last_logs(&peers, &orphans);
            let attempts: FuturesUnordered<_> = orphans
                .into_iter()
                .map(|orphan| {
                    let nodes = orphan.others.iter().map(|(_, node)| node);
                    let remote_logs = nodes.filter_map(|node| queries.get(node).cloned()).collect();
                    self.attempt(evidence, orphan, remote_logs)
                })
                .collect();
            orphans = attempts.filter_map(std::future::ready).collect().await;
            if orphans.is_empty() {
                return;
            }
            tracing::info!(node = %evidence.node, groups = orphans.len(), "no leader yet after quick election");
        }
        tracing::warn!(node = %evidence.node, groups = orphans.len(), "quick elections failed; falling back to election timeouts");
    }

    /// Runs one attempt. If no leader emerges, returns the group with its current vote for the next attempt.
    async fn attempt(
        &self,
        evidence: DeadEvidence,
        orphan: LeaderlessGroup,
        remote_logs: Vec<LastLogsFuture>,
    ) -> Option<LeaderlessGroup> {
        self.campaign(evidence, &orphan, remote_logs).await;
        let wait = orphan.raft.wait(Some(ELECTION_WAIT));
        // The new leader may be the presumed-dead replica itself, in a later term.
        let has_leader =
            |metrics: &Metrics| metrics.vote.committed && metrics.vote.leader_id != orphan.old_vote.leader_id;
        match wait.metrics(has_leader, "new leader elected").await {
            Ok(_) | Err(WaitError::ShuttingDown) => None,
            Err(WaitError::Timeout(..)) => {
                // The wait does not check again at its timeout. Do so here to avoid deposing a new leader.
                let now = orphan.raft.metrics().borrow_watched().clone();
                if has_leader(&now) {
                    None
                } else {
                    Some(LeaderlessGroup {
                        vote: now.vote,
                        ..orphan
                    })
                }
            }
        }
    }

    async fn campaign(
        &self,
        evidence: DeadEvidence,
        orphan: &LeaderlessGroup,
        remote_logs: Vec<LastLogsFuture>,
    ) {
        let jitter = Duration::from_millis(self.env.rng.between(JITTER_MS.0, JITTER_MS.1));
        let first = async {
            if !campaigns_first(orphan, &join_all(remote_logs).await) {
                std::future::pending::<()>().await;
            }
        };
        // Other replicas campaign after the jitter, in case the first candidate fails.
        let _ = tokio::time::timeout(jitter, first).await;
        // A changed vote means that another candidate is already campaigning.
        if orphan.raft.metrics().borrow_watched().vote != orphan.vote {
            return;
        }
        self.election_reasons.set(
            orphan.partition,
            ElectionReason::Dead(evidence.node, evidence.boot),
        );
        let request = TransferRequest::new(orphan.vote, orphan.replica.0, None);
        match tokio::time::timeout(
            CAMPAIGN_START_TIMEOUT,
            orphan.raft.handle_transfer_leader(request),
        )
        .await
        {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(error))) => tracing::info!(partition = %orphan.partition, %error, "failed to campaign"),
            Ok(Err(error)) => tracing::info!(partition = %orphan.partition, %error, "failed to campaign"),
            Err(_) => tracing::info!(partition = %orphan.partition, "timed out starting a campaign"),
        }
    }
}

/// The last log ids of one node's replicas. The map is empty if the node does not respond in time.
type LastLogsFuture = Shared<BoxFuture<'static, Arc<BTreeMap<ReplicaId, LastLogId>>>>;

/// Sends each node a single query that covers all groups.
fn query_last_logs(peers: &Arc<Peers>, orphans: &[LeaderlessGroup]) -> BTreeMap<NodeId, LastLogsFuture> {
    let mut requests: BTreeMap<NodeId, Vec<(PartitionId, ReplicaId)>> = BTreeMap::new();
    for orphan in orphans {
        for (replica, node) in &orphan.others {
            let target = (orphan.partition, *replica);
            requests.entry(*node).or_default().push(target);
        }
    }
    let pending = requests.into_iter().map(|(node, replicas)| {
        let peers = peers.clone();
        let queries = async move {
            let limit = Duration::from_millis(JITTER_MS.1);
            let response = last_logs::query(&peers, node, &replicas, limit).await;
            Arc::new(response.unwrap_or_default())
        };
        (node, queries.boxed().shared())
    });
    pending.collect()
}

/// Whether this replica has the most advanced log among the voters that have responded, and forms a majority with them.
/// A silent voter may be ahead, but it may also have died together with the leader, and its vote is then not needed.
fn campaigns_first(orphan: &LeaderlessGroup, remote_logs: &[Arc<BTreeMap<ReplicaId, LastLogId>>]) -> bool {
    // Read this only now: entries that were in flight when the leader died may have arrived since.
    let last_log = orphan.raft.data_metrics().borrow_watched().last_log;
    let local = last_logs::comparable(last_log);
    let partition = orphan.partition;
    let own = orphan.replica;
    let reported = orphan.others.iter().filter_map(|(replica, _)| {
        let other = remote_logs.iter().find_map(|reported| reported.get(replica))?;
        Some((*replica, *other))
    });
    let reported: Vec<(ReplicaId, LastLogId)> = reported.collect();
    let is_behind = |(replica, other): &(ReplicaId, LastLogId)| {
        local > *other || (local == *other && tie_break(partition, own) < tie_break(partition, *replica))
    };
    // The group also has this replica and the dead leader.
    let voters = orphan.others.len() + 2;
    let is_enough = reported.len() == orphan.others.len() || 2 * (reported.len() + 1) > voters;
    is_enough && reported.iter().all(is_behind)
}

/// Orders replicas with equal logs. The order varies by partition, so that a dead node's leaderships spread
/// over the survivors and the balancer does not have to move half of them again.
fn tie_break(partition: PartitionId, replica: ReplicaId) -> (u64, ReplicaId) {
    // The splitmix64 finalizer: each input bit flips about half of the output bits.
    let mut mixed = replica.0 ^ (u64::from(partition.0) << 32);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31), replica)
}

#[cfg(test)]
mod tests;
