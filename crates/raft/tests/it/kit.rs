//! An in-process test cluster: nodes on the in-memory network, with in-memory disks that survive restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use env::{Clock, Env};
use futures::FutureExt;
use machine::command::{Body, PutRequest, RangeRequest};
use machine::query::{QueryKind, QueryResult};
use machine::{Command, Outcome, Query};
use parking_lot::Mutex;
use proto::peer::{JoinReply, JoinRequest, Kind};
use raft::{
    ApplyListener, KnownPeer, Node, NodeConfig, ProposeError, Proposed, Replica, RequestHandler, Retention,
    Timing,
};
use storage::memory::MemoryDisk;
use testkit::VirtualClock;
pub use testkit::{Wait, eventually, holds_for};
use tokio::task::JoinHandle;
use tonic::Status;
use types::{BootId, ClusterId, Incarnation, NodeId, PartitionId, ReplicaId, Slot};

use crate::checkpoints::StoreCounters;
use crate::links::{Links, NoRefusalNet};

pub const P: PartitionId = PartitionId(7);
pub const TIMEOUT: Duration = Duration::from_secs(20);
pub const WAIT: Wait = Wait::up_to(TIMEOUT);
pub const NAMESPACE: u32 = 1;

/// Short election timeouts, for tests that wait for them.
pub fn short_timing() -> Timing {
    Timing {
        heartbeat_ms: 60,
        election_min_ms: 300,
        election_max_ms: 500,
    }
}

/// The default. Its leader lease and election timeouts outlast the short faults that tests inject.
pub fn relaxed_timing() -> Timing {
    Timing {
        heartbeat_ms: 100,
        election_min_ms: 1500,
        election_max_ms: 2500,
    }
}

/// Election timeouts that never expire during a test, so any election has another cause.
pub fn no_timeout_timing() -> Timing {
    Timing {
        heartbeat_ms: 1000,
        election_min_ms: 20_000,
        election_max_ms: 30_000,
    }
}

/// A paused clock on which each reading takes a microsecond.
///
/// openraft waits for a microsecond between two notifications of log progress, which `raft::runtime` spends
/// spinning. If the clock stood still, each such wait would last a millisecond and delay the next write.
/// The log store reads this clock whenever a write completes, so the microsecond has already passed.
#[derive(Default)]
struct CreepingClock(VirtualClock);

impl Clock for CreepingClock {
    fn now(&self) -> Duration {
        // The clock has advanced by the time that this future first yields.
        tokio::time::advance(Duration::from_micros(1)).now_or_never();
        self.0.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }
}

/// The environment of a test on the paused clock.
pub fn virtual_env() -> Env {
    Env {
        clock: Arc::new(CreepingClock::default()),
        ..testkit::virtual_env()
    }
}

pub fn slot() -> u32 {
    u32::from(Slot::of_namespace("default").0)
}

/// The replica of partition `P` on a node.
pub fn replica_of(n: u64) -> ReplicaId {
    ReplicaId(100 + n)
}

/// The replica of any partition on a node.
fn replica_in(partition: PartitionId, n: u64) -> ReplicaId {
    match partition {
        P => replica_of(n),
        other => ReplicaId(10_000 + 10 * u64::from(other.0) + n),
    }
}

pub struct StubHandler;

#[async_trait]
impl RequestHandler for StubHandler {
    async fn handle(
        &self,
        _: NodeId,
        kind: Kind,
        _: PartitionId,
        body: Bytes,
        _: Bytes,
    ) -> Result<Bytes, Status> {
        match kind {
            Kind::Status => Ok(body),
            _ => Err(Status::unimplemented("not served in this test")),
        }
    }

    async fn handle_stream(
        &self,
        _: NodeId,
        _: Kind,
        _: PartitionId,
        _: Bytes,
        _: tokio::sync::mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        Err(Status::unimplemented("not served in this test"))
    }

    async fn join(&self, _: JoinRequest) -> Result<JoinReply, Status> {
        Err(Status::unimplemented("not served in this test"))
    }
}

/// An apply listener that records its notifications.
#[derive(Default)]
pub struct RecordingListener {
    pub applied: AtomicU64,
    pub installed: AtomicU64,
    pub leaderships: Mutex<Vec<(Option<NodeId>, u64, bool)>>,
    pub fatal: Mutex<Vec<String>>,
    pub gaps: AtomicU64,
    /// Runs on the applying thread after each entry.
    pub on_apply: std::sync::OnceLock<Box<dyn Fn(PartitionId) + Send + Sync>>,
}

impl ApplyListener for RecordingListener {
    fn applied(&self, partition: PartitionId, index: u64, _: &Arc<Outcome>) {
        if let Some(hook) = self.on_apply.get() {
            hook(partition);
        }
        let before = self.applied.swap(index, Ordering::SeqCst);
        if before != 0 && before + 1 != index {
            self.gaps.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn installed(&self, _: PartitionId) {
        self.applied.store(0, Ordering::SeqCst);
        self.installed.fetch_add(1, Ordering::SeqCst);
    }

    fn leadership_changed(&self, _: PartitionId, leader: Option<NodeId>, term: u64, is_leader: bool) {
        self.leaderships.lock().push((leader, term, is_leader));
    }

    fn fatal(&self, _: PartitionId, text: &str) {
        self.fatal.lock().push(text.to_owned());
    }
}

/// The configuration of a test cluster.
pub struct Setup {
    pub env: Env,
    pub timing: Timing,
    pub retention: Retention,
    /// If set, all connections go through these fault-injecting links.
    pub links: Option<Links>,
    /// Per-node clock overrides.
    pub clocks: BTreeMap<u64, Arc<dyn Clock>>,
    /// If set, counts the operations on all partition stores.
    pub counters: Option<Arc<StoreCounters>>,
    /// The request handler of all nodes.
    pub handler: Arc<dyn RequestHandler>,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            env: virtual_env(),
            timing: relaxed_timing(),
            retention: Retention::default(),
            links: None,
            clocks: BTreeMap::new(),
            counters: None,
            handler: Arc::new(StubHandler),
        }
    }
}

/// A policy that purges logs after a few entries and keeps none.
pub fn minimal_retention() -> Retention {
    Retention {
        entries: 10,
        kept: 0,
        ..Retention::default()
    }
}

/// A running node.
pub struct RunningNode {
    pub node: Arc<Node>,
    pub events: Arc<RecordingListener>,
    serving: JoinHandle<()>,
}

/// Nodes numbered from 1. Their disks persist while they are down.
pub struct Cluster {
    /// What each node knows about its previous process when it starts.
    pub cold_starts: BTreeMap<u64, raft::ColdStart>,
    setup: Setup,
    addresses: BTreeMap<u64, String>,
    pub disks: BTreeMap<u64, Arc<MemoryDisk>>,
    pub up: BTreeMap<u64, RunningNode>,
    boots: u64,
}

impl Cluster {
    pub async fn new(nodes: u64) -> Cluster {
        Cluster::with(nodes, virtual_env()).await
    }

    pub async fn with_timing(nodes: u64, timing: Timing) -> Cluster {
        let setup = Setup {
            timing,
            ..Setup::default()
        };
        Cluster::with_setup(nodes, setup).await
    }

    /// A cluster in which quick elections never trigger.
    pub async fn without_quick_elections(nodes: u64, timing: Timing) -> Cluster {
        let net = Arc::new(NoRefusalNet);
        let env = Env { net, ..virtual_env() };
        let setup = Setup {
            env,
            timing,
            ..Setup::default()
        };
        Cluster::with_setup(nodes, setup).await
    }

    /// A cluster that purges logs after a few entries and keeps none.
    pub async fn minimal_retention(nodes: u64) -> Cluster {
        let retention = minimal_retention();
        let setup = Setup {
            retention,
            ..Setup::default()
        };
        Cluster::with_setup(nodes, setup).await
    }

    /// A cluster with fault-injecting links and nodes `1..=voters` as voters.
    pub async fn linked(nodes: u64, voters: u64, timing: Timing) -> (Cluster, Links) {
        let links = Links::default();
        let setup = Setup {
            timing,
            links: Some(links.clone()),
            ..Setup::default()
        };
        let cluster = Cluster::with_setup(nodes, setup).await;
        cluster.form(&(1..=voters).collect::<Vec<_>>()).await;
        (cluster, links)
    }

    pub async fn with(nodes: u64, env: Env) -> Cluster {
        let setup = Setup {
            env,
            ..Setup::default()
        };
        Cluster::with_setup(nodes, setup).await
    }

    pub async fn with_setup(nodes: u64, setup: Setup) -> Cluster {
        let mut cluster = Cluster {
            setup,
            addresses: BTreeMap::new(),
            disks: BTreeMap::new(),
            up: BTreeMap::new(),
            boots: 0,
            cold_starts: BTreeMap::new(),
        };
        let mut bound = Vec::new();
        for n in 1..=nodes {
            let listen = cluster.setup.env.net.listen("127.0.0.1:0").await.unwrap();
            let address = listen.local_address();
            if let Some(links) = &cluster.setup.links {
                links.register(n, &address);
            }
            cluster.addresses.insert(n, address);
            cluster.disks.insert(n, MemoryDisk::new());
            bound.push((n, listen));
        }
        for (n, listen) in bound {
            cluster.start(n, listen).await;
        }
        cluster
    }

    fn env_of(&self, n: u64) -> Env {
        let mut env = self.setup.env.clone();
        if let Some(links) = &self.setup.links {
            env.net = links.net_for(n);
        }
        if let Some(clock) = self.setup.clocks.get(&n) {
            env.clock = clock.clone();
        }
        env
    }

    async fn start(&mut self, n: u64, listen: Box<dyn env::NetListener>) {
        self.boots += 1;
        let config = NodeConfig {
            machine: machine::Machine::CORE,
            node: NodeId(n),
            cluster: ClusterId(42),
            incarnation: Incarnation(1000 + n),
            boot: BootId(self.boots),
            boots: self.boots,
            cold_start: self.cold_starts.get(&n).copied().unwrap_or_default(),
            peer_address: self.addresses[&n].clone(),
            timing: self.setup.timing,
            retention: self.setup.retention,
            disk_reserve_bytes: 1 << 20,
            transfer_bytes_per_second: types::limits::TRANSFER_BYTES_PER_SECOND,
        };
        let events = Arc::new(RecordingListener::default());
        let disk = &self.disks[&n];
        let fatal = events.clone();
        let log = disk.log(Arc::new(move |text: &str| {
            fatal.fatal.lock().push(text.to_owned())
        }));
        let stores = match &self.setup.counters {
            Some(copies) => copies.counted(disk.stores()),
            None => disk.stores(),
        };
        let node = Node::start(
            config,
            self.env_of(n),
            log,
            stores,
            self.setup.handler.clone(),
            events.clone(),
        );
        let node = node.await.unwrap();
        let service = node.peer_service();
        let serving = tokio::spawn(async move {
            let server = tonic::transport::Server::builder().add_service(service);
            server
                .serve_with_incoming(env::Incoming::new(listen))
                .await
                .unwrap();
        });
        let peers = self.addresses.iter();
        let peers = peers
            .map(|(id, at)| KnownPeer {
                node: NodeId(*id),
                incarnation: Incarnation(1000 + id),
                boots: 0,
                address: at.clone(),
            })
            .collect();
        node.set_peers(peers, Vec::new());
        self.up.insert(
            n,
            RunningNode {
                node,
                events,
                serving,
            },
        );
    }

    /// Crashes a node and leaves its disk as it is.
    pub async fn kill(&mut self, n: u64) {
        let running = self.up.remove(&n).unwrap();
        running.serving.abort();
        running.node.simulate_crash().await;
    }

    /// The peer address of a node.
    pub fn address(&self, n: u64) -> String {
        self.addresses[&n].clone()
    }

    /// Restarts a node from its disk and opens the replicas on it.
    pub async fn restart(&mut self, n: u64) {
        self.boot(n).await;
        let held = self.disks[&n].stores().list().unwrap();
        for (partition, replica) in held {
            self.node(n).open(partition, replica).await.unwrap();
        }
    }

    /// Restarts a node without opening any replica.
    pub async fn boot(&mut self, n: u64) {
        let listen = async || self.setup.env.net.listen(&self.addresses[&n]).await;
        let listen = WAIT.until_ok("the port is free", listen).await;
        self.start(n, listen).await;
    }

    pub fn node(&self, n: u64) -> &Arc<Node> {
        &self.up[&n].node
    }

    pub fn replica(&self, n: u64) -> Replica {
        self.node(n).replica(P).unwrap()
    }

    /// Bootstraps partition `P` on the first node and adds voters on the others. Returns once all nodes are
    /// connected to each other and every voter has acknowledged the entire log.
    pub async fn form(&self, voters: &[u64]) {
        self.form_group(P, voters).await;
        // A failure detector finds no evidence against a peer that it has never reached.
        let connected = |from: &u64| {
            let mut peers = self.up.keys().filter(|to| *to != from);
            peers.all(|to| self.node(*from).is_connected(NodeId(*to)))
        };
        eventually("all nodes are connected", || self.up.keys().all(connected)).await;
        eventually("all voters have acknowledged the log", || {
            self.leader().is_some_and(|leader| {
                let status = self.replica(leader).status();
                let mut followers = voters.iter().filter(|n| **n != leader);
                followers.all(|n| status.matched.get(&replica_of(*n)) == Some(&status.last_log))
            })
        })
        .await;
    }

    /// Bootstraps any partition and adds its voters. A minority of them may still lag on return.
    pub async fn form_group(&self, partition: PartitionId, voters: &[u64]) {
        let id = |n: u64| replica_in(partition, n);
        let first = self
            .node(voters[0])
            .bootstrap(partition, id(voters[0]))
            .await
            .unwrap();
        eventually("the first replica is leader", || first.is_leader()).await;
        for n in &voters[1..] {
            self.join(&first, *n).await;
        }
        let ids: BTreeSet<_> = voters.iter().map(|n| id(*n)).collect();
        retry_change(|| first.set_voters(ids.clone())).await;
        for n in voters {
            let replica = self.node(*n).replica(partition).unwrap();
            eventually("all know the voters", || {
                replica.status().voters.len() == voters.len()
            })
            .await;
        }
    }

    /// Opens a replica on node `n`, adds it as a learner and waits until it has caught up.
    pub async fn join(&self, leader: &Replica, n: u64) {
        let partition = leader.partition();
        let id = replica_in(partition, n);
        self.node(n).open(partition, id).await.unwrap();
        retry_change(|| leader.add_learner(id, NodeId(n))).await;
        eventually("the learner catches up", || {
            let status = leader.status();
            let matched = status.matched.get(&id);
            matched.is_some_and(|matched| *matched + 8 >= status.last_log)
        })
        .await;
    }

    /// The node that considers itself the leader of `P` in the highest term.
    pub fn leader(&self) -> Option<u64> {
        let is_leader =
            |running: &RunningNode| running.node.replica(P).is_some_and(|replica| replica.is_leader());
        let leading = self.up.iter().filter(|(_, running)| is_leader(running));
        leading
            .max_by_key(|(_, running)| running.node.replica(P).unwrap().status().term)
            .map(|(n, _)| *n)
    }

    pub async fn wait_leader(&self) -> u64 {
        eventually("a leader exists", || self.leader().is_some()).await;
        self.leader().unwrap()
    }

    /// Writes through the current leader. Retries only if the write certainly did not happen.
    pub async fn put(&self, key: &str, value: &str) -> Result<Proposed, ProposeError> {
        let attempt = async || {
            let leader = self.leader().ok_or(ProposeError::NotLeader { leader: None })?;
            match self.replica(leader).propose(put(key, value), TIMEOUT).await {
                Err(error @ (ProposeError::NotLeader { .. } | ProposeError::Stopped)) => Err(error),
                result => Ok(result),
            }
        };
        WAIT.retry(attempt).await?
    }
}

/// Retries a membership change until it succeeds.
pub async fn retry_change<F>(mut change: impl FnMut() -> F)
where
    F: Future<Output = Result<(), raft::MembershipError>>,
{
    let attempt = async || {
        let result = change().await;
        result.inspect_err(|error| assert!(error.is_retryable(), "{error}"))
    };
    WAIT.until_ok("the membership change succeeds", attempt).await;
}

pub fn command(body: Body) -> Command {
    Command {
        principal: "root".into(),
        slot: slot(),
        namespace: NAMESPACE,
        body: Some(body),
        ..Command::default()
    }
}

pub fn put(key: &str, value: &str) -> Command {
    command(Body::Put(PutRequest {
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(value.to_owned()),
        ..PutRequest::default()
    }))
}

/// Asserts that an acknowledged write is present.
#[track_caller]
pub fn assert_has(replica: &Replica, key: &str, value: &str) {
    let found = get(replica, key);
    let text = format_args!("{key} is {found:?}, but {value} was acknowledged");
    assert!(found.as_deref() == Some(value), "{text}");
}

/// Reads a key from a replica's local state.
pub fn get(replica: &Replica, key: &str) -> Option<String> {
    let range = RangeRequest {
        key: Bytes::from(key.to_owned()),
        ..RangeRequest::default()
    };
    let query = Query {
        slot: slot(),
        namespace: NAMESPACE,
        kind: Some(QueryKind::Range(range)),
        ..Query::default()
    };
    let store = replica.store();
    let response = machine::execute_query(&*store.latest(), &query).unwrap();
    match response.result {
        Some(QueryResult::Range(range)) => range
            .kvs
            .first()
            .map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()),
        other => panic!("{other:?}"),
    }
}
