//! Systematic crash-point testing of service operations (`sim --steps`).
//!
//! Instead of crashing controllers at random, this mode repeats a service's lifecycle and crashes them after
//! the first log entry of each operation, then after the second, and so on. Each instance start must still
//! happen exactly once, and the service must keep enough endpoints throughout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use machine::record::Space;
use parking_lot::Mutex;
use server::config::RaftConfig;
use service_machine::read;
use types::PartitionId;
use workload::services::drill::{Drill, LIFECYCLE, Operation};
use workload::{Client, space};

use crate::fault::FaultTarget;
use crate::layout::Layout;
use crate::plan::{Plan, SyncDelay};
use crate::run::Report;
use crate::trace::Trace;
use crate::world::{CONVERGENCE_TIMEOUT_MS, CrashKind, Violation, World};

/// The namespace of the services.
const NAMESPACE: &str = "services";
/// The partition of the services, which is the only data partition.
const PARTITION: PartitionId = PartitionId(1);
/// How long crashed nodes stay down, in milliseconds.
const DOWNTIME_MS: u64 = 50;

/// Which nodes to crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CrashTarget {
    /// Kills the leader of the partition that the entry belongs to.
    Leader,
    /// Cuts the power to all nodes.
    All,
}

/// Returns this mode's fixed plan. The seed determines only the timing.
pub fn plan(seed: u64) -> Plan {
    Plan {
        nodes: 3,
        layout: Layout::default(),
        partitions: 1,
        latency_ms: (0, 1),
        step_ms: 1,
        sync_delay: SyncDelay {
            typical_ms: (0, 2),
            slow_once_in: 100,
            slow_ms: (10, 50),
        },
        timing: RaftConfig::default(),
        clients: 0,
        workloads: Vec::new(),
        faults: Vec::new(),
        think_time_factor: 1,
        fault_free: true,
        ..Plan::from_seed(seed, &[])
    }
}

/// Runs every crash point. The report counts crashes by operation.
pub fn run(plan: Plan, trace: Trace) -> Result<Report, Violation> {
    trace.note(&format!("{plan:?}"));
    let world = World::new(plan, trace).map_err(|error| Violation {
        at_ms: 0,
        text: format!("cannot create the cluster: {error:#}"),
    })?;
    let mut steps = Steps {
        world,
        drill: Arc::default(),
        services: 0,
        applied: BTreeMap::new(),
        report: Report::default(),
    };
    steps.prepare()?;
    for target in [CrashTarget::Leader, CrashTarget::All] {
        steps.run_all(target)?;
    }
    steps.report.simulated_ms = steps.world.now_ms();
    Ok(steps.report)
}

struct Steps {
    world: World,
    drill: Arc<Mutex<Option<Arc<Drill>>>>,
    services: u64,
    /// The highest applied index of each partition after the last step.
    applied: BTreeMap<PartitionId, u64>,
    report: Report,
}

impl Steps {
    fn prepare(&mut self) -> Result<(), Violation> {
        self.world.converge("initial convergence")?;
        let drill = self.drill.clone();
        let ready = self.world.start_client(move |client| async move {
            while space::create(&client, client.any_node(), NAMESPACE)
                .await
                .is_err()
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            *drill.lock() = Drill::start(&client).ok().map(Arc::new);
        });
        self.world.until("host startup", |_| {
            if ready.load(Ordering::Relaxed) {
                Ok(())
            } else {
                Err("no host has started".to_owned())
            }
        })?;
        self.applied = self.applied_indexes(&BTreeMap::new());
        Ok(())
    }

    /// Repeats the lifecycle, crashing one entry later each time, until no operation has that many entries.
    fn run_all(&mut self, target: CrashTarget) -> Result<(), Violation> {
        let mut open: Vec<bool> = LIFECYCLE.iter().map(|_| true).collect();
        for entry in 1.. {
            if !open.contains(&true) {
                break;
            }
            self.services += 1;
            let mut before = 0;
            for (at, operation) in LIFECYCLE.iter().enumerate() {
                // An operation without further crash points runs only to prepare a later one, or to clean up.
                let is_last = at + 1 == LIFECYCLE.len();
                let is_needed_later = before == 0 || open[at..LIFECYCLE.len() - 1].contains(&true);
                let has_effect = before != operation.instances || operation.sets_update_mode();
                if !(open[at] || is_last || (is_needed_later && has_effect)) {
                    continue;
                }
                let min_endpoints = before.min(operation.instances);
                open[at] &= self.run_operation(operation, min_endpoints, target, entry)?;
                before = operation.instances;
            }
        }
        Ok(())
    }

    /// Runs one operation and returns whether it reached the crash point. At least `min_endpoints` instances
    /// must serve requests throughout.
    fn run_operation(
        &mut self,
        operation: &'static Operation,
        min_endpoints: usize,
        target: CrashTarget,
        entry: u64,
    ) -> Result<bool, Violation> {
        let service = format!("drill-{}", self.services);
        let description = format!(
            "{} of {service}, with {target:?} crashed after entry {entry}",
            operation.name
        );
        let drill = self.drill.lock().clone();
        let drill = drill.ok_or_else(|| self.world.violation("the hosts failed to start".to_owned()))?;
        let starts = drill.starts().map_err(|text| self.world.violation(text))?;
        let last_error: Arc<Mutex<String>> = Arc::default();
        let done = {
            let last_error = last_error.clone();
            let service = service.clone();
            let work =
                move |client: Client| drive_operation(drill, client, service, operation, starts, last_error);
            self.world.start_client(work)
        };
        let first = self.applied.values().sum::<u64>();
        let end_ms = self.world.now_ms() + CONVERGENCE_TIMEOUT_MS;
        let mut crashed = false;
        while !done.load(Ordering::Relaxed) {
            let newest = self.step(&service, min_endpoints, &description)?;
            if !crashed && self.applied.values().sum::<u64>() >= first + entry {
                self.crash(target, newest.unwrap_or(PARTITION))?;
                *self.report.faults.entry(operation.name.to_owned()).or_default() += 1;
                crashed = true;
            }
            if self.world.now_ms() >= end_ms {
                let text = format!("liveness: {description} did not finish: {}", last_error.lock());
                return Err(self.world.violation(text));
            }
        }
        self.report.operations += 1;
        Ok(crashed)
    }

    /// Advances one step. Returns a partition that applied a new entry, if any.
    fn step(
        &mut self,
        service: &str,
        min_endpoints: usize,
        description: &str,
    ) -> Result<Option<PartitionId>, Violation> {
        self.world.step()?;
        let known = std::mem::take(&mut self.applied);
        self.applied = self.applied_indexes(&known);
        let mut partitions = self.applied.iter();
        let newest = partitions.find(|(partition, index)| known.get(partition) != Some(index));
        let Some(newest) = newest.map(|(partition, _)| *partition) else {
            return Ok(None);
        };
        match self.endpoints(service) {
            Some(count) if count < min_endpoints => {
                let text =
                    format!("{description}: {count} instances serve requests, expected {min_endpoints}");
                Err(self.world.violation(text))
            }
            _ => Ok(Some(newest)),
        }
    }

    /// Returns the highest index that any replica of each partition has ever applied.
    fn applied_indexes(&self, known: &BTreeMap<PartitionId, u64>) -> BTreeMap<PartitionId, u64> {
        let mut furthest = known.clone();
        for core in self
            .world
            .controllers
            .iter()
            .filter_map(|controller| controller.core())
        {
            for replica in core.raft().replicas() {
                let known = furthest.entry(replica.partition()).or_insert(0);
                *known = replica.status().applied.max(*known);
            }
        }
        furthest
    }

    /// Counts the instances that receive new requests, according to the most advanced replica.
    fn endpoints(&self, service: &str) -> Option<usize> {
        let cores = self
            .world
            .controllers
            .iter()
            .filter_map(|controller| controller.core());
        let replicas = cores.filter_map(|core| Some((core.replica(PARTITION)?, core)));
        let (replica, core) = replicas.max_by_key(|(replica, _)| replica.status().applied)?;
        let space = core.key_space(&format!("{NAMESPACE}/{service}")).ok()?;
        let space = Space {
            slot: space.slot,
            namespace: space.id,
        };
        let all = read::service_records(&*replica.view(), space).ok()??;
        let endpoint = |instance: &service_machine::Instance| {
            let spec = &all.version(instance.version)?.spec;
            instance.endpoint(&all.service.status, spec)
        };
        let endpoints = all.instances.iter().filter_map(endpoint);
        Some(endpoints.filter(|endpoint| !endpoint.draining).count())
    }

    fn crash(&mut self, target: CrashTarget, partition: PartitionId) -> Result<(), Violation> {
        let leads = |at: &usize| {
            let core = self.world.controllers[*at].core();
            let replica = core.and_then(|core| core.replica(partition));
            replica.is_some_and(|replica| replica.is_leader())
        };
        let nodes = 0..self.world.controllers.len();
        let (victims, kind): (Vec<usize>, CrashKind) = match target {
            CrashTarget::Leader => (nodes.filter(leads).collect(), CrashKind::Killed),
            CrashTarget::All => (nodes.collect(), CrashKind::PowerLoss),
        };
        victims.iter().for_each(|at| self.world.take_down(*at, kind));
        for _ in 0..DOWNTIME_MS {
            self.world.step()?;
        }
        victims.iter().for_each(|at| self.world.bring_up(*at));
        Ok(())
    }
}

/// Requests an operation until it is acknowledged, then polls until it is complete.
async fn drive_operation(
    drill: Arc<Drill>,
    client: Client,
    service: String,
    operation: &'static Operation,
    starts: usize,
    last_error: Arc<Mutex<String>>,
) {
    let pause = || tokio::time::sleep(Duration::from_millis(20));
    while let Err(text) = drill.begin(&client, &service, operation).await {
        *last_error.lock() = text;
        pause().await;
    }
    while let Err(text) = drill.check(&client, &service, operation, starts).await {
        *last_error.lock() = text;
        pause().await;
    }
}
