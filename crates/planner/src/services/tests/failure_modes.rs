//! Tests for failure modes known from other orchestrators, mostly state lost when a controller restarts. See
//! `docs/testing.md`.

use service_machine::command::{Change, Scale, SetDesired, SubmitJob};
use service_machine::spec::{Measure, Mode, Target};
use service_machine::{Desired, InstanceState, Phase};

use super::scene::{NOW_MS, Scene};
use super::world::World;
use crate::services::ObservedHost;

fn apply_three_instances(world: &mut World, behavior: &str, mode: Mode) {
    world.apply(behavior, |spec| {
        spec.scaling.min = 3;
        spec.update.mode = mode as i32;
        spec.restarts.max = Some(0);
    });
}

/// Applies a service that scales to one instance per job, between 1 and `max`.
fn apply_autoscaled(max: u32, world: &mut World, behavior: &str, mode: Mode) {
    world.apply(behavior, |spec| {
        spec.scaling.min = 1;
        spec.scaling.max = max;
        spec.update.mode = mode as i32;
        spec.scaling.targets.push(Target {
            measure: Measure::Jobs as i32,
            milli: 1000,
            ..Target::default()
        });
    });
}

fn ids(world: &World) -> Vec<u64> {
    world
        .records()
        .instances
        .iter()
        .map(|instance| instance.id)
        .collect()
}

/// Runs rounds, each with a new owner, until the service has been idle for a while. Calls `check` after each
/// round.
fn settle_with_owners(world: &mut World, mut check: impl FnMut(&World)) {
    world.skip_most_checks();
    let mut idle_rounds = 0;
    for owner in 0..1000 {
        world.claim(&format!("owner {owner}"));
        idle_rounds = if world.round(1000) { 0 } else { idle_rounds + 1 };
        check(world);
        if idle_rounds > 30 {
            return;
        }
    }
    panic!("the service did not settle: {:#?}", world.records());
}

/// Applies steps until the plan is empty.
fn apply_all_steps(scene: &mut Scene) {
    while let Some(step) = scene.plan().step {
        scene.records.instances = scene.next();
        scene.records.service.status = step.status.unwrap_or(scene.records.service.status.clone());
    }
}

#[test]
fn deletion_waits_for_unreachable_host_until_it_is_removed() {
    let mut scene = Scene::new(2);
    scene.add(InstanceState::Ready);
    scene.add(InstanceState::Failed);
    scene.records.service.set_desired(Desired::Deleted);
    let unreachable_host = ObservedHost {
        unreachable: true,
        ..ObservedHost::default()
    };
    scene.hosts.insert(1, unreachable_host);
    for later_ms in [0, 1_000_000_000] {
        scene.now_ms = NOW_MS + later_ms;
        apply_all_steps(&mut scene);
        assert_eq!(scene.records.service.status.phase(), Phase::Terminating);
        assert_eq!(
            scene.records.instances.len(),
            1,
            "the instance may still be running"
        );
    }
    scene.hosts.clear();
    apply_all_steps(&mut scene);
    assert_eq!(scene.records.service.status.phase(), Phase::Terminated);
    assert_eq!(scene.records.instances, []);
}

#[test]
fn deletion_completes_across_owner_changes() {
    for behavior in ["good", "crash", "missing", "stuck"] {
        let mut world = World::new();
        apply_three_instances(&mut world, behavior, Mode::Rolling);
        world.settle();
        let desired = Desired::Deleted as i32;
        world.commit(Change::SetDesired(SetDesired { desired }));
        for owner in 0..100 {
            // Each owner commits one step and dies before delivering it.
            world.plan();
            world.claim(&format!("owner {owner}"));
            world.advance(1000);
        }
        assert_eq!(
            world.records().service.status.phase(),
            Phase::Terminated,
            "{behavior}"
        );
        assert_eq!(
            (world.records().instances.len(), world.running()),
            (0, 0),
            "{behavior}"
        );
    }
}

#[test]
fn update_respects_new_versions_scaling_bounds() {
    for mode in [Mode::Rolling, Mode::BlueGreen] {
        let mut world = World::new();
        apply_autoscaled(4, &mut world, "good", mode);
        for token in 0..9 {
            let token = token.to_string();
            world.commit(Change::SubmitJob(SubmitJob {
                token,
                ..SubmitJob::default()
            }));
        }
        world.settle();
        assert_eq!(
            world.running(),
            4,
            "the load calls for nine, but the maximum is four"
        );
        apply_autoscaled(2, &mut world, "better", mode);
        let extra = if mode == Mode::BlueGreen { 2 } else { 0 };
        settle_with_owners(&mut world, |world| assert!(world.running() <= 4 + extra));
        assert_eq!((world.running(), world.ready()), (2, 2), "{mode:?}");
    }
}

#[test]
fn update_keeps_its_mode_across_owner_changes() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    apply_three_instances(&mut world, "better", Mode::BlueGreen);
    let mut peak = 0;
    settle_with_owners(&mut world, |world| {
        let status = world.records().service.status;
        assert!(
            status
                .rollout
                .is_none_or(|rollout| rollout.mode() == Mode::BlueGreen)
        );
        let served = world.endpoints();
        assert!(
            served.len() >= 3 && served.iter().all(|version| *version == served[0]),
            "{served:?}"
        );
        peak = peak.max(world.running());
    });
    assert_eq!(
        (peak, ids(&world)),
        (6, vec![4, 5, 6]),
        "all new instances ran alongside all old ones"
    );
}

#[test]
fn old_instance_restarted_during_update_keeps_its_version() {
    let mut world = World::new();
    world.apply("good", |_| {});
    world.settle();
    world.apply("stuck", |spec| spec.update.mode = Mode::BlueGreen as i32);
    world.round(100);
    world.crash(1);
    for owner in 0..20 {
        world.claim(&format!("owner {owner}"));
        world.round(1000);
    }
    let all = world.records();
    assert_eq!(all.service.version, 2);
    let old = &all.instances[0];
    assert_eq!((old.id, old.version, old.incarnation), (1, 1, 2));
    assert_eq!(old.state(), InstanceState::Ready);
}

#[test]
fn new_owner_keeps_current_version_and_never_reuses_ids() {
    let mut world = World::new();
    apply_three_instances(&mut world, "good", Mode::Rolling);
    world.settle();
    apply_three_instances(&mut world, "better", Mode::Rolling);
    world.settle();
    let before = world.records().instances;
    let launches = world.launches();
    settle_with_owners(&mut world, |_| {});
    assert_eq!((world.records().instances, world.launches()), (before, launches));
    for (instances, expected) in [(1, vec![1]), (3, vec![1, 4, 5]), (1, vec![1]), (2, vec![1, 6])] {
        let instances = Some(instances);
        world.commit(Change::Scale(Scale { instances }));
        settle_with_owners(&mut world, |_| {});
        assert_eq!(ids(&world), expected);
    }
}
