//! Decides which instances go first when a group has too many.

use std::cmp::Reverse;

use service_machine::{Instance, InstanceIntent, InstanceState};

use super::sites::{self, ShareRank};
use super::{Context, Draft, exposure};

/// How much an instance is worth keeping. It is compared field by field, and the lowest goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRank {
    is_primary: bool,
    /// Without copies, each ordinal has data of its own, so the highest goes whatever its state. With ranges of ordinals, that
    /// is the highest of the site that most exceeds its share.
    unique_site: Reverse<Option<(bool, ShareRank)>>,
    unique_ordinal: Reverse<u32>,
    /// False for an offline instance whose place the service needs for one that is online.
    may_stay: bool,
    state: u8,
    has_job: bool,
    /// False for an instance of an abandoned target, and for the target's share of a scale-down.
    is_wanted_template: bool,
    is_current: bool,
    site: Reverse<Option<(bool, ShareRank)>>,
    ordinal: Reverse<u32>,
}

/// Sorts `ids`, of which `desired` remain, so that the least valuable come first.
pub(super) fn removal_order(
    context: &Context<'_>,
    draft: &Draft<'_>,
    mut ids: Vec<u64>,
    desired: usize,
) -> Vec<u64> {
    let site_ranks = sites::surplus_ranks(context, draft, &ids);
    let has_ranges = context.root.has_ordinal_ranges();
    let select = |predicate: &dyn Fn(&Instance) -> bool| -> Vec<u64> {
        ids.iter()
            .copied()
            .filter(|id| predicate(&draft.instances[id]))
            .collect()
    };
    // While a gate is closed, the target shrinks with the service instead of being all that is left of it.
    let mut shed = select(&|instance| context.holds.is_partial && exposure::is_exposed(context, instance));
    let before = ids
        .len()
        .saturating_sub(context.spec.update.max_surge as usize)
        .max(desired)
        .max(1);
    shed.drain(..(shed.len() * desired).div_ceil(before));
    // An operator expects to bring an offline instance back, but the service needs some that are online.
    let mut offline = select(&|instance| instance.intent() == InstanceIntent::Offline);
    offline.drain(
        ..offline
            .len()
            .min(desired.saturating_sub(context.needed_to_serve())),
    );
    ids.sort_by_cached_key(|id| {
        let instance = &draft.instances[id];
        let is_unique = instance.pinned && !context.spec.is_replicated();
        let site = site_ranks.get(id).copied();
        let state = match instance.state() {
            _ if instance.intent() == InstanceIntent::Offline => InstanceState::Offline,
            InstanceState::Ready if !instance.is_serving() => InstanceState::NotReady,
            state => state,
        };
        RemovalRank {
            is_primary: instance.id == draft.group.replication.primary,
            unique_site: Reverse(site.filter(|_| is_unique && has_ranges)),
            unique_ordinal: Reverse(if is_unique { instance.ordinal } else { 0 }),
            may_stay: offline.binary_search(id).is_err(),
            state: scale_down_rank(state),
            has_job: instance.claimed_job().is_some(),
            is_wanted_template: shed.binary_search(id).is_err() && !exposure::is_abandoned(context, instance),
            is_current: context.is_current(instance),
            site: Reverse(site),
            ordinal: Reverse(instance.ordinal),
        }
    });
    ids
}

/// Ranks instance states for scaling down. The lowest rank is removed first.
pub(super) fn scale_down_rank(state: InstanceState) -> u8 {
    match state {
        InstanceState::Failed | InstanceState::Lost | InstanceState::Quarantined => 0,
        InstanceState::Pending | InstanceState::Terminating | InstanceState::Draining => 1,
        InstanceState::Provisioning => 2,
        InstanceState::Starting => 3,
        InstanceState::NotReady => 4,
        InstanceState::Ready => 5,
        // An operator took it offline and expects to bring it back.
        InstanceState::Offline => 6,
    }
}
