//! Raft RPCs over the peer lanes, in both directions.
//!
//! ```text
//! openraft -> GroupClient -> Peers ===lane===> PeerService -> Dispatcher -> Raft of the target replica
//! ```
//!
//! Votes, heartbeats and leadership transfers use the control lane, appends the log lane, and checkpoints the
//! bulk lane. Every request names its target replica. A node that does not host that replica responds with
//! `NOT_FOUND`, and the sender backs off.
//!
//! Invariants:
//!
//! - A request is delivered only to the replica that it names.
//! - A voter ignores the leader lease in a quick election only if its own failure detector also considers the
//!   old leader dead.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use env::Env;
use proto::peer::{SharedHeartbeat, VoteQuery, VoteReport};
use tokio::time::Instant;
use types::{PartitionId, ReplicaId};

use crate::confirm::VoteRounds;
use crate::listener::RequestHandler;
use crate::peer::{LaneTransport, Peers, PeersConfig};
use crate::storage_errors::StorageErrorHandler;
use crate::types::{LogId, Raft, VoteResponse};

mod checkpoint;
mod client;
mod dispatch;
mod election_reasons;
mod factory;
mod followers;
pub(crate) mod last_logs;
mod outgoing;
mod pipeline;
mod quick;
mod receive;

pub use checkpoint::ByteRateLimiter;
pub use dispatch::Dispatcher;
pub use election_reasons::ElectionReasons;
pub use factory::ClientFactory;
pub(crate) use followers::Followers;
use last_logs::{LastLogId, LogEnd};
pub use outgoing::OutgoingTransfers;
pub use receive::{AvailableSpace, SnapshotReceiver};

/// Maximum number of in-flight appends per follower.
pub const APPENDS_IN_FLIGHT: usize = 64;
/// Timeout of an append. It outlasts a slow disk but expires before a dead connection is dropped.
pub const APPEND_TIMEOUT: Duration = Duration::from_millis(2000);
/// Minimum timeout of a heartbeat, vote or leadership transfer request.
pub const MIN_CONTROL_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of in-flight chunks per checkpoint.
pub const CHUNKS_IN_FLIGHT: usize = 4;
/// Timeout of each request of a checkpoint transfer.
pub const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the receiver of a checkpoint waits for the installation before it responds "still in progress".
pub const INSTALL_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the log is retained for a replica after it has installed a checkpoint.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an interrupted transfer is resumed without progress before it starts over.
pub const MAX_TRANSFER_RESUMES: u32 = 5;
/// Delay before retrying a receiver that cannot accept a checkpoint yet.
pub const REJECTION_RETRY_DELAY: Duration = Duration::from_millis(300);
/// How often the same checkpoint is offered. This adds up to a minute, because the checkpoint and the log
/// after it occupy disk space.
pub const MAX_REJECTIONS: u32 = 200;
/// After this many rejected probes a new checkpoint is created, in case the state has shrunk enough to fit.
pub const PROBES_PER_RESIZE: u32 = 2000;
/// Maximum number of checkpoints that a node receives concurrently.
pub const MAX_INCOMING_TRANSFERS: usize = 8;
/// The receiver drops a transfer that has been idle for this long.
pub const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Base timeout of a repository download, extended by its size at [`MIN_FETCH_BYTES_PER_SECOND`]. After a
/// timeout the leader sends a checkpoint instead.
pub const FETCH_BASE_TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest acceptable download rate. See [`FETCH_BASE_TIMEOUT`].
pub const MIN_FETCH_BYTES_PER_SECOND: u64 = 4 * 1024 * 1024;
/// How long the reason for an election that bypasses the leader lease stays valid.
pub const ELECTION_REASON_TTL: Duration = Duration::from_secs(5);
/// How long a voter waits for its own failure detector to confirm a quick election.
pub const CONFIRM_DEAD_TIMEOUT: Duration = Duration::from_millis(40);

/// Looks up the replicas that are open on this node.
pub trait Registry: Send + Sync + 'static {
    /// The Raft handle and store of exactly this replica, if it is open.
    fn raft(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> Option<(Raft, Arc<dyn storage::PartitionStore>)>;
    /// Records that the replica accepted a message from its leader that arrived at `received_at`.
    fn record_leader_contact(&self, partition: PartitionId, replica: ReplicaId, received_at: Instant);
    /// The last entry that the replica knows to be committed.
    fn committed(&self, _partition: PartitionId, _replica: ReplicaId) -> Option<LogId> {
        None
    }
    /// The vote of the replica that a query names. It is empty if that replica is not open.
    fn report_vote(&self, _query: &VoteQuery) -> VoteReport {
        VoteReport::default()
    }
    /// Whether the replica that a shared heartbeat names is open and accepts it.
    fn accept_heartbeat(&self, _heartbeat: &SharedHeartbeat, _received_at: Instant) -> bool {
        false
    }
    /// The replica's response to any candidate, while shared heartbeats maintain its leader lease.
    fn vote_rejection(&self, _partition: PartitionId, _replica: ReplicaId) -> Option<VoteResponse> {
        None
    }
    /// The end of the replica's log, if it is running.
    fn log_end(&self, _partition: PartitionId, _replica: ReplicaId) -> Option<LogEnd> {
        None
    }
    /// Whether this node has had the replica, and will never open it again.
    fn is_discarded(&self, _replica: ReplicaId) -> bool {
        false
    }
    /// Takes the replica out of service, because it has committed an entry that its leader lacks.
    fn record_fork(&self, _partition: PartitionId, _replica: ReplicaId, _description: String) {}
    /// Records that the replica's log lacks `forgotten`, which it has acknowledged.
    fn record_reversion(&self, _partition: PartitionId, _replica: ReplicaId, _forgotten: LogId) {}
    /// Whether the replica may vote for a candidate whose log ends at `candidate`.
    fn may_support(&self, _partition: PartitionId, _replica: ReplicaId, _candidate: LastLogId) -> bool {
        true
    }
    /// The groups whose local replica may campaign.
    fn groups(&self) -> Vec<(PartitionId, ReplicaId, Raft)>;
}

/// The Raft network layer of a process.
pub struct Network {
    /// Lanes and failure detectors.
    pub peers: Arc<Peers>,
    pub(crate) vote_rounds: Arc<VoteRounds>,
    pub(crate) election_reasons: Arc<ElectionReasons>,
    forwarders: Arc<followers::RecentForwarders>,
    pub(crate) env: Env,
    pub(crate) rate_limiter: ByteRateLimiter,
    handler: Arc<dyn RequestHandler>,
    pub(crate) transfers: OutgoingTransfers,
    quick_elections: tokio::task::JoinHandle<()>,
}

impl Drop for Network {
    fn drop(&mut self) {
        self.quick_elections.abort();
    }
}

impl Network {
    /// Starts the network with no peers. `registry` and `requests` serve incoming requests, `available_space`
    /// limits incoming checkpoints, and `bytes_per_second` limits outgoing ones.
    pub fn start(
        config: PeersConfig,
        env: Env,
        transport: Arc<dyn LaneTransport>,
        registry: Arc<dyn Registry>,
        requests: Arc<dyn RequestHandler>,
        available_space: AvailableSpace,
        bytes_per_second: u64,
    ) -> Arc<Network> {
        let election_reasons = Arc::new(ElectionReasons::new(env.clock.clone()));
        let forwarders = Arc::<followers::RecentForwarders>::default();
        let peers_cell = Arc::new(OnceLock::new());
        let dispatch = Dispatcher::new(
            registry.clone(),
            requests.clone(),
            election_reasons.clone(),
            forwarders.clone(),
            env.clone(),
            peers_cell.clone(),
            available_space,
        );
        let peers = Peers::start(config, env.clone(), transport, dispatch);
        // This cannot fail: the cell is set nowhere else.
        let _ = peers_cell.set(Arc::downgrade(&peers));
        let quick = quick::QuickElections::new(&peers, registry, election_reasons.clone(), env.clone());
        Arc::new(Network {
            quick_elections: tokio::spawn(quick.run(peers.subscribe_failures())),
            vote_rounds: VoteRounds::new(Arc::downgrade(&peers)),
            peers,
            election_reasons,
            forwarders,
            transfers: OutgoingTransfers::new(env.clock.clone()),
            handler: requests,
            rate_limiter: ByteRateLimiter::new(env.clock.clone(), bytes_per_second),
            env,
        })
    }

    /// Creates openraft's network factory for one local replica.
    pub fn factory(
        self: &Arc<Self>,
        partition: PartitionId,
        errors: Arc<StorageErrorHandler>,
    ) -> ClientFactory {
        ClientFactory::new(self.clone(), partition, errors)
    }
}

#[cfg(test)]
pub(crate) mod tests;
