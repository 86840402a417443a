//! Autoscaler state. It is replicated, so a new owner continues with the same windows and delays.

use super::spec::Measure;

/// Recent load and the scaling decisions based on it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Load {
    /// Oldest first, each [`types::limits::LOAD_BUCKET_MS`] long. Periods without reports have no bucket.
    #[prost(message, repeated, tag = "1")]
    pub buckets: Vec<Bucket>,
    /// Partition clock since which the load has called for more instances; 0 if it does not.
    #[prost(uint64, tag = "2")]
    pub scale_up_since_ms: u64,
    /// Partition clock since which the load has called for fewer instances; 0 if it does not.
    #[prost(uint64, tag = "3")]
    pub scale_down_since_ms: u64,
    /// The latest decisions, oldest first.
    #[prost(message, repeated, tag = "4")]
    pub decisions: Vec<Decision>,
    /// Opaque state of an external owner ([`super::Change::PutState`]). The built-in controller does not read
    /// it.
    #[prost(bytes = "bytes", tag = "5")]
    pub state: bytes::Bytes,
}

/// All reports for one period of a few seconds.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Bucket {
    /// Start of the period on the partition clock.
    #[prost(uint64, tag = "1")]
    pub started_ms: u64,
    #[prost(message, repeated, tag = "2")]
    pub reports: Vec<Report>,
}

/// The load that one load balancer or instance has observed in the current bucket.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Report {
    /// The reporter's name. A later report in the same bucket replaces the earlier one, so retries count
    /// once.
    #[prost(string, tag = "1")]
    pub reporter: String,
    /// Requests started since the start of the bucket.
    #[prost(uint64, tag = "2")]
    pub requests: u64,
    /// Requests currently in flight or queued.
    #[prost(uint64, tag = "3")]
    pub in_flight: u64,
    /// Total latency of the completed requests.
    #[prost(uint64, tag = "4")]
    pub latency_us: u64,
    /// Requests completed since the start of the bucket.
    #[prost(uint64, tag = "5")]
    pub completed: u64,
    /// Custom metrics ([`Measure::Custom`]) by name, in thousandths.
    #[prost(btree_map = "string, uint64", tag = "6")]
    pub custom: std::collections::BTreeMap<String, u64>,
    /// What the instances of each version have answered since the start of the bucket.
    #[prost(btree_map = "uint64, message", tag = "7")]
    pub versions: std::collections::BTreeMap<u64, VersionLoad>,
    /// Whether the reporter will report again, at the latest to say that it is idle.
    #[prost(bool, tag = "8")]
    pub continues: bool,
}

/// The requests that a load balancer has sent to the instances of one version.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct VersionLoad {
    /// Requests that were answered or have failed.
    #[prost(uint64, tag = "1")]
    pub requests: u64,
    /// Those that got a 5xx status or no response.
    #[prost(uint64, tag = "2")]
    pub errors: u64,
    /// Their total latency.
    #[prost(uint64, tag = "3")]
    pub latency_us: u64,
}

/// A change in the number of instances, with its reason.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Decision {
    /// Milliseconds since the Unix epoch, for display.
    #[prost(uint64, tag = "1")]
    pub wall_ms: u64,
    #[prost(uint32, tag = "2")]
    pub from: u32,
    #[prost(uint32, tag = "3")]
    pub to: u32,
    /// The metric that determined the decision.
    #[prost(enumeration = "Measure", tag = "4")]
    pub measure: i32,
    /// Human-readable explanation, including the measured values.
    #[prost(string, tag = "5")]
    pub text: String,
}
