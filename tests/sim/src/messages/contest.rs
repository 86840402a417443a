//! A fault that elects two leaders in one term, which random partitions almost never do.
//!
//! It isolates a leader, and then each of the first two candidates before its vote requests arrive. The candidate with the
//! lower id gets its votes, and is isolated again before its first entry arrives. The voters then grant the same term to the
//! higher id. Finally the loser's node reads through the winner, whose response is a commit hint that the loser must ignore.

use std::sync::Arc;
use std::time::Duration;

use raft::Replica;
use tokio::time::sleep;
use types::PartitionId;
use workload::random::RandomStream;

use super::cluster::{Cluster, Members};
use super::fabric::Fabric;
use crate::fault::{ActiveFault, Fault, FaultTarget};
use crate::net::Link;

/// A majority must remain beside the old leader and one candidate.
const MIN_VOTERS: usize = 5;
/// The replicas must be observed more often than a message takes to arrive.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The fault lasts this many election timeouts, of which the leader's lease and the campaigns take two.
const DURATION_TIMEOUTS: u64 = 3;
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Makes two replicas win the same term.
pub struct Contest;

impl Fault<Cluster> for Contest {
    fn name(&self) -> &'static str {
        "contest"
    }

    fn inject(&self, cluster: &mut Cluster, rng: &mut RandomStream) -> Option<ActiveFault<Cluster>> {
        let members = cluster.members.clone();
        let partition = PartitionId(1 + rng.below(members.partitions.into()) as u32);
        let leader = members.leader(partition)?;
        if leader.status().voters.len() < MIN_VOTERS {
            return None;
        }
        let old_leader = leader.leader()?.1.0 as usize - 1;
        let election = Election {
            members,
            fabric: cluster.fabric.clone(),
            partition,
            blocked: Vec::new(),
        };
        let task = tokio::spawn(election.run(old_leader, leader.log_indexes().term));
        Some(ActiveFault {
            duration_ms: DURATION_TIMEOUTS * cluster.plan().timing.election_max_ms,
            text: format!("contested election in partition {partition}"),
            heal: Box::new(move |_| task.abort()),
        })
    }
}

/// Steers one election. Dropping it restores the links.
struct Election {
    members: Arc<Members>,
    fabric: Arc<Fabric>,
    partition: PartitionId,
    blocked: Vec<Link>,
}

impl Election {
    /// Returns `None` if another fault has changed the course of the election.
    async fn run(mut self, old_leader: usize, term: u64) -> Option<()> {
        let mut candidates = Vec::new();
        while candidates.len() < 2 {
            self.isolate(&[&[old_leader], &candidates[..]].concat());
            while self.candidates(term) == candidates {
                sleep(POLL_INTERVAL).await;
            }
            candidates = self.candidates(term);
        }
        let [low, high] = candidates[..] else {
            return None;
        };
        for (winner, other) in [(low, high), (high, low)] {
            self.isolate(&[old_leader, other]);
            while !self.replica(winner)?.is_leader() {
                sleep(POLL_INTERVAL).await;
            }
        }
        let point = self.replica(high)?.read_index(READ_TIMEOUT).await.ok()?;
        self.replica(low)?.wait_committed(point, READ_TIMEOUT).await.ok()
    }

    fn replica(&self, node: usize) -> Option<Replica> {
        self.members.replica(node, self.partition)
    }

    /// The nodes whose replica has left `term`, in the order of the replicas' ids.
    fn candidates(&self, term: u64) -> Vec<usize> {
        let has_left = |node: &usize| self.replica(*node).is_some_and(|it| it.log_indexes().term > term);
        let mut nodes: Vec<usize> = (0..self.members.all.len()).filter(has_left).collect();
        nodes.sort_by_key(|node| self.replica(*node).map(|replica| replica.replica_id()));
        nodes
    }

    /// Holds all messages from and to `nodes`, and releases those of the nodes that were isolated before.
    fn isolate(&mut self, nodes: &[usize]) {
        let links = &self.fabric.links;
        self.blocked.drain(..).for_each(|link| links.unblock(&link));
        for node in nodes {
            let name = &self.members.all[*node].name;
            for other in self.members.all.iter().filter(|other| other.name != *name) {
                let both_ways = [
                    (name.clone(), other.name.clone()),
                    (other.name.clone(), name.clone()),
                ];
                self.blocked
                    .extend(both_ways.into_iter().filter(|link| links.block(link.clone())));
            }
        }
    }
}

impl Drop for Election {
    fn drop(&mut self) {
        self.isolate(&[]);
    }
}
