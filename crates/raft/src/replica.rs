//! The local replica of one Raft group.

mod committed;
mod leadership;
mod standing;
mod status;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use machine::Command;
use openraft::Instant;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use storage::{PartitionStore, PointView};
use telemetry::Span;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use types::{NodeId, PartitionId, ReplicaId};

use crate::clock::PartitionClock;
use crate::cold_start::VoteGuard;
use crate::commit_hint;
use crate::config::Timing;
use crate::confirm::{self, VoteRounds};
use crate::error::{MembershipError, ProposeError, ReadError};
use crate::listener::ApplyListener;
use crate::listener::RequestHandler;
use crate::log_store::ReplicaLog;
use crate::membership;
use crate::network::Followers;
use crate::offers::SnapshotOffers;
use crate::peer::{ClusterClock, Peers};
use crate::propose::{self, InFlight, Priority, ProposalSender, Proposed};
use crate::quiescence::Quiescence;
use crate::read::{self, ReadPoint, Reader};
use crate::state_machine::ApplyProgress;
use crate::storage_errors::{CheckedView, StorageErrorHandler};
use crate::ticks::LeaderContact;
use crate::types::{LeaderId, Metrics, Raft, TypeConfig};

pub use committed::{CommittedBatch, CommittedLog, LogTail};
pub use status::{LogIndexes, ReplicaStatus};

/// Proposal counters, summed over all groups of a node.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) entries: AtomicU64,
    pub(crate) commands: AtomicU64,
}

impl Counters {
    pub(crate) fn count_batch(&self, commands: usize) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.commands.fetch_add(commands as u64, Ordering::Relaxed);
    }
}

/// State shared by the tasks of a replica.
pub(crate) struct Group {
    pub(crate) partition: PartitionId,
    pub(crate) replica: ReplicaId,
    pub(crate) raft: Raft,
    pub(crate) metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    pub(crate) server: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    pub(crate) log: ReplicaLog,
    pub(crate) store: Arc<dyn PartitionStore>,
    pub(crate) progress: Arc<ApplyProgress>,
    pub(crate) errors: Arc<StorageErrorHandler>,
    /// Replication progress of the followers, while this replica is the leader.
    pub(crate) followers: Arc<Followers>,
    /// Repository snapshots that can be offered to lagging replicas.
    pub(crate) offers: Arc<SnapshotOffers>,
    /// Names the entries that a purge should spare.
    pub(crate) handler: Arc<dyn RequestHandler>,
    pub(crate) clock: PartitionClock,
    pub(crate) cluster_clock: Arc<ClusterClock>,
    /// Limits the number of in-flight entries. See also [`crate::propose::pause`].
    pub(crate) in_flight: InFlight,
    /// Serializes membership changes and leadership transfers.
    pub(crate) change_lock: tokio::sync::Mutex<()>,
    pub(crate) commit_hints: commit_hint::CommitHints,
    pub(crate) vote_rounds: Arc<VoteRounds>,
    pub(crate) contact: LeaderContact,
    pub(crate) quiescence: Quiescence,
    pub(crate) vote_guard: VoteGuard,
    /// Used to probe the target of a leadership transfer.
    pub(crate) peers: Weak<Peers>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) timing: Timing,
}

impl Group {
    /// This replica's leader id, if it is the leader.
    pub(crate) fn own_leader_id(&self) -> Option<LeaderId> {
        let server = self.server.borrow_watched();
        let is_leader = server.vote.committed && server.vote.leader_id.node_id == self.replica.0;
        // A core that stops on a panic or on corruption leaves its last metrics in place.
        let running = !self.progress.is_stopped();
        (is_leader && server.state.is_leader() && running).then_some(server.vote.leader_id)
    }

    /// The current leader, if known.
    pub(crate) fn leader(&self) -> Option<(ReplicaId, NodeId)> {
        let leader = leader_of(&self.server.borrow_watched());
        leader.filter(|_| !self.progress.is_stopped())
    }

    /// The node that hosts a member.
    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        let server = self.server.borrow_watched();
        server
            .membership_config
            .get_node(&replica.0)
            .map(|node| NodeId(node.node))
    }

    /// The time since a quorum last acknowledged the local leader.
    pub(crate) fn quorum_ack_age(&self) -> Option<Duration> {
        self.quorum_ack_age_in(&self.metrics.borrow_watched())
    }

    fn quorum_ack_age_in(&self, metrics: &Metrics) -> Option<Duration> {
        let own = metrics.last_quorum_acked?.elapsed();
        let shared = self.quiescence.acceptance_age(metrics.vote.leader_id);
        Some(shared.map_or(own, |shared| shared.min(own)))
    }

    /// Whether this replica is a quorum by itself.
    pub(crate) fn is_sole_voter(&self, metrics: &Metrics) -> bool {
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        voter_sets
            .iter()
            .all(|voters| voters.iter().eq([&self.replica.0]))
    }

    /// Milliseconds since this replica last had evidence of a working leader: a message from the leader or, on
    /// the leader, a quorum's acknowledgement.
    fn quorum_age_ms(&self) -> Option<u64> {
        let contact = self.contact.age();
        let metrics = self.metrics.borrow_watched();
        if metrics.state.is_leader() && self.is_sole_voter(&metrics) {
            return Some(0);
        }
        let ages = contact.into_iter().chain(self.quorum_ack_age_in(&metrics));
        ages.min().map(millis)
    }

    /// Stops or resumes the partition clock, depending on whether the group has a quorum.
    pub(crate) fn observe_availability(&self, own_leader: Option<LeaderId>) {
        let term = own_leader.map(|leader| leader.term);
        self.clock.observe(term, self.quorum_age_ms());
    }

    pub(crate) fn status(&self) -> ReplicaStatus {
        let metrics = self.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let at = |replica: u64| {
            let node = membership.get_node(&replica).map_or(0, |node| node.node);
            (ReplicaId(replica), NodeId(node))
        };
        let ids = |set: &BTreeSet<u64>| set.iter().map(|id| ReplicaId(*id)).collect();
        let matched = metrics.replication.iter().flatten();
        let ended = self.progress.is_stopped();
        let running = metrics.running_state.as_ref().err().map(ToString::to_string);
        let committed = metrics.committed_membership_config.membership();
        ReplicaStatus {
            leader: metrics.current_leader.map(at).filter(|_| !ended),
            is_leader: metrics.state.is_leader() && !ended,
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: metrics.local_committed.map_or(0, |id| id.index),
            applied: self.progress.applied_index(),
            voters: membership.voter_ids().map(at).collect(),
            learners: membership.non_write_voter_ids().map(at).collect(),
            is_joint: membership.get_joint_config().len() > 1,
            quorums: membership.get_joint_config().iter().map(ids).collect(),
            committed_quorums: committed.get_joint_config().iter().map(ids).collect(),
            matched: matched
                .map(|(id, log)| (ReplicaId(*id), log.map_or(0, |log| log.index)))
                .collect(),
            queue_depth: 0,
            millis_since_quorum_ack: self.quorum_ack_age_in(&metrics).map(millis),
            stopped: running.or_else(|| ended.then(|| "the Raft core exited unexpectedly".to_owned())),
            corruption: self.errors.corruption().map(str::to_owned),
        }
    }
}

fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
}

/// The leader according to these metrics, if its node is known.
pub(crate) fn leader_of(server: &RaftServerMetrics<TypeConfig>) -> Option<(ReplicaId, NodeId)> {
    let leader = server.current_leader?;
    let node = server.membership_config.get_node(&leader)?;
    Some((ReplicaId(leader), NodeId(node.node)))
}

struct Inner {
    group: Arc<Group>,
    proposals: ProposalSender,
    readers: mpsc::Sender<Reader>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Handle to the local replica of a group. Cheap to clone.
#[derive(Clone)]
pub struct Replica(Arc<Inner>);

impl Replica {
    /// Spawns the replica's tasks: proposal batching, ReadIndex rounds and leadership notifications.
    pub(crate) fn start(group: Group, listener: Arc<dyn ApplyListener>) -> Replica {
        let group = Arc::new(group);
        let (proposals, proposed) = propose::queue();
        let (readers, reading) = read::queue();
        let tasks = vec![
            tokio::spawn(propose::run(group.clone(), proposed)),
            tokio::spawn(read::run(group.clone(), reading)),
            tokio::spawn(leadership::notify_leadership(group.clone(), listener)),
        ];
        Replica(Arc::new(Inner {
            group,
            proposals,
            readers,
            tasks,
        }))
    }

    pub(crate) fn group(&self) -> &Arc<Group> {
        &self.0.group
    }

    /// Stops the group. Pending proposals fail with an unknown outcome.
    pub(crate) async fn stop(&self) {
        // This fails only if the core task panicked or was cancelled, and then it has stopped anyway.
        let _ = self.0.group.raft.shutdown().await;
        self.0.group.progress.stop();
        for task in &self.0.tasks {
            task.abort();
        }
    }

    /// The partition that this replica belongs to.
    pub fn partition(&self) -> PartitionId {
        self.0.group.partition
    }

    /// The id of this replica.
    pub fn replica_id(&self) -> ReplicaId {
        self.0.group.replica
    }

    /// A point-in-time view of the state. Corruption found by any reader marks the replica for replacement.
    pub fn view(&self) -> Arc<dyn PointView> {
        let view = self.0.group.store.point();
        let errors = self.0.group.errors.clone();
        Arc::new(CheckedView { view, errors })
    }

    /// Marks the replica for replacement because its state, although readable, differs from the other
    /// replicas'.
    pub fn quarantine(&self, reason: String) {
        self.0.group.errors.quarantine(reason);
    }

    /// Whether the replica is quarantined. A quarantined replica should not serve reads.
    pub fn is_quarantined(&self) -> bool {
        self.0.group.errors.is_quarantined()
    }

    /// The store that holds this replica's state.
    pub fn store(&self) -> Arc<dyn PartitionStore> {
        self.0.group.store.clone()
    }

    /// Proposes a command and waits until it is applied locally. Leader only.
    pub async fn propose(&self, command: Command, deadline: Duration) -> Result<Proposed, ProposeError> {
        self.propose_with_priority(command, Priority::Normal, deadline)
            .await
    }

    /// Like [`Replica::propose`], but an urgent command overtakes the queued ones.
    pub async fn propose_with_priority(
        &self,
        command: Command,
        priority: Priority,
        deadline: Duration,
    ) -> Result<Proposed, ProposeError> {
        let mut span = Span::child("raft.propose");
        span.set_number("holdfast.partition", self.0.group.partition.0);
        let result = propose::propose(
            &self.0.group,
            &self.0.proposals,
            command,
            priority,
            deadline,
            &span,
        )
        .await;
        match &result {
            Ok(done) => span.set_number("holdfast.raft.index", done.index),
            Err(ProposeError::Unknown(_)) => span.fail("outcome unknown"),
            Err(_) => span.fail("not proposed"),
        }
        result
    }

    /// Runs ReadIndex and waits until the local state can serve a linearizable read. Leader only.
    pub async fn read_index(&self, deadline: Duration) -> Result<ReadPoint, ReadError> {
        let _span = Span::child("raft.read_index");
        read::read_index(&self.0.group, &self.0.readers, deadline).await
    }

    /// Runs ReadIndex on a follower that forms a quorum with its leader, without waiting for the local state. After
    /// `None`, the caller must request the index from the leader.
    pub async fn follower_read_index(&self) -> Option<ReadPoint> {
        confirm::on_follower(&self.0.group).await
    }

    /// Waits until the entry at `index` is applied locally.
    pub async fn wait_applied(&self, index: u64, deadline: Duration) -> Result<(), ReadError> {
        read::wait_applied(&self.0.group.progress, index, deadline).await
    }

    /// Like [`Replica::wait_applied`], for an entry that the leader has just reported as committed. Advances
    /// the local commit index without waiting for the next append.
    pub async fn wait_committed(&self, point: ReadPoint, deadline: Duration) -> Result<(), ReadError> {
        let _span = Span::child("raft.wait_applied");
        commit_hint::wait_applied(&self.0.group, point, deadline).await
    }

    /// After a restart, waits until the replica has reapplied its log, so that reads do not go back in time.
    /// Entries that it had applied but not yet synced may still be missing.
    pub async fn wait_recovered(&self, deadline: Duration) -> Result<(), ReadError> {
        match timeout(deadline, self.0.group.progress.recovered()).await {
            Ok(recovered) => Ok(recovered?),
            Err(_) => Err(ReadError::Deadline(
                "the replica has not finished replaying its log after a restart".into(),
            )),
        }
    }

    /// This replica's view of its group.
    pub fn status(&self) -> ReplicaStatus {
        let mut status = self.0.group.status();
        status.queue_depth = self.queue_depth();
        status
    }

    /// The replica's term and log indexes.
    pub fn log_indexes(&self) -> LogIndexes {
        let group = &self.0.group;
        let metrics = group.metrics.borrow_watched();
        LogIndexes {
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: metrics.local_committed.map_or(0, |id| id.index),
            applied: group.progress.applied_index(),
            purged: metrics.purged.map_or(0, |id| id.index),
        }
    }

    /// The index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.0.group.progress.applied_index()
    }

    /// The total time that this replica has spent on applying entries.
    pub fn apply_time(&self) -> Duration {
        self.0.group.progress.apply_time()
    }

    /// Commands waiting to be proposed.
    pub fn queue_depth(&self) -> usize {
        self.0.proposals.depth()
    }

    /// The current leader, if known. Cheaper than [`Replica::status`].
    pub fn leader(&self) -> Option<(ReplicaId, NodeId)> {
        self.0.group.leader()
    }

    /// Whether this replica is the leader. Cheaper than [`Replica::status`].
    pub fn is_leader(&self) -> bool {
        self.0.group.own_leader_id().is_some()
    }

    /// Whether this replica leads an idle group whose heartbeats are shared with those of the node's other groups.
    pub fn is_quiescent(&self) -> bool {
        let group = &self.0.group;
        group
            .own_leader_id()
            .is_some_and(|leader| group.quiescence.is_quiescent(leader))
    }

    /// Milliseconds since a quorum last acknowledged this leader. Cheaper than [`Replica::status`].
    pub fn millis_since_quorum_ack(&self) -> Option<u64> {
        self.0.group.quorum_ack_age().map(millis)
    }

    /// Whether the group had a leader with a quorum within the last election timeout. In contrast,
    /// [`Replica::leader`] keeps naming a leader that is dead or cut off until another is elected.
    pub fn has_working_leader(&self) -> bool {
        let group = &self.0.group;
        let limit_ms = group.timing.election_max_ms + group.timing.heartbeat_ms;
        !group.progress.is_stopped() && group.quorum_age_ms().is_some_and(|age_ms| age_ms <= limit_ms)
    }

    /// The partition clock. It advances on the leader; followers return the clock of their applied state.
    pub fn clock_ms(&self) -> u64 {
        let group = &self.0.group;
        group
            .clock
            .now_ms(group.own_leader_id().map(|leader| leader.term))
    }

    /// The term and the partition clock, if this replica leads and has applied an entry of its own. From then on, the
    /// clock of that term no longer jumps to catch up with earlier entries.
    pub fn leader_clock(&self) -> Option<(u64, u64)> {
        let group = &self.0.group;
        let leader = group.own_leader_id()?;
        let has_caught_up = group.progress.last_is_from(leader);
        has_caught_up.then(|| (leader.term, group.clock.now_ms(Some(leader.term))))
    }

    /// Tries to transfer leadership to each of `targets` in order, until this replica is no longer the
    /// leader.
    pub async fn transfer_leader_to_any(&self, targets: impl IntoIterator<Item = ReplicaId>) {
        for target in targets {
            let Err(error) = self.transfer_leader(target).await else {
                return;
            };
            tracing::warn!(partition = %self.partition(), heir = %target, %error, "leadership transfer failed");
            if !self.is_leader() {
                return;
            }
        }
    }

    /// Transfers leadership to a caught-up voter. Leader only.
    pub fn transfer_leader(&self, to: ReplicaId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(membership::transfer_leader(&self.0.group, to))
    }

    /// Adds a learner without waiting for it to catch up. Leader only.
    pub fn add_learner(
        &self,
        replica: ReplicaId,
        node: NodeId,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(membership::add_learner(&self.0.group, replica, node))
    }

    /// Replaces the voter set. Former voters remain as learners. Leader only.
    pub fn set_voters(&self, voters: BTreeSet<ReplicaId>) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(membership::set_voters(&self.0.group, voters))
    }

    /// Removes a learner. Leader only.
    pub fn remove_learner(&self, replica: ReplicaId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(membership::remove_learner(&self.0.group, replica))
    }
}
