//! Canary updates.

use machine::outcome::Empty;
use service_machine::Spec;
use service_machine::command::{Change, Rollback, Scale};
use service_machine::spec::{Measure, Target};
use service_machine::workload::Canary;

use super::world::World;

fn update(behavior: &str, max_surge: u32, promote_after_ms: u64) -> World {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 4);
    world.settle();
    world.apply(behavior, |spec| {
        spec.scaling.min = 4;
        spec.update.max_surge = max_surge;
        spec.update.canary = Some(Canary {
            instances: 1,
            traffic_percent: 10,
            promote_after_ms,
        });
    });
    world.settle();
    world
}

fn versions(world: &World) -> Vec<u64> {
    let mut versions = world.endpoints();
    versions.sort_unstable();
    versions
}

#[test]
fn canary_gets_its_share_until_it_is_promoted() {
    for max_surge in [0, 1] {
        let mut world = update("new", max_surge, 0);
        assert_eq!(versions(&world), [1, 1, 1, 2]);
        let rollout = world.records().service.status.rollout.expect("it is waiting");
        assert_eq!((rollout.canary_weight, rollout.stable_weight), (33, 100));
        let old = world
            .records()
            .instances
            .into_iter()
            .find(|instance| instance.version == 1)
            .unwrap();
        world.drain(old.host);
        world.settle();
        assert_eq!(
            versions(&world),
            [1, 1, 1, 2],
            "a replacement does not widen the canary"
        );
        world.commit(Change::Promote(Empty {}));
        world.settle();
        assert_eq!(versions(&world), [2; 4]);
        assert!(world.propose(Change::Promote(Empty {})).is_some());
    }
}

#[test]
fn canary_is_promoted_after_a_healthy_period() {
    assert_eq!(versions(&update("new", 0, 30_000)), [2; 4]);
}

#[test]
fn failing_canary_is_rolled_back() {
    let world = update("crash", 0, 30_000);
    let all = world.records();
    assert_eq!(versions(&world), [3; 4]);
    assert_eq!(
        all.spec()
            .map(|spec| (spec.launch.command[0].as_str(), spec.update.canary.is_some())),
        Some(("good", true))
    );
}

#[test]
fn a_scale_down_leaves_a_stable_instance_until_the_update_is_complete() {
    let mut world = update("new", 0, 0);
    world.commit(Change::Scale(Scale { instances: Some(1) }));
    world.settle();
    assert_eq!(versions(&world), [1, 2]);
    world.commit(Change::Promote(Empty {}));
    world.settle();
    assert_eq!(versions(&world), [2]);
}

#[test]
fn a_scale_down_with_a_broken_version_causes_no_outage() {
    let mut world = World::new();
    world.apply("good", |spec| spec.scaling.min = 3);
    world.settle();
    world.apply("stuck", |spec| spec.scaling.min = 1);
    world.settle_with(|world| assert!(world.ready() > 0));
    assert_eq!(world.running(), 1);
}

#[test]
fn an_autoscaled_service_grows_to_make_room_for_its_canary() {
    let configure = |spec: &mut Spec| {
        spec.scaling.min = 1;
        spec.scaling.max = 3;
        spec.scaling.targets.push(Target {
            measure: Measure::Requests.into(),
            milli: 1000,
            ..Target::default()
        });
        spec.update.canary = Some(Canary {
            instances: 1,
            traffic_percent: 10,
            promote_after_ms: 0,
        });
    };
    let mut world = World::new();
    for behavior in ["good", "new"] {
        world.apply(behavior, configure);
        for _ in 0..200 {
            world.round(5000);
        }
    }
    assert_eq!(versions(&world), [1, 2]);
}

#[test]
fn a_return_to_a_later_stable_version_needs_no_canary() {
    let mut world = update("new", 0, 0);
    world.commit(Change::Promote(Empty {}));
    for version in [2, 1, 2] {
        world.commit(Change::Rollback(Rollback { version }));
        world.settle();
        assert_eq!(versions(&world), [version; 4]);
    }
}

#[test]
fn updates_with_a_surge_keep_the_instances_on_different_hosts() {
    let mut world = World::new();
    world.drain(3);
    world.drain(4);
    for release in 0..6 {
        world.apply("good", |spec| {
            spec.scaling.min = 2;
            spec.update.max_surge = 1;
            spec.update.max_unavailable = 0;
            spec.launch
                .environment
                .insert("RELEASE".to_owned(), release.to_string());
        });
        world.settle();
        let records = world.records();
        let running = records.instances.iter().filter(|instance| instance.is_serving());
        let mut hosts: Vec<u64> = running.map(|instance| instance.host).collect();
        hosts.sort_unstable();
        assert_eq!(hosts, [1, 2], "release {release}");
    }
}
