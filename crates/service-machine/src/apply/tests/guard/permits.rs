//! Tests of permits, as an external owner and the infrastructure request them.

use InstanceState::*;

use super::*;
use crate::guard::{Decision, Tally};
use crate::policy::{Budgets, Quantity, WindowLimit};

fn quantity(value: u32, percent: bool) -> Option<Quantity> {
    Some(Quantity { value, percent })
}

fn budget(set: impl FnOnce(&mut Budgets)) -> GuardPolicy {
    let mut policy = GuardPolicy::default();
    set(policy.max_unavailable.insert(Budgets::default()));
    policy
}

fn one_at_a_time() -> GuardPolicy {
    budget(|budgets| budgets.total = quantity(1, false))
}

fn window(instances: u32) -> Option<WindowLimit> {
    Some(WindowLimit {
        instances: quantity(instances, false),
        window_ms: 16_000,
    })
}

/// Changes instances in one step, and returns the text of its refusal or an empty one.
fn edit(replica: &mut Replica, ids: &[u64], change: impl Fn(&mut Instance)) -> String {
    let mut instances = all(replica).instances;
    instances.retain(|instance| ids.contains(&instance.id));
    instances.iter_mut().for_each(change);
    let next = Step {
        instances,
        ..step(replica)
    };
    denial(replica, "controller:external", Change::Step(next))
}

fn enter(replica: &mut Replica, ids: &[u64], state: InstanceState) -> String {
    edit(replica, ids, |instance| {
        instance.incarnation += u64::from(state == Provisioning);
        instance.set_state(state);
    })
}

/// Six ready instances. Ids 1 to 3 are in one site and 4 to 6 in another, and the zones take turns.
fn running(policy: GuardPolicy) -> Replica {
    let mut replica = Replica::new(crate::MACHINE);
    send(&mut replica, apply("one"));
    send(&mut replica, claim("a", 0));
    let located = |ordinal| Instance {
        site: format!("s{}", ordinal / 3),
        zone: format!("z{}", ordinal % 3),
        ..new_instance(ordinal)
    };
    let first = Step {
        instances: (0..6).map(located).collect(),
        ..step(&replica)
    };
    send(&mut replica, Change::Step(first));
    for state in [Provisioning, Ready] {
        assert_eq!(enter(&mut replica, &[1, 2, 3, 4, 5, 6], state), "");
    }
    set_policy(&mut replica, policy);
    replica
}

fn holders(replica: &Replica) -> Vec<u64> {
    let instances = all(replica).instances.into_iter();
    instances
        .filter_map(|instance| instance.permit.map(|_| instance.id))
        .collect()
}

fn request(instance: u64, incarnation: u64, action: &str) -> Admit {
    Admit {
        instance,
        incarnation,
        action: action.to_owned(),
        bypassed: false,
        marks_switchover: false,
        protects_data: false,
    }
}

fn admit(replica: &mut Replica, subject: &str, request: Admit) -> Decision {
    match send_as(replica, subject, Change::Admit(request)) {
        CommandResult::Decision(decision) => decision,
        other => panic!("expected a decision, got: {other:?}"),
    }
}

fn evict(replica: &mut Replica, instance: u64) -> Decision {
    admit(replica, "user:ada", request(instance, 1, action::EVICT))
}

#[test]
fn budgets_count_the_permits_of_one_step_and_of_earlier_ones() {
    for (policy, allowed, denied, scope) in [
        (
            budget(|set| set.zone = quantity(1, false)),
            [1, 2],
            4,
            "1 may be unavailable in zone z0",
        ),
        (
            budget(|set| set.site = quantity(1, true)),
            [1, 4],
            2,
            "1 may be unavailable in site s0",
        ),
        (
            budget(|set| set.total = quantity(49, true)),
            [1, 2],
            6,
            "2 may be unavailable in the service",
        ),
    ] {
        let mut replica = running(policy);
        let together = enter(&mut replica, &[allowed[0], allowed[1], denied], Draining);
        assert_denied(&together, "max_unavailable");
        assert_eq!(enter(&mut replica, &allowed, Draining), "");
        assert_eq!(reported(&replica), [GuardEventKind::Permit; 2]);
        let text = enter(&mut replica, &[denied], Terminating);
        assert!(
            text.ends_with(&format!("{scope}; retry when more instances are ready")),
            "{text}"
        );
        assert_eq!(holders(&replica), allowed);
    }
}

#[test]
fn failures_use_the_budget_and_need_no_permit() {
    let mut replica = running(one_at_a_time());
    assert_eq!(enter(&mut replica, &[1, 2], NotReady), "");
    assert_eq!(enter(&mut replica, &[2], Terminating), "");
    assert_eq!(enter(&mut replica, &[3], Pending), "");
    assert_denied(&enter(&mut replica, &[4], Draining), "max_unavailable");
    assert!(!evict(&mut replica, 1).allowed, "others have used up the budget");
    let expected = Tally {
        instances: 6,
        disrupted: 3,
    };
    assert_eq!((state(&replica).total, holders(&replica)), (expected, vec![]));
}

#[test]
fn eviction_of_a_lost_instance_counts_once_that_returns() {
    let mut replica = running(one_at_a_time());
    assert_eq!(enter(&mut replica, &[1], Lost), "");
    assert!(evict(&mut replica, 1).allowed);
    assert_eq!(state(&replica).total.disrupted, 0);
    for state in [NotReady, Ready] {
        assert_eq!(enter(&mut replica, &[1], state), "");
    }
    assert_eq!(evict(&mut replica, 2).rule, "max_unavailable");
}

#[test]
fn permit_lasts_until_a_later_incarnation_is_ready() {
    let mut replica = running(one_at_a_time());
    assert!(evict(&mut replica, 1).allowed);
    replica.clock_ms = 1000 * HOUR_MS;
    replica.wall_ms = 1000 * HOUR_MS;
    assert_eq!(edit(&mut replica, &[1], |instance| instance.permit = None), "");
    for state in [
        NotReady,
        Ready,
        Draining,
        Terminating,
        Pending,
        Provisioning,
        Starting,
    ] {
        assert_eq!(enter(&mut replica, &[1], state), "");
        let decision = evict(&mut replica, 2);
        assert_eq!((decision.allowed, decision.retryable), (false, true), "{state:?}");
        assert_eq!(holders(&replica), [1]);
    }
    assert_eq!(enter(&mut replica, &[1], Ready), "");
    assert!(
        evict(&mut replica, 1).allowed,
        "a late deletion of the old incarnation"
    );
    assert!(evict(&mut replica, 2).allowed);
    assert_eq!(holders(&replica), [2]);
}

#[test]
fn removed_instance_counts_until_it_has_stopped() {
    let mut replica = running(one_at_a_time());
    assert_eq!(
        denial(&mut replica, "user:ada", set_intent(1, InstanceIntent::Gone)),
        ""
    );
    for state in [NotReady, Terminating, Offline] {
        for change in [
            set_intent(2, InstanceIntent::Offline),
            Change::Remove(Remove { instance: 2 }),
        ] {
            assert_denied(&denial(&mut replica, "user:ada", change), "max_unavailable");
        }
        assert_eq!(enter(&mut replica, &[1], state), "");
    }
    assert_eq!(
        denial(&mut replica, "user:ada", set_intent(2, InstanceIntent::Offline)),
        ""
    );
    let permit = all(&replica)
        .instances
        .remove(1)
        .permit
        .expect("the command took it");
    assert_eq!(
        (permit.action.as_str(), permit.principal.as_str()),
        (action::PAUSE, "user:ada")
    );
}

#[test]
fn stopping_the_whole_service_needs_no_permits() {
    for desired in [Desired::Paused, Desired::Deleted] {
        let mut replica = running(one_at_a_time());
        send(&mut replica, set_desired(desired));
        assert_eq!(enter(&mut replica, &[1, 2, 3], Draining), "");
        assert!(evict(&mut replica, 4).allowed);
        assert_eq!(holders(&replica), [0; 0]);
    }
}

#[test]
fn rate_limit_slides() {
    let mut replica = running(GuardPolicy {
        rate: window(2),
        ..GuardPolicy::default()
    });
    for (clock_ms, instance, retry_after_ms) in [
        (0, 1, 0),
        (4500, 2, 0),
        (6000, 3, 10_000),
        (16_000, 3, 0),
        (16_000, 4, 5000),
    ] {
        replica.clock_ms = clock_ms;
        let decision = evict(&mut replica, instance);
        assert_eq!(
            (decision.allowed, decision.retry_after_ms),
            (retry_after_ms == 0, retry_after_ms)
        );
    }
}

#[test]
fn use_of_a_window_counts_only_its_recent_permits() {
    let mut replica = running(GuardPolicy {
        rate: window(2),
        ..GuardPolicy::default()
    });
    assert!(evict(&mut replica, 1).allowed);
    for (now_ms, permits) in [(1000, 1), (20_000, 0)] {
        let gate = crate::guard::Gate::of(&all(&replica), now_ms, now_ms);
        assert_eq!(
            gate.window_uses(|policy| policy.rate),
            [(16_000, (permits, Some(2)))].into()
        );
        assert!(gate.window_uses(|policy| policy.blast_radius).is_empty());
    }
}

#[test]
fn blast_radius_halts_until_it_is_reset() {
    let policy = GuardPolicy {
        blast_radius: window(2),
        ..allowing(&["user:ada"])
    };
    let mut replica = running(policy.clone());
    assert_denied(&enter(&mut replica, &[1, 2, 3], Draining), "blast_radius");
    assert!(evict(&mut replica, 1).allowed && evict(&mut replica, 2).allowed);
    assert_eq!(
        reported(&replica),
        [GuardEventKind::Permit, GuardEventKind::Halted]
    );
    assert!(evict(&mut replica, 2).allowed, "a retry");
    replica.clock_ms += HOUR_MS;
    let decision = evict(&mut replica, 3);
    assert_eq!(
        (decision.rule.as_str(), decision.retryable),
        ("blast_radius", false)
    );
    assert!(try_restart(&mut replica, "user:ada").ends_with("retry after `holdfast guard reset`"));
    let gate = crate::guard::Gate::of(&all(&replica), replica.clock_ms, replica.clock_ms);
    assert_eq!(
        gate.request(action::ROLLBACK, &initiator("user:ada")).denial,
        None
    );
    assert_denied(
        &denial(&mut replica, "user:bob", Change::Reset(Empty {})),
        "allow",
    );
    assert_eq!(denial(&mut replica, "user:ada", Change::Reset(Empty {})), "");
    assert_eq!(enter(&mut replica, &[3, 4], Draining), "");
    assert_ne!(state(&replica).halted, "");
    set_policy(
        &mut replica,
        GuardPolicy {
            audit_only: true,
            ..policy
        },
    );
    assert_eq!(enter(&mut replica, &[5], Draining), "");
    assert_eq!(
        reported(&replica),
        [GuardEventKind::AuditOnly, GuardEventKind::Permit]
    );
    assert_eq!(state(&replica).halted, "");
}

#[test]
fn limit_of_one_disruption_is_named_in_the_singular() {
    for (rate, blast_radius, text) in [
        (window(1), None, "the limit of 1 disruption per window"),
        (None, window(1), "the blast radius of 1 disruption in"),
    ] {
        let mut replica = running(GuardPolicy {
            rate,
            blast_radius,
            ..GuardPolicy::default()
        });
        assert!(evict(&mut replica, 1).allowed);
        let message = evict(&mut replica, 2).message;
        assert!(message.contains(text), "{message}");
    }
}

#[test]
fn override_covers_the_permits_of_its_subject_and_budgets_only_if_it_says_so() {
    let mut replica = running(GuardPolicy {
        freezes: vec![Freeze::default()],
        ..one_at_a_time()
    });
    exempt_bob(&mut replica, false);
    assert_denied(&enter(&mut replica, &[1], Draining), "freeze");
    assert_eq!(try_restart(&mut replica, "user:bob"), "");
    assert_eq!(enter(&mut replica, &[1], Draining), "");
    assert_eq!(
        reported(&replica),
        [GuardEventKind::Override, GuardEventKind::Permit]
    );
    assert_denied(&enter(&mut replica, &[2], Draining), "max_unavailable");
    exempt_bob(&mut replica, true);
    assert_eq!(enter(&mut replica, &[2], Draining), "");
    assert_eq!(evict(&mut replica, 3).rule, "freeze");
}

#[test]
fn admission_checks_the_initiator_and_protects_volumes() {
    let mut replica = running(GuardPolicy {
        deletion_protection: true,
        ..allowing(&["user:ada"])
    });
    let generation = all(&replica).service.generation;
    let stranger = admit(&mut replica, "kubernetes:eve", request(1, 1, action::EVICT));
    assert_eq!(
        (stranger.allowed, stranger.rule.as_str(), stranger.policy.as_str()),
        (false, "allow", "prod")
    );
    for (instance, incarnation) in [(1, 1), (1, 0), (99, 1)] {
        let decision = admit(
            &mut replica,
            "user:ada",
            request(instance, incarnation, action::DELETE),
        );
        assert_eq!(
            (decision.allowed, decision.rule.as_str()),
            (false, "deletion_protection")
        );
    }
    assert!(admit(&mut replica, "kubernetes:eve", request(99, 1, action::EVICT)).allowed);
    assert_eq!(
        all(&replica).service.generation,
        generation,
        "no step was invalidated"
    );
    assert!(evict(&mut replica, 1).allowed);
    assert!(!admit(&mut replica, "kubernetes:eve", request(1, 1, action::EVICT)).allowed);
    assert_eq!(
        refused(&mut replica, Change::Admit(request(1, 1, "update"))),
        Some(RefusalKind::Invalid)
    );
}

#[test]
fn only_disruptions_without_a_permit_are_reported_as_bypassed() {
    let mut replica = running(GuardPolicy::default());
    assert!(evict(&mut replica, 1).allowed);
    for (instance, expected) in [(1, vec![]), (2, vec![GuardEventKind::Bypassed])] {
        let report = Admit {
            bypassed: true,
            ..request(instance, 1, action::EVICT)
        };
        admit(&mut replica, "agent:east", report);
        assert_eq!((reported(&replica), holders(&replica)), (expected, vec![1]));
    }
}
