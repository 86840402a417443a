//! Runs the snapshot attempts that the meta partition assigns to this node, and proposes their results.
//!
//! Assignments can be made or revoked at any time, and proposals can fail. The runner is therefore
//! level-triggered: whenever the records change, it compares its attempts with the tasks in the local meta
//! replica.
//!
//! ```text
//! assigned --> running --> finished --> submitted --> no longer assigned: evicted
//!                 `--> no longer assigned: aborted
//! ```
//!
//! Invariants:
//!
//! - A process runs each attempt at most once. A finished attempt is remembered until its result has been
//!   submitted and the local replica no longer assigns it, so a lagging replica cannot restart it.
//! - A result is proposed until it is committed or rejected. Results are batched, with one proposal in
//!   flight.
//! - Nothing here needs to survive a restart. A restarted node finds its assignments and runs them again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use machine::record::meta::Change;
use machine::record::snapshot::{self as records, AttemptReport, Cause, Outcome, Report, Task};
use node::{Core, ServerError, meta_command};
use repository::{Priority, QueuePosition};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;
use types::PartitionId;
use types::stored_text::reword;

use super::Snapshotter;
use super::attempt;
use super::attempt::Attempt;
use super::progress::AttemptProgress;
use super::trace;

/// Delay before a failed proposal of results is retried.
const REPORT_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Minimum interval between proposals while attempts are running. Each makes every node reread all tasks.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a shutdown waits for the multipart uploads of its cancelled attempts to be aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of results in one command.
const MAX_REPORTS_PER_COMMAND: usize = 256;

/// The result of an attempt, and whether its proposal has been committed or rejected.
#[derive(Debug, Clone, PartialEq)]
struct FinishedAttempt {
    attempt_report: AttemptReport,
    submitted: bool,
}

/// This node's attempts, by attempt number. Numbers are never reused.
#[derive(Default)]
struct Runner {
    running: BTreeMap<u64, AbortHandle>,
    finished: BTreeMap<u64, FinishedAttempt>,
    attempts: JoinSet<AttemptReport>,
    /// Holds at most one proposal. Attempts that finish while it is in flight go into the next.
    reporting: JoinSet<Vec<u64>>,
    /// Until this time, results are held back if other attempts are still running.
    batch_until: Option<Instant>,
}

/// Runs assigned attempts until `stop` is cancelled. Tasks are reread only when the records change, not after
/// every finished attempt, because there may be hundreds.
pub(crate) async fn run_attempts(core: Arc<Core>, snapshotter: Arc<Snapshotter>, stop: CancellationToken) {
    let mut changed = snapshotter.shared.records_changed.subscribe();
    changed.mark_changed();
    let mut runner = Runner::default();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            _ = changed.changed() => match core.read_meta(read_tasks) {
                Ok(Some((tasks, manual_jobs))) => {
                    let assigned = assigned_attempts(&tasks, &manual_jobs, core.node_id().0);
                    runner.reconcile(&core, &snapshotter, assigned);
                }
                // This node has no meta replica yet.
                Ok(None) => {}
                Err(error) => tracing::error!(%error, "cannot read snapshot tasks"),
            },
            Some(taken) = runner.attempts.join_next() => {
                // An aborted attempt has no result.
                if let Ok(result) = taken {
                    runner.finish(&snapshotter, result);
                }
            }
            Some(()) = OptionFuture::from(runner.batch_until.map(sleep_until)) => runner.batch_until = None,
            Some(submitted) = runner.reporting.join_next() => {
                for attempt in submitted.unwrap_or_default() {
                    runner.finished.entry(attempt).and_modify(|finished| finished.submitted = true);
                }
            }
        }
        runner.flush_reports(&core);
    }
    // Attempts must release their checkpoints before the stores are closed.
    runner.attempts.shutdown().await;
    if let Some(repository) = snapshotter.repository.get() {
        let aborted = tokio::time::timeout(ABORT_TIMEOUT, repository.wait_for_multipart_uploads());
        if aborted.await.is_err() {
            tracing::warn!("timed out aborting multipart uploads; their parts remain");
        }
    }
}

/// Returns all tasks and the ids of the manually requested jobs.
fn read_tasks(view: &dyn machine::View) -> Result<(Vec<Task>, Vec<u64>), machine::ViewError> {
    let tasks = records::tasks(view)?;
    let jobs = if tasks.is_empty() {
        Vec::new()
    } else {
        records::jobs(view)?
    };
    let manual_jobs = jobs.iter().filter(|job| job.cause() == Cause::Manual);
    let manual_jobs = manual_jobs.map(|job| job.id).collect();
    Ok((tasks, manual_jobs))
}

/// Returns the attempts assigned to `node`, by attempt number.
fn assigned_attempts(tasks: &[Task], manual_jobs: &[u64], node: u64) -> BTreeMap<u64, Attempt> {
    let assigned = tasks.iter().filter_map(|task| {
        let running = task.running.filter(|running| running.node == node)?;
        let urgent = task
            .waiters
            .iter()
            .any(|waiter| manual_jobs.contains(&waiter.job));
        let attempt = Attempt {
            number: running.attempt,
            partition: PartitionId(task.partition),
            min_index: running.min_index,
            position: QueuePosition {
                priority: if urgent {
                    Priority::Manual
                } else {
                    Priority::Scheduled
                },
                since_ms: task.started_ms,
                number: running.attempt,
            },
            is_retry: !task.failures.is_empty(),
            jobs: task.waiters.iter().map(|waiter| waiter.job).collect(),
        };
        Some((running.attempt, attempt))
    });
    assigned.collect()
}

impl Runner {
    /// Starts newly assigned attempts and aborts those that are no longer assigned.
    fn reconcile(
        &mut self,
        core: &Arc<Core>,
        snapshotter: &Arc<Snapshotter>,
        assigned: BTreeMap<u64, Attempt>,
    ) {
        self.running.retain(|number, attempt| {
            let keep = assigned.contains_key(number);
            if !keep {
                attempt.abort();
                snapshotter.end_attempt(*number, true);
            }
            keep
        });
        self.finished
            .retain(|number, finished| !finished.submitted || assigned.contains_key(number));
        for (number, attempt) in assigned {
            // Another job may have joined a running attempt.
            if let Some(tracker) = snapshotter.attempts.lock().get(&number) {
                tracker.add_jobs(&attempt.jobs);
            }
            if self.running.contains_key(&number) || self.finished.contains_key(&number) {
                continue;
            }
            if attempt.is_retry {
                snapshotter.shared.metrics.retried(attempt.partition);
            }
            let wall_ms = snapshotter.env.clock.wall_ms();
            let tracker = Arc::new(AttemptProgress::new(attempt.partition, wall_ms));
            tracker.add_jobs(&attempt.jobs);
            snapshotter.attempts.lock().insert(number, tracker.clone());
            let span = trace::attempt_span(&attempt.jobs, attempt.partition.0, number);
            let taking = run_attempt(core.clone(), snapshotter.clone(), attempt, tracker).instrument(span);
            let handle = self.attempts.spawn_on(taking, snapshotter.threads.handle());
            self.running.insert(number, handle);
        }
    }

    fn finish(&mut self, snapshotter: &Snapshotter, result: AttemptReport) {
        let number = result.attempt;
        self.running.remove(&number);
        let failed = !matches!(result.outcome, Some(Outcome::Taken(_)));
        let waited_ms = snapshotter.end_attempt(number, failed);
        snapshotter.shared.metrics.record_attempt(&result, waited_ms);
        self.finished.insert(
            number,
            FinishedAttempt {
                attempt_report: result,
                submitted: false,
            },
        );
    }

    /// Proposes unsubmitted results, unless a proposal is in flight or was made within [`REPORT_INTERVAL`].
    /// The interval does not apply once the last attempt has finished.
    fn flush_reports(&mut self, core: &Arc<Core>) {
        if !self.reporting.is_empty() || (self.batch_until.is_some() && !self.running.is_empty()) {
            return;
        }
        let unsubmitted = self.finished.values().filter(|finished| !finished.submitted);
        let attempts: Vec<AttemptReport> = unsubmitted
            .map(|finished| finished.attempt_report.clone())
            .take(MAX_REPORTS_PER_COMMAND)
            .collect();
        if !attempts.is_empty() {
            self.batch_until = Some(Instant::now() + REPORT_INTERVAL);
            self.reporting.spawn(propose_reports(core.clone(), attempts));
        }
    }
}

/// Proposes results. Returns the numbers of the attempts that need no retry.
async fn propose_reports(core: Arc<Core>, attempts: Vec<AttemptReport>) -> Vec<u64> {
    let numbers = attempts.iter().map(|result| result.attempt).collect();
    let change = records::Change::Report(Report { attempts });
    let change = Change::Snapshots(records::Command { change: Some(change) });
    match core.propose(PartitionId::META, meta_command(change)).await {
        Ok(_) => numbers,
        Err(ServerError::Refused(refusal)) => {
            tracing::warn!(text = &*reword(&refusal.text), "snapshot results were rejected");
            numbers
        }
        Err(error) => {
            tracing::info!(%error, "failed to propose snapshot results; retrying");
            tokio::time::sleep(REPORT_RETRY_DELAY).await;
            Vec::new()
        }
    }
}

async fn run_attempt(
    core: Arc<Core>,
    snapshotter: Arc<Snapshotter>,
    attempt: Attempt,
    tracker: Arc<AttemptProgress>,
) -> AttemptReport {
    let partition = attempt.partition;
    let node = core.node_id().0;
    let number = attempt.number;
    let mut span = crate::spans::attempt(&core, &attempt.jobs);
    span.set_number("holdfast.partition", partition.0);
    let taken = span
        .scope(attempt::take(core, snapshotter, attempt, tracker.clone()))
        .await;
    match &taken {
        Ok(taken) => span.set_number("holdfast.snapshot.sent_bytes", taken.sent_bytes),
        Err(_) => span.fail("failed"),
    }
    tracker.record_span();
    match &taken {
        Ok(taken) => tracing::info!(
            index = taken.index,
            sent = taken.sent_bytes,
            reused = taken.reused_bytes,
            ms = taken.duration_ms,
            "snapshot taken"
        ),
        // The Jepsen tests match this message.
        Err(failure) => tracing::warn!(why = failure.text, "no snapshot"),
    }
    AttemptReport {
        partition: partition.0,
        attempt: number,
        node,
        outcome: Some(taken.map_or_else(Outcome::Failure, Outcome::Taken)),
    }
}

#[cfg(test)]
mod tests {
    use machine::record::snapshot::{Failure, RunningAttempt, Waiter};

    use super::*;

    #[test]
    fn node_runs_own_attempts_and_prioritizes_manual_jobs() {
        let task = |partition: u32, node: u64, job: u64| Task {
            partition,
            waiters: vec![Waiter {
                job,
                ..Waiter::default()
            }],
            started_ms: 7,
            running: (node != 0).then_some(RunningAttempt {
                attempt: u64::from(partition) + 10,
                node,
                min_index: 3,
            }),
            ..Task::default()
        };
        let mut tasks = [task(1, 1, 4), task(2, 2, 4), task(3, 0, 4), task(4, 1, 5)];
        tasks[3].failures.push(Failure::default());
        let assigned = assigned_attempts(&tasks, &[5], 1);
        let found: Vec<_> = assigned
            .iter()
            .map(|(number, attempt)| (*number, attempt.partition.0, attempt.position.priority))
            .collect();
        assert_eq!(found, [(11, 1, Priority::Scheduled), (14, 4, Priority::Manual)]);
        let position = assigned[&11].position;
        assert_eq!(
            (assigned[&11].min_index, position.since_ms, position.number),
            (3, 7, 11)
        );
        assert_eq!(assigned[&11].jobs, [4]);
        assert!(assigned[&14].is_retry && !assigned[&11].is_retry);
    }
}
