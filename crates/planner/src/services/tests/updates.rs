//! Scenario tests for updates and rollbacks.

use service_machine::command::{Cancel, Change, Rollback, SetDesired, SetInstanceIntent};
use service_machine::spec::Mode;
use service_machine::{Desired, Health, InstanceIntent, InstanceState, OperationState, Phase};

use super::world::World;

fn apply_three_instances(world: &mut World, behavior: &str, mode: Mode) {
    world.apply(behavior, |spec| {
        spec.scaling.min = 3;
        spec.update.mode = mode as i32;
        spec.update.max_failures = Some(2);
    });
}

fn versions(world: &World) -> Vec<u64> {
    let ready = world.records().instances.into_iter();
    ready
        .filter(|instance| instance.state() == InstanceState::Ready)
        .map(|instance| instance.version)
        .collect()
}

#[test]
fn rolling_update_respects_max_unavailable_and_max_surge() {
    for (unavailable, surge) in [(1, 0), (2, 0), (0, 1), (0, 2), (1, 1)] {
        let mut world = World::new();
        apply_three_instances(&mut world, "good", Mode::Rolling);
        world.settle();
        world.apply("better", |spec| {
            spec.scaling.min = 3;
            spec.update.max_unavailable = unavailable;
            spec.update.max_surge = surge;
        });
        world.settle_with(|world| {
            let ready = world.ready();
            let running = world.running();
            assert!(
                ready >= 3 - unavailable as usize,
                "{unavailable}, {surge}: {ready} ready"
            );
            assert!(
                running <= 3 + surge as usize,
                "{unavailable}, {surge}: {running} running"
            );
        });
        assert_eq!(versions(&world), [2, 2, 2], "{unavailable}, {surge}");
        assert_eq!(world.records().service.status.last_good, 2);
        let operations = world.records().operations;
        assert!(
            operations
                .iter()
                .all(|operation| operation.state() == OperationState::Done),
            "{operations:?}"
        );
    }
}

#[test]
fn good_version_replaces_failed_instances_while_one_is_offline() {
    let mut world = World::new();
    world.apply("crash", |spec| {
        spec.scaling.min = 3;
        spec.restarts.max = Some(5);
    });
    world.settle();
    world.commit(Change::Instance(SetInstanceIntent {
        instance: 3,
        intent: InstanceIntent::Offline as i32,
    }));
    world.settle();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    assert_eq!(versions(&world), [2, 2]);
}

#[test]
fn update_does_not_wait_for_offline_instances() {
    for (unavailable, surge) in [(1, 0), (0, 1)] {
        let mut world = World::new();
        apply_three_instances(&mut world, "good", Mode::Rolling);
        world.settle();
        world.commit(Change::Instance(SetInstanceIntent {
            instance: 2,
            intent: InstanceIntent::Offline as i32,
        }));
        world.settle();
        world.apply("better", |spec| {
            spec.scaling.min = 3;
            spec.update.max_unavailable = unavailable;
            spec.update.max_surge = surge;
        });
        world.settle();
        assert_eq!(versions(&world), [2, 2], "{unavailable}, {surge}");
        let status = world.records().service.status;
        assert_eq!(
            (status.last_good, status.health()),
            (2, Health::Ready),
            "{unavailable}, {surge}"
        );
    }
}

#[test]
fn host_drain_moves_instances_without_losing_capacity() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    let drained = [
        world.records().instances[0].host,
        world.records().instances[1].host,
    ];
    drained.iter().for_each(|host| world.drain(*host));
    world.settle_with(|world| {
        let ready = world.ready();
        let running = world.running();
        assert!(ready >= 3 && running <= 4, "{ready} ready, {running} running");
    });
    let instances = world.records().instances;
    assert_eq!((instances.len(), world.ready()), (3, 3));
    assert!(
        instances.iter().all(|instance| !drained.contains(&instance.host)),
        "{instances:?}"
    );
    // With every host draining there is nowhere to move, so the instances stay.
    (1..=4).for_each(|host| world.drain(host));
    world.settle_with(|world| assert_eq!(world.ready(), 3));
}

#[test]
fn blue_green_keeps_offline_instances() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    let set_intent = |intent: InstanceIntent| {
        Change::Instance(SetInstanceIntent {
            instance: 2,
            intent: intent as i32,
        })
    };
    world.commit(set_intent(InstanceIntent::Offline));
    world.settle();
    apply_three_instances(&mut world, "better", Mode::BlueGreen);
    world.settle();
    assert_eq!(versions(&world), [2, 2]);
    assert_eq!(
        world.records().service.status.last_good,
        2,
        "the rollout does not wait for the offline instance"
    );
    world.commit(set_intent(InstanceIntent::Same));
    world.settle();
    assert_eq!(versions(&world), [2, 2, 2]);
    assert!(
        world.records().instances.iter().any(|instance| instance.id == 2),
        "the offline instance keeps its id"
    );
}

#[test]
fn blue_green_switches_traffic_atomically() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    apply_three_instances(&mut world, "better", Mode::BlueGreen);
    let mut owner = 0;
    world.settle_with(|world| {
        let mut served = world.endpoints();
        served.dedup();
        assert!(served.len() == 1, "requests go to versions {served:?}");
        owner += 1;
    });
    assert!(owner > 3, "the rollout took several rounds");
    assert_eq!(versions(&world), [2, 2, 2]);
    assert_eq!(world.records().service.status.serving, 0);
}

/// The third version is applied at various points during the second one's rollout.
#[test]
fn new_version_supersedes_rollout_in_progress() {
    for (second, third) in [
        (Mode::BlueGreen, Mode::BlueGreen),
        (Mode::Rolling, Mode::BlueGreen),
        (Mode::BlueGreen, Mode::Rolling),
    ] {
        for rounds in 1..12 {
            let mut world = World::new();
            apply_three_instances(&mut world, "good", Mode::Rolling);
            world.settle();
            world.apply("better", |spec| {
                spec.scaling.min = 3;
                spec.update.mode = second as i32;
                spec.update.max_surge = 1;
            });
            for _ in 0..rounds {
                world.round(200);
            }
            apply_three_instances(&mut world, "best", third);
            let case = format!("{second:?}, {third:?} after {rounds}");
            world.settle_with(|world| {
                assert!(
                    world.endpoints().len() >= 2,
                    "{case}: requests go to {:?}",
                    world.endpoints()
                );
                assert!(world.running() <= 9, "{case}: {} running", world.running());
            });
            assert_eq!(versions(&world), [3, 3, 3], "{case}");
            assert!(
                world.records().service.last.instance <= 12,
                "{case}: {:?}",
                world.records().service.last
            );
        }
    }
}

#[test]
fn bad_version_is_rolled_back() {
    for (mode, behavior) in [
        (Mode::Rolling, "crash"),
        (Mode::Rolling, "missing"),
        (Mode::BlueGreen, "crash"),
        (Mode::BlueGreen, "stuck"),
    ] {
        let mut world = World::new();
        apply_three_instances(&mut world, "good", Mode::Rolling);
        world.settle();
        apply_three_instances(&mut world, behavior, mode);
        world.settle_with(|world| assert!(world.ready() >= 2, "{mode:?} {behavior}"));
        let all = world.records();
        // The mode is a setting, which stays.
        let good = if mode == Mode::Rolling { 1 } else { 3 };
        assert_eq!(
            (all.service.version, all.service.status.last_good),
            (good, good),
            "{mode:?} {behavior}"
        );
        assert_eq!(all.spec().expect("it exists").launch.command, ["good"]);
        assert_eq!(versions(&world), [good; 3], "{mode:?} {behavior}");
        let failed = all
            .operations
            .iter()
            .any(|instance| instance.state() == OperationState::Failed);
        assert!(failed, "{mode:?} {behavior}: {:?}", all.operations);
    }
}

#[test]
fn keep_failed_quarantines_one_instance() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    world.apply("stuck", |spec| {
        spec.scaling.min = 3;
        spec.update.max_failures = Some(1);
        spec.update.keep_failed = true;
    });
    world.settle();
    let quarantined = |world: &World| -> Vec<(u64, u64)> {
        let instances = world.records().instances.into_iter();
        let quarantined = instances.filter(|instance| instance.state() == InstanceState::Quarantined);
        quarantined
            .map(|instance| (instance.id, instance.version))
            .collect()
    };
    let before = quarantined(&world);
    assert_eq!((before.len(), before[0].1), (1, 2));
    assert_eq!(versions(&world), [3, 3, 3]);
    assert_eq!(world.running(), 4);
    // The quarantined instance survives a pause and is not restarted afterwards.
    for (desired, phase, running) in [
        (Desired::Paused, Phase::Stopped, 0),
        (Desired::Running, Phase::Running, 3),
        (Desired::Deleted, Phase::Terminated, 0),
    ] {
        let desired_value = desired as i32;
        world.commit(Change::SetDesired(SetDesired {
            desired: desired_value,
        }));
        world.settle();
        let actual = (world.records().service.status.phase(), world.running());
        assert_eq!(actual, (phase, running), "{desired:?}");
        let expected = if desired == Desired::Deleted {
            &[][..]
        } else {
            &before
        };
        assert_eq!(quarantined(&world), expected, "{desired:?}");
    }
}

#[test]
fn update_can_be_cancelled_and_rolled_back_manually() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    apply_three_instances(&mut world, "better", Mode::Rolling);
    world.round(100);
    world.round(100);
    let operation = world
        .records()
        .operations
        .last()
        .expect("the rollout has an operation")
        .id;
    world.commit(Change::Cancel(Cancel { operation }));
    world.settle();
    assert_eq!(versions(&world), [1, 1, 1]);
    world.commit(Change::Rollback(Rollback { version: 2 }));
    world.settle();
    assert_eq!(versions(&world), [2, 2, 2]);
}

#[test]
fn unchanged_launch_spec_does_not_restart_instances() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    world.apply("good", |spec| {
        spec.scaling.min = 3;
        spec.traffic.queue_size = 5;
    });
    world.settle();
    let all = world.records();
    assert!(
        all.instances
            .iter()
            .all(|instance| (instance.version, instance.incarnation) == (2, 1))
    );
}

#[test]
fn a_change_of_settings_becomes_stable_and_can_be_taken_back() {
    let mut world = World::new();
    for instances in [2, 6] {
        world.apply("good", |spec| spec.scaling.min = instances);
        world.settle();
    }
    assert_eq!(
        (world.records().service.status.last_good, world.launches()),
        (2, 6)
    );
    world.commit(service_machine::Change::Rollback(
        service_machine::command::Rollback::default(),
    ));
    world.settle();
    assert_eq!((versions(&world), world.launches()), (vec![1, 1], 6));
}

#[test]
fn instance_without_a_probe_must_stay_up_before_the_next_is_stopped() {
    let mut world = World::new();
    let without_probe = |spec: &mut service_machine::Spec| {
        spec.scaling.min = 3;
        spec.launch.probe = None;
        spec.traffic.drain_ms = Some(0);
    };
    world.apply("good", without_probe);
    world.settle();
    world.apply("better", without_probe);
    while !versions(&world).contains(&2) {
        world.round(100);
    }
    world.round(1000);
    assert_eq!(versions(&world), [1, 1, 2]);
    world.settle();
    assert_eq!(versions(&world), [2, 2, 2]);
}
