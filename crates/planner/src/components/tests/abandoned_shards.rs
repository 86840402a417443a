//! Scenarios in which the removal of shards without a `shard_remove` hook is taken back. The fixture checks that no
//! acknowledged write is lost.

use checker::database::Loss;
use service_machine::change::PlanControl;
use service_machine::policy::{Budgets, Freeze, GuardPolicy, Quantity, WindowLimit};
use service_machine::workload::{Component, hook};
use service_machine::{Change, Desired, Group, InstanceState, ServiceCommand, Spec};

use super::random::for_each_seed;
use super::world::{World, apply};
use super::{component, database, shard};
use crate::change::tests::{control, history};

fn sharded(shards: u32, acks: u32) -> Component {
    Component {
        shards,
        ..database(3, acks, &[])
    }
}

/// Lets one instance of the service stop at a time.
fn one_at_a_time() -> GuardPolicy {
    let total = Some(Quantity {
        value: 1,
        percent: false,
    });
    GuardPolicy {
        max_unavailable: Some(Budgets {
            total,
            ..Budgets::default()
        }),
        ..GuardPolicy::default()
    }
}

fn force(world: &mut World, components: &[Component]) {
    let change: Option<Change> = Some(apply(Spec {
        components: components.to_vec(),
        ..Spec::default()
    }));
    world.commit(ServiceCommand {
        change,
        force: true,
        ..ServiceCommand::default()
    });
}

fn ids(world: &World) -> Vec<u64> {
    let instances = world.records.instances.iter();
    instances.map(|instance| instance.id).collect()
}

fn until_stopped(world: &mut World, count: usize) {
    world.until(|world| world.journal(&["stop"]).len() >= count);
}

#[test]
fn abort_restarts_nothing_that_the_guard_has_kept_running() {
    let mut world = World::running(&[sharded(3, 1)]);
    let before = ids(&world);
    force(&mut world, &[sharded(1, 1)]);
    world.set_policy(GuardPolicy {
        freezes: vec![Freeze {
            until_wall_ms: u64::MAX,
            ..Freeze::default()
        }],
        ..GuardPolicy::default()
    });
    world.run_for(10_000);
    assert!(!world.records.groups[&shard(2)].is_discoverable());
    world.commit(control(PlanControl::Abort));
    world.settle();
    assert_eq!(ids(&world), before);
    assert_eq!(world.journal(&["start", "stop"]), [""; 0]);
    assert!(world.records.groups[&shard(2)].is_discoverable());
    assert_eq!(history(&world.records), ["reshard aborted", "reshard done"]);
}

#[test]
fn abort_keeps_every_shard_until_the_last_instance_has_stopped() {
    for (acks, stopped) in [0, 1].into_iter().flat_map(|acks| (1..6).map(move |n| (acks, n))) {
        let mut world = World::running(&[sharded(3, acks)]);
        let before = ids(&world);
        world.set_policy(one_at_a_time());
        force(&mut world, &[sharded(1, acks)]);
        until_stopped(&mut world, stopped);
        world.commit(control(PlanControl::Abort));
        world.settle();
        assert_eq!(ids(&world), before, "after {stopped} stops");
        assert_eq!(world.records.volumes, []);
    }
}

#[test]
fn a_component_that_is_applied_again_keeps_its_instances() {
    let both = [sharded(2, 1), component("web", 2, &[])];
    for kept in both.chunks(1) {
        let mut world = World::running(&both);
        let before = ids(&world);
        world.set_policy(one_at_a_time());
        force(&mut world, kept);
        until_stopped(&mut world, 1);
        world.apply(&both);
        world.settle();
        assert_eq!(ids(&world), before);
    }
}

#[test]
fn a_member_that_is_lost_in_the_removal_returns_to_its_shard() {
    let mut world = World::running(&[sharded(2, 1)]);
    let before = ids(&world);
    let lost = world.records.groups[&shard(1)].replication.primary;
    world.set_policy(one_at_a_time());
    world.power_off(world.instance(world.primary()).host, Loss::Tail);
    world.power_off(world.instance(lost).host, Loss::Tail);
    world.until(|world| world.instance(lost).state() == InstanceState::Lost);
    force(&mut world, &[sharded(1, 1)]);
    world.run_for(5000);
    world.apply(&[sharded(2, 1)]);
    world.run_for(5000);
    world.heal();
    world.settle();
    assert_eq!(ids(&world), before);
}

#[test]
fn a_removal_that_is_not_taken_back_ends_and_retains_the_volumes() {
    let mut world = World::running(&[sharded(3, 1)]);
    world.set_policy(one_at_a_time());
    force(&mut world, &[sharded(1, 1)]);
    world.settle();
    assert_eq!((world.records.groups.len(), world.records.volumes.len()), (1, 6));
    assert_eq!(history(&world.records), ["reshard done"]);
}

#[test]
fn a_service_can_be_deleted_in_the_removal() {
    let mut world = World::running(&[sharded(3, 1)]);
    world.set_policy(one_at_a_time());
    force(&mut world, &[sharded(1, 1)]);
    until_stopped(&mut world, 2);
    world.set_desired(Desired::Deleted);
    world.until(|world| world.records.groups.is_empty() && world.directories() == 0);
}

#[test]
fn a_removal_can_be_taken_back_among_random_events() {
    for_each_seed(0..40, |run| {
        run.components[0].shards = 2;
        run.components[0].spec.hooks.remove(hook::SHARD_REMOVE);
        run.world.apply(&run.components);
        run.world.settle();
        let full = run.components.clone();
        let mut reduced = full.clone();
        reduced[0].shards = 1;
        if run.random.once_in(2) {
            run.change();
            run.world.run_for(run.random.pick(&[100, 700, 1500]));
        }
        run.components = full;
        let instances = Some(Quantity {
            value: run.random.pick(&[1, 2]),
            percent: false,
        });
        run.world.set_policy(GuardPolicy {
            rate: Some(WindowLimit {
                instances,
                window_ms: 60_000,
            }),
            ..one_at_a_time()
        });
        force(&mut run.world, &reduced);
        for _ in 0..3 {
            run.world.run_for(run.random.pick(&[100, 400, 1500, 10_000]));
            if run.random.once_in(3) {
                run.fault(false);
            }
        }
        let group = run.world.records.groups.get(&shard(1));
        let is_cancelled = group.is_some_and(Group::is_being_abandoned);
        run.world.programs.journal.clear();
        force(&mut run.world, &run.components);
        run.world.set_policy(GuardPolicy::default());
        run.recover();
        assert!(!is_cancelled || run.world.journal(&[hook::BOOTSTRAP]).is_empty());
    });
}
