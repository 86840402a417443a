//! The blue-green update: starts the new instances, switches traffic, and removes the old instances after the bake time.

use service_machine::spec::Mode;
use service_machine::{InstanceIntent, InstanceState};

use super::{is_baked, reachable, strategy};
use crate::services::decision::{Decision, StatusField, StopCause};
use crate::services::{Context, Draft, count, disruption};

pub(super) fn advance(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if strategy(context, draft) != Some(Mode::BlueGreen) {
        return Vec::new();
    }
    let expected = draft.expected_ready(reachable(context, draft));
    let old = draft.holders().filter(|instance| !context.is_current(instance));
    // With every new instance offline or awaited, the old ones are all that serves.
    if expected == 0
        && context.desired() > Some(0)
        && let Some(serving) = old.clone().find(|instance| instance.is_serving())
    {
        return vec![Decision::Wait(disruption::indispensable(context, serving))];
    }
    let new = draft
        .holders()
        .filter(|instance| context.is_current(instance) && instance.intent() != InstanceIntent::Offline);
    let ready = new.clone().filter(|instance| instance.is_serving()).count();
    let missing = if context.holds.is_partial {
        0
    } else {
        expected.saturating_sub(new.count())
    };
    let version = context.directive.version;
    let mut decisions = count::add(context, draft, version, &vec![""; missing]);
    let no_old_ready = !draft
        .instances
        .values()
        .any(|instance| !context.is_current(instance) && instance.state() == InstanceState::Ready);
    // Switch early if no old instance is ready: partial capacity is better than none.
    if ready >= expected || (no_old_ready && ready > 0) {
        decisions.push(Decision::Status(StatusField::Serving(version)));
    }
    if is_baked(context, draft, expected) && (!context.holds.keeps_blue || expected == 0) {
        let cause = StopCause::Other("traffic switched to the new instances");
        let online = old.filter(|instance| instance.intent() != InstanceIntent::Offline);
        decisions.extend(online.map(|instance| Decision::Remove(instance.id, cause)));
    }
    decisions
}
