//! Runs a group's lifecycle hooks, one task at a time.
//!
//! Each pass derives the hooks that are still needed from the records. A task is committed before its hook runs,
//! and its effect is committed together with its end, so a new leader neither skips nor forgets one.

use service_machine::group::{RolePhase, Stage, Task};
use service_machine::workload::{Election, hook};
use service_machine::{Instance, InstanceIntent, InstanceState, Phase, instance_name, truncate_text};

use super::{Context, Draft, Goal, Permits, election, upgrade, validation};
use crate::components::Directive;
use crate::reason::Reason;

/// Number of finished tasks that a group keeps for inspection.
const FINISHED_TASKS: usize = 4;

/// A hook that has to run.
#[derive(Clone, Copy)]
struct Needed {
    hook: &'static str,
    /// The instance that it is about; 0 for none.
    member: u64,
    /// The instance that can run it now.
    runner: Option<u64>,
}

pub(super) fn run_hooks(context: &Context<'_>, draft: &mut Draft<'_>, permits: &Permits) {
    let Some(directive) = context
        .directive
        .filter(|_| election::is_record_current(context, draft))
    else {
        return;
    };
    observe_task(context, draft);
    advance_stage(context, draft, directive);
    let needed = needed_hooks(context, draft, permits, directive);
    let backup = |hook: &str| directive.backup.filter(|_| hook == hook::DUMP).unwrap_or(0);
    let version = |hook: &str| {
        if hook == hook::VALIDATE {
            directive.version
        } else {
            0
        }
    };
    let is_current = |needed: &&Needed| {
        let task = draft.group.task.as_ref();
        task.is_some_and(|task| {
            (task.hook.as_str(), task.member, task.backup, task.version)
                == (
                    needed.hook,
                    needed.member,
                    backup(needed.hook),
                    version(needed.hook),
                )
        })
    };
    let current = needed.iter().find(is_current);
    let runnable = needed.iter().find(|needed| needed.runner.is_some());
    // A task keeps its id while it waits for an instance, unless another task could run instead.
    if let Some(current) = current.filter(|current| current.runner.is_some() || runnable.is_none()) {
        if let (Some(task), Some(runner)) = (&mut draft.group.task, current.runner) {
            task.instance = runner;
        }
    } else {
        draft.group.last_task += u64::from(runnable.is_some());
        draft.group.task = runnable.map(|needed| Task {
            id: draft.group.last_task,
            hook: needed.hook.to_owned(),
            instance: needed.runner.unwrap_or(0),
            member: needed.member,
            started_wall_ms: context.input.wall_ms,
            backup: backup(needed.hook),
            version: version(needed.hook),
            ..Task::default()
        });
    }
    if let Some(task) = draft.group.task.as_ref().filter(|task| task.failures > 0) {
        let runner = draft
            .instances
            .get(&task.instance)
            .map(instance_name)
            .unwrap_or_default();
        draft.blocked.get_or_insert(Reason::TaskFailing {
            hook: task.hook.clone(),
            runner,
            output: task.output.clone(),
        });
    }
}

/// Copies the task's progress from its host's report, and applies its effect once it has succeeded.
fn observe_task(context: &Context<'_>, draft: &mut Draft<'_>) {
    let Some(mut task) = draft.group.task.take() else {
        return;
    };
    let reported = election::live(context, draft, task.instance).and_then(|report| report.task.as_ref());
    let reported = reported.filter(|reported| reported.id == task.id);
    if let Some(reported) = reported {
        task.failures = reported.failures;
        task.output = truncate_text(&reported.output);
    }
    if !task.skipped && !reported.is_some_and(|reported| reported.done) {
        draft.group.task = Some(task);
        return;
    }
    match task.hook.as_str() {
        hook::BOOTSTRAP | hook::LOAD => finish_bootstrap(context, draft, task.instance),
        hook::SHARD_ADD => draft.group.set_stage(Stage::Active),
        hook::SHARD_REMOVE => draft.group.set_stage(Stage::Removed),
        hook::DUMP => draft.group.backup = task.backup,
        hook::VALIDATE => draft.group.validated = task.version,
        hook::UPGRADE_CHECK => upgrade::finish_check(draft, task.member),
        hook::UPGRADE => upgrade::commit(context, draft),
        hook::CHECK => {}
        // The probes show whether it worked.
        hook::SWITCHOVER => draft.group.replication.waiting_since_ms = context.input.now_ms.max(1),
        name => draft.complete_hook(task.member, name),
    }
    let finished = &mut draft.group.finished_tasks;
    finished.push(task);
    finished.drain(..finished.len().saturating_sub(FINISHED_TASKS));
}

fn finish_bootstrap(context: &Context<'_>, draft: &mut Draft<'_>, seed: u64) {
    draft.group.set_stage(Stage::Adding);
    draft.complete_hook(seed, hook::MEMBER_JOIN);
    election::choose_first_primary(context, draft, seed);
}

fn has_hook(context: &Context<'_>, name: &str) -> bool {
    context.spec.hooks.contains_key(name)
}

fn bootstrap_hook(context: &Context<'_>, draft: &Draft<'_>, directive: &Directive) -> Option<&'static str> {
    let loads = directive.restores && draft.group.initial_shards != 0;
    let mut hooks = [hook::LOAD, hook::BOOTSTRAP]
        .into_iter()
        .skip(usize::from(!loads));
    hooks.find(|name| has_hook(context, name))
}

/// Makes the transitions that need no hook.
fn advance_stage(context: &Context<'_>, draft: &mut Draft<'_>, directive: &Directive) {
    if draft.group.stage() == Stage::Bootstrapping
        && bootstrap_hook(context, draft, directive).is_none()
        && let Some(seed) = election::seed(context, draft)
    {
        finish_bootstrap(context, draft, seed);
    }
    if !has_hook(context, hook::MEMBER_JOIN) {
        for id in draft.ids(|instance| instance.has_run) {
            draft.complete_hook(id, hook::MEMBER_JOIN);
        }
    }
    let has_started_adding = draft.group.task.is_some();
    let keeps_data = !has_hook(context, hook::SHARD_REMOVE) || directive.abandons;
    let next = match (draft.group.stage(), directive.retires) {
        (Stage::Adding, false) if !has_hook(context, hook::SHARD_ADD) => Stage::Active,
        (Stage::Removing, false) => Stage::Adding,
        (Stage::Bootstrapping, true) => Stage::Removed,
        (Stage::Removing, true) if draft.group.is_being_abandoned() && directive.may_finish_removal => {
            Stage::Removed
        }
        // This phase makes the next pass stop the instances. `components::revival` explains what follows.
        (Stage::Adding | Stage::Active | Stage::Removing, true) if keeps_data => {
            draft.status.set_phase(Phase::Terminating);
            Stage::Removing
        }
        // Data may be moving to it, so it finishes joining first.
        (Stage::Adding, true) if has_started_adding => Stage::Adding,
        (Stage::Adding | Stage::Active, true) => Stage::Removing,
        (stage, _) => stage,
    };
    if next == Stage::Removing {
        // If the removal is reverted, the shard has to get its data back from the others.
        draft.group.initial_shards = 0;
    }
    draft.group.set_stage(next);
}

/// Why an instance must not count as ready yet, although its readiness probe succeeds.
pub(super) fn lifecycle_gate(
    context: &Context<'_>,
    draft: &Draft<'_>,
    instance: &Instance,
) -> Option<String> {
    let bootstrap = bootstrap_hook(context, draft, context.directive?)
        .filter(|_| draft.group.stage() == Stage::Bootstrapping);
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
fn needed_hooks(
    context: &Context<'_>,
    draft: &Draft<'_>,
    permits: &Permits,
    directive: &Directive,
) -> Vec<Needed> {
    let mut needed = Vec::new();
    let mut need = |hook, member, runner| needed.push(Needed { hook, member, runner });
    let stage = draft.group.stage();
    let replication = &draft.group.replication;
    let representative = representative(context, draft);
    let live = |id: u64| election::live(context, draft, id).map(|_| id);
    let elects_itself = context
        .spec
        .roles
        .as_ref()
        .is_some_and(|roles| roles.election() == Election::Instances);
    if elects_itself && replication.phase() == RolePhase::Demoting && replication.waiting_since_ms == 0 {
        need(hook::SWITCHOVER, replication.candidate, live(replication.primary));
    }
    if let Some((name, id, can_run)) = upgrade::needed_hook(context, draft) {
        need(name, id, can_run.then_some(id));
    }
    if let Goal::Run(desired) = context.goal {
        if stage == Stage::Bootstrapping {
            bootstrap_hook(context, draft, directive)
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
            Stage::Adding if has_hook(context, hook::SHARD_ADD) => {
                need(hook::SHARD_ADD, 0, resharder.filter(|_| is_whole || is_running))
            }
            Stage::Removing if draft.status.phase() != Phase::Terminating => {
                need(hook::SHARD_REMOVE, 0, resharder)
            }
            _ => {}
        }
        let mut finished = draft.group.finished_tasks.iter();
        if context.root.drill.is_some()
            && has_hook(context, hook::CHECK)
            && draft.group.started
            && stage == Stage::Active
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
    needed_for_removals(context, draft, permits, need);
    needed
}

/// Passes the hooks that removed instances are waiting for to `need`.
fn needed_for_removals(
    context: &Context<'_>,
    draft: &Draft<'_>,
    permits: &Permits,
    mut need: impl FnMut(&'static str, u64, Option<u64>),
) {
    let representative = representative(context, draft);
    let live = |id: u64| election::live(context, draft, id).map(|_| id);
    for instance in draft.instances.values() {
        let is_cleared = permits.cleared.contains(&instance.id)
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
