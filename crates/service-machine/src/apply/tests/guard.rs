//! Tests of the guard's request check and overrides, and the fixture that `permits` shares.

mod permits;

use super::*;
use crate::guard::{DENIED, GuardEventKind, GuardState, Initiator, action, class};
use crate::policy::{Freeze, GuardPolicy};
use crate::schedule::Window;
use machine::outcome::{Effect, Empty};

const HOUR_MS: u64 = 60 * 60 * 1000;

fn initiator(subject: &str) -> Initiator {
    let class = if subject.starts_with("token:") {
        class::PIPELINE
    } else {
        class::PERSON
    };
    Initiator {
        subject: subject.to_owned(),
        groups: (subject == "user:ada")
            .then(|| "team:redis".to_owned())
            .into_iter()
            .collect(),
        class: class.to_owned(),
    }
}

fn send_as(replica: &mut Replica, subject: &str, change: Change) -> CommandResult {
    replica.execute(Body::from(ServiceCommand {
        initiator: Some(initiator(subject)),
        ..change.into()
    }))
}

/// Applies a change, and returns the text of its refusal or an empty one.
fn denial(replica: &mut Replica, subject: &str, change: Change) -> String {
    let before = all(replica);
    match send_as(replica, subject, change) {
        CommandResult::Refused(refusal) => {
            assert_eq!(all(replica), before, "a refusal changes nothing");
            refusal.text
        }
        _ => String::new(),
    }
}

#[track_caller]
fn assert_denied(text: &str, rule: &str) {
    assert!(
        text.starts_with(&format!("{DENIED}: rule {rule} of ")),
        "{text:?}"
    );
}

fn set_policy(replica: &mut Replica, policy: GuardPolicy) {
    let policies = vec![GuardPolicy {
        name: "prod".to_owned(),
        ..policy
    }];
    let request = SetPolicies {
        policies,
        ..SetPolicies::default()
    };
    assert_eq!(refused(replica, Change::SetPolicies(request)), None);
}

fn allowing(patterns: &[&str]) -> GuardPolicy {
    GuardPolicy {
        allow: patterns.iter().map(ToString::to_string).collect(),
        ..GuardPolicy::default()
    }
}

fn frozen(freeze: Freeze) -> GuardPolicy {
    GuardPolicy {
        freezes: vec![freeze],
        ..GuardPolicy::default()
    }
}

fn guarded(policy: GuardPolicy) -> Replica {
    let mut replica = with_instance();
    set_policy(&mut replica, policy);
    replica
}

fn state(replica: &Replica) -> GuardState {
    all(replica).guard.expect("the guard has a record")
}

fn restart(replica: &Replica) -> Change {
    let restarts = all(replica).service.restarts + 1;
    Change::Restart(Restart { restarts })
}

fn try_restart(replica: &mut Replica, subject: &str) -> String {
    denial(replica, subject, restart(replica))
}

fn set_desired(desired: Desired) -> Change {
    let desired = desired.into();
    Change::SetDesired(SetDesired { desired })
}

fn set_intent(instance: u64, intent: InstanceIntent) -> Change {
    let intent = intent.into();
    Change::Instance(SetInstanceIntent { instance, intent })
}

fn apply_spec(word: &str, change: impl FnOnce(&mut Spec)) -> Change {
    let mut request = Apply {
        spec: spec(word),
        ..Apply::default()
    };
    change(&mut request.spec);
    Change::Apply(Box::new(request))
}

/// What the last command has reported to the leader.
fn reported(replica: &Replica) -> Vec<GuardEventKind> {
    let events = replica.outcome.effects.iter().flat_map(|effect| match effect {
        Effect::Guard { events, .. } => events.as_slice(),
        _ => &[],
    });
    events.map(|event| event.kind).collect()
}

/// Requests an override for `user:bob`, which `user:ada` approves.
fn exempt_bob(replica: &mut Replica, lifts_budgets: bool) {
    let request = RequestOverride {
        reason: "incident".to_owned(),
        lifts_budgets,
        ..RequestOverride::default()
    };
    assert_eq!(denial(replica, "user:bob", Change::RequestOverride(request)), "");
    let id = OverrideId {
        id: state(replica).last_override,
    };
    assert_eq!(denial(replica, "user:ada", Change::ApproveOverride(id)), "");
}

#[test]
fn allow_matches_subjects_groups_and_classes() {
    for (pattern, allowed, denied) in [
        ("user:ada", "user:ada", "user:adam"),
        ("*:a*a", "user:ada", "user:a"),
        ("group:team:*", "user:ada", "user:bob"),
        ("class:pipeline", "token:ci", "user:ada"),
    ] {
        let mut replica = guarded(allowing(&[pattern]));
        assert_eq!(try_restart(&mut replica, allowed), "", "{pattern}");
        assert_denied(&try_restart(&mut replica, denied), "allow");
        let anonymous = restart(&replica);
        assert_eq!(refused(&mut replica, anonymous), Some(RefusalKind::Stale));
    }
    let selective = GuardPolicy {
        services: vec!["redis-*".to_owned()],
        ..GuardPolicy::default()
    };
    assert!(selective.applies_to("any", "redis-a") && !selective.applies_to("any", "web"));
}

#[test]
fn each_command_is_checked_as_its_action() {
    let drain = CheckRequest {
        action: action::DRAIN.to_owned(),
    };
    let downtime = Window {
        from_minute: 1,
        until_minute: 2,
    };
    let resize = |spec: &mut Spec| (spec.scaling.min, spec.scaling.max) = (2, 2);
    for (action, change) in [
        (action::UPDATE, apply("two")),
        (action::SCALE, apply_spec("one", resize)),
        (action::SCALE, Change::Scale(Scale { instances: Some(2) })),
        (action::RESTART, Change::Restart(Restart { restarts: 1 })),
        (action::PAUSE, set_desired(Desired::Paused)),
        (action::PAUSE, set_intent(1, InstanceIntent::Offline)),
        (
            action::PAUSE,
            apply_spec("one", |spec| spec.downtime.push(downtime)),
        ),
        (action::DELETE, set_desired(Desired::Deleted)),
        (action::REMOVE, set_intent(1, InstanceIntent::Gone)),
        (action::REMOVE, Change::Remove(Remove { instance: 1 })),
        (action::DRAIN, Change::CheckRequest(drain)),
    ] {
        let only = |action: &str| GuardPolicy {
            actions: vec![action.to_owned()],
            ..allowing(&["user:ada"])
        };
        let mut replica = guarded(only(action));
        let text = denial(&mut replica, "user:bob", change.clone());
        assert!(
            text.contains(&format!("user:bob is not allowed to {action}; retry")),
            "{text}"
        );
        set_policy(&mut replica, only(action::EVICT));
        assert_eq!(denial(&mut replica, "user:bob", change), "");
        assert_eq!(state(&replica).initiators[action], "user:bob");
    }
}

#[test]
fn repairs_and_repeated_requests_are_never_denied() {
    let mut replica = with_instance();
    send(&mut replica, set_intent(1, InstanceIntent::Offline));
    send(&mut replica, set_desired(Desired::Paused));
    set_policy(&mut replica, frozen(Freeze::default()));
    let rotation = Apply {
        spec: spec("two"),
        rotation: "secret".to_owned(),
        ..Apply::default()
    };
    for change in [
        apply("one"),
        set_desired(Desired::Paused),
        set_desired(Desired::Running),
        set_intent(1, InstanceIntent::Same),
        Change::Apply(Box::new(rotation)),
    ] {
        assert_eq!(denial(&mut replica, "user:bob", change), "");
    }
    assert_denied(
        &denial(
            &mut replica,
            "user:bob",
            Change::Rollback(Rollback { version: 1 }),
        ),
        "freeze",
    );
}

#[test]
fn freeze_says_when_it_ends() {
    // The Unix epoch was a Thursday.
    let from_minute = 3 * 24 * 60 + 120;
    let mut replica = guarded(frozen(Freeze {
        reason: "launch".to_owned(),
        from_wall_ms: HOUR_MS,
        until_wall_ms: 170 * HOUR_MS + 1000,
        weekly: vec![Window {
            from_minute,
            until_minute: from_minute + 60,
        }],
    }));
    let frozen = format!("{DENIED}: rule freeze of policy prod: changes are frozen (launch); retry in");
    for (wall_ms, expected) in [
        (HOUR_MS, String::new()),
        (2 * HOUR_MS, format!("{frozen} 3600 s")),
        (3 * HOUR_MS, String::new()),
        (170 * HOUR_MS, format!("{frozen} 1 s")),
        (170 * HOUR_MS + 1000, String::new()),
    ] {
        replica.wall_ms = wall_ms;
        assert_eq!(try_restart(&mut replica, "user:ada"), expected);
    }
}

#[test]
fn own_policy_guards_its_removal_but_cannot_lock_out_its_owner() {
    let policy = GuardPolicy {
        actions: vec![action::RESTART.to_owned()],
        freezes: vec![Freeze::default()],
        deletion_protection: true,
        ..allowing(&["user:ada"])
    };
    let mut replica = with_instance();
    assert_eq!(
        denial(
            &mut replica,
            "user:bob",
            apply_spec("one", |spec| spec.guard = Some(policy))
        ),
        ""
    );
    assert_denied(
        &denial(&mut replica, "user:ada", set_desired(Desired::Deleted)),
        "deletion_protection",
    );
    assert_denied(&denial(&mut replica, "user:bob", apply("one")), "allow");
    assert_denied(
        &denial(
            &mut replica,
            "user:bob",
            Change::Rollback(Rollback { version: 1 }),
        ),
        "allow",
    );
    set_policy(&mut replica, frozen(Freeze::default()));
    assert_denied(&denial(&mut replica, "user:ada", apply("two")), "freeze");
    assert_eq!(denial(&mut replica, "user:ada", apply("one")), "");
}

#[test]
fn audit_only_records_what_it_would_deny() {
    let mut replica = guarded(GuardPolicy {
        audit_only: true,
        ..allowing(&["user:ada"])
    });
    assert_eq!(try_restart(&mut replica, "user:bob"), "");
    assert_eq!(reported(&replica), [GuardEventKind::AuditOnly]);
    let expected = "restart by user:bob: allowed in audit-only mode despite rule allow of policy prod";
    assert!(
        events(&replica)
            .iter()
            .any(|event| event.text.starts_with(expected))
    );
}

#[test]
fn cluster_without_credentials_approves_its_own_override() {
    let mut replica = guarded(frozen(Freeze::default()));
    let request = Change::RequestOverride(RequestOverride {
        subject: "anonymous".to_owned(),
        reason: "why".to_owned(),
        ..RequestOverride::default()
    });
    assert_eq!(denial(&mut replica, "anonymous", request), "");
    assert_denied(&try_restart(&mut replica, "anonymous"), "freeze");
    let approve = Change::ApproveOverride(OverrideId { id: 1 });
    assert_eq!(denial(&mut replica, "anonymous", approve), "");
    assert_eq!(try_restart(&mut replica, "anonymous"), "");
}

#[test]
fn override_needs_a_second_principal_and_expires() {
    let mut replica = guarded(frozen(Freeze::default()));
    let request = |ttl_ms, reason: &str| {
        Change::RequestOverride(RequestOverride {
            subject: "token:ci".to_owned(),
            reason: reason.to_owned(),
            ttl_ms,
            lifts_budgets: false,
        })
    };
    let approve = || Change::ApproveOverride(OverrideId { id: 1 });
    assert!(denial(&mut replica, "user:bob", request(0, " ")).contains("needs a reason"));
    assert!(denial(&mut replica, "user:bob", request(25 * HOUR_MS, "why")).contains("ttl"));
    assert_eq!(denial(&mut replica, "user:bob", request(0, "why")), "");
    for approver in ["anonymous", "user:bob", "token:ci"] {
        assert_ne!(denial(&mut replica, approver, approve()), "");
        assert_denied(&try_restart(&mut replica, "token:ci"), "freeze");
    }
    assert_eq!(denial(&mut replica, "user:ada", approve()), "");
    assert_eq!(try_restart(&mut replica, "token:ci"), "");
    assert_eq!(reported(&replica), [GuardEventKind::Override]);
    assert_denied(&try_restart(&mut replica, "user:bob"), "freeze");
    replica.wall_ms += HOUR_MS;
    assert_denied(&try_restart(&mut replica, "token:ci"), "freeze");
    assert_eq!(
        denial(&mut replica, "user:ada", approve()),
        "override 1 not found"
    );

    exempt_bob(&mut replica, false);
    assert_eq!(
        denial(
            &mut replica,
            "user:ada",
            Change::RevokeOverride(OverrideId { id: 2 })
        ),
        ""
    );
    assert_denied(&try_restart(&mut replica, "user:bob"), "freeze");
    let accepted = (0..100).take_while(|_| denial(&mut replica, "user:bob", request(0, "why")).is_empty());
    assert_eq!(accepted.count(), limits::OVERRIDES);
}

#[test]
fn older_copies_of_the_policies_are_ignored_unless_the_cluster_was_restored() {
    let copy = |restore_epoch, map_revision, subject| SetPolicies {
        restore_epoch,
        map_revision,
        policies: vec![allowing(&[subject])],
    };
    let mut replica = Replica::new(crate::MACHINE);
    replica.execute(Body::from(ServiceCommand {
        policies: Some(copy(1, 5, "user:first")),
        ..apply("one").into()
    }));
    for (request, expected) in [
        (copy(1, 4, "user:older"), "user:first"),
        (copy(1, 6, "user:newer"), "user:newer"),
        (copy(2, 3, "user:restored"), "user:restored"),
    ] {
        send(&mut replica, Change::SetPolicies(request));
        assert_eq!(state(&replica).policies[0].allow, [expected]);
    }
}

#[test]
fn service_without_a_policy_has_no_record() {
    let mut replica = with_instance();
    send(&mut replica, Change::SetPolicies(SetPolicies::default()));
    send(&mut replica, Change::Reset(Empty {}));
    assert_eq!(try_restart(&mut replica, "user:bob"), "");
    assert_eq!(all(&replica).guard, None);
}
