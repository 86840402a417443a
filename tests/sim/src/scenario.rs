//! Scripted worst cases for controllers and their disks, which random faults would hardly ever line up.
//!
//! Each runs alone on three controllers, in place of a run's workloads and faults. The seed chooses the roles, the order
//! of the restarts and all timing. The invariants are checked after every step, as in any run.

mod amnesia;
mod clocks;
mod lineage;

use futures::future::join_all;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use server::config::RaftConfig;
use workload::random::RandomStream;
use workload::{Client, space};

use crate::fault::FaultTarget;
use crate::layout::Layout;
use crate::plan::Plan;
use crate::run::{Report, retry_until_ok};
use crate::survival::{describe, namespaces};
use crate::world::{CrashKind, Violation, World};

/// The name of the scenario that needs a snapshot repository.
pub const LINEAGE: &str = "lineage";
const AMNESIA: &str = "amnesia";

/// The steps of a scenario.
pub type Script = fn(&mut Scenario<'_>) -> Result<(), Violation>;

/// The scenarios, by the names that select them as workloads.
pub const ALL: [(&str, Script); 4] = [
    (AMNESIA, amnesia::forget_in_each_way),
    ("clocks", clocks::run),
    ("fork", amnesia::fork),
    (LINEAGE, lineage::run),
];

const NODES: [usize; 3] = [0, 1, 2];
/// The wait of a cold quorum. It is shorter than the default, which only saves steps.
const WAIT_MS: u64 = 10_000;

/// Returns the plan's scenario, if it has one.
pub fn of(plan: &Plan) -> Option<Script> {
    let found = ALL.into_iter().find(|(name, _)| plan.runs(name));
    found.map(|(_, script)| script)
}

/// Gives a plan with a scenario the cluster that this needs.
pub fn adapt(plan: &mut Plan) {
    if of(plan).is_none() {
        return;
    }
    plan.nodes = NODES.len() as u64;
    plan.layout = Layout::default();
    plan.partitions = plan.partitions.min(3);
    plan.step_ms = 4;
    plan.fault_free = false;
    plan.faults.clear();
    plan.timing.cold_start_wait_ms = WAIT_MS;
    // A fork can be found, and a stamp be read, only in a log that has not been purged.
    if !plan.runs(AMNESIA) {
        plan.timing.log_entries = RaftConfig::default().log_entries;
    }
}

/// Runs a scenario on a cluster that has converged.
pub fn run(world: &mut World, script: Script) -> Result<Report, Violation> {
    let mut scenario = Scenario {
        rng: RandomStream::named(world.plan.seed, "scenario"),
        namespaces: namespaces("scenario", world.plan.partitions)
            .into_values()
            .collect(),
        keys: 0,
        report: Report::default(),
        world,
    };
    for name in scenario.namespaces.clone() {
        retry_until_ok(scenario.world, "a namespace", move |client| async move {
            space::create(&client, client.any_node(), name)
                .await
                .map_err(describe)
        })?;
    }
    script(&mut scenario)?;
    scenario.report.simulated_ms = scenario.world.now_ms();
    Ok(scenario.report)
}

/// Waits until the disk that has forgotten, if there is one, has healed.
pub(crate) fn wait_until_disks_are_whole(world: &mut World) -> Result<(), Violation> {
    if world.is_every_disk_whole() {
        return Ok(());
    }
    world.until("the forgetful disk to heal", |world| {
        if world.is_every_disk_whole() {
            return Ok(());
        }
        let gap = crate::convergence::convergence_gap(world);
        Err(gap.unwrap_or_else(|| "a replica is neither back where it was nor replaced".into()))
    })
}

/// A running scenario.
pub struct Scenario<'a> {
    world: &'a mut World,
    rng: RandomStream,
    /// A namespace in each data partition.
    namespaces: Vec<&'static str>,
    /// The number of keys so far. Keys are numbers, and each is written to every namespace.
    keys: u64,
    report: Report,
}

impl Scenario<'_> {
    fn count(&mut self, fault: &str) {
        self.world.trace.note(&format!("fault: {fault}"));
        *self.report.faults.entry(fault.to_owned()).or_default() += 1;
    }

    fn shuffled<T, const N: usize>(&mut self, mut items: [T; N]) -> [T; N] {
        (1..N).for_each(|at| items.swap(at, self.rng.below(at as u64 + 1) as usize));
        items
    }

    fn pause(&mut self, ms: u64) -> Result<(), Violation> {
        let end_ms = self.world.now_ms() + ms;
        while self.world.now_ms() < end_ms {
            self.world.step()?;
        }
        Ok(())
    }

    /// Cuts the power of all controllers, and starts them in any order after `meanwhile`.
    fn restart_all<T>(&mut self, meanwhile: impl FnOnce(&mut World) -> T) -> Result<T, Violation> {
        for node in NODES {
            self.world.take_down(node, CrashKind::PowerLoss);
        }
        let result = meanwhile(self.world);
        self.world.start_in_any_order(&NODES, WAIT_MS / 2);
        self.world.converge("convergence after a restart")?;
        Ok(result)
    }

    /// Writes a new key through `node`, and returns it once every partition has acknowledged it.
    fn write(&mut self, node: usize) -> Result<u64, Violation> {
        self.keys += 1;
        let key = self.keys;
        let names = self.namespaces.clone();
        self.report.operations += names.len() as u64;
        retry_until_ok(self.world, "a write", move |client| {
            let names = names.clone();
            async move {
                let puts = names.into_iter().map(|name| put(&client, node, name, key));
                join_all(puts).await.into_iter().collect::<Result<(), String>>()
            }
        })?;
        Ok(key)
    }

    /// Whether a linearizable read through `node` finds the key.
    fn read(&mut self, node: usize, namespace: &'static str, key: u64) -> Result<bool, Violation> {
        self.report.operations += 1;
        retry_until_ok(self.world, "a read", move |client| async move {
            has_key(&client, node, namespace, key).await
        })
    }

    /// Waits until the problems in the status, as `node` reports them, are as expected.
    fn await_status(
        &mut self,
        node: usize,
        description: &str,
        is_expected: impl Fn(&[String]) -> bool + Copy + 'static,
    ) -> Result<(), Violation> {
        retry_until_ok(self.world, description, move |client| async move {
            let mut cluster = ClusterClient::new(client.channel(node));
            let status = cluster.status(v1::StatusRequest::default()).await;
            let problems = status.map_err(describe)?.into_inner().problems;
            if is_expected(&problems) {
                Ok(())
            } else {
                Err(format!("the problems are {problems:?}"))
            }
        })
    }
}

async fn put(client: &Client, node: usize, namespace: &'static str, key: u64) -> Result<(), String> {
    let mut etcd = client.etcd(node, namespace).await;
    let put = etcd.put(key.to_string(), "", None).await;
    put.map(drop).map_err(|error| format!("{namespace}: {error}"))
}

async fn has_key(client: &Client, node: usize, namespace: &'static str, key: u64) -> Result<bool, String> {
    let mut etcd = client.etcd(node, namespace).await;
    let found = etcd.get(key.to_string(), None).await;
    Ok(!found
        .map_err(|error| format!("{namespace}: {error}"))?
        .kvs()
        .is_empty())
}
