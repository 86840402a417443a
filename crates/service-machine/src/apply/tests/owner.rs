//! Tests of service ownership and of the validation of steps.

use super::*;
use machine::outcome::Refusal;

fn refusal(replica: &mut Replica, change: Change) -> Refusal {
    match send(replica, change) {
        CommandResult::Refused(refusal) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

/// Applies `change` to the first instance in a step by the owner.
fn change(replica: &mut Replica, change: impl FnOnce(&mut Instance)) -> Option<RefusalKind> {
    let mut instance = all(replica).instances[0].clone();
    change(&mut instance);
    let next = Step {
        instances: vec![instance],
        ..step(replica)
    };
    refused(replica, Change::Step(next))
}

fn status(replica: &mut Replica, status: Status) -> Option<RefusalKind> {
    let next = Step {
        status: Some(status),
        ..step(replica)
    };
    refused(replica, Change::Step(next))
}

#[test]
fn instance_must_have_a_stored_version() {
    let mut replica = with_instance();
    for version in [0, 2] {
        let refused = change(&mut replica, |instance| instance.version = version);
        assert_eq!(refused, Some(RefusalKind::NotFound));
    }
}

#[test]
fn ownership_is_exclusive_until_the_ttl_expires() {
    let mut replica = with_instance();
    replica.clock_ms = 1000;
    assert_eq!(allocated_id(&mut replica, claim("b", 5000)), 2);
    replica.clock_ms = 2000;
    let held = refusal(&mut replica, claim("c", 0));
    assert_eq!((held.kind(), held.detail), (RefusalKind::Stale, 4000));
    assert_eq!(held.text, "service is owned by b for another 4000 ms");
    assert_eq!(
        allocated_id(&mut replica, claim("b", 5000)),
        2,
        "the claim is extended"
    );
    replica.clock_ms = 6999;
    assert_eq!(refusal(&mut replica, claim("c", 0)).detail, 1);
    replica.clock_ms = 7000;
    assert_eq!(allocated_id(&mut replica, claim("c", 0)), 3);
    assert_eq!(
        allocated_id(&mut replica, claim("d", 0)),
        4,
        "TTL 0 allows a takeover"
    );
    let name = |bytes: usize| claim(&"x".repeat(bytes), 0);
    assert_eq!(refusal(&mut replica, name(0)).kind(), RefusalKind::Invalid);
    assert_eq!(
        refusal(&mut replica, name(limits::SERVICE_TEXT_BYTES + 1)).kind(),
        RefusalKind::Invalid
    );
    assert_eq!(allocated_id(&mut replica, name(limits::SERVICE_TEXT_BYTES)), 5);
}

#[test]
fn allocators_jump_after_a_restore() {
    let mut replica = with_instance();
    let claim = |restore_epoch| {
        Change::Claim(Claim {
            owner: "b".into(),
            ttl_ms: 0,
            restore_epoch,
        })
    };
    assert_eq!(
        allocated_id(&mut replica, claim(4)),
        2,
        "the first restore epoch causes no jump"
    );
    let before = all(&replica).service.last;
    allocated_id(&mut replica, claim(4));
    assert_eq!(all(&replica).service.last, before);
    allocated_id(&mut replica, claim(5));
    let jumped = IdAllocators {
        instance: before.instance + 1_000_000,
        operation: before.operation + 1_000_000,
        epoch: before.epoch + 1_000_000,
        job: before.job + 1_000_000,
        ..before
    };
    assert_eq!(all(&replica).service.last, jumped);
    allocated_id(&mut replica, claim(4));
    assert_eq!(all(&replica).service.restore_epoch, 5);
    allocated_id(&mut replica, claim(1_800_000_000));
    assert_eq!(all(&replica).service.last.instance, 1_800_000_000_000);
}

#[test]
fn step_requires_a_claim() {
    let mut replica = Replica::new(crate::MACHINE);
    allocated_id(&mut replica, apply("one"));
    let first = Change::Step(step(&replica));
    let unclaimed = refusal(&mut replica, first);
    assert_eq!(unclaimed.kind(), RefusalKind::StaleEpoch);
    assert_eq!(unclaimed.text, "service has no owner; claim it first");
}

#[test]
fn new_instance_must_be_pending_with_incarnation_zero() {
    let mut replica = with_instance();
    for (state, incarnation) in [(InstanceState::Provisioning, 0), (InstanceState::Pending, 1)] {
        let new = Instance {
            state: state as i32,
            incarnation,
            ..new_instance(1)
        };
        let next = Step {
            instances: vec![new],
            ..step(&replica)
        };
        let refusal = refused(&mut replica, Change::Step(next));
        assert_eq!(refusal, Some(RefusalKind::Invalid), "{state:?}, {incarnation}");
    }
}

#[test]
fn since_ms_changes_only_with_the_state() {
    let mut replica = Replica {
        clock_ms: 500,
        ..Replica::new(crate::MACHINE)
    };
    allocated_id(&mut replica, apply("one"));
    allocated_id(&mut replica, claim("a", 0));
    let first = Step {
        instances: vec![new_instance(0)],
        ..step(&replica)
    };
    send(&mut replica, Change::Step(first));
    assert_eq!(
        last_event(&replica),
        (1, String::new(), "Pending".into(), String::new())
    );
    replica.clock_ms = 600;
    let events_before = events(&replica).len();
    let long = "é".repeat(limits::SERVICE_TEXT_BYTES);
    assert_eq!(
        change(&mut replica, |instance| (instance.since_ms, instance.text) =
            (0, long)),
        None
    );
    let is = &all(&replica).instances[0];
    assert_eq!((is.since_ms, is.text.len()), (500, limits::SERVICE_TEXT_BYTES));
    assert_eq!(events(&replica).len(), events_before, "the state is unchanged");
    let starts = |instance: &mut Instance| {
        instance.set_state(InstanceState::Provisioning);
        instance.incarnation = 1;
        instance.text = "why".into();
    };
    assert_eq!(change(&mut replica, starts), None);
    assert_eq!(all(&replica).instances[0].since_ms, 600);
    assert_eq!(
        last_event(&replica),
        (1, "Pending".into(), "Provisioning".into(), "why".into())
    );
}

#[test]
fn start_needs_a_new_incarnation_and_may_change_host() {
    let mut replica = with_instance();
    let start = |incarnation, host| {
        move |instance: &mut Instance| {
            instance.set_state(InstanceState::Provisioning);
            instance.incarnation = incarnation;
            instance.host = host;
        }
    };
    let illegal = Some(RefusalKind::IllegalTransition);
    assert_eq!(
        change(&mut replica, start(0, 7)),
        illegal,
        "needs a new incarnation"
    );
    assert_eq!(
        change(&mut replica, start(3, 7)),
        None,
        "incarnations may be skipped after a restore"
    );
    assert_eq!(
        change(&mut replica, |instance| instance
            .set_state(InstanceState::Pending)),
        None
    );
    assert_eq!(
        change(&mut replica, |instance| instance.host = 8),
        illegal,
        "the host changes only with a start"
    );
    assert_eq!(change(&mut replica, start(3, 8)), illegal, "incarnation reused");
    assert_eq!(change(&mut replica, start(4, 8)), None);
}

#[test]
fn status_update_requires_a_legal_phase_transition() {
    let mut replica = with_instance();
    let is = |phase: Phase, reason: &str| Status {
        phase: phase as i32,
        reason: reason.into(),
        ..Status::default()
    };
    assert_eq!(
        status(&mut replica, is(Phase::Running, "")),
        Some(RefusalKind::IllegalTransition)
    );
    assert_eq!(status(&mut replica, is(Phase::Initializing, "first")), None);
    assert_eq!(
        last_event(&replica),
        (0, "Registered".into(), "Initializing".into(), "first".into())
    );
    let events_before = events(&replica).len();
    let long = "x".repeat(limits::SERVICE_TEXT_BYTES + 1);
    assert_eq!(status(&mut replica, is(Phase::Initializing, &long)), None);
    assert_eq!(all(&replica).service.status.reason, long[1..]);
    assert_eq!(events(&replica).len(), events_before, "the phase is unchanged");
    let with = |instances| Status {
        instances,
        ..is(Phase::Initializing, "")
    };
    let limit = limits::SERVICE_INSTANCES;
    assert_eq!(status(&mut replica, with(limit)), None);
    assert_eq!(status(&mut replica, with(limit + 1)), Some(RefusalKind::Invalid));
}

#[test]
fn termination_requires_deletion_and_no_instances() {
    for (is_deleted, is_empty) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut replica = with_instance();
        if is_deleted {
            let desired = Desired::Deleted as i32;
            send(&mut replica, Change::SetDesired(SetDesired { desired }));
        }
        let last = Step {
            removed: if is_empty { vec![1] } else { vec![] },
            status: Some(Status {
                phase: Phase::Terminated as i32,
                ..Status::default()
            }),
            ..step(&replica)
        };
        let refusal = (!is_deleted || !is_empty).then_some(RefusalKind::IllegalTransition);
        assert_eq!(
            refused(&mut replica, Change::Step(last)),
            refusal,
            "{is_deleted}, {is_empty}"
        );
    }
}

#[test]
fn step_can_roll_back_to_an_existing_version() {
    let mut replica = with_instance();
    allocated_id(&mut replica, apply("two"));
    let roll_back = |replica: &Replica, version| {
        Change::Step(Step {
            version,
            ..step(replica)
        })
    };
    let unknown = roll_back(&replica, 9);
    assert_eq!(refused(&mut replica, unknown), Some(RefusalKind::NotFound));
    let none = roll_back(&replica, 0);
    assert_eq!(refused(&mut replica, none), None);
    assert_eq!(all(&replica).service.version, 2);
    let first = roll_back(&replica, 1);
    assert_eq!(refused(&mut replica, first), None);
    assert_eq!(all(&replica).service.version, 1);
    assert_eq!(last_event(&replica).3, "the newer one was taken back");
}
