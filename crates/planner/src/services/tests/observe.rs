//! Tests for the state transitions caused by host reports, timeouts and unreachable hosts.

use std::collections::BTreeMap;

use service_machine::InstanceState::*;
use service_machine::{
    Cause, Desired, HostFailure, Instance, InstanceIntent, InstanceState, MISSING_ON_HOST, Rollout,
};
use types::limits::{HOST_FAILURE_TTL_MS, HOST_FAILURES, RESTART_BUDGET_MAX};

use super::scene::{NOW_MS, Scene};
use crate::services::{ObservedHost, ProcessStatus};

const READY: ProcessStatus = ProcessStatus::Running { ready: true };
const UNREADY: ProcessStatus = ProcessStatus::Running { ready: false };

fn exited() -> ProcessStatus {
    ProcessStatus::Exited("status 1".into())
}

/// Creates a service with one desired instance, which has just entered `state`.
fn single_instance(state: InstanceState) -> Scene {
    let mut scene = Scene::new(1);
    scene.add(state);
    scene
}

#[test]
fn host_reports_drive_instance_state() {
    for (state, process, next, cause, text) in [
        (Provisioning, READY, Ready, Cause::None, ""),
        (Provisioning, UNREADY, Starting, Cause::None, ""),
        (
            Provisioning,
            ProcessStatus::Stopped,
            Provisioning,
            Cause::None,
            "",
        ),
        (
            Provisioning,
            ProcessStatus::LaunchFailed("no program".into()),
            Pending,
            Cause::Launch,
            "no program",
        ),
        (
            Provisioning,
            ProcessStatus::Rejected("no room".into()),
            Pending,
            Cause::Launch,
            "no room",
        ),
        (Starting, READY, Ready, Cause::None, ""),
        (Starting, UNREADY, Starting, Cause::None, ""),
        (
            Starting,
            ProcessStatus::Stopped,
            Pending,
            Cause::Exited,
            MISSING_ON_HOST,
        ),
        (Ready, READY, Ready, Cause::None, ""),
        (Ready, UNREADY, NotReady, Cause::None, "readiness probe failed"),
        (Ready, exited(), Pending, Cause::Exited, "status 1"),
        (NotReady, READY, Ready, Cause::None, ""),
        (NotReady, UNREADY, NotReady, Cause::None, ""),
        (Draining, READY, Draining, Cause::None, ""),
        (Draining, exited(), Terminating, Cause::Requested, ""),
        (Terminating, READY, Terminating, Cause::None, ""),
        (Terminating, ProcessStatus::Stopped, Pending, Cause::Requested, ""),
        (Quarantined, UNREADY, Quarantined, Cause::None, ""),
        // It stays quarantined whether or not it is running.
        (Quarantined, exited(), Quarantined, Cause::None, ""),
        (Lost, READY, NotReady, Cause::None, "host is reachable again"),
        (Lost, exited(), Terminating, Cause::Exited, "status 1"),
    ] {
        let mut scene = single_instance(state);
        let case = format!("{state:?}, {process:?}");
        scene.report(1, process);
        let actual = &scene.next()[0];
        assert_eq!(
            (actual.state(), actual.cause(), actual.text.as_str()),
            (next, cause, text),
            "{case}"
        );
        assert_eq!(actual.was_ready, next == Ready && state != Ready, "{case}");
    }
}

#[test]
fn report_for_older_incarnation_is_ignored() {
    let mut scene = single_instance(Ready);
    scene.report(1, exited());
    scene.records.instances[0].incarnation = 2;
    assert_eq!(scene.plan().step, None);
}

#[test]
fn later_incarnation_on_host_forces_restart() {
    for (state, next) in [
        (Provisioning, Pending),
        (Starting, Pending),
        (Ready, Pending),
        (NotReady, Pending),
        (Draining, Pending),
        (Quarantined, Quarantined),
        // For a terminating instance, "stopped" is accepted from any later incarnation.
        (Terminating, Pending),
    ] {
        let mut scene = single_instance(state);
        scene.records.instances[0].incarnation = 2;
        scene.report(1, ProcessStatus::Stopped);
        scene.records.instances[0].incarnation = 1;
        let actual = &scene.next()[0];
        assert_eq!(actual.state(), next, "{state:?}");
        assert!(
            actual.failures_ms.is_empty(),
            "{state:?}: the restart must not count as a failure"
        );
    }
}

#[test]
fn addresses_persist_until_new_ones_are_reported() {
    let at = |address: &str| BTreeMap::from([("http".to_owned(), address.to_owned())]);
    let mut scene = single_instance(Ready);
    scene.records.instances[0].addresses = at("a:1");
    scene.report(1, READY);
    assert_eq!(scene.next()[0].addresses, at("a:1"));
    scene
        .reports
        .entry(1)
        .and_modify(|report| report.addresses = at("b:2"));
    assert_eq!(scene.next()[0].addresses, at("b:2"));
}

#[test]
fn timeouts_fire_exactly_at_deadline() {
    for (state, next, cause) in [
        (Draining, Terminating, Cause::Requested),
        (Starting, Terminating, Cause::Deadline),
        (NotReady, Terminating, Cause::Probe),
    ] {
        let mut scene = single_instance(state);
        scene.report(1, ProcessStatus::Running { ready: false });
        let spec = scene.spec();
        spec.traffic.drain_ms = Some(5000);
        if let Some(probe) = &mut spec.launch.probe {
            probe.deadline_ms = 5000;
            probe.unready_timeout_ms = 5000;
        }
        scene.now_ms = NOW_MS + 4999;
        assert_eq!(scene.states()[0], state);
        assert_eq!(scene.plan().wake_ms, Some(NOW_MS + 5000), "{state:?}");
        scene.now_ms = NOW_MS + 5000;
        let actual = &scene.next()[0];
        assert_eq!(
            (actual.state(), actual.cause(), actual.since_ms),
            (next, cause, scene.now_ms),
            "{state:?}"
        );
        let failures = usize::from(cause != Cause::Requested);
        assert_eq!(actual.failures_ms.len(), failures, "{state:?}");
    }
}

#[test]
fn container_with_only_the_health_check_of_its_image_has_the_default_deadline() {
    let mut scene = single_instance(Starting);
    scene.report(1, ProcessStatus::Running { ready: false });
    let launch = &mut scene.spec().launch;
    launch.probe = None;
    launch.resolved_image = Some(Default::default());
    scene.now_ms = NOW_MS + service_machine::defaults::READY_DEADLINE_MS - 1;
    assert_eq!(scene.states()[0], Starting);
    scene.now_ms += 1;
    assert_eq!(scene.next()[0].cause(), Cause::Deadline);
}

#[test]
fn next_pass_is_scheduled_at_earliest_deadline() {
    let mut scene = Scene::new(3);
    for ago_ms in [1000, 3000, 2000] {
        scene.add(Draining).since_ms = NOW_MS - ago_ms;
    }
    scene.spec().traffic.drain_ms = Some(5000);
    assert_eq!(scene.plan().wake_ms, Some(NOW_MS + 2000));
}

#[test]
fn keep_failed_quarantines_only_one_new_instance() {
    for (keep, another, new, next) in [
        (true, false, true, Quarantined),
        (false, false, true, Terminating),
        (true, true, true, Terminating),
        (true, false, false, Terminating),
    ] {
        let mut scene = Scene::new(1);
        scene.records.service.status.rollout = new.then(|| Rollout {
            to: 1,
            ..Rollout::default()
        });
        scene.add(Starting).since_ms = 0;
        scene.report(1, ProcessStatus::Running { ready: false });
        if another {
            scene.add(Quarantined);
        }
        scene.spec().update.keep_failed = keep;
        assert_eq!(scene.states()[0], next, "{keep}, {another}, {new}");
    }
}

#[test]
fn stopped_instance_stays_stopped_only_if_desired() {
    for (intent, desired, cause, next, expected_intent) in [
        (
            InstanceIntent::Same,
            Desired::Running,
            Cause::Requested,
            Pending,
            InstanceIntent::Same,
        ),
        (
            InstanceIntent::Offline,
            Desired::Running,
            Cause::Requested,
            Offline,
            InstanceIntent::Offline,
        ),
        (
            InstanceIntent::Same,
            Desired::Paused,
            Cause::Requested,
            Offline,
            InstanceIntent::Same,
        ),
        (
            InstanceIntent::Gone,
            Desired::Running,
            Cause::Requested,
            Offline,
            InstanceIntent::Gone,
        ),
        (
            InstanceIntent::Same,
            Desired::Deleted,
            Cause::Requested,
            Offline,
            InstanceIntent::Gone,
        ),
        (
            InstanceIntent::Gone,
            Desired::Running,
            Cause::Probe,
            Offline,
            InstanceIntent::Gone,
        ),
        (
            InstanceIntent::Same,
            Desired::Running,
            Cause::Deadline,
            Pending,
            InstanceIntent::Same,
        ),
        (
            InstanceIntent::Same,
            Desired::Running,
            Cause::Probe,
            Pending,
            InstanceIntent::Same,
        ),
    ] {
        let mut scene = single_instance(Terminating);
        scene.records.service.set_desired(desired);
        let instance = &mut scene.records.instances[0];
        instance.set_intent(intent);
        instance.set_cause(cause);
        instance.failures_ms = vec![NOW_MS - 1];
        scene.report(1, ProcessStatus::Stopped);
        let actual = &scene.next()[0];
        let case = format!("{intent:?}, {desired:?}, {cause:?}");
        assert_eq!(
            (actual.state(), actual.intent()),
            (next, expected_intent),
            "{case}"
        );
        // A restart after a failure backs off. Any other restart is immediate.
        let backs_off = next == Pending && cause != Cause::Requested;
        assert_eq!(actual.start_ms > NOW_MS, backs_off, "{case}");
        assert_eq!(actual.failures_ms, [NOW_MS - 1], "{case}");
    }
}

#[test]
fn instance_stopped_for_update_resets_failures() {
    for renewed in [false, true] {
        let mut scene = single_instance(Terminating);
        let instance = &mut scene.records.instances[0];
        instance.set_cause(Cause::Requested);
        instance.failures_ms = vec![NOW_MS - 1];
        instance.start_ms = 7;
        if renewed {
            scene.update();
        }
        scene.report(1, ProcessStatus::Stopped);
        let actual = scene.next().remove(0);
        assert_eq!((actual.version, actual.start_ms), (1 + u64::from(renewed), 0));
        assert_eq!(
            actual.failures_ms.is_empty(),
            renewed,
            "only a new version resets the failures"
        );
    }
}

/// Returns an instance after it exits, given how long ago its earlier failures were.
fn after_another_failure(ago_ms: &[u64]) -> Instance {
    let mut scene = single_instance(Ready);
    let restarts = &mut scene.spec().restarts;
    restarts.max = Some(3);
    restarts.window_ms = 10_000;
    restarts.backoff_min_ms = 100;
    restarts.backoff_max_ms = 350;
    restarts.jitter_percent = Some(0);
    let instance = &mut scene.records.instances[0];
    instance.was_ready = true;
    instance.failures_ms = ago_ms.iter().map(|ago_ms| NOW_MS - ago_ms).collect();
    scene.report(1, exited());
    scene.next().remove(0)
}

#[test]
fn backoff_doubles_until_restart_budget_is_spent() {
    for (ago_ms, backoff_ms) in [
        (&[][..], 100),
        (&[9999][..], 200),
        (&[10_000][..], 100),
        (&[2, 1][..], 350),
        (&[20_000, 2, 1][..], 350),
    ] {
        let actual = after_another_failure(ago_ms);
        assert_eq!(
            (actual.state(), actual.start_ms),
            (Pending, NOW_MS + backoff_ms),
            "{ago_ms:?}"
        );
        assert!(!actual.was_ready);
    }
    let actual = after_another_failure(&[3, 2, 1]);
    assert_eq!(
        (actual.state(), actual.text.as_str()),
        (Failed, "status 1; failed 4 times, not restarting")
    );
}

#[test]
fn jitter_spreads_restarts() {
    let mut scene = Scene::new(20);
    let restarts = &mut scene.spec().restarts;
    restarts.backoff_min_ms = 10_000;
    restarts.jitter_percent = Some(20);
    for _ in 0..20 {
        scene.add(Ready);
    }
    for id in 1..=20 {
        scene.report(id, exited());
    }
    let mut starts: Vec<u64> = scene
        .next()
        .iter()
        .map(|instance| instance.start_ms - NOW_MS)
        .collect();
    assert!(starts.iter().all(|pause_ms| (8000..=10_000).contains(pause_ms)));
    starts.sort_unstable();
    starts.dedup();
    assert!(starts.len() > 15, "{starts:?}");
}

#[test]
fn long_readiness_resets_failures() {
    for (state, since_ms, failures) in [(Ready, 5000, 1), (Ready, 4999, 3), (NotReady, 5000, 3)] {
        let mut scene = single_instance(state);
        scene.spec().restarts.reset_ms = 5000;
        let instance = &mut scene.records.instances[0];
        instance.since_ms = NOW_MS - since_ms;
        instance.failures_ms = vec![NOW_MS - 8000; 2];
        scene.report(1, exited());
        assert_eq!(
            scene.next()[0].failures_ms.len(),
            failures,
            "{state:?}, {since_ms}"
        );
    }
}

#[test]
fn rejected_start_is_not_a_failure() {
    let mut scene = single_instance(Provisioning);
    scene.report(1, ProcessStatus::Rejected("no room".into()));
    let actual = scene.next().remove(0);
    assert_eq!((actual.state(), actual.failures_ms.len()), (Pending, 0));
    assert!(actual.start_ms > NOW_MS, "the retry is delayed");
}

#[test]
fn launch_timeout_replaces_instance_on_another_host() {
    let mut scene = single_instance(Provisioning);
    scene.limits.launch_timeout_ms = 5000;
    scene.records.instances[0].since_ms = NOW_MS - 4999;
    assert_eq!(scene.states(), [Provisioning]);
    assert_eq!(scene.plan().wake_ms, Some(NOW_MS + 1));
    scene.now_ms += 1;
    assert_eq!(scene.states(), [Terminating, Pending]);
    scene.hosts.get_mut(&1).expect("it exists").unreachable = true;
    assert_eq!(
        scene.states(),
        [Provisioning],
        "the launch does not time out on an unreachable host"
    );
    scene.hosts.get_mut(&1).expect("it exists").unreachable = false;
    scene.records.instances = scene.next();
    scene.records.instances[1].id = 2;
    assert_eq!(scene.next()[1].host, 0, "the same host is not tried again");
    scene.hosts.insert(2, ObservedHost::default());
    assert_eq!(scene.next()[1].host, 2);
}

#[test]
fn failure_history_is_bounded() {
    let ago_ms: Vec<u64> = (0..=RESTART_BUDGET_MAX as u64).rev().collect();
    assert_eq!(
        after_another_failure(&ago_ms).failures_ms.len(),
        RESTART_BUDGET_MAX + 1
    );
}

#[test]
fn maximum_restart_budget_can_be_exhausted() {
    let mut scene = single_instance(Ready);
    scene.spec().restarts.max = Some(RESTART_BUDGET_MAX as u32);
    scene.records.instances[0].failures_ms = vec![NOW_MS - 1; RESTART_BUDGET_MAX];
    scene.report(1, exited());
    assert_eq!(scene.states(), [Failed]);
}

#[test]
fn only_new_instances_count_as_rollout_failures() {
    for (restarts, failures) in [(0, 3), (1, 2)] {
        let mut scene = single_instance(Ready);
        scene.records.service.restarts = restarts;
        scene.records.service.status.rollout = Some(Rollout {
            to: 1,
            restarts,
            failures: 2,
            ..Rollout::default()
        });
        scene.report(1, exited());
        let status = scene.step().status.expect("the health changes");
        assert_eq!(status.rollout.map(|rollout| rollout.failures), Some(failures));
    }
}

#[test]
fn unreachable_host_gets_grace_period() {
    let mut scene = single_instance(Ready);
    scene.spec().placement.host_grace_ms = 5000;
    let unreachable_host = ObservedHost {
        unreachable: true,
        ..ObservedHost::default()
    };
    scene.hosts.insert(1, unreachable_host);
    let actual = scene.next().remove(0);
    assert_eq!((actual.state(), actual.unreachable_since_ms), (Ready, NOW_MS));
    assert_eq!(scene.plan().wake_ms, Some(NOW_MS + 5000));
    scene.records.instances[0] = actual;
    scene.now_ms += 4999;
    assert_eq!(scene.plan().step, None);
    scene.now_ms += 1;
    assert_eq!(scene.states(), [Lost, Pending], "the lost instance is replaced");
    scene.hosts.insert(1, ObservedHost::default());
    assert_eq!(
        scene.next()[0].unreachable_since_ms,
        0,
        "the host is reachable again"
    );
}

#[test]
fn host_with_unknown_reachability_changes_nothing() {
    for (state, unreachable_since_ms) in [(Ready, 0), (Ready, NOW_MS - 9000), (Lost, NOW_MS - 9000)] {
        let mut scene = single_instance(state);
        scene.spec().placement.host_grace_ms = 5000;
        scene.records.instances[0].unreachable_since_ms = unreachable_since_ms;
        if state == Lost {
            // Its replacement holds the ordinal and is waiting for a host.
            scene.add(Pending).ordinal = 0;
        }
        scene.hosts.get_mut(&1).expect("it exists").reachability_unknown = true;
        let before = scene.records.instances.clone();
        assert_eq!(scene.next(), before, "{state:?}, {unreachable_since_ms}");
    }
}

/// Returns the recorded host failures after the next step.
fn host_failures(scene: &Scene) -> Vec<HostFailure> {
    scene.step().status.unwrap_or_default().host_failures
}

#[test]
fn host_loss_is_recorded_once_and_expires() {
    let mut scene = Scene::new(2);
    scene.now_ms = NOW_MS + HOST_FAILURE_TTL_MS;
    let unreachable_since_ms = scene.now_ms - scene.spec().placement.host_grace_ms;
    for _ in 0..2 {
        let instance = scene.add(Ready);
        instance.zone = "a".into();
        instance.unreachable_since_ms = unreachable_since_ms;
    }
    scene.hosts.get_mut(&1).expect("it exists").unreachable = true;
    let failure = |host, at_ms| HostFailure {
        host,
        zone: "a".into(),
        at_ms,
    };
    let lost = failure(1, scene.now_ms);
    assert_eq!(host_failures(&scene), std::slice::from_ref(&lost));
    let before = vec![failure(1, NOW_MS), failure(1, NOW_MS + 1)];
    scene.records.service.status.host_failures = before;
    assert_eq!(host_failures(&scene), [failure(1, NOW_MS + 1), lost.clone()]);
    scene.records.service.status.host_failures = vec![failure(2, unreachable_since_ms); HOST_FAILURES];
    let kept = host_failures(&scene);
    assert_eq!((kept.len(), kept.last()), (HOST_FAILURES, Some(&lost)));
}

#[test]
fn removing_reachable_host_is_not_a_loss() {
    for (unreachable_since_ms, lost) in [(0, 0), (NOW_MS - 1, 1)] {
        let mut scene = single_instance(Ready);
        scene.records.instances[0].unreachable_since_ms = unreachable_since_ms;
        scene.hosts.clear();
        assert_eq!(host_failures(&scene).len(), lost, "{unreachable_since_ms}");
    }
}

#[test]
fn only_launch_failures_are_recorded_against_host() {
    for (process, failed) in [
        (ProcessStatus::LaunchFailed("no program".into()), 1),
        (ProcessStatus::Rejected("no room".into()), 0),
        (exited(), 0),
    ] {
        let mut scene = single_instance(Provisioning);
        scene.report(1, process.clone());
        assert_eq!(host_failures(&scene).len(), failed, "{process:?}");
    }
    let mut scene = single_instance(Provisioning);
    scene.now_ms += scene.limits.launch_timeout_ms;
    assert_eq!(host_failures(&scene).len(), 1, "a launch timeout is recorded too");
}

#[test]
fn only_possibly_running_instances_are_lost_with_host() {
    for (state, next) in [
        (Ready, Lost),
        (Terminating, Lost),
        (Quarantined, Lost),
        (Offline, Offline),
        (Failed, Failed),
    ] {
        let mut scene = single_instance(state);
        let instance = &mut scene.records.instances[0];
        instance.failures_ms = vec![1];
        instance.set_intent(if state == Offline {
            InstanceIntent::Offline
        } else {
            InstanceIntent::Same
        });
        // The host has been removed from the cluster, so there is no grace period.
        scene.hosts.clear();
        assert_eq!(scene.states()[0], next, "{state:?}");
    }
}
