//! Takes the guard's permits for voluntary stops. See docs/design/guard.md.
//!
//! `apply` rejects a whole step if it denies one permit, and the step may also hold a failover. The planner is
//! therefore never more lenient than `apply`: it asks the same [`Gate`] about the same stored records, and also counts
//! the failures that it has just observed. All groups of a pass share one gate.

use std::collections::BTreeSet;

use service_machine::guard::{Gate, Tally, action};
use service_machine::policy::Permit;
use service_machine::{Instance, InstanceIntent, InstanceState, ServiceRecords, instance_name};

use super::decision::{Decision, Field};
use super::disruption::BROKEN_AFTER_MS;
use super::{Context, Draft, Goal, replace, sites};
use crate::reason::Reason;

/// The time that a step may take to commit without being overtaken by a freeze or by the end of an override.
const COMMIT_MARGIN_MS: u64 = 5000;

/// The gate for one pass.
pub(crate) fn gate(all: &ServiceRecords, now_ms: u64, wall_ms: u64) -> Gate {
    Gate::of(all, now_ms, wall_ms).with_margin(COMMIT_MARGIN_MS)
}

/// The voluntary stops of one group in one pass.
pub(super) struct Permits {
    /// The guard, including what this pass has granted.
    pub(super) gate: Gate,
    /// The instances that this pass has added to the guard's count of disrupted ones.
    disrupted: BTreeSet<u64>,
    /// The first stop that the guard has denied, for the status.
    pub(super) denial: Option<Reason>,
    /// The stops that are waiting for something outside the group.
    pub(super) denied: Vec<DeniedStop>,
    /// Instances whose removal is waiting only for their hooks.
    pub(super) cleared: BTreeSet<u64>,
}

impl Permits {
    pub(super) fn new(gate: Gate) -> Permits {
        Permits {
            gate,
            disrupted: BTreeSet::new(),
            denial: None,
            denied: Vec::new(),
            cleared: BTreeSet::new(),
        }
    }

    pub(super) fn grant(&mut self, stored: &Instance, action: &'static str) -> Permit {
        let subject = self.gate.principal(action).to_owned();
        self.disrupted
            .extend((!stored.is_disrupted()).then_some(stored.id));
        self.gate.grant(action, &subject, stored)
    }

    pub(super) fn reserve(&mut self, stored: &Instance) {
        if !stored.is_disrupted() && self.disrupted.insert(stored.id) {
            self.gate.reserve(stored);
        }
    }

    pub(super) fn deny(&mut self, denial: Denial) {
        self.denied.extend(denial.stop);
        self.denial.get_or_insert(denial.reason);
    }
}

/// A stop that is waiting for something outside its own group.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct DeniedStop {
    pub(crate) instance: u64,
    pub(crate) action: &'static str,
    /// The time until a retry can succeed, if that is known.
    pub(crate) retry_ms: Option<u64>,
}

/// The guard's refusal of a stop.
pub(super) struct Denial {
    reason: Reason,
    /// `None` unless it waits for something outside its group.
    stop: Option<DeniedStop>,
}

/// What the guard says about a stop.
pub(super) enum Permission {
    Unneeded,
    /// A permit for this instance and action can be taken.
    Available(u64, &'static str),
    /// The instance has changed in this pass, so the next one decides from the committed record.
    Deferred,
    Denied(Denial),
}

impl Permission {
    pub(super) fn is_given(&self) -> bool {
        matches!(self, Permission::Unneeded | Permission::Available(..))
    }

    /// Takes the permit, or says in the status why there is none.
    pub(super) fn decision(self) -> Option<Decision> {
        match self {
            Permission::Unneeded | Permission::Deferred => None,
            Permission::Available(id, action) => Some(Decision::Grant(id, action)),
            Permission::Denied(denial) => Some(Decision::Deny(denial)),
        }
    }

    /// Takes the permit and makes the `decisions` that need it, or says why there is none.
    pub(super) fn then(self, decisions: impl IntoIterator<Item = Decision>) -> Vec<Decision> {
        let permitted = self.is_given().then_some(decisions).into_iter().flatten();
        self.decision().into_iter().chain(permitted).collect()
    }
}

/// Counts the instances that this pass has found unavailable against the budgets.
pub(super) fn count_new_failures(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if !draft.permits.gate.requires_permits() {
        return Vec::new();
    }
    let has_failed = |stored: &&&Instance| {
        stored.holds_ordinal() && draft.instances[&stored.id].state() != InstanceState::Ready
    };
    let failed = context.stored.iter().filter(has_failed);
    failed.map(|stored| Decision::Reserve(stored.id)).collect()
}

/// Marks the instances that must count against the budgets although their states do not say so. `apply` knows neither
/// which sites are cut off, nor that a new version without a probe may be about to exit.
pub(super) fn mark_budget_use(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let mut marked = BTreeSet::new();
    if draft.permits.gate.requires_permits() && context.is_running() {
        let awaited = sites::awaited_instances(context, draft).into_values();
        marked.extend(awaited.map(|lost| lost.id));
        // Without components, `replace` itself waits for them.
        if context.is_shard() && draft.status.rollout.is_some() && draft.status.last_good != 0 {
            marked.extend(replace::unsettled(context, draft));
        }
    }
    let changed = draft.ids(|instance| instance.uses_budget != marked.contains(&instance.id));
    let mark = |id: u64| Decision::Set(id, Field::UsesBudget(marked.contains(&id)));
    changed.into_iter().map(mark).collect()
}

/// Asks the guard whether an instance may be disrupted for `action`.
pub(super) fn ask(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
    action: &'static str,
) -> Permission {
    let Permits { gate, disrupted, .. } = &draft.permits;
    let id = instance.id;
    if !needs_permit(context, draft, instance) {
        return Permission::Unneeded;
    }
    let has_changed = draft.has_transitioned(id) || disrupted.contains(&id);
    let (Some(stored), false) = (context.input.records.instance(id), has_changed) else {
        return Permission::Deferred;
    };
    let shard = (context.is_shard() && context.goal != Goal::Delete).then(|| {
        let mut tally = Tally::of(context.stored.iter().copied());
        tally.disrupted += disrupted.len() as u32;
        tally
    });
    let subject = gate.principal(action);
    let Some(denial) = gate.permit(action, subject, stored, shard).denial else {
        return Permission::Available(id, action);
    };
    let retry_ms = denial.retry_ms().filter(|retry_ms| *retry_ms != 0);
    if !context.is_shard()
        && let Some(retry_ms) = retry_ms
    {
        draft.wake(context.input.now_ms.saturating_add(retry_ms));
    }
    // The group is planned again anyway when its own instances change.
    let waits_for_others = context.is_shard() && gate.permit(action, subject, stored, None).denial.is_some();
    Permission::Denied(Denial {
        reason: Reason::Permit {
            subject: instance_name(stored),
            rule: denial.summary(),
        },
        stop: waits_for_others.then_some(DeniedStop {
            instance: id,
            action,
            retry_ms,
        }),
    })
}

/// A member with a full copy needs a permit even while it is briefly not ready, as it is after a switchover.
fn needs_permit(context: &Context<'_>, draft: &Draft<'_>, instance: &Instance) -> bool {
    if !draft.permits.gate.requires_permits() || instance.has_permit() {
        return false;
    }
    let member = draft.group.replication.member(instance.id);
    match instance.state() {
        InstanceState::NotReady => {
            member.is_some_and(|member| member.in_sync)
                && !draft.has_elapsed(instance.since_ms, BROKEN_AFTER_MS)
        }
        // The idle side of a blue-green update serves nothing.
        InstanceState::Ready => {
            let stored = context.input.records.instance(instance.id);
            stored.is_none_or(|stored| context.stored_status().routes_to(stored))
        }
        _ => false,
    }
}

/// Why the planner stops an instance that has no permit yet.
pub(super) fn stop_action(context: &Context<'_>, instance: &Instance) -> &'static str {
    let directive = context.directive;
    let is_draining = context
        .input
        .hosts
        .get(&instance.host)
        .is_some_and(|host| host.draining);
    let is_rollback = context.holds.is_rollback;
    match instance.intent() {
        // A rollback also takes back the instances that the update has added.
        InstanceIntent::Gone
            if is_rollback && instance.removed_permanently && context.goal != Goal::Delete =>
        {
            action::ROLLBACK
        }
        _ if context.goal == Goal::Delete || instance.removed_permanently => action::SCALE,
        InstanceIntent::Offline => action::PAUSE,
        _ if instance.version != directive.version && is_rollback => action::ROLLBACK,
        _ if instance.version != directive.version => action::UPDATE,
        InstanceIntent::Same => action::RESTART,
        InstanceIntent::Gone if instance.restarts != directive.restarts => action::RESTART,
        InstanceIntent::Gone if is_draining => action::DRAIN,
        InstanceIntent::Gone => action::SCALE,
    }
}
