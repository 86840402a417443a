//! The Raft node of a process: its replicas, its peers, and the background tasks shared by all groups.
//!
//! Methods that call into openraft return boxed futures. An async function is compiled in the crate that
//! awaits it, together with everything it calls, so without boxing every dependent crate would compile
//! openraft again.

mod lost;
mod stop;
mod tasks;
mod time;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use env::Env;
use futures::future::BoxFuture;
use proto::peer::peer_server::PeerServer;
use proto::peer::{Frame, Kind, Lane};
use storage::{LogStats, LogStore, PartitionStore, PartitionStores, Stores};
use telemetry::Span;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use types::epoch::{CLUSTER_VERSION, CLUSTER_VERSION_OLDEST};
use types::{NodeId, PartitionId, ReplicaId};

use crate::clock::PartitionClock;
use crate::cold_start::VoteGuard;
use crate::commit_hint::CommitHints;
use crate::config::{NodeConfig, group_config};
use crate::disk_latency::DiskLatencyMonitor;
use crate::error::{RaftError, RequestError};
use crate::groups::Groups;
use crate::listener::{ApplyListener, RequestHandler};
use crate::log_store::{ReplicaLog, wait_durable};
use crate::network::{AvailableSpace, Network};
use crate::offers::SnapshotOffers;
use crate::peer::{
    ForeignPeer, GrpcTransport, KnownPeer, LaneTransport, LocalIdentity, PeerService, PeerStatus, PeersStats,
    SILENT_AFTER, frame,
};
use crate::propose;
use crate::quiescence::Quiescence;
use crate::replica::{Counters, Group, Replica};
use crate::state_machine::{ApplyProgress, StateMachine};
use crate::storage_errors::StorageErrorHandler;
use crate::ticks::LeaderContact;
use crate::types::{Members, Raft, ReplicaNode};
use stop::stop;

/// Counters and sizes of a node.
#[derive(Debug, Clone, Default)]
pub struct NodeStats {
    /// Number of open replicas.
    pub replicas: usize,
    /// Number of open replicas that are leaders.
    pub leaders: usize,
    /// Commands waiting to be proposed, over all partitions.
    pub queued: usize,
    /// Log entries proposed by this node since it started.
    pub entries: u64,
    /// Commands in those entries.
    pub commands: u64,
    /// Log store statistics.
    pub log: LogStats,
    /// Peer transport statistics.
    pub peers: PeersStats,
}

/// Runs all Raft groups of a process.
pub struct Node {
    config: NodeConfig,
    env: Env,
    log: Arc<dyn LogStore>,
    stores: Arc<dyn PartitionStores>,
    handler: Arc<dyn RequestHandler>,
    listener: Arc<dyn ApplyListener>,
    pub(crate) network: Arc<Network>,
    groups: Arc<Groups>,
    counters: Arc<Counters>,
    disk_monitor: Arc<DiskLatencyMonitor>,
    started_at: Instant,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Node {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Node {
    /// Starts the node with the gRPC peer transport. It has no open replicas and no peers yet.
    pub async fn start(
        config: NodeConfig,
        env: Env,
        log: Arc<dyn LogStore>,
        stores: Arc<dyn PartitionStores>,
        handler: Arc<dyn RequestHandler>,
        listener: Arc<dyn ApplyListener>,
    ) -> Result<Arc<Node>, RaftError> {
        let transport = Arc::new(GrpcTransport::new(env.net.clone()));
        Node::start_with_transport(transport, config, env, log, stores, handler, listener).await
    }

    /// Like [`Node::start`], with a custom transport. Incoming lanes must be passed to
    /// [`Node::lane_service`].
    pub async fn start_with_transport(
        transport: Arc<dyn LaneTransport>,
        config: NodeConfig,
        env: Env,
        log: Arc<dyn LogStore>,
        stores: Arc<dyn PartitionStores>,
        handler: Arc<dyn RequestHandler>,
        listener: Arc<dyn ApplyListener>,
    ) -> Result<Arc<Node>, RaftError> {
        // Reject an invalid configuration now rather than when the first replica is opened.
        group_config(PartitionId::META, config.timing)?;
        let groups = Arc::new(Groups::default());
        let identity = LocalIdentity {
            cluster: config.cluster,
            node: config.node,
            incarnation: config.incarnation,
            boot: config.boot,
            boots: config.boots,
            version: CLUSTER_VERSION,
            oldest: CLUSTER_VERSION_OLDEST,
            address: config.peer_address.clone(),
        };
        let disk = stores.clone();
        let reserve = config.disk_reserve_bytes;
        let space: AvailableSpace = Arc::new(move || Ok(disk.free_bytes()?.saturating_sub(reserve)));
        let network = Network::start(
            identity,
            env.clone(),
            transport,
            groups.clone(),
            handler.clone(),
            space,
            config.transfer_bytes_per_second,
        );
        let tasks = tasks::spawn(&config, &env, &groups, &network, &log, &stores);
        let counters = Arc::default();
        let disk_monitor = DiskLatencyMonitor::new(env.clock.clone());
        Ok(Arc::new(Node {
            config,
            env,
            log,
            stores,
            handler,
            listener,
            network,
            groups,
            counters,
            disk_monitor,
            started_at: Instant::now(),
            tasks,
        }))
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.config.node
    }

    /// The monitor of this node's log append latency.
    pub fn disk_monitor(&self) -> &Arc<DiskLatencyMonitor> {
        &self.disk_monitor
    }

    /// Replaces the set of peers and of permanently removed nodes. Unknown incarnations are rejected.
    pub fn set_peers(&self, peers: Vec<KnownPeer>, removed: Vec<NodeId>) {
        self.network.peers.set_peers(peers, removed);
    }

    /// Opens or creates a replica. If it is already open, returns the existing handle.
    pub fn open(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> BoxFuture<'_, Result<Replica, RaftError>> {
        Box::pin(self.open_inner(partition, replica))
    }

    async fn open_inner(&self, partition: PartitionId, replica: ReplicaId) -> Result<Replica, RaftError> {
        let _changing = self.groups.lock(partition).await;
        if let Some(open) = self.groups.get(partition) {
            if open.replica_id() == replica {
                return Ok(open);
            }
            return Err(RaftError::OtherReplica {
                partition,
                open: open.replica_id(),
                requested: replica,
            });
        }
        if self.groups.is_tombstoned(replica) {
            return Err(RaftError::Removed(replica));
        }
        let stores = self.stores.clone();
        let opening = self.env.blocking.run(move || stores.open(partition, replica));
        let store = opening
            .await
            .flatten()
            .map_err(|source| RaftError::Storage { partition, source })?;
        let group = self.group(partition, replica, store).await?;
        let replica = Replica::start(group, self.listener.clone());
        self.groups.insert(replica.clone());
        Ok(replica)
    }

    async fn group(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
        store: Arc<dyn PartitionStore>,
    ) -> Result<Group, RaftError> {
        let storage_error = |source| RaftError::Storage { partition, source };
        let timing = self.config.timing;
        let progress = ApplyProgress::new(self.env.clock.clone());
        let errors = StorageErrorHandler::new(partition, replica, self.listener.clone());
        let shared_log = self.log.clone();
        let monitor = self.disk_monitor.clone();
        let log = ReplicaLog::open(shared_log, replica, progress.clone(), errors.clone(), monitor)
            .map_err(storage_error)?;
        let offers = SnapshotOffers::new(partition, self.handler.clone(), log.clone());
        let machine = StateMachine::open(
            self.config.machine,
            partition,
            store.clone(),
            self.listener.clone(),
            progress.clone(),
            errors.clone(),
            self.env.blocking,
        )
        .map_err(storage_error)?
        .with_offers(offers.clone());
        // openraft's error does not say whether the cause was corruption.
        let not_started = |text: String| match errors.corruption() {
            Some(corruption) => storage_error(io::Error::new(io::ErrorKind::InvalidData, corruption)),
            None => RaftError::Group { partition, text },
        };
        let network = self.network.factory(partition, errors.clone());
        let followers = network.followers();
        self.clock().resume(log.last_time_ms().unwrap_or(0));
        let vote_guard = VoteGuard::new(
            self.config.cold_start,
            self.started_at,
            log.vote().is_some(),
            &*self.env.rng,
        );
        let mut config = group_config(partition, timing)?;
        Arc::make_mut(&mut config).enable_elect = vote_guard.is_confirmed() && !vote_guard.is_term_in_doubt();
        let raft = Raft::new(replica.0, config, network, log.clone(), machine)
            .await
            .map_err(|error| not_started(error.to_string()))?;
        // This returns only after the group has published its state, so callers never see a newly opened
        // replica without its term and membership.
        raft.with_raft_state(|_| ())
            .await
            .map_err(|error| not_started(error.to_string()))?;
        followers.set_metrics(raft.metrics());
        progress.serve();
        Ok(Group {
            partition,
            replica,
            metrics: raft.metrics(),
            server: raft.server_metrics(),
            raft,
            log,
            store,
            clock: PartitionClock::new(self.env.clock.clone(), progress.clone(), timing),
            cluster_clock: self.network.peers.clock().clone(),
            progress,
            errors,
            followers,
            offers,
            handler: self.handler.clone(),
            in_flight: propose::InFlight::default(),
            change_lock: tokio::sync::Mutex::default(),
            commit_hints: CommitHints::default(),
            vote_rounds: self.network.vote_rounds.clone(),
            contact: LeaderContact::new(timing, &*self.env.rng),
            quiescence: Quiescence::default(),
            vote_guard,
            peers: Arc::downgrade(&self.network.peers),
            counters: self.counters.clone(),
            timing,
        })
    }

    /// Opens a replica and, if it is uninitialized, makes it the only voter of a new group.
    pub fn bootstrap(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> BoxFuture<'_, Result<Replica, RaftError>> {
        Box::pin(self.bootstrap_inner(partition, replica))
    }

    async fn bootstrap_inner(
        &self,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> Result<Replica, RaftError> {
        let opened = self.open(partition, replica).await?;
        let group_error = |text: String| RaftError::Group { partition, text };
        let raft = &opened.group().raft;
        if !raft
            .is_initialized()
            .await
            .map_err(|error| group_error(error.to_string()))?
        {
            let members: Members = BTreeMap::from([(
                replica.0,
                ReplicaNode {
                    node: self.config.node.0,
                },
            )]);
            raft.initialize(members)
                .await
                .map_err(|error| group_error(error.to_string()))?;
        }
        Ok(opened)
    }

    /// Shuts a replica down and deletes its state, then its log. In this order, a partly removed replica
    /// cannot be mistaken for one that has never voted. [`Node::finish_removals`] retries after a failure.
    pub fn remove(&self, partition: PartitionId, replica: ReplicaId) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(self.remove_inner(partition, replica))
    }

    async fn remove_inner(&self, partition: PartitionId, replica: ReplicaId) -> Result<(), RaftError> {
        let _changing = self.groups.lock(partition).await;
        let storage_error = |source| RaftError::Storage { partition, source };
        self.groups.tombstone(replica);
        self.groups.removing(partition, replica);
        if let Some(open) = self.groups.take(partition, replica) {
            stop(vec![open]).await;
        }
        let stores = self.stores.clone();
        let removing = self.env.blocking.run(move || stores.remove(partition, replica));
        removing.await.flatten().map_err(storage_error)?;
        wait_durable(|done| self.log.remove(replica, done))
            .await
            .map_err(storage_error)?;
        self.groups.finish_removal(partition, replica);
        Ok(())
    }

    /// Retries failed removals. Returns whether all of them have completed.
    pub async fn finish_removals(&self) -> bool {
        let mut finished = true;
        for (partition, replica) in self.groups.pending_removals() {
            if let Err(error) = self.remove(partition, replica).await {
                tracing::warn!(%partition, %replica, %error, "failed to remove replica; will retry");
                finished = false;
            }
        }
        finished
    }

    /// The local replica of a partition.
    pub fn replica(&self, partition: PartitionId) -> Option<Replica> {
        self.groups.get(partition)
    }

    /// All local replicas.
    pub fn replicas(&self) -> Vec<Replica> {
        self.groups.all()
    }

    /// The failure detector's status of each peer.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.network.peers.status()
    }

    /// Whether a peer that was reachable before has sent nothing for more than a second.
    pub fn is_silent(&self, peer: NodeId) -> bool {
        let health = self.network.peers.detector(peer);
        let idle = health.and_then(|health| health.since_last_contact());
        idle.is_some_and(|idle| idle > SILENT_AFTER)
    }

    /// Set at most once, to an error message, when peers reject this node's identity. The process must then
    /// exit.
    pub fn fatal_refusal(&self) -> watch::Receiver<Option<String>> {
        self.network.peers.fatal_refusal()
    }

    /// Whether a peer has rejected this node for running on an older copy of its data directory.
    pub fn is_older_copy(&self) -> bool {
        self.network.peers.is_older_copy()
    }

    /// See [`crate::peer::Peers::foreign_peer`].
    pub fn foreign_peer(&self) -> watch::Receiver<Option<ForeignPeer>> {
        self.network.peers.foreign_peer()
    }

    /// The log and the state stores, in which a replica can be prepared before it is opened.
    pub fn stores(&self) -> Stores {
        Stores {
            log: self.log.clone(),
            partitions: self.stores.clone(),
        }
    }

    /// Calls another node's [`RequestHandler`]. `request_id` identifies the originating client request, if
    /// any.
    pub async fn request(
        &self,
        to: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
        request_id: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RequestError> {
        let no_replica = ReplicaId(0);
        let mut span = Span::client("peer.request");
        let mut message = Frame {
            request_id,
            ..frame(kind, partition, no_replica, no_replica, body)
        };
        if span.is_recording() {
            span.set_text("holdfast.peer.kind", kind.as_str_name());
            span.set_number("holdfast.peer.node", to.0);
            span.set_number("holdfast.partition", partition.0);
            message.trace_context = span.encode().into();
        }
        let peers = &self.network.peers;
        let result = peers.call(to, Lane::Request, message, deadline).await;
        result.inspect_err(|_| span.fail("rejected or no response"))
    }

    /// Opens a response stream from another node's [`RequestHandler`]. Only `KIND_WATCH` is supported.
    pub async fn request_stream(
        &self,
        to: NodeId,
        kind: Kind,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<mpsc::Receiver<Result<Bytes, RequestError>>, RequestError> {
        if kind != Kind::Watch {
            return Err(RequestError::NotSent(format!(
                "{} is not a streaming request kind",
                kind.as_str_name()
            )));
        }
        self.network.peers.stream(to, partition, body)
    }

    /// The gRPC service to mount on the peer port.
    pub fn peer_service(&self) -> PeerServer<PeerService> {
        self.lane_service().server()
    }

    /// The transport-independent service that accepts incoming lanes.
    pub fn lane_service(&self) -> PeerService {
        self.network.peers.service()
    }

    /// Counters and sizes.
    pub fn stats(&self) -> NodeStats {
        let replicas = self.groups.all();
        NodeStats {
            replicas: replicas.len(),
            leaders: replicas.iter().filter(|replica| replica.is_leader()).count(),
            queued: replicas.iter().map(Replica::queue_depth).sum(),
            entries: self.counters.entries.load(Ordering::Relaxed),
            commands: self.counters.commands.load(Ordering::Relaxed),
            log: self.log.stats(),
            peers: self.network.peers.stats(),
        }
    }

    /// See [`crate::peer::Peers::identify`].
    pub fn identify<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>> {
        Box::pin(self.network.peers.identify(address))
    }

    /// Whether the control lane to a node is connected.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.network.peers.is_connected(node)
    }
}
