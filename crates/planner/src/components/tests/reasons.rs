//! What the status says about a database that takes no writes, and the history about its changes of primary.

use checker::database::Loss;
use service_machine::command::{Change, Restart};
use service_machine::group::RolePhase;
use service_machine::workload::hook;
use service_machine::{Health, InstanceState, PRIMARY_DOWN, ReasonKind};

use super::failover::assert_blocked;
use super::world::{CUT, World};
use super::{database, shard};

fn reason(world: &World) -> &str {
    &world.records.service.status.reason
}

#[test]
fn dead_primary_that_cannot_be_replaced_is_named_and_does_not_count_as_ready() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, dead, _] = world.members();
    for id in [primary, dead] {
        world.power_off(world.instance(id).host, Loss::Nothing);
    }
    world.run_for(8000);
    assert_eq!(world.group().replication.phase(), RolePhase::Serving);
    let expected = format!("the primary {} is down", world.name(primary));
    assert!(reason(&world).contains(&expected), "{}", reason(&world));
    assert_eq!(world.records.service.status.health(), Health::NoneReady);
    assert_eq!(world.instance(primary).text, PRIMARY_DOWN);
    world.heal();
    world.settle();
    assert_eq!(world.instance(primary).text, "");
    assert_eq!(reason(&world), "");
}

#[test]
fn silent_primary_that_a_replica_reaches_is_not_called_down() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, other, _] = world.members();
    for id in [primary, other] {
        world.delay(id, CUT);
    }
    world.run_for(8000);
    assert!(!reason(&world).contains("is down"), "{}", reason(&world));
    assert_eq!(world.records.service.status.health(), Health::Degraded);
}

#[test]
fn deposed_primary_is_not_ready_under_a_leader_that_never_heard_from_it() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, slow, _] = world.members();
    world.programs.hanging.insert((world.name(slow), hook::FENCE));
    world.power_off(world.instance(primary).host, Loss::Nothing);
    world.crash_controller();
    world.until(|world| world.instance(primary).state() != InstanceState::Ready);
    assert_eq!(world.instance(primary).state(), InstanceState::NotReady);
    world.heal();
    world.settle();
}

#[test]
fn commits_that_wait_after_a_forced_promotion_are_explained() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [old, survivor, other] = world.members();
    for id in [old, other] {
        world.power_off(world.instance(id).host, Loss::Nothing);
    }
    assert_blocked(&mut world);
    let term = world.group().replication.term;
    world.database().force(term);
    assert_eq!(world.switchover(shard(0), survivor, true), None);
    world.until(|world| world.primary() == survivor);
    world.run_for(1000);
    let expected = "needs acknowledgements from 1 of its replicas, and 0 can be reached";
    assert!(reason(&world).contains(expected), "{}", reason(&world));
    let host = world.instance(other).host;
    world.host(host).is_off = false;
    world.run_for(5000);
    assert!(!reason(&world).contains("commits"), "{}", reason(&world));
}

#[test]
fn single_instance_that_has_lost_its_data_names_the_remedy() {
    for loss in [Loss::Nothing, Loss::Everything] {
        let mut world = World::running(&[database(1, 0, &[])]);
        let [only] = world.members();
        world.programs.hanging.insert((world.name(only), hook::PROMOTE));
        world.kill(only, loss);
        world.run_for(8000);
        assert_eq!(world.group().replication.phase(), RolePhase::Promoting);
        let names_remedy = reason(&world).contains("holdfast service backup restore")
            && world.records.service.status.reason_kind() == ReasonKind::NoPrimary;
        assert_eq!(names_remedy, loss == Loss::Everything, "{}", reason(&world));
    }
}

fn last_change(world: &World) -> &str {
    let changes = &world.group().replication.changes;
    changes.last().map_or("", |change| &change.reason)
}

#[test]
fn switchover_is_attributed_to_the_eviction_or_the_operator() {
    let mut world = World::running(&[database(3, 1, &[])]);
    assert!(!world.admit(world.primary()).allowed);
    world.run_for(5000);
    assert_eq!(last_change(&world), "switchover before the primary is evicted");
    assert_eq!(world.switchover(shard(0), 0, false), None);
    world.run_for(5000);
    assert_eq!(last_change(&world), "switchover requested by an operator");
}

#[test]
fn planned_restart_of_a_single_instance_is_not_recorded_as_a_crash() {
    let mut world = World::running(&[database(1, 0, &[])]);
    let [only] = world.members();
    world.commit(Change::Restart(Restart { restarts: 1 }));
    world.settle();
    let change = last_change(&world);
    assert!(change.contains("stopped as planned"), "{change}");
    world.kill(only, Loss::Nothing);
    world.run_for(8000);
    let change = last_change(&world);
    assert!(change.contains("process ended"), "{change}");
}
