//! Test fixture: one service with components on six hosts, in ticks of 100 ms.
//!
//! In each tick the agents act, every member that considers itself primary takes a write, and the planner commits
//! one step. A host sees the records, and the controller sees the host's reports, as of some earlier time. Both
//! carry full state, so that one delay also models lost messages and one-way partitions.
//!
//! Every tick checks that no acknowledged write is lost, that the state machine accepts the step, that the
//! planner's caches do not change its decisions, and that a change plan's steps start in the order of its graph.

mod guard;
mod inspect;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use checker::database::Loss;
use machine::command::Body;
use machine::outcome::{CommandResult, Refusal};
use machine::record::Space;
use service_machine::command::{Apply, Change, Claim, SetDesired, SetInstanceIntent, Switchover};
use service_machine::group::SwitchoverRequest;
use service_machine::workload::Component;
use service_machine::{
    Desired, GroupId, InstanceIntent, Reconcile, ServiceCommand, ServiceRecords, Spec, read,
};
use types::{NamespaceId, Slot};

use crate::components::{ComponentInput, ComponentPlanner};
use crate::services::{HostReport, ObservedHost, ServiceLimits, ServicePlan};
use crate::testing::Partition;
use crate::testing::agent::Agent;
use crate::testing::programs::Programs;

const SPACE: Space = Space {
    slot: Slot(3),
    namespace: NamespaceId(2),
};
const TICK_MS: u64 = 100;
/// The number of hosts.
pub const HOSTS: u64 = 6;
/// The delay of messages that never arrive.
pub const CUT: u64 = u64::MAX;
/// The time that any change has to complete.
const TIMEOUT_MS: u64 = 180_000;
/// The time without reports after which a heartbeat is overdue, and after which the host is unreachable.
const SILENCE_MS: (u64, u64) = (1500, 6000);
/// The number of ticks for which messages stay in flight, which exceeds every delay other than [`CUT`].
const HISTORY: usize = 64;

#[derive(Default)]
pub struct Host {
    pub is_off: bool,
    pub draining: bool,
    pub labels: BTreeMap<String, String>,
    /// Whether its instances are cut off from those on other hosts.
    pub is_isolated: bool,
    pub assignment_delay_ms: u64,
    pub report_delay_ms: u64,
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
    pub programs: Programs,
    /// The replicas that stay linked but copy nothing.
    pub stalled: BTreeSet<u64>,
    /// The instances that report a pending restart.
    pub outdated: BTreeSet<u64>,
    /// Whether the service gets a new owner after each step.
    pub changes_owner: bool,
    /// The latest plan, without its step.
    pub plan: ServicePlan,
    state: Partition,
    planner: ComponentPlanner,
    /// The records in recent ticks.
    history: VecDeque<(u64, Rc<ServiceRecords>)>,
    controller_started_ms: u64,
    last_step_ms: u64,
}

impl World {
    /// Creates the service without running it yet. In a build with injected bugs, `HOLDFAST_PLANT` names one to
    /// enable.
    pub fn new(components: &[Component]) -> World {
        if let Ok(bug) = std::env::var("HOLDFAST_PLANT") {
            types::injected_bug::enable(&bug).expect("the bug exists");
        }
        let mut world = World::default();
        world.hosts = (1..=HOSTS).map(|id| (id, Host::default())).collect();
        world.programs.now_ms = 1_000_000;
        world.state.skipped_checks = 30;
        world.apply(components);
        world.change_owner();
        world
    }

    /// Creates the service, waits until it is running, and clears the journal.
    pub fn running(components: &[Component]) -> World {
        let mut world = World::new(components);
        world.settle();
        world.programs.journal.clear();
        world
    }

    fn execute(&mut self, command: ServiceCommand) -> Option<Refusal> {
        let command = machine::Command {
            slot: u32::from(SPACE.slot.0),
            namespace: SPACE.namespace.0,
            body: Some(Body::from(command)),
            ..machine::Command::default()
        };
        match self.state.apply(self.programs.now_ms, command) {
            Some(CommandResult::Refused(refusal)) => Some(refusal),
            _ => None,
        }
    }

    fn read(&self) -> ServiceRecords {
        let read = read::service_records(&self.state.view, SPACE).expect("an in-memory view cannot fail");
        read.expect("the service exists")
    }

    /// Applies a command other than the planner's step.
    pub fn propose(&mut self, command: impl Into<ServiceCommand>) -> Option<Refusal> {
        let refusal = self.execute(command.into());
        if refusal.is_none() {
            self.records = Rc::new(self.read());
            self.planner = ComponentPlanner::default();
            self.last_step_ms = self.programs.now_ms;
        }
        refusal
    }

    pub fn commit(&mut self, command: impl Into<ServiceCommand>) {
        assert_eq!(self.propose(command), None);
    }

    pub fn apply(&mut self, components: &[Component]) {
        self.commit(apply(Spec {
            components: components.to_vec(),
            ..Spec::default()
        }));
    }

    pub fn set_desired(&mut self, desired: Desired) {
        self.commit(Change::SetDesired(SetDesired {
            desired: desired.into(),
        }));
    }

    pub fn set_intent(&mut self, instance: u64, intent: InstanceIntent) -> Option<Refusal> {
        self.propose(Change::Instance(SetInstanceIntent {
            instance,
            intent: intent.into(),
        }))
    }

    /// Replaces an instance even if it has the only copy of its data.
    pub fn force_removal(&mut self, instance: u64) {
        let change = Some(Change::Instance(SetInstanceIntent {
            instance,
            intent: InstanceIntent::Gone.into(),
        }));
        self.commit(ServiceCommand {
            change,
            force: true,
            ..ServiceCommand::default()
        });
    }

    pub fn switchover(&mut self, group: GroupId, to: u64, force: bool) -> Option<Refusal> {
        self.propose(Change::Switchover(Switchover {
            group,
            request: SwitchoverRequest {
                to,
                force,
                for_eviction: false,
            },
        }))
    }

    pub fn change_owner(&mut self) {
        let owner = format!("owner {}", self.state.changes());
        self.commit(Change::Claim(Claim {
            owner,
            ..Claim::default()
        }));
    }

    /// Moves the service to a controller that has not received any report yet, or only older ones.
    pub fn crash_controller(&mut self) {
        self.change_owner();
        self.controller_started_ms = self.programs.now_ms;
        self.hosts.values_mut().for_each(|host| host.received = None);
    }

    pub fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.get_mut(&id).expect("the host exists")
    }

    /// Sets the delay between the controllers and an instance's host, in both directions.
    pub fn delay(&mut self, instance: u64, delay_ms: u64) {
        let host = self.host(self.instance(instance).host);
        host.assignment_delay_ms = delay_ms;
        host.report_delay_ms = delay_ms;
    }

    pub fn kill(&mut self, instance: u64, loss: Loss) {
        for host in self.hosts.values_mut() {
            host.agent.kill(|id| id == instance, loss, &mut self.programs);
        }
    }

    pub fn power_off(&mut self, host: u64, loss: Loss) {
        if let Some(host) = self.hosts.get_mut(&host) {
            host.is_off = true;
            host.agent.kill(|_| true, loss, &mut self.programs);
        }
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        for host in self.hosts.values_mut() {
            host.is_off = false;
            host.is_isolated = false;
            host.assignment_delay_ms = 0;
            host.report_delay_ms = 0;
        }
        self.stalled.clear();
        self.programs.hanging.clear();
        self.programs.failing.clear();
    }

    pub fn tick(&mut self) {
        self.programs.now_ms += TICK_MS;
        let now_ms = self.programs.now_ms;
        push_bounded(&mut self.history, (now_ms, self.records.clone()));
        for (id, host) in self.hosts.iter_mut().filter(|(_, host)| !host.is_off) {
            if let Some((_, records)) = arrived(&self.history, now_ms, host.assignment_delay_ms)
                && records.service.generation > host.assigned.service.generation
            {
                host.assigned = records.clone();
            }
            host.agent.tick(*id, &host.assigned, &mut self.programs);
            push_bounded(&mut host.sent, (now_ms, Arc::new(host.agent.report())));
            let report = arrived(&host.sent, now_ms, host.report_delay_ms);
            if report.map(|(at_ms, _)| at_ms) > host.received.as_ref().map(|(at_ms, _)| at_ms) {
                host.received = report.cloned();
            }
        }
        self.run_databases();
        self.reconcile();
    }

    fn run_databases(&mut self) {
        let running = self.hosts.iter().flat_map(|(id, host)| {
            let network = if host.is_isolated { *id } else { 0 };
            host.agent
                .running()
                .map(move |(instance, group)| (instance, (group, network)))
        });
        let running: BTreeMap<u64, (&GroupId, u64)> = running.collect();
        self.programs.run_databases(&running, &self.stalled);
        self.programs
            .databases
            .retain(|id, _| self.records.groups.contains_key(id));
    }

    fn observe(&self, host: &Host) -> ObservedHost {
        let heard_ms = host
            .received
            .as_ref()
            .map_or(self.controller_started_ms, |(at_ms, _)| *at_ms);
        // Heartbeats that are late but regular do not look like silence.
        let delay_ms = if host.report_delay_ms == CUT {
            0
        } else {
            host.report_delay_ms
        };
        let silent_ms = (self.programs.now_ms - heard_ms).saturating_sub(delay_ms);
        let mut report = host.received.clone().unwrap_or_default().1;
        for id in &self.outdated {
            if let Some(instance) = Arc::make_mut(&mut report).instances.get_mut(id) {
                instance.needs_restart = true;
            }
        }
        ObservedHost {
            draining: host.draining,
            labels: host.labels.clone(),
            silent_ms: if silent_ms >= SILENCE_MS.0 { silent_ms } else { 0 },
            unreachable: silent_ms >= SILENCE_MS.1,
            reachability_unknown: host.received.is_none() && silent_ms < SILENCE_MS.1,
            report,
            ..ObservedHost::default()
        }
    }

    fn reconcile(&mut self) {
        let input = ComponentInput {
            records: &self.records,
            hosts: self
                .hosts
                .iter()
                .map(|(id, host)| (*id, self.observe(host)))
                .collect::<BTreeMap<_, _>>()
                .into(),
            reported: Default::default(),
            now_ms: self.programs.now_ms,
            wall_ms: self.programs.now_ms,
        };
        let limits = ServiceLimits::default();
        let expected = ComponentPlanner::default()
            .plan(input.clone(), &limits)
            .take_reconcile();
        self.plan = self.planner.plan(input, &limits);
        let step = self.plan.take_reconcile();
        if self.records.guard.is_none() {
            assert_eq!(
                comparable(&step),
                comparable(&expected),
                "the cache changed the plan"
            );
        } else if step.is_none() {
            // Which group gets a permit depends on the order in which they are planned, but none may be forgotten.
            let mut groups = expected.iter().flat_map(|expected| &expected.groups);
            assert_eq!(
                groups.find(|group| !group.instances.is_empty()),
                None,
                "the cache delayed a change"
            );
        }
        let Some(step) = step else { return };
        let refusal = self.execute(Change::Reconcile(Box::new(step.clone())).into());
        assert_eq!(refusal, None, "{step:#?}");
        self.last_step_ms = self.programs.now_ms;
        let mut refreshed = ServiceRecords::clone(&self.records);
        let records = self.read();
        read::refresh(&self.state.view, SPACE, &mut refreshed, &step).expect("an in-memory view cannot fail");
        assert_eq!(refreshed, records, "the refreshed records are outdated");
        guard::check_permits(&self.records, &records);
        crate::change::tests::check_order(&self.records, &records);
        self.records = Rc::new(records);
        if self.changes_owner {
            self.change_owner();
        }
    }

    pub fn run_for(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.tick());
    }

    /// Runs until `holds`, and returns how many milliseconds that took.
    #[track_caller]
    pub fn until(&mut self, mut holds: impl FnMut(&mut World) -> bool) -> u64 {
        let started_ms = self.programs.now_ms;
        while !holds(self) {
            assert!(
                self.programs.now_ms < started_ms + TIMEOUT_MS,
                "timed out: {:?}",
                self.gap()
            );
            self.tick();
        }
        self.programs.now_ms - started_ms
    }

    /// Runs until the service has converged.
    #[track_caller]
    pub fn settle(&mut self) {
        self.run_for(500);
        self.until(|world| world.gap().is_none());
    }
}

/// The command that applies a valid spec.
pub fn apply(spec: Spec) -> Change {
    let spec = spec.with_defaults();
    assert_eq!(spec.validate(), []);
    Change::Apply(Box::new(Apply {
        spec,
        ..Apply::default()
    }))
}

/// Removes from a step what depends on the order in which its groups were planned.
fn comparable(step: &Option<Reconcile>) -> Option<Reconcile> {
    let mut step = step.clone()?;
    step.groups.sort_by(|a, b| a.group.id.cmp(&b.group.id));
    step.volumes.sort_by_key(|volume| volume.id);
    if step.groups.len() > 1 {
        let instances = step.groups.iter_mut().flat_map(|group| &mut group.instances);
        instances.for_each(|instance| instance.host = 0);
    }
    Some(step)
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
