//! Tests that silence is taken for neither death, nor zero, nor health.

use std::collections::BTreeMap;

use service_machine::command::{Change, SetInstanceIntent};
use service_machine::workload::PREEMPTIBLE_LABEL;
use service_machine::{Instance, InstanceIntent, InstanceState};

use super::world::World;
use crate::services::is_cut_off;

fn first(world: &World) -> Instance {
    world.records().instances.remove(0)
}

#[test]
fn only_the_absence_of_all_or_many_regular_hosts_cuts_a_site_off() {
    let regular = BTreeMap::new();
    let preemptible = BTreeMap::from([(PREEMPTIBLE_LABEL.to_owned(), "true".to_owned())]);
    let check = |present: usize, absent: usize, vanished: usize| {
        let kinds = [
            ((&regular, false), present),
            ((&regular, true), absent),
            ((&preemptible, true), vanished),
        ];
        is_cut_off(kinds.into_iter().flat_map(|(host, count)| vec![host; count]))
    };
    assert!(check(0, 1, 0) && check(2, 3, 0));
    assert!(!check(2, 0, 3) && !check(1, 2, 0) && !check(3, 3, 0));
}

#[test]
fn instances_stay_endpoints_while_no_host_is_heard() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 3);
    world.settle();
    (1..=4).for_each(|host| world.disconnect(host));
    world.settle_with(|world| assert_eq!(world.endpoints().len(), 3));
    assert_eq!(first(&world).state(), InstanceState::Lost);
    (1..=4).for_each(|host| world.heal(host));
    world.settle_with(|world| assert_eq!(world.endpoints().len(), 3));
    assert_eq!((world.ready(), world.launches()), (3, 3));
}

#[test]
fn instance_on_an_unreachable_host_uses_the_budget_immediately() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 2);
    world.settle();
    let host = first(&world).host;
    world.disconnect(host);
    world.round(100);
    assert!(first(&world).state() == InstanceState::Ready && first(&world).is_disrupted());
    world.heal(host);
    world.round(100);
    assert!(!first(&world).is_disrupted());
}

#[test]
fn replacement_waits_for_the_lease_and_the_returning_instance_gets_no_other() {
    let mut world = World::new();
    world.apply("good", |spec| {
        spec.scaling.min = 1;
        spec.placement.host_grace_ms = 1000;
        spec.launch.on_disconnect.get_or_insert_default().stop_after_ms = 20_000;
    });
    world.settle();
    let old = first(&world);
    let stop_grace_ms = world.records().spec().expect("a spec").launch.stop_grace_ms;
    world.disconnect(old.host);
    let disconnected_ms = world.clock_ms();
    while world.launches() == 1 {
        world.round(500);
        assert!(world.clock_ms() < disconnected_ms + 60_000, "it was not replaced");
    }
    assert!(world.clock_ms() > disconnected_ms + 1000 + 20_000 + stop_grace_ms);
    world.heal(old.host);
    world.plan();
    assert_eq!(
        (first(&world).id, first(&world).state()),
        (old.id, InstanceState::Terminating)
    );
}

fn with_lease(instances: u32) -> World {
    let mut world = World::new();
    world.apply("good", |spec| {
        spec.scaling.min = instances;
        spec.launch.on_disconnect.get_or_insert_default().stop_after_ms = 5000;
    });
    world.settle();
    world
}

fn cut_off(world: &mut World, host: u64) {
    world.host(host).is_in_outage = true;
    world.disconnect(host);
}

#[test]
fn instance_with_a_lease_stops_before_it_is_moved_or_replaced() {
    let mut world = with_lease(1);
    world.drain(first(&world).host);
    world.settle_with(|world| assert!(world.running() <= 1));
    world.commit(Change::Instance(SetInstanceIntent {
        instance: first(&world).id,
        intent: InstanceIntent::Gone.into(),
    }));
    world.settle_with(|world| assert!(world.running() <= 1));
    assert_eq!((world.ready(), world.launches()), (1, 3));
}

#[test]
fn instance_with_a_lease_is_not_awaited_in_a_site_that_is_cut_off() {
    let mut world = with_lease(1);
    let host = first(&world).host;
    cut_off(&mut world, host);
    world.settle();
    assert_eq!((world.ready(), world.launches()), (1, 2));
}

#[test]
fn awaited_canary_keeps_its_place() {
    let mut world = World::new();
    for behavior in ["good", "better"] {
        world.apply(behavior, |spec| {
            spec.scaling.min = 4;
            spec.update.canary.get_or_insert_default().instances = 1;
        });
        world.settle();
    }
    let canary = world
        .records()
        .instances
        .into_iter()
        .find(|instance| instance.version == 2);
    let host = canary.expect("a canary").host;
    cut_off(&mut world, host);
    world.settle();
    world.heal(host);
    world.settle();
    assert_eq!(world.endpoints(), [1, 1, 1, 2]);
}
