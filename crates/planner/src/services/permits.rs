//! Takes the guard's permits for voluntary stops. See docs/design/guard.md.
//!
//! `apply` rejects a whole step if it denies one permit, and the step may also hold a failover. The planner is
//! therefore never more lenient than `apply`: it asks the same [`Gate`] about the same stored records, and also counts
//! the failures that it has just observed. All groups of a pass share one gate.

use std::collections::BTreeSet;

use service_machine::guard::{Gate, Tally, action};
use service_machine::{Instance, InstanceIntent, InstanceState, ServiceRecords, instance_name};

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
}

/// A stop that is waiting for something outside its own group.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct DeniedStop {
    pub(crate) instance: u64,
    pub(crate) action: &'static str,
    /// The time until a retry can succeed, if that is known.
    pub(crate) retry_ms: Option<u64>,
}

/// Counts the instances that this pass has found unavailable against the budgets.
pub(super) fn count_new_failures(context: &Context<'_>, draft: &Draft<'_>, permits: &mut Permits) {
    if !permits.gate.requires_permits() {
        return;
    }
    for stored in &context.input.records.instances {
        if stored.holds_ordinal() && draft.instances[&stored.id].state() != InstanceState::Ready {
            reserve(context, permits, stored.id);
        }
    }
}

/// Marks the instances that must count against the budgets although their states do not say so. `apply` knows neither
/// which sites are cut off, nor that a new version without a probe may be about to exit.
pub(super) fn mark_budget_use(context: &Context<'_>, draft: &mut Draft<'_>, permits: &Permits) {
    let mut marked = BTreeSet::new();
    if permits.gate.requires_permits() && matches!(context.goal, Goal::Run(_)) {
        marked.extend(
            sites::awaited_instances(context, draft)
                .into_values()
                .map(|lost| lost.id),
        );
        // Without components, `replace` itself waits for them.
        if context.is_shard() && draft.status.rollout.is_some() && draft.status.last_good != 0 {
            marked.extend(replace::unsettled(context, draft));
        }
    }
    for instance in draft.instances.values_mut() {
        instance.uses_budget = marked.contains(&instance.id);
    }
}

/// Counts an instance as disrupted for the rest of this pass.
pub(super) fn reserve(context: &Context<'_>, permits: &mut Permits, id: u64) {
    let stored = context.input.records.instance(id);
    if let Some(stored) = stored.filter(|stored| !stored.is_disrupted() && permits.disrupted.insert(id)) {
        permits.gate.reserve(stored);
    }
}

/// Returns whether the instance may be disrupted, and records its permit if it needs one.
pub(super) fn take_permit(
    context: &Context<'_>,
    draft: &mut Draft<'_>,
    permits: &mut Permits,
    id: u64,
    action: &'static str,
) -> bool {
    if !needs_permit(context, draft, permits, id) {
        return true;
    }
    let Some(stored) = context
        .input
        .records
        .instance(id)
        .filter(|_| would_permit(context, draft, permits, id, action))
    else {
        return false;
    };
    let subject = permits.gate.principal(action).to_owned();
    let permit = permits.gate.grant(action, &subject, stored);
    permits.disrupted.extend((!stored.is_disrupted()).then_some(id));
    draft.edit(id, |instance| instance.permit = Some(permit));
    true
}

/// Whether [`take_permit`] would succeed. If not, the status says why.
pub(super) fn would_permit(
    context: &Context<'_>,
    draft: &Draft<'_>,
    permits: &mut Permits,
    id: u64,
    action: &'static str,
) -> bool {
    if !needs_permit(context, draft, permits, id) {
        return true;
    }
    let stored = context.input.records.instance(id);
    // What has changed in this pass is decided in the next one, from the committed record.
    let Some(stored) = stored.filter(|_| !draft.has_transitioned(id) && !permits.disrupted.contains(&id))
    else {
        return false;
    };
    let shard = (context.directive.is_some() && context.goal != Goal::Delete).then(|| {
        let mut tally = Tally::of(&context.input.records.instances);
        tally.disrupted += permits.disrupted.len() as u32;
        tally
    });
    let subject = permits.gate.principal(action);
    let Some(denial) = permits.gate.permit(action, subject, stored, shard).denial else {
        return true;
    };
    let retry_ms = denial.retry_ms().filter(|retry_ms| *retry_ms != 0);
    match (context.directive, retry_ms) {
        (None, Some(retry_ms)) => draft.wake(context.input.now_ms.saturating_add(retry_ms)),
        (None, None) => {}
        // The group is planned again anyway when its own instances change.
        _ if permits
            .gate
            .permit(action, subject, stored, None)
            .denial
            .is_none() => {}
        _ => permits.denied.push(DeniedStop {
            instance: id,
            action,
            retry_ms,
        }),
    }
    permits.denial.get_or_insert_with(|| Reason::Permit {
        subject: instance_name(stored),
        rule: denial.summary(),
    });
    false
}

/// A member with a full copy needs a permit even while it is briefly not ready, as it is after a switchover.
fn needs_permit(context: &Context<'_>, draft: &Draft<'_>, permits: &Permits, id: u64) -> bool {
    let instance = &draft.instances[&id];
    if !permits.gate.requires_permits() || instance.has_permit() {
        return false;
    }
    let has_copy = draft
        .group
        .replication
        .member(id)
        .is_some_and(|member| member.in_sync);
    match (instance.state(), instance.since_ms) {
        (InstanceState::NotReady, since_ms) => has_copy && !draft.has_elapsed(since_ms, BROKEN_AFTER_MS),
        // The idle side of a blue-green update serves nothing.
        (InstanceState::Ready, _) => {
            let all = context.input.records;
            all.instance(id)
                .is_none_or(|stored| all.service.status.routes_to(stored))
        }
        _ => false,
    }
}

/// Why the planner stops an instance that has no permit yet.
pub(super) fn stop_action(context: &Context<'_>, instance: &Instance) -> &'static str {
    let service = &context.input.records.service;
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
        _ if instance.version != service.version && is_rollback => action::ROLLBACK,
        _ if instance.version != service.version => action::UPDATE,
        InstanceIntent::Same => action::RESTART,
        InstanceIntent::Gone if instance.restarts != service.restarts => action::RESTART,
        InstanceIntent::Gone if is_draining => action::DRAIN,
        InstanceIntent::Gone => action::SCALE,
    }
}
