//! One run of the full-cluster tier. It has four phases:
//!
//! 1. Bootstrap the cluster and prepare the workloads.
//! 2. Inject faults while clients run, checking the invariants after every step.
//! 3. Heal all faults and require the cluster to converge within a bounded time.
//! 4. Perform each workload's final reads and check its history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use checker::page::Background;
use machine::record::meta::SlotMap;
use proto::v1;
use proto::v1::cluster_client::ClusterClient;
use serde::{Deserialize, Serialize};
use types::{PartitionId, Slot};
use workload::{Client, Workload, artifacts, entities, space};

use crate::fault::{self, FaultInjector, FaultTarget};
use crate::layout::Layout;
use crate::members;
use crate::plan::Plan;
use crate::revocation;
use crate::scenario;
use crate::survival::{self, Survival};
use crate::trace::Trace;
use crate::world::{Violation, World};

/// Of every 32 consecutive seeds, these may have disks that forget. No regression seed with faults is among them.
const SEEDS_WITH_AMNESIA: std::ops::Range<u64> = 24..32;

/// Statistics of a run that found no violation.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Simulated time.
    pub simulated_ms: u64,
    /// The number of successful operations.
    pub operations: u64,
    /// The number of operations with an unknown outcome.
    pub unknown: u64,
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
}

impl Report {
    /// Encodes the report as one line of JSON.
    pub fn line(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses the output of [`Report::line`].
    pub fn parse(line: &str) -> Option<Report> {
        serde_json::from_str(line).ok()
    }
}

/// Returns the names of the faults that this tier supports.
pub fn faults() -> Vec<&'static str> {
    fault::names(&fault::with_special())
}

/// Derives this tier's plan from a seed.
pub fn plan(seed: u64) -> Plan {
    let mut kinds = fault::all();
    if SEEDS_WITH_AMNESIA.contains(&(seed % 32)) {
        kinds.extend(fault::amnesia());
    }
    Plan::from_seed(seed, &fault::names(&kinds))
}

/// Runs one seed.
pub fn run(plan: Plan, trace: Trace, store: Option<&Path>) -> Result<Report, Violation> {
    trace.note(&format!("{plan:?}"));
    let workloads: Vec<_> = plan
        .workloads
        .iter()
        .filter_map(|name| workload::named(name).or_else(|| revocation::named(name)))
        .collect();
    let mut world = World::new(plan, trace).map_err(|error| Violation {
        at_ms: 0,
        text: format!("cannot create the cluster: {error:#}"),
    })?;
    set_replication(&mut world)?;
    world.converge("initial convergence")?;
    if let Some(script) = scenario::of(&world.plan) {
        return scenario::run(&mut world, script);
    }
    for workload in &workloads {
        prepare(&mut world, workload)?;
        if workload.name() == entities::NAME {
            members::start(&mut world)?;
        }
        for _ in 0..world.plan.clients {
            world.start_worker(workload.clone());
        }
    }
    let mut faults = FaultInjector::new(&world, fault::with_special());
    if world.plan.runs(survival::NAME) {
        Survival::prepare(&mut world, &mut faults)?.destroy_what_may_fail()?;
    } else if world.plan.runs(survival::RECOVERY) {
        Survival::prepare(&mut world, &mut faults)?.destroy_and_recover()?;
    } else {
        fault::run_safety_phase(&mut world, &mut faults)?;
    }
    faults.heal_all(&mut world);
    heal(&mut world)?;
    wait_for_success(&mut world, &workloads)?;
    world.stop_clients()?;
    world.converge("final convergence")?;
    let mut report = Report {
        faults: faults.count,
        ..Report::default()
    };
    for workload in &workloads {
        finish(&mut world, workload)?;
        let background = |_: &str| Background {
            faults: faults.healed.clone(),
            leaders: world
                .leaders
                .bands(partition_of_workload(&**workload, &world.plan)),
        };
        check_history(&world, &**workload, store, &background)?;
        let tally = workload.recorder().tally();
        report.operations += tally.ok;
        report.unknown += tally.unknown;
    }
    report.simulated_ms = world.now_ms();
    Ok(report)
}

/// Returns the partition that serves a workload's requests.
fn partition_of_workload(workload: &dyn Workload, plan: &Plan) -> PartitionId {
    if workload.uses_meta_partition() {
        PartitionId::META
    } else {
        let slot = Slot::of_namespace(workload.namespace());
        let held_by = SlotMap::spread(plan.partitions).partition_of(slot);
        held_by.expect("every slot belongs to a partition")
    }
}

/// Restarts all nodes and waits for convergence, which shows that writes are possible again within a bounded
/// time.
fn heal(world: &mut World) -> Result<(), Violation> {
    for at in 0..world.controllers.len() {
        world.bring_up(at);
    }
    world.stop_reconfiguring();
    world.converge("convergence after the faults")?;
    scenario::wait_until_disks_are_whole(world)
}

/// Keeps the clients running until each workload has a successful operation. A workload without one proves
/// nothing, and all faults are healed by now.
fn wait_for_success(world: &mut World, workloads: &[Arc<dyn Workload>]) -> Result<(), Violation> {
    for workload in workloads
        .iter()
        .filter(|workload| !workload.reconfigures_cluster())
    {
        let has_succeeded = || workload.recorder().tally().ok > 0;
        if !has_succeeded() {
            let description = format!("a successful {} operation", workload.name());
            world.until(&description, |_| {
                if has_succeeded() {
                    Ok(())
                } else {
                    Err("no operation has succeeded".into())
                }
            })?;
        }
    }
    Ok(())
}

/// Runs a task on the clients' host, retrying until it succeeds.
pub(crate) fn retry_until_ok<T: 'static, F>(
    world: &mut World,
    description: &str,
    run: impl Fn(Client) -> F + 'static,
) -> Result<T, Violation>
where
    F: Future<Output = Result<T, String>> + 'static,
{
    let latest = Rc::new(RefCell::new(Err(String::new())));
    let result = latest.clone();
    world.start_client(move |mut client| async move {
        loop {
            let outcome = run(client.clone()).await;
            *latest.borrow_mut() = outcome;
            if latest.borrow().is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
            // Use a new client id, because the failed attempt may have left an unknown outcome.
            client.id += 10_000;
        }
    });
    world.until(description, |_| {
        result.borrow().as_ref().map(drop).map_err(String::clone)
    })?;
    result
        .replace(Err(String::new()))
        .map_err(|text| world.violation(text))
}

/// Sets the layout's replication settings, unless they are the defaults.
fn set_replication(world: &mut World) -> Result<(), Violation> {
    let layout = &world.plan.layout;
    let request = v1::SetReplicationRequest {
        voters: Some(layout.voters).filter(|voters| *voters != Layout::default().voters),
        replace_after_ms: layout.replace_after_ms,
        session: None,
    };
    if request == v1::SetReplicationRequest::default() {
        return Ok(());
    }
    retry_until_ok(world, "the replication settings", move |client| async move {
        let response = ClusterClient::new(client.channel(0))
            .set_replication(request)
            .await;
        response.map(drop).map_err(|status| status.to_string())
    })
}

fn prepare(world: &mut World, workload: &Arc<dyn Workload>) -> Result<(), Violation> {
    let workload = workload.clone();
    let description = format!("setup of the {} workload", workload.name());
    retry_until_ok(world, &description, move |client| {
        let workload = workload.clone();
        async move {
            let to_text = |status: tonic::Status| status.to_string();
            space::create(&client, client.any_node(), workload.namespace())
                .await
                .map_err(to_text)?;
            workload.prepare(&client).await.map_err(to_text)
        }
    })
}

fn finish(world: &mut World, workload: &Arc<dyn Workload>) -> Result<(), Violation> {
    let workload = workload.clone();
    let description = format!("the final reads of the {} workload", workload.name());
    retry_until_ok(world, &description, move |client| {
        let workload = workload.clone();
        async move { workload.finish(&client).await }
    })
}

/// Checks a workload's history. On a violation, saves the history and its timelines in `store`. `background`
/// supplies the faults and leaders to draw for a key.
pub fn check_history(
    world: &impl FaultTarget,
    workload: &dyn Workload,
    store: Option<&Path>,
    background: &dyn Fn(&str) -> Background,
) -> Result<(), Violation> {
    let findings = workload.recorder().check();
    let tally = workload.recorder().tally();
    world.trace().note(&format!("{}: {tally:?}", workload.name()));
    let Some(first) = findings.first() else {
        return Ok(());
    };
    if let Some(store) = store {
        let kept = artifacts::save(store, workload)
            .and_then(|()| artifacts::draw(store, workload, &findings, background).map(drop));
        if let Err(error) = kept {
            world.trace().note(&format!("cannot save the history: {error}"));
        }
    }
    let text = format!(
        "{}: {} (first of {} findings)",
        workload.name(),
        first.text,
        findings.len()
    );
    let at_ms = world.now_ms();
    Err(Violation { at_ms, text })
}
