//! Takes what the meta partition's state names this node for, and tells what came of it.
//!
//! ```text
//! a task names this node ------> its attempt runs here --ends--> told, until the state has it
//! it does not name it any more -> the attempt is dropped
//! ```
//! Nothing here must survive a restart: whoever starts anew finds itself named, and takes it again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use machine::record::meta::Change;
use machine::record::snapshot::{self as records, Cause, Outcome, Report, Reported, Task};
use snapshot::{Turn, Urgency};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;
use types::PartitionId;

use super::Snapshotter;
use super::attempt::{self, Attempt};
use super::standing::Standing;
use super::trace;
use crate::core::{Core, ServerError, meta_command};

/// Before a report that could not be told is told again.
const AGAIN: Duration = Duration::from_millis(500);
/// Between two reports, as long as more is to come: each makes every node read all tasks.
const TOGETHER: Duration = Duration::from_millis(100);
/// Reports of one command.
const REPORTS: usize = 256;

/// An attempt that is over.
#[derive(Debug, Clone, PartialEq)]
struct Ended {
    reported: Reported,
    told: bool,
}

/// What this node is at. Attempts are known by their numbers, which are never used again.
#[derive(Default)]
struct Work {
    running: BTreeMap<u64, AbortHandle>,
    ended: BTreeMap<u64, Ended>,
    taking: JoinSet<Reported>,
    /// One at a time: what ends meanwhile goes together with the next.
    telling: JoinSet<Vec<u64>>,
    /// Until then, what ends waits for what still runs.
    quiet_until: Option<Instant>,
}

/// Runs until `stop`. What the state names is read when that has changed, not for each attempt that ends: there may be hundreds.
pub(crate) async fn take(core: Arc<Core>, here: Arc<Snapshotter>, stop: CancellationToken) {
    let mut changed = core.snapshots_changed();
    changed.mark_changed();
    let mut work = Work::default();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            _ = changed.changed() => match core.read_snapshots(named) {
                Ok(Some((tasks, asked_for))) => {
                    let given = given(&tasks, &asked_for, core.node_id().0);
                    work.follow(&core, &here, given);
                }
                // The replica of the meta partition is not here yet.
                Ok(None) => {}
                Err(error) => tracing::error!(%error, "cannot read snapshot tasks"),
            },
            Some(taken) = work.taking.join_next() => {
                // One that was dropped has nothing to tell.
                if let Ok(reported) = taken {
                    work.end(&core, &here, reported);
                }
            }
            Some(()) = OptionFuture::from(work.quiet_until.map(sleep_until)) => work.quiet_until = None,
            Some(told) = work.telling.join_next() => {
                for attempt in told.unwrap_or_default() {
                    work.ended.entry(attempt).and_modify(|ended| ended.told = true);
                }
            }
        }
        work.tell(&core);
    }
    // What they hold open is closed before the stores are.
    work.taking.shutdown().await;
}

/// Tasks, and the jobs among theirs that a person has asked for.
fn named(view: &dyn machine::View) -> Result<(Vec<Task>, Vec<u64>), machine::ViewError> {
    let tasks = records::tasks(view)?;
    let jobs = match tasks.is_empty() {
        true => Vec::new(),
        false => records::jobs(view)?,
    };
    let asked_for = jobs.iter().filter(|job| job.cause() == Cause::Manual);
    let asked_for = asked_for.map(|job| job.id).collect();
    Ok((tasks, asked_for))
}

/// The attempts that `node` is to make.
fn given(tasks: &[Task], asked_for: &[u64], node: u64) -> BTreeMap<u64, Attempt> {
    let given = tasks.iter().filter_map(|task| {
        let running = task.running.filter(|running| running.node == node)?;
        let urgent = task.wants.iter().any(|want| asked_for.contains(&want.job));
        let attempt = Attempt {
            number: running.attempt,
            partition: PartitionId(task.partition),
            min_index: running.min_index,
            turn: Turn {
                urgency: if urgent {
                    Urgency::Manual
                } else {
                    Urgency::Scheduled
                },
                since_ms: task.begun_ms,
                number: running.attempt,
            },
            again: !task.failures.is_empty(),
            jobs: trace::jobs(task),
        };
        Some((running.attempt, attempt))
    });
    given.collect()
}

impl Work {
    /// Begins what is new, drops what is not wanted any more.
    fn follow(&mut self, core: &Arc<Core>, here: &Arc<Snapshotter>, given: BTreeMap<u64, Attempt>) {
        self.running.retain(|number, attempt| {
            let wanted = given.contains_key(number);
            if !wanted {
                attempt.abort();
                here.standings.lock().remove(number);
            }
            wanted
        });
        self.ended
            .retain(|number, ended| !ended.told || given.contains_key(number));
        for (number, attempt) in given {
            if self.running.contains_key(&number) || self.ended.contains_key(&number) {
                continue;
            }
            if attempt.again {
                core.metrics().snapshots.tried_again(attempt.partition);
            }
            let standing = Arc::new(Standing::new(attempt.partition));
            here.standings.lock().insert(number, standing.clone());
            let span = trace::of_attempt(&attempt.jobs, attempt.partition.0, number);
            let taking = carry_out(core.clone(), here.clone(), attempt, standing).instrument(span);
            let handle = self.taking.spawn_on(taking, here.threads.handle());
            self.running.insert(number, handle);
        }
    }

    fn end(&mut self, core: &Core, here: &Snapshotter, reported: Reported) {
        let number = reported.attempt;
        self.running.remove(&number);
        let standing = here.standings.lock().remove(&number);
        let waited_ms = standing.map_or(0, |standing| standing.waited_ms());
        core.metrics().snapshots.ended(&reported, waited_ms);
        self.ended.insert(
            number,
            Ended {
                reported,
                told: false,
            },
        );
    }

    /// Tells what has ended, unless something is being told, or just was. Nobody waits for the last.
    fn tell(&mut self, core: &Arc<Core>) {
        if !self.telling.is_empty() || (self.quiet_until.is_some() && !self.running.is_empty()) {
            return;
        }
        let news = self.ended.values().filter(|ended| !ended.told);
        let attempts: Vec<Reported> = news.map(|ended| ended.reported.clone()).take(REPORTS).collect();
        if !attempts.is_empty() {
            self.quiet_until = Some(Instant::now() + TOGETHER);
            self.telling.spawn(report(core.clone(), attempts));
        }
    }
}

/// Returns the attempts that need not be told again.
async fn report(core: Arc<Core>, attempts: Vec<Reported>) -> Vec<u64> {
    let numbers = attempts.iter().map(|reported| reported.attempt).collect();
    let change = records::Change::Report(Report { attempts });
    let change = Change::Snapshots(records::Command { change: Some(change) });
    match core.propose(PartitionId::META, meta_command(change)).await {
        Ok(_) => numbers,
        Err(ServerError::Refused(refusal)) => {
            tracing::warn!(text = refusal.text, "what was told of snapshots is refused");
            numbers
        }
        Err(error) => {
            tracing::info!(%error, "what came of snapshots will be told again");
            tokio::time::sleep(AGAIN).await;
            Vec::new()
        }
    }
}

async fn carry_out(
    core: Arc<Core>,
    here: Arc<Snapshotter>,
    attempt: Attempt,
    standing: Arc<Standing>,
) -> Reported {
    let (partition, node) = (attempt.partition, core.node_id().0);
    let number = attempt.number;
    let taken = attempt::take(core, here, attempt, standing.clone()).await;
    standing.trace();
    match &taken {
        Ok(taken) => tracing::info!(
            index = taken.index,
            sent = taken.sent_bytes,
            reused = taken.reused_bytes,
            ms = taken.duration_ms,
            "snapshot taken"
        ),
        Err(failure) => tracing::warn!(why = failure.text, "no snapshot"),
    }
    Reported {
        partition: partition.0,
        attempt: number,
        node,
        outcome: Some(taken.map_or_else(Outcome::Failure, Outcome::Taken)),
    }
}

#[cfg(test)]
mod tests {
    use machine::record::snapshot::{Failure, Running, Want};

    use super::*;

    #[test]
    fn a_node_makes_its_own_attempts_and_those_for_people_first() {
        let task = |partition: u32, node: u64, job: u64| Task {
            partition,
            wants: vec![Want {
                job,
                ..Want::default()
            }],
            begun_ms: 7,
            running: (node != 0).then_some(Running {
                attempt: u64::from(partition) + 10,
                node,
                min_index: 3,
            }),
            ..Task::default()
        };
        let mut tasks = [task(1, 1, 4), task(2, 2, 4), task(3, 0, 4), task(4, 1, 5)];
        tasks[3].failures.push(Failure::default());
        let given = given(&tasks, &[5], 1);
        let found: Vec<_> = given
            .iter()
            .map(|(number, attempt)| (*number, attempt.partition.0, attempt.turn.urgency))
            .collect();
        assert_eq!(found, [(11, 1, Urgency::Scheduled), (14, 4, Urgency::Manual)]);
        let turn = given[&11].turn;
        assert_eq!((given[&11].min_index, turn.since_ms, turn.number), (3, 7, 11));
        assert_eq!(given[&11].jobs, "4");
        assert!(given[&14].again && !given[&11].again);
    }
}
