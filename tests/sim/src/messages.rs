//! The Raft-only simulation tier (`sim --messages`).
//!
//! Each node is a `raft::Node` on an in-memory disk, as in a controller. Peer messages are delivered
//! unserialized after a random delay, without gRPC, connections or sockets, and time jumps from one event to
//! the next. There are no gRPC services, cluster map or etcd API: clients call replicas directly, and this
//! module moves leaders and replicas itself. A seed therefore covers far more simulated time, elections and
//! membership changes than in the full-cluster tier.
//!
//! This tier cannot pause a process or skew its clock, because all nodes share one runtime.

use std::path::Path;

use checker::page::Background;

use crate::fault::{self, Fault, FaultInjector, FaultTarget};
use crate::plan::Plan;
use crate::run::{Report, check_history};
use crate::trace::Trace;
use crate::world::Violation;

mod cluster;
mod contest;
mod fabric;
mod load;
mod member;
mod moves;
mod wire;

use cluster::Cluster;
use workload::Workload;
use workload::register::Registers;

/// The length of the fault phase, in simulated milliseconds. Elections and membership changes take much
/// simulated time but little CPU.
const SAFETY_MS: u64 = 600_000;
/// The possible multipliers for the clients' think time.
const THINK_TIME_FACTORS: &[u64] = &[20, 50, 100];

fn fault_kinds() -> Vec<Box<dyn Fault<Cluster>>> {
    let mut kinds = fault::host_faults();
    kinds.push(Box::new(contest::Contest));
    kinds
}

/// Returns the names of the faults that this tier supports.
pub fn faults() -> Vec<&'static str> {
    fault::names(&fault_kinds())
}

/// Derives this tier's plan from a seed.
pub fn plan(seed: u64) -> Plan {
    let mut plan = Plan::from_seed(seed, &faults());
    let mut rng = workload::random::RandomStream::named(seed, "messages");
    plan.safety_ms = SAFETY_MS;
    plan.think_time_factor = *rng.pick(THINK_TIME_FACTORS);
    plan.with_overrides(&["register".into(), "moves".into()], &[])
}

/// Runs one seed.
pub fn run(plan: Plan, trace: Trace, store: Option<&Path>) -> Result<Report, Violation> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.map_err(|error| Violation {
        at_ms: 0,
        text: format!("cannot start the runtime: {error}"),
    })?;
    runtime.block_on(simulate(plan, trace, store))
}

async fn simulate(plan: Plan, trace: Trace, store: Option<&Path>) -> Result<Report, Violation> {
    trace.use_runtime_time();
    trace.note(&format!("{plan:?}"));
    let mut cluster = Cluster::new(plan, trace);
    cluster.bootstrap().await?;
    let registers = std::sync::Arc::new(Registers::default());
    for _ in 0..cluster.plan().clients {
        cluster.start_worker(registers.clone());
    }
    cluster.start_moves();
    let mut faults = FaultInjector::new(&cluster, fault_kinds());
    let end = cluster.now_ms() + cluster.plan().safety_ms;
    while cluster.now_ms() < end {
        faults.tick(&mut cluster);
        cluster.advance_to(faults.next_ms().min(end)).await?;
    }
    faults.heal_all(&mut cluster);
    cluster.heal().await?;
    cluster.wait_for_success(&registers).await?;
    cluster.stop_clients().await?;
    cluster.converge("final convergence").await?;
    let background = |key: &str| Background {
        faults: faults.healed.clone(),
        leaders: cluster
            .leaders
            .bands(load::partition_of(key, cluster.plan().partitions)),
    };
    check_history(&cluster, &*registers, store, &background)?;
    let tally = registers.recorder().tally();
    Ok(Report {
        simulated_ms: cluster.now_ms(),
        operations: tally.ok,
        unknown: tally.unknown,
        faults: faults.count,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_plan_has_only_faults_of_this_tier() {
        for seed in 0..1000 {
            assert_eq!(super::plan(seed).check(&super::faults()), Ok(()), "seed {seed}");
        }
    }
}
