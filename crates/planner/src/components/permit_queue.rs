//! The groups that are waiting for a permit. When capacity frees up, only as many are planned again as can use it.
//!
//! Outside its own shard, the guard treats all stops of one [`Kind`] alike, and a grant never makes room for another stop. A
//! pass therefore asks about the first stop of each kind, and leaves the rest once that is denied.

use std::collections::BTreeMap;

use service_machine::guard::Gate;
use service_machine::{GroupId, ServiceRecords};

use crate::services::ServicePlan;
use crate::services::permits::DeniedStop;

/// What the guard reads of a stop.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    action: &'static str,
    site: String,
    zone: String,
    is_disrupted: bool,
}

/// A group has to be removed when its records change, since its stops may then be of another kind.
#[derive(Debug, Default)]
pub(super) struct PermitQueue {
    /// The instance that each group wants to stop. None of these maps is empty.
    stops: BTreeMap<Kind, BTreeMap<GroupId, u64>>,
    kinds: BTreeMap<GroupId, Vec<Kind>>,
}

impl PermitQueue {
    /// Replaces what a group is waiting for by what its latest plan was denied.
    pub(super) fn update(&mut self, all: &ServiceRecords, id: &GroupId, denied: &[DeniedStop]) {
        self.remove(id);
        for (stop, instance) in denied
            .iter()
            .filter_map(|stop| Some((stop, all.instance(stop.instance)?)))
        {
            let kind = Kind {
                action: stop.action,
                site: instance.site.clone(),
                zone: instance.zone.clone(),
                is_disrupted: instance.is_disrupted(),
            };
            self.stops
                .entry(kind.clone())
                .or_default()
                .insert(id.clone(), instance.id);
            self.kinds.entry(id.clone()).or_default().push(kind);
        }
    }

    pub(super) fn remove(&mut self, id: &GroupId) {
        for kind in self.kinds.remove(id).unwrap_or_default() {
            if let Some(groups) = self.stops.get_mut(&kind) {
                groups.remove(id);
                if groups.is_empty() {
                    self.stops.remove(&kind);
                }
            }
        }
    }

    /// Removes and returns the groups that would now get a permit.
    pub(super) fn take_unblocked(
        &mut self,
        all: &ServiceRecords,
        mut gate: Gate,
        now_ms: u64,
        plan: &mut ServicePlan,
    ) -> Vec<GroupId> {
        let mut open: Vec<Kind> = self.stops.keys().cloned().collect();
        let mut unblocked = Vec::new();
        loop {
            let kinds = open.iter().enumerate();
            let heads =
                kinds.filter_map(|(index, kind)| Some((self.stops.get(kind)?.first_key_value()?, index)));
            let Some(((id, instance), index)) = heads.min() else {
                return unblocked;
            };
            let action = open[index].action;
            if let Some(instance) = all.instance(*instance).filter(|_| gate.requires_permits()) {
                let subject = gate.principal(action).to_owned();
                if let Some(denial) = gate.permit(action, &subject, instance, None).denial {
                    if let Some(retry_ms) = denial.retry_ms().filter(|retry_ms| *retry_ms != 0) {
                        plan.wake(now_ms.saturating_add(retry_ms));
                    }
                    open.swap_remove(index);
                    continue;
                }
                gate.grant(action, &subject, instance);
                // A group that turns out not to need its permit leaves it to another in the next pass.
                plan.wake(now_ms);
            }
            let id = id.clone();
            self.remove(&id);
            unblocked.push(id);
        }
    }
}
