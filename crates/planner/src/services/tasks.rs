//! Plans a task: starts its runs, and gives each attempt an instance. See docs/design/tasks.md.
//!
//! ```text
//! request or schedule --> waiting --> attempt --> succeeded, failed, unknown or cancelled
//!                                      ^   |
//!                                      `---' after a backoff, while attempts are left
//! ```
//!
//! Invariants:
//!
//! - An instance is launched once. Neither its agent nor the planner restarts it.
//! - An attempt ends only once its process has certainly stopped: its host says so, its lease is over, or an operator confirms it.
//! - An attempt begins only while no other of its run is active, and without `overlap` no other of its task.

mod attempt;

use machine::record::encode;
use service_machine::guard::Gate;
use service_machine::task::{Run, StartRun, TaskPolicy};
use service_machine::{
    Instance, InstanceIntent, InstanceState, Operation, OperationState, ReasonKind, Spec, truncate_text,
};
use types::limits::{SERVICE_OPERATIONS_OPEN, TASK_LOGS};

use super::decision::{Decision, Field, StatusField};
use super::draft::{Finished, Stage};
use super::{
    Context, Draft, Goal, ProcessStatus, ServiceInput, ServiceLimits, ServicePlan, count, observe, place,
    status, unknown, volumes,
};
use crate::change::Holds;
use crate::components::Directive;
use crate::reason::{self, Reason};
use attempt::{End, Progress};

/// How often a run looks again at a process that the records do not know.
const STRAY_RECHECK_MS: u64 = 1000;

/// An open run.
struct OpenRun {
    operation: Operation,
    run: Run,
}

/// Why a run's attempt must stop.
#[derive(Clone, Copy, PartialEq)]
enum Interruption {
    Restored,
    Cancelled(&'static str),
    TimedOut,
}

const OBSERVE: &[Stage] = &[
    Stage::Each(observe::observe_host),
    Stage::Each(observe::observe_location),
    Stage::Each(|_, _, instance| unknown::presume(instance, false)),
    Stage::Each(unknown::time_lease),
];

const FINISH: &[Stage] = &[
    Stage::Repeated(place::place_next),
    Stage::Once(count::delete_finished),
    Stage::Once(status::update_status),
];

pub(super) fn plan(
    input: ServiceInput<'_>,
    limits: &ServiceLimits,
    spec: &Spec,
    policy: &TaskPolicy,
) -> ServicePlan {
    let all = input.records;
    let directive = Directive::of_service(all, Holds::default());
    let context = &Context::of_service(input, limits, spec, &directive, 0);
    let mut draft = Draft::new(context, all.service.status.clone(), Gate::default());
    let open = all
        .operations
        .iter()
        .filter(|operation| !operation.state().is_terminal());
    let mut runs: Vec<OpenRun> = open.filter_map(OpenRun::new).collect();

    draft.run(context, OBSERVE);
    for open in &mut runs {
        draft.perform(context, open.advance(context, &draft, policy));
    }
    draft.perform(context, retire_instances(context, &draft, &runs));
    let mut ahead = runs
        .iter()
        .find(|open| open.run.is_active)
        .map(|open| open.operation.id);
    for open in runs
        .iter_mut()
        .filter(|open| open.is_open() && !open.run.is_active)
    {
        let earlier = *ahead.get_or_insert(open.operation.id);
        draft.perform(
            context,
            open.begin_attempt_if_due(context, &draft, policy, earlier),
        );
    }
    let (scheduled_wall_ms, scheduled) = follow_schedule(context, &draft, policy, runs.len());
    let fields = [
        StatusField::ScheduledAt(scheduled_wall_ms),
        StatusField::LastGood(all.service.version),
    ];
    draft.run(context, FINISH);
    draft.perform(context, fields.map(Decision::Status).into());

    let problem = problem(context, &draft, &runs);
    let active = runs.iter().filter(|open| open.run.is_active).count();
    let changed = runs.into_iter().map(|open| open.finish(&draft));
    let changed: Vec<Operation> = changed.filter(|next| !all.operations.contains(next)).collect();
    let Finished {
        mut status,
        mut step,
        mut plan,
        ..
    } = draft.finish();
    status.instances = active as u32;
    reason::explain(&mut status, problem.as_slice());
    step.operations = changed.into_iter().chain(scheduled).collect();
    step.status = (status != all.service.status).then_some(status);
    volumes::plan_ungrouped_volumes(input, &mut plan);
    plan.with_step(all, step)
}

impl OpenRun {
    fn new(operation: &Operation) -> Option<OpenRun> {
        Some(OpenRun {
            run: Run::of(operation)?,
            operation: operation.clone(),
        })
    }

    fn is_open(&self) -> bool {
        !self.operation.state().is_terminal()
    }

    fn interruption(
        &self,
        context: &Context<'_>,
        draft: &Draft<'_>,
        policy: &TaskPolicy,
    ) -> Option<Interruption> {
        let run = &self.run;
        match context.goal {
            _ if ![0, context.input.records.service.restore_epoch].contains(&run.restore_epoch) => {
                Some(Interruption::Restored)
            }
            _ if self.operation.state() == OperationState::Cancelling => {
                Some(Interruption::Cancelled("cancelled"))
            }
            Goal::Pause => Some(Interruption::Cancelled("the task was paused")),
            Goal::Delete => Some(Interruption::Cancelled("the task was deleted")),
            Goal::Run(_) => (run.is_active && draft.has_elapsed(run.since_ms, policy.timeout_ms))
                .then_some(Interruption::TimedOut),
        }
    }

    /// Follows the active attempt, and ends the run if that was its last.
    fn advance(&mut self, context: &Context<'_>, draft: &Draft<'_>, policy: &TaskPolicy) -> Vec<Decision> {
        let interruption = self.interruption(context, draft, policy);
        let stop = interruption.map(|interruption| match interruption {
            Interruption::Restored => "the cluster was restored while the run was open",
            Interruption::Cancelled(text) => text,
            Interruption::TimedOut => "timed out",
        });
        let Progress { decisions, end } = match stop {
            _ if self.run.is_active => attempt::follow(context, draft, self.run.instance, stop),
            Some(text) => Progress::ended(End::stopped(text), []),
            None => Progress::default(),
        };
        let Some(end) = end else { return decisions };
        let has_succeeded = end.exit_status == Some(0);
        self.run.is_active = false;
        self.run.since_ms = context.input.now_ms;
        self.run.exit_status = end.exit_status;
        self.run.is_unknown =
            !has_succeeded && (end.is_unknown || interruption == Some(Interruption::Restored));
        self.operation.text = end.text;
        self.operation.set_state(match interruption {
            _ if has_succeeded => OperationState::Done,
            Some(Interruption::Restored) => OperationState::Failed,
            Some(Interruption::Cancelled(_)) => OperationState::Cancelled,
            _ if self.run.attempts < policy.attempts => OperationState::Running,
            _ => OperationState::Failed,
        });
        decisions
    }

    /// Attempts begin in the order of their runs, of which `earlier` is the first that is open.
    fn begin_attempt_if_due(
        &mut self,
        context: &Context<'_>,
        draft: &Draft<'_>,
        policy: &TaskPolicy,
        earlier: u64,
    ) -> Vec<Decision> {
        let restarts = &context.spec.restarts;
        let backoff_ms = match self.run.attempts {
            0 => 0,
            attempts => (restarts.backoff_min_ms << (attempts - 1).min(16)).min(restarts.backoff_max_ms),
        };
        if !policy.overlap && earlier != self.operation.id {
            self.operation.text = format!("waiting for run {earlier}");
        } else if !policy.overlap && has_stray_process(context, draft) {
            self.operation.text = "waiting for an earlier attempt to stop".to_owned();
            draft.wake(context.input.now_ms + STRAY_RECHECK_MS);
        } else if draft.has_elapsed(self.run.since_ms, backoff_ms) {
            return vec![self.begin_attempt(context, draft)];
        }
        Vec::new()
    }

    fn begin_attempt(&mut self, context: &Context<'_>, draft: &Draft<'_>) -> Decision {
        let all = context.input.records;
        let service = &all.service;
        let is_taken = |ordinal: u32| {
            let mut instances = draft.instances.values().chain(&draft.added);
            instances.any(|other| other.ordinal == ordinal)
        };
        let ordinal = (0..).find(|ordinal| !is_taken(*ordinal)).unwrap_or_default();
        let version = all
            .version(self.run.version)
            .map_or(service.version, |own| own.number);
        self.operation.text.clear();
        self.run = Run {
            version,
            attempts: self.run.attempts + 1,
            // The step is applied to exactly these records, so the ids of its new instances are known.
            instance: service.last.instance + draft.added.len() as u64 + 1,
            is_active: true,
            since_ms: context.input.now_ms,
            restore_epoch: service.restore_epoch,
            ..Run::default()
        };
        Decision::Add(Box::new(Instance {
            ordinal,
            version,
            restarts: service.restarts,
            run: self.operation.id,
            ..Instance::default()
        }))
    }

    /// The record to store. An active run shows what its instance waits for.
    fn finish(self, draft: &Draft<'_>) -> Operation {
        let instance = draft
            .instances
            .get(&self.run.instance)
            .filter(|_| self.run.is_active);
        Operation {
            text: truncate_text(instance.map_or(&self.operation.text, |instance| &instance.text)),
            data: encode(&self.run),
            ..self.operation
        }
    }
}

/// Whether a host may still run an attempt that no open run knows, as after a restore.
fn has_stray_process(context: &Context<'_>, draft: &Draft<'_>) -> bool {
    context.input.hosts.iter().any(|(_, host)| {
        let mut reports = host.report.instances.iter();
        let is_running = reports.any(|(id, report)| {
            matches!(report.process, ProcessStatus::Running { .. })
                && draft
                    .instances
                    .get(id)
                    .is_none_or(|known| known.state() != InstanceState::Pending)
        });
        host.reachability_unknown || (host.is_reachable() && is_running)
    })
}

/// Stops the instances of ended attempts, and keeps the latest for their logs.
fn retire_instances(context: &Context<'_>, draft: &Draft<'_>, runs: &[OpenRun]) -> Vec<Decision> {
    let is_active = |id: u64| {
        runs.iter()
            .any(|open| open.run.is_active && open.run.instance == id)
    };
    let ended = draft.ids(|instance| !is_active(instance.id));
    let mut decisions = Vec::new();
    for (age, id) in ended.into_iter().rev().enumerate() {
        decisions.extend(attempt::follow(context, draft, id, Some("its attempt has ended")).decisions);
        let instance = &draft.instances[&id];
        let host = context.input.hosts.get(&instance.host);
        let is_kept = age < TASK_LOGS
            && context.goal != Goal::Delete
            && instance.intent() != InstanceIntent::Gone
            && host.is_some_and(|host| !host.draining);
        let intent = if is_kept {
            InstanceIntent::Offline
        } else {
            InstanceIntent::Gone
        };
        decisions.push(Decision::Set(id, Field::Intent(intent)));
    }
    decisions
}

/// Returns when the schedule was last served, and a new run if it has become due since, however often.
fn follow_schedule(
    context: &Context<'_>,
    draft: &Draft<'_>,
    policy: &TaskPolicy,
    open: usize,
) -> (u64, Option<Operation>) {
    let ServiceInput {
        records,
        now_ms,
        wall_ms,
        ..
    } = context.input;
    let (Ok(Some(schedule)), true) = (policy.schedule(), context.is_running()) else {
        return (0, None);
    };
    let previous = records.stable_spec().and_then(|spec| spec.task.as_ref());
    let is_same = |old: &TaskPolicy| (&old.schedule, &old.time_zone) == (&policy.schedule, &policy.time_zone);
    let served_ms = match draft.status.scheduled_wall_ms {
        served_ms if served_ms != 0 && previous.is_some_and(is_same) => served_ms,
        _ => wall_ms,
    };
    let Some(due_ms) = schedule.next_after(served_ms) else {
        return (served_ms, None);
    };
    if due_ms > wall_ms {
        draft.wake(now_ms + (due_ms - wall_ms));
    }
    let limit = if policy.overlap {
        SERVICE_OPERATIONS_OPEN
    } else {
        1
    };
    if due_ms > wall_ms || open >= limit {
        return (served_ms, None);
    }
    let start = StartRun {
        token: format!("schedule-{due_ms}"),
        trigger: "schedule".to_owned(),
    };
    let run = Operation {
        id: records.service.last.operation + 1,
        ..start.operation(records.service.restore_epoch)
    };
    (wall_ms, Some(run))
}

/// What keeps a run from going on, or else how the last one has failed.
fn problem(context: &Context<'_>, draft: &Draft<'_>, runs: &[OpenRun]) -> Option<Reason> {
    let of_run = |id: u64, kind, text: &str| Reason::Instance {
        name: format!("run {id}"),
        kind,
        text: text.to_owned(),
    };
    let stuck = runs.iter().filter(|open| open.run.is_active).find_map(|open| {
        let instance = draft.instances.get(&open.run.instance)?;
        let kind = match instance.state() {
            InstanceState::Lost if unknown::may_hold_lease(context, instance) => ReasonKind::HostUnreachable,
            InstanceState::Lost => ReasonKind::RunBlocked,
            InstanceState::Pending if instance.unplaceable => ReasonKind::NoCapacity,
            _ => return None,
        };
        Some(of_run(open.operation.id, kind, &instance.text))
    });
    let operations = context.input.records.operations.iter();
    let mut decided =
        operations.filter(|run| matches!(run.state(), OperationState::Done | OperationState::Failed));
    let failed = decided
        .next_back()
        .filter(|run| run.state() == OperationState::Failed);
    stuck.or(failed.map(|run| of_run(run.id, ReasonKind::RunFailed, &run.text)))
}
