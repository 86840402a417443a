//! The limits within which a service is planned, and the result of a pass.

use service_machine::change::PlanUpdate;
use service_machine::safety::Hazard;
use service_machine::{Change, GroupStep, Reconcile, ServiceRecords, Step, Volume, VolumeId};

use super::permits::DeniedStop;

/// Concurrency limits and timeouts for starting and stopping instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceLimits {
    /// Maximum concurrent starts per service.
    pub starting: usize,
    /// Maximum concurrent starts per host, across all services.
    pub starting_on_host: usize,
    /// Maximum concurrent stops per service. Does not apply when all instances are stopping.
    pub stopping: usize,
    /// Maximum concurrent stops per host, across all services.
    pub stopping_on_host: usize,
    /// Time that a host has to launch an instance, in milliseconds. It must allow for large downloads.
    pub launch_timeout_ms: u64,
    /// Whether a service without a schedule of its own gets the default one.
    pub backs_up_by_default: bool,
}

impl Default for ServiceLimits {
    fn default() -> ServiceLimits {
        ServiceLimits {
            starting: 64,
            starting_on_host: 16,
            stopping: 64,
            stopping_on_host: 16,
            launch_timeout_ms: 10 * 60 * 1000,
            backs_up_by_default: false,
        }
    }
}

/// Result of [`super::plan_service`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServicePlan {
    /// The step to propose, or `None` if there is nothing to do now. The caller sets its owner epoch.
    pub step: Option<Step>,
    /// Partition clock time at which to plan again, even if no report arrives.
    pub wake_ms: Option<u64>,
    /// Changes to groups. Like the following three fields, they are committed together with `step`.
    pub groups: Vec<GroupStep>,
    /// New and changed volume records.
    pub volumes: Vec<Volume>,
    /// Volume records to delete.
    pub removed_volumes: Vec<VolumeId>,
    /// The progress of change plans.
    pub plans: Vec<PlanUpdate>,
    /// Whether a scheduled backup is due.
    pub starts_backup: bool,
    /// The backup operation whose parts have all been uploaded, and that is waiting for its manifest.
    pub finished_backup: Option<u64>,
    /// What the stages would have endangered. Their groups have been planned again without voluntary changes.
    pub hazards: Vec<Hazard>,
    /// In the plan of a group, the stops for which the guard has no permit.
    pub(crate) denied: Vec<DeniedStop>,
}

impl ServicePlan {
    /// Takes the command to propose, if there is one.
    pub fn take_change(&mut self) -> Option<Change> {
        let step = self.step.take()?;
        Some(if self.has_extras() {
            Change::Reconcile(Box::new(self.reconcile(step)))
        } else {
            Change::Step(step)
        })
    }

    /// Like [`ServicePlan::take_change`], in the form that a service with components requires.
    pub fn take_reconcile(&mut self) -> Option<Reconcile> {
        self.step.take().map(|step| self.reconcile(step))
    }

    fn reconcile(&mut self, step: Step) -> Reconcile {
        Reconcile {
            step,
            groups: std::mem::take(&mut self.groups),
            volumes: std::mem::take(&mut self.volumes),
            removed_volumes: std::mem::take(&mut self.removed_volumes),
            plans: std::mem::take(&mut self.plans),
        }
    }

    fn has_extras(&self) -> bool {
        !self.groups.is_empty()
            || !self.volumes.is_empty()
            || !self.removed_volumes.is_empty()
            || !self.plans.is_empty()
    }

    /// Schedules another pass no later than `at_ms`.
    pub(crate) fn wake(&mut self, at_ms: u64) {
        self.wake_ms = Some(self.wake_ms.map_or(at_ms, |existing| existing.min(at_ms)));
    }

    /// Whether `at_ms` has come. If not, schedules a pass for that time.
    pub(crate) fn has_elapsed(&mut self, now_ms: u64, at_ms: u64) -> bool {
        if at_ms > now_ms {
            self.wake(at_ms);
        }
        at_ms <= now_ms
    }

    /// Sets the step, unless it and the rest of the plan change nothing.
    pub(crate) fn with_step(mut self, all: &ServiceRecords, step: Step) -> ServicePlan {
        self.step = (step != Step::default() || self.has_extras()).then(|| Step {
            epoch: all.service.owner.as_ref().map_or(0, |owner| owner.epoch),
            generation: all.service.generation,
            ..step
        });
        self
    }
}
