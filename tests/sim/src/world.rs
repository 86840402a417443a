//! The simulated cluster of the full-cluster tier: hosts, network, time, clients and fault hooks.

mod amnesia;
mod faults;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use env::{Blocking, Env, SeededRng};
use node::Core;
use parking_lot::Mutex;
use storage::memory::MemoryDisk;
use tokio::sync::mpsc;
use turmoil::Sim;
use types::ReplicaId;
use workload::{Client, ClientContext, Workload};

use crate::clock::TrueClock;
use crate::controller::{CLIENT_PORT, Controller, ProcessExit};
use crate::fault::FaultTarget;
use crate::invariant::{self, ChangeDetector, ClusterView, Host, Invariant, Operator, Placement, Snapshots};
use crate::layout::Promises;
use crate::leaders::Leaders;
use crate::members::{self, MemberHost};
use crate::net::{Link, Links, SimNet};
use crate::plan::Plan;
use crate::repository::{Repository, RepositoryLink};
use crate::trace::Trace;
use workload::random::RandomStream;

/// How long a cluster may take to bootstrap or to converge, in simulated milliseconds.
pub const CONVERGENCE_TIMEOUT_MS: u64 = 120_000;

/// The host on which all clients run.
pub const CLIENTS: &str = "clients";

type Task = Pin<Box<dyn Future<Output = ()>>>;

static PROGRESS_MS: AtomicU64 = AtomicU64::new(0);

/// Returns the run's simulated time, which the watchdog thread monitors.
pub fn progress_ms() -> &'static AtomicU64 {
    &PROGRESS_MS
}

/// A safety or liveness violation by the system under test.
#[derive(Debug, thiserror::Error)]
#[error("at {at_ms} ms: {text}")]
pub struct Violation {
    /// The simulated time of its detection.
    pub at_ms: u64,
    pub text: String,
}

/// How a process crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashKind {
    /// The process is killed. The kernel closes its connections and keeps its writes; only memory is lost.
    Killed,
    /// The host loses power. Peers are not notified, and unsynced writes are lost or torn.
    PowerLoss,
}

impl CrashKind {
    /// Applies the crash to the node's disk.
    pub fn apply_to(self, disk: &MemoryDisk, rng: &mut RandomStream) {
        let mut choose = |n: usize| rng.below(n as u64) as usize;
        match self {
            CrashKind::Killed => disk.kill(&mut choose),
            CrashKind::PowerLoss => disk.crash(&mut choose),
        }
    }
}

/// A running cluster.
pub struct World {
    pub plan: Plan,
    /// All controllers, in the order of their initial node ids.
    pub controllers: Vec<Arc<Controller>>,
    /// The members of the `entities` workload, if it runs.
    pub members: Vec<MemberHost>,
    pub trace: Trace,
    /// The leaders observed so far.
    pub leaders: Leaders,
    /// The placement that the plan's layout promises.
    pub promises: Promises,
    /// What the operator has done.
    pub operator: Arc<Mutex<Operator>>,
    sim: Sim<'static>,
    invariants: Vec<Box<dyn Invariant>>,
    changes: ChangeDetector,
    rng: RandomStream,
    down: Vec<bool>,
    /// For each controller, whether it stays down until it is replaced.
    destroyed: Vec<bool>,
    clients: u64,
    tasks: mpsc::UnboundedSender<Task>,
    stop: Arc<AtomicBool>,
    stop_reconfiguring: Arc<AtomicBool>,
    /// For each workload client, whether it has finished.
    done: Vec<Arc<AtomicBool>>,
    clock: Arc<TrueClock>,
    skewed: bool,
    /// See [`ClientContext::clock_lead_ms`].
    pub(crate) clock_lead_ms: Arc<std::sync::atomic::AtomicU64>,
    /// The replicas that lost data, and have not got it back.
    lost: Vec<ReplicaId>,
    /// Whether a fault of module `fault::loss` was injected, or a controller destroyed.
    has_lost_data: bool,
    amnesia: amnesia::Amnesia,
    pub(crate) links: Links,
    /// The clients' own link to the snapshot repository, if the run has one.
    repository_link: Option<RepositoryLink>,
}

impl World {
    /// Builds the cluster of `plan` without running it yet.
    pub fn new(plan: Plan, trace: Trace) -> anyhow::Result<World> {
        let (low, high) = plan.latency_ms;
        let mut builder = turmoil::Builder::new();
        builder
            .tick_duration(Duration::from_millis(plan.step_ms))
            .simulation_duration(Duration::from_secs(1 << 32))
            .rng_seed(plan.seed)
            .enable_random_order()
            .tcp_capacity(64 * 1024)
            .min_message_latency(Duration::from_millis(low))
            .max_message_latency(Duration::from_millis(high));
        let mut sim = builder.build();
        let links = Links::default();
        let repository = plan.has_repository().then(Arc::<Repository>::default);
        let new_link = |name: &str| {
            let rng = RandomStream::named(plan.seed, name);
            repository.as_ref().map(|shared| RepositoryLink::new(shared, rng))
        };
        let controllers: Vec<_> = (1..=plan.nodes)
            .map(|id| Controller::new(&plan, id, &links, new_link(&format!("way of {id}"))))
            .collect();
        let clients_link = new_link("way of clients");
        let mut invariants = invariant::all();
        let promises = plan.layout.promises(plan.nodes);
        let operator = Arc::<Mutex<Operator>>::default();
        invariants.push(Box::new(Placement::new(
            controllers.clone(),
            operator.clone(),
            promises,
        )));
        if let Some(repository) = repository {
            invariants.push(Box::new(Snapshots::new(repository, controllers.clone())));
        }
        controllers[0].bootstrap(plan.partitions)?;
        for controller in &controllers {
            let running = controller.clone();
            sim.host(controller.name.as_str(), move || {
                let running = running.clone();
                async move {
                    running.run().await;
                    Ok(())
                }
            });
        }
        let (tasks, received) = mpsc::unbounded_channel();
        sim.client(CLIENTS, run_tasks(received));
        Ok(World {
            rng: RandomStream::named(plan.seed, "world"),
            down: vec![false; controllers.len()],
            destroyed: vec![false; controllers.len()],
            promises,
            operator,
            invariants,
            changes: ChangeDetector::default(),
            leaders: Leaders::default(),
            controllers,
            members: Vec::new(),
            trace,
            sim,
            plan,
            clients: 0,
            tasks,
            stop: Arc::default(),
            stop_reconfiguring: Arc::default(),
            done: Vec::new(),
            clock: Arc::default(),
            skewed: false,
            clock_lead_ms: Arc::default(),
            lost: Vec::new(),
            has_lost_data: false,
            amnesia: amnesia::Amnesia::default(),
            links,
            repository_link: clients_link,
        })
    }

    /// Advances every host by one step, then checks for process exits, panics and invariant violations.
    pub fn step(&mut self) -> Result<(), Violation> {
        PROGRESS_MS.store(self.now_ms(), Ordering::Relaxed);
        self.trace.set_time(self.now_ms());
        self.tend_disks();
        if let Err(error) = self.sim.step() {
            return Err(self.violation(format!("a client failed: {error}")));
        }
        self.trace.set_time(self.now_ms());
        self.reap()?;
        members::step(self)?;
        if let Some(panic) = self.trace.panic() {
            return Err(self.violation(format!("panic: {panic}")));
        }
        let mut cores: Vec<_> = self.controllers.iter().map(|it| it.core()).collect();
        if let Some(forked) = self.amnesia.forked {
            cores[forked] = None;
        }
        let hosts: Vec<_> = self.controllers.iter().zip(&cores).map(host).collect();
        let open = self.changes.changed(&hosts);
        let view = ClusterView {
            hosts: &hosts,
            now_ms: self.now_ms(),
            lost: &self.lost,
            changed: &open,
        };
        self.leaders.sample(&view);
        for invariant in &mut self.invariants {
            if let Err(text) = invariant.check(&view) {
                let text = format!("{}: {text}", invariant.name());
                return Err(self.violation(text));
            }
        }
        Ok(())
    }

    /// Steps until `holds` succeeds. Exceeding [`CONVERGENCE_TIMEOUT_MS`] is a liveness violation.
    pub fn until(
        &mut self,
        description: &str,
        mut holds: impl FnMut(&World) -> Result<(), String>,
    ) -> Result<(), Violation> {
        let end = self.now_ms() + CONVERGENCE_TIMEOUT_MS;
        loop {
            let Err(missing) = holds(self) else {
                self.trace.note(&format!("reached: {description}"));
                return Ok(());
            };
            if self.now_ms() >= end {
                return Err(self.violation(format!(
                    "liveness: waited {CONVERGENCE_TIMEOUT_MS} ms for {description}: {missing}"
                )));
            }
            for _ in 0..10 {
                self.step()?;
            }
        }
    }

    pub fn violation(&self, text: String) -> Violation {
        Violation {
            at_ms: self.now_ms(),
            text,
        }
    }

    /// Handles processes that exited by themselves, treating their hosts as after a kill.
    fn reap(&mut self) -> Result<(), Violation> {
        for node in 0..self.controllers.len() {
            for end in self.controllers[node].exits() {
                self.trace
                    .note(&format!("{} exited: {end:?}", self.controllers[node].name));
                match end {
                    ProcessExit::Fatal(text) => {
                        self.expect_fatal(&text)?;
                        self.take_down(node, CrashKind::Killed);
                    }
                    ProcessExit::NotStarted(text) => {
                        self.expect_fatal(&text)?;
                        self.take_down(node, CrashKind::Killed);
                    }
                    ProcessExit::Stopped => {
                        self.take_down(node, CrashKind::Killed);
                        self.bring_up(node);
                    }
                }
            }
        }
        Ok(())
    }

    /// Reports a violation unless a disk failure caused the exit.
    fn expect_fatal(&self, text: &str) -> Result<(), Violation> {
        if text.contains("injected disk failure") {
            Ok(())
        } else {
            Err(self.violation(format!("a process exited or failed to start: {text}")))
        }
    }

    /// Returns the names of all other hosts that a controller communicates with.
    fn others(&self, node: usize) -> Vec<String> {
        let controllers = self.controllers.iter().enumerate();
        let others = controllers.filter(|(other, _)| *other != node);
        let names = others.map(|(_, controller)| controller.name.clone());
        names.chain([CLIENTS.to_owned()]).collect()
    }

    fn link(&self, (from, to): (usize, usize)) -> Link {
        (
            self.controllers[from].name.clone(),
            self.controllers[to].name.clone(),
        )
    }

    /// Whether a node may lose data: none has done so permanently, and no disk is forgetful.
    pub fn may_lose_data(&self) -> bool {
        !self.has_lost_data && self.is_every_disk_whole()
    }

    /// Records the replicas that lost data.
    pub fn record_data_loss(&mut self, replicas: Vec<ReplicaId>) {
        self.has_lost_data = true;
        self.lost.extend(replicas);
    }

    /// Erases a node's disk, and keeps the node down until it is [replaced](World::replace).
    pub fn destroy(&mut self, node: usize, kind: CrashKind) {
        let controller = self.controllers[node].clone();
        self.trace.note(&format!(
            "{} (node {}) is destroyed",
            controller.name,
            controller.id()
        ));
        self.operator.lock().destroyed.insert(controller.id());
        self.take_down(node, kind);
        self.destroyed[node] = true;
        // List the replicas on disk, since the process may not have opened all of them yet.
        let held = controller.disk.stores().list().unwrap_or_default();
        self.record_data_loss(held.into_iter().map(|(_, replica)| replica).collect());
        controller.wipe();
    }

    pub fn is_destroyed(&self, node: usize) -> bool {
        self.destroyed[node]
    }

    /// Starts an empty controller in the place of a destroyed one. It joins under a new id.
    pub fn replace(&mut self, node: usize) {
        if std::mem::take(&mut self.destroyed[node]) {
            self.bring_up(node);
        }
    }

    /// Whether a fault is changing the speed of a clock. Only one such fault may be active at a time.
    pub fn is_skewed(&self) -> bool {
        self.skewed
    }

    pub fn set_skewed(&mut self, skewed: bool) {
        self.skewed = skewed;
    }

    /// Starts a client and returns a flag that is set when it finishes.
    pub fn start_client<F>(&mut self, run: impl FnOnce(Client) -> F) -> Arc<AtomicBool>
    where
        F: Future<Output = ()> + 'static,
    {
        let stop = self.stop.clone();
        self.start_client_until(stop, run)
    }

    pub fn start_worker(&mut self, workload: Arc<dyn Workload>) {
        let stop = if workload.reconfigures_cluster() {
            self.stop_reconfiguring.clone()
        } else {
            self.stop.clone()
        };
        let done = self.start_client_until(stop, |client| async move { workload.work(client).await });
        self.done.push(done);
    }

    /// All clients share one host, because turmoil's cost per step is cubic in the number of hosts.
    fn start_client_until<F>(
        &mut self,
        stop: Arc<AtomicBool>,
        run: impl FnOnce(Client) -> F,
    ) -> Arc<AtomicBool>
    where
        F: Future<Output = ()> + 'static,
    {
        self.clients += 1;
        let id = self.clients;
        let done = Arc::new(AtomicBool::new(false));
        let finished = done.clone();
        let env = Env {
            clock: self.clock.clone(),
            rng: Arc::new(SeededRng::new(self.plan.seed ^ (id << 32))),
            net: Arc::new(SimNet {
                host: CLIENTS.to_owned(),
                links: self.links.clone(),
                alive: Arc::new(AtomicBool::new(true)),
            }),
            blocking: Blocking::Inline,
        };
        let context = ClientContext {
            clock_lead_ms: self.clock_lead_ms.clone(),
            clocks_may_jump: self.plan.faults.iter().any(|name| name == "wall-clock"),
            identity: None,
            snapshots: self
                .repository_link
                .as_ref()
                .map(|new_link| new_link.direct_access(&env)),
            env,
            endpoints: self.endpoints(),
            think_time_factor: self.plan.think_time_factor,
            fault_free: self.plan.fault_free,
            stop,
        };
        let running = run(Client { id, context });
        let task = async move {
            running.await;
            finished.store(true, Ordering::Relaxed);
        };
        // The receiver lives as long as the world does.
        let _ = self.tasks.send(Box::pin(task));
        done
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        let names = self.controllers.iter().map(|controller| &controller.name);
        names.map(|name| format!("{name}:{CLIENT_PORT}")).collect()
    }

    /// Stops the workloads that reconfigure the cluster.
    pub fn stop_reconfiguring(&self) {
        self.stop_reconfiguring.store(true, Ordering::Relaxed);
    }

    /// Stops all other clients and waits for them, so that their last operations are in the history.
    pub fn stop_clients(&mut self) -> Result<(), Violation> {
        self.stop.store(true, Ordering::Relaxed);
        self.until("client shutdown", |world| {
            let working = world.done.iter().filter(|done| !done.load(Ordering::Relaxed));
            match working.count() {
                0 => Ok(()),
                some => Err(format!("{some} clients are still running")),
            }
        })
    }

    /// Waits until every partition has a leader and a full set of replicas at the same applied index.
    pub fn converge(&mut self, description: &str) -> Result<(), Violation> {
        self.until(description, |world| {
            crate::convergence::convergence_gap(world).map_or(Ok(()), Err)
        })?;
        self.operator.lock().is_idle = !self.plan.runs("moves");
        Ok(())
    }
}

/// Returns the invariants' view of a controller.
fn host<'a>((controller, core): (&'a Arc<Controller>, &'a Option<Arc<Core>>)) -> Host<'a> {
    Host {
        boots: controller.boots(),
        disk: &controller.disk,
        process: core.as_ref().map(|core| (&**core.raft(), &**core.hashes())),
        stopping: controller.stopping(),
    }
}

async fn run_tasks(mut tasks: mpsc::UnboundedReceiver<Task>) -> turmoil::Result {
    while let Some(task) = tasks.recv().await {
        tokio::task::spawn_local(task);
    }
    Ok(())
}
