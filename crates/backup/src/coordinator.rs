//! The snapshot coordinator, which runs on the leader of the meta partition, or on a node that stands in for it (`role`).
//!
//! A job spans many partitions and nodes and must survive the loss of any node, including the coordinator's.
//! Jobs are therefore records in the meta partition, and the coordinator is a level-triggered reconciler
//! over them. Each pass:
//!
//! 1. Reads the jobs, tasks and schedules, and refreshes the nodes' reports if they are stale (`observer`).
//! 2. Has the planner assign partitions to nodes, abandon stalled attempts and start scheduled jobs.
//! 3. Starts or cancels the tasks that publish sets (`publish`).
//! 4. Proposes the planned changes.
//!
//! The coordinator never sends work to a node. Nodes find their assignments in their own meta replicas. A
//! pass is triggered by any change to the records or by a timer. Garbage collection (`gc`) is a separate
//! loop.
//!
//! Invariants:
//!
//! - All durable state is in the records, so a new leader resumes where the previous one stopped.
//! - The state machine rejects changes that were planned from stale records, so a deposed leader is harmless.
//!
//! See `docs/design/snapshots.md`.

mod gc;
mod observer;
mod publish;
mod role;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use machine::outcome::{CommandResult, RefusalKind};
use machine::record::meta::Change;
use machine::record::snapshot as records;
use node::{Core, ServerError, meta_command};
use planner::{SnapshotInput, SnapshotLimits, due_snapshots, plan_snapshots};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tracing::Instrument;
use types::PartitionId;

pub(crate) use gc::sweep_periodically;
pub(crate) use gc::{retention, sweep_once};

use crate::Shared;
use crate::snapshotter::{Snapshotter, job_span};
use crate::spans::JobSpans;
use observer::Observer;
use role::{Role, RoleFinder};

/// Interval between passes while a partition is waiting for a busy node or for its backoff to end.
const WAITING_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between passes while no partition is waiting. A finished attempt triggers a pass earlier.
const RUNNING_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between evaluations of the schedules.
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between passes when there are no jobs or schedules.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

/// Soft state that is kept while this node coordinates. Losing it only causes delay.
#[derive(Default)]
struct LeaderState {
    observer: Observer,
    /// The newest job when the reports were last refreshed. A newer job forces a refresh, because the reports
    /// may predate the log indexes that it requires.
    observed_job: u64,
    schedules_checked_at: Option<Instant>,
    /// Tasks that are publishing a set or waiting for its partitions, by job id.
    publishing: BTreeMap<u64, AbortHandle>,
    publishers: JoinSet<records::Finish>,
    spans: JobSpans,
}

/// Coordinates snapshot jobs whenever this node has that role. Never returns.
pub(crate) async fn run(core: Arc<Core>, shared: Arc<Shared>, snapshotter: Option<Arc<Snapshotter>>) {
    let mut changed = shared.records_changed.subscribe();
    let mut leaders = core.leaders().changes();
    let mut roles = RoleFinder::new(snapshotter.is_some());
    let mut state = LeaderState::default();
    loop {
        changed.mark_unchanged();
        leaders.mark_unchanged();
        let role = roles.find(&core).await;
        if role != Role::Coordinator {
            state = LeaderState::default();
        }
        let pause = match role {
            Role::Coordinator => reconcile(&core, snapshotter.as_ref(), &mut state).await,
            Role::Standby => SCHEDULE_INTERVAL,
            Role::Idle => IDLE_INTERVAL,
        };
        tokio::select! {
            _ = changed.changed() => {}
            _ = leaders.changed() => {}
            Some(finished) = state.publishers.join_next() => {
                if let Ok(finish) = finished {
                    state.publishing.remove(&finish.job);
                    propose(&core, records::Change::Finish(finish)).await;
                }
            }
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Runs one pass. Returns the delay until the next one, unless a change triggers it earlier.
async fn reconcile(
    core: &Arc<Core>,
    snapshotter: Option<&Arc<Snapshotter>>,
    state: &mut LeaderState,
) -> Duration {
    let snapshots = match core.read_meta(records::read) {
        Ok(Some(snapshots)) => snapshots,
        Ok(None) => return RUNNING_INTERVAL,
        Err(error) => {
            tracing::error!(%error, "cannot read snapshot jobs");
            return SCHEDULE_INTERVAL;
        }
    };
    state.spans.observe(core, &snapshots.jobs);
    let waiting = snapshots.tasks.iter().any(|task| task.running.is_none());
    let has_schedules = snapshotter.is_some() && !snapshots.schedules.is_empty();
    let at = state.schedules_checked_at;
    let schedules_now = has_schedules && at.is_none_or(|at| at.elapsed() >= SCHEDULE_INTERVAL);
    let open = snapshots.jobs.iter().any(|job| !job.state().is_terminal());
    if !open && !schedules_now {
        if let Some(snapshotter) = snapshotter {
            state.sync_publishers(core, snapshotter, &[]);
        }
        return if has_schedules {
            SCHEDULE_INTERVAL
        } else {
            IDLE_INTERVAL
        };
    }
    let newest = snapshots.counters.last_job;
    let max_age = if waiting {
        WAITING_INTERVAL
    } else {
        RUNNING_INTERVAL
    };
    if newest != state.observed_job || schedules_now || state.observer.is_older_than(max_age) {
        state.observer.refresh(core, &snapshots).await;
        state.observed_job = newest;
    }
    let map = core.map();
    let input = SnapshotInput {
        map: &map,
        snapshots: &snapshots,
        nodes: &state.observer.nodes,
        partitions: &state.observer.partitions,
        now_ms: clock_ms(core),
    };
    let limits = limits(snapshotter);
    let mut plan = plan_snapshots(input, &limits);
    let mut publish = std::mem::take(&mut plan.publish);
    publish.extend(publish::early_intent_jobs(&snapshots.jobs));
    let mut changes = plan.changes();
    if schedules_now {
        state.schedules_checked_at = Some(Instant::now());
        let due = due_snapshots(input, &limits, core.raft().time_ms());
        changes.extend(due.into_iter().map(records::Change::Begin));
    }
    match snapshotter {
        Some(snapshotter) => state.sync_publishers(core, snapshotter, &publish),
        None => changes.extend(publish::unpublishable(&snapshots.jobs).map(records::Change::Finish)),
    }
    for change in changes {
        propose(core, change).await;
    }
    if waiting {
        WAITING_INTERVAL
    } else {
        RUNNING_INTERVAL
    }
}

/// Returns the planner's limits. A short retry budget for requests also caps the backoff between attempts. A node
/// without a repository coordinates only while no node has one, so it lets the jobs fail soon.
fn limits(snapshotter: Option<&Arc<Snapshotter>>) -> SnapshotLimits {
    let defaults = SnapshotLimits::default();
    let cap_ms = snapshotter.map_or(defaults.backoff_ms, |snapshotter| {
        snapshotter.settings().retry_budget_ms / 2
    });
    SnapshotLimits {
        backoff_max_ms: defaults.backoff_max_ms.min(cap_ms),
        ..defaults
    }
}

/// Returns the meta partition's clock, which advances on the leader.
fn clock_ms(core: &Core) -> u64 {
    core.replica(PartitionId::META)
        .map_or(0, |replica| replica.clock_ms())
}

async fn propose(core: &Core, change: records::Change) {
    tracing::debug!(?change, "proposing snapshot change");
    let change = Change::Snapshots(records::Command { change: Some(change) });
    match core.propose(PartitionId::META, meta_command(change)).await {
        Ok(done) => {
            // Only a change that creates a job allocates an id.
            if let Some(CommandResult::Allocated(job)) = done.reply.result {
                tracing::info!(parent: &job_span(job.id), "started scheduled snapshot job");
            }
        }
        // A concurrent change won. The next pass plans again.
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => {}
        Err(error) => tracing::warn!(%error, "failed to propose snapshot change; replanning"),
    }
}

impl LeaderState {
    /// Ensures that a publishing task runs for each of `jobs`, and aborts all others.
    fn sync_publishers(&mut self, core: &Arc<Core>, snapshotter: &Arc<Snapshotter>, jobs: &[u64]) {
        self.publishing.retain(|job, task| {
            let keep = jobs.contains(job);
            if !keep {
                task.abort();
            }
            keep
        });
        for job in jobs {
            if !self.publishing.contains_key(job) {
                let work =
                    publish::publish(core.clone(), snapshotter.clone(), *job).instrument(job_span(*job));
                self.publishing.insert(*job, self.publishers.spawn(work));
            }
        }
    }
}
