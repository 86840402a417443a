//! Scenarios in which a shard is removed while one of its instances is lost.

use checker::database::Loss;
use service_machine::workload::Component;
use service_machine::{Health, InstanceState};

use super::component;
use super::world::World;

fn web(shards: u32, command: &str) -> [Component; 1] {
    let mut web = component("web", 2, &[]);
    web.shards = shards;
    web.spec.launch.command = vec![command.to_owned()];
    [web]
}

/// Two shards, of which the second has an instance that is lost and has been replaced.
fn with_lost_instance() -> World {
    let mut world = World::running(&web(2, "first"));
    let victim = world
        .records
        .instances
        .iter()
        .find(|instance| instance.shard == 1);
    let victim = victim.cloned().expect("an instance");
    world.power_off(victim.host, Loss::Tail);
    world.until(|world| world.instance(victim.id).state() == InstanceState::Lost);
    world.run_for(5000);
    world
}

#[test]
fn an_update_that_removes_the_shard_becomes_stable() {
    let mut world = with_lost_instance();
    world.apply(&web(1, "second"));
    world.until(|world| world.records.service.status.last_good == 2);
    world.until(|world| world.records.plans.iter().all(|plan| !plan.is_open()));
    world.heal();
    world.settle();
    assert_eq!(world.records.groups.len(), 1);
}

#[test]
fn the_shard_can_be_added_again() {
    let mut world = with_lost_instance();
    world.apply(&web(1, "first"));
    world.run_for(10_000);
    world.apply(&web(2, "first"));
    world.run_for(10_000);
    let serving = world
        .records
        .instances
        .iter()
        .filter(|instance| instance.is_serving());
    assert_eq!(
        (serving.count(), world.records.service.status.health()),
        (4, Health::Ready)
    );
    world.heal();
    world.settle();
}
