//! Tests for the instance count, scale-down order, service status and host assignments.

use service_machine::InstanceState::*;
use service_machine::schedule::Window;
use service_machine::{
    Cause, Desired, Health, Instance, InstanceIntent, InstanceState, Phase, Rollout, Status, Step,
};

use super::scene::{NOW_MS, Scene};
use crate::services::{ObservedHost, ProcessStatus, assignments};

/// Returns the status after the next step.
fn status(scene: &Scene) -> Status {
    let step = scene.step();
    step.status.unwrap_or(scene.records.service.status.clone())
}

fn with_states(count: u32, states: &[InstanceState]) -> Scene {
    let mut scene = Scene::new(count);
    for state in states {
        // A recorded failure keeps a failed instance from being brought back.
        scene.add(*state).failures_ms = vec![NOW_MS];
    }
    scene
}

#[test]
fn converged_service_has_empty_plan() {
    let scene = with_states(2, &[Ready, Ready]);
    let plan = scene.plan();
    assert_eq!((plan.step, plan.wake_ms), (None, None));
}

#[test]
fn step_carries_epoch_and_generation() {
    let step = with_states(1, &[]).step();
    let added = Instance {
        version: 1,
        ..Instance::default()
    };
    assert_eq!((step.epoch, step.generation), (3, 7));
    assert_eq!(step.instances, [added]);
    let rest = Step {
        epoch: 3,
        generation: 7,
        instances: step.instances.clone(),
        status: step.status.clone(),
        ..Step::default()
    };
    assert_eq!(step, rest, "the step contains nothing else");
}

#[test]
fn new_instances_get_lowest_free_ordinals_and_restart_count() {
    let mut scene = with_states(4, &[Ready, Ready, Lost]);
    scene.records.instances[0].set_intent(InstanceIntent::Gone);
    scene.hosts.insert(
        2,
        ObservedHost {
            unreachable: true,
            ..ObservedHost::default()
        },
    );
    scene.records.instances[2].host = 2;
    scene.records.service.restarts = 5;
    scene
        .records
        .instances
        .iter_mut()
        .for_each(|instance| instance.restarts = 5);
    let new: Vec<(u32, u64)> = scene.next()[3..]
        .iter()
        .map(|instance| (instance.ordinal, instance.restarts))
        .collect();
    assert_eq!(new, [(0, 5), (2, 5), (3, 5)]);
}

#[test]
fn least_valuable_instances_are_removed_first() {
    let states = [
        Failed,
        Terminating,
        Pending,
        Provisioning,
        Starting,
        NotReady,
        Ready,
        Ready,
    ];
    // Between equal ranks, the higher ordinal is removed first.
    let order = [0, 2, 1, 3, 4, 5, 7, 6];
    for count in 0..=states.len() {
        let mut scene = with_states(count as u32, &states);
        scene.records.instances[2].start_ms = NOW_MS + 1;
        let remaining = scene
            .next()
            .into_iter()
            .filter(|instance| instance.intent() != InstanceIntent::Gone);
        let remaining: Vec<u32> = remaining.map(|instance| instance.ordinal).collect();
        let mut last = order[states.len() - count..].to_vec();
        last.sort_unstable();
        assert_eq!(remaining, last);
    }
}

#[test]
fn busy_and_offline_instances_are_removed_last() {
    let mut scene = with_states(2, &[Ready, Ready, Offline]);
    scene.records.instances[1].job = 8;
    scene.records.instances[2].set_intent(InstanceIntent::Offline);
    assert_eq!(scene.states(), [Draining, Ready, Offline]);
}

#[test]
fn instance_follows_online_and_offline_requests() {
    for (state, intent, failures, next) in [
        (Offline, InstanceIntent::Same, 1, Pending),
        (Offline, InstanceIntent::Offline, 0, Offline),
        (Failed, InstanceIntent::Same, 1, Failed),
        (Failed, InstanceIntent::Same, 0, Pending),
        (Failed, InstanceIntent::Offline, 0, Offline),
        (Ready, InstanceIntent::Same, 0, Ready),
        (Ready, InstanceIntent::Offline, 0, Draining),
        (Starting, InstanceIntent::Offline, 0, Terminating),
    ] {
        let mut scene = with_states(1, &[state]);
        let instance = &mut scene.records.instances[0];
        instance.set_intent(intent);
        instance.failures_ms = vec![NOW_MS; failures];
        assert_eq!(
            scene.states(),
            [next],
            "{state:?}, {intent:?}, {failures} failures"
        );
    }
}

#[test]
fn lost_instance_is_reinstated_unless_its_ordinal_is_taken() {
    let mut scene = with_states(1, &[Lost]);
    assert_eq!(scene.states(), [NotReady]);
    scene.add(Ready).ordinal = 1;
    scene.spec().scaling.min = 2;
    scene.spec().scaling.max = 2;
    assert_eq!(scene.states(), [NotReady, Ready]);
    scene.records.instances[1].ordinal = 0;
    assert_eq!(scene.states()[..2], [Draining, Ready]);
    // An instance marked for removal gives up its ordinal.
    scene.records.instances[1].set_intent(InstanceIntent::Gone);
    assert_eq!(scene.states()[..2], [NotReady, Draining]);
}

#[test]
fn record_is_deleted_only_when_instance_cannot_be_running() {
    for (state, intent, host, is_dropped) in [
        (Offline, InstanceIntent::Gone, 1, true),
        (Failed, InstanceIntent::Gone, 1, true),
        (Offline, InstanceIntent::Offline, 1, false),
        (Failed, InstanceIntent::Same, 1, false),
        (Terminating, InstanceIntent::Gone, 1, false),
        // It may still be running on a host that is unreachable but not removed.
        (Lost, InstanceIntent::Gone, 2, false),
        (Lost, InstanceIntent::Same, 2, false),
        (Lost, InstanceIntent::Same, 3, true),
    ] {
        let mut scene = with_states(0, &[state]);
        // Keep the instance from being removed as surplus.
        scene.records.service.scaled = Some(u32::from(intent != InstanceIntent::Gone));
        scene.hosts.insert(
            2,
            ObservedHost {
                unreachable: true,
                ..ObservedHost::default()
            },
        );
        let instance = &mut scene.records.instances[0];
        instance.host = host;
        instance.unreachable_since_ms = if host == 1 { 0 } else { 1 };
        instance.set_intent(intent);
        let removed: &[u64] = if is_dropped { &[1] } else { &[] };
        assert_eq!(
            scene.step().removed,
            removed,
            "{state:?}, {intent:?}, host {host}"
        );
    }
}

#[test]
fn health_reflects_ready_count() {
    let check = |count: u32, states: &[InstanceState], health: Health| {
        assert_eq!(status(&with_states(count, states)).health(), health, "{states:?}");
    };
    check(2, &[Ready, Ready], Health::Ready);
    check(2, &[Ready, Starting], Health::Degraded);
    check(2, &[Starting, Starting], Health::NoneReady);
    check(0, &[], Health::Idle);
    let mut scene = with_states(3, &[Ready, Ready, Offline]);
    scene.records.instances[2].set_intent(InstanceIntent::Offline);
    assert_eq!(
        status(&scene).health(),
        Health::Ready,
        "an offline instance is not expected to be ready"
    );
    scene.records.instances[1].set_intent(InstanceIntent::Gone);
    assert_eq!(status(&scene).health(), Health::Degraded);
    scene.records.service.set_desired(Desired::Paused);
    assert_eq!(status(&scene).health(), Health::Idle);
}

#[test]
fn phase_follows_desired_and_observed_state() {
    let check = |desired: Desired, states: &[InstanceState], now: Phase, next: Phase| {
        let mut scene = with_states(states.len() as u32, states);
        scene.records.service.set_desired(desired);
        scene.records.service.status.set_phase(now);
        assert_eq!(status(&scene).phase(), next, "{desired:?}, {states:?}, {now:?}");
    };
    check(Desired::Paused, &[Ready], Phase::Running, Phase::Stopping);
    check(
        Desired::Paused,
        &[Offline, Failed],
        Phase::Stopping,
        Phase::Stopped,
    );
    check(
        Desired::Paused,
        &[Offline, Terminating],
        Phase::Stopping,
        Phase::Stopping,
    );
    // Intermediate phases are not skipped.
    check(Desired::Paused, &[Offline], Phase::Running, Phase::Stopping);
    check(Desired::Running, &[Ready], Phase::Stopped, Phase::Initializing);
    check(Desired::Running, &[Ready], Phase::Initializing, Phase::Running);
    check(Desired::Deleted, &[Ready], Phase::Running, Phase::Terminating);
    check(Desired::Deleted, &[], Phase::Running, Phase::Terminating);
    check(Desired::Deleted, &[], Phase::Terminating, Phase::Terminated);
}

#[test]
fn phase_distinguishes_first_start_update_and_rollback() {
    for (last_good, is_rollback, phase) in [
        (1, false, Phase::Updating),
        (1, true, Phase::RollingBack),
        (0, false, Phase::Initializing),
    ] {
        let mut scene = with_states(1, &[Ready]);
        let current = &mut scene.records.service.status;
        current.last_good = last_good;
        current.set_phase(if last_good == 0 {
            Phase::Registered
        } else {
            Phase::Running
        });

        current.rollout = Some(Rollout {
            to: 1,
            is_rollback,
            ..Rollout::default()
        });
        assert_eq!(status(&scene).phase(), phase);
    }
}

#[test]
fn reason_describes_first_unhealthy_instance() {
    let reason = |states: &[InstanceState], cause: Cause, text: &str| {
        let mut scene = with_states(states.len() as u32, states);
        scene.records.service.status.reason = "before".into();
        scene
            .records
            .service
            .status
            .set_reason_kind(service_machine::ReasonKind::InstanceUnready);
        // Allow no starts, so that pending instances stay pending.
        scene.limits.starting = 0;
        let last = scene.records.instances.last_mut().expect("an instance exists");
        last.set_cause(cause);
        last.text = text.into();
        last.failures_ms.push(1);
        status(&scene).reason
    };
    assert_eq!(
        reason(&[Ready, Failed], Cause::Exited, "status 1"),
        "instance 2: status 1"
    );
    assert_eq!(
        reason(&[Ready, Pending], Cause::None, "no host"),
        "instance 2: no host"
    );
    assert_eq!(reason(&[Ready, Pending], Cause::None, ""), "");
    assert_eq!(reason(&[Ready, Starting], Cause::None, ""), "before");
    assert_eq!(reason(&[Ready, Starting], Cause::None, "x"), "instance 2: x");
    assert_eq!(reason(&[Ready, Draining], Cause::Requested, "x"), "");
    assert_eq!(
        reason(&[Ready, Ready], Cause::Exited, "x"),
        "",
        "the reason is cleared once the service is healthy"
    );
}

#[test]
fn instances_stop_during_downtime() {
    const MINUTE_MS: u64 = 60_000;
    // 5 January 1970 was a Monday.
    const MONDAY_MS: u64 = 4 * 24 * 60 * MINUTE_MS;
    let check = |from_minute, until_minute, minutes: &[(u64, InstanceState)]| {
        for (minute, count) in minutes {
            let mut scene = with_states(1, &[Ready]);
            scene.spec().downtime.push(Window {
                from_minute,
                until_minute,
            });
            scene.wall_ms = MONDAY_MS + minute * MINUTE_MS + 59_999;
            assert_eq!(
                scene.states(),
                [*count],
                "{from_minute} to {until_minute}: {minute}"
            );
        }
    };
    check(
        60,
        120,
        &[
            (0, Ready),
            (59, Ready),
            (60, Draining),
            (119, Draining),
            (120, Ready),
            (10_079, Ready),
        ],
    );
    check(
        10_000,
        30,
        &[
            (9999, Ready),
            (10_000, Draining),
            (10_079, Draining),
            (10_080, Draining),
        ],
    );
    check(
        10_000,
        30,
        &[(0, Draining), (29, Draining), (30, Ready), (31, Ready)],
    );
}

#[test]
fn deletion_waits_for_instance_on_unreachable_host() {
    let mut scene = with_states(1, &[Lost]);
    scene.records.service.set_desired(Desired::Deleted);
    scene.hosts.insert(
        1,
        ObservedHost {
            unreachable: true,
            ..ObservedHost::default()
        },
    );
    assert_eq!(scene.states(), [Lost]);
}

#[test]
fn quarantined_instance_survives_pause_but_not_deletion_or_request() {
    let kept = (Quarantined, InstanceIntent::Same);
    let removed = (Terminating, InstanceIntent::Gone);
    for (desired, intent, next) in [
        (Desired::Running, InstanceIntent::Same, kept),
        (Desired::Paused, InstanceIntent::Same, kept),
        (Desired::Deleted, InstanceIntent::Same, removed),
        (Desired::Running, InstanceIntent::Gone, removed),
        (Desired::Running, InstanceIntent::Offline, removed),
        (Desired::Paused, InstanceIntent::Gone, removed),
    ] {
        let mut scene = with_states(1, &[Quarantined, Ready]);
        scene.records.service.set_desired(desired);
        scene.records.instances[0].set_intent(intent);
        let actual = scene.next().remove(0);
        assert_eq!((actual.state(), actual.intent()), next, "{desired:?}, {intent:?}");
    }
}

#[test]
fn pause_completes_once_quarantined_instance_stops() {
    let mut scene = with_states(1, &[Quarantined, Offline]);
    scene.records.service.set_desired(Desired::Paused);
    let runs = |scene: &Scene| assignments(&scene.records, 1)[0].should_run;
    assert!(runs(&scene), "the pause is not committed yet");
    scene.records.service.status = status(&scene);
    assert!(!runs(&scene));
    assert_eq!(
        status(&scene).phase(),
        Phase::Stopping,
        "the host has not reported yet"
    );
    scene.report(1, ProcessStatus::Running { ready: false });
    assert_eq!(status(&scene).phase(), Phase::Stopping);
    scene.report(1, ProcessStatus::Stopped);
    assert_eq!(status(&scene).phase(), Phase::Stopped);
    scene.records.service.status = status(&scene);
    assert!(!runs(&scene));
}

#[test]
fn host_is_assigned_only_its_own_instances() {
    let mut scene = with_states(2, &[Ready, Terminating, Ready]);
    scene.records.instances[2].host = 2;
    let assigned: Vec<(u64, u64, bool)> = assignments(&scene.records, 1)
        .iter()
        .map(|order| (order.instance.id, order.version.number, order.should_run))
        .collect();
    assert_eq!(assigned, [(1, 1, true), (2, 1, false)]);
}
