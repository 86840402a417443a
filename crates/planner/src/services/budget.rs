//! Decides how many instances a group may add and keep. Rollouts and drains may exceed the desired count.

use std::cmp::Reverse;

use service_machine::Instance;
use service_machine::spec::Mode;

use super::removal::scale_down_rank;
use super::{Context, Draft, exposure, relocate, replace};

/// The running instances that are being replaced outside a rollout, as on a draining host.
pub(super) struct Outgoing {
    /// Those that stay until their replacements are ready.
    pub(super) needed: Vec<u64>,
    /// Those that may stop now.
    pub(super) unneeded: Vec<u64>,
    /// The instances beyond the desired number.
    surplus: usize,
    /// A rollout is replacing instances, and its new ones avoid draining hosts anyway.
    is_suspended: bool,
}

/// The limits for one pass.
pub(super) struct Budget {
    /// The instances to add.
    pub(super) missing: usize,
    /// The instances that may exist beyond the desired number.
    pub(super) surge: usize,
}

/// Divides the outgoing instances of a group that can have `reachable` instances now.
pub(super) fn outgoing(context: &Context<'_>, draft: &Draft<'_>, reachable: usize) -> Outgoing {
    let is_outgoing = |instance: &Instance| {
        instance.holds_ordinal()
            && instance.state().should_run()
            && (relocate::is_leaving_host(context, instance) || exposure::is_superseded(context, instance))
    };
    let mut outgoing = Outgoing {
        needed: draft.ids(is_outgoing),
        unneeded: Vec::new(),
        surplus: draft.holders().count().saturating_sub(reachable),
        is_suspended: !replace::is_resting(context, draft),
    };
    let Some(first) = outgoing.needed.first().filter(|_| !outgoing.is_suspended) else {
        return outgoing;
    };
    let staying = draft
        .holders()
        .filter(|instance| instance.is_serving() && !is_outgoing(instance));
    // An instance with a lease stops first, provided that another host can take its replacement.
    let stops_first =
        has_lease(context) && relocate::has_host_for(context, draft, &draft.instances[first], |_, _| true);
    let count = draft
        .expected_ready(reachable)
        .saturating_sub(staying.count() + usize::from(stops_first));
    outgoing
        .needed
        .sort_by_key(|id| Reverse(scale_down_rank(draft.instances[id].state())));
    outgoing.unneeded = outgoing.needed.split_off(count.min(outgoing.needed.len()));
    outgoing
}

/// The extra instances that replace the `outgoing` ones. Those that are unneeded and still there have been denied their stop.
pub(super) fn replacements(context: &Context<'_>, draft: &Draft<'_>, outgoing: &Outgoing) -> usize {
    let denied = outgoing.unneeded.len();
    let needed = outgoing.needed.len();
    if outgoing.is_suspended {
        // The rollout may be updating a replacement, which must not be trimmed during that update.
        return outgoing
            .surplus
            .min(needed)
            .min(usize::from(is_in_place(context)));
    }
    if has_lease(context) {
        return 0;
    }
    let step = (context.spec.update.max_surge as usize).max(1);
    let extra = (needed + denied).min(step).max(denied);
    // A paused plan keeps the replacements that exist, and starts no others.
    if outgoing
        .needed
        .iter()
        .any(|id| context.may_move(&draft.instances[id]))
    {
        extra
    } else {
        extra.min(outgoing.surplus)
    }
}

/// The budget of a group that should have `desired` instances, can have `reachable` now, and needs these `replacements`.
pub(super) fn budget(
    context: &Context<'_>,
    draft: &Draft<'_>,
    desired: usize,
    reachable: usize,
    replacements: usize,
) -> Budget {
    let missing = (reachable + replacements).saturating_sub(draft.holders().count() + draft.added.len());
    let rollout_surge = match &draft.status.rollout {
        Some(_) if replace::is_resting(context, draft) => 0,
        Some(rollout) if rollout.mode() == Mode::Rolling => context.spec.update.max_surge as usize,
        _ => 0,
    };
    let surge = rollout_surge + replacements;
    let headroom = match &draft.status.rollout {
        None if replacements == 0 => missing,
        // A removed instance waits for its replacement to copy the data.
        _ if context.spec.is_replicated() && rollout_surge == 0 => missing,
        _ => (desired + surge).saturating_sub(replace::count_for_surge(draft)),
    };
    Budget {
        missing: missing.min(headroom),
        surge,
    }
}

fn has_lease(context: &Context<'_>) -> bool {
    context.spec.launch.on_disconnect.is_some()
}

/// Whether updates restart instances instead of replacing them.
pub(super) fn is_in_place(context: &Context<'_>) -> bool {
    context.spec.update.mode() == Mode::Rolling && context.spec.update.max_surge == 0
}
