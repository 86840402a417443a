//! Runs a group's lifecycle hooks, one task at a time.
//!
//! Each pass derives the hooks that are still needed from the records. A task is committed before its hook runs,
//! and its effect is committed together with its end, so a new leader neither skips nor forgets one.

use service_machine::group::{RolePhase, Stage as GroupStage, Task};
use service_machine::workload::{Election, hook};
use service_machine::{Instance, InstanceIntent, InstanceState, Phase, instance_name, truncate_text};
use types::injected_bug::{self, InjectedBug};

use super::decision::{Decision, Field, GroupField, StatusField};
use super::draft::Stage;
use super::{Context, Draft, Goal, election, upgrade, validation};
use crate::reason::Reason;

/// A hook that has to run.
#[derive(Clone, Copy)]
struct Needed {
    hook: &'static str,
    /// The instance that it is about; 0 for none.
    member: u64,
    /// The instance that can run it now.
    runner: Option<u64>,
}

pub(super) const HOOKS: &[Stage] = &[
    Stage::Once(end_without_record),
    Stage::Once(observe_task),
    Stage::Once(bootstrap_without_hook),
    Stage::Each(join_without_hook),
    Stage::Once(advance_stage),
    Stage::Once(choose_task),
    Stage::Once(name_failure),
];

fn end_without_record(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let has_record = context.is_shard() && election::is_record_current(context, draft);
    Vec::from_iter((!has_record).then_some(Decision::EndSection))
}

fn choose_task(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let directive = context.directive;
    let needed = needed_hooks(context, draft);
    let new_task = |needed: &Needed| Task {
        id: draft.group.last_task + 1,
        hook: needed.hook.to_owned(),
        instance: needed.runner.unwrap_or(0),
        member: needed.member,
        started_wall_ms: context.input.wall_ms,
        backup: if needed.hook == hook::DUMP {
            directive.backup.unwrap_or(0)
        } else {
            0
        },
        version: if needed.hook == hook::VALIDATE {
            directive.version
        } else {
            0
        },
        ..Task::default()
    };
    let runnable = needed.iter().find(|needed| needed.runner.is_some());
    let continued = draft.group.task.as_ref().and_then(|task| {
        let current = needed.iter().find(|needed| {
            let new = new_task(needed);
            (&new.hook, new.member, new.backup, new.version)
                == (&task.hook, task.member, task.backup, task.version)
        })?;
        // A task keeps its id while it waits for an instance, unless another task could run instead.
        (current.runner.is_some() || runnable.is_none()).then(|| Task {
            instance: current.runner.unwrap_or(task.instance),
            ..task.clone()
        })
    });
    let next = continued.or_else(|| runnable.map(new_task));
    Vec::from_iter((next != draft.group.task).then_some(Decision::Group(GroupField::Task(next))))
}

fn name_failure(_context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let failing = draft.group.task.as_ref().filter(|task| task.failures > 0);
    Vec::from_iter(failing.map(|task| {
        Decision::Wait(Reason::TaskFailing {
            hook: task.hook.clone(),
            runner: draft
                .instances
                .get(&task.instance)
                .map(instance_name)
                .unwrap_or_default(),
            output: task.output.clone(),
        })
    }))
}

/// Copies the task's progress from its host's report, and applies its effect once it has succeeded.
fn observe_task(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let Some(mut task) = draft.group.task.clone() else {
        return Vec::new();
    };
    let reported = election::live(context, draft, task.instance).and_then(|report| report.task.as_ref());
    let reported = reported.filter(|reported| reported.id == task.id);
    if let Some(reported) = reported {
        task.failures = reported.failures;
        task.output = truncate_text(&reported.output);
    }
    let set = |field| vec![Decision::Group(field)];
    if !task.skipped && !reported.is_some_and(|reported| reported.done) {
        return set(GroupField::Task(Some(task)));
    }
    let mut decisions = match task.hook.as_str() {
        hook::BOOTSTRAP | hook::LOAD => finish_bootstrap(context, draft, task.instance),
        hook::SHARD_ADD => set(GroupField::Stage(GroupStage::Active)),
        hook::SHARD_REMOVE => set(GroupField::Stage(GroupStage::Removed)),
        hook::DUMP => set(GroupField::Backup(task.backup)),
        hook::VALIDATE => set(GroupField::Validated(task.version)),
        hook::UPGRADE_CHECK => vec![upgrade::finish_check(draft, task.member)],
        hook::UPGRADE => upgrade::commit(context, draft),
        hook::CHECK => Vec::new(),
        // The probes show whether it worked.
        hook::SWITCHOVER => set(GroupField::WaitingSince(context.input.now_ms.max(1))),
        name => vec![Decision::Set(task.member, Field::CompletedHook(name.to_owned()))],
    };
    decisions.push(Decision::Group(GroupField::FinishedTask(task)));
    decisions
}

fn finish_bootstrap(context: &Context<'_>, draft: &Draft<'_>, seed: u64) -> Vec<Decision> {
    let mut decisions = vec![
        Decision::Group(GroupField::Stage(GroupStage::Adding)),
        Decision::Set(seed, Field::CompletedHook(hook::MEMBER_JOIN.to_owned())),
    ];
    decisions.extend(election::choose_first_primary(context, draft, seed));
    decisions
}

fn has_hook(context: &Context<'_>, name: &str) -> bool {
    context.spec.hooks.contains_key(name)
}

fn bootstrap_hook(context: &Context<'_>, draft: &Draft<'_>) -> Option<&'static str> {
    let loads = context.directive.restores && draft.group.initial_shards != 0;
    let mut hooks = [hook::LOAD, hook::BOOTSTRAP]
        .into_iter()
        .skip(usize::from(!loads));
    hooks.find(|name| has_hook(context, name))
}

fn bootstrap_without_hook(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    if draft.group.stage() != GroupStage::Bootstrapping || bootstrap_hook(context, draft).is_some() {
        return Vec::new();
    }
    election::seed(context, draft).map_or(Vec::new(), |seed| finish_bootstrap(context, draft, seed))
}

fn join_without_hook(context: &Context<'_>, _draft: &Draft<'_>, instance: &Instance) -> Vec<Decision> {
    let joins = instance.has_run
        && !instance.has_completed(hook::MEMBER_JOIN)
        && !has_hook(context, hook::MEMBER_JOIN);
    Vec::from_iter(
        joins.then(|| Decision::Set(instance.id, Field::CompletedHook(hook::MEMBER_JOIN.to_owned()))),
    )
}

/// Makes the transitions that need no hook.
fn advance_stage(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Decision> {
    let directive = context.directive;
    let has_started_adding = draft.group.task.is_some();
    let keeps_data = !has_hook(context, hook::SHARD_REMOVE) || directive.abandons;
    if injected_bug::is_enabled(InjectedBug::ShardRemovedEarly) {
        let is_abandoned = directive.retires && keeps_data;
        if is_abandoned && draft.group.stage() != GroupStage::Removed {
            return vec![Decision::Group(GroupField::Stage(GroupStage::Removed))];
        }
    }
    let next = match (draft.group.stage(), directive.retires) {
        (GroupStage::Adding, false) if !has_hook(context, hook::SHARD_ADD) => GroupStage::Active,
        (GroupStage::Removing, false) => GroupStage::Adding,
        (GroupStage::Bootstrapping, true) => GroupStage::Removed,
        (GroupStage::Removing, true) if draft.group.is_being_abandoned() && directive.may_finish_removal => {
            GroupStage::Removed
        }
        // This phase makes the next pass stop the instances. `components::revival` explains what follows.
        (GroupStage::Adding | GroupStage::Active | GroupStage::Removing, true) if keeps_data => {
            return vec![
                Decision::Status(StatusField::Phase(Phase::Terminating)),
                Decision::Group(GroupField::Stage(GroupStage::Removing)),
            ];
        }
        // Data may be moving to it, so it finishes joining first.
        (GroupStage::Adding, true) if has_started_adding => return Vec::new(),
        (GroupStage::Adding | GroupStage::Active, true) => GroupStage::Removing,
        _ => return Vec::new(),
    };
    vec![Decision::Group(GroupField::Stage(next))]
}

/// Why an instance must not count as ready yet, although its readiness probe succeeds.
pub(super) fn lifecycle_gate(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Option<String> {
    let is_bootstrapping = context.record?.stage() == GroupStage::Bootstrapping;
    let bootstrap = is_bootstrapping.then(|| bootstrap_hook(context, draft)).flatten();
    let join =
        Some(hook::MEMBER_JOIN).filter(|join| has_hook(context, join) && !instance.has_completed(join));
    bootstrap
        .or(join)
        .map(|name| format!("waiting for the hook {name}"))
}

/// The next hook that must succeed before an instance is removed.
pub(super) fn pending_hook(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Option<&'static str> {
    let is_due = |name: &str| {
        instance.intent() == InstanceIntent::Gone && has_hook(context, name) && !instance.has_completed(name)
    };
    let leaves_group = matches!(context.goal, Goal::Run(_)) && instance.has_completed(hook::MEMBER_JOIN);
    let leave = (is_due(hook::MEMBER_LEAVE) && leaves_group).then_some(hook::MEMBER_LEAVE);
    // It waits for a silent host until the instance is lost.
    let is_silent = context
        .input
        .hosts
        .get(&instance.host)
        .is_some_and(|host| !host.is_reachable() || host.silent_ms > 0);
    let may_be_running = election::live(context, draft, instance.id).is_some()
        || (is_silent && matches!(instance.state(), InstanceState::Ready | InstanceState::NotReady));
    leave.or_else(|| (is_due(hook::PRE_TERMINATE) && may_be_running).then_some(hook::PRE_TERMINATE))
}

/// The instance that acts for the group: its primary, or without roles its first ready instance.
fn representative(context: &Context<'_>, draft: &Draft<'_>) -> Option<u64> {
    let replication = &draft.group.replication;
    if context.spec.roles.is_some() {
        let is_serving = replication.phase() == RolePhase::Serving;
        return election::live(context, draft, replication.primary)
            .filter(|_| is_serving)
            .map(|_| replication.primary);
    }
    let healthy = draft
        .holders()
        .filter(|instance| election::is_healthy(context, draft, instance));
    healthy
        .min_by_key(|instance| instance.ordinal)
        .map(|instance| instance.id)
}

/// The hooks that have to run, the most urgent first.
fn needed_hooks(context: &Context<'_>, draft: &Draft<'_>) -> Vec<Needed> {
    let directive = context.directive;
    let mut needed = Vec::new();
    let mut need = |hook, member, runner| needed.push(Needed { hook, member, runner });
    let stage = draft.group.stage();
    let replication = &draft.group.replication;
    let representative = representative(context, draft);
    let live = |id: u64| election::live(context, draft, id).map(|_| id);
    let elects_itself = context.election() == Some(Election::Instances);
    if elects_itself && replication.phase() == RolePhase::Demoting && replication.waiting_since_ms == 0 {
        need(hook::SWITCHOVER, replication.candidate, live(replication.primary));
    }
    if let Some((name, id, can_run)) = upgrade::needed_hook(context, draft) {
        need(name, id, can_run.then_some(id));
    }
    if let Goal::Run(desired) = context.goal {
        if stage == GroupStage::Bootstrapping {
            bootstrap_hook(context, draft)
                .into_iter()
                .for_each(|name| need(name, 0, election::seed(context, draft)));
        } else if has_hook(context, hook::MEMBER_JOIN) {
            let can_join = context.spec.roles.is_none() || representative.is_some();
            for instance in draft
                .holders()
                .filter(|instance| !instance.has_completed(hook::MEMBER_JOIN))
            {
                need(
                    hook::MEMBER_JOIN,
                    instance.id,
                    live(instance.id).filter(|_| can_join),
                );
            }
        }
        let is_whole = draft
            .holders()
            .filter(|instance| election::is_healthy(context, draft, instance))
            .count()
            >= draft.expected_ready(desired);
        let resharder = representative.filter(|_| directive.may_reshard);
        let is_running = draft
            .group
            .task
            .as_ref()
            .is_some_and(|task| task.hook == hook::SHARD_ADD);
        match stage {
            GroupStage::Adding if has_hook(context, hook::SHARD_ADD) => {
                need(hook::SHARD_ADD, 0, resharder.filter(|_| is_whole || is_running))
            }
            GroupStage::Removing if draft.status.phase() != Phase::Terminating => {
                need(hook::SHARD_REMOVE, 0, resharder)
            }
            _ => {}
        }
        let mut finished = draft.group.finished_tasks.iter();
        if context.root.drill.is_some()
            && has_hook(context, hook::CHECK)
            && draft.group.started
            && stage == GroupStage::Active
            && !finished.any(|task| task.hook == hook::CHECK)
        {
            need(hook::CHECK, 0, representative);
        }
        if validation::is_due(context, draft) {
            need(hook::VALIDATE, 0, representative);
        }
        if directive
            .backup
            .is_some_and(|backup| backup != draft.group.backup)
            && has_hook(context, hook::DUMP)
        {
            need(hook::DUMP, 0, backup_source(context, draft).or(representative));
        }
    }
    needed_for_removals(context, draft, need);
    needed
}

/// Passes the hooks that removed instances are waiting for to `need`.
fn needed_for_removals(
    context: &Context<'_>,
    draft: &Draft<'_>,
    mut need: impl FnMut(&'static str, u64, Option<u64>),
) {
    let representative = representative(context, draft);
    let live = |id: u64| election::live(context, draft, id).map(|_| id);
    for instance in draft.instances.values() {
        let is_cleared = draft.permits.cleared.contains(&instance.id)
            || !instance.state().should_run()
            || instance.state() == InstanceState::Lost;
        match pending_hook(context, draft, instance).filter(|_| is_cleared) {
            Some(hook::MEMBER_LEAVE) => need(
                hook::MEMBER_LEAVE,
                instance.id,
                representative.filter(|id| *id != instance.id),
            ),
            Some(name) => need(name, instance.id, live(instance.id)),
            None => {}
        }
    }
}

/// The instance that is already writing the group's part of a backup, or else a healthy replica.
fn backup_source(context: &Context<'_>, draft: &Draft<'_>) -> Option<u64> {
    let current = draft.group.task.as_ref().map(|task| task.instance);
    let is_source = |instance: &&Instance| {
        election::is_healthy(context, draft, instance)
            && (Some(instance.id) == current || instance.id != draft.group.replication.primary)
    };
    let sources = draft.holders().filter(is_source);
    sources
        .min_by_key(|instance| (Some(instance.id) != current, instance.ordinal))
        .map(|instance| instance.id)
}
