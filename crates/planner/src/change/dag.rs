//! Derives the steps of a plan as a directed acyclic graph, for a stored plan or a proposed change.
//!
//! An edge is an order that execution guarantees. Steps without a path between them may run concurrently, within
//! the limits. Gates join the waves, so the number of edges is linear in the number of steps.

mod limits;
mod restarts;
mod sizes;

use std::collections::{BTreeMap, BTreeSet};

use service_machine::change::{ChangePlan, DesiredState, PlanKind};
use service_machine::guard::Initiator;
use service_machine::{GroupId, Instance, InstanceIntent, ServiceRecords, Spec, Version, instance_name};

use super::waves::{self, WaveIndex, Waves};
use super::{instances_of, needs_move};
use crate::services::HostView;

/// The steps of a plan.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Dag {
    /// Each comes after its predecessors.
    pub steps: Vec<PlanStep>,
    /// The limits on concurrent steps, in words.
    pub limits: Vec<String>,
    /// See [`super::order`].
    pub order: Vec<String>,
}

/// A node of the graph. See `holdfast.v1.ChangeStep`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PlanStep {
    /// Position in [`Dag::steps`], starting at 1.
    pub id: u32,
    /// What it does.
    pub action: StepAction,
    /// The instance, shard or wave that it acts on.
    pub target: String,
    /// Empty for a service without components.
    pub component: String,
    /// Number of the shard.
    pub shard: u32,
    /// 0 if it concerns no existing instance.
    pub instance: u64,
    /// Site of the instance.
    pub site: String,
    /// Number of its wave, starting at 1.
    pub wave: u32,
    /// The steps that must be done before it starts. Once it has started, only those that are still done.
    pub after: Vec<u32>,
    /// How far it is.
    pub state: StepState,
}

/// What a step does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StepAction {
    /// Restarts or replaces an instance.
    #[default]
    Restart,
    /// Gives a running instance other files or hooks.
    Reload,
    /// Makes a replica the primary.
    Switchover,
    /// Adds an instance.
    Add,
    /// Removes an instance.
    Remove,
    /// Replaces an instance on another host.
    Move,
    /// Adds a shard.
    AddShard,
    /// Removes a shard.
    RemoveShard,
    /// Waits until a wave has been ready for the bake time.
    HealthGate,
    /// Waits for an operator.
    Approval,
}

/// How far a step is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StepState {
    /// It has not started.
    #[default]
    Waiting,
    /// It has started.
    Running,
    /// It has finished.
    Done,
}

/// A change that has not been made.
#[derive(Debug, Clone, PartialEq)]
pub enum Proposal {
    /// A new version, with its defaults applied.
    Apply(Box<Spec>),
    /// A return to the stored version with this number.
    Return(u64),
    /// A restart of all instances.
    Restart,
    /// Another number of instances.
    Scale(u32),
    /// A drain of the hosts with these ids.
    Drain(Vec<u64>),
    /// Moves: the destination host by instance id.
    Rebalance(BTreeMap<u64, u64>),
}

impl StepAction {
    /// The name that users see.
    pub fn name(self) -> &'static str {
        match self {
            StepAction::Restart => "restart",
            StepAction::Reload => "reload",
            StepAction::Switchover => "switchover",
            StepAction::Add => "add",
            StepAction::Remove => "remove",
            StepAction::Move => "move",
            StepAction::AddShard => "add-shard",
            StepAction::RemoveShard => "remove-shard",
            StepAction::HealthGate => "health-gate",
            StepAction::Approval => "approval",
        }
    }
}

impl StepState {
    /// The name that users see.
    pub fn name(self) -> &'static str {
        match self {
            StepState::Waiting => "waiting",
            StepState::Running => "running",
            StepState::Done => "done",
        }
    }

    fn new(has_started: bool, is_done: bool) -> StepState {
        match (has_started, is_done) {
            (_, true) => StepState::Done,
            (true, false) => StepState::Running,
            (false, false) => StepState::Waiting,
        }
    }
}

/// Returns the plan that a change would open, and its steps. It does not validate the change.
pub fn preview(all: &ServiceRecords, proposal: Proposal) -> (ChangePlan, Dag) {
    let mut next = all.clone();
    let mut details = ChangePlan::default();
    let kind = match proposal {
        Proposal::Apply(spec) => {
            let kind = all.spec().and_then(|old| PlanKind::between(old, &spec, true));
            if all.spec() != Some(&spec) {
                next.service.version = all.service.last.version + 1;
                next.versions.push(Version {
                    number: next.service.version,
                    spec: *spec,
                    ..Version::default()
                });
            }
            kind.unwrap_or(PlanKind::Update)
        }
        Proposal::Return(version) => {
            next.service.version = version;
            details.is_rollback = version == all.service.status.last_good;
            let specs = all.spec().zip(next.spec());
            let kind = specs.and_then(|(old, new)| PlanKind::between(old, new, true));
            kind.unwrap_or(PlanKind::Update)
        }
        Proposal::Restart => {
            next.service.restarts += 1;
            PlanKind::Restart
        }
        Proposal::Scale(instances) => {
            next.service.scaled = Some(instances);
            PlanKind::Scale
        }
        Proposal::Drain(mut hosts) => {
            hosts.sort_unstable();
            details.progress.hosts = hosts;
            PlanKind::Drain
        }
        Proposal::Rebalance(moves) => {
            details.moves = moves;
            PlanKind::Rebalance
        }
    };
    let plan = ChangePlan {
        initiator: Initiator::anonymous(),
        progress: details.progress,
        moves: details.moves,
        is_rollback: details.is_rollback,
        ..ChangePlan::new(
            kind,
            DesiredState::of(&all.service),
            DesiredState::of(&next.service),
        )
    };
    let dag = dag(&next, &plan);
    (plan, dag)
}

/// Returns the steps of a plan as they follow from the records. An ended plan has none.
pub fn dag(all: &ServiceRecords, plan: &ChangePlan) -> Dag {
    dag_with_hosts(all, plan, &|host| host.to_string())
}

/// Like [`dag`], with the names of the hosts to which instances move.
pub fn dag_with_hosts(all: &ServiceRecords, plan: &ChangePlan, host_name: &dyn Fn(u64) -> String) -> Dag {
    let Some(spec) = all.spec().filter(|_| plan.is_open()) else {
        return Dag::default();
    };
    let mut dag = Dag {
        steps: Vec::new(),
        limits: limits::describe(all, spec, plan.kind()),
        order: Vec::new(),
    };
    match plan.kind() {
        PlanKind::Drain | PlanKind::Rebalance => dag.add_moves(all, plan, host_name),
        kind => {
            if let Some(old) = all.version(plan.from.version) {
                dag.order = super::order(&old.spec, spec, plan.from.restarts != plan.to.restarts);
            }
            // A group with roles reaches its size before it restarts a member.
            let sizes = dag.add_sizes(all, spec, plan, |part| part.roles.is_some());
            if kind.is_rollout() {
                // The hosts matter only to the gates.
                let hosts = HostView::default();
                let components = waves::derive(all, plan, &hosts, &mut WaveIndex::new(), &BTreeSet::new());
                dag.add_components(all, spec, &components, &sizes);
            }
            dag.add_sizes(all, spec, plan, |part| part.roles.is_none());
            dag.add_shards(all, spec, plan);
        }
    }
    dag
}

impl PlanStep {
    fn of_instance(action: StepAction, instance: &Instance, state: StepState) -> PlanStep {
        PlanStep {
            target: instance_name(instance),
            instance: instance.id,
            site: instance.site.clone(),
            ..PlanStep::of_shard(action, &instance.component, instance.shard, state)
        }
    }

    fn of_shard(action: StepAction, component: &str, shard: u32, state: StepState) -> PlanStep {
        let id = GroupId {
            component: component.to_owned(),
            shard,
        };
        let target = if component.is_empty() {
            "an instance".to_owned()
        } else {
            id.to_string()
        };
        PlanStep {
            action,
            target,
            component: id.component,
            shard,
            wave: 1,
            state,
            ..PlanStep::default()
        }
    }

    fn of_wave(action: StepAction, waves: &Waves, index: usize, state: StepState) -> PlanStep {
        PlanStep {
            target: waves.wave_name(&waves.own, index),
            wave: index as u32 + 1,
            ..PlanStep::of_shard(action, waves.name, 0, state)
        }
    }
}

impl Dag {
    /// The number of steps that are done.
    pub fn steps_done(&self) -> u32 {
        self.steps
            .iter()
            .filter(|step| step.state == StepState::Done)
            .count() as u32
    }

    fn are_done(&self, ids: &[u32]) -> bool {
        ids.iter()
            .all(|id| self.steps[*id as usize - 1].state == StepState::Done)
    }

    /// Appends a step and returns its id.
    fn push(&mut self, mut step: PlanStep, after: &[u32]) -> u32 {
        // A predecessor can be undone later, when its instance fails.
        let is_kept = |id: &u32| step.state == StepState::Waiting || self.are_done(&[*id]);
        step.after = after.iter().copied().filter(is_kept).collect();
        step.id = self.steps.len() as u32 + 1;
        self.steps.push(step);
        self.steps.len() as u32
    }

    /// Adds the moves of a drain or a rebalance. A primary moves after its replicas.
    fn add_moves(&mut self, all: &ServiceRecords, plan: &ChangePlan, host_name: &dyn Fn(u64) -> String) {
        for id in plan
            .moves
            .keys()
            .filter(|id| !all.instance(**id).is_some_and(needs_move))
        {
            let step = PlanStep::of_shard(StepAction::Move, "", 0, StepState::Done);
            self.push(
                PlanStep {
                    target: format!("instance {id}"),
                    ..step
                },
                &[],
            );
        }
        let is_moved = |instance: &&Instance| {
            needs_move(instance)
                && (plan.moves.contains_key(&instance.id)
                    || plan.progress.hosts.binary_search(&instance.host).is_ok())
        };
        for group in all
            .groups
            .values()
            .map(Some)
            .chain(all.groups.is_empty().then_some(None))
        {
            let is_primary =
                |instance: &Instance| group.is_some_and(|group| group.replication.primary == instance.id);
            let mut moved: Vec<&Instance> = instances_of(all, group).filter(is_moved).collect();
            moved.sort_by_key(|instance| is_primary(instance));
            let mut replicas = Vec::new();
            for instance in moved {
                let has_started = instance.intent() == InstanceIntent::Gone || instance.moving;
                let mut step =
                    PlanStep::of_instance(StepAction::Move, instance, StepState::new(has_started, false));
                if let Some(host) = plan.moves.get(&instance.id) {
                    step.target = format!("{} to host {}", step.target, host_name(*host));
                }
                let id = self.push(step, if is_primary(instance) { &replicas } else { &[] });
                replicas.push(id);
            }
        }
    }
}
