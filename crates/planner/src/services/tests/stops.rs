//! Tests for the per-service and per-host limits on concurrent stops.

use service_machine::InstanceState::*;
use service_machine::command::{Change, SetDesired};
use service_machine::{Cause, Desired, InstanceIntent, InstanceState, Phase};

use super::scene::{NOW_MS, Scene};
use super::world::World;
use crate::services::{ObservedHost, ProcessStatus};

/// Creates instances on host 1 that have been in these states for a long time.
fn with_states(states: &[InstanceState]) -> Scene {
    let mut scene = Scene::new(states.len() as u32);
    for state in states {
        let instance = scene.add(*state);
        instance.since_ms = 0;
        instance.has_run = true;
        let id = instance.id;
        if *state == Starting {
            scene.report(id, ProcessStatus::Running { ready: false });
        }
    }
    scene.hosts.insert(2, ObservedHost::default());
    scene
}

#[test]
fn host_stop_limit_applies_to_every_cause() {
    let check = |states: &[InstanceState], change: &dyn Fn(&mut Scene), expected: &[InstanceState]| {
        let mut scene = with_states(states);
        scene.limits.stopping_on_host = 2;
        change(&mut scene);
        assert_eq!(scene.states()[..states.len()], *expected, "{states:?}");
        // The planner polls, because it is not notified when another service's instances have stopped.
        assert_eq!(scene.plan().wake_ms, Some(NOW_MS + 1000), "{states:?}");
    };
    let none = |_: &mut Scene| {};
    let set_desired = |desired: Desired| move |scene: &mut Scene| scene.records.service.set_desired(desired);
    check(
        &[Draining, Draining, Draining],
        &none,
        &[Terminating, Terminating, Draining],
    );
    check(
        &[Starting, Starting, Starting],
        &none,
        &[Terminating, Terminating, Starting],
    );
    for desired in [Desired::Paused, Desired::Deleted] {
        check(
            &[NotReady, NotReady, NotReady],
            &set_desired(desired),
            &[Terminating, Terminating, NotReady],
        );
    }
    // Stops already in flight count, whichever service they belong to.
    check(
        &[Terminating, Draining, Draining],
        &none,
        &[Terminating, Terminating, Draining],
    );
    let others = |scene: &mut Scene| scene.hosts.get_mut(&1).expect("it exists").stopping = 1;
    check(&[Draining, Draining], &others, &[Terminating, Draining]);
}

#[test]
fn stop_limit_is_per_host() {
    let mut scene = with_states(&[Draining, Draining, Draining]);
    scene.limits.stopping_on_host = 1;
    scene.records.instances[2].host = 2;
    assert_eq!(scene.states(), [Terminating, Draining, Terminating]);
}

#[test]
fn service_stop_limit_is_lifted_when_all_instances_stop() {
    for (desired, last) in [(Desired::Running, Draining), (Desired::Paused, Terminating)] {
        let mut scene = with_states(&[Terminating, Draining, Draining]);
        scene.limits.stopping = 2;
        scene.records.service.set_desired(desired);
        assert_eq!(scene.states(), [Terminating, Terminating, last], "{desired:?}");
    }
}

#[test]
fn unlaunched_instance_does_not_count_against_stop_limit() {
    let mut scene = with_states(&[Terminating, Draining]);
    scene.limits.stopping_on_host = 1;
    scene.records.instances[0].set_cause(Cause::Launch);
    assert_eq!(scene.states()[..2], [Terminating, Terminating]);
}

#[test]
fn delayed_stop_counts_one_failure() {
    let mut scene = with_states(&[Starting]);
    scene.limits.stopping_on_host = 0;
    assert_eq!(scene.next(), scene.records.instances);
    scene.limits.stopping_on_host = 1;
    assert_eq!(scene.next()[0].failures_ms, [NOW_MS]);
}

#[test]
fn instances_waiting_to_stop_count_against_surge() {
    let before = [Starting, Starting, Ready, Ready];
    let mut scene = with_states(&before);
    for removed in &mut scene.records.instances[..2] {
        removed.since_ms = NOW_MS;
        removed.set_intent(InstanceIntent::Gone);
    }
    scene.limits.stopping_on_host = 0;
    let update = scene.update();
    update.update.max_unavailable = 0;
    update.update.max_surge = 1;
    let states = scene.states();
    assert_eq!(states[..4], before);
    assert_eq!(states[4..], [Pending], "only one surge instance is added");
}

/// Returns the highest number of instances in these states on any host.
fn max_per_host(world: &World, states: &[InstanceState]) -> usize {
    let all = world.records();
    let on = |host: u64| {
        let on_host = all.instances.iter().filter(|instance| instance.host == host);
        on_host
            .filter(|instance| states.contains(&instance.state()))
            .count()
    };
    (1..=4).map(on).max().unwrap_or(0)
}

#[test]
fn host_limits_hold_across_owner_changes() {
    let mut world = World::new();
    world.skip_most_checks();
    world.apply("good", |spec| spec.scaling.min = 200);
    let mut busiest = (0, 0);
    for (desired, phase) in [
        (Desired::Running, Phase::Running),
        (Desired::Deleted, Phase::Terminated),
    ] {
        let desired = desired as i32;
        world.commit(Change::SetDesired(SetDesired { desired }));
        for owner in 0..200 {
            world.claim(&format!("owner {owner}"));
            world.advance(100);
            world.plan();
            let now = (
                max_per_host(&world, &[Provisioning, Starting]),
                max_per_host(&world, &[Terminating]),
            );
            busiest = (busiest.0.max(now.0), busiest.1.max(now.1));
        }
        assert_eq!(world.records().service.status.phase(), phase);
    }
    assert_eq!(busiest, (16, 16));
}

#[test]
fn stop_survives_the_loss_of_the_host() {
    for is_stateful in [false, true] {
        let mut scene = Scene::new(1);
        scene.spec().volume = is_stateful.then(Default::default);
        let instance = scene.add(Terminating);
        instance.unreachable_since_ms = 1;
        instance.has_run = true;
        instance.set_cause(Cause::Requested);
        scene.hosts.get_mut(&1).expect("it exists").unreachable = true;
        scene.records.instances[0] = scene.next().remove(0);
        assert_eq!(scene.records.instances[0].state(), Lost);
        assert!(!crate::services::assignments(&scene.records, 1)[0].should_run);

        scene.hosts.insert(1, ObservedHost::default());
        scene.report(1, crate::services::ProcessStatus::Stopped);
        for expected in [Terminating, Pending] {
            let next = scene.next().remove(0);
            assert_eq!((next.state(), next.cause()), (expected, Cause::Requested));
            assert!(next.failures_ms.is_empty(), "{next:?}");
            scene.records.instances[0] = next;
        }
    }
}
