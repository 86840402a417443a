//! The scenario for *Clocks*: a leader's wall clock is wrong, also across a restart of all controllers, and is then corrected.
//!
//! The status must name that controller for just as long. No log entry may bear its time, because retention and restores
//! rely on those stamps.

use types::PartitionId;

use super::{NODES, Scenario};
use crate::clock::EPOCH_MS;
use crate::fault::FaultTarget;
use crate::invariant::batch_of;
use crate::world::{Violation, World};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// How far a stamp may lie outside the run's true time. It is far below the smallest error of the clock.
const TOLERANCE_MS: u64 = 60_000;

pub(super) fn run(scenario: &mut Scenario<'_>) -> Result<(), Violation> {
    let controllers = &scenario.world.controllers;
    let leads = |node: &usize| {
        controllers[*node]
            .core()
            .is_some_and(|core| core.leads(PartitionId(1)))
    };
    let wrong = NODES.into_iter().find(leads).unwrap_or_default();
    let (id, skew) = (controllers[wrong].id(), controllers[wrong].skew.clone());
    let set_offset = |ms| {
        skew.wall_offset_ms
            .store(ms, std::sync::atomic::Ordering::Relaxed)
    };
    let sign = *scenario.rng.pick(&[-1, 1]);
    set_offset(sign * *scenario.rng.pick(&[HOUR_MS, 25 * DAY_MS, 3650 * DAY_MS]));
    scenario.count("wall-clock");
    let names_it = move |problems: &[String]| {
        let is_blamed =
            |problem: &String| problem.contains(&format!("node {id}")) && problem.contains("clock");
        matches!(problems, [only] if is_blamed(only))
    };
    for restarts in [false, true] {
        if restarts {
            scenario.restart_all(|_| ())?;
        }
        for node in NODES {
            scenario.write(node)?;
            scenario.await_status(node, "Clocks: a status that names the wrong clock", names_it)?;
        }
        check_stamps(scenario.world)?;
    }
    set_offset(0);
    for node in NODES {
        scenario.write(node)?;
        scenario.await_status(node, "Clocks: a status without problems", <[String]>::is_empty)?;
    }
    check_stamps(scenario.world)
}

fn check_stamps(world: &World) -> Result<(), Violation> {
    let began_ms = EPOCH_MS as u64;
    let plausible = began_ms - TOLERANCE_MS..=began_ms + world.now_ms() + TOLERANCE_MS;
    for controller in &world.controllers {
        for open in controller.core().iter().flat_map(|core| core.raft().replicas()) {
            let indexes = 1..=open.log_indexes().last_log;
            let entries = indexes.filter_map(|index| controller.disk.entry(open.replica_id(), index, false));
            let mut stamps = entries.filter_map(|entry| Some(batch_of(&entry)?.wall_ms));
            if let Some(stamp_ms) = stamps.find(|stamp_ms| !plausible.contains(stamp_ms)) {
                return Err(world.violation(format!(
                    "Clocks: an entry of partition {} has the time {stamp_ms}, outside {plausible:?}",
                    open.partition()
                )));
            }
        }
    }
    Ok(())
}
