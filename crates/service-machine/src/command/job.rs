//! The commands for jobs.

use crate::job::JobState;

/// See [`super::Change::SubmitJob`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct SubmitJob {
    #[prost(string, tag = "1")]
    pub token: String,
    #[prost(string, tag = "2")]
    pub data: String,
    /// How long the token and the job are remembered after it has ended. 0 before cluster version 16.
    #[prost(uint64, tag = "3")]
    pub retention_ms: u64,
}

/// See [`super::Change::ClaimJob`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClaimJob {
    /// The worker's name. A worker holds one job at a time, and claiming again returns that job.
    #[prost(string, tag = "1")]
    pub worker: String,
    /// The instance in which the worker runs; 0 for none.
    #[prost(uint64, tag = "2")]
    pub instance: u64,
    /// How long the claim lasts without renewal.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
}

/// See [`super::Change::ReportJob`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReportJob {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(string, tag = "2")]
    pub worker: String,
    /// `Claimed` renews the claim. `Done` or `Failed` ends the job.
    #[prost(enumeration = "JobState", tag = "3")]
    pub state: i32,
    /// For a renewal, the claim's new duration from now.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    #[prost(string, tag = "5")]
    pub result: String,
    #[prost(string, tag = "6")]
    pub text: String,
    /// For a renewal, whether the worker was asked to stop. Never set before cluster version 16.
    #[prost(bool, tag = "7")]
    pub is_stopping: bool,
}

/// See [`super::Change::CancelJob`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct CancelJob {
    #[prost(uint64, tag = "1")]
    pub job: u64,
}
