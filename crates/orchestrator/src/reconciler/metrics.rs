//! The metrics of services, change plans, the guard and mailboxes that operators alert on.

mod capacity;
mod databases;
mod entities;

use std::collections::BTreeMap;

use node::{Core, MetricsPage};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use proto::v1;
use service_machine::guard::{GuardEvent, GuardEventKind};
use service_machine::{Desired, Health, ReasonKind, Reconcile, ServiceRecords};

use super::residents::Residents;
use crate::capacity::group_by_needs;

/// The values of the label `health`.
const HEALTH_LABELS: [(Health, &str); 5] = [
    (Health::Unknown, "unknown"),
    (Health::Ready, "ready"),
    (Health::Degraded, "degraded"),
    (Health::Idle, "idle"),
    (Health::NoneReady, "none_ready"),
];

/// What the gauges count in one service.
struct Summary {
    health: Health,
    has_entities: bool,
    has_components: bool,
    is_halted: bool,
    /// For a task, what is wrong with it.
    task: Option<ReasonKind>,
    /// The state of each open plan.
    plans: Vec<&'static str>,
    pending: Vec<v1::PendingInstances>,
}

/// Metrics of the services that this node leads, and of the requests that it has served.
#[derive(Default)]
pub struct ServiceMetrics {
    primary_changes: Counter,
    hook_failures: Counter,
    /// Counted by the node that has received the request.
    pub guard_denials: Counter,
    guard_permits: Counter,
    guard_waivers: Counter,
    guard_bypasses: Counter,
    /// By key space id.
    summaries: Mutex<BTreeMap<u32, Summary>>,
}

impl ServiceMetrics {
    /// Adds the counters to a registry.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Failovers and switchovers that this node has decided";
        registry.register("service_primary_changes", help, self.primary_changes.clone());
        let help = "Failed attempts of lifecycle hooks in the services that this node leads";
        registry.register("service_hook_failures", help, self.hook_failures.clone());
        let help = "Requests and admissions on this node that the guard has denied";
        registry.register("guard_denials", help, self.guard_denials.clone());
        let help = "Permits for voluntary disruptions in the services that this node leads";
        registry.register("guard_permits", help, self.guard_permits.clone());
        let help = "Violations that an audit-only policy or an override has let pass in the services that this node leads";
        registry.register("guard_waivers", help, self.guard_waivers.clone());
        let help = "Disruptions without admission in the services that this node leads";
        registry.register("guard_bypasses", help, self.guard_bypasses.clone());
    }

    /// Writes the gauges of the services that this node still leads.
    pub fn collect(&self, core: &Core, state: &super::ReconcilerState, page: &mut MetricsPage) {
        let hosts = &state.hosts;
        let mut summaries = self.summaries.lock();
        summaries.retain(|id, _| {
            core.key_space_by_id(*id)
                .is_some_and(|space| core.leads(space.partition))
        });
        let halted = summaries.values().filter(|summary| summary.is_halted).count();
        let help = "Services that this node leads and that a blast radius has halted";
        page.gauge("holdfast_guard_halted_services", help, halted as f64);
        let help = "Open change plans of the services that this node leads";
        page.describe("holdfast_change_plans", "gauge", help);
        for state in ["running", "paused", "blocked"] {
            let plans = summaries.values().flat_map(|summary| &summary.plans);
            let count = plans.filter(|found| **found == state).count();
            page.sample("holdfast_change_plans", &[("state", state)], count as f64);
        }
        page.describe(
            "holdfast_services",
            "gauge",
            "Services that this node leads, by health",
        );
        for (health, label) in HEALTH_LABELS {
            let count = summaries.values().filter(|found| found.health == health).count();
            page.sample("holdfast_services", &[("health", label)], count as f64);
        }
        for (name, help, kind) in [
            (
                "holdfast_task_failed",
                "Whether the task's last run has not succeeded",
                ReasonKind::RunFailed,
            ),
            (
                "holdfast_task_blocked",
                "Whether an attempt on an unreachable host keeps the task from running",
                ReasonKind::RunBlocked,
            ),
        ] {
            page.describe(name, "gauge", help);
            for (id, summary) in summaries.iter() {
                if let Some((found, space)) = summary.task.zip(core.key_space_by_id(*id)) {
                    page.sample(name, &[("name", &space.name)], f64::from(found == kind));
                }
            }
        }
        let applications = summaries.iter().filter(|(_, summary)| summary.has_entities);
        let applications: Vec<u32> = applications.map(|(id, _)| *id).collect();
        let pending = summaries.values().flat_map(|summary| &summary.pending);
        capacity::write_pending(core, hosts, pending, page);
        capacity::write_idle(core, hosts, page);
        let hellos = hosts.connected().into_iter().filter_map(|host| hosts.hello(host));
        let failing = hellos.filter(|hello| !hello.driver_errors.is_empty()).count();
        let help = "Hosts attached to this node whose driver cannot reach its engine";
        page.gauge("holdfast_hosts_with_failing_driver", help, failing as f64);
        let stateful = summaries.iter().filter(|(_, summary)| summary.has_components);
        let stateful: Vec<u32> = stateful.map(|(id, _)| *id).collect();
        // Reading the groups must not hold up the reconcilers.
        drop(summaries);
        databases::write(core, state, &stateful, page);
        entities::write(core, &applications, page);
    }

    /// Updates the gauges from a service's current records.
    pub(super) fn observe(&self, space: u32, records: &ServiceRecords, residents: &Residents) {
        let open = records.plans.iter().filter(|plan| plan.is_open());
        let summary = Summary {
            health: records.service.status.health(),
            has_entities: records.spec().is_some_and(|spec| spec.entities.is_some()),
            has_components: !records.groups.is_empty(),
            task: records
                .spec()
                .and_then(|spec| spec.task.as_ref())
                .map(|_| records.service.status.reason_kind()),
            is_halted: records
                .guard
                .as_ref()
                .is_some_and(|guard| !guard.halted.is_empty()),
            plans: open.map(|plan| plan.state_name()).collect(),
            pending: group_by_needs(records, residents.unplaceable(records)),
        };
        // The temporary service of a drill must fire no alert of its own.
        let is_drill = records.spec().is_some_and(|spec| spec.drill.is_some());
        if is_drill || records.service.desired() == Desired::Deleted {
            self.summaries.lock().remove(&space)
        } else {
            self.summaries.lock().insert(space, summary)
        };
    }

    /// Counts what the guard has done in one command.
    pub fn record_guard(&self, events: &[GuardEvent]) {
        for event in events {
            match event.kind {
                GuardEventKind::Permit => self.guard_permits.inc(),
                GuardEventKind::AuditOnly | GuardEventKind::Override => self.guard_waivers.inc(),
                GuardEventKind::Bypassed => self.guard_bypasses.inc(),
                GuardEventKind::Halted => continue,
            };
        }
    }

    /// Counts what a committed step changed in `before`.
    pub(super) fn record(&self, before: &ServiceRecords, step: &Reconcile) {
        let groups = step.groups.iter().map(|changed| &changed.group);
        for (old, new) in groups.filter_map(|new| Some((before.groups.get(&new.id)?, new))) {
            let old_primary = old.replication.primary;
            let has_changed = old_primary != 0 && old_primary != new.replication.primary;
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
