//! Scenarios in which a database outlasts the absence of controllers or agents.

use checker::database::{Loss, Role};
use service_machine::workload::hook;

use super::database;
use super::failover::{assert_writable, with_laggard};
use super::world::{CUT, World};

fn role(world: &mut World, id: u64) -> Option<Role> {
    Some(world.database().status(id)?.role)
}

#[test]
fn replica_is_restarted_and_follows_without_controllers() {
    let mut world = World::running(&[database(2, 1, &[])]);
    let [primary, replica] = world.members();
    [primary, replica].into_iter().for_each(|id| world.delay(id, CUT));
    world.kill(replica, Loss::Tail);
    world.run_for(60_000);
    assert_eq!(role(&mut world, replica), Some(Role::Replica(primary)));
    assert_writable(&mut world);
    world.heal();
    world.settle();
    assert_eq!(world.journal(&["start", "stop", hook::PROMOTE]).len(), 1);
}

#[test]
fn restarted_primary_waits_for_a_controller() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let members: [u64; 3] = world.members();
    members.into_iter().for_each(|id| world.delay(id, CUT));
    world.kill(members[0], Loss::Tail);
    world.run_for(20_000);
    assert_eq!(role(&mut world, members[0]), Some(Role::Fenced));
    world.heal();
    world.settle();
    assert_ne!(world.primary(), members[0]);
}

#[test]
fn primary_that_its_replicas_reach_outlasts_its_agent() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, ..] = world.members::<3>();
    world.delay(primary, CUT);
    world.run_for(90_000);
    assert_eq!(world.journal(&[hook::FENCE, hook::PROMOTE]), [""; 0]);
    world.power_off(world.instance(primary).host, Loss::Nothing);
    world.until(|world| ![0, primary].contains(&world.primary()));
    assert_writable(&mut world);
}

/// Only the unheard replica has every write. Its agent restarts it, and it may then acknowledge more.
#[test]
fn exit_of_a_replica_does_not_count_as_a_fence() {
    let (mut world, [old, ahead, _]) = with_laggard();
    world.programs.is_firewalled = true;
    world.kill(ahead, Loss::Nothing);
    world.until(|world| world.instance(ahead).is_backing_off());
    [old, ahead].into_iter().for_each(|id| world.delay(id, CUT));
    world.run_for(60_000);
    assert_eq!(world.journal(&[hook::PROMOTE]), [""; 0]);
    assert_writable(&mut world);
}
