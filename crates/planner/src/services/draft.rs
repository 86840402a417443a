//! The working copy of a group's records, which the stages change.

use std::cell::Cell;
use std::collections::BTreeMap;

use service_machine::{
    Cause, Group, Instance, InstanceIntent, InstanceState, ServiceRecords, Status, Step, StopReason,
    truncate_text,
};

use super::{Context, InFlightCounts, ServicePlan};
use crate::reason::Reason;

pub(super) struct Draft<'a> {
    stored: &'a ServiceRecords,
    now_ms: u64,
    /// The existing instances, by id.
    pub(super) instances: BTreeMap<u64, Instance>,
    /// New instances. The state machine assigns their ids.
    pub(super) added: Vec<Instance>,
    pub(super) removed: Vec<u64>,
    /// Stops in flight, including those planned in this pass.
    pub(super) stopping: InFlightCounts,
    pub(super) status: Status,
    /// Unused for a service without components.
    pub(super) group: Group,
    /// What prevents progress, if that is more important than the state of any one instance.
    pub(super) blocked: Option<Reason>,
    /// The changes to volumes.
    pub(super) plan: ServicePlan,
    /// The earliest time at which a decision could turn out differently. It is no part of the records, so code that only
    /// reads those can lower it.
    wake_ms: Cell<Option<u64>>,
}

/// The result of all stages.
pub(super) struct Finished {
    pub(super) status: Status,
    pub(super) group: Group,
    /// The instances that differ from the stored ones.
    pub(super) step: Step,
    pub(super) plan: ServicePlan,
}

impl<'a> Draft<'a> {
    pub(super) fn new(context: &Context<'a>, status: Status, group: Group) -> Draft<'a> {
        let input = context.input;
        let instances = input.records.instances.iter();
        let stopping = instances.clone().filter(|existing| is_being_stopped(existing));
        Draft {
            stored: input.records,
            now_ms: input.now_ms,
            instances: instances
                .map(|existing| (existing.id, existing.clone()))
                .collect(),
            added: Vec::new(),
            removed: Vec::new(),
            stopping: InFlightCounts::new(stopping, |host| host.stopping),
            status,
            group,
            blocked: None,
            plan: ServicePlan::default(),
            wake_ms: Cell::default(),
        }
    }

    /// Schedules another pass no later than `at_ms`.
    pub(super) fn wake(&self, at_ms: u64) {
        self.wake_ms
            .update(|earlier| Some(earlier.map_or(at_ms, |earlier| earlier.min(at_ms))));
    }

    /// Whether `duration_ms` has elapsed since `since_ms`. If not, schedules a pass for that time.
    pub(super) fn has_elapsed(&self, since_ms: u64, duration_ms: u64) -> bool {
        let at_ms = since_ms.saturating_add(duration_ms);
        if at_ms > self.now_ms {
            self.wake(at_ms);
        }
        at_ms <= self.now_ms
    }

    pub(super) fn edit(&mut self, id: u64, change: impl FnOnce(&mut Instance)) {
        self.instances.entry(id).and_modify(change);
    }

    pub(super) fn ids(&self, predicate: impl Fn(&Instance) -> bool) -> Vec<u64> {
        let instances = self.instances.values().filter(|instance| predicate(instance));
        instances.map(|instance| instance.id).collect()
    }

    /// The instances that count towards the desired number.
    pub(super) fn holders(&self) -> impl Iterator<Item = &Instance> + Clone {
        self.instances
            .values()
            .filter(|instance| instance.holds_ordinal())
    }

    /// Returns how many of the desired instances should be ready, which excludes those put offline.
    pub(super) fn expected_ready(&self, desired: usize) -> usize {
        let offline = self
            .holders()
            .filter(|instance| instance.intent() == InstanceIntent::Offline);
        desired.saturating_sub(offline.count())
    }

    /// Changes an instance's state, unless it has already changed in this step. Further transitions wait
    /// until this step is committed. The state machine sets the stored `since_ms`.
    pub(super) fn transition(&mut self, id: u64, state: InstanceState, cause: Cause, text: &str) {
        use InstanceState::{Draining, Lost, Offline, Terminating};
        let has_moved = self.has_transitioned(id);
        let Some(instance) = self.instances.get_mut(&id).filter(|_| !has_moved) else {
            return;
        };
        let continues_stop = matches!(instance.state(), Draining | Terminating | Lost)
            && matches!(state, Terminating | Offline | Lost);
        if !continues_stop {
            instance.set_stop_reason(StopReason::Unspecified);
        }
        instance.set_state(state);
        instance.set_cause(cause);
        instance.text = truncate_text(text);
        instance.since_ms = self.now_ms;
        instance.unplaceable = false;
        if is_being_stopped(instance) {
            self.stopping.add(instance.host);
        }
    }

    pub(super) fn has_transitioned(&self, id: u64) -> bool {
        let phase = |instance: &Instance| (instance.state(), instance.incarnation);
        self.stored.instance(id).map(phase) != self.instances.get(&id).map(phase)
    }

    /// Whether the instance has another incarnation than the stored one.
    pub(super) fn has_restarted(&self, id: u64) -> bool {
        let incarnation = |instance: &Instance| instance.incarnation;
        self.stored.instance(id).map(incarnation) != self.instances.get(&id).map(incarnation)
    }

    pub(super) fn complete_hook(&mut self, id: u64, name: &str) {
        self.edit(id, |instance| {
            if !instance.has_completed(name) {
                instance.completed_hooks.push(name.to_owned());
            }
        });
    }

    pub(super) fn finish(self) -> Finished {
        let changed = self
            .instances
            .into_values()
            .filter(|next| self.stored.instance(next.id) != Some(next));
        let step = Step {
            instances: changed.chain(self.added).collect(),
            removed: self.removed,
            ..Step::default()
        };
        Finished {
            status: self.status,
            group: self.group,
            step,
            plan: ServicePlan {
                wake_ms: self.wake_ms.get(),
                ..self.plan
            },
        }
    }
}

/// Whether the instance counts against the stop limits. One that was never launched has nothing to stop.
fn is_being_stopped(instance: &Instance) -> bool {
    instance.state() == InstanceState::Terminating && instance.cause() != Cause::Launch
}
