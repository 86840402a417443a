//! The cluster of the Raft-only tier: its nodes, the fault hooks and the loop that checks invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use env::{Blocking, Env, SeededRng};
use raft::{MembershipError, Replica};
use storage::memory::MemoryDisk;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use types::{NodeId, PartitionId, ReplicaId};
use workload::random::RandomStream;
use workload::register::Registers;
use workload::{Client, ClientContext, Workload};

use super::fabric::{Fabric, NoSockets};
use super::load::DirectClient;
use super::member::Member;
use super::moves;
use crate::clock::TrueClock;
use crate::fault::{FaultTarget, Link};
use crate::invariant::{self, ChangeDetector, ClusterView, Host, Invariant};
use crate::leaders::Leaders;
use crate::plan::{Plan, SyncDelay};
use crate::trace::Trace;
use crate::world::{self, CONVERGENCE_TIMEOUT_MS, CrashKind, Violation};

/// After a notification, invariant checks wait this long to cover several events at once.
const CHECK_DELAY: Duration = Duration::from_millis(1);
/// The interval between invariant checks when there are no notifications.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The part of the cluster that clients and the replica mover share.
pub struct Members {
    /// All nodes.
    pub all: Vec<Arc<Member>>,
    /// The number of partitions. Their ids start at 1.
    pub partitions: u32,
    /// The number of voters that a partition starts with.
    pub voters: usize,
    /// The number of replica ids allocated so far.
    pub replicas: std::sync::atomic::AtomicU64,
    /// The range of message latencies between a client and a node, in milliseconds.
    pub latency_ms: (u64, u64),
}

impl Members {
    /// Returns a node's replica of a partition, if the node is running and has one.
    pub fn replica(&self, node: usize, partition: PartitionId) -> Option<Replica> {
        self.all[node].running()?.0.replica(partition)
    }

    /// Returns the replica that claims to lead a partition. If several do, returns the one with the highest
    /// term.
    pub fn leader(&self, partition: PartitionId) -> Option<Replica> {
        let replicas = (0..self.all.len()).filter_map(|node| self.replica(node, partition));
        replicas
            .filter(Replica::is_leader)
            .max_by_key(|replica| replica.log_indexes().term)
    }

    /// Allocates a new replica id.
    pub fn next_replica(&self) -> ReplicaId {
        ReplicaId(self.replicas.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

/// A running cluster.
pub struct Cluster {
    /// The leaders observed so far.
    pub leaders: Leaders,
    /// The nodes.
    pub members: Arc<Members>,
    /// The network between them.
    pub fabric: Arc<Fabric>,
    plan: Plan,
    trace: Trace,
    started: Instant,
    activity: Arc<Notify>,
    invariants: Vec<Box<dyn Invariant>>,
    changes: ChangeDetector,
    rng: RandomStream,
    clients: u64,
    clock: Arc<TrueClock>,
    stop: Arc<AtomicBool>,
    stop_moves: Arc<AtomicBool>,
    workers: JoinSet<()>,
    moves: JoinSet<()>,
}

impl Cluster {
    /// Creates and starts the nodes of `plan`. Must be called inside the run's runtime.
    pub fn new(plan: Plan, trace: Trace) -> Cluster {
        let fabric = Fabric::new(plan.seed, plan.latency_ms);
        let activity = Arc::<Notify>::default();
        let all: Vec<_> = (1..=plan.nodes)
            .map(|id| Member::new(&plan, id, &fabric, &activity))
            .collect();
        all.iter().for_each(Member::start);
        let members = Members {
            all,
            partitions: plan.partitions,
            voters: plan.nodes.min(plan.layout.voters.into()) as usize,
            replicas: Default::default(),
            latency_ms: plan.latency_ms,
        };
        Cluster {
            started: Instant::now(),
            members: Arc::new(members),
            invariants: invariant::all(),
            changes: ChangeDetector::default(),
            leaders: Leaders::default(),
            rng: RandomStream::named(plan.seed, "world"),
            clients: 0,
            clock: Arc::new(TrueClock::since(Instant::now())),
            stop: Arc::default(),
            stop_moves: Arc::default(),
            workers: JoinSet::new(),
            moves: JoinSet::new(),
            fabric,
            activity,
            trace,
            plan,
        }
    }

    /// Advances time to `end_ms`, checking invariants along the way.
    pub async fn advance_to(&mut self, end_ms: u64) -> Result<(), Violation> {
        let end = self.started + Duration::from_millis(end_ms);
        while Instant::now() < end {
            let activity = self.activity.clone();
            let quiet = (Instant::now() + CHECK_INTERVAL).min(end);
            tokio::select! {
                () = sleep_until(quiet) => {}
                () = activity.notified() => sleep(CHECK_DELAY).await,
            }
            self.check_invariants()?;
        }
        Ok(())
    }

    /// Drives a future to completion while checking invariants. A timeout is a liveness violation.
    async fn drive<T>(&mut self, description: &str, future: impl Future<Output = T>) -> Result<T, Violation> {
        tokio::pin!(future);
        let end_ms = self.now_ms() + CONVERGENCE_TIMEOUT_MS;
        while self.now_ms() < end_ms {
            let next_ms = self.now_ms() + 10;
            let done = tokio::time::timeout(Duration::ZERO, &mut future).await;
            if let Ok(done) = done {
                return Ok(done);
            }
            self.advance_to(next_ms).await?;
        }
        Err(self.violation(format!(
            "liveness: waited {CONVERGENCE_TIMEOUT_MS} ms for {description}"
        )))
    }

    /// Bootstraps every partition and adds its voters.
    pub async fn bootstrap(&mut self) -> Result<(), Violation> {
        let members = self.members.clone();
        for partition in (1..=self.plan.partitions).map(PartitionId) {
            let bootstrapping = moves::bootstrap(
                members.clone(),
                partition,
                self.rng.below(self.plan.nodes) as usize,
            );
            self.drive(&format!("bootstrap of partition {partition}"), bootstrapping)
                .await?;
        }
        self.converge("initial convergence").await
    }

    /// Checks for process exits, panics and invariant violations.
    fn check_invariants(&mut self) -> Result<(), Violation> {
        world::progress_ms().store(self.now_ms(), Ordering::Relaxed);
        self.reap()?;
        if let Some(panic) = self.trace.panic() {
            return Err(self.violation(format!("panic: {panic}")));
        }
        let running: Vec<_> = self.members.all.iter().map(|member| member.running()).collect();
        let hosts = self.members.all.iter().zip(&running);
        let hosts: Vec<_> = hosts
            .map(|(member, running)| Host {
                boots: member.boots(),
                disk: &member.disk,
                process: running.as_ref().map(|(node, hashes)| (&**node, &**hashes)),
                stopping: None,
            })
            .collect();
        let open = self.changes.changed(&hosts);
        let view = ClusterView {
            hosts: &hosts,
            now_ms: self.started.elapsed().as_millis() as u64,
            lost: &[],
            changed: &open,
        };
        self.leaders.sample(&view);
        for invariant in &mut self.invariants {
            if let Err(text) = invariant.check(&view) {
                return Err(Violation {
                    at_ms: view.now_ms,
                    text: format!("{}: {text}", invariant.name()),
                });
            }
        }
        Ok(())
    }

    /// Handles processes that exited by themselves. Only a disk failure may cause that.
    fn reap(&mut self) -> Result<(), Violation> {
        for node in 0..self.members.all.len() {
            for text in self.members.all[node].exits() {
                self.trace
                    .note(&format!("{} exited: {text}", self.members.all[node].name));
                if !text.contains("injected disk failure") {
                    return Err(self.violation(format!("a process exited or failed to start: {text}")));
                }
                self.take_down(node, CrashKind::Killed);
            }
        }
        Ok(())
    }

    fn violation(&self, text: String) -> Violation {
        Violation {
            at_ms: self.now_ms(),
            text,
        }
    }

    /// Starts a client of the register workload.
    pub fn start_worker(&mut self, registers: Arc<Registers>) {
        let client = self.client(self.stop.clone());
        let direct = DirectClient::new(self.members.clone(), client.clone());
        self.workers
            .spawn(async move { registers.work_over(client, direct).await });
    }

    /// Starts the task that moves leaders and replicas.
    pub fn start_moves(&mut self) {
        let client = self.client(self.stop_moves.clone());
        self.moves.spawn(moves::run_moves(self.members.clone(), client));
    }

    fn client(&mut self, stop: Arc<AtomicBool>) -> Client {
        self.clients += 1;
        let env = Env {
            clock: self.clock.clone(),
            rng: Arc::new(SeededRng::new(self.plan.seed ^ (self.clients << 32))),
            net: Arc::new(NoSockets),
            blocking: Blocking::Inline,
        };
        let context = ClientContext {
            clock_lead_ms: Arc::default(),
            clocks_may_jump: false,
            identity: None,
            snapshots: None,
            env,
            endpoints: self
                .members
                .all
                .iter()
                .map(|member| member.name.clone())
                .collect(),
            think_time_factor: self.plan.think_time_factor,
            fault_free: self.plan.fault_free,
            stop,
        };
        Client {
            id: self.clients,
            context,
        }
    }

    /// Waits until some operation has succeeded. A run without one proves nothing, and all faults are healed
    /// by now.
    pub async fn wait_for_success(&mut self, registers: &Registers) -> Result<(), Violation> {
        let succeeded = async {
            while registers.recorder().tally().ok == 0 {
                sleep(CHECK_INTERVAL).await;
            }
        };
        self.drive("a successful operation", succeeded).await
    }

    /// Stops the clients and waits for them, so that their last operations are in the history.
    pub async fn stop_clients(&mut self) -> Result<(), Violation> {
        self.stop.store(true, Ordering::Relaxed);
        let workers = std::mem::take(&mut self.workers);
        self.drive("client shutdown", join_all(workers)).await
    }

    /// Restarts all nodes, stops moving replicas and cleans up after unfinished moves.
    pub async fn heal(&mut self) -> Result<(), Violation> {
        for node in 0..self.nodes() {
            self.bring_up(node);
        }
        self.stop_moves.store(true, Ordering::Relaxed);
        // The last move may still be in progress.
        let moves = std::mem::take(&mut self.moves);
        self.drive("the end of replica moves", join_all(moves)).await?;
        let clearing = moves::clean_up(self.members.clone());
        self.drive("cleanup after replica moves", clearing).await?;
        self.converge("convergence after the faults").await
    }

    /// Waits until every partition has a leader and all its replicas have applied the whole log.
    pub async fn converge(&mut self, description: &str) -> Result<(), Violation> {
        let end_ms = self.now_ms() + CONVERGENCE_TIMEOUT_MS;
        while let Some(missing) = self.convergence_gap() {
            if self.now_ms() >= end_ms {
                return Err(self.violation(format!(
                    "liveness: waited {CONVERGENCE_TIMEOUT_MS} ms for {description}: {missing}"
                )));
            }
            let next_ms = self.now_ms() + 10;
            self.advance_to(next_ms).await?;
        }
        self.trace.note(&format!("reached: {description}"));
        Ok(())
    }

    /// Describes the first partition that has not converged, if any.
    fn convergence_gap(&self) -> Option<String> {
        let partitions = (1..=self.plan.partitions).map(PartitionId);
        partitions
            .filter_map(|partition| self.convergence_gap_in(partition))
            .next()
    }

    fn convergence_gap_in(&self, partition: PartitionId) -> Option<String> {
        let Some(leader) = self.members.leader(partition) else {
            return Some(format!("partition {partition} has no leader"));
        };
        let status = leader.status();
        if status.is_joint {
            return Some(format!("partition {partition} is in a joint configuration"));
        }
        let members: BTreeSet<(ReplicaId, NodeId)> =
            status.voters.iter().chain(&status.learners).copied().collect();
        let mut applied = BTreeMap::new();
        for (replica, node) in members {
            let hosted = self.members.replica(node.0 as usize - 1, partition);
            let Some(hosted) = hosted.filter(|hosted| hosted.replica_id() == replica) else {
                return Some(format!(
                    "replica {replica} of partition {partition} is not open on node {node}"
                ));
            };
            applied.insert(replica, hosted.log_indexes().applied);
        }
        let diverged = applied.values().any(|index| *index != status.last_log);
        diverged.then(|| {
            format!(
                "partition {partition} is applied up to {applied:?} of {}",
                status.last_log
            )
        })
    }
}

/// Whether a failed membership change may succeed on a retry.
pub fn is_transient(error: &MembershipError) -> bool {
    error.is_retryable()
        || matches!(
            error,
            MembershipError::NotLeader { .. }
                | MembershipError::OtherLeaderElected { .. }
                | MembershipError::Stopped
        )
}

impl FaultTarget for Cluster {
    fn plan(&self) -> &Plan {
        &self.plan
    }

    fn trace(&self) -> &Trace {
        &self.trace
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn nodes(&self) -> usize {
        self.members.all.len()
    }

    fn is_down(&self, node: usize) -> bool {
        self.members.all[node].is_down()
    }

    fn take_down(&mut self, node: usize, kind: CrashKind) {
        if !self.is_down(node) {
            let member = &self.members.all[node];
            self.trace.note(&format!("{} goes down: {kind:?}", member.name));
            member.crash(kind, &mut self.rng);
        }
    }

    fn bring_up(&mut self, node: usize) {
        if self.is_down(node) {
            let name = self.members.all[node].name.clone();
            self.trace.note(&format!("{name} comes up"));
            // The rebooted kernel resets the connections from before the crash.
            let others = self.members.all.iter().filter(|other| other.name != name);
            others.for_each(|other| self.fabric.links.reset(&name, &other.name));
            self.members.all[node].start();
        }
    }

    fn disk(&self, node: usize) -> &Arc<MemoryDisk> {
        &self.members.all[node].disk
    }

    fn set_sync_delay(&mut self, node: usize, delay: SyncDelay) {
        *self.members.all[node].sync_delay.lock() = delay;
    }

    fn block(&mut self, link: Link) -> bool {
        self.fabric.links.block(self.link(link))
    }

    fn unblock(&mut self, link: Link) {
        self.fabric.links.unblock(&self.link(link));
    }

    fn reset(&mut self, pair: Link) {
        let (a, b) = self.link(pair);
        self.fabric.links.reset(&a, &b);
    }

    fn refuse(&mut self, link: Link) -> bool {
        self.fabric.links.refuse(self.link(link))
    }

    fn admit(&mut self, link: Link) {
        self.fabric.links.admit(&self.link(link));
    }

    fn set_latency(&mut self, pair: Link, max_ms: u64) {
        let pair = self.link(pair);
        self.fabric.set_latency(pair, max_ms);
    }
}

impl Cluster {
    fn link(&self, (from, to): Link) -> crate::net::Link {
        let name = |node: usize| self.members.all[node].name.clone();
        (name(from), name(to))
    }
}

async fn join_all(mut tasks: JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        assert!(ended.is_ok(), "a task panicked");
    }
}
