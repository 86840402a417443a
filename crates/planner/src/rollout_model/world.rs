//! One service on model hosts. Messages arrive immediately, and the clock jumps to the next event, so a pass that the
//! planner forgets to schedule does not happen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use machine::command::BATCH_FORMAT;
use machine::outcome::{CommandResult, Refusal};
use machine::record::meta::Site;
use machine::replay::LARGE_VALUES_FORMAT;
use machine::testing::{SPACE, command};
use service_machine::policy::SITE_LABEL;
use service_machine::{Change, EntitySchemas, ServiceCommand, ServiceRecords, read};

use super::{Checked, Invariant};
use crate::components::{ComponentInput, ComponentPlanner};
use crate::services::{
    HostReport, HostView, ObservedHost, ServiceInput, ServiceLimits, ServicePlan, join_sites, plan_service,
};
use crate::testing::Partition;
use crate::testing::agent::{Agent, Process};
use crate::testing::programs::Programs;

/// The first two hosts are in the site `trial`, and the others in `east`.
pub const HOSTS: u64 = 7;

#[derive(Default)]
pub struct Host {
    pub site: &'static str,
    pub is_off: bool,
    /// Neither controllers nor clients reach it.
    pub is_disconnected: bool,
    pub is_draining: bool,
    pub agent: Agent,
    report: Arc<HostReport>,
}

#[derive(Default)]
pub struct World {
    pub records: ServiceRecords,
    pub hosts: BTreeMap<u64, Host>,
    pub programs: Programs,
    pub schemas: EntitySchemas,
    /// Whether commands are applied as at cluster version 13, which stored no plan for most updates.
    pub omits_plans: bool,
    /// When the planner has asked to run again.
    wake_ms: Option<u64>,
    state: Partition,
    planner: ComponentPlanner,
}

impl Host {
    pub fn is_reachable(&self) -> bool {
        !self.is_off && !self.is_disconnected
    }
}

impl World {
    pub fn new() -> World {
        let mut world = World::default();
        for id in 1..=HOSTS {
            world.hosts.entry(id).or_default().site = if id <= 2 { "trial" } else { "east" };
        }
        world.programs.now_ms = 1_000_000;
        world.state.skipped_checks = 200;
        world
    }

    pub fn now_ms(&self) -> u64 {
        self.programs.now_ms
    }

    pub fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.get_mut(&id).expect("the host exists")
    }

    /// The latest start of each instance, with its host.
    pub fn processes(&self) -> impl Iterator<Item = (&Host, &Process)> + Clone {
        self.hosts
            .values()
            .flat_map(|host| host.agent.processes().map(move |process| (host, process)))
    }

    /// Applies a command other than the planner's step.
    pub fn propose(&mut self, request: ServiceCommand) -> Result<(), Refusal> {
        self.execute(request)?;
        self.planner = ComponentPlanner::default();
        self.read();
        Ok(())
    }

    fn execute(&mut self, request: ServiceCommand) -> Result<(), Refusal> {
        let format = if self.omits_plans {
            LARGE_VALUES_FORMAT
        } else {
            BATCH_FORMAT
        };
        match self
            .state
            .apply_in_format(format, self.now_ms(), command(SPACE, request.into()))
        {
            Some(CommandResult::Refused(refusal)) => Err(refusal),
            _ => Ok(()),
        }
    }

    fn read(&mut self) {
        let read = read::service_records(&self.state.view, SPACE).expect("an in-memory view cannot fail");
        self.records = read.expect("the service exists");
    }

    /// Lets the agents act on the records. Returns whether a report has changed.
    pub fn run_agents(&mut self) -> bool {
        let mut has_changed = false;
        for (id, host) in self.hosts.iter_mut().filter(|(_, host)| host.is_reachable()) {
            host.agent.tick(*id, &self.records, &mut self.programs);
            let report = host.agent.report();
            if report != *host.report {
                has_changed |= !report.has_only_advanced(&host.report);
                host.report = Arc::new(report);
            }
        }
        if !self.records.groups.is_empty() {
            let running = self.hosts.iter().flat_map(|(id, host)| {
                let network = if host.is_disconnected { *id } else { 0 };
                host.agent
                    .running()
                    .map(move |(instance, group)| (instance, (group, network)))
            });
            self.programs.run_databases(&running.collect(), &BTreeSet::new());
        }
        has_changed
    }

    /// Plans and commits one step. Returns whether there was one.
    pub fn reconcile(&mut self) -> Checked<bool> {
        self.records.schemas.clone_from(&self.schemas);
        let mut plan = self.plan();
        self.wake_ms = plan.wake_ms;
        let change = if self.has_components() {
            plan.take_reconcile()
                .map(|step| Change::Reconcile(Box::new(step)))
        } else {
            plan.take_change()
        };
        let Some(change) = change else { return Ok(false) };
        let result = self.execute(change.into());
        Invariant::Convergence.require(result.is_ok(), || {
            format!("the planner's step was refused: {result:?}")
        })?;
        let version = self.records.service.version;
        self.read();
        if self.records.service.version != version {
            self.planner = ComponentPlanner::default();
        }
        Ok(true)
    }

    fn has_components(&self) -> bool {
        self.records
            .spec()
            .is_some_and(|spec| !spec.components.is_empty())
    }

    fn plan(&mut self) -> ServicePlan {
        let observe = |host: &Host| ObservedHost {
            labels: BTreeMap::from([(SITE_LABEL.to_owned(), host.site.to_owned())]),
            draining: host.is_draining,
            unreachable: !host.is_reachable(),
            report: host.report.clone(),
            ..ObservedHost::default()
        };
        let mut hosts = self.hosts.iter().map(|(id, host)| (*id, observe(host))).collect();
        let sites = ["east", "trial"].map(|name| Site {
            name: name.to_owned(),
            weight: 1,
            ..Site::default()
        });
        join_sites(&sites, &mut hosts);
        let hosts = HostView::from(hosts);
        let records = &self.records;
        let now_ms = self.now_ms();
        let limits = ServiceLimits::default();
        if self.has_components() {
            return self.planner.plan(
                ComponentInput {
                    records,
                    hosts,
                    reported: Default::default(),
                    now_ms,
                    wall_ms: now_ms,
                },
                &limits,
            );
        }
        let reports = records.instances.iter().filter_map(|instance| {
            Some((
                instance.id,
                hosts
                    .get(&instance.host)?
                    .report
                    .instances
                    .get(&instance.id)?
                    .clone(),
            ))
        });
        let reports = reports.collect();
        plan_service(
            ServiceInput {
                records,
                hosts: &hosts,
                reports: &reports,
                now_ms,
                wall_ms: now_ms,
            },
            &limits,
        )
    }

    /// The time of the next pass or of the next change of a process.
    pub fn next_event_ms(&self) -> Option<u64> {
        let now_ms = self.now_ms();
        let events = self
            .processes()
            .filter_map(|(_, process)| process.next_event_ms());
        events
            .filter(|at_ms| *at_ms > now_ms)
            .chain(self.wake_ms.map(|at_ms| at_ms.max(now_ms + 1)))
            .min()
    }

    /// Describes the records, for a failure.
    pub fn describe(&self) -> String {
        let service = &self.records.service;
        let status = &service.status;
        let mut lines = vec![format!(
            "# desired version {}, stable {}: {}",
            service.version, status.last_good, status.reason
        )];
        for plan in self.records.plans.iter().filter(|plan| plan.is_open()) {
            lines.push(format!(
                "# change {} is {}: {:?}",
                plan.id,
                plan.state_name(),
                plan.progress
            ));
        }
        for instance in &self.records.instances {
            lines.push(format!(
                "# {} of {}: version {}.{} on host {}, {:?}, {:?} {} {}",
                instance.id,
                instance.group_id(),
                instance.version,
                instance.restarts,
                instance.host,
                instance.state(),
                instance.intent(),
                instance.role,
                instance.text
            ));
        }
        if std::env::var_os("HOLDFAST_TRACE").is_some() {
            let events: Vec<service_machine::Event> =
                read::all(&self.state.view, SPACE, service_machine::Family::Event).unwrap_or_default();
            lines.extend(events.iter().map(|event| {
                format!(
                    "# {} ms: {} {} -> {} {}",
                    event.wall_ms, event.instance, event.from, event.to, event.text
                )
            }));
        }
        lines.join("\n")
    }
}
