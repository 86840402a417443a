//! Derives the steps of a plan as a directed acyclic graph, for a stored plan or a proposed change.
//!
//! An edge is an order that execution guarantees. Steps without a path between them may run concurrently, within
//! the limits. Gates join the waves, so the number of edges is linear in the number of steps.

mod limits;
mod restarts;

use std::collections::{BTreeMap, BTreeSet};

use service_machine::change::{ChangePlan, DesiredState, PlanKind};
use service_machine::group::Stage;
use service_machine::guard::Initiator;
use service_machine::workload::hook;
use service_machine::{
    Group, GroupId, Instance, InstanceIntent, ServiceRecords, Spec, Version, instance_name,
};

use super::waves::{self, WaveIndex, Waves};
use super::{instances_of, is_leaving, is_up, needs_move, parts};
use crate::components::groups_of;
use crate::services::HostView;

/// The steps of a plan.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Dag {
    /// Each comes after its predecessors.
    pub steps: Vec<PlanStep>,
    /// The limits on concurrent steps, in words.
    pub limits: Vec<String>,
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
    };
    match plan.kind() {
        PlanKind::Drain | PlanKind::Rebalance => dag.add_moves(all, plan, host_name),
        kind => {
            if kind.is_rollout() {
                // The hosts matter only to the gates.
                let hosts = HostView::default();
                let components = waves::derive(all, plan, &hosts, &mut WaveIndex::new(), &BTreeSet::new());
                dag.add_components(spec, &components);
            }
            dag.add_sizes(all, spec, plan);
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

    /// Adds the steps that change the number of instances in existing groups.
    fn add_sizes(&mut self, all: &ServiceRecords, spec: &Spec, plan: &ChangePlan) {
        let size = |part: &Spec, scaled: Option<u32>| {
            let scaling = &part.scaling;
            let current = all.service.status.instances;
            let bounded = current.min(scaling.max).max(scaling.min);
            scaled.unwrap_or(if part.schedule.is_empty() {
                bounded
            } else {
                current
            }) as usize
        };
        for (name, shards, part) in parts(spec) {
            let old = all
                .part(plan.from.version, name)
                .map_or(0, |old| size(old, plan.from.scaled));
            let new = size(part, plan.to.scaled);
            let groups = groups_of(all, name).filter(|group| group.id.shard < shards);
            for group in groups.map(Some).chain(name.is_empty().then_some(None)) {
                if old != new && (old != 0 || name.is_empty()) {
                    self.add_size(all, group, old, new);
                }
            }
        }
    }

    fn add_size(&mut self, all: &ServiceRecords, group: Option<&Group>, old: usize, new: usize) {
        let (name, shard) = group.map_or(("", 0), |group| (group.id.component.as_str(), group.id.shard));
        let holders = instances_of(all, group).filter(|instance| instance.holds_ordinal());
        let existing = holders.clone().count();
        let up = holders.filter(|instance| is_up(instance)).count();
        let leaving = instances_of(all, group)
            .filter(|instance| is_leaving(instance))
            .count();
        for size in old..new {
            self.push(
                PlanStep::of_shard(
                    StepAction::Add,
                    name,
                    shard,
                    StepState::new(existing > size, up > size),
                ),
                &[],
            );
        }
        // Which instances go is decided when they do, from their states at that time.
        for size in (new..old).rev() {
            let state = StepState::new(existing <= size, existing + leaving <= size);
            self.push(PlanStep::of_shard(StepAction::Remove, name, shard, state), &[]);
        }
    }

    /// Adds the steps that add and remove shards. Those with a hook run one at a time in each component.
    fn add_shards(&mut self, all: &ServiceRecords, spec: &Spec, plan: &ChangePlan) {
        let from = all.version(plan.from.version).map(|version| &version.spec);
        let both = spec
            .components
            .iter()
            .chain(from.into_iter().flat_map(|from| &from.components));
        let mut names: Vec<&str> = both.map(|component| component.name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            let shards = |spec: Option<&Spec>| {
                spec.and_then(|spec| spec.component(name))
                    .map_or(0, |part| part.shards)
            };
            let (old, new, mut previous) = (shards(from), shards(Some(spec)), Vec::new());
            for shard in (old..new).chain((new..old).rev()) {
                let group = all.groups.get(&GroupId {
                    component: name.to_owned(),
                    shard,
                });
                let stage = group.map(Group::stage);
                let (action, hook, is_done) = if shard < new {
                    (
                        StepAction::AddShard,
                        hook::SHARD_ADD,
                        stage == Some(Stage::Active),
                    )
                } else {
                    (
                        StepAction::RemoveShard,
                        hook::SHARD_REMOVE,
                        stage.is_none_or(|stage| stage == Stage::Removed),
                    )
                };
                let has_hook = spec.part(name).is_some_and(|part| part.hooks.contains_key(hook));
                let has_started = group.is_some_and(|group| {
                    if has_hook {
                        group.task.as_ref().is_some_and(|task| task.hook == hook)
                    } else {
                        shard < new
                    }
                });
                let step = PlanStep::of_shard(action, name, shard, StepState::new(has_started, is_done));
                let id = self.push(step, &previous);
                previous = Vec::from_iter(has_hook.then_some(id));
            }
        }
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
