//! The task that manages one running member of a group.
//!
//! It has a slot for the role probe, one for the `metrics` hook, and one for the other hooks. They take it in this order: the
//! removal of leftover processes, the role hook, `reconfigure`, the assigned task. A role hook cancels a
//! running `reconfigure` or task, which is repeated later.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use proto::v1::{RoleAction, RoleStatus, RunningHook, TaskStatus};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use types::limits::SERVICE_TEXT_BYTES;

use super::archiver::Archiver;
use super::files::RenderedFiles;
use super::hooks::{HookRunner, Progress};
use super::metrics::{self, MetricsState};
use super::probe_output::ProbeOutput;
use super::publisher::{DETAIL_INTERVAL, Publisher};
use super::role::{Goal, ProbeTicket, RoleTracker};
use super::witness::Witness;
use super::{GroupInput, GroupStatus, abbreviated, backoff, truncated};

/// Bounds of the backoff between attempts at a task or at `reconfigure`.
const TASK_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// How long a role hook or `reconfigure` runs before it is reported.
const SLOW_HOOK: Duration = Duration::from_secs(5);
/// Delay before files that could not be written are tried again.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the first probe waits for those of an earlier agent to be killed. They are harmless.
const PROBE_CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of all errors together. A service's status puts the instance's name before them, and has the same limit.
const ERROR_BYTES: usize = SERVICE_TEXT_BYTES - 64;

/// Work in flight, and what it is for. Dropping it cancels the work.
pub(super) type Slot<K, T> = Option<(K, Pin<Box<dyn Future<Output = Result<T, String>> + Send>>)>;

/// What occupies the hook slot.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Activity {
    Cleanup,
    Switchover,
    RoleHook,
    /// With the digest of the files that it applies.
    Reconfigure(u64),
    Task,
}

/// The failed attempts at a hook.
#[derive(Default)]
struct Failures {
    count: u32,
    last_error: Option<String>,
    retry_at: Option<Instant>,
}

impl Failures {
    fn record(&mut self, error: String, now: Instant) {
        self.count = self.count.saturating_add(1);
        self.last_error = Some(error);
        self.retry_at = Some(now + backoff(TASK_BACKOFF, self.count));
    }

    fn allows_attempt(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|at| at <= now)
    }
}

/// The state of the assigned task.
#[derive(Default)]
struct TaskState {
    is_done: bool,
    failures: Failures,
    progress: Progress,
}

/// The latest run of a role hook or of `reconfigure`.
struct HookRun {
    name: &'static str,
    started: Instant,
    started_wall_ms: u64,
    progress: Progress,
}

/// The rendered files, and what the process knows of them.
#[derive(Default)]
struct FileState {
    /// `None` until they have been written.
    rendered: Option<RenderedFiles>,
    write_error: Option<(String, Instant)>,
    started: Option<u64>,
    reconfigured: Option<u64>,
    reconfigure: Failures,
    /// Whether the probe has yet to say if the last `reconfigure` has left a restart pending.
    awaits_probe: bool,
}

struct Supervisor {
    runner: Arc<HookRunner>,
    input: Arc<GroupInput>,
    role: RoleTracker,
    witness: Witness,
    archiver: Archiver,
    hook_run: Option<HookRun>,
    /// The result of `switchover` for the current goal.
    switchover: Option<Result<(), String>>,
    task: TaskState,
    files: FileState,
    /// Whether no process of an earlier hook can be left.
    is_clean: bool,
    hook: Slot<Activity, ()>,
    probe: Slot<ProbeTicket, ProbeOutput>,
    metrics: MetricsState,
}

/// Carries out the latest of `inputs` until their sender is dropped, and calls `report` with status changes.
pub async fn supervise<T: Future<Output = ()>>(
    runner: HookRunner,
    mut inputs: watch::Receiver<Arc<GroupInput>>,
    report: impl Fn(GroupStatus) -> T,
) {
    let input = inputs.borrow_and_update().clone();
    let mut supervisor = Supervisor::resume(Arc::new(runner), input).await;
    let mut publisher = Publisher::default();
    loop {
        let now = Instant::now();
        if supervisor
            .files
            .write_error
            .as_ref()
            .is_some_and(|(_, at)| *at <= now)
        {
            supervisor.write_files().await;
        }
        supervisor.start_hook(now);
        supervisor.start_probe(now);
        supervisor.start_metrics(now);
        let status = supervisor.status(now);
        if publisher.admit(&status, supervisor.role.goal().action, now) {
            report(status).await;
        }
        let deadlines = supervisor.deadlines(now).chain(publisher.deadline());
        let deadline = deadlines.filter(|at| *at > now).min();
        tokio::select! {
            biased;
            changed = inputs.changed() => {
                if changed.is_err() {
                    return;
                }
                let input = inputs.borrow_and_update().clone();
                supervisor.update(input).await;
            }
            () = sleep_until(deadline.unwrap_or(now)), if deadline.is_some() => {}
            () = supervisor.witness.changed() => {}
            () = supervisor.archiver.changed() => {}
            (ticket, result) = finished(&mut supervisor.probe) => {
                let is_idle = supervisor.hook.is_none();
                supervisor.files.awaits_probe = false;
                supervisor.role.finish_probe(ticket, result, is_idle, Instant::now());
            }
            ((), result) = finished(&mut supervisor.metrics.run) => supervisor.metrics.finish(&supervisor.runner.name, result),
            // Comes last, because a hook that floods its output uses up the task's cooperative budget.
            (activity, result) = finished(&mut supervisor.hook) => supervisor.finish_hook(activity, result),
        }
    }
}

/// Waits for the work in a slot, and empties the slot. Cancellation-safe.
async fn finished<K, T>(slot: &mut Slot<K, T>) -> (K, Result<T, String>) {
    let Some((_, work)) = slot else {
        return std::future::pending().await;
    };
    let result = work.await;
    (slot.take().expect("the slot is occupied").0, result)
}

impl Supervisor {
    /// Continues from what the launch or an earlier agent has recorded.
    async fn resume(runner: Arc<HookRunner>, input: Arc<GroupInput>) -> Supervisor {
        if input.assignment.roles.is_some() {
            let _ = timeout(PROBE_CLEANUP_TIMEOUT, runner.probes.kill_leftovers()).await;
        }
        let mut supervisor = Supervisor {
            role: RoleTracker::new(Instant::now()),
            witness: Witness::new(runner.net.clone()),
            archiver: Archiver::default(),
            hook_run: None,
            switchover: None,
            task: TaskState::default(),
            files: FileState::default(),
            is_clean: input.assignment.hooks.is_empty(),
            hook: None,
            probe: None,
            metrics: MetricsState::default(),
            runner,
            input,
        };
        supervisor.assign_role();
        supervisor.write_files().await;
        let [started, reconfigured, established] = supervisor.runner.read_digests().await;
        (supervisor.files.started, supervisor.files.reconfigured) = (started, reconfigured);
        if established == Some(supervisor.runner.goal_digest(supervisor.role.goal())) {
            supervisor.role.finish_hook(Ok(()), Instant::now());
        }
        supervisor
    }

    async fn update(&mut self, input: Arc<GroupInput>) {
        let old = std::mem::replace(&mut self.input, input.clone());
        if input.assignment.roles.is_some() && Goal::new(&input) != *self.role.goal() {
            self.hook.take_if(|(activity, _)| *activity != Activity::Cleanup);
            self.switchover = None;
        }
        if input.assignment.task != old.assignment.task {
            self.hook.take_if(|(activity, _)| *activity == Activity::Task);
            self.task = TaskState::default();
        }
        self.assign_role();
        self.role.request_probe(Instant::now());
        let is_same = input.topology == old.topology
            && input.environment == old.environment
            && input.assignment.files == old.assignment.files
            && input.secrets == old.secrets
            && !old.awaits_secrets;
        if !is_same {
            self.write_files().await;
        }
    }

    fn assign_role(&mut self) {
        self.witness.assign(&self.input);
        self.archiver.assign(&self.runner, &self.input.assignment);
        let assignment = &self.input.assignment;
        if let Some(roles) = &assignment.roles {
            self.role
                .assign(roles, Goal::new(&self.input), assignment.round, Instant::now());
        }
    }

    async fn write_files(&mut self) {
        if self.input.awaits_secrets {
            self.files.write_error = None;
            return;
        }
        match self.runner.write_files(self.input.clone()).await {
            Ok(rendered) => {
                let old = self.files.rendered.as_ref();
                if old.is_some_and(|old| old.reload != rendered.reload) {
                    self.files.reconfigure.retry_at = None;
                }
                if self.files.started.is_none() {
                    // A sandbox that was out of reach may have supplied them now.
                    [self.files.started, self.files.reconfigured, _] = self.runner.read_digests().await;
                }
                self.files.rendered = Some(rendered);
                self.files.write_error = None;
            }
            Err(error) => {
                let error = format!("cannot write the instance's files: {error}");
                self.files.write_error = Some((error, Instant::now() + WRITE_RETRY_DELAY));
            }
        }
    }

    /// Returns what should occupy the hook slot if it is free.
    fn next_activity(&self, now: Instant) -> Option<Activity> {
        let assignment = &self.input.assignment;
        let reload = self.files.rendered.as_ref().map(|rendered| rendered.reload);
        let reload = reload.filter(|digest| {
            assignment.hooks.contains_key("reconfigure")
                && !self.input.awaits_secrets
                && self.files.reconfigured != Some(*digest)
                && self.files.reconfigure.allows_attempt(now)
                && !self.role.is_verifying()
        });
        if !self.is_clean {
            Some(Activity::Cleanup)
        } else if self.role.due_hook(now).is_some() {
            let is_handover = self.role.goal().action == RoleAction::RoleDemote
                && self.switchover.is_none()
                && assignment.hooks.contains_key("switchover");
            Some(if is_handover {
                Activity::Switchover
            } else {
                Activity::RoleHook
            })
        } else if let Some(digest) = reload {
            Some(Activity::Reconfigure(digest))
        } else {
            let is_due =
                assignment.task.is_some() && !self.task.is_done && self.task.failures.allows_attempt(now);
            (is_due && self.role.is_confirmed()).then_some(Activity::Task)
        }
    }

    fn start_hook(&mut self, now: Instant) {
        let role_hook = self.role.due_hook(now);
        self.hook.take_if(|(activity, _)| {
            role_hook.is_some() && matches!(activity, Activity::Reconfigure(_) | Activity::Task)
        });
        let Some(activity) = self.next_activity(now).filter(|_| self.hook.is_none()) else {
            return;
        };
        self.is_clean = false;
        match activity {
            Activity::RoleHook => self.role.begin_hook(now),
            Activity::Reconfigure(_) => self.files.reconfigured = None,
            Activity::Task => self.task.progress.lock().clear(),
            Activity::Cleanup | Activity::Switchover => {}
        }
        let runner = self.runner.clone();
        let input = self.input.clone();
        let name = match activity {
            Activity::RoleHook => role_hook,
            Activity::Switchover => Some("switchover"),
            Activity::Reconfigure(_) => Some("reconfigure"),
            Activity::Cleanup | Activity::Task => None,
        };
        self.hook_run = name.map(|name| HookRun {
            name,
            started: now,
            started_wall_ms: runner.transfer.wall_ms(),
            progress: Progress::default(),
        });
        let progress = self
            .hook_run
            .as_ref()
            .map_or(&self.task.progress, |run| &run.progress)
            .clone();
        let work = async move {
            match activity {
                Activity::Cleanup => {
                    runner.hooks.kill_leftovers().await;
                    Ok(())
                }
                Activity::Switchover | Activity::RoleHook => {
                    runner
                        .run_role_hook(&input, name.unwrap_or_default(), progress)
                        .await
                }
                Activity::Reconfigure(digest) => runner.reconfigure(&input, digest, progress).await,
                Activity::Task => {
                    let task = input.assignment.task.clone().unwrap_or_default();
                    runner.run_task(&input, &task, progress).await
                }
            }
        };
        self.hook = Some((activity, Box::pin(work)));
    }

    fn finish_hook(&mut self, activity: Activity, result: Result<(), String>) {
        let now = Instant::now();
        match (activity, result) {
            (Activity::Cleanup, _) => self.is_clean = true,
            (Activity::Switchover, result) => self.switchover = Some(result),
            (Activity::RoleHook, result) => self.role.finish_hook(result, now),
            (Activity::Reconfigure(digest), Ok(())) => {
                self.files.reconfigured = Some(digest);
                self.files.reconfigure = Failures::default();
                // One that is running may have seen the old settings.
                self.probe = None;
                self.files.awaits_probe = self.input.assignment.roles.is_some();
            }
            (Activity::Reconfigure(_), Err(error)) => self.files.reconfigure.record(error, now),
            (Activity::Task, Ok(())) => (self.task.is_done, self.task.failures.last_error) = (true, None),
            (Activity::Task, Err(error)) => {
                self.task.progress.lock().clear();
                self.task.failures.record(error, now);
            }
        }
        if matches!(activity, Activity::Reconfigure(_) | Activity::Task) {
            self.role.request_probe(now);
        }
    }

    fn start_probe(&mut self, now: Instant) {
        if self.probe.is_none()
            && self.input.assignment.roles.is_some()
            && let Some(ticket) = self.role.begin_probe(now)
        {
            let runner = self.runner.clone();
            let input = self.input.clone();
            self.probe = Some((ticket, Box::pin(async move { runner.probe(&input).await })));
        }
    }

    /// A change of role must not wait for the CPU, so metrics do.
    fn start_metrics(&mut self, now: Instant) {
        if !self.input.assignment.hooks.contains_key(metrics::HOOK) {
            self.metrics = MetricsState::default();
        } else if self.metrics.is_due(now) && (self.role.is_confirmed() || self.running_hook(now).is_some()) {
            let runner = self.runner.clone();
            let input = self.input.clone();
            self.metrics.run = Some(((), Box::pin(async move { runner.collect_metrics(&input).await })));
        }
    }

    fn deadlines(&self, now: Instant) -> impl Iterator<Item = Instant> + use<> {
        let has_progress = self.hook.is_some();
        let own = [
            self.task.failures.retry_at,
            self.metrics.next_at,
            self.files.reconfigure.retry_at,
            self.files.write_error.as_ref().map(|(_, at)| *at),
            has_progress.then_some(now + DETAIL_INTERVAL),
        ];
        self.role.deadlines().into_iter().chain(own).flatten()
    }

    fn status(&self, now: Instant) -> GroupStatus {
        let rendered = self.files.rendered.as_ref();
        let others = [
            self.switchover.as_ref().and_then(|result| result.as_ref().err()),
            self.files.write_error.as_ref().map(|(error, _)| error),
            rendered.and_then(|rendered| rendered.error.as_ref()),
            self.files.reconfigure.last_error.as_ref(),
        ];
        let errors: Vec<&String> = self.role.errors().chain(others.into_iter().flatten()).collect();
        let share = ERROR_BYTES / errors.len().max(1) - "; ".len();
        let errors: Vec<String> = errors.iter().map(|error| abbreviated(error, share)).collect();
        let digests = rendered.zip(self.files.started);
        let reloads = self.input.assignment.hooks.contains_key("reconfigure");
        let is_applied = self.files.write_error.is_none()
            && !self.files.awaits_probe
            && !self.input.awaits_secrets
            && rendered.is_some_and(|rendered| {
                rendered.error.is_none() && (!reloads || self.files.reconfigured == Some(rendered.reload))
            });
        GroupStatus {
            applied_version: if is_applied {
                self.input.assignment.version
            } else {
                0
            },
            role: self.role.status(now).map(|status| RoleStatus {
                reaches_primary: self.witness.reaches_primary(),
                ..status
            }),
            task: self
                .input
                .assignment
                .task
                .as_ref()
                .map(|task| self.task_status(task.id)),
            needs_restart: self.role.output().restart
                || digests.is_some_and(|(rendered, started)| rendered.restart != started),
            hook_error: errors.join("; "),
            running_hook: self.running_hook(now),
            archive: self.archiver.status(self.role.output().unarchived),
            metrics: self.metrics.latest.clone(),
        }
    }

    fn running_hook(&self, now: Instant) -> Option<RunningHook> {
        let run = self
            .hook_run
            .as_ref()
            .filter(|run| self.hook.is_some() && now >= run.started + SLOW_HOOK)?;
        Some(RunningHook {
            name: run.name.to_owned(),
            started_wall_ms: run.started_wall_ms,
            output: truncated(
                String::from_utf8_lossy(&run.progress.lock()).trim(),
                SERVICE_TEXT_BYTES,
            )
            .to_owned(),
        })
    }

    fn task_status(&self, id: u64) -> TaskStatus {
        let progress = String::from_utf8_lossy(&self.task.progress.lock())
            .trim()
            .to_owned();
        let tail = |bytes| &progress[progress.ceil_char_boundary(progress.len().saturating_sub(bytes))..];
        let output = match &self.task.failures.last_error {
            Some(error) if progress.is_empty() => error.clone(),
            Some(error) => {
                let reason = format!("{}; retrying: ", abbreviated(error, SERVICE_TEXT_BYTES / 2));
                format!("{reason}{}", tail(SERVICE_TEXT_BYTES - reason.len()))
            }
            None if !self.task.is_done && !self.role.is_confirmed() => {
                "waiting for the instance's role to be established".to_owned()
            }
            None => tail(SERVICE_TEXT_BYTES).to_owned(),
        };
        TaskStatus {
            id,
            done: self.task.is_done,
            failures: self.task.failures.count,
            output: truncated(&output, SERVICE_TEXT_BYTES).to_owned(),
        }
    }
}
