//! The planner's model: one service on model hosts, with the real planner and the real state machine.
//!
//! [`World::run_agents`] lets the agents act, and every member that considers itself primary take a write.
//! [`World::reconcile`] commits one step. A host sees the records, and the controller sees the host's reports, as of some
//! earlier time. Both carry full state, so that one delay also models lost messages and one-way partitions. Each test decides
//! how the clock advances between those calls.
//!
//! The ledger is checked whenever the agents have run. Unless the world [is instant](World::is_instant), each pass also checks
//! that the planner's caches do not change its decisions, that the permits keep to the budgets, and that a change plan's steps
//! start in the order of its graph.

mod controller;
mod faults;
mod guard;
mod inspect;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use machine::command::{BATCH_FORMAT, Body};
use machine::outcome::{CommandResult, Refusal};
use machine::record::meta::Site;
use machine::testing::{SPACE, command};
use service_machine::command::{Change, Claim};
use service_machine::group::Stage;
use service_machine::policy::SITE_LABEL;
use service_machine::safety::{SafetyCheck, Target};
use service_machine::{Desired, EntitySchemas, GroupId, ServiceCommand, ServiceRecords, read};

use super::Partition;
use super::agent::{Agent, Process};
use super::programs::Programs;
use crate::services::{HostReport, ObservedHost, ServicePlan};
use controller::Controller;

/// The delay of messages that never arrive.
pub const CUT: u64 = u64::MAX;
/// The number of rounds for which messages stay in flight, which exceeds every delay other than [`CUT`].
const HISTORY: usize = 64;

#[derive(Default)]
pub struct Host {
    pub is_off: bool,
    /// In an instant world, neither controllers nor clients reach it.
    pub is_disconnected: bool,
    /// Whether its instances are cut off from those on other hosts.
    pub is_isolated: bool,
    pub assignment_delay_ms: u64,
    pub report_delay_ms: u64,
    /// What the planner sees of it, apart from its reachability and its report.
    pub observed: ObservedHost,
    pub agent: Agent,
    /// The newest records that it has received.
    assigned: Rc<ServiceRecords>,
    /// Its recent reports, with their times.
    sent: VecDeque<(u64, Arc<HostReport>)>,
    /// The latest report that the controller has received, unless it has restarted since.
    received: Option<(u64, Arc<HostReport>)>,
}

#[derive(Default)]
pub struct World {
    pub records: Rc<ServiceRecords>,
    pub hosts: BTreeMap<u64, Host>,
    /// The registered sites.
    pub sites: Vec<Site>,
    pub programs: Programs,
    pub schemas: EntitySchemas,
    /// Whether the controller knows immediately which hosts are reachable.
    pub is_instant: bool,
    /// The replicas that stay linked but copy nothing.
    pub stalled: BTreeSet<u64>,
    /// The instances that report a pending restart.
    pub outdated: BTreeSet<u64>,
    /// Whether the service gets a new owner after each step.
    pub changes_owner: bool,
    /// Whether a pass is not compared with that of a new planner, which takes longer than everything else.
    pub trusts_caches: bool,
    /// The format of an earlier release in which commands are logged.
    pub format: Option<u32>,
    /// The latest plan, without its step.
    pub plan: ServicePlan,
    /// The number of steps so far.
    pub steps: u64,
    /// The time of the latest step or command.
    pub changed_ms: u64,
    pub state: Partition,
    controller: Controller,
    /// The records in recent rounds.
    history: VecDeque<(u64, Rc<ServiceRecords>)>,
    /// Until when a fault of each instance can have effects.
    pub troubled: BTreeMap<u64, u64>,
}

impl Host {
    pub fn is_reachable(&self) -> bool {
        !self.is_off && !self.is_disconnected
    }

    pub fn site(&self) -> &str {
        self.observed.labels.get(SITE_LABEL).map_or("", String::as_str)
    }
}

impl World {
    /// Creates hosts without a service. In a build with injected bugs, `HOLDFAST_PLANT` names one to enable.
    pub fn with_hosts(hosts: u64) -> World {
        if let Ok(bug) = std::env::var("HOLDFAST_PLANT") {
            types::injected_bug::enable(&bug).expect("the bug exists");
        }
        let mut world = World::default();
        world.hosts = (1..=hosts).map(|id| (id, Host::default())).collect();
        world.programs.now_ms = 1_000_000;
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

    /// Applies a command of any kind, and leaves the records as they were read.
    pub fn apply_body(&mut self, body: Body) -> Option<CommandResult> {
        let format = self.format.unwrap_or(BATCH_FORMAT);
        self.state
            .apply_in_format(format, self.now_ms(), command(SPACE, body))
    }

    fn execute(&mut self, mut request: ServiceCommand) -> Result<(), Refusal> {
        if self.format.is_none() {
            let hosts = self.records.instances.iter().map(|instance| instance.host);
            let removed = hosts.filter(|host| *host != 0 && !self.hosts.contains_key(host));
            request.check.get_or_insert_default().removed_hosts = removed.collect();
        }
        match self.apply_body(request.into()) {
            Some(CommandResult::Refused(refusal)) => Err(refusal),
            _ => Ok(()),
        }
    }

    fn read(&self) -> ServiceRecords {
        let read = read::service_records(&self.state.view, SPACE).expect("an in-memory view cannot fail");
        ServiceRecords {
            schemas: self.schemas.clone(),
            ..read.expect("the service exists")
        }
    }

    /// Applies a command other than the planner's step.
    pub fn propose(&mut self, command: impl Into<ServiceCommand>) -> Option<Refusal> {
        let command: ServiceCommand = command.into();
        if self.has_components() {
            self.programs
                .ledger
                .end_shards(|id| self.records.groups.contains_key(id));
        }
        if let Err(refusal) = self.execute(command.clone()) {
            return Some(refusal);
        }
        let before = self.records.clone();
        self.records = Rc::new(self.read());
        self.note_consent(&before, &command);
        self.controller.planner = Default::default();
        self.changed_ms = self.now_ms();
        None
    }

    #[track_caller]
    pub fn commit(&mut self, command: impl Into<ServiceCommand>) {
        assert_eq!(self.propose(command), None);
    }

    /// Proposes a change again with the `--force` that its refusal names. Returns any other refusal.
    pub fn force(&mut self, change: Change) -> Option<Refusal> {
        let refusal = self.propose(change.clone())?;
        let Some((_, token)) = refusal.text.split_once("--force=") else {
            return Some(refusal);
        };
        self.programs.record("* force", &refusal.text);
        self.propose(ServiceCommand {
            check: Some(SafetyCheck {
                accepted: u32::from_str_radix(&token[..8], 16).expect("a token"),
                ..SafetyCheck::default()
            }),
            ..change.into()
        })
    }

    /// Records in the ledger what a command has given up or taken back.
    fn note_consent(&mut self, before: &ServiceRecords, command: &ServiceCommand) {
        let is_forced = command.force || command.check.as_ref().is_some_and(|check| check.accepted != 0);
        let ledger = &mut self.programs.ledger;
        match &command.change {
            Some(Change::DeleteVolume(id)) => ledger.release((id.host, id.directory)),
            Some(Change::AttachVolume(attach)) if is_forced => {
                ledger.release((attach.volume.host, attach.volume.directory))
            }
            Some(Change::SkipHook(id)) => ledger.give_up(id, true),
            _ => {}
        }
        let wants = |all: &ServiceRecords, id: &GroupId| {
            all.spec()
                .is_some_and(|spec| Target::new(&all.service, spec).wants(id))
        };
        for id in self.records.groups.keys() {
            match (wants(before, id), wants(&self.records, id)) {
                (_, false) if is_forced => ledger.give_up(id, true),
                (false, true) if !is_forced => ledger.give_up(id, false),
                _ => {}
            }
        }
    }

    pub fn change_owner(&mut self) {
        let owner = format!("owner {}", self.state.changes());
        self.commit(Change::Claim(Claim {
            owner,
            ..Claim::default()
        }));
    }

    /// Lets the agents and the databases act. Returns whether a report has changed in more than its positions.
    pub fn run_agents(&mut self) -> bool {
        let now_ms = self.now_ms();
        self.excuse_faults();
        push_bounded(&mut self.history, (now_ms, self.records.clone()));
        let mut has_news = false;
        for (id, host) in self.hosts.iter_mut().filter(|(_, host)| host.is_reachable()) {
            if let Some((_, records)) = arrived(&self.history, now_ms, host.assignment_delay_ms) {
                host.assign(records);
            }
            host.agent.tick(*id, &host.assigned, &mut self.programs);
            let mut report = host.agent.report();
            for (id, instance) in &mut report.instances {
                instance.needs_restart |= self.outdated.contains(id);
            }
            push_bounded(&mut host.sent, (now_ms, Arc::new(report)));
            let report = arrived(&host.sent, now_ms, host.report_delay_ms);
            let (heard_ms, old) = host.received.clone().unwrap_or_default();
            if let Some((_, new)) = report.filter(|(at_ms, _)| *at_ms >= heard_ms) {
                has_news |= *new != old && !new.has_only_advanced(&old);
                self.controller.reported.compare(*id, &old, new);
                host.received = report.cloned();
            }
        }
        if self.has_components() {
            self.run_databases();
        }
        has_news
    }

    /// Sends records that may be outdated to the reachable hosts.
    pub fn deliver(&mut self, records: &Rc<ServiceRecords>) {
        for (id, host) in self.hosts.iter_mut().filter(|(_, host)| host.is_reachable()) {
            if host.assign(records) {
                host.agent.tick(*id, records, &mut self.programs);
            }
        }
    }

    fn has_components(&self) -> bool {
        self.records
            .spec()
            .is_some_and(|spec| !spec.components.is_empty())
    }

    fn run_databases(&mut self) {
        let running = self.hosts.iter().flat_map(|(id, host)| {
            let network = if host.is_isolated || host.is_disconnected {
                *id
            } else {
                0
            };
            host.agent
                .running()
                .map(move |(instance, group)| (instance, (group, network)))
        });
        self.programs.run_databases(&running.collect(), &self.stalled);
        let all = &self.records;
        let is_deleted = all.service.desired() == Desired::Deleted;
        let ledger = &mut self.programs.ledger;
        for (id, group) in &all.groups {
            if is_deleted {
                ledger.shard(id).disown();
            } else if group.stage() == Stage::Active {
                ledger.open(id);
            }
        }
        ledger.end_shards(|id| all.groups.contains_key(id));
        for volume in &all.volumes {
            if is_deleted || all.spec().is_some_and(|spec| volume.expires_ms(spec).is_some()) {
                ledger.release((volume.id.host, volume.id.directory));
            }
        }
        assert_eq!(ledger.violations(), [""; 0]);
    }
}

impl Host {
    /// Takes records unless it has newer ones, as an agent's fencing token ensures. Returns whether it has taken them.
    fn assign(&mut self, records: &Rc<ServiceRecords>) -> bool {
        let is_current = records.service.generation >= self.assigned.service.generation;
        if is_current {
            self.assigned = records.clone();
        }
        is_current
    }
}

fn push_bounded<T>(messages: &mut VecDeque<T>, message: T) {
    messages.push_front(message);
    messages.truncate(HISTORY);
}

/// The newest message that has been in flight for `delay_ms`.
fn arrived<T>(messages: &VecDeque<(u64, T)>, now_ms: u64, delay_ms: u64) -> Option<&(u64, T)> {
    messages
        .iter()
        .find(|(at_ms, _)| at_ms.saturating_add(delay_ms) <= now_ms)
}
