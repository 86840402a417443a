//! The model's controller. Like the real one, it keeps a roster without reports, and gives the planner only their changes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use machine::outcome::Refusal;
use machine::testing::SPACE;
use service_machine::{Change, Event, Family, Reconcile, ServiceRecords, read};

use super::{CUT, Host, World, guard};
use crate::components::{ComponentInput, ComponentPlanner};
use crate::services::{
    HostReport, HostSource, HostView, ObservedHost, ReportChanges, Roster, ServiceInput, ServiceLimits,
    join_sites, plan_service,
};

/// The time without reports after which a heartbeat is overdue, and after which the host is unreachable.
const SILENCE_MS: (u64, u64) = (1500, 6000);

#[derive(Default)]
pub(super) struct Controller {
    pub(super) planner: ComponentPlanner,
    pub(super) reported: ReportChanges,
    pub(super) started_ms: u64,
    /// The hosts of `roster`.
    standings: BTreeMap<u64, ObservedHost>,
    roster: Arc<Roster>,
}

/// The latest report of each host.
struct Reports(BTreeMap<u64, Arc<HostReport>>);

impl HostSource for Reports {
    fn complete(&self, id: u64, host: &mut ObservedHost) {
        host.report = self.0.get(&id).cloned().unwrap_or_default();
    }

    fn retaining(&self) -> Vec<u64> {
        let retains = |report: &HostReport| report.directories.values().any(|directory| directory.retained);
        let hosts = self.0.iter().filter(|(_, report)| retains(report));
        hosts.map(|(id, _)| *id).collect()
    }

    fn has_newer_reports(&self) -> bool {
        false
    }
}

impl World {
    /// Plans and commits one step. Returns whether there was one.
    pub fn reconcile(&mut self) -> Result<bool, Refusal> {
        if self.records.schemas != self.schemas {
            Rc::make_mut(&mut self.records).schemas.clone_from(&self.schemas);
        }
        let hosts = self.observe_hosts();
        let change = if self.has_components() {
            self.plan_groups(hosts)
                .map(|step| Change::Reconcile(Box::new(step)))
        } else {
            self.plan_plain(&hosts)
        };
        assert_eq!(self.plan.hazards, [], "a stage has planned a hazard");
        let Some(change) = change else { return Ok(false) };
        self.execute(change.clone().into())?;
        self.steps += 1;
        self.changed_ms = self.now_ms();
        let records = self.read();
        self.check_nothing_dropped(&records);
        if let Change::Reconcile(step) = &change
            && !self.is_instant
        {
            self.check_step(step, &records);
        }
        if records.service.version != self.records.service.version {
            self.controller.planner = ComponentPlanner::default();
        }
        self.records = Rc::new(records);
        if self.changes_owner {
            self.change_owner();
        }
        Ok(true)
    }

    fn check_nothing_dropped(&self, after: &ServiceRecords) {
        let first = self.records.service.last.event + 1;
        for number in first..=after.service.last.event {
            let event: Option<Event> = read::one(&self.state.view, SPACE, &Family::Event.key(number))
                .expect("an in-memory view cannot fail");
            let text = event.unwrap_or_default().text;
            assert!(!text.starts_with("step dropped"), "{text}");
        }
    }

    fn check_step(&self, step: &Reconcile, after: &ServiceRecords) {
        if !self.trusts_caches {
            let mut refreshed = ServiceRecords::clone(&self.records);
            read::refresh(&self.state.view, SPACE, &mut refreshed, step)
                .expect("an in-memory view cannot fail");
            assert_eq!(refreshed, *after, "the refreshed records are outdated");
        }
        guard::check_permits(&self.records, after);
        crate::change::tests::check_order(&self.records, after);
    }

    fn standing(&self, host: &Host) -> ObservedHost {
        if self.is_instant {
            return ObservedHost {
                unreachable: !host.is_reachable(),
                ..host.observed.clone()
            };
        }
        let heard_ms = host.received.as_ref().map(|(at_ms, _)| *at_ms);
        // Heartbeats that are late but regular do not look like silence.
        let delay_ms = if host.report_delay_ms == CUT {
            0
        } else {
            host.report_delay_ms
        };
        let silent_ms =
            (self.now_ms() - heard_ms.unwrap_or(self.controller.started_ms)).saturating_sub(delay_ms);
        ObservedHost {
            silent_ms: if silent_ms >= SILENCE_MS.0 { silent_ms } else { 0 },
            unreachable: silent_ms >= SILENCE_MS.1,
            reachability_unknown: heard_ms.is_none() && silent_ms < SILENCE_MS.1,
            ..host.observed.clone()
        }
    }

    fn observe_hosts(&mut self) -> HostView {
        let mut standings = self
            .hosts
            .iter()
            .map(|(id, host)| (*id, self.standing(host)))
            .collect();
        if !self.sites.is_empty() {
            join_sites(&self.sites, &mut standings);
        }
        if standings != self.controller.standings {
            self.controller.roster = Arc::new(standings.clone().into());
            self.controller.standings = standings;
        }
        let report = |(id, host): (&u64, &Host)| Some((*id, host.received.as_ref()?.1.clone()));
        let reports = Reports(self.hosts.iter().filter_map(report).collect());
        HostView::new(self.controller.roster.clone(), Some(Arc::new(reports)))
    }

    fn plan_plain(&mut self, hosts: &HostView) -> Option<Change> {
        let records = &*self.records;
        let reports = records.instances.iter().filter_map(|instance| {
            let report = hosts.get(&instance.host)?.report.instances.get(&instance.id)?;
            Some((instance.id, report.clone()))
        });
        let input = ServiceInput {
            records,
            hosts,
            reports: &reports.collect(),
            now_ms: self.now_ms(),
            wall_ms: self.now_ms(),
        };
        self.plan = plan_service(input, &ServiceLimits::default());
        self.plan.take_change()
    }

    fn plan_groups(&mut self, hosts: HostView) -> Option<Reconcile> {
        let input = ComponentInput {
            records: &self.records,
            hosts,
            reported: std::mem::take(&mut self.controller.reported),
            now_ms: self.programs.now_ms,
            wall_ms: self.programs.now_ms,
        };
        let limits = ServiceLimits::default();
        let recomputed = (!self.is_instant && !self.trusts_caches).then(|| {
            ComponentPlanner::default()
                .plan(input.clone(), &limits)
                .take_reconcile()
        });
        self.plan = self.controller.planner.plan(input, &limits);
        let step = self.plan.take_reconcile();
        let Some(expected) = recomputed else { return step };
        if self.records.guard.is_none() {
            assert_eq!(
                comparable(&step),
                comparable(&expected),
                "the cache changed the plan"
            );
        } else if step.is_none() {
            // Which group gets a permit depends on the order in which they are planned, but none may be forgotten.
            let mut groups = expected.iter().flat_map(|expected| &expected.groups);
            let forgotten = groups.find(|group| !group.instances.is_empty());
            assert_eq!(forgotten, None, "the cache delayed a change");
        }
        step
    }
}

/// Removes from a step what depends on the order in which its groups were planned.
fn comparable(step: &Option<Reconcile>) -> Option<Reconcile> {
    let mut step = step.clone()?;
    step.groups.sort_by(|a, b| a.group.id.cmp(&b.group.id));
    step.volumes.sort_by_key(|volume| volume.id);
    if step.groups.len() > 1 {
        let instances = step.groups.iter_mut().flat_map(|group| &mut group.instances);
        for instance in instances {
            instance.host = 0;
            instance.placement_reason.clear();
        }
    }
    Some(step)
}
