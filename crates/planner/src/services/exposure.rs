//! Decides the template of each start: the target where the exposure has room for it, and otherwise the stable one.
//!
//! Room is counted over all groups, from the committed records. A new instance therefore gets the stable template while the
//! exposure is limited, and [`super::replace`] gives it the target before its first start if a wave then selects it. An
//! instance with data keeps its template, because that may have migrated the data.

use service_machine::{Cause, Instance, InstanceState};

use super::decision::{Decision, Field};
use super::{Context, Draft};

/// The version of a new instance that no wave has asked for.
pub(super) fn version_for_gap(context: &Context<'_>) -> u64 {
    let is_limited = context.holds.is_partial && stable_exists(context);
    if is_limited {
        context.holds.stable
    } else {
        context.directive.version
    }
}

fn stable_exists(context: &Context<'_>) -> bool {
    context.part(context.holds.stable).is_some()
}

/// Whether the instance has the target, and the stable template differs.
pub(super) fn is_exposed(context: &Context<'_>, instance: &Instance) -> bool {
    !context.holds.is_waiting
        && instance.version == context.directive.version
        && !is_stable(context, instance)
}

/// Whether the instance has neither the stable template nor the target.
pub(super) fn is_abandoned(context: &Context<'_>, instance: &Instance) -> bool {
    !is_stable(context, instance) && !is_exposed(context, instance)
}

fn is_stable(context: &Context<'_>, instance: &Instance) -> bool {
    let parts = context
        .part(context.holds.stable)
        .zip(context.part(instance.version));
    instance.version == context.holds.stable
        || parts.is_none_or(|(stable, own)| !stable.changes_instance(own, instance.ordinal))
}

/// Whether the instance has the target although no open wave has room for it.
fn is_excess(context: &Context<'_>, instance: &Instance) -> bool {
    is_exposed(context, instance) && context.holds.excess.contains(&instance.id)
}

/// Whether a restart has started another instance of the target in this one's place. If that has filled the gap of a lost
/// instance instead, a stable one has to replace this one.
pub(super) fn is_superseded(context: &Context<'_>, instance: &Instance) -> bool {
    context.spec.update.max_surge > 0
        && !instance.pinned
        && !context.is_current(instance)
        && is_excess(context, instance)
}

/// Whether the instance would get the stable template if the planner started it again.
pub(super) fn needs_stable(context: &Context<'_>, instance: &Instance) -> bool {
    !instance.pinned && (is_abandoned(context, instance) || is_excess(context, instance))
}

/// Gives the stable template to an instance that is about to start with one that it may not have.
pub(super) fn assign_template(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Vec<Decision> {
    let is_misplaced = match instance.state() {
        InstanceState::Pending => is_abandoned(context, instance) || is_excess(context, instance),
        InstanceState::Failed => is_abandoned(context, instance) && !draft.has_transitioned(instance.id),
        _ => false,
    };
    if !instance.holds_ordinal() || !is_misplaced {
        return Vec::new();
    }
    let mut decisions = return_to_stable(context, instance);
    if !decisions.is_empty() && instance.state() == InstanceState::Failed {
        let text = "retrying with the stable version";
        decisions.push(Decision::transition(
            instance.id,
            InstanceState::Pending,
            Cause::Requested,
            text,
        ));
    }
    decisions
}

/// The site in which a surge instance must start, because a wave has selected the instance that it replaces by that site.
pub(super) fn bound_site<'i>(context: &Context<'_>, instance: &'i Instance) -> Option<&'i str> {
    let is_bound = context.holds.is_by_site
        && instance.assigned_host().is_none()
        && !instance.site.is_empty()
        && is_exposed(context, instance);
    is_bound.then_some(&instance.site)
}

/// Takes the target from an instance that starts in another site than the one for which it got it.
pub(super) fn check_site(context: &Context<'_>, instance: &Instance, site: &str) -> Vec<Decision> {
    if context.holds.is_by_site
        && !instance.site.is_empty()
        && instance.site != site
        && is_exposed(context, instance)
    {
        return_to_stable(context, instance)
    } else {
        Vec::new()
    }
}

/// An instance with data keeps its template.
fn return_to_stable(context: &Context<'_>, instance: &Instance) -> Vec<Decision> {
    if instance.has_pinned_data() && (instance.incarnation > 0 || instance.has_run) {
        return Vec::new();
    }
    let fields = [
        Field::Version(context.holds.stable),
        Field::Failures(Vec::new()),
        Field::StartAt(0),
    ];
    fields.map(|field| Decision::Set(instance.id, field)).into()
}
