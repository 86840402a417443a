//! The state machine's check of commands and steps, whichever path a change takes.

use checker::database::Loss;
use machine::testing::SPACE;
use service_machine::change::PlanControl;
use service_machine::command::{AttachVolume, Cancel, Rollback};
use service_machine::group::{RolePhase, Stage};
use service_machine::safety::SafetyCheck;
use service_machine::workload::Component;
use service_machine::{
    Cause, Change, Desired, Event, Family, GroupStep, InstanceIntent, InstanceState, Reconcile,
    ServiceCommand, Spec, Step, read,
};

use super::world::{World, apply};
use super::{database, shard};
use crate::change::tests::control;

fn sharded(shards: u32, instances: u32, acks: u32) -> Component {
    Component {
        shards,
        ..database(instances, acks, &[])
    }
}

fn file(component: Component) -> Change {
    apply(Spec {
        components: vec![component],
        ..Spec::default()
    })
}

#[test]
fn every_way_back_from_lower_acks_is_refused() {
    let mut world = World::running(&[database(5, 2, &[])]);
    let mut lowered = database(5, 1, &[]);
    lowered.spec.launch.command = vec!["second".to_owned()];
    world.apply(&[lowered]);
    world.until(|world| world.records.service.status.rollout.is_some());
    let rollout = world.records.service.status.rollout.as_ref();
    let operation = rollout.expect("it has begun").operation;
    for change in [
        control(PlanControl::Abort),
        Change::Cancel(Cancel { operation }),
        Change::Rollback(Rollback { version: 0 }),
        file(database(5, 2, &[])),
    ] {
        let refusal = world.propose(change.clone()).unwrap_or_default();
        assert!(
            refusal.text.contains("raising `acks` of db from 1 to 2"),
            "{change:?}"
        );
    }
    world.settle();
    assert_eq!(world.records.service.version, 2);
}

#[test]
fn a_volume_is_not_attached_to_a_group_that_is_electing_its_primary() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, replaced, other] = world.members();
    world.set_intent(replaced, InstanceIntent::Gone);
    world.settle();
    let volume = world.records.volumes[0].id;
    let host = world.instance(primary).host;
    world.power_off(host, Loss::Nothing);
    world.hosts.remove(&host);
    world.until(|world| world.group().replication.phase() == RolePhase::Fencing);
    let attach = Change::AttachVolume(AttachVolume {
        volume,
        instance: other,
    });
    let refusal = world.propose(attach).unwrap_or_default();
    assert!(refusal.text.contains("would overwrite the volume"), "{refusal:?}");
}

#[test]
fn the_token_for_one_shard_does_not_abandon_another() {
    let mut world = World::running(&[sharded(3, 1, 0)]);
    let refusal = world.propose(file(sharded(2, 1, 0))).unwrap_or_default();
    let (_, token) = refusal.text.split_once("--force=").expect("it has a token");
    let accepted = u32::from_str_radix(&token[..8], 16).expect("a token");
    let forced = |shards| ServiceCommand {
        check: Some(SafetyCheck {
            accepted,
            ..SafetyCheck::default()
        }),
        ..file(sharded(shards, 1, 0)).into()
    };
    let refusal = world.propose(forced(1)).unwrap_or_default();
    assert!(refusal.text.contains("db-1-0"), "{refusal:?}");
    world.commit(forced(2));
    world.settle();
}

#[test]
fn a_command_from_an_earlier_log_keeps_its_refusal() {
    let mut world = World::running(&[sharded(2, 1, 0)]);
    world.format = Some(machine::command::BATCH_FORMAT);
    let expected = "removing a shard without a `shard_remove` hook would abandon the data of db-1-0; pass --force to \
                    proceed and leave the data behind as a retained volume";
    assert_eq!(
        world.propose(file(sharded(1, 1, 0))).unwrap_or_default().text,
        expected
    );
}

/// Commits a step in which `harm` has changed shard 1 and a harmless change shard 0. Returns the event about the dropped part.
fn drop_step(mut world: World, harm: impl Fn(&World, &mut GroupStep)) -> String {
    let before = world.records.clone();
    let [mut harmless, mut harmful] = [0, 1].map(|number| GroupStep {
        group: before.groups[&shard(number)].clone(),
        ..GroupStep::default()
    });
    harmless.group.status.reason = "noted".to_owned();
    harm(&world, &mut harmful);
    let step = Step {
        epoch: before.service.owner.as_ref().map_or(0, |owner| owner.epoch),
        generation: before.service.generation,
        ..Step::default()
    };
    world.commit(Change::Reconcile(Box::new(Reconcile {
        step,
        groups: vec![harmless, harmful],
        ..Reconcile::default()
    })));
    assert_eq!(world.records.groups[&shard(0)].status.reason, "noted");
    assert_eq!(world.records.groups[&shard(1)], before.groups[&shard(1)]);
    assert_eq!(world.records.instances, before.instances);
    let events: Vec<Event> = read::all(&world.state.view, SPACE, Family::Event).expect("it is in memory");
    let dropped = events
        .into_iter()
        .find(|event| event.text.starts_with("step dropped"));
    dropped.expect("an event says why").text
}

#[test]
fn a_dangerous_step_is_dropped_for_its_group_only() {
    let running = |instances, acks| World::running(&[sharded(2, instances, acks)]);
    let primary = |world: &World, step: &GroupStep| world.instance(step.group.replication.primary).clone();

    let event = drop_step(running(2, 0), |world, step| {
        let mut instance = primary(world, step);
        instance.set_state(InstanceState::Terminating);
        instance.set_cause(Cause::Requested);
        step.instances.push(instance);
    });
    assert!(event.contains("would stop before it has handed over"), "{event}");

    let event = drop_step(running(3, 1), |_, step| {
        step.group.replication.members.truncate(2)
    });
    assert!(event.contains("would no longer wait for a member"), "{event}");

    let event = drop_step(running(1, 0), |world, step| {
        let mut instance = primary(world, step);
        instance.set_intent(InstanceIntent::Gone);
        step.instances.push(instance);
    });
    assert!(event.contains("has the only copy"), "{event}");

    let event = drop_step(running(1, 0), |_, step| step.group.set_stage(Stage::Removed));
    assert!(event.contains("would start again without its data"), "{event}");
}

#[test]
fn a_step_cannot_erase_a_retained_volume() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [_, replaced, _] = world.members();
    world.set_intent(replaced, InstanceIntent::Gone);
    world.settle();
    let before = world.records.clone();
    let mut volume = before.volumes[0].clone();
    volume.released = true;
    world.commit(Change::Reconcile(Box::new(Reconcile {
        step: Step {
            epoch: before.service.owner.as_ref().map_or(0, |owner| owner.epoch),
            generation: before.service.generation,
            ..Step::default()
        },
        volumes: vec![volume],
        ..Reconcile::default()
    })));
    assert_eq!(world.records.volumes, before.volumes);
}

/// The ledger checks the rows.
#[test]
fn an_asynchronous_group_keeps_its_rows_when_all_members_stop() {
    for pauses in [false, true] {
        let mut world = World::running(&[database(2, 0, &[])]);
        let [primary, replica] = world.members();
        world.stalled.insert(replica);
        world.run_for(1000);
        if pauses {
            world.set_desired(Desired::Paused);
        } else {
            world.set_intent(replica, InstanceIntent::Offline);
            world.set_intent(primary, InstanceIntent::Offline);
        }
        world.until(|world| world.database().running().is_empty());
        world.heal();
        world.set_desired(Desired::Running);
        for member in [replica, primary] {
            world.set_intent(member, InstanceIntent::Same);
            world.run_for(5000);
        }
        world.settle();
        let primary = world.primary();
        assert!(world.database().is_complete(primary));
    }
}
