//! One pass over a service, with or without components.
//!
//! ```text
//!           +--> change::waves --> Holds -------------------+
//! records --+         |                                     v
//! hosts ----+--> change::gates --> rollout --> the stages of each group --> change::progress --> step
//! ```
//!
//! [`Pass::begin`] decides what concerns the whole service, from the committed records. The caller then plans the groups,
//! of which a service without components has one, and [`Pass::finish`] assembles the step.

use std::collections::BTreeSet;

use service_machine::{Desired, GroupId, Health, ServiceRecords, Spec, Status, Step};

use crate::census::Census;
use crate::change::{Changes, Gates, WaveIndex};
use crate::reason::{self, Reason};
use crate::rollout::{self, Transition};
use crate::services::{HostView, ServiceLimits, ServicePlan};

/// What every part of a pass reads.
#[derive(Clone, Copy)]
pub(crate) struct Snapshot<'a> {
    pub(crate) all: &'a ServiceRecords,
    /// The desired spec of the whole service.
    pub(crate) spec: &'a Spec,
    pub(crate) census: &'a Census,
    pub(crate) limits: &'a ServiceLimits,
    /// The partition clock.
    pub(crate) now_ms: u64,
    pub(crate) wall_ms: u64,
}

impl Snapshot<'_> {
    /// The desired state of the service, counting a downtime window as a pause.
    pub(crate) fn desired(&self) -> Desired {
        match self.all.service.desired() {
            Desired::Running if self.spec.in_downtime(self.wall_ms) => Desired::Paused,
            desired => desired,
        }
    }
}

/// The decisions for the whole service.
pub(crate) struct Pass<'a> {
    pub(crate) snapshot: Snapshot<'a>,
    pub(crate) changes: Changes<'a>,
    pub(crate) gates: Gates,
    transition: Transition,
}

/// What the groups have made of a pass.
pub(crate) struct Outcome {
    pub(crate) status: Status,
    /// Without the status.
    pub(crate) step: Step,
    pub(crate) plan: ServicePlan,
    /// What is wrong with the instances, the most important first.
    pub(crate) problems: Vec<Reason>,
    /// The draining hosts that have to wait for an instance, according to the committed records.
    pub(crate) drained: BTreeSet<u64>,
}

impl<'a> Pass<'a> {
    /// Opens gates, and begins, ends or takes back the rollout in `status`, which has the desired number of instances.
    /// The `changed` groups are those that have changed since `index` was last used.
    pub(crate) fn begin(
        snapshot: Snapshot<'a>,
        hosts: &HostView,
        index: &mut WaveIndex,
        changed: &BTreeSet<GroupId>,
        status: &mut Status,
    ) -> Pass<'a> {
        let mut changes = Changes::new(snapshot, hosts, index, changed);
        let gates = changes.gates(snapshot, hosts).with_prerequisite(snapshot.all);
        let transition = rollout::advance(snapshot, &gates, status);
        changes.awaits_traffic = gates.awaits_traffic;
        let awaits_task = gates.prerequisite.is_some();
        changes.defers_starts = transition.rollback_to != 0 || (awaits_task && status.last_good == 0);
        if transition.halts || awaits_task {
            changes.halt();
        }
        Pass {
            snapshot,
            changes,
            gates,
            transition,
        }
    }

    /// Whether the step gives the service another desired version.
    pub(crate) fn rolls_back(&self) -> bool {
        self.transition.rollback_to != 0
    }

    pub(crate) fn finish(self, hosts: &HostView, mut outcome: Outcome) -> ServicePlan {
        let all = self.snapshot.all;
        let transition = self.transition;
        for at_ms in transition.wake_ms.into_iter().chain(self.gates.wake_ms) {
            outcome.plan.wake(at_ms);
        }
        let problems: Vec<Reason> = transition
            .held
            .into_iter()
            .chain(self.gates.prerequisite.clone())
            .chain(std::mem::take(&mut outcome.problems))
            .collect();
        self.changes
            .advance(self.snapshot, hosts, &self.gates, &problems, &mut outcome);
        let Outcome {
            mut status,
            mut step,
            plan,
            ..
        } = outcome;

        let mut reasons = Vec::from_iter(transition.notice);
        if self.snapshot.desired() == Desired::Running {
            reasons.extend(self.changes.paused().or(self.gates.approval));
            reasons.extend(problems.into_iter().chain(self.gates.obstacle));
        } else {
            reasons.extend(problems);
        }
        if let Some(unreadable) =
            rollout::unreadable_entities(all).filter(|_| status.health() == Health::Ready)
        {
            status.set_health(Health::Degraded);
            reasons.insert(0, unreadable);
        }
        reason::explain(&mut status, &reasons);

        step.status = (status != all.service.status).then_some(status);
        step.operations.splice(..0, transition.operations);
        step.version = transition.rollback_to;
        step.keeps_settings = transition.keeps_settings;
        plan.with_step(all, step)
    }
}
