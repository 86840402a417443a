//! Checks snapshot jobs: each requested partition is in exactly one task or part, a job's state matches its
//! parts, and no id is past its allocator.

use std::collections::{BTreeMap, BTreeSet};

use types::limits;

use super::Violations;
use crate::record::meta;
use crate::record::snapshot::{
    self as records, FailureCause, Job, JobState, Part, PartState, SnapshotCounters, Snapshots, Task,
};
use crate::view::{View, ViewError};

pub(super) fn check(view: &dyn View, violations: &mut Violations) -> Result<(), ViewError> {
    let all = records::read(view)?;
    let partitions = meta::cluster(view)?.map_or(0, |cluster| cluster.partitions);
    let mut pending: BTreeMap<u64, BTreeSet<u32>> = BTreeMap::new();
    for task in &all.tasks {
        tasks(task, partitions, &all.counters, violations);
        for waiter in &task.waiters {
            violations.require(
                pending.entry(waiter.job).or_default().insert(task.partition),
                || format!("job {} waits for partition {} twice", waiter.job, task.partition),
            );
        }
    }
    let mut sets = BTreeSet::new();
    for job in &all.jobs {
        let past = job.id > all.counters.last_job || job.set > all.counters.last_set;
        violations.require(!past && (job.set == 0 || sets.insert(job.set)), || {
            format!(
                "job {} or its set {} is past its allocator, or not unique",
                job.id, job.set
            )
        });
        let parts = records::parts(view, job.id)?;
        jobs(
            job,
            &parts,
            &pending.remove(&job.id).unwrap_or_default(),
            violations,
        );
    }
    violations.require(pending.is_empty(), || {
        format!("snapshot tasks refer to missing jobs: {pending:?}")
    });
    violations.require(all.jobs.len() <= limits::SNAPSHOT_JOBS, || {
        format!("{} snapshot jobs exceed the retention limit", all.jobs.len())
    });
    check_latest_and_schedules(&all, partitions, violations);
    Ok(())
}

fn tasks(task: &Task, partitions: u32, counters: &SnapshotCounters, violations: &mut Violations) {
    let id = task.partition;
    violations.require(!task.waiters.is_empty() && id <= partitions, || {
        format!("the task of partition {id} has no waiters, or the partition does not exist")
    });
    let few = |failures: usize| failures < limits::SNAPSHOT_FAILURES;
    let below_limit = task.waiters.iter().all(|waiter| few(waiter.failures as usize));
    violations.require(
        below_limit && task.failures.len() <= limits::SNAPSHOT_FAILURES,
        || format!("the task of partition {id} is past the failure limit"),
    );
    if let Some(running) = &task.running {
        let attempts = task.first_attempt..=counters.last_attempt;
        violations.require(attempts.contains(&running.attempt), || {
            format!(
                "attempt {} at partition {id} is not one of {attempts:?}",
                running.attempt
            )
        });
    }
}

/// `pending` holds the partitions whose tasks list the job as a waiter.
fn jobs(job: &Job, parts: &[Part], pending: &BTreeSet<u32>, violations: &mut Violations) {
    let id = job.id;
    let state = job.state();
    let count = |state| parts.iter().filter(|part| part.state() == state).count();
    let taken = count(PartState::Taken);
    let failed = count(PartState::Failed);
    violations.require(
        (taken, failed) == (job.taken as usize, job.failed as usize),
        || format!("job {id} has {taken} parts taken and {failed} failed, but its counters differ"),
    );
    let both = parts.iter().find(|part| pending.contains(&part.partition));
    violations.require(
        both.is_none() && parts.len() + pending.len() == job.parts as usize,
        || {
            format!(
                "job {id} covers {} partitions, but {} are finished and {} are pending",
                job.parts,
                parts.len(),
                pending.len()
            )
        },
    );
    let all = taken == parts.len();
    let causes = parts
        .iter()
        .filter_map(|part| Some(part.failure.as_ref()?.cause()));
    let is_partial = taken + causes.filter(|cause| *cause == FailureCause::NoQuorum).count() == parts.len();
    let consistent = match state {
        JobState::Running => !pending.is_empty(),
        JobState::Publishing => (all || is_partial) && pending.is_empty() && job.set != 0 && job.with_set,
        JobState::Done => all && pending.is_empty() && job.with_set != job.manifest.is_empty(),
        JobState::Failed => pending.is_empty() && (failed > 0 || job.set != 0),
        JobState::Cancelled => pending.is_empty() && taken + failed < parts.len(),
    };
    violations.require(consistent, || {
        format!("job {id} is {state:?}, with {taken} parts taken and {failed} failed")
    });
    violations.require(state.is_terminal() || job.ended_ms == 0, || {
        format!("job {id} is {state:?}, but ended at {}", job.ended_ms)
    });
}

/// Checks the records that outlive jobs: latest snapshots and schedules.
fn check_latest_and_schedules(all: &Snapshots, partitions: u32, violations: &mut Violations) {
    for latest in &all.latest {
        let in_range = latest.partition <= partitions && latest.attempt <= all.counters.last_attempt;
        violations.require(in_range && !latest.taken.manifest.is_empty(), || {
            format!("the latest snapshot of partition {} is invalid", latest.partition)
        });
    }
    for schedule in &all.schedules {
        let in_range = schedule.job <= all.counters.last_job && schedule.generation <= all.counters.revision;
        violations.require(in_range, || {
            format!(
                "the snapshot schedule of namespace {} is ahead of the job id or revision counter",
                schedule.namespace
            )
        });
    }
}
