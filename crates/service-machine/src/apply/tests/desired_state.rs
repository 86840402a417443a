//! Tests that changes to the desired state are idempotent and recorded as events.

use super::*;
use machine::outcome::Allocated;
use machine::record::kv;
use machine::testing::command;

fn set_desired(desired: Desired) -> Change {
    let desired = desired as i32;
    Change::SetDesired(SetDesired { desired })
}

fn scale(instances: Option<u32>) -> Change {
    Change::Scale(Scale { instances })
}

fn rollback(version: u64) -> Change {
    Change::Rollback(Rollback { version })
}

fn restart(restarts: u64) -> Change {
    Change::Restart(Restart { restarts })
}

fn set_intent(intent: InstanceIntent) -> Change {
    let intent = intent as i32;
    Change::Instance(SetInstanceIntent { instance: 1, intent })
}

fn remove(instance: u64) -> Change {
    Change::Remove(Remove { instance })
}

/// Checks that a change applies, records the given event, and has no effect when repeated.
fn check(replica: &mut Replica, change: Change, note: (u64, &str, &str, &str)) {
    let generation = all(replica).service.generation;
    assert_eq!(refused(replica, change.clone()), None);
    assert_eq!(all(replica).service.generation, generation + 1, "{change:?}");
    let (instance, from, to, text) = last_event(replica);
    assert_eq!((instance, &*from, &*to, &*text), note);
    assert!(
        result_if_unchanged(replica, change.clone()).is_some(),
        "{change:?}, again"
    );
}

#[test]
fn desired_state_changes_are_idempotent() {
    let mut replica = with_instance();
    check(
        &mut replica,
        set_desired(Desired::Paused),
        (0, "Running", "Paused", "wanted"),
    );
    check(
        &mut replica,
        set_desired(Desired::Running),
        (0, "Paused", "Running", "wanted"),
    );
    check(
        &mut replica,
        scale(Some(3)),
        (0, "as specified", "3 instances", "scaled"),
    );
    check(
        &mut replica,
        scale(None),
        (0, "3 instances", "as specified", "scaled"),
    );
    check(&mut replica, restart(1), (0, "", "", "to be restarted"));
    check(
        &mut replica,
        apply("two"),
        (0, "version 1", "version 2", "applied"),
    );
    check(
        &mut replica,
        rollback(1),
        (0, "version 2", "version 1", "rolled back"),
    );
    check(
        &mut replica,
        set_intent(InstanceIntent::Offline),
        (1, "Same", "Offline", "wanted"),
    );
    check(
        &mut replica,
        set_intent(InstanceIntent::Same),
        (1, "Offline", "Same", "wanted"),
    );
    check(
        &mut replica,
        set_intent(InstanceIntent::Gone),
        (1, "Same", "Gone", "wanted"),
    );
    assert_eq!(
        refused(&mut replica, set_intent(InstanceIntent::Same)),
        Some(RefusalKind::Stale),
        "the instance is being deleted"
    );
    check(
        &mut replica,
        set_desired(Desired::Deleted),
        (0, "Running", "Deleted", "wanted"),
    );
}

#[test]
fn deleted_service_rejects_other_changes() {
    let mut replica = with_instance();
    send(&mut replica, set_desired(Desired::Deleted));
    for change in [
        apply("two"),
        set_desired(Desired::Running),
        set_desired(Desired::Paused),
        scale(Some(1)),
        rollback(1),
        restart(1),
        set_intent(InstanceIntent::Offline),
        remove(1),
    ] {
        assert_eq!(
            refused(&mut replica, change.clone()),
            Some(RefusalKind::Stale),
            "{change:?}"
        );
    }
}

#[test]
fn apply_replies_with_version_and_generation() {
    let mut replica = Replica {
        wall_ms: 77,
        ..Replica::new(crate::MACHINE)
    };
    for (word, id) in [("one", 1), ("two", 2), ("two", 2)] {
        let result = send(&mut replica, apply(word));
        let generation = all(&replica).service.generation;
        assert_eq!(result, CommandResult::Allocated(Allocated { id, generation }));
    }
    let all = all(&replica);
    assert_eq!(
        (all.service.created_wall_ms, all.versions[0].created_wall_ms),
        (77, 77)
    );
    assert_eq!(events(&replica)[0].wall_ms, 77);
}

#[test]
fn traffic_record_follows_the_desired_version() {
    let mut replica = Replica::new(crate::MACHINE);
    let with = |held: u32| {
        let mut spec = spec("one");
        spec.traffic.queue_size = held;
        Change::Apply(Box::new(Apply {
            spec,
            ..Apply::default()
        }))
    };
    let held = |replica: &Replica| {
        let traffic = read::traffic(&replica.view, SPACE).expect("memory never fails");
        traffic.map(|traffic| traffic.queue_size)
    };
    allocated_id(&mut replica, with(5));
    assert_eq!(held(&replica), Some(5));
    allocated_id(&mut replica, with(6));
    assert_eq!(held(&replica), Some(6));
    allocated_id(&mut replica, rollback(1));
    assert_eq!(held(&replica), Some(5));
}

#[test]
fn rollback_defaults_to_the_last_good_version() {
    let mut replica = with_instance();
    allocated_id(&mut replica, apply("two"));
    assert_eq!(
        refused(&mut replica, rollback(0)),
        Some(RefusalKind::Stale),
        "there is no good version"
    );
    let mark_good = |replica: &Replica, good| Step {
        status: Some(Status {
            last_good: good,
            phase: Phase::Initializing as i32,
            ..Status::default()
        }),
        ..step(replica)
    };
    let second = mark_good(&replica, 2);
    assert_eq!(refused(&mut replica, Change::Step(second)), None);
    assert_eq!(
        refused(&mut replica, rollback(0)),
        Some(RefusalKind::Stale),
        "the good version is already the desired one"
    );
    let first = mark_good(&replica, 1);
    assert_eq!(refused(&mut replica, Change::Step(first)), None);
    assert_eq!(allocated_id(&mut replica, rollback(0)), 1);
    assert_eq!(refused(&mut replica, rollback(9)), Some(RefusalKind::NotFound));
}

#[test]
fn rollback_does_not_return_to_an_earlier_attempt_at_the_same_update() {
    let mut replica = with_instance();
    allocated_id(&mut replica, apply("two"));
    assert_eq!(allocated_id(&mut replica, rollback(1)), 1);
    assert_eq!(allocated_id(&mut replica, apply("two")), 3);
    let stable = Step {
        status: Some(Status {
            last_good: 3,
            phase: Phase::Initializing as i32,
            ..Status::default()
        }),
        ..step(&replica)
    };
    assert_eq!(refused(&mut replica, Change::Step(stable)), None);
    assert_eq!(refused(&mut replica, rollback(0)), Some(RefusalKind::Stale));
}

#[test]
fn restart_counter_advances_by_one() {
    let mut replica = with_instance();
    assert_eq!(refused(&mut replica, restart(2)), Some(RefusalKind::Invalid));
    assert_eq!(refused(&mut replica, restart(1)), None);
    assert_eq!(refused(&mut replica, restart(2)), None);
    assert!(
        result_if_unchanged(&mut replica, restart(1)).is_some(),
        "a late retry"
    );
    assert_eq!(all(&replica).service.restarts, 2);
}

#[test]
fn scale_is_bounded_by_the_instance_limit() {
    let mut replica = with_instance();
    let limit = limits::SERVICE_INSTANCES;
    assert_eq!(refused(&mut replica, scale(Some(limit))), None);
    assert_eq!(
        refused(&mut replica, scale(Some(limit + 1))),
        Some(RefusalKind::Invalid)
    );
}

#[test]
fn instance_removal_scales_down_once() {
    let mut replica = with_instance();
    let second = Step {
        instances: vec![new_instance(1)],
        ..step(&replica)
    };
    send(&mut replica, Change::Step(second));
    send(&mut replica, scale(Some(2)));
    assert_eq!(allocated_id(&mut replica, remove(1)), 1);
    let intents = |replica: &Replica| {
        let instances = all(replica).instances;
        instances.iter().map(Instance::intent).collect::<Vec<_>>()
    };
    assert_eq!(intents(&replica), [InstanceIntent::Gone, InstanceIntent::Same]);
    assert!(result_if_unchanged(&mut replica, remove(1)).is_some(), "a retry");
    assert_eq!(all(&replica).service.scaled, Some(1));
    assert_eq!(refused(&mut replica, remove(9)), Some(RefusalKind::NotFound));
    let replaced = SetInstanceIntent {
        instance: 2,
        intent: InstanceIntent::Gone as i32,
    };
    send(&mut replica, Change::Instance(replaced));
    assert_eq!(
        refused(&mut replica, remove(2)),
        Some(RefusalKind::Stale),
        "the instance is being replaced"
    );
    assert_eq!(all(&replica).service.scaled, Some(1));
}

#[test]
fn instance_removal_overrides_fixed_count_or_respects_autoscaling_bounds() {
    let week = schedule::Window {
        from_minute: 0,
        until_minute: schedule::WEEK_MINUTES - 1,
    };
    for (bounds, scheduled, current, expected) in [
        ((3, 3), None, 3, Some((Some(2), 3))),
        ((3, 3), Some((5, 5)), 5, Some((Some(4), 5))),
        ((1, 5), None, 3, Some((None, 2))),
        ((1, 5), None, 1, None),
        ((1, 5), Some((3, 5)), 3, None),
        // The owner has not reconciled the new bounds yet.
        ((1, 5), None, 9, Some((None, 4))),
    ] {
        let mut replica = with_instance();
        let mut spec = spec("one");
        (spec.scaling.min, spec.scaling.max) = bounds;
        spec.scaling.targets.push(spec::Target {
            milli: 1,
            ..spec::Target::default()
        });
        spec.schedule
            .extend(scheduled.map(|(min, max)| schedule::ScalingSchedule {
                windows: vec![week],
                min,
                max,
            }));
        allocated_id(
            &mut replica,
            Change::Apply(Box::new(Apply {
                spec,
                ..Apply::default()
            })),
        );
        let status = Status {
            instances: current,
            ..Status::default()
        };
        let update = Step {
            status: Some(status),
            ..step(&replica)
        };
        assert_eq!(refused(&mut replica, Change::Step(update)), None);
        let refusal = refused(&mut replica, remove(1));
        assert_eq!(refusal, expected.is_none().then_some(RefusalKind::Stale));
        let service = all(&replica).service;
        let actual = (service.scaled, service.status.instances);
        assert_eq!(
            actual,
            expected.unwrap_or((None, current)),
            "{bounds:?}, {scheduled:?}, {current}"
        );
    }
}

#[test]
fn reviving_a_failed_instance_resets_its_failures() {
    let mut replica = with_instance();
    let with = |replica: &Replica, state: InstanceState| {
        let mut instance = all(replica).instances[0].clone();
        instance.set_state(state);
        instance.failures_ms = vec![1, 2];
        Change::Step(Step {
            instances: vec![instance],
            ..step(replica)
        })
    };
    let waiting = with(&replica, InstanceState::Pending);
    send(&mut replica, waiting);
    assert!(
        result_if_unchanged(&mut replica, set_intent(InstanceIntent::Same)).is_some(),
        "it has not failed"
    );
    let failed = with(&replica, InstanceState::Failed);
    send(&mut replica, failed);
    assert!(result_if_unchanged(&mut replica, set_intent(InstanceIntent::Same)).is_none());
    assert_eq!(all(&replica).instances[0].failures_ms, []);
}

/// With the default retention, a frequently changing service would fill the disk well within the hour.
#[test]
fn service_history_has_a_short_retention() {
    let mut replica = with_instance();
    let change = |number: u32| {
        let change = Some(scale(Some(2 + number % 2)));
        command(
            SPACE,
            Body::from(ServiceCommand {
                change,
                ..ServiceCommand::default()
            }),
        )
    };
    let kept = limits::RETAIN_SERVICE_REVISIONS;
    let expected =
        |replica: &Replica| kv::auto_compaction_targets(&replica.view, 0).expect("memory never fails");
    replica.batch((0..kept as u32).map(change).collect());
    assert_eq!(expected(&replica), []);
    replica.batch((0..kept as u32 / 10).map(change).collect());
    let metadata = kv::namespace(&replica.view, SPACE).expect("memory never fails");
    assert_eq!(expected(&replica), [(SPACE, metadata.revision - kept)]);
}
