//! Snapshot jobs, stored in partition 0.
//!
//! A *job* is a request to snapshot some partitions. A *task* snapshots one partition on behalf of every job
//! that is waiting for it, so a later job joins the existing task as another *waiter*. An *attempt* is one
//! execution of a task on one node. A *part* is a job's final result for one partition. Each partition of a
//! running job is therefore either in a task or among the job's parts, never both (`invariant::snapshots`).
//!
//! ```text
//! task   waiting --Assign--> running --Report(failure) or Fail--> waiting
//!        either  --Report(snapshot)--> done for each job that the snapshot is recent enough for
//!        either  --a job reaches its failure limit--> failed for that job
//!        either  --Fail(no quorum)--> failed for all its jobs
//!        either  --Cancel--> ended for that job; a task without jobs is deleted and its node stops
//! job    see `JobState`
//! ```
//!
//! These records are the only state. A new meta leader resumes from them, and so does a node that finds a
//! task assigned to it. See docs/design/snapshots.md.

mod command;
mod read;
mod state;

use bytes::Bytes;
use types::limits;

pub use command::{
    Assign, AttemptReport, Begin, Change, Command, Fail, Finish, JobRef, Outcome, PutSchedule, Report,
    RequestedPartition, SetLimits, TaskAssignment, TaskFailure,
};
pub use read::{
    Snapshots, counters, is_taking_set, job, jobs, latest, latest_of, needs_clock, parts, read, schedule,
    schedules, task, tasks,
};
pub use state::{JobEvent, JobState};

/// A singleton record with the revision of the snapshot records and their monotonic id allocators.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SnapshotCounters {
    /// Incremented by each command that changes snapshot records. It is separate from the map's revision,
    /// because watchers of the map do not care about jobs.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    #[prost(uint64, tag = "2")]
    pub last_job: u64,
    /// Attempt ids are unique across the cluster, so a late report is never mistaken for another attempt's.
    #[prost(uint64, tag = "3")]
    pub last_attempt: u64,
    /// Id of the latest snapshot set, which is also its name in the repository. Unpublished sets leave gaps.
    #[prost(uint64, tag = "4")]
    pub last_set: u64,
    /// The operator's limit from [`Change::SetLimits`]; 0 if unset.
    #[prost(uint32, tag = "5")]
    pub attempts_override: u32,
}

impl SnapshotCounters {
    /// Maximum number of concurrent attempts in the cluster.
    pub fn attempts_max(&self) -> usize {
        match self.attempts_override {
            0 => limits::SNAPSHOT_ATTEMPTS,
            set => set as usize,
        }
    }
}

/// A request to snapshot a set of partitions.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Job {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(enumeration = "JobState", tag = "2")]
    pub state: i32,
    #[prost(enumeration = "Cause", tag = "3")]
    pub cause: i32,
    /// The namespace that the job covers or whose schedule started it; 0 for the whole cluster.
    #[prost(uint32, tag = "4")]
    pub namespace: u32,
    #[prost(message, repeated, tag = "5")]
    pub labels: Vec<Label>,
    /// Start time on the partition clock.
    #[prost(uint64, tag = "6")]
    pub started_ms: u64,
    /// Start time in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "7")]
    pub started_wall_ms: u64,
    /// Partition clock when the last part completed; 0 until then.
    #[prost(uint64, tag = "8")]
    pub taken_ms: u64,
    /// End time on the partition clock; 0 until the job ends.
    #[prost(uint64, tag = "9")]
    pub ended_ms: u64,
    /// End time in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "10")]
    pub ended_wall_ms: u64,
    /// Number of partitions requested.
    #[prost(uint32, tag = "11")]
    pub parts: u32,
    /// Number of partitions snapshotted.
    #[prost(uint32, tag = "12")]
    pub taken: u32,
    /// Number of partitions that failed permanently.
    #[prost(uint32, tag = "13")]
    pub failed: u32,
    /// Bytes uploaded to the repository. A shared task's bytes count for each of its jobs.
    #[prost(uint64, tag = "14")]
    pub sent_bytes: u64,
    /// Bytes that were already in the repository.
    #[prost(uint64, tag = "15")]
    pub reused_bytes: u64,
    /// Whether the job's snapshots are published together as a set.
    #[prost(bool, tag = "16")]
    pub with_set: bool,
    /// The set's id, allocated once all parts are complete; 0 until then. The publisher uses it to check
    /// whether the set was already published.
    #[prost(uint64, tag = "17")]
    pub set: u64,
    /// Hash of the set's manifest, once published.
    #[prost(bytes = "bytes", tag = "18")]
    pub manifest: Bytes,
    /// The error, if publishing the set failed.
    #[prost(string, tag = "19")]
    pub text: String,
}

impl Job {
    /// Whether the job has published a set that lacks some partitions.
    pub fn has_partial_set(&self) -> bool {
        self.failed > 0 && !self.manifest.is_empty()
    }
}

/// What triggered a job. The value 4 is reserved and must not be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Cause {
    /// An explicit request.
    Manual = 0,
    /// The schedule's interval elapsed.
    Interval = 1,
    /// The schedule's threshold of log entries since the last snapshot was reached.
    Entries = 2,
    /// The schedule's threshold of bytes written since the last snapshot was reached.
    Bytes = 3,
}

impl Cause {
    /// Whether such a job is started by a schedule.
    pub fn is_scheduled(self) -> bool {
        match self {
            Cause::Manual => false,
            Cause::Interval | Cause::Entries | Cause::Bytes => true,
        }
    }
}

/// A user-defined label, for display and filtering.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Label {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(string, tag = "2")]
    pub value: String,
}

/// A job's result for one partition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Part {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(enumeration = "PartState", tag = "2")]
    pub state: i32,
    /// The node that took the snapshot, or on which the last attempt failed; 0 for none.
    #[prost(uint64, tag = "3")]
    pub node: u64,
    /// The successful attempt.
    #[prost(uint64, tag = "4")]
    pub attempt: u64,
    /// The snapshot, on success.
    #[prost(message, optional, tag = "5")]
    pub taken: Option<Taken>,
    /// The last failure, if the part failed.
    #[prost(message, optional, tag = "6")]
    pub failure: Option<Failure>,
    /// Number of failed attempts while this job was waiting.
    #[prost(uint32, tag = "7")]
    pub failures: u32,
}

/// How a part ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum PartState {
    /// The job was cancelled first.
    Cancelled = 0,
    /// The snapshot is in the repository.
    Taken = 1,
    /// Too many attempts failed, or the partition has no quorum.
    Failed = 2,
}

/// A completed snapshot of one partition, as reported by the node that took it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Taken {
    /// Hash of its manifest, which is its name in the repository.
    #[prost(bytes = "bytes", tag = "1")]
    pub manifest: Bytes,
    /// `term` and `index` identify the last log entry that the snapshot includes.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(uint64, tag = "4")]
    pub size_bytes: u64,
    #[prost(uint64, tag = "5")]
    pub sent_bytes: u64,
    #[prost(uint64, tag = "6")]
    pub reused_bytes: u64,
    #[prost(uint64, tag = "7")]
    pub duration_ms: u64,
    /// The snapshot's [`crate::record::state::State::written_bytes`].
    #[prost(uint64, tag = "8")]
    pub written_bytes: u64,
}

/// The reason a snapshot attempt failed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Failure {
    /// The node on which it failed; 0 if none was assigned.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(enumeration = "FailureCause", tag = "2")]
    pub cause: i32,
    /// Human-readable error.
    #[prost(string, tag = "3")]
    pub text: String,
}

/// Failure categories, used as metric labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum FailureCause {
    /// Any other failure.
    Other = 0,
    /// The node became unreachable or timed out.
    NodeLost = 1,
    /// No replica was able to take the snapshot.
    NoReplica = 2,
    /// The snapshot, or every available replica, is behind the required log index.
    TooOld = 3,
    /// The repository rejected a request or was unreachable.
    Repository = 4,
    /// The node's disk failed or is full.
    Disk = 5,
    /// The replica is corrupt.
    Corrupt = 6,
    /// The partition has no quorum. It is not tried again, and a set is published without it.
    NoQuorum = 7,
}

/// A pending or running snapshot of one partition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Task {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// Changes on every assignment and failure, and is never reused, even by a later task. A plan carries the
    /// generation it was computed from.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// The jobs waiting for this task; never empty.
    #[prost(message, repeated, tag = "3")]
    pub waiters: Vec<Waiter>,
    /// Partition clock when the task was created.
    #[prost(uint64, tag = "4")]
    pub started_ms: u64,
    /// Partition clock at the last assignment or failure.
    #[prost(uint64, tag = "5")]
    pub since_ms: u64,
    /// The lowest attempt id that can belong to this task. Earlier attempts belong to earlier tasks.
    #[prost(uint64, tag = "6")]
    pub first_attempt: u64,
    /// The running attempt; `None` while the task is waiting.
    #[prost(message, optional, tag = "7")]
    pub running: Option<RunningAttempt>,
    /// The latest failures, oldest first, at most [`types::limits::SNAPSHOT_FAILURES`].
    #[prost(message, repeated, tag = "8")]
    pub failures: Vec<Failure>,
}

/// A job that is waiting for a task.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Waiter {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    /// The snapshot must include at least this log index.
    #[prost(uint64, tag = "2")]
    pub min_index: u64,
    /// Number of failed attempts since the job joined the task.
    #[prost(uint32, tag = "3")]
    pub failures: u32,
}

/// An attempt in progress.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RunningAttempt {
    #[prost(uint64, tag = "1")]
    pub attempt: u64,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    /// The node waits until its replica has applied this index.
    #[prost(uint64, tag = "3")]
    pub min_index: u64,
}

/// The latest snapshot of a partition. It outlives its job, because dispatch, schedules and the snapshot age
/// metric depend on it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LatestSnapshot {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The node that took it. Only a later snapshot on the same node can reuse its files.
    #[prost(uint64, tag = "2")]
    pub node: u64,
    #[prost(uint64, tag = "3")]
    pub attempt: u64,
    /// The cluster's restore epoch. Log indexes are comparable only within one epoch.
    #[prost(uint64, tag = "4")]
    pub restore_epoch: u64,
    /// Start time of the attempt on the partition clock.
    #[prost(uint64, tag = "5")]
    pub started_ms: u64,
    /// Start time in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "6")]
    pub started_wall_ms: u64,
    #[prost(message, required, tag = "7")]
    pub taken: Taken,
}

/// The automatic snapshot schedule of a namespace, or of the whole cluster if `namespace` is 0.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Schedule {
    #[prost(uint32, tag = "1")]
    pub namespace: u32,
    /// Changes on every update and whenever the schedule starts a job, so two leaders cannot both start that
    /// job.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(message, required, tag = "3")]
    pub settings: ScheduleSettings,
    /// The last job that the schedule started; 0 for none.
    #[prost(uint64, tag = "4")]
    pub job: u64,
    /// Start time, on the partition clock, of the last interval job that ended without failing; 0 for none.
    #[prost(uint64, tag = "5")]
    pub last_interval_ms: u64,
    /// The same time on the wall clock. It is used for display, and covers periods in which the partition
    /// clock was stopped.
    #[prost(uint64, tag = "6")]
    pub last_interval_wall_ms: u64,
}

/// The operator's settings for a schedule. Zero disables a trigger or a limit.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ScheduleSettings {
    /// Snapshots all covered partitions at this interval.
    #[prost(uint64, tag = "1")]
    pub interval_ms: u64,
    /// Snapshots a partition after this many log entries.
    #[prost(uint64, tag = "2")]
    pub entries: u64,
    /// Snapshots a partition after this many bytes were written.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Number of sets to retain.
    #[prost(uint32, tag = "4")]
    pub keep_last: u32,
    /// Age up to which sets are retained.
    #[prost(uint64, tag = "5")]
    pub keep_ms: u64,
    /// Start of the daily window in which jobs may start, in minutes after midnight UTC.
    #[prost(uint32, tag = "6")]
    pub from_minute: u32,
    /// End of the window. If equal to `from_minute`, jobs may start at any time. If smaller, the window wraps
    /// past midnight.
    #[prost(uint32, tag = "7")]
    pub until_minute: u32,
    /// While set, the schedule starts no jobs.
    #[prost(bool, tag = "8")]
    pub paused: bool,
}
