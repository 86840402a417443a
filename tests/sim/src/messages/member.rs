//! A node of the Raft-only tier: a disk that survives restarts, and the current process.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use env::{Blocking, Env, SeededRng};
use machine::Outcome;
use node::hashes::StateHashes;
use parking_lot::Mutex;
use proto::peer::{JoinReply, JoinRequest, Kind};
use raft::{ApplyListener, KnownPeer, Node, NodeConfig, RequestHandler, Retention, Timing};
use storage::memory::MemoryDisk;
use tokio::sync::{Notify, mpsc};
use tonic::Status;
use types::{BootId, ClusterId, Incarnation, NodeId, PartitionId, ReplicaId};
use workload::random::RandomStream;

use super::fabric::{Fabric, Lanes, NoSockets, Port};
use super::wire::Liveness;
use crate::clock::SimClock;
use crate::plan::{Plan, SyncDelay};
use crate::world::CrashKind;

const CLUSTER: ClusterId = ClusterId(42);

/// A running process.
struct Process {
    liveness: Arc<Liveness>,
    hashes: Arc<StateHashes>,
    /// `None` until the Raft node has started.
    node: Option<Arc<Node>>,
}

/// A simulated Raft node.
pub struct Member {
    /// The host name.
    pub name: String,
    /// The node id, starting at 1.
    pub id: u64,
    /// The disk, which survives restarts.
    pub disk: Arc<MemoryDisk>,
    /// The latency of disk syncs.
    pub sync_delay: Mutex<SyncDelay>,
    plan: Plan,
    fabric: Arc<Fabric>,
    /// Notified of every event on this node, to trigger an invariant check.
    activity: Arc<Notify>,
    /// Replicas that were removed from their groups. In a real cluster, the cluster map records this.
    pub dropped: Mutex<BTreeSet<ReplicaId>>,
    boots: AtomicU64,
    process: Mutex<Option<Process>>,
    exits: Mutex<VecDeque<String>>,
}

impl Member {
    /// Creates node `id` without starting it.
    pub fn new(plan: &Plan, id: u64, fabric: &Arc<Fabric>, activity: &Arc<Notify>) -> Arc<Member> {
        Arc::new(Member {
            name: host(id),
            id,
            disk: MemoryDisk::new(),
            sync_delay: Mutex::new(plan.sync_delay.clone()),
            plan: plan.clone(),
            fabric: fabric.clone(),
            activity: activity.clone(),
            dropped: Mutex::default(),
            boots: AtomicU64::new(0),
            process: Mutex::default(),
            exits: Mutex::default(),
        })
    }

    /// Returns the number of process starts so far.
    pub fn boots(&self) -> u64 {
        self.boots.load(Ordering::Relaxed)
    }

    /// Whether the process is down.
    pub fn is_down(&self) -> bool {
        self.process.lock().is_none()
    }

    /// Returns the Raft node and its state hashes while the process is running.
    pub fn running(&self) -> Option<(Arc<Node>, Arc<StateHashes>)> {
        let process = self.process.lock();
        let process = process.as_ref()?;
        Some((process.node.clone()?, process.hashes.clone()))
    }

    /// Returns the errors with which processes exited since the last call.
    pub fn exits(&self) -> Vec<String> {
        self.exits.lock().drain(..).collect()
    }

    /// Starts a process.
    pub fn start(self: &Arc<Self>) {
        let boot = self.boots.fetch_add(1, Ordering::Relaxed) + 1;
        let liveness = Arc::<Liveness>::default();
        *self.process.lock() = Some(Process {
            liveness: liveness.clone(),
            hashes: Arc::default(),
            node: None,
        });
        self.fabric.set_port(
            &self.name,
            Port {
                liveness: liveness.clone(),
                service: None,
            },
        );
        let exited = liveness.exited.clone();
        let syncing = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = exited.cancelled() => {}
                () = syncing.sync_disk(boot) => {}
            }
        });
        let member = self.clone();
        tokio::spawn(async move {
            if let Err(text) = member.clone().run(boot, liveness.clone()).await {
                member.on_fatal(&liveness, &text);
            }
        });
    }

    /// Crashes the process. Its tasks may keep running for a while, but reach neither disk nor network.
    pub fn crash(&self, kind: CrashKind, rng: &mut RandomStream) {
        let Some(process) = self.process.lock().take() else {
            return;
        };
        process.liveness.end(kind == CrashKind::PowerLoss);
        kind.apply_to(&self.disk, rng);
        if let Some(node) = process.node {
            tokio::spawn(async move { node.simulate_crash().await });
        }
    }

    fn on_fatal(&self, liveness: &Liveness, text: &str) {
        if !liveness.exited.is_cancelled() {
            liveness.end(false);
            self.disk.power_off();
            self.exits.lock().push_back(text.to_owned());
            self.activity.notify_one();
        }
    }

    async fn run(self: Arc<Self>, boot: u64, liveness: Arc<Liveness>) -> Result<(), String> {
        let hashes = match &*self.process.lock() {
            Some(process) => process.hashes.clone(),
            None => return Ok(()),
        };
        let listener = Arc::new(RaftListener {
            member: self.clone(),
            liveness: liveness.clone(),
            hashes,
        });
        let fatal = listener.clone();
        let log = self
            .disk
            .log(Arc::new(move |text| fatal.member.on_fatal(&fatal.liveness, text)));
        let lanes = Arc::new(Lanes {
            host: self.name.clone(),
            liveness: liveness.clone(),
            fabric: self.fabric.clone(),
        });
        let config = self.config(boot);
        let env = self.env(boot);
        let stores = self.disk.stores();
        let node =
            Node::start_with_transport(lanes, config, env, log, stores, Arc::new(NoServices), listener);
        let node = node.await.map_err(|error| error.to_string())?;
        for (partition, replica) in self.disk.stores().list().map_err(|error| error.to_string())? {
            let dropped = self.dropped.lock().contains(&replica);
            let done = if dropped {
                node.remove(partition, replica).await
            } else {
                node.open(partition, replica).await.map(drop)
            };
            done.map_err(|error| error.to_string())?;
        }
        node.set_peers((1..=self.plan.nodes).map(known_peer).collect(), Vec::new());
        let service = Some(node.lane_service());
        if let Some(process) = &mut *self.process.lock()
            && Arc::ptr_eq(&process.liveness, &liveness)
        {
            process.node = Some(node);
            self.fabric.set_port(&self.name, Port { liveness, service });
        }
        Ok(())
    }

    fn config(&self, boot: u64) -> NodeConfig {
        let raft = &self.plan.timing;
        NodeConfig {
            machine: machine::Machine::CORE,
            node: NodeId(self.id),
            cluster: CLUSTER,
            incarnation: Incarnation(self.id),
            boot: BootId(self.id * 1_000_000 + boot),
            boots: boot,
            cold_start: raft::ColdStart::No,
            peer_address: self.name.clone(),
            timing: Timing {
                heartbeat_ms: raft.heartbeat_ms,
                election_min_ms: raft.election_min_ms,
                election_max_ms: raft.election_max_ms,
            },
            retention: Retention {
                entries: raft.log_entries,
                bytes: raft.log_bytes,
                kept: raft.log_entries_kept,
            },
            disk_reserve_bytes: 1 << 20,
            transfer_bytes_per_second: types::limits::TRANSFER_BYTES_PER_SECOND,
        }
    }

    fn env(&self, boot: u64) -> Env {
        let seed = self.plan.seed.wrapping_mul(1000).wrapping_add(self.id);
        Env {
            clock: Arc::new(SimClock::new(Arc::default())),
            rng: Arc::new(SeededRng::new(seed.wrapping_mul(1000).wrapping_add(boot))),
            net: Arc::new(NoSockets),
            blocking: Blocking::Inline,
        }
    }

    /// Simulates the disk, as in the full-cluster tier: syncs pending writes after a random delay.
    async fn sync_disk(self: Arc<Self>, boot: u64) {
        let mut rng = RandomStream::named(self.plan.seed ^ (boot << 40), &self.name);
        let sync_needed = Arc::new(Notify::new());
        let notifier = sync_needed.clone();
        self.disk.on_waiting(move || notifier.notify_one());
        self.disk.hold_sync(true);
        loop {
            sync_needed.notified().await;
            if self.disk.has_waiters() {
                let delay = self.sync_delay.lock().pick(&mut rng);
                tokio::time::sleep(Duration::from_millis(delay)).await;
                self.disk.sync();
            }
        }
    }
}

fn host(id: u64) -> String {
    format!("node-{id}")
}

fn known_peer(id: u64) -> KnownPeer {
    KnownPeer {
        node: NodeId(id),
        incarnation: Incarnation(id),
        boots: 0,
        address: host(id),
    }
}

/// Receives a process's Raft events.
struct RaftListener {
    member: Arc<Member>,
    liveness: Arc<Liveness>,
    hashes: Arc<StateHashes>,
}

impl ApplyListener for RaftListener {
    fn applied(&self, partition: PartitionId, index: u64, outcome: &Arc<Outcome>) {
        self.hashes.record(partition, index, outcome);
        self.member.activity.notify_one();
    }

    fn installed(&self, partition: PartitionId) {
        self.hashes.evict(partition);
        self.member.activity.notify_one();
    }

    fn leadership_changed(&self, _: PartitionId, _: Option<NodeId>, _: u64, _: bool) {
        self.member.activity.notify_one();
    }

    fn fatal(&self, partition: PartitionId, text: &str) {
        self.member
            .on_fatal(&self.liveness, &format!("partition {partition}: {text}"));
    }
}

/// Rejects all peer requests. The nodes of this tier exchange only Raft messages.
struct NoServices;

#[async_trait]
impl RequestHandler for NoServices {
    async fn handle(&self, _: NodeId, _: Kind, _: PartitionId, _: Bytes, _: Bytes) -> Result<Bytes, Status> {
        Err(Status::unimplemented("there are no services in this tier"))
    }

    async fn handle_stream(
        &self,
        _: NodeId,
        _: Kind,
        _: PartitionId,
        _: Bytes,
        _: mpsc::Sender<Bytes>,
    ) -> Result<(), Status> {
        Err(Status::unimplemented("there are no services in this tier"))
    }

    async fn join(&self, _: JoinRequest) -> Result<JoinReply, Status> {
        Err(Status::unimplemented("there are no services in this tier"))
    }
}
