//! Counts the events of stateful services that operators alert on.

use machine::service::{Reconcile, ServiceRecords};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// Counters of the steps that this node has committed as a leader.
#[derive(Default)]
pub struct ServiceMetrics {
    primary_changes: Counter,
    hook_failures: Counter,
}

impl ServiceMetrics {
    /// Adds the counters to a registry.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Failovers and switchovers that this node has decided";
        registry.register("service_primary_changes", help, self.primary_changes.clone());
        let help = "Failed attempts of lifecycle hooks in the services that this node leads";
        registry.register("service_hook_failures", help, self.hook_failures.clone());
    }

    /// Counts what a committed step changed in `before`.
    pub(super) fn record(&self, before: &ServiceRecords, step: &Reconcile) {
        let groups = step.groups.iter().map(|changed| &changed.group);
        for (old, new) in groups.filter_map(|new| Some((before.groups.get(&new.id)?, new))) {
            let has_changed = ![0, new.replication.primary].contains(&old.replication.primary);
            self.primary_changes.inc_by(has_changed.into());
            if let Some((old, new)) = old
                .task
                .as_ref()
                .zip(new.task.as_ref())
                .filter(|(old, new)| old.id == new.id)
            {
                self.hook_failures
                    .inc_by(new.failures.saturating_sub(old.failures).into());
            }
        }
    }
}
