//! The phases of a chaos run: form a cluster, inject faults while clients run, heal everything, wait for
//! convergence, and check the histories.

mod shutdown;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use env::{Blocking, Env, SeededRng, SystemClock, TcpNet};
use holdfast_client::NewNamespace;
use testkit::Wait;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use workload::identity::Identity;
use workload::{Client, ClientContext, Workload, entities};

use crate::cluster::Cluster;
use crate::convergence;
use crate::judge::{self, CheckedWorkload, Timeline};
use crate::leaders::LeaderMonitor;
use crate::nemesis::{self, Nemesis};
use crate::options::Options;
use crate::outage;
use crate::report::{Report, RunStats, Times};
use crate::scheduler::{Fault, FaultScheduler};
use crate::security::Security;
use crate::security::access::{self, ProbeResult};
use crate::shape::ClusterShape;
use crate::store::Store;
use crate::verdict::Evidence;

/// Interval at which the fault scheduler runs.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a new cluster may take to form.
pub const FORMATION_TIMEOUT: Duration = Duration::from_secs(90);
/// How long clients run before the first fault.
const FIRST_FAULT_DELAY: Duration = Duration::from_secs(2);
/// How long clients keep running after convergence.
const POST_CONVERGENCE_DURATION: Duration = Duration::from_secs(3);

/// The workload that takes snapshots.
const SNAPSHOTS: &str = "snapshots";
/// The workload that moves replicas and drains nodes.
const MOVES: &str = "moves";
/// The fewest replicas of which one may be lost.
const REPLICAS: u64 = 3;

/// The state of a run in progress.
struct Run {
    options: Options,
    seed: u64,
    /// The command that reproduces the run.
    reproduce_command: String,
    store: Store,
    site: ClientContext,
    workloads: Vec<Arc<dyn Workload>>,
    /// Creates namespaces and grants permissions.
    admin: holdfast_client::Client,
    security: Option<Security>,
    /// The identity of each workload, by name, in a secure run.
    identities: BTreeMap<&'static str, Identity>,
    probe: Option<JoinHandle<ProbeResult>>,
    clients: u64,
    violations: Vec<String>,
    /// Stops the workloads that reconfigure the cluster, which cannot converge until they do.
    stop_reconfiguring: Arc<AtomicBool>,
}

/// Performs one run. An error means that the harness failed. Violations are part of the report.
pub fn run(options: &Options) -> Result<Report> {
    let seed = options.ground.seed();
    let workloads = options.workloads().map_err(|text| anyhow!(text))?;
    let has_members = workloads.iter().any(|name| name == entities::NAME);
    let mut shape = ClusterShape {
        secure: options.secure,
        archive: workloads.iter().any(|name| name == workload::archive::NAME),
        balancer: workloads.iter().any(|name| name == workload::balancer::NAME),
        members: if has_members { entities::MEMBERS } else { 0 },
        ..ClusterShape::from_seed(&options.ground, seed)
    };
    let kinds = kinds(options, &shape)?;
    if kinds.iter().any(|kind| kind.name() == nemesis::destroy::NAME) {
        // The longer ones among the other faults then also make nodes lost, which return.
        shape.replace_after_ms = types::limits::REPLACE_AFTER_MIN_MS;
    }
    let binary = options.ground.binary()?;
    let command = options.reproduce_command(seed);
    let store = options.ground.store(seed, &command)?;
    eprintln!("jepsen: {shape}");
    let skew_clocks = kinds.iter().any(|kind| kind.name() == "clock");
    let cluster = Cluster::start(
        &options.ground,
        shape,
        options.partitions,
        seed,
        &binary,
        &store,
        skew_clocks,
    )?;
    let run = Run::new(options, seed, command, store, cluster.endpoints(), Some(&cluster))?;
    block_on_interruptible(run.run_with_faults(cluster, shape, kinds))
}

/// Runs the workloads against an external cluster at `endpoints`, whose faults the caller injects.
pub fn drive(options: &Options, endpoints: Vec<String>) -> Result<Report> {
    ensure!(
        !options.secure,
        "--secure needs a cluster that the harness starts"
    );
    let seed = options.ground.seed();
    let time = options.time.as_secs();
    let workloads = options.workload.join(",");
    let command = format!("SEED={seed} jepsen/compose {time} {workloads}");
    let store = options.ground.store(seed, &command)?;
    block_on_interruptible(Run::new(options, seed, command, store, endpoints, None)?.run_clients_only())
}

/// Runs a future to completion or until Ctrl-C. The calling thread injects the faults and may block on
/// subprocesses, while the clients run on the worker threads.
pub fn block_on_interruptible<T>(run: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start a runtime")?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = run => result,
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

fn kinds(options: &Options, shape: &ClusterShape) -> Result<Vec<Box<dyn Nemesis>>> {
    let mut kinds = nemesis::all();
    let known: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
    let selected = options.nemeses(&known).map_err(|text| anyhow!(text))?;
    kinds.retain(|kind| selected.iter().any(|name| name == kind.name()));
    // Without a workload that uses it, a repository fault can have no observable effect.
    let workloads = options.workloads().map_err(|text| anyhow!(text))?;
    let has = |selected: &str| workloads.iter().any(|name| name == selected);
    kinds.retain(|kind| has(SNAPSHOTS) || shape.archive || kind.name() != "repository");
    kinds.retain(|kind| shape.members > 0 || !kind.name().starts_with(nemesis::entity_member::PREFIX));
    // A drain can leave partitions with fewer replicas, and then losing one is not survivable.
    let spare = shape.nodes >= REPLICAS && !has(MOVES);
    kinds.retain(|kind| spare || !kind.loses_replicas());
    Ok(kinds)
}

impl Run {
    fn new(
        options: &Options,
        seed: u64,
        command: String,
        store: Store,
        endpoints: Vec<String>,
        cluster: Option<&Cluster>,
    ) -> Result<Run> {
        let mut names = options.workloads().map_err(|text| anyhow!(text))?;
        // Two workloads need access to the repository for their final checks, and `entities` needs hosts.
        names.retain(|name| {
            cluster.is_some() || ![SNAPSHOTS, workload::archive::NAME, entities::NAME].contains(&&**name)
        });
        let env = Env {
            clock: Arc::new(SystemClock::default()),
            rng: Arc::new(SeededRng::new(seed)),
            net: Arc::new(TcpNet),
            blocking: Blocking::Pool,
        };
        let security = cluster.and_then(|cluster| cluster.security.clone());
        let credentials = cluster.map(Cluster::admin).unwrap_or_default();
        let admin = holdfast_client::Client::with_credentials(&endpoints, Default::default(), credentials)?;
        let published = cluster.map(|Cluster { repository, .. }| {
            let log = store.logs().join("restored.log");
            repository.published(&env, options.ground.binary()?, log, security.as_ref())
        });
        Ok(Run {
            options: options.clone(),
            seed,
            reproduce_command: command,
            store,
            site: ClientContext {
                clock_lead_ms: Arc::default(),
                clocks_may_jump: options
                    .nemesis
                    .iter()
                    .any(|name| matches!(&**name, "clock" | "mixed" | "all")),
                fault_free: false,
                env,
                endpoints,
                think_time_factor: 1,
                stop: Arc::new(AtomicBool::new(false)),
                snapshots: published.transpose()?,
                identity: None,
            },
            workloads: names.iter().filter_map(|name| workload::named(name)).collect(),
            admin,
            security,
            identities: BTreeMap::new(),
            probe: None,
            clients: 0,
            violations: Vec::new(),
            stop_reconfiguring: Arc::default(),
        })
    }

    /// Runs only the clients, for the configured time.
    async fn run_clients_only(mut self) -> Result<Report> {
        let leaders = LeaderMonitor::watch(
            &self.site.endpoints,
            &Default::default(),
            self.site.env.clock.clone(),
        )?;
        let mut clients = self.start_clients().await?;
        let start = self.now();
        tokio::time::sleep(self.options.time).await;
        self.stop(&mut clients).await?;
        let stopped = self.now();
        let checked = self.check_workloads().await?;
        let evidence = Evidence {
            rate: self.options.rate,
            seconds: (stopped - start).as_secs_f64(),
            violations: std::mem::take(&mut self.violations),
            ..Evidence::default()
        };
        let times = Times {
            load: stopped - start,
            convergence: Duration::ZERO,
        };
        let timeline = self.timeline(Vec::new(), &leaders).await;
        self.conclude(evidence, times, RunStats::default(), &checked, &timeline)
    }

    /// Prepares the workloads and starts their clients.
    async fn start_clients(&mut self) -> Result<JoinSet<()>> {
        for workload in self.workloads.clone() {
            self.prepare_namespace(workload.name(), workload.namespace())
                .await?;
            let client = self.client(workload.name());
            self.retry(workload.name(), async || Ok(workload.prepare(&client).await?))
                .await?;
        }
        if self.security.is_some() {
            self.prepare_namespace(access::PROBE, access::PROBE).await?;
            self.probe = Some(tokio::spawn(access::probe(self.client(access::PROBE))));
        }
        // Clients start last, so that their load does not slow down the preparation of other workloads.
        let mut clients = JoinSet::new();
        for workload in self.workloads.clone() {
            for _ in 0..self.options.clients {
                let client = self.client(workload.name());
                let workload = workload.clone();
                clients.spawn(async move { workload.work(client).await });
            }
        }
        Ok(clients)
    }

    async fn run_with_faults(
        mut self,
        mut cluster: Cluster,
        shape: ClusterShape,
        kinds: Vec<Box<dyn Nemesis>>,
    ) -> Result<Report> {
        let clock = self.site.env.clock.clone();
        convergence::form(&mut cluster, &*clock, FORMATION_TIMEOUT).await?;
        let leaders = LeaderMonitor::watch(&cluster.endpoints(), &cluster.admin(), clock)?;
        let mut clients = self.start_clients().await?;
        cluster.start_members(&self.store.logs())?;
        let start = self.now();
        let gap_ms = (self.options.gap[0], self.options.gap[1]);
        let lines = self.store.lines(judge::FAULTS)?;
        let mut scheduler = FaultScheduler::new(kinds, self.seed, gap_ms, start + FIRST_FAULT_DELAY, lines);
        self.inject_faults(&mut cluster, &mut scheduler, start).await?;
        let healed = self.now();
        self.wait_reconverged(&mut cluster, &mut scheduler).await?;
        let converged = self.now();
        tokio::time::sleep(POST_CONVERGENCE_DURATION).await;
        self.stop(&mut clients).await?;
        let stopped = self.now();
        let unprobed = self.check_probe().await?;
        scheduler.reap_and_restart(&mut cluster, stopped)?;
        if self.violations.is_empty() {
            self.check_consistency(&mut cluster).await;
        }
        let checked = self.check_workloads().await?;
        scheduler.reap_and_restart(&mut cluster, self.now())?;
        self.violations.append(&mut scheduler.unexpected_exits);
        self.violations.extend(self.store.panics()?);
        let states = self.store.states()?;
        let lost = ["wipe", nemesis::destroy::NAME].into_iter().find(|kind| {
            let count = scheduler.count.get(kind);
            count.is_some_and(|count| count.effective > 0)
        });
        let reason = lost
            .filter(|_| states.installed == 0)
            .map(|kind| format!("{kind}: a node lost its data, but no full state transfer followed"));
        let evidence = Evidence {
            workloads: BTreeMap::new(),
            faults: scheduler
                .count
                .iter()
                .map(|(kind, count)| ((*kind).to_owned(), *count))
                .collect(),
            rate: self.options.rate,
            seconds: (stopped - start).as_secs_f64(),
            violations: std::mem::take(&mut self.violations),
            missing: reason.into_iter().chain(unprobed).collect(),
        };
        let times = Times {
            load: stopped - start,
            convergence: converged - healed,
        };
        let response_times = checked
            .iter()
            .map(|checked| judge::response_times_ns(&*checked.workload));
        let response_times = response_times.collect::<Result<Vec<_>>>()?;
        let stats = RunStats {
            shape: Some(shape),
            states,
            packets: cluster.hosts.fabric.total(),
            outages: outage::after_faults(&scheduler.faults, &response_times),
        };
        let timeline = self.timeline(scheduler.faults, &leaders).await;
        drop((leaders, cluster));
        self.conclude(evidence, times, stats, &checked, &timeline)
    }

    /// Collects the timeline. If the cluster is unreachable, the workloads' partitions stay unknown.
    async fn timeline(&self, faults: Vec<Fault>, leaders: &LeaderMonitor) -> Timeline {
        Timeline {
            faults,
            leaders: leaders.observed(),
            partitions: leaders.partitions(&self.workloads).await.unwrap_or_default(),
        }
    }

    /// Derives the verdict and saves it with all evidence and pages.
    fn conclude(
        &self,
        mut evidence: Evidence,
        times: Times,
        stats: RunStats,
        checked: &[CheckedWorkload],
        timeline: &Timeline,
    ) -> Result<Report> {
        evidence.workloads = judge::summarize_workloads(checked);
        let report = Report::new(&self.reproduce_command, self.seed, &evidence, times, stats);
        self.store.json(judge::EVIDENCE, &evidence)?;
        let mut lines = self.store.lines(judge::LEADERS)?;
        timeline.leaders.iter().try_for_each(|period| lines.add(period))?;
        self.store.json(judge::PARTITIONS, &timeline.partitions)?;
        report.save(&self.store)?;
        judge::draw(self.store.dir(), &report.title(), checked, timeline)?;
        Ok(report)
    }

    fn now(&self) -> Duration {
        self.site.env.clock.now()
    }

    /// Returns a new client of the workload with this name.
    fn client(&mut self, name: &str) -> Client {
        self.clients += 1;
        let reconfigures =
            |workload: &Arc<dyn Workload>| workload.name() == name && workload.reconfigures_cluster();
        let stop = if self.workloads.iter().any(reconfigures) {
            &self.stop_reconfiguring
        } else {
            &self.site.stop
        };
        Client {
            id: self.clients,
            context: ClientContext {
                identity: self.identities.get(name).cloned(),
                stop: stop.clone(),
                ..self.site.clone()
            },
        }
    }

    /// Injects faults until the configured time is over, then heals all of them.
    async fn inject_faults(
        &self,
        cluster: &mut Cluster,
        scheduler: &mut FaultScheduler,
        start: Duration,
    ) -> Result<()> {
        let end = start + self.options.time;
        let mut last_report = start;
        while self.now() < end {
            scheduler.tick(cluster, self.now())?;
            if self.now() >= last_report + PROGRESS_INTERVAL {
                last_report = self.now();
                self.log_progress(
                    cluster,
                    scheduler,
                    end - last_report.min(end),
                    last_report - start,
                );
            }
            tokio::time::sleep(TICK_INTERVAL).await;
        }
        scheduler.heal_all(cluster, self.now())?;
        for controller in &mut cluster.controllers {
            controller.held_down = 0;
            controller.crash_window.heal_all(Instant::now());
            controller.disk_faulty = false;
            controller.start()?;
        }
        Ok(())
    }

    fn log_progress(&self, cluster: &Cluster, scheduler: &FaultScheduler, left: Duration, elapsed: Duration) {
        let mut ok = 0;
        let mut unknown = 0;
        for workload in &self.workloads {
            let tally = workload.recorder().tally();
            ok += tally.ok;
            unknown += tally.unknown;
        }
        eprintln!(
            "jepsen: {:4} s left, {ok} ok ({:.0}/s), {unknown} unknown, {} packets, {} of {} nodes up, \
             {} faults, latest: {}",
            left.as_secs(),
            ok as f64 / elapsed.as_secs_f64(),
            cluster.hosts.fabric.total().passed,
            cluster.active().len(),
            cluster.controllers.len(),
            scheduler.injected(),
            scheduler.last,
        );
    }

    async fn wait_converged(&self, cluster: &mut Cluster, limit: Duration) -> Result<(), String> {
        convergence::wait(cluster, &*self.site.env.clock, limit).await
    }

    /// Creates a workload's namespace and, in a secure run, its identity.
    async fn prepare_namespace(&mut self, name: &'static str, namespace: &str) -> Result<()> {
        let create = async || {
            self.admin.put_namespace(NewNamespace::named(namespace)).await?;
            Ok(())
        };
        self.retry(name, create).await?;
        if let Some(security) = &self.security {
            self.retry(name, async || access::grant(&self.admin, name).await)
                .await?;
            self.identities.insert(name, security.user(name)?);
        }
        Ok(())
    }

    /// Retries a step in the preparation of a workload.
    async fn retry(&self, name: &str, step: impl AsyncFn() -> Result<()>) -> Result<()> {
        let wait = Wait::up_to(FORMATION_TIMEOUT).every(Duration::from_millis(200));
        wait.retry(step)
            .await
            .with_context(|| format!("cannot prepare workload {name}"))
    }
}
