//! Canary updates: a rolling update that is held after its first instances until it is promoted.

use service_machine::{Instance, InstanceState, Rollout};

use super::decision::{Decision, StatusField};
use super::{Context, Draft};

/// The highest weight of an endpoint.
const MAX_WEIGHT: u64 = 100;

/// Sets the weights that give the canary instances their share of the traffic.
pub(super) fn share_canary_traffic(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let Some(rollout) = &draft.status.rollout else {
        return Vec::new();
    };
    let (new, old) = ready_by_version(context, draft);
    let percent = context
        .spec
        .update
        .canary
        .as_ref()
        .map_or(0, |canary| u64::from(canary.traffic_percent));
    let canary = percent * old.max(1);
    let stable = (100 - percent) * new.max(1);
    let is_shared = rollout.canary && percent != 0;
    let weight = |share: u64| {
        if is_shared {
            ((2 * MAX_WEIGHT * share / canary.max(stable)).div_ceil(2)).max(1) as u32
        } else {
            0
        }
    };
    vec![Decision::Status(StatusField::Rollout(Some(Rollout {
        canary_weight: weight(canary),
        stable_weight: weight(stable),
        ..*rollout
    })))]
}

/// Counts the ready instances of the desired version, and the other ready instances.
fn ready_by_version(context: &Context<'_>, draft: &Draft<'_>) -> (u64, u64) {
    let ready = draft
        .holders()
        .filter(|instance| instance.state() == InstanceState::Ready);
    let new = ready
        .clone()
        .filter(|instance: &&Instance| context.is_current(instance))
        .count();
    (new as u64, (ready.count() - new) as u64)
}
