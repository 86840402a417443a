//! The scenarios for *Amnesia*, *Cold quorum* and *No fork*. Each begins so that one controller alone has some writes:
//!
//! ```text
//! holder      ... acknowledges the writes, stops ................. returns in time, or after the wait
//! forgetful   ... acknowledges the writes, stops, forgets them ... starts
//! laggard     stops .............................................. starts
//! ```
//!
//! Only an earlier copy, together with a holder that stays away past the wait, may lose them. That must then be reported.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use types::{PartitionId, ReplicaId};

use super::{NODES, Scenario, WAIT_MS, has_key, wait_until_disks_are_whole};
use crate::fault::{Fault, FaultTarget, LogDamage, OLD_DISK};
use crate::world::{CrashKind, Violation, World};

/// The number of writes that the laggard misses after the copy. Each one makes the previous one's commit durable.
const WRITES: usize = 3;
/// Interval between the reads through a controller that has forked.
const READ_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
struct Roles {
    holder: usize,
    forgetful: usize,
    laggard: usize,
}

/// Lets one disk after another forget, each in another way. No write may be lost, and no operator be needed.
pub(super) fn forget_in_each_way(scenario: &mut Scenario<'_>) -> Result<(), Violation> {
    let damages = [LogDamage::LostTail, LogDamage::Corrupt, LogDamage::Missing].map(Some);
    for damage in scenario.shuffled([None, damages[0], damages[1], damages[2]]) {
        let first_key = scenario.keys + 1;
        let roles = forget(scenario, damage)?;
        let kind = *scenario.rng.pick(&[CrashKind::Killed, CrashKind::PowerLoss]);
        scenario.world.take_down(roles.holder, kind);
        // Damage is evidence of a loss, so the holder may then stay away for any time.
        if damage.is_some() && !scenario.rng.once_in(3) {
            scenario.count("long-absence");
            scenario
                .world
                .start_in_any_order(&[roles.forgetful, roles.laggard], WAIT_MS / 5);
            scenario.pause(WAIT_MS * 3 / 2)?;
            scenario.world.bring_up(roles.holder);
        } else {
            scenario.world.start_in_any_order(&NODES, WAIT_MS * 4 / 5);
        }
        wait_until_disks_are_whole(scenario.world)?;
        for key in first_key..=scenario.keys {
            check_everywhere(scenario, key)?;
        }
    }
    scenario.await_status(0, "a status without problems", <[String]>::is_empty)
}

fn check_everywhere(scenario: &mut Scenario<'_>, key: u64) -> Result<(), Violation> {
    for namespace in scenario.namespaces.clone() {
        for node in NODES {
            if !scenario.read(node, namespace, key)? {
                let text =
                    format!("Amnesia: node index {node} lacks the acknowledged key {key} of {namespace}");
                return Err(scenario.world.violation(text));
            }
        }
    }
    Ok(())
}

/// Leaves only the holder running. The forgetful disk has the `damage`, or else has returned to an earlier copy.
fn forget(scenario: &mut Scenario<'_>, damage: Option<LogDamage>) -> Result<Roles, Violation> {
    let [holder, forgetful, laggard] = scenario.shuffled(NODES);
    scenario.world.take_down(laggard, CrashKind::Killed);
    scenario.write(holder)?;
    let copy = scenario.world.disk(forgetful).copy();
    if scenario.rng.once_in(2) {
        // The holder hands over its leaderships, so the other disk also forgets terms in which it led.
        scenario.count("forgotten-term");
        scenario.world.controllers[holder].request_stop();
        scenario.pause(WAIT_MS)?;
    }
    for _ in 0..WRITES {
        scenario.write(holder)?;
    }
    scenario.count(damage.map_or(OLD_DISK, |damage| damage.name()));
    match damage {
        Some(damage) => damage.strike(scenario.world, forgetful, &mut scenario.rng),
        None => {
            scenario
                .world
                .take_down_to_forget(forgetful, CrashKind::Killed, true);
            scenario.world.disk(forgetful).return_to(copy);
        }
    }
    Ok(Roles {
        holder,
        forgetful,
        laggard,
    })
}

/// Keeps the holder away until the other two have gone on without its writes.
pub(super) fn fork(scenario: &mut Scenario<'_>) -> Result<(), Violation> {
    let roles = forget(scenario, None)?;
    let abandoned = scenario.keys;
    let held = sole_entries(scenario.world, roles.holder);
    let kind = *scenario.rng.pick(&[CrashKind::Killed, CrashKind::PowerLoss]);
    scenario.world.take_down(roles.holder, kind);
    scenario
        .world
        .start_in_any_order(&[roles.forgetful, roles.laggard], WAIT_MS / 5);
    // Until the wait has passed, the invariants excuse nothing.
    scenario.pause(WAIT_MS)?;
    scenario.world.abandon_history(Some(roles.holder));
    scenario.count("fork");
    let mut current = 0;
    // The new logs may end before the holder's, or after them.
    for _ in 0..scenario.rng.between(1, 3 * WRITES as u64) {
        current = scenario.write(roles.laggard)?;
    }
    let disagreement = keep_reading(scenario, roles.holder, [(abandoned, false), (current, true)]);
    scenario.world.bring_up(roles.holder);
    let reported = held.iter().try_for_each(|&(partition, ..)| {
        let description = format!("No fork: a status that reports the fork of partition {partition}");
        scenario.await_status(roles.laggard, &description, move |problems| {
            let expected = format!("partition {partition} has forked");
            problems.iter().any(|problem| problem.contains(&expected))
        })
    });
    let outcome = reported.and_then(|()| scenario.pause(WAIT_MS / 2));
    if let Some(text) = disagreement.take() {
        return Err(scenario.world.violation(text));
    }
    outcome?;
    for (partition, replica, index, entry) in held {
        if scenario.world.disk(roles.holder).entry(replica, index, true) != entry {
            let text = format!("No fork: the forked replica of partition {partition} has lost entry {index}");
            return Err(scenario.world.violation(text));
        }
    }
    scenario.write(roles.forgetful).map(drop)
}

/// An entry of each data partition that only this controller still has, with its replica and index. It is not the last,
/// because a commit index reaches the disk only with a later write, and an entry beyond it looks uncommitted.
fn sole_entries(world: &World, node: usize) -> Vec<(PartitionId, ReplicaId, u64, Option<Bytes>)> {
    let cores = world.controllers[node].core().into_iter();
    let replicas = cores.flat_map(|core| core.raft().replicas());
    let sole_entry = |open: raft::Replica| {
        let (replica, index) = (
            open.replica_id(),
            open.log_indexes().committed + 1 - WRITES as u64,
        );
        (
            open.partition(),
            replica,
            index,
            world.disk(node).entry(replica, index, true),
        )
    };
    let data = replicas.filter(|open| open.partition() != PartitionId::META);
    data.map(sole_entry).collect()
}

/// Reads these keys through `node` until the run ends. Returns a place for the first response that is not as expected.
fn keep_reading(
    scenario: &mut Scenario<'_>,
    node: usize,
    expected: [(u64, bool); 2],
) -> Rc<RefCell<Option<String>>> {
    let disagreement = Rc::new(RefCell::new(None));
    for namespace in scenario.namespaces.clone() {
        for (key, exists) in expected {
            let disagreement = disagreement.clone();
            scenario.world.start_client(move |client| async move {
                while has_key(&client, node, namespace, key).await != Ok(!exists) {
                    tokio::time::sleep(READ_INTERVAL).await;
                }
                let text = format!("No fork: linearizable reads disagree on key {key} of {namespace}");
                disagreement.borrow_mut().get_or_insert(text);
            });
        }
    }
    disagreement
}
