//! Volumes: retention, attachment, pinned instances and the changes that would abandon data.

use service_machine::command::{Apply, AttachVolume, Change, Restart, Scale, SetDesired, SetInstanceIntent};
use service_machine::spec::Mode;
use service_machine::workload::VolumePolicy;
use service_machine::{Desired, InstanceIntent, InstanceState, Phase, Spec, VolumeId};
use types::limits::RETAIN_DATA_MS;

use super::world::World;

fn running(change: impl FnOnce(&mut Spec)) -> World {
    let mut world = World::new();
    world.model.programs.has_no_data = false;
    world.apply("good", change);
    world.settle();
    world
}

fn stateful(instances: u32) -> impl Fn(&mut Spec) {
    move |spec| (spec.scaling.min, spec.volume) = (instances, Some(VolumePolicy::default()))
}

fn attached(world: &World) -> Vec<VolumeId> {
    let mut instances = world.records().instances;
    instances.sort_by_key(|instance| instance.ordinal);
    instances
        .iter()
        .filter_map(|instance| instance.volume_id())
        .collect()
}

fn retained(world: &World) -> Vec<VolumeId> {
    world.records().volumes.iter().map(|volume| volume.id).collect()
}

fn scale(instances: u32) -> Change {
    let instances = Some(instances);
    Change::Scale(Scale { instances })
}

#[test]
fn data_of_a_lost_host_is_retained_from_its_return_and_then_erased() {
    let mut world = running(|_| {});
    let original = attached(&world)[0];
    world.disconnect(original.host);
    world.settle_without(original.host);
    world.round(2 * RETAIN_DATA_MS);
    world.heal(original.host);
    world.settle();
    assert_eq!(retained(&world), [original]);
    world.round(RETAIN_DATA_MS - 600_000);
    assert_eq!(world.directories().len(), 2);
    world.round(600_000);
    assert_eq!((retained(&world), world.directories().len()), (vec![], 1));
}

#[test]
fn replacement_of_an_instance_that_was_loading_a_backup_loads_it_too() {
    let mut world = World::new();
    world.model.programs.has_no_data = false;
    world.apply("good", |spec| {
        stateful(1)(spec);
        spec.restore_from = "default/old/20260301T120000Z-1".to_owned();
    });
    // An agent receives an order only with the next step, so each instance is seen before it has run.
    let next_placed = |world: &mut World, after: u64| {
        let placed = (0..1000).find_map(|_| {
            world.advance(500);
            world.plan();
            let mut instances = world.records().instances.into_iter();
            instances.find(|instance| instance.id > after && instance.host != 0)
        });
        placed.expect("an instance is placed")
    };
    let first = next_placed(&mut world, 0);
    world.remove_host(first.host);
    let second = next_placed(&mut world, first.id);
    assert!(world.records().volume_to_load(&second).is_some());
    world.settle();
    let pending = world.records().service.restore.map(|restore| restore.ordinals);
    assert_eq!((world.ready(), pending), (1, Some(vec![])));
}

#[test]
fn attach_swaps_a_retained_volume_for_the_current_one() {
    let mut world = running(|spec| spec.update.max_surge = 1);
    let original = attached(&world)[0];
    world.commit(Change::Restart(Restart { restarts: 1 }));
    world.settle();
    let empty = attached(&world)[0];
    let instance = world.records().instances[0].id;
    let rejection = world
        .propose(Change::DeleteVolume(empty))
        .expect("it is attached");
    assert!(rejection.text.contains("is attached"), "{}", rejection.text);
    world.commit(Change::AttachVolume(AttachVolume {
        volume: original,
        instance,
    }));
    world.settle();
    assert_eq!(
        (attached(&world), retained(&world), world.ready()),
        (vec![original], vec![empty], 1)
    );
    world.commit(Change::DeleteVolume(empty));
    world.settle();
    assert_eq!(world.directories(), [(original.host, original.directory)]);
}

#[test]
fn deleting_a_service_erases_every_directory_first() {
    let mut world = running(stateful(3));
    world.force(scale(2));
    world.settle();
    let desired = Desired::Deleted.into();
    world.commit(Change::SetDesired(SetDesired { desired }));
    while world.records().service.status.phase() != Phase::Terminated {
        world.advance(500);
        world.plan();
    }
    assert_eq!(world.directories(), []);
}

#[test]
fn stateful_instance_waits_for_its_host() {
    let mut world = running(stateful(2));
    let before = attached(&world);
    let id = world.records().instances[0].id;
    world.host(before[0].host).name = "west".to_owned();
    world.disconnect(before[0].host);
    world.settle_without(before[0].host);
    let all = world.records();
    assert_eq!(
        (all.instances.len(), all.instances[0].state()),
        (2, InstanceState::Lost)
    );
    assert!(
        all.service
            .status
            .reason
            .contains("host west, which has its volume"),
        "{all:?}"
    );
    // The host has rebooted.
    world.crash(id);
    world.heal(before[0].host);
    world.settle();
    assert_eq!((attached(&world), world.ready()), (before, 2));
}

#[test]
fn replace_after_needs_a_ready_peer() {
    for (instances, is_replaced) in [(1, false), (2, true)] {
        let mut world = running(|spec| {
            stateful(instances)(spec);
            spec.volume.as_mut().unwrap().replace_after_ms = 40_000;
        });
        let host = attached(&world)[0].host;
        world.disconnect(host);
        world.settle_without(host);
        assert_eq!(
            world.records().instances.len(),
            instances as usize + usize::from(is_replaced)
        );
    }
}

#[test]
fn replica_on_a_removed_host_is_replaced_without_waiting() {
    for (instances, after_ms, is_replaced) in [(2, 86_400_000, true), (1, 86_400_000, false), (2, 0, false)] {
        let mut world = running(|spec| {
            stateful(instances)(spec);
            spec.volume.as_mut().unwrap().replace_after_ms = after_ms;
        });
        let host = attached(&world)[0].host;
        world.remove_host(host);
        world.settle();
        assert_eq!(world.ready() == instances as usize, is_replaced);
    }
}

#[test]
fn changes_that_abandon_the_only_copy_are_rejected() {
    let mut world = running(stateful(2));
    let apply = |change: fn(&mut Spec)| {
        let mut spec = world.records().spec().unwrap().clone();
        spec.launch.command = vec!["other".into()];
        change(&mut spec);
        Change::Apply(Box::new(Apply {
            spec,
            ..Apply::default()
        }))
    };
    let intent = InstanceIntent::Gone.into();
    let changes = [
        apply(|spec| spec.update.max_surge = 1),
        apply(|spec| spec.update.set_mode(Mode::BlueGreen)),
        apply(|spec| spec.volume = None),
        apply(|spec| (spec.scaling.min, spec.scaling.max) = (1, 1)),
        scale(1),
        Change::Instance(SetInstanceIntent { instance: 1, intent }),
    ];
    for change in changes {
        let rejection = world
            .propose(change.clone())
            .unwrap_or_else(|| panic!("{change:?}"));
        assert!(rejection.text.contains("--force"), "{}", rejection.text);
    }
    let before = attached(&world);
    world.drain(before[0].host);
    world.apply("other", stateful(2));
    world.settle();
    assert_eq!((attached(&world), world.ready()), (before, 2));
    assert!(world.records().service.status.reason.contains("only copy"));
}

#[test]
fn scaling_up_again_returns_each_ordinal_to_its_volume() {
    for rounds in [1, 100] {
        let mut world = running(stateful(3));
        let before = attached(&world);
        world.force(scale(1));
        (0..rounds).for_each(|_| _ = world.round(500));
        world.commit(scale(3));
        world.settle();
        assert_eq!(
            (attached(&world), retained(&world), world.ready()),
            (before, vec![], 3)
        );
    }
}

#[test]
fn failed_stateful_update_is_rolled_back_only_if_allowed() {
    for (allowed, version) in [(false, 2), (true, 3)] {
        let mut world = running(stateful(2));
        world.apply("crash", |spec| {
            stateful(2)(spec);
            spec.update.rollback_data = allowed;
            spec.restarts.max = Some(5);
        });
        world.settle();
        let service = world.records().service;
        assert_eq!(service.version, version);
        assert_eq!(service.status.reason.contains("not rolled back"), !allowed);
    }
}

#[test]
fn a_volume_returns_after_a_scale_down_during_an_update() {
    let mut world = running(stateful(3));
    let original = attached(&world);
    let held = |spec: &mut Spec| {
        stateful(3)(spec);
        spec.plan = crate::change::tests::rules(&["1 instances", "approve rest"], 0);
    };
    world.apply("new", held);
    world.settle();
    for instances in [0, 2] {
        world.force(scale(instances));
        world.settle();
        world.commit(scale(3));
        world.settle();
        assert_eq!(attached(&world), original);
        let instances = world.records().instances;
        let updated = instances.iter().find(|instance| instance.ordinal == 2).unwrap();
        assert_eq!(updated.version, 2, "the old version must not start on its data");
    }
}
