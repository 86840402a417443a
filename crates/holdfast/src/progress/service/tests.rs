//! Tests of convergence detection and rollout progress.

use super::*;
use v1::InstanceState::{InstanceFailed, InstanceReady, InstanceStarting};

/// A running service whose desired state is two instances of version 2.
fn view(instances: &[(u64, v1::InstanceState)]) -> v1::ServiceView {
    let instance = |(version, state): &(u64, v1::InstanceState)| v1::Instance {
        id: 7,
        version: *version,
        state: (*state).into(),
        text: "ended with status 1".to_owned(),
        ..Default::default()
    };
    let status = v1::ServiceStatus {
        phase: v1::Phase::Running.into(),
        instances: 2,
        ..Default::default()
    };
    let last = v1::Last {
        version: 2,
        ..Default::default()
    };
    v1::ServiceView {
        service: Some(v1::Service {
            version: 2,
            status: Some(status),
            last: Some(last),
            ..Default::default()
        }),
        instances: instances.iter().map(instance).collect(),
        revision: 10,
        ..Default::default()
    }
}

const READY: [(u64, v1::InstanceState); 2] = [(2, InstanceReady), (2, InstanceReady)];

fn check(change: impl FnOnce(&mut v1::Service), instances: &[(u64, v1::InstanceState)], expected: &str) {
    let mut view = view(instances);
    change(view.service.as_mut().expect("set"));
    let goal = Goal {
        revision: 9,
        version: 2,
    };
    let actual = match convergence(&view, goal, 0) {
        Convergence::Converged => "converged".to_owned(),
        Convergence::Converging(step) => format!("{}/{} {}", step.done, step.total, step.text),
        Convergence::Replaced(reason) | Convergence::Failed(reason) => reason,
    };
    assert_eq!(actual, expected);
}

#[test]
fn progress_distinguishes_updated_from_ready() {
    check(|_| {}, &READY, "converged");
    check(
        |_| {},
        &[(2, InstanceReady), (2, InstanceStarting)],
        "2/2 updated, 1/2 ready; running",
    );
    check(
        |_| {},
        &[(2, InstanceReady), (1, InstanceReady)],
        "1/2 updated, 2/2 ready; running",
    );
    check(
        |service| service.scaled = Some(3),
        &READY,
        "2/3 updated, 2/3 ready; running",
    );
    check(
        |service| service.restarts = 1,
        &READY,
        "0/2 updated, 2/2 ready; running",
    );
    let updating = |service: &mut v1::Service| {
        let status = service.status.as_mut().expect("set");
        status.rollout = Some(v1::Rollout::default());
        status.set_phase(v1::Phase::Updating);
        status.reason = "instance 7: slow".to_owned();
    };
    check(
        updating,
        &READY,
        "2/2 updated, 2/2 ready; updating; instance 7: slow",
    );
}

#[test]
fn desired_count_comes_from_the_spec() {
    // The status predates the spec.
    let mut view = view(&READY);
    let scaling = v1::Scaling {
        min: 3,
        max: 3,
        ..Default::default()
    };
    let spec = view.spec.insert(v1::Spec {
        scaling: Some(scaling),
        ..Default::default()
    });
    // The first hour of Monday. The Unix epoch was a Thursday.
    let windows = vec![v1::Window {
        from_minute: 0,
        until_minute: 60,
    }];
    spec.schedule.push(v1::ScalingSchedule {
        windows,
        min: 5,
        max: 5,
    });
    const MONDAY_MS: u64 = 4 * 24 * 60 * 60 * 1000;
    for (wall_ms, expected) in [(0, 3), (MONDAY_MS, 5)] {
        let Convergence::Converging(step) = convergence(&view, Goal::default(), wall_ms) else {
            panic!("expected the service to be converging");
        };
        assert_eq!((step.done, step.total), (2, expected));
    }
}

#[test]
fn ignores_status_from_before_the_change() {
    for goal in [(11, 0), (0, 3)] {
        let (revision, version) = goal;
        let convergence = convergence(&view(&READY), Goal { revision, version }, 0);
        assert!(matches!(convergence, Convergence::Converging(_)), "{goal:?}");
    }
}

#[test]
fn stops_waiting_after_rollback_or_permanent_failure() {
    let rolled_back = |service: &mut v1::Service| {
        service.version = 1;
        service.status.as_mut().expect("set").reason = "3 failures".to_owned();
    };
    check(
        rolled_back,
        &READY,
        "version 2 failed; rolled back to version 1: 3 failures",
    );
    let failed = [(2, InstanceReady), (2, InstanceFailed)];
    check(
        |_| {},
        &failed,
        "instance 7 failed permanently: ended with status 1",
    );
}

#[test]
fn paused_service_converges_once_stopped() {
    let pause = |phase: v1::Phase| {
        move |service: &mut v1::Service| {
            service.set_desired(v1::Desired::Paused);
            service.status.as_mut().expect("set").set_phase(phase);
        }
    };
    check(pause(v1::Phase::Stopping), &READY, "0/2 stopping");
    check(pause(v1::Phase::Stopped), &READY, "converged");
}

fn with_spec(mut view: v1::ServiceView, fields: &str) -> v1::ServiceView {
    let parsed = spec::parse(&format!("{{name: a, {fields}}}"), spec::Syntax::Yaml);
    view.spec = Some(parsed.expect("valid").spec);
    view
}

#[test]
fn components_count_all_their_shards() {
    let converges = |components: &str| {
        let view = with_spec(view(&READY), &format!("components: {components}"));
        convergence(&view, Goal::default(), 0) == Convergence::Converged
    };
    assert!(converges("{a: {command: x, shards: 2}}"));
    assert!(converges("{a: {command: x}, b: {command: x}}"));
    assert!(!converges("{a: {command: x, shards: 2, instances: 2}}"));
}

#[test]
fn stops_waiting_only_at_a_ready_canary_that_needs_an_operator() {
    for (canary, ready_ms, promoted, expected) in [
        ("{}", 5, 0, true),
        ("{}", 0, 0, false),
        ("{}", 5, 4, false),
        ("{promote_after: 1m}", 5, 0, false),
    ] {
        let fields = format!("command: x, instances: 2, update: {{canary: {canary}}}");
        let mut view = with_spec(view(&[(2, InstanceReady), (1, InstanceReady)]), &fields);
        let service = view.service.as_mut().expect("set");
        service.promoted = promoted;
        service.status.as_mut().expect("set").rollout = Some(v1::Rollout {
            to: 2,
            operation: 4,
            canary: true,
            ready_ms,
            ..Default::default()
        });
        let has_stopped = convergence(&view, Goal::default(), 0) == Convergence::Converged;
        assert_eq!(has_stopped, expected, "{canary} {ready_ms} {promoted}");
    }
}

#[test]
fn a_rollback_to_a_higher_version_is_not_called_superseded() {
    let higher = |change: fn(&mut v1::ServiceStatus)| {
        move |service: &mut v1::Service| {
            service.version = 3;
            change(service.status.as_mut().expect("set"));
        }
    };
    let rolled_back = "version 2 was rolled back to version 3";
    check(higher(|_| {}), &READY, "version 2 was superseded by version 3");
    let by_kind = higher(|status| status.set_reason_kind(v1::ReasonKind::RollingBack));
    check(by_kind, &READY, rolled_back);
    let by_rollout = higher(|status| status.rollout.get_or_insert_default().back = true);
    check(by_rollout, &READY, rolled_back);
}

#[test]
fn the_plan_tells_of_a_rollback_that_has_already_ended() {
    let mut view = view(&READY);
    view.service.as_mut().expect("set").version = 3;
    let goal = Goal {
        revision: 0,
        version: 2,
    };
    for (state, expected) in [
        (v1::ChangeState::Failed, "version 2 was rolled back to version 3"),
        (
            v1::ChangeState::Superseded,
            "version 2 was superseded by version 3",
        ),
    ] {
        let mut plans = Plans::default();
        plans.update(vec![v1::ChangePlan {
            version: 2,
            change_state: state.into(),
            ..Default::default()
        }]);
        let explained = plans.explain(convergence(&view, goal, 0), &view, goal);
        assert_eq!(explained, Convergence::Replaced(expected.to_owned()));
    }
}

#[test]
fn a_rollback_is_not_reported_twice() {
    let reason = "version 2 failed; rolled back to version 1 (instance failures: 3)";
    assert_eq!(rolled_back(2, 1, reason), reason);
    let with_settings = format!("{reason}; with the newer settings, that is version 3");
    assert_eq!(rolled_back(2, 3, reason), with_settings);
}

#[test]
fn a_held_rollback_ends_the_wait() {
    let held = |service: &mut v1::Service| {
        let status = service.status.as_mut().expect("set");
        status.rollout.get_or_insert_default().to = 2;
        status.set_reason_kind(v1::ReasonKind::RollbackHeld);
        status.reason = "not rolled back".to_owned();
    };
    check(held, &READY, "not rolled back");
}

#[test]
fn an_open_plan_without_instances_does_not_prolong_the_wait() {
    let mut view = view(&[]);
    view.service.as_mut().expect("set").scaled = Some(0);
    let mut plans = Plans::default();
    plans.update(vec![v1::ChangePlan {
        change_state: v1::ChangeState::Blocked.into(),
        reason_kind: v1::ReasonKind::NoInstances.into(),
        ..Default::default()
    }]);
    let goal = Goal::default();
    let explained = plans.explain(convergence(&view, goal, 0), &view, goal);
    assert_eq!(explained, Convergence::Converged);
}

#[test]
fn progress_names_the_remedy() {
    let mut view = view(&[]);
    view.remedy = "holdfast service explain web".to_owned();
    let goal = Goal::default();
    let Convergence::Converging(step) = Plans::default().explain(convergence(&view, goal, 0), &view, goal)
    else {
        panic!("expected the service to be converging");
    };
    assert!(
        step.text.ends_with("; for details: holdfast service explain web"),
        "{step:?}"
    );
}

#[test]
fn progress_gives_a_reason_once() {
    use v1::ReasonKind::{HookFailing, NoCapacity};
    for (kind, of_service, of_plan, kept) in [
        (NoCapacity, "no host", "no host", ""),
        (NoCapacity, "no host", "no host; no progress", ""),
        (NoCapacity, "no host; no site", "no host", "no site; "),
        (HookFailing, "db-0-1: refused", "db-0-2: refused", ""),
    ] {
        let mut view = view(&[]);
        let status = view.service.as_mut().and_then(|service| service.status.as_mut());
        let status = status.expect("set");
        status.reason = of_service.to_owned();
        status.set_reason_kind(kind);
        let plan = v1::ChangePlan {
            change_state: v1::ChangeState::Blocked.into(),
            reason: of_plan.to_owned(),
            reason_kind: kind.into(),
            ..Default::default()
        };
        let obstacle = plan::obstacle(&plan).expect("blocked");
        let mut plans = Plans::default();
        plans.update(vec![plan]);
        let goal = Goal::default();
        let Convergence::Converging(step) = plans.explain(convergence(&view, goal, 0), &view, goal) else {
            panic!("expected the service to be converging");
        };
        let expected = format!("updated, 0/2 ready; running; {kept}{obstacle}");
        assert!(step.text.starts_with(&expected), "{}", step.text);
    }
}
