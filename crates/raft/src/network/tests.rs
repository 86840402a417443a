//! Tests of Raft groups on three nodes, on virtual time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use env::Env;
use futures::FutureExt;
use futures::future::BoxFuture;
use machine::command::{Body, PutRequest};
use machine::{Command, Outcome};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use proto::peer::{self, Frame, JoinReply, JoinRequest, Kind, Lane};
use storage::memory::MemoryDisk;
use testkit::{MemoryNet, Wait, eventually, virtual_env};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tonic::Status;
use types::epoch::{CLUSTER_VERSION, CLUSTER_VERSION_OLDEST};
use types::{BootId, ClusterId, Incarnation, NodeId, PartitionId, ReplicaId, Slot};

use super::receive::SnapshotReceiver;
use crate::convert;
use crate::peer::{FrameHandler, GrpcTransport, KnownPeer, LocalIdentity, PeerState, Peers, frame};
use crate::{
    ApplyListener, Node, NodeConfig, Replica, RequestError, RequestHandler, Retention, SnapshotOffer, Timing,
};

pub(super) mod scripted_peer;

const TIMEOUT: Duration = Duration::from_secs(20);
const WAIT: Wait = Wait::up_to(TIMEOUT);
const GROUPS: u32 = 8;
/// The node id of the peer that sends forged vote requests.
const FORGER: u64 = 9;

/// Echoes requests, and offers at most one repository snapshot.
#[derive(Default)]
pub(crate) struct StubHandler {
    pub(crate) offer: Mutex<Option<SnapshotOffer>>,
}

#[async_trait]
impl RequestHandler for StubHandler {
    async fn handle(
        &self,
        _: NodeId,
        _: Kind,
        _: PartitionId,
        body: Bytes,
        _: Bytes,
    ) -> Result<Bytes, Status> {
        Ok(body)
    }

    async fn handle_stream(
        &self,
        _: NodeId,
        _: Kind,
        _: PartitionId,
        _: Bytes,
        _: mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        Ok(())
    }

    async fn join(&self, _: JoinRequest) -> Result<JoinReply, Status> {
        Err(Status::unimplemented("not here"))
    }

    fn offer(&self, _: PartitionId) -> Option<SnapshotOffer> {
        self.offer.lock().clone()
    }
}

impl ApplyListener for StubHandler {
    fn applied(&self, _: PartitionId, _: u64, _: &Arc<Outcome>) {}
    fn installed(&self, _: PartitionId) {}
    fn leadership_changed(&self, _: PartitionId, _: Option<NodeId>, _: u64, _: bool) {}
}

impl FrameHandler for StubHandler {
    fn handle(&self, _: NodeId, frame: Frame) -> BoxFuture<'static, Result<Bytes, Status>> {
        std::future::ready(Ok(frame.body)).boxed()
    }

    fn handle_stream(
        &self,
        _: NodeId,
        _: Frame,
        _: mpsc::Sender<Bytes>,
    ) -> BoxFuture<'static, Result<(), Status>> {
        std::future::ready(Ok(())).boxed()
    }

    fn join(&self, _: JoinRequest) -> BoxFuture<'static, Result<JoinReply, Status>> {
        std::future::ready(Err(Status::unimplemented("not here"))).boxed()
    }
}

pub(super) struct Process {
    serving: AbortHandle,
    pub(super) node: Arc<Node>,
    address: String,
}

impl Process {
    pub(super) async fn start(n: u64, timing: Timing) -> Process {
        Process::start_in(virtual_env(), n, timing).await
    }

    pub(super) async fn start_in(env: Env, n: u64, timing: Timing) -> Process {
        let (address, incoming) = MemoryNet::incoming();
        let config = NodeConfig {
            machine: machine::Machine::CORE,
            node: NodeId(n),
            cluster: ClusterId(7),
            incarnation: Incarnation(n),
            boot: BootId(100 + n),
            boots: 1,
            cold_start: crate::ColdStart::No,
            peer_address: address.clone(),
            timing,
            retention: Retention::default(),
            disk_reserve_bytes: 0,
            transfer_bytes_per_second: types::limits::TRANSFER_BYTES_PER_SECOND,
        };
        let disk = MemoryDisk::new();
        let log = disk.log(Arc::new(|text: &str| panic!("{text}")));
        let node = Node::start(
            config,
            env,
            log,
            disk.stores(),
            Arc::<StubHandler>::default(),
            Arc::<StubHandler>::default(),
        );
        let node = node.await.expect("started");
        let server = tonic::transport::Server::builder().add_service(node.peer_service());
        let serving = tokio::spawn(server.serve_with_incoming(incoming)).abort_handle();
        Process {
            serving,
            node,
            address,
        }
    }

    fn replica(&self, partition: u32) -> Replica {
        self.node.replica(PartitionId(partition)).expect("open")
    }

    /// Closes all connections without notifying the peers.
    async fn kill(&self) {
        self.serving.abort();
        self.node.simulate_crash().await;
    }
}

fn replica_of(partition: u32, n: u64) -> ReplicaId {
    ReplicaId(u64::from(partition) * 10 + n)
}

fn known(node: u64, incarnation: u64, address: String) -> KnownPeer {
    KnownPeer {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        boots: 0,
        address,
    }
}

/// Starts nodes 1 to 3, with node 1 as the leader of all groups. Its leader leases never expire.
async fn cluster() -> Vec<Process> {
    let env = virtual_env();
    let mut nodes = Vec::new();
    for n in 1..=3 {
        nodes.push(Process::start_in(env.clone(), n, NO_ELECTION_TIMEOUTS).await);
    }
    let addresses = nodes
        .iter()
        .zip(1..)
        .map(|(process, n)| known(n, n, process.address.clone()));
    let mut addresses: Vec<_> = addresses.collect();
    // This node is not running yet; see `forger`.
    addresses.push(known(FORGER, 0, "127.0.0.1:1".into()));
    for process in &nodes {
        process.node.set_peers(addresses.clone(), Vec::new());
    }
    // A failure detector finds no evidence against a peer that it has never reached.
    for (process, own) in nodes.iter().zip(1..) {
        eventually("all nodes are connected", || {
            (1..=3).all(|n| n == own || process.node.is_connected(NodeId(n)))
        })
        .await;
    }
    for partition in 0..GROUPS {
        form(&nodes, partition).await;
    }
    nodes
}

async fn form(nodes: &[Process], partition: u32) {
    let id = PartitionId(partition);
    let first = nodes[0]
        .node
        .bootstrap(id, replica_of(partition, 1))
        .await
        .expect("bootstrapped");
    eventually("the first replica is leader", || first.is_leader()).await;
    for (process, n) in nodes.iter().zip(1..).skip(1) {
        process
            .node
            .open(id, replica_of(partition, n))
            .await
            .expect("opened");
        WAIT.until("the learner is added", async || {
            first
                .add_learner(replica_of(partition, n), NodeId(n))
                .await
                .is_ok()
        })
        .await;
    }
    let voters: BTreeSet<_> = (1..=3).map(|n| replica_of(partition, n)).collect();
    WAIT.until("all are voters", async || {
        first.set_voters(voters.clone()).await.is_ok()
    })
    .await;
    for process in nodes {
        let replica = process.replica(partition);
        eventually("all know the voters and the leader", || {
            let status = replica.status();
            status.voters.len() == 3 && !status.is_joint && status.leader.is_some()
        })
        .await;
    }
}

pub(super) async fn propose(process: &Process, partition: u32) -> bool {
    let put = PutRequest {
        key: Bytes::from_static(b"key"),
        ..PutRequest::default()
    };
    let slot = u32::from(Slot::of_namespace("default").0);
    let command = Command {
        slot,
        namespace: 1,
        body: Some(Body::Put(put)),
        ..Command::default()
    };
    process
        .replica(partition)
        .propose(command, TIMEOUT)
        .await
        .inspect_err(|error| eprintln!("partition {partition}: {error}"))
        .is_ok()
}

/// Election timeouts that never expire during a test, so any election has another cause.
const NO_ELECTION_TIMEOUTS: Timing = Timing {
    heartbeat_ms: 300,
    election_min_ms: 600_000,
    election_max_ms: 900_000,
};
/// Time allowed for quick elections, which normally take tens of milliseconds.
const QUICK_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn killed_leader_triggers_quick_elections() {
    let nodes = cluster().await;
    nodes[0].kill().await;
    let has_leader = |partition| {
        let mut others = nodes[1..].iter();
        others.any(|process| process.replica(partition).is_leader())
    };
    Wait::up_to(QUICK_ELECTION_TIMEOUT)
        .until("every group has a new leader", async || {
            (0..GROUPS).all(has_leader)
        })
        .await;
    for partition in 0..GROUPS {
        WAIT.until("a proposal succeeds", async || {
            propose(&nodes[1], partition).await || propose(&nodes[2], partition).await
        })
        .await;
    }
    for process in &nodes[1..] {
        let status = process
            .node
            .peers()
            .into_iter()
            .find(|status| status.node == NodeId(1))
            .expect("known");
        assert_eq!(status.state, PeerState::Dead);
        assert!(status.quick_elections <= 1, "{status:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn planned_transfer_bypasses_leader_lease() {
    let nodes = cluster().await;
    let leader = nodes[0].replica(0);
    let target = nodes[2].replica(0);
    WAIT.until("the transfer is accepted", async || {
        leader.transfer_leader(replica_of(0, 3)).await.is_ok()
    })
    .await;
    eventually("the target leads", || target.is_leader()).await;
    WAIT.until("the new leader accepts proposals", async || {
        propose(&nodes[2], 0).await
    })
    .await;
}

/// Starts a peer that is used to send vote requests with false failure claims.
async fn forger(nodes: &[Process]) -> Arc<Peers> {
    let identity = LocalIdentity {
        cluster: ClusterId(7),
        node: NodeId(FORGER),
        incarnation: Incarnation(1),
        boot: BootId(1),
        boots: 1,
        version: CLUSTER_VERSION,
        oldest: CLUSTER_VERSION_OLDEST,
        address: "127.0.0.1:1".into(),
    };
    let carrier = Arc::new(GrpcTransport::new(Arc::new(MemoryNet)));
    let peers = Peers::start(identity, virtual_env(), carrier, Arc::<StubHandler>::default());
    let addresses = nodes
        .iter()
        .zip(1..)
        .map(|(process, n)| known(n, n, process.address.clone()));
    peers.set_peers(addresses.collect(), Vec::new());
    eventually("the forger is connected", || {
        (1..=3).all(|n| peers.is_connected(NodeId(n)))
    })
    .await;
    peers
}

async fn request_vote(peers: &Peers, request: &peer::VoteRequest) -> peer::VoteResponse {
    let body = convert::encode(request);
    let to = replica_of(0, 2);
    let own = replica_of(0, 3);
    let message = frame(Kind::Vote, PartitionId(0), to, own, body);
    let vote = peers.call(NodeId(2), Lane::Control, message, TIMEOUT);
    convert::decode("vote response", vote.await.expect("answered")).expect("well formed")
}

#[tokio::test(start_paused = true)]
async fn voter_trusts_only_its_own_failure_detector() {
    let nodes = cluster().await;
    let peers = forger(&nodes).await;
    let term = nodes[1].replica(0).status().term;
    let vote = peer::Vote {
        term: term + 5,
        replica: replica_of(0, 3).0,
        committed: false,
    };
    let last_log_id = Some(peer::LogId {
        term: term + 5,
        replica: replica_of(0, 3).0,
        index: 1_000_000,
    });
    let mut request = peer::VoteRequest {
        vote: Some(vote),
        last_log_id,
        leadership_transfer: true,
        planned: false,
        dead_node: 1,
        dead_boot_id: 101,
    };
    for (dead_node, dead_boot_id) in [(1, 101), (1, 7), (2, 102), (3, 103), (0, 0)] {
        request.dead_node = dead_node;
        request.dead_boot_id = dead_boot_id;
        let response = request_vote(&peers, &request).await;
        assert!(
            !response.granted,
            "node {dead_node} is alive, so the lease applies: {response:?}"
        );
    }
    assert!(nodes[0].replica(0).is_leader());
    assert_eq!(nodes[1].replica(0).status().term, term);
    // The same request is granted when it is marked as a planned transfer.
    request.planned = true;
    let response = request_vote(&peers, &request).await;
    assert!(response.granted, "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn dead_follower_does_not_bypass_leader_lease() {
    let nodes = cluster().await;
    let peers = forger(&nodes).await;
    nodes[2].kill().await;
    WAIT.until("the voter detects the failure", async || {
        let health = nodes[1].node.network.peers.detector(NodeId(3));
        health
            .expect("known")
            .confirms_dead(BootId(103), Duration::ZERO)
            .await
    })
    .await;
    let term = nodes[1].replica(0).status().term;
    let request = peer::VoteRequest {
        vote: Some(peer::Vote {
            term: term + 5,
            replica: replica_of(0, 3).0,
            committed: false,
        }),
        last_log_id: Some(peer::LogId {
            term: term + 5,
            replica: replica_of(0, 3).0,
            index: 1_000_000,
        }),
        leadership_transfer: true,
        planned: false,
        dead_node: 3,
        dead_boot_id: 103,
    };
    let response = request_vote(&peers, &request).await;
    assert!(!response.granted, "{response:?}");
    assert!(nodes[0].replica(0).is_leader());
}

#[tokio::test(start_paused = true)]
async fn unknown_replica_returns_not_found() {
    let nodes = cluster().await;
    let peers = forger(&nodes).await;
    let append = async |to: ReplicaId, body: &'static [u8]| {
        let body = Bytes::from_static(body);
        let request = frame(Kind::Append, PartitionId(0), to, ReplicaId(0), body);
        let call = peers.call(NodeId(2), Lane::Log, request, TIMEOUT);
        match call.await {
            Err(RequestError::Refused { code, .. }) => Some(code),
            Err(RequestError::NotSent(_)) => None,
            other => panic!("{other:?}"),
        }
    };
    // The log lane connects shortly after the control lane.
    WAIT.until("the log lane is up", async || {
        append(ReplicaId(77), b"").await.is_some()
    })
    .await;
    assert_eq!(append(ReplicaId(77), b"").await, Some(tonic::Code::NotFound));
    assert_eq!(
        append(replica_of(0, 2), b"\xff\xff\xff").await,
        Some(tonic::Code::InvalidArgument)
    );
}

/// Drives the receiving side of a checkpoint transfer directly.
#[tokio::test(start_paused = true)]
async fn interrupted_transfer_resumes_at_offset() {
    let process = Process::start(1, Timing::default()).await;
    let source = process
        .node
        .bootstrap(PartitionId(0), ReplicaId(1))
        .await
        .expect("bootstrapped");
    eventually("it is leader", || source.is_leader()).await;
    assert!(propose(&process, 0).await);
    let raft = source.group().raft.clone();
    let checkpoint = source.store().checkpoint().expect("checkpoint");
    let (log_id, membership) = convert::decode_applied(&checkpoint.applied()).expect("applied");
    let target = MemoryDisk::new()
        .stores()
        .open(PartitionId(0), ReplicaId(2))
        .expect("open");
    let vote = raft.metrics().borrow_watched().vote;
    let begin = |snapshot_id: &str| {
        let files = checkpoint.files().into_iter();
        let files = files.map(|file| peer::FileSize {
            name: file.name,
            size_bytes: file.size_bytes,
        });
        let meta = peer::SnapshotMeta {
            last_log_id: Some(convert::log_id_to_proto(&log_id)),
            membership: Some(convert::stored_membership_to_proto(&membership)),
            snapshot_id: snapshot_id.into(),
        };
        convert::encode(&peer::CheckpointBegin {
            vote: Some(convert::vote_to_proto(&vote)),
            meta: Some(meta),
            files: files.collect(),
            elsewhere: None,
        })
    };
    let receiving = SnapshotReceiver::new(virtual_env(), Arc::new(|| Ok(1 << 20)));
    let at = (PartitionId(0), ReplicaId(2));
    let begun = |response: Bytes| convert::decode::<peer::CheckpointBegun>("begun", response).expect("begun");
    let file = checkpoint
        .files()
        .into_iter()
        .max_by_key(|file| file.size_bytes)
        .expect("a file");
    let half = (file.size_bytes / 2) as usize;
    let data = checkpoint.read(&file.name, 0, half).expect("read");
    let first = begun(
        receiving
            .begin(at, target.clone(), begin("a"))
            .await
            .expect("begun"),
    );
    let chunk = peer::CheckpointChunk {
        transfer_id: first.transfer_id,
        name: file.name.clone(),
        offset: 0,
        hash: xxhash_rust::xxh3::xxh3_64(&data),
        data: data.clone(),
    };
    let send = |chunk: peer::CheckpointChunk| receiving.chunk(at, convert::encode(&chunk));
    let code = |result: Result<Bytes, Status>| result.expect_err("refused").code();
    let corrupt = peer::CheckpointChunk {
        hash: 1,
        ..chunk.clone()
    };
    assert_eq!(code(send(corrupt).await), tonic::Code::DataLoss);
    let other = peer::CheckpointChunk {
        transfer_id: 1,
        ..chunk.clone()
    };
    assert_eq!(code(send(other).await), tonic::Code::Aborted);
    let gap = peer::CheckpointChunk {
        offset: 5,
        ..chunk.clone()
    };
    assert_eq!(code(send(gap).await), tonic::Code::OutOfRange);
    let unannounced = peer::CheckpointChunk {
        name: "stranger".into(),
        ..chunk.clone()
    };
    assert_eq!(code(send(unannounced).await), tonic::Code::InvalidArgument);
    send(chunk.clone()).await.expect("accepted");
    send(chunk).await.expect("a duplicate chunk is accepted");

    let end = convert::encode(&peer::CheckpointEnd {
        transfer_id: first.transfer_id,
    });
    assert_eq!(
        code(
            receiving
                .end(at, raft.clone(), Arc::<StubHandler>::default(), end)
                .await
        ),
        tonic::Code::DataLoss
    );
    let resumed = begun(
        receiving
            .begin(at, target.clone(), begin("a"))
            .await
            .expect("resumed"),
    );
    assert_eq!(resumed.transfer_id, first.transfer_id);
    let received = peer::FileSize {
        name: file.name.clone(),
        size_bytes: data.len() as u64,
    };
    assert_eq!(resumed.received, vec![received]);
    let restarted = begun(
        receiving
            .begin(at, target.clone(), begin("b"))
            .await
            .expect("restarted"),
    );
    assert_ne!(restarted.transfer_id, first.transfer_id);
    assert!(restarted.received.is_empty());
}
