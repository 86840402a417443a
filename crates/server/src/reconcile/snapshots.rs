//! The meta leader's part in snapshots: has the planner say who takes what, proposes it, publishes sets. Woken by each change
//! of jobs; idle without jobs and schedules.
//!
//! All of it starts over from the records: another leader goes on where this one stopped.

mod keep;
mod publish;
mod seen;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use machine::outcome::{Done, RefusalKind};
use machine::record::meta::Change;
use machine::record::snapshot as records;
use planner::{SnapshotInput, SnapshotLimits, due_snapshots, plan_snapshots};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tracing::Instrument;
use types::PartitionId;

pub(super) use keep::sweep;
pub(crate) use keep::{retention, sweep_once};

use crate::core::{Core, ServerError, meta_command};
use crate::snapshots::{Snapshotter, of_job};
use seen::Look;

/// Between plans while a partition waits: for a node that is busy, or for its pause after a failure.
const WAITING: Duration = Duration::from_millis(200);
/// Between looks at the nodes while all is under way. Whatever ends wakes earlier.
const RUNNING: Duration = Duration::from_secs(1);
/// Between looks at schedules.
const SCHEDULED: Duration = Duration::from_secs(10);
/// Without jobs and schedules.
const IDLE: Duration = Duration::from_secs(600);

/// What this node remembers as long as it leads the meta partition. Losing it only delays.
#[derive(Default)]
struct Memory {
    look: Look,
    /// The newest job at that look: what a later one wants, the nodes may have had no time to apply.
    looked_for: u64,
    schedules_at: Option<Instant>,
    /// Sets being published, or waiting for their partitions, by job.
    publishing: BTreeMap<u64, AbortHandle>,
    published: JoinSet<records::Finish>,
}

/// Never ends.
pub(super) async fn run(core: Arc<Core>, here: Arc<Snapshotter>) {
    let (mut changed, mut leaders) = (core.snapshots_changed(), core.leaders().changes());
    let mut memory = Memory::default();
    loop {
        changed.mark_unchanged();
        leaders.mark_unchanged();
        let leads = core.leads(PartitionId::META);
        let pause = if leads {
            one_round(&core, &here, &mut memory).await
        } else {
            memory = Memory::default();
            IDLE
        };
        tokio::select! {
            _ = changed.changed(), if leads => {}
            _ = leaders.changed() => {}
            Some(finished) = memory.published.join_next() => {
                if let Ok(finish) = finished {
                    memory.publishing.remove(&finish.job);
                    propose(&core, records::Change::Finish(finish)).await;
                }
            }
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Plans and acts once; returns how long nothing is to be done unless something happens.
async fn one_round(core: &Arc<Core>, here: &Arc<Snapshotter>, memory: &mut Memory) -> Duration {
    let snapshots = match core.read_snapshots(records::read) {
        Ok(Some(snapshots)) => snapshots,
        Ok(None) => return RUNNING,
        Err(error) => {
            tracing::error!(%error, "cannot read snapshot jobs");
            return SCHEDULED;
        }
    };
    let waiting = snapshots.tasks.iter().any(|task| task.running.is_none());
    let has_schedules = !snapshots.schedules.is_empty();
    let at = memory.schedules_at;
    let schedules_now = has_schedules && at.is_none_or(|at| at.elapsed() >= SCHEDULED);
    let open = snapshots.jobs.iter().any(|job| !job.state().is_over());
    if !open && !schedules_now {
        memory.publish(core, here, &[]);
        return if has_schedules { SCHEDULED } else { IDLE };
    }
    let newest = snapshots.numbers.last_job;
    let patience = if waiting { WAITING } else { RUNNING };
    if newest != memory.looked_for || schedules_now || memory.look.is_older_than(patience) {
        memory.look.renew(core, &snapshots).await;
        memory.looked_for = newest;
    }
    let map = core.map();
    let input = SnapshotInput {
        map: &map,
        snapshots: &snapshots,
        nodes: &memory.look.nodes,
        partitions: &memory.look.partitions,
        now_ms: clock_ms(core),
    };
    let limits = limits(here);
    let mut plan = plan_snapshots(input, &limits);
    let mut publish = std::mem::take(&mut plan.publish);
    publish.extend(publish::awaited(&snapshots.jobs, map.version().0));
    let mut changes = plan.changes();
    if schedules_now {
        memory.schedules_at = Some(Instant::now());
        let due = due_snapshots(input, &limits, core.env().clock.wall_ms());
        changes.extend(due.into_iter().map(records::Change::Begin));
    }
    memory.publish(core, here, &publish);
    for change in changes {
        propose(core, change).await;
    }
    if waiting { WAITING } else { RUNNING }
}

/// Whoever waits less for one request waits less between attempts, too.
fn limits(here: &Snapshotter) -> SnapshotLimits {
    let usual = SnapshotLimits::default();
    SnapshotLimits {
        backoff_max_ms: usual.backoff_max_ms.min(here.settings().retry_budget_ms / 2),
        ..usual
    }
}

/// The machine's clock: it moves on the leader.
fn clock_ms(core: &Core) -> u64 {
    core.replica(PartitionId::META)
        .map_or(0, |replica| replica.clock_ms())
}

async fn propose(core: &Core, change: records::Change) {
    tracing::debug!(?change, "snapshots");
    let change = Change::Snapshots(records::Command { change: Some(change) });
    match core.propose(PartitionId::META, meta_command(change)).await {
        Ok(done) => {
            // Of these changes, only a new job has a number.
            if let Some(Done::Allocated(job)) = done.reply.done {
                tracing::info!(parent: &of_job(job.id), "a schedule has begun a snapshot job");
            }
        }
        // Another change came first: the next round plans anew.
        Err(ServerError::Refused(refusal)) if refusal.kind() == RefusalKind::Stale => {}
        Err(error) => tracing::warn!(%error, "a step of a snapshot job failed, it will be planned again"),
    }
}

impl Memory {
    /// Publishes the sets of these jobs, and stops with others.
    fn publish(&mut self, core: &Arc<Core>, here: &Arc<Snapshotter>, jobs: &[u64]) {
        self.publishing.retain(|job, task| {
            let wanted = jobs.contains(job);
            if !wanted {
                task.abort();
            }
            wanted
        });
        for job in jobs {
            if !self.publishing.contains_key(job) {
                let work = publish::publish(core.clone(), here.clone(), *job).instrument(of_job(*job));
                self.publishing.insert(*job, self.published.spawn(work));
            }
        }
    }
}
