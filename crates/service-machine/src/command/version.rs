//! The cluster version that each command needs, because older controllers would not know it or would drop a field.

use types::ClusterVersion;
use types::epoch::{
    APPLICATIONS_SINCE, AUTH_SINCE, DATABASE_OPERATIONS_SINCE, ENTITIES_SINCE, LARGE_FLEETS_SINCE,
    MANAGED_SERVICES_SINCE, ROLLOUTS_SINCE, SERVICES_SINCE, SITES_SINCE, VOLUMES_SINCE,
};

use super::{Change, GroupStep, ServiceCommand, SetPolicies, Step};
use crate::record::{Instance, Rollout, Status};

impl ServiceCommand {
    /// See [`machine::command::Properties::min_cluster_version`].
    pub(crate) fn min_cluster_version(&self) -> ClusterVersion {
        if self.managed_by.is_some() || self.take_over {
            return MANAGED_SERVICES_SINCE;
        }
        if self.change.as_ref().is_some_and(Change::has_database_fields) {
            return DATABASE_OPERATIONS_SINCE;
        }
        if self.change.as_ref().is_some_and(Change::has_application_fields) {
            return APPLICATIONS_SINCE;
        }
        if matches!(&self.change, Some(Change::Apply(apply)) if apply.spec.exceeds_older_limits()) {
            return LARGE_FLEETS_SINCE;
        }
        let copied = self
            .policies
            .as_ref()
            .is_some_and(SetPolicies::has_rollout_fields);
        if copied || self.change.as_ref().is_some_and(Change::has_rollout_fields) {
            return ROLLOUTS_SINCE;
        }
        if matches!(&self.change, Some(Change::Apply(apply)) if apply.spec.has_entities()) {
            return ENTITIES_SINCE;
        }
        let has_site_fields = self.change.as_ref().is_some_and(Change::has_site_fields);
        if has_site_fields || self.initiator.is_some() || self.policies.is_some() {
            return SITES_SINCE;
        }
        let is_newer = match &self.change {
            Some(Change::Apply(apply)) if apply.has_security_fields() => return AUTH_SINCE,
            Some(Change::Apply(apply)) => apply.spec.has_newer_fields(),
            Some(Change::Step(step)) => {
                let rollout = step.status.as_ref().and_then(|status| status.rollout.as_ref());
                let is_canary = |rollout: &Rollout| {
                    rollout.canary || rollout.canary_weight != 0 || rollout.stable_weight != 0
                };
                step.instances.iter().any(Instance::has_newer_fields) || rollout.is_some_and(is_canary)
            }
            Some(Change::Reconcile(_) | Change::AttachVolume(_) | Change::DeleteVolume(_)) => true,
            Some(
                Change::Promote(_) | Change::Switchover(_) | Change::SkipHook(_) | Change::StartBackup(_),
            ) => true,
            _ => false,
        };
        if is_newer { VOLUMES_SINCE } else { SERVICES_SINCE }
    }
}

impl Change {
    /// Whether controllers before [`APPLICATIONS_SINCE`] would not know the change, or would drop one of its fields.
    fn has_application_fields(&self) -> bool {
        let in_instance = |instance: &Instance| instance.run != 0 || instance.uses_budget;
        let in_step = |step: &Step| {
            step.instances.iter().any(in_instance)
                || step
                    .status
                    .as_ref()
                    .is_some_and(|status| status.scheduled_wall_ms != 0)
        };
        match self {
            Change::Apply(apply) => apply.spec.has_application_fields(),
            Change::Step(step) => in_step(step),
            Change::Reconcile(request) => {
                let mut grouped = request.groups.iter().flat_map(|group| &group.instances);
                in_step(&request.step) || grouped.any(in_instance)
            }
            Change::StartRun(_) | Change::SetPrerequisite(_) => true,
            _ => false,
        }
    }

    /// Whether controllers before [`DATABASE_OPERATIONS_SINCE`] would not know the change, or would drop one of its fields.
    fn has_database_fields(&self) -> bool {
        match self {
            Change::Apply(apply) => apply.spec.has_database_fields(),
            Change::Reconcile(request) => request.groups.iter().any(|step| step.group.has_database_fields()),
            Change::StartDrill(_) => true,
            _ => false,
        }
    }

    /// Whether controllers before [`ROLLOUTS_SINCE`] would drop one of the change's fields.
    fn has_rollout_fields(&self) -> bool {
        let in_step =
            |step: &Step| step.keeps_settings || has_rollout_fields(step.status.as_ref(), &step.instances);
        match self {
            Change::Apply(apply) => apply.spec.has_rollout_fields(),
            Change::Step(step) => in_step(step),
            Change::Reconcile(request) => {
                let in_group = |step: &GroupStep| {
                    step.group.has_rollout_fields()
                        || has_rollout_fields(Some(&step.group.status), &step.instances)
                };
                in_step(&request.step)
                    || request.groups.iter().any(in_group)
                    || request.plans.iter().any(|plan| plan.progress.reason_kind != 0)
            }
            Change::Report(report) => !report.versions.is_empty() || report.continues,
            Change::SetPolicies(request) => request.has_rollout_fields(),
            Change::SetMaintenance(_) => true,
            _ => false,
        }
    }
    /// Whether controllers before [`SITES_SINCE`] would not know the change, or would drop one of its fields.
    fn has_site_fields(&self) -> bool {
        match self {
            Change::Apply(apply) => apply.spec.has_site_fields(),
            Change::Step(step) => step.instances.iter().any(Instance::has_site_fields),
            Change::Reconcile(request) => {
                let grouped = request.groups.iter().flat_map(|group| &group.instances);
                let mut instances = request.step.instances.iter().chain(grouped);
                !request.plans.is_empty() || instances.any(Instance::has_site_fields)
            }
            Change::SetPolicies(_) | Change::CheckRequest(_) | Change::Admit(_) | Change::Reset(_) => true,
            Change::RequestOverride(_) | Change::ApproveOverride(_) | Change::RevokeOverride(_) => true,
            Change::BeginRebalance(_) | Change::ControlPlan(_) => true,
            _ => false,
        }
    }
}

fn has_rollout_fields(status: Option<&Status>, instances: &[Instance]) -> bool {
    status.is_some_and(|status| status.reason_kind != 0 || !status.schemas.is_empty())
        || instances.iter().any(|instance| {
            instance.stop_reason != 0
                || instance.unplaceable
                || instance.is_reloading()
                || instance.prefetch_version != 0
                || instance.presumed_ready
                || instance.stopped_by_ms != 0
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Apply;
    use crate::workload::Component;

    #[test]
    fn spec_beyond_the_older_limits_needs_the_newer_version() {
        for (shards, instances, is_large) in [(4096, 4, false), (4096, 5, true), (4097, 1, true)] {
            let mut component = Component {
                shards,
                ..Component::default()
            };
            component.spec.scaling.max = instances;
            let mut apply = Apply::default();
            apply.spec.components.push(component);
            let since = ServiceCommand::from(Change::Apply(Box::new(apply))).min_cluster_version();
            assert_eq!(
                since >= LARGE_FLEETS_SINCE,
                is_large,
                "{shards} shards of {instances}"
            );
        }
    }
}
