//! Gates on traffic.

use service_machine::command::Change;
use service_machine::load::{Report, VersionLoad};
use service_machine::policy::{PlanRules, TrafficGate};
use service_machine::spec::Mode;
use service_machine::{OperationState, ReasonKind, Spec};

use super::world::World;
use crate::change::tests::rules;

const ONE_PERCENT: TrafficGate = TrafficGate {
    max_error_ppm: Some(10_000),
    max_error_increase_ppm: None,
    max_latency_ms: None,
    max_latency_increase_ppm: None,
    min_requests: 100,
};

/// Starts an update of four instances.
fn updating(mode: Mode, waves: &[&str], gate: TrafficGate) -> World {
    let configure = |spec: &mut Spec| {
        spec.scaling.min = 4;
        spec.update.set_mode(mode);
        spec.plan = rules(waves, 0).map(|rules| PlanRules {
            gate: Some(gate),
            ..rules
        });
    };
    let mut world = World::new();
    world.skip_most_checks();
    world.apply("old", configure);
    world.settle();
    world.apply("new", configure);
    world
}

/// Reports the requests, errors and latency in milliseconds of each routed version for two minutes.
fn serve(world: &mut World, old: [u64; 3], new: [u64; 3]) {
    for _ in 0..60 {
        world.round(2000);
        let load = |version: u64| {
            let [requests, errors, latency_ms] = if version == 2 { new } else { old };
            (
                version,
                VersionLoad {
                    requests,
                    errors,
                    latency_us: requests * latency_ms * 1000,
                },
            )
        };
        let versions = world.endpoints().into_iter().map(load).collect();
        world.commit(Change::Report(Report {
            reporter: "lb".into(),
            versions,
            ..Report::default()
        }));
    }
}

/// The text of the operation that has failed.
fn failure(world: &World) -> String {
    let operations = world.records().operations.into_iter();
    operations
        .filter(|operation| operation.state() == OperationState::Failed)
        .map(|operation| operation.text)
        .collect()
}

#[test]
fn a_ready_version_that_answers_with_errors_is_rolled_back() {
    for (mode, waves) in [
        (Mode::Rolling, &["1 instances"][..]),
        (Mode::Rolling, &[]),
        (Mode::BlueGreen, &[]),
    ] {
        let mut world = updating(mode, waves, ONE_PERCENT);
        serve(&mut world, [200, 0, 5], [200, 100, 5]);
        assert_eq!(world.endpoints(), [1; 4], "{mode:?} {waves:?}");
        assert!(
            failure(&world).contains("requests failed, and the limit is 1%"),
            "{}",
            failure(&world)
        );
    }
}

#[test]
fn too_few_requests_are_no_evidence() {
    let mut world = updating(Mode::Rolling, &["1 instances"], ONE_PERCENT);
    serve(&mut world, [200, 0, 5], [2, 2, 5]);
    assert_eq!(world.endpoints(), [1, 1, 1, 2]);
    assert_eq!(
        world.records().service.status.reason_kind(),
        ReasonKind::TooFewRequests
    );
    serve(&mut world, [200, 0, 5], [20_000, 0, 5]);
    assert_eq!(world.endpoints(), [2; 4]);
    assert_eq!(world.records().service.status.last_good, 2);
}

#[test]
fn blue_instances_stay_until_the_green_ones_have_served() {
    let mut world = updating(Mode::BlueGreen, &[], ONE_PERCENT);
    world.settle();
    assert_eq!((world.endpoints(), world.running()), (vec![2; 4], 8));
    serve(&mut world, [0; 3], [200, 1, 5]);
    assert_eq!(
        (world.records().service.status.last_good, world.running()),
        (2, 4)
    );
}

#[test]
fn relative_limits_compare_with_the_stable_instances() {
    let gate = TrafficGate {
        max_error_ppm: None,
        max_error_increase_ppm: Some(10_000),
        max_latency_increase_ppm: Some(200_000),
        ..ONE_PERCENT
    };
    for (new, cause) in [
        ([200, 21, 110], ""),
        ([200, 30, 100], "limit is 11%"),
        ([200, 20, 130], "limit is 120 ms"),
    ] {
        let mut world = updating(Mode::Rolling, &["1 instances"], gate);
        serve(&mut world, [200, 20, 100], new);
        assert_eq!(
            world.endpoints(),
            [if cause.is_empty() { 2 } else { 1 }; 4],
            "{new:?}"
        );
        assert!(failure(&world).contains(cause), "{}", failure(&world));
    }
}
