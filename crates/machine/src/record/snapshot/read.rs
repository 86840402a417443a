//! Functions that read snapshot jobs, tasks and schedules.

use super::{Job, LatestSnapshot, Part, Schedule, SnapshotCounters, Task};
use crate::record::key::{self, Kind};
use crate::record::{Space, read_all, read_one};
use crate::view::{View, ViewError};

/// All snapshot records except the parts. This is the planner's input for dispatch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshots {
    /// Revision and allocators.
    pub counters: SnapshotCounters,
    /// Sorted by id.
    pub jobs: Vec<Job>,
    /// Sorted by partition.
    pub tasks: Vec<Task>,
    /// Sorted by partition. A partition that was never snapshotted has no entry.
    pub latest: Vec<LatestSnapshot>,
    /// Sorted by namespace, so the cluster-wide schedule comes first.
    pub schedules: Vec<Schedule>,
}

/// Reads all snapshot records except the parts.
pub fn read(view: &dyn View) -> Result<Snapshots, ViewError> {
    Ok(Snapshots {
        counters: counters(view)?,
        jobs: jobs(view)?,
        tasks: tasks(view)?,
        latest: latest(view)?,
        schedules: schedules(view)?,
    })
}

/// Reads the revision and the id allocators.
pub fn counters(view: &dyn View) -> Result<SnapshotCounters, ViewError> {
    let stored = read_one(view, key::single(Space::PARTITION, Kind::Snapshots))?;
    Ok(stored.unwrap_or_default())
}

/// Reads all retained jobs, sorted by id.
pub fn jobs(view: &dyn View) -> Result<Vec<Job>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::SnapshotJob))
}

/// Reads a job by id.
pub fn job(view: &dyn View, id: u64) -> Result<Option<Job>, ViewError> {
    read_one(view, key::number(Space::PARTITION, Kind::SnapshotJob, id))
}

/// Reads a job's finished parts, sorted by partition. Its unfinished partitions are in [`tasks`].
pub fn parts(view: &dyn View, job: u64) -> Result<Vec<Part>, ViewError> {
    let first = |job| key::number(Space::PARTITION, Kind::SnapshotPart, job);
    read_all(view, (first(job), first(job.saturating_add(1))))
}

/// Reads all tasks.
pub fn tasks(view: &dyn View) -> Result<Vec<Task>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::SnapshotTask))
}

/// Reads the task of a partition, if it has one.
pub fn task(view: &dyn View, partition: u32) -> Result<Option<Task>, ViewError> {
    read_one(
        view,
        key::number(Space::PARTITION, Kind::SnapshotTask, u64::from(partition)),
    )
}

/// Reads the latest snapshot of each partition.
pub fn latest(view: &dyn View) -> Result<Vec<LatestSnapshot>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::SnapshotLatest))
}

/// Reads the latest snapshot of one partition.
pub fn latest_of(view: &dyn View, partition: u32) -> Result<Option<LatestSnapshot>, ViewError> {
    read_one(
        view,
        key::number(Space::PARTITION, Kind::SnapshotLatest, u64::from(partition)),
    )
}

/// Reads all schedules.
pub fn schedules(view: &dyn View) -> Result<Vec<Schedule>, ViewError> {
    read_all(view, key::family(Space::PARTITION, Kind::SnapshotSchedule))
}

/// Reads the schedule of a namespace, or the cluster-wide schedule for namespace 0.
pub fn schedule(view: &dyn View, namespace: u32) -> Result<Option<Schedule>, ViewError> {
    read_one(
        view,
        key::number(Space::PARTITION, Kind::SnapshotSchedule, u64::from(namespace)),
    )
}

/// Whether any task or schedule exists. They depend on the partition clock, so the leader must keep advancing
/// it.
pub fn needs_clock(view: &dyn View) -> Result<bool, ViewError> {
    let mut found = false;
    for kind in [Kind::SnapshotTask, Kind::SnapshotSchedule] {
        let (from, to) = key::family(Space::PARTITION, kind);
        view.scan(&from, &to, false, &mut |_, _| {
            found = true;
            std::ops::ControlFlow::Break(())
        })?;
    }
    Ok(found)
}

/// Whether a job is taking or publishing a snapshot set.
pub fn is_taking_set(view: &dyn View) -> Result<bool, ViewError> {
    let is_taking = |job: &Job| job.with_set && !job.state().is_terminal();
    Ok(jobs(view)?.iter().any(is_taking))
}
