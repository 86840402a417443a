//! The state machine's check of commands and steps, whichever path a change takes.

use checker::database::{Loss, Role};
use machine::testing::SPACE;
use service_machine::change::PlanControl;
use service_machine::command::{AttachVolume, Cancel, Restart, Rollback};
use service_machine::group::{RolePhase, Stage};
use service_machine::safety::SafetyCheck;
use service_machine::workload::{Component, Election, hook};
use service_machine::{
    Cause, Change, Desired, Event, Family, GroupStep, Health, InstanceIntent, InstanceState, Reconcile,
    ServiceCommand, Spec, Step, read,
};

use super::world::{World, apply};
use super::{database, shard};
use crate::change::tests::control;
use crate::change::{Proposal, preview};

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
fn a_cancellation_takes_back_an_update_that_has_added_a_member() {
    for restarts in [true, false] {
        let mut world = World::running(&[database(3, 1, &[])]);
        let mut grown = database(4, 1, &[]);
        grown
            .spec
            .launch
            .command
            .extend(restarts.then(|| "second".to_owned()));
        world.apply(&[grown]);
        world.until(|world| world.database().running().len() == 4);
        let rollout = world.records.service.status.rollout.as_ref();
        let operation = rollout.expect("it has begun").operation;
        world.commit(Change::Cancel(Cancel { operation }));
        world.until(|world| world.records.service.version == 1);
        world.settle();
        assert_eq!(world.database().running().len(), 3);
    }
}

#[test]
fn a_cancellation_takes_back_a_new_shard_at_every_step() {
    let hooks = [hook::SHARD_ADD, hook::SHARD_REMOVE];
    for steps in 0.. {
        let mut world = World::running(&[database(2, 1, &hooks)]);
        let mut grown = database(2, 1, &hooks);
        grown.shards = 2;
        world.apply(&[grown]);
        world.until(|world| world.records.service.status.rollout.is_some());
        let last = world.steps + steps;
        world.until(|world| world.steps >= last || world.records.service.status.rollout.is_none());
        let Some(rollout) = &world.records.service.status.rollout else {
            assert!(steps > 3);
            return;
        };
        let operation = rollout.operation;
        world.commit(Change::Cancel(Cancel { operation }));
        world.until(|world| world.records.service.version == 1);
        world.settle();
        assert_eq!(world.records.groups.len(), 1, "after {steps} steps");
    }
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
fn a_fixed_number_of_shards_changes_only_by_force() {
    let fixed = |shards| Component {
        fixed_shards: true,
        ..sharded(shards, 1, 0)
    };
    let mut world = World::running(&[sharded(2, 1, 0)]);
    let refusal = world.propose(file(fixed(3))).unwrap_or_default();
    assert!(
        refusal.text.contains("from 2 to 3 shards moves no keys"),
        "{refusal:?}"
    );
    assert_eq!(world.force(file(fixed(3))), None);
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

/// The ledger checks the rows.
#[test]
fn raised_acks_do_not_vouch_for_the_rows_that_a_replica_lags_behind() {
    let mut world = World::running(&[database(2, 0, &[])]);
    let [primary, replica] = world.members();
    world.stalled.insert(replica);
    world.run_for(1000);
    world.apply(&[database(2, 1, &[])]);
    world.run_for(2000);
    assert!(world.group().replication.has_backlog());
    world.set_desired(Desired::Paused);
    world.until(|world| world.database().running().is_empty());
    world.heal();
    world.set_desired(Desired::Running);
    world.settle();
    assert_eq!(world.primary(), primary);
    assert!(world.database().is_complete(primary));
    world.until(|world| !world.group().replication.has_backlog());
}

#[test]
fn acks_do_not_fall_under_a_primary_that_has_failed_unnoticed() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let [primary, current, lagging] = world.members();
    world.stalled.insert(lagging);
    world.run_for(1000);
    let acknowledged = world.database().acknowledged().clone();
    for member in [primary, current] {
        world.power_off(world.instance(member).host, Loss::Nothing);
    }
    world.apply(&[database(3, 0, &[])]);
    world.run_for(20_000);
    assert_eq!(world.group().replication.primary, primary);
    world.heal();
    world.settle();
    assert!(world.database().acknowledged().is_superset(&acknowledged));
}

#[test]
fn a_change_of_acks_ends_only_once_the_primary_has_it() {
    let mut world = World::running(&[database(3, 1, &[])]);
    let primary = world.primary();
    world.delay(primary, 1000);
    world.apply(&[database(3, 0, &[])]);
    world.until(|world| world.records.service.status.last_good == 2);
    assert_eq!(world.database().acks(primary), 0);
}

#[test]
fn a_shard_whose_members_are_all_offline_is_not_ready() {
    let mut world = World::running(&[sharded(2, 1, 0)]);
    let member = world.records.groups[&shard(1)].replication.primary;
    world.set_intent(member, InstanceIntent::Offline);
    world.run_for(20_000);
    assert_eq!(world.records.groups[&shard(1)].status.health(), Health::Idle);
    assert_eq!(world.records.service.status.health(), Health::Degraded);
    let reason = &world.records.groups[&shard(1)].status.reason;
    assert!(reason.contains("holdfast instance online"), "{reason}");
}

/// Does what members that elect their own primary do after a restart.
fn rejoin(world: &mut World) {
    for (id, group) in &world.records.groups {
        let (database, primary) = (world.programs.ledger.shard(id), group.replication.primary);
        for member in database.running() {
            let is_fenced = database
                .status(member)
                .is_some_and(|status| status.role == Role::Fenced);
            if is_fenced && ![0, member].contains(&primary) {
                database.follow(member, primary);
            }
        }
    }
}

#[test]
fn no_self_elected_primary_changes_while_data_moves_between_shards() {
    for (from, to) in [(3, 2), (2, 3)] {
        for delay_ms in (0..3000).step_by(300) {
            let mut component = database(
                2,
                0,
                &[
                    hook::MEMBER_JOIN,
                    hook::SWITCHOVER,
                    hook::SHARD_ADD,
                    hook::SHARD_REMOVE,
                ],
            );
            component.shards = from;
            let roles = component.spec.roles.as_mut().expect("it has roles");
            roles.set_election(Election::Instances);
            let mut world = World::running(&[component.clone()]);
            world.programs.is_noisy = true;
            component.spec.launch.command = vec!["second".to_owned()];
            world.apply(&[component.clone()]);
            let edit_ms = world.now_ms() + delay_ms;
            world.until(|world| {
                rejoin(world);
                world.now_ms() >= edit_ms
            });
            component.shards = to;
            world.apply(&[component]);
            world.until(|world| {
                rejoin(world);
                let groups = world.records.groups.values();
                let mut tasks = groups.clone().flat_map(|group| &group.task);
                let moves_data =
                    tasks.any(|task| [hook::SHARD_ADD, hook::SHARD_REMOVE].contains(&&*task.hook));
                let mut phases = groups.map(|group| group.replication.phase());
                assert!(
                    !moves_data || phases.all(|phase| phase != RolePhase::Demoting),
                    "after {delay_ms} ms"
                );
                world.gap().is_none()
            });
        }
    }
}

#[test]
fn a_restart_during_the_switchover_of_a_self_elected_primary_does_not_switch_back_and_forth() {
    let mut component = database(2, 0, &[hook::MEMBER_JOIN, hook::SWITCHOVER]);
    let roles = component.spec.roles.as_mut().expect("it has roles");
    roles.set_election(Election::Instances);
    let mut world = World::running(&[component]);
    let term = world.group().replication.term;
    world.commit(Change::Restart(Restart { restarts: 1 }));
    world.until(|world| {
        rejoin(world);
        world.group().replication.phase() == RolePhase::Demoting
    });
    world.commit(Change::Restart(Restart { restarts: 2 }));
    world.until(|world| {
        rejoin(world);
        assert!(world.group().replication.term <= term + 2);
        world.gap().is_none()
    });
}

#[test]
fn putting_members_offline_never_stops_the_commits() {
    for order in [[1, 2, 0], [2, 1, 0], [1, 0, 2], [0, 2, 1]] {
        for pause_ms in [0, 300, 5000] {
            let mut world = World::running(&[database(3, 1, &[])]);
            let members: [u64; 3] = world.members();
            for index in order {
                world.set_intent(members[index], InstanceIntent::Offline);
                world.run_for(pause_ms);
            }
            world.run_for(40_000);
            let before = world.database().acknowledged().len();
            world.run_for(1000);
            assert!(
                world.database().acknowledged().len() > before,
                "{order:?}, {pause_ms} ms"
            );
            let reason = &world.group().status.reason;
            assert!(reason.contains("2 must stay ready"), "{reason}");
        }
    }
}

#[test]
fn a_plan_restarts_only_the_members_that_stay() {
    let actions = |from: u32, to: u32| {
        let world = World::running(&[database(from, 0, &[])]);
        let mut next = database(to, 0, &[]);
        next.spec.launch.command = vec!["second".to_owned()];
        let spec = Spec {
            components: vec![next],
            ..Spec::default()
        };
        let (_, dag) = preview(&world.records, Proposal::Apply(Box::new(spec.with_defaults())));
        let names: Vec<&str> = dag.steps.iter().map(|step| step.action.name()).collect();
        (names.join(" "), dag.order.join(""))
    };
    let (steps, order) = actions(3, 1);
    assert_eq!(steps, "remove remove restart");
    assert!(
        order.ends_with("the only member; no member is spare, so writes wait during a restart"),
        "{order}"
    );
    let (steps, order) = actions(1, 3);
    assert_eq!(steps, "add add switchover restart");
    assert_eq!(
        order,
        "db: grow from 1 to 3, then restart each member, the primary last"
    );
}
