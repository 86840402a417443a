//! Commands for snapshot jobs.
//!
//! Several commands hold lists, so that one log entry can carry a whole planning round or all of a node's
//! results. A stale element is skipped and the others still apply.

use bytes::Bytes;

use super::{Cause, Failure, Label, ScheduleSettings, Taken};

/// A command that changes snapshot jobs, tasks or schedules.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9")]
    pub change: Option<Change>,
}

/// The kinds of snapshot command.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Change {
    /// Starts a job and replies `Allocated` with its id. It is sent in a session, so a retry starts no second
    /// job.
    #[prost(message, tag = "1")]
    Begin(Begin),
    /// Assigns waiting tasks to nodes, as planned by the meta leader.
    #[prost(message, tag = "2")]
    Assign(Assign),
    /// Records that the meta leader abandoned an attempt, or found no node for a waiting task.
    #[prost(message, tag = "3")]
    Fail(Fail),
    /// Reports a node's results. A late report is accepted, because its snapshot is in the repository
    /// regardless.
    #[prost(message, tag = "4")]
    Report(Report),
    /// Cancels a job. Idempotent. Fails with `Stale` if the job is publishing or has ended in another way.
    #[prost(message, tag = "5")]
    Cancel(JobRef),
    /// Records that a job's set was published, or that publishing failed.
    #[prost(message, tag = "6")]
    Finish(Finish),
    /// Deletes the records of a finished job and its parts. The snapshots stay in the repository.
    #[prost(message, tag = "7")]
    Delete(JobRef),
    /// Creates, updates or removes a schedule.
    #[prost(message, tag = "8")]
    PutSchedule(PutSchedule),
    /// Limits the number of concurrent attempts.
    #[prost(message, tag = "9")]
    SetLimits(SetLimits),
}

/// See [`Change::SetLimits`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct SetLimits {
    /// Concurrent attempts in the cluster, at most [`types::limits::SNAPSHOT_ATTEMPTS`]; 0 selects that
    /// maximum. Running attempts are not interrupted.
    #[prost(uint32, tag = "1")]
    pub attempts: u32,
}

/// See [`Change::Begin`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Begin {
    /// Empty selects every partition of the cluster.
    #[prost(message, repeated, tag = "1")]
    pub partitions: Vec<RequestedPartition>,
    #[prost(message, repeated, tag = "2")]
    pub labels: Vec<Label>,
    #[prost(enumeration = "Cause", tag = "3")]
    pub cause: i32,
    /// See [`super::Job::namespace`].
    #[prost(uint32, tag = "4")]
    pub namespace: u32,
    /// Generation of the schedule that triggered the job. Used only for scheduled causes.
    #[prost(uint64, tag = "5")]
    pub generation: u64,
    /// See [`super::Job::with_set`].
    #[prost(bool, tag = "6")]
    pub with_set: bool,
    /// The partitions that fail at once. Without a ReadIndex, no snapshot of them is known to be recent enough.
    #[prost(uint32, repeated, tag = "7")]
    pub without_quorum: Vec<u32>,
}

/// A partition to snapshot.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RequestedPartition {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// See [`super::Waiter::min_index`]. With 0, any snapshot by the current task is acceptable.
    #[prost(uint64, tag = "2")]
    pub min_index: u64,
}

/// See [`Change::Assign`]. Fails with `Stale` only if no assignment applies.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Assign {
    #[prost(message, repeated, tag = "1")]
    pub tasks: Vec<TaskAssignment>,
}

/// Assigns one partition's task to a node, which must hold a replica of the partition.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct TaskAssignment {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The task's generation when the plan was computed.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(uint64, tag = "3")]
    pub node: u64,
    /// See [`super::RunningAttempt::min_index`].
    #[prost(uint64, tag = "4")]
    pub min_index: u64,
}

/// See [`Change::Fail`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Fail {
    #[prost(message, repeated, tag = "1")]
    pub tasks: Vec<TaskFailure>,
}

/// One task that failed without a report.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TaskFailure {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The task's generation when the plan was computed.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    #[prost(message, required, tag = "3")]
    pub failure: Failure,
}

/// See [`Change::Report`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Report {
    #[prost(message, repeated, tag = "1")]
    pub attempts: Vec<AttemptReport>,
}

/// The result of one attempt.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AttemptReport {
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    #[prost(uint64, tag = "2")]
    pub attempt: u64,
    #[prost(uint64, tag = "3")]
    pub node: u64,
    #[prost(oneof = "Outcome", tags = "4, 5")]
    pub outcome: Option<Outcome>,
}

/// How an attempt ended.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Outcome {
    /// The snapshot is in the repository, including its manifest and pointer.
    #[prost(message, tag = "4")]
    Taken(Taken),
    /// The attempt failed.
    #[prost(message, tag = "5")]
    Failure(Failure),
}

/// A job by id.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct JobRef {
    #[prost(uint64, tag = "1")]
    pub job: u64,
}

/// See [`Change::Finish`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Finish {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    /// Hash of the set's manifest; empty if publishing failed.
    #[prost(bytes = "bytes", tag = "2")]
    pub manifest: Bytes,
    /// The error, if publishing failed.
    #[prost(string, tag = "3")]
    pub text: String,
}

/// See [`Change::PutSchedule`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct PutSchedule {
    /// 0 for the whole cluster.
    #[prost(uint32, tag = "1")]
    pub namespace: u32,
    /// The generation that the plan was computed from. Operator requests pass 0, which skips the check.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// `None` removes the schedule.
    #[prost(message, optional, tag = "3")]
    pub settings: Option<ScheduleSettings>,
}
