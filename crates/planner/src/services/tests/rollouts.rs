//! Tests for single steps of a rollout.

use service_machine::InstanceState::*;
use service_machine::spec::Mode;
use service_machine::{Instance, InstanceIntent, InstanceState, Operation, OperationState, Rollout, Status};

use super::scene::{NOW_MS, Scene};

/// Creates a rollout in progress from version 1 to version 2, with instances of each in the given states.
fn mid_rollout(mode: Mode, old: &[InstanceState], new: &[InstanceState]) -> Scene {
    let mut scene = Scene::new(old.len().max(new.len()) as u32);
    for state in old {
        scene.add(*state);
    }
    scene.update().update.mode = mode as i32;
    for state in new {
        scene.add(*state);
    }
    scene.records.operations.push(Operation {
        id: 4,
        ..Operation::default()
    });
    scene.records.service.last.operation = 4;
    scene.records.service.status.rollout = Some(Rollout {
        from: 1,
        to: 2,
        mode: mode as i32,
        operation: 4,
        ..Rollout::default()
    });
    scene
}

fn rollout(scene: &mut Scene) -> &mut Rollout {
    let status = &mut scene.records.service.status;
    status.rollout.as_mut().expect("a rollout is in progress")
}

/// Returns the status after the next step.
fn status(scene: &Scene) -> Status {
    let step = scene.step();
    step.status.unwrap_or(scene.records.service.status.clone())
}

/// Returns the rollout that the next step starts, and the kind of its operation.
fn started_rollout(scene: &Scene) -> Option<(Rollout, String)> {
    let new = scene
        .step()
        .operations
        .into_iter()
        .find(|item| item.state() == OperationState::Running)?;
    let rollout = status(scene).rollout.expect("a rollout is in progress");
    let id = scene.records.service.last.operation + 1;
    let expected = Operation {
        id,
        kind: new.kind.clone(),
        token: format!("{}-{id}", new.kind),
        target: format!("version {}", rollout.to),
        ..Operation::default()
    };
    assert_eq!(new, expected);
    assert_eq!((rollout.operation, rollout.started_ms), (id, NOW_MS));
    Some((rollout, new.kind))
}

#[test]
fn rollout_starts_once_with_matching_operation_kind() {
    let check = |scene: &Scene, expected: Option<(&str, u64, u64)>| {
        let begun = started_rollout(scene)
            .map(|(rollout, kind)| (kind, rollout.from, rollout.to, rollout.is_rollback));
        let expected = expected.map(|(kind, from, to)| (kind.to_owned(), from, to, kind == "rollback"));
        assert_eq!(begun, expected);
    };
    let mut scene = Scene::new(1);
    check(&scene, None);
    scene.records.service.status.last_good = 0;
    check(&scene, Some(("start", 0, 1)));
    scene.add(Ready);
    scene.records.service.status.last_good = 1;
    check(&scene, None);
    scene.records.service.restarts = 1;
    check(&scene, Some(("restart", 1, 1)));
    scene.update();
    check(&scene, Some(("update", 1, 2)));

    let mut scene = mid_rollout(Mode::Rolling, &[Ready], &[Starting]);
    check(&scene, None);
    scene.records.service.restarts = 1;
    check(&scene, Some(("update", 1, 2)));
    scene.records.service.restarts = 0;
    scene.update();
    check(&scene, Some(("update", 1, 3)));
    scene.records.service.version = 1;
    check(&scene, Some(("rollback", 2, 1)));
    scene.records.instances.pop();
    check(&scene, Some(("rollback", 1, 1)));
    // A second restart is requested while a restart is in progress.
    rollout(&mut scene).to = 1;
    scene.records.service.restarts = 1;
    check(&scene, Some(("restart", 1, 1)));
}

#[test]
fn superseded_rollout_is_cancelled() {
    let mut scene = mid_rollout(Mode::BlueGreen, &[Ready], &[Ready]);
    scene.records.service.status.serving = 2;
    scene.records.operations.insert(
        0,
        Operation {
            id: 3,
            ..Operation::default()
        },
    );
    scene.update();
    let ended: Vec<Operation> = scene
        .step()
        .operations
        .into_iter()
        .filter(|item| item.id <= 4)
        .collect();
    let cancelled = Operation {
        id: 4,
        state: OperationState::Cancelled as i32,
        text: "superseded by a newer change".into(),
        ..Operation::default()
    };
    assert_eq!(ended, [cancelled]);
    assert_eq!(status(&scene).serving, 0);
    scene.records.operations[1].set_state(OperationState::Done);
    assert_eq!(
        scene.step().operations.len(),
        1,
        "a finished operation is left unchanged"
    );
}

#[test]
fn rollout_is_rolled_back_after_max_failures_or_cancellation() {
    let check = |failures: u32, change: &dyn Fn(&mut Scene), expected: Option<(OperationState, &str)>| {
        let mut scene = mid_rollout(Mode::Rolling, &[Ready], &[Starting]);
        scene.spec().update.max_failures = Some(3);
        rollout(&mut scene).failures = failures;
        change(&mut scene);
        let step = scene.step();
        assert_eq!(
            step.version,
            u64::from(expected.is_some()),
            "{failures}, {expected:?}"
        );
        let Some((state, text)) = expected else {
            return;
        };
        let ended = &step.operations[0];
        assert_eq!((ended.id, ended.state(), ended.text.as_str()), (4, state, text));
        let rollout = status(&scene)
            .rollout
            .expect("the rollout stays until the rollback starts");
        assert_eq!((rollout.from, rollout.operation), (1, 0));
    };
    let failed = Some((
        OperationState::Failed,
        "version 2 failed; rolled back to version 1 (instance failures: 3)",
    ));
    check(2, &|_| {}, None);
    check(3, &|_| {}, failed);
    check(3, &|scene| scene.spec().update.max_failures = Some(0), None);
    check(3, &|scene| rollout(scene).is_rollback = true, None);
    check(3, &|scene| scene.records.service.status.last_good = 0, None);
    check(3, &|scene| scene.records.service.status.last_good = 2, None);
    let cancel = |scene: &mut Scene| scene.records.operations[0].set_state(OperationState::Cancelling);
    check(
        0,
        &cancel,
        Some((
            OperationState::Cancelled,
            "rollout of version 2 cancelled; rolled back to version 1",
        )),
    );
    let other = |scene: &mut Scene| {
        cancel(scene);
        scene.records.operations[0].id = 3;
    };
    check(0, &other, None);
}

#[test]
fn target_that_fails_its_probe_for_the_bake_time_is_rolled_back_at_once() {
    for (unready_ms, last_good, is_rolled_back) in [(19_999, 1, false), (20_000, 1, true), (20_000, 0, false)]
    {
        let mut scene = mid_rollout(Mode::Rolling, &[], &[NotReady]);
        let spec = scene.spec();
        spec.update.bake_ms = Some(20_000);
        spec.update.max_failures = Some(3);
        spec.launch.probe.get_or_insert_default().unready_timeout_ms = 180_000;
        scene.records.service.status.last_good = last_good;
        scene.records.instances[0].was_ready = true;
        scene.report(1, crate::services::ProcessStatus::Running { ready: false });
        scene.now_ms = NOW_MS + unready_ms;
        let failures = status(&scene).rollout.map(|rollout| rollout.failures);
        assert_eq!(failures == Some(3), is_rolled_back, "{unready_ms} {last_good}");
    }
}

/// Returns the instance states after one step of a rolling update with three desired instances and the given
/// `max_unavailable` and `max_surge`.
fn rolling_step(
    missing: u32,
    surge: u32,
    old: &[InstanceState],
    new: &[InstanceState],
) -> Vec<InstanceState> {
    let mut scene = mid_rollout(Mode::Rolling, old, new);
    scene.spec().scaling.min = 3;
    scene.spec().scaling.max = 3;
    scene.spec().update.max_unavailable = missing;
    scene.spec().update.max_surge = surge;
    scene.states()
}

#[test]
fn rolling_update_respects_max_unavailable() {
    let all = [Ready, Ready, Ready];
    assert_eq!(rolling_step(1, 0, &all, &[]), [Ready, Ready, Draining]);
    assert_eq!(rolling_step(2, 0, &all, &[]), [Ready, Draining, Draining]);
    assert_eq!(rolling_step(1, 0, &all[1..], &[Ready]), [Ready, Draining, Ready]);
    assert_eq!(
        rolling_step(1, 0, &all[1..], &[Starting]),
        [Ready, Ready, Starting]
    );
    // Instances that are not ready are replaced first, regardless of ordinal.
    let old = [Ready, Starting, Ready];
    assert_eq!(rolling_step(1, 0, &old, &[]), [Ready, Terminating, Ready]);
    // A new instance is not ready either, so nothing more is replaced until it is.
    let old = [Ready, Starting];
    assert_eq!(rolling_step(1, 0, &old, &[Starting]), [Ready, Starting, Starting]);
    assert_eq!(
        rolling_step(2, 0, &old, &[Starting]),
        [Ready, Terminating, Starting]
    );
}

#[test]
fn surge_starts_new_instances_before_removing_old_ones() {
    let all = [Ready, Ready, Ready];
    assert_eq!(rolling_step(0, 1, &all, &[]), [Ready, Ready, Ready, Pending]);
    assert_eq!(
        rolling_step(0, 2, &all, &[]),
        [Ready, Ready, Ready, Pending, Pending]
    );
    assert_eq!(
        rolling_step(0, 1, &all, &[Starting]),
        [Ready, Ready, Ready, Starting]
    );
    assert_eq!(
        rolling_step(0, 1, &all, &[Ready]),
        [Ready, Ready, Draining, Ready]
    );
    // A draining instance still counts against the surge limit.
    let old = [Ready, Ready, Draining];
    assert_eq!(
        rolling_step(0, 1, &old, &[Ready]),
        [Ready, Ready, Draining, Ready]
    );
    // No more instances are added than there are old ones left.
    let most = rolling_step(0, 2, &[Ready], &[Ready, Ready]);
    assert_eq!(most, [Ready, Ready, Ready, Pending]);
}

#[test]
fn stopped_instance_is_updated_in_place() {
    for (state, intent, next) in [
        (Pending, InstanceIntent::Same, Pending),
        (Failed, InstanceIntent::Same, Pending),
        (Offline, InstanceIntent::Offline, Offline),
    ] {
        let mut scene = mid_rollout(Mode::Rolling, &[state], &[]);
        scene.records.service.restarts = 1;
        let old = &mut scene.records.instances[0];
        old.set_intent(intent);
        old.start_ms = NOW_MS + 9;
        old.was_ready = true;
        old.failures_ms = vec![NOW_MS];
        scene.limits.starting = 0;
        let actual = scene.next().remove(0);
        assert_eq!(
            (actual.state(), actual.version, actual.restarts),
            (next, 2, 1),
            "{state:?}"
        );
        assert_eq!(
            (actual.start_ms, actual.was_ready, actual.failures_ms.len()),
            (0, false, 0),
            "{state:?}"
        );
    }
}

#[test]
fn blue_green_switches_traffic_when_new_instances_are_ready() {
    for (old, new, serving) in [
        ([Ready, Ready], [Starting, Starting], 0),
        ([Ready, Ready], [Ready, Starting], 0),
        ([Ready, Ready], [Ready, Ready], 2),
        // With no old instance ready, one ready new instance is enough.
        ([NotReady, Starting], [Ready, Starting], 2),
        ([NotReady, Starting], [Starting, Starting], 0),
    ] {
        let scene = mid_rollout(Mode::BlueGreen, &old, &new);
        assert_eq!(status(&scene).serving, serving, "{old:?}, {new:?}");
        let all: Vec<InstanceState> = old.into_iter().chain(new).collect();
        assert_eq!(scene.states(), all, "the old instances stay during the bake time");
    }
    let scene = mid_rollout(Mode::BlueGreen, &[Ready, Ready], &[Starting]);
    assert_eq!(scene.states(), [Ready, Ready, Starting, Pending]);
}

#[test]
fn blue_green_removes_old_instances_after_bake_time() {
    for (ready_ms, next) in [(NOW_MS - 9999, Ready), (NOW_MS - 10_000, Draining)] {
        let mut scene = mid_rollout(Mode::BlueGreen, &[Ready], &[Ready]);
        scene.records.instances[1].since_ms = ready_ms;
        assert_eq!(scene.states(), [next, Ready]);
        assert_eq!(status(&scene).serving, 2);
        scene.records.instances = scene.next();
        let after = status(&scene);
        assert_eq!(after.rollout.is_some(), next == Ready);
        assert_eq!(
            (after.last_good, after.serving),
            if next == Ready { (1, 2) } else { (2, 0) }
        );
    }
    let mut scene = mid_rollout(Mode::BlueGreen, &[Ready], &[Starting]);
    scene.records.instances[1].since_ms = NOW_MS - 10_000;
    assert_eq!(
        scene.states(),
        [Ready, Starting],
        "the new instance is no longer ready"
    );
}

#[test]
fn version_becomes_good_after_bake_time() {
    let check = |states: &[InstanceState], ready_ms: u64, expected_ms: Option<u64>| {
        let mut scene = mid_rollout(Mode::Rolling, &[], states);
        scene
            .records
            .instances
            .iter_mut()
            .for_each(|instance| instance.since_ms = ready_ms);
        let after = status(&scene);
        assert_eq!(
            after.rollout.map(|rollout| rollout.ready_ms),
            expected_ms,
            "{states:?}, {ready_ms}"
        );
        assert_eq!(after.last_good, if expected_ms.is_some() { 1 } else { 2 });
        let done: Vec<Operation> = scene.step().operations;
        assert!(
            done.iter()
                .all(|operation| operation.state() == OperationState::Done)
        );
        assert_eq!(done.len(), usize::from(expected_ms.is_none()));
    };
    check(&[Ready, Ready], NOW_MS, Some(NOW_MS));
    check(&[Ready, Ready], NOW_MS - 9999, Some(NOW_MS - 9999));
    check(&[Ready, Ready], NOW_MS - 10_000, None);
    check(&[Ready, Starting], NOW_MS - 10_000, Some(0));
    // An old instance is still draining.
    let mut scene = mid_rollout(Mode::Rolling, &[Draining], &[Ready]);
    scene.records.instances[1].since_ms = 1;
    assert!(status(&scene).rollout.is_some());
}

#[test]
fn surplus_instances_are_removed_during_rollout() {
    let ordinals = |scene: &Scene| -> Vec<u32> {
        let remaining = scene.next().into_iter().filter(Instance::holds_ordinal);
        remaining.map(|item| item.ordinal).collect()
    };
    let mut scene = mid_rollout(Mode::BlueGreen, &[Ready, Ready, Ready], &[Ready, Ready, Ready]);
    assert_eq!(
        ordinals(&scene),
        [0, 1, 2, 3, 4, 5],
        "all new instances run alongside all old ones"
    );
    scene.records.service.scaled = Some(2);
    assert_eq!(ordinals(&scene), [0, 1, 3, 4]);
    let mut scene = mid_rollout(Mode::Rolling, &[Ready, Ready, Ready], &[Starting, Starting]);
    scene.spec().update.max_unavailable = 0;
    scene.spec().update.max_surge = 1;
    // One surge instance may stay. Of those that are not ready, the highest ordinal is removed.
    assert_eq!(ordinals(&scene), [0, 1, 2, 3]);
}
