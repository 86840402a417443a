//! The working copy of a group's records. The stages read it, and [`Draft::perform`] is the only code that changes it.

use std::cell::Cell;
use std::collections::BTreeMap;

use service_machine::guard::Gate;
use service_machine::{
    Cause, Group, Instance, InstanceIntent, InstanceState, ServiceRecords, Status, Step, StopReason,
};

use super::decision::{Decision, StopCause};
use super::{Context, InFlightCounts, Permits, ServicePlan, election};
use crate::reason::Reason;

/// Decides something for the whole group.
type ForGroup = fn(&Context<'_>, &Draft<'_>) -> Vec<Decision>;
/// Decides something for one instance.
type ForInstance = fn(&Context<'_>, &Draft<'_>, &Instance) -> Vec<Decision>;

/// One question of a pass. Its decisions are performed before the next is asked.
pub(super) enum Stage {
    Once(ForGroup),
    /// Asked until it decides nothing.
    Repeated(ForGroup),
    /// Asked about every instance, by id.
    Each(ForInstance),
    /// Like `Each`, but only about those that may still change their state in this pass.
    EachMovable(ForInstance),
    /// Asked about the selected instances, in their order.
    Selected(fn(&Context<'_>, &Draft<'_>) -> Vec<u64>, ForInstance),
}

/// How a pass goes on after some decisions.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Flow {
    Continue,
    EndStage,
    EndSection,
}

pub(super) struct Draft<'a> {
    stored: &'a ServiceRecords,
    now_ms: u64,
    /// The existing instances, by id.
    pub(super) instances: BTreeMap<u64, Instance>,
    /// New instances. The state machine assigns their ids.
    pub(super) added: Vec<Instance>,
    removed: Vec<u64>,
    /// The instances that this pass starts.
    pub(super) started: Vec<u64>,
    /// Why this pass has marked instances for removal.
    pub(super) removals: BTreeMap<u64, StopCause>,
    /// Stops in flight, including those planned in this pass.
    pub(super) stopping: InFlightCounts,
    pub(super) permits: Permits,
    pub(super) status: Status,
    /// The default one in a service without components.
    pub(super) group: Group,
    /// The most important of the obstacles that the stages have named.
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
    /// With the permits that the pass has taken.
    pub(super) gate: Gate,
}

impl<'a> Draft<'a> {
    pub(super) fn new(context: &Context<'a>, status: Status, gate: Gate) -> Draft<'a> {
        let instances = context.stored.iter().copied();
        let stopping = instances.clone().filter(|existing| is_being_stopped(existing));
        Draft {
            stored: context.input.records,
            now_ms: context.input.now_ms,
            instances: instances
                .map(|existing| (existing.id, existing.clone()))
                .collect(),
            added: Vec::new(),
            removed: Vec::new(),
            started: Vec::new(),
            removals: BTreeMap::new(),
            stopping: InFlightCounts::new(stopping, |host| host.stopping),
            permits: Permits::new(gate),
            status,
            group: context.record.cloned().unwrap_or_default(),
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

    /// Whether the instance has another state or incarnation than the stored one. Its next state has to wait until that is
    /// committed.
    pub(super) fn has_transitioned(&self, id: u64) -> bool {
        let phase = |instance: &Instance| (instance.state(), instance.incarnation);
        self.stored.instance(id).map(phase) != self.instances.get(&id).map(phase)
    }

    /// Asks the stages of a section in their order, and performs their decisions.
    pub(super) fn run(&mut self, context: &Context<'_>, section: &[Stage]) {
        for stage in section {
            let flow = match *stage {
                Stage::Once(decide) => self.perform(context, decide(context, self)),
                Stage::Repeated(decide) => loop {
                    let decisions = decide(context, self);
                    if decisions.is_empty() {
                        break Flow::Continue;
                    }
                    self.perform(context, decisions);
                },
                Stage::Each(decide) => self.run_each(context, self.ids(|_| true), decide),
                Stage::EachMovable(decide) => self.run_each(
                    context,
                    self.ids(|instance| !self.has_transitioned(instance.id)),
                    decide,
                ),
                Stage::Selected(select, decide) => self.run_each(context, select(context, self), decide),
            };
            if flow == Flow::EndSection {
                return;
            }
        }
    }

    fn run_each(&mut self, context: &Context<'_>, ids: Vec<u64>, decide: ForInstance) -> Flow {
        let mut flows = ids
            .into_iter()
            .map(|id| self.perform(context, decide(context, self, &self.instances[&id])));
        flows
            .find(|flow| *flow != Flow::Continue)
            .unwrap_or(Flow::Continue)
    }

    /// Carries out decisions, in their order.
    pub(super) fn perform(&mut self, context: &Context<'_>, decisions: Vec<Decision>) -> Flow {
        let mut flow = Flow::Continue;
        for decision in decisions {
            match decision {
                Decision::Transition {
                    id,
                    state,
                    cause,
                    text,
                } => self.transition(id, state, cause, text),
                Decision::Start { id, incarnation } => {
                    self.transition(id, InstanceState::Provisioning, Cause::None, String::new());
                    self.edit(id, |started| started.incarnation = incarnation);
                    self.started.push(id);
                }
                Decision::Remove(id, cause) => {
                    self.edit(id, |removed| removed.set_intent(InstanceIntent::Gone));
                    self.removals.insert(id, cause);
                }
                Decision::Set(id, field) => self.edit(id, |instance| field.write(instance)),
                Decision::Add(instance) => self.added.push(*instance),
                Decision::Delete(id) => self.removed.extend(self.instances.remove(&id).map(|old| old.id)),
                Decision::Grant(id, action) => {
                    let permit = self
                        .stored
                        .instance(id)
                        .map(|stored| self.permits.grant(stored, action));
                    self.edit(id, |instance| instance.permit = permit);
                }
                Decision::Reserve(id) => self
                    .stored
                    .instance(id)
                    .into_iter()
                    .for_each(|own| self.permits.reserve(own)),
                Decision::Deny(denial) => self.permits.deny(denial),
                Decision::Clear(id) => drop(self.permits.cleared.insert(id)),
                Decision::Role(event) => self.group = election::after(context, self, event),
                Decision::Group(field) => field.write(&mut self.group),
                Decision::Status(field) => field.write(&mut self.status),
                Decision::RetainVolume(volume) => self.plan.volumes.push(volume),
                Decision::ReuseVolume(id) => self.plan.removed_volumes.push(id),
                Decision::Wait(reason) => {
                    let known = self.blocked.take().into_iter();
                    self.blocked = known.chain([reason]).min_by_key(Reason::rank);
                }
                Decision::EndStage => flow = Flow::EndStage,
                Decision::EndSection => flow = Flow::EndSection,
            }
        }
        flow
    }

    fn edit(&mut self, id: u64, change: impl FnOnce(&mut Instance)) {
        self.instances.entry(id).and_modify(change);
    }

    /// The state machine sets the stored `since_ms`, and would refuse two transitions as one.
    fn transition(&mut self, id: u64, state: InstanceState, cause: Cause, text: String) {
        use InstanceState::{Draining, Lost, Offline, Terminating};
        debug_assert!(
            !self.has_transitioned(id),
            "instance {id} gets a second state, {state:?}: {text}"
        );
        let instance = self
            .instances
            .get_mut(&id)
            .expect("a stage decides about instances of the draft");
        let continues_stop = matches!(instance.state(), Draining | Terminating | Lost)
            && matches!(state, Terminating | Offline | Lost);
        if !continues_stop {
            instance.set_stop_reason(StopReason::Unspecified);
        }
        instance.set_state(state);
        instance.set_cause(cause);
        instance.text = text;
        instance.since_ms = self.now_ms;
        instance.unplaceable = false;
        if is_being_stopped(instance) {
            self.stopping.add(instance.host);
        }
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
            group: Group {
                status: self.status.clone(),
                ..self.group
            },
            status: self.status,
            step,
            plan: ServicePlan {
                wake_ms: self.wake_ms.get(),
                denied: self.permits.denied,
                ..self.plan
            },
            gate: self.permits.gate,
        }
    }
}

/// Whether the instance counts against the stop limits. One that was never launched has nothing to stop.
fn is_being_stopped(instance: &Instance) -> bool {
    instance.state() == InstanceState::Terminating && instance.cause() != Cause::Launch
}
