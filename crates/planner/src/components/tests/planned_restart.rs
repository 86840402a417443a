//! Failovers that need a replica which has restarted, or which cannot apply its log.

use checker::database::Loss;
use service_machine::command::Restart;
use service_machine::workload::hook;
use service_machine::{Change, InstanceState};

use super::database;
use super::failover::assert_writable;
use super::world::World;
use crate::testing::agent::PROBE;

/// Loses the primary's host just as a rolling restart stops the first replica. Returns the primary and that replica.
fn lose_primary_during_restart(position_survives: bool) -> (World, u64, u64) {
    let mut component = database(3, 1, &[]);
    component
        .spec
        .roles
        .as_mut()
        .expect("roles")
        .position_survives_restart = position_survives;
    let mut world = World::running(&[component]);
    let members = world.members::<3>();
    world.commit(Change::Restart(Restart { restarts: 1 }));
    let stopping = |world: &World| {
        members
            .into_iter()
            .find(|id| world.instance(*id).state() != InstanceState::Ready)
    };
    world.until(|world| stopping(world).is_some());
    let replica = stopping(&world).expect("a replica");
    world.power_off(world.instance(members[0]).host, Loss::Nothing);
    (world, members[0], replica)
}

#[test]
fn replica_that_was_fenced_for_its_restart_counts_in_a_failover() {
    let (mut world, old, _) = lose_primary_during_restart(true);
    world.until(|world| ![0, old].contains(&world.primary()));
    assert_writable(&mut world);
}

#[test]
fn other_restarted_replica_blocks_the_failover_and_is_named() {
    let (mut world, old, replica) = lose_primary_during_restart(false);
    world.run_for(60_000);
    assert_eq!(world.group().replication.primary, old);
    let reason = &world.group().status.reason;
    assert!(
        reason.contains(&format!("{} has not caught up", world.name(replica))),
        "{reason}"
    );
}

#[test]
fn replica_that_crashes_after_its_planned_restart_does_not_count() {
    let (mut world, old, replica) = lose_primary_during_restart(true);
    let stopped = world.instance(replica).incarnation;
    world.until(|world| world.instance(replica).incarnation > stopped);
    world.run_for(500);
    world.kill(replica, Loss::Tail);
    world.run_for(60_000);
    assert_eq!(world.group().replication.primary, old);
}

#[test]
fn asynchronous_primary_is_restarted_only_once_departing_replicas_cannot_succeed_it() {
    let mut world = World::running(&[database(3, 0, &[hook::MEMBER_LEAVE])]);
    let [primary, ..] = world.members::<3>();
    let incarnation = world.instance(primary).incarnation;
    let names = world
        .members::<3>()
        .map(|id| (world.name(id), hook::MEMBER_LEAVE));
    world.programs.hanging.extend(names);
    world.apply(&[database(1, 0, &[hook::MEMBER_LEAVE])]);
    world.run_for(1000);
    world.outdated.insert(primary);
    world.run_for(3000);
    world.programs.hanging.clear();
    world.until(|world| world.instance(primary).incarnation > incarnation);
    world.outdated.clear();
    world.settle();
    let changes = &world.group().replication.changes;
    assert!(changes.iter().all(|change| change.to == primary), "{changes:#?}");
}

#[test]
fn replica_that_is_still_applying_is_promoted_only_afterwards() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, first, second] = world.members();
    world.programs.hanging.insert((world.name(second), PROBE));
    world.power_off(world.instance(old).host, Loss::Nothing);
    world.until(|world| world.primary() == 0);
    world.programs.broken.extend([first, second]);
    world.run_for(5000);
    world.programs.hanging.clear();
    world.run_for(30_000);
    assert!(world.group().status.reason.contains("has not applied"));
    world.programs.broken.remove(&second);
    world.until(|world| world.primary() == second);
}

#[test]
fn broken_replica_vouches_for_one_that_has_as_much() {
    for is_ahead in [false, true] {
        let mut world = World::running(&[database(3, 1, &[])]);
        let [old, broken, sound] = world.members();
        world.programs.broken.insert(broken);
        world.stalled.insert(if is_ahead { sound } else { broken });
        world.run_for(1000);
        world.power_off(world.instance(old).host, Loss::Nothing);
        world.run_for(30_000);
        assert_eq!(
            world.group().replication.primary,
            if is_ahead { old } else { sound }
        );
        assert_eq!(world.group().status.reason.contains("has not applied"), is_ahead);
    }
}
