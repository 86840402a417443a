//! A service's job queue. A worker holds a job under a claim that expires unless renewed, so the job of a
//! dead worker can be claimed again.

/// A unit of work for one worker.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Job {
    /// Never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Idempotency key chosen by the submitter; empty for none.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The job's input, opaque to Holdfast.
    #[prost(string, tag = "3")]
    pub data: String,
    #[prost(enumeration = "JobState", tag = "4")]
    pub state: i32,
    /// The current or last worker.
    #[prost(string, tag = "5")]
    pub worker: String,
    /// The instance in which the worker runs; 0 for none.
    #[prost(uint64, tag = "6")]
    pub instance: u64,
    /// When the claim expires, on the partition clock.
    #[prost(uint64, tag = "7")]
    pub until_ms: u64,
    /// Number of times the job was claimed.
    #[prost(uint32, tag = "8")]
    pub claims: u32,
    /// The worker's output, opaque to Holdfast.
    #[prost(string, tag = "9")]
    pub result: String,
    /// Human-readable reason for a failure.
    #[prost(string, tag = "10")]
    pub text: String,
    /// Milliseconds since the Unix epoch, like `ended_wall_ms`.
    #[prost(uint64, tag = "11")]
    pub submitted_wall_ms: u64,
    #[prost(uint64, tag = "12")]
    pub ended_wall_ms: u64,
    /// See [`crate::command::SubmitJob::retention_ms`]. Once the job has ended, `until_ms` is the end of that time.
    #[prost(uint64, tag = "13")]
    pub retention_ms: u64,
    /// Whether its worker was asked to stop, so that the claim does not count if it expires.
    #[prost(bool, tag = "14")]
    pub is_stopping: bool,
}

/// The state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum JobState {
    /// Not claimed yet.
    Waiting = 0,
    /// Held by a worker until the claim expires.
    Claimed = 1,
    /// Completed successfully.
    Done = 2,
    /// The worker reported a failure, or too many claims expired.
    Failed = 3,
    /// Cancelled by a user.
    Cancelled = 4,
}

impl JobState {
    /// Whether the state is final.
    pub fn is_terminal(self) -> bool {
        match self {
            JobState::Waiting | JobState::Claimed => false,
            JobState::Done | JobState::Failed | JobState::Cancelled => true,
        }
    }
}

/// A summary of a service's jobs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Jobs {
    /// Number of waiting or claimed jobs.
    #[prost(uint32, tag = "1")]
    pub open: u32,
    /// Ids of the retained finished jobs, in the order in which they ended.
    #[prost(uint64, repeated, tag = "2")]
    pub finished: Vec<u64>,
    /// Size of the earlier jobs that are remembered for their tokens.
    #[prost(uint64, tag = "3")]
    pub remembered_bytes: u64,
}
