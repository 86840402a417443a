//! The messages and gRPC stubs of Holdfast's API, `holdfast.v1`, and its metadata keys. Most programs should
//! use crate `holdfast-client`, which adds failover and retries.
//!
//! A stub talks to one controller and never retries. The documentation of each RPC states its errors and
//! whether a retry is safe.
//!
//! ```no_run
//! use holdfast_api::v1::StatusRequest;
//! use holdfast_api::v1::cluster_client::ClusterClient;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let mut cluster = ClusterClient::connect("http://127.0.0.1:2379").await?;
//! let status = cluster.status(StatusRequest {}).await?.into_inner();
//! println!("{} of {} nodes are reachable", status.nodes_reachable, status.nodes);
//! # Ok(()) }
//! ```

mod backoff;
mod window;

pub use backoff::Backoff;
pub use holdfast_id as id;
pub use window::Window;

/// Holdfast's native API.
pub mod v1 {
    mod change;
    mod endpoint;
    mod partial;
    mod state;

    pub use state::{
        AuditOutcome, GroupStage, InstanceRole, Integrity, Liveness, NodeState, RaftRole, RestoreState,
        RolePhase, SiteState, SnapshotState, VolumeState,
    };

    tonic::include_proto!("holdfast.v1");

    /// The encoded descriptors of this package, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("holdfast");

    /// Converts the protobuf name of an enum value to its JSON name: `INSTANCE_NOT_READY` becomes
    /// `not_ready`.
    pub fn name(value: &str) -> String {
        value
            .split_once('_')
            .map_or(value, |(_, name)| name)
            .to_ascii_lowercase()
    }

    /// Serializers that write enum values by name.
    pub(crate) mod named {
        macro_rules! named {
            ($($function:ident $kind:ident;)*) => {
                $(pub(crate) fn $function<S: serde::Serializer>(number: &i32, json: S) -> Result<S::Ok, S::Error> {
                    match super::$kind::try_from(*number) {
                        Ok(value) => json.serialize_str(&super::name(value.as_str_name())),
                        // A value added by a newer version.
                        Err(_) => json.serialize_i32(*number),
                    }
                })*
            };
        }
        named! {
            measure Measure;
            mode Mode;
            election Election;
            balance Balance;
            desired Desired;
            phase Phase;
            health Health;
            instance_state InstanceState;
            cause Cause;
            wish Wish;
            operation_state OperationState;
            job_state JobState;
            run_state RunState;
            strategy SupervisionStrategy;
        }

        /// For the enums whose values start with the enum's whole name, which their Rust variants omit.
        macro_rules! named_as_variant {
            ($($function:ident $kind:ident;)*) => {
                $(pub(crate) fn $function<S: serde::Serializer>(number: &i32, json: S) -> Result<S::Ok, S::Error> {
                    match super::$kind::try_from(*number) {
                        Ok(value) => serde::Serialize::serialize(&value, json),
                        Err(_) => json.serialize_i32(*number),
                    }
                })*
            };
        }
        named_as_variant! {
            reason_kind ReasonKind;
            stop_reason StopReason;
            change_kind ChangeKind;
            change_state ChangeState;
            step_action StepAction;
            step_state StepState;
        }
    }
}

/// The gRPC metadata keys of requests, responses and errors on the client port.
pub mod metadata {
    /// In a request: `Bearer` and a service token, or the token of an etcd user.
    pub const AUTHORIZATION: &str = "authorization";
    /// In an etcd request: the namespace. Default: `default`.
    pub const NAMESPACE: &str = "holdfast-namespace";
    /// In requests and responses: the cluster ID in hexadecimal. A cluster rejects a request with another ID,
    /// so that a client never mistakes a restored cluster for the original. Any cluster serves a request
    /// without it.
    pub const CLUSTER: &str = "holdfast-cluster";
    /// In requests and responses: an ID that identifies the request in the logs of every controller it
    /// reaches.
    pub const REQUEST_ID: &str = "holdfast-request-id";
    /// In a request: used as the request ID if [`REQUEST_ID`] is absent.
    pub const REQUEST_ID_FALLBACK: &str = "x-request-id";
    /// In a write to a service, a job or an operation: a session as `CLIENT_ID/SEQ`, in decimal. It deduplicates
    /// requests that have no `session` field.
    pub const SESSION: &str = "holdfast-session";
    /// In a change to a stateful service or a host drain: the risks to accept, separated by commas. A refusal's token
    /// accepts the hazards that it named. Any value that is neither a token nor [`FORCE_ADDRESSES`] accepts everything.
    pub const FORCE: &str = "holdfast-force";
    /// In [`FORCE`]: take the listen addresses that another namespace has had.
    pub const FORCE_ADDRESSES: &str = "addresses";

    /// Parses the token of a refusal, which has eight hexadecimal digits.
    pub fn parse_force_token(text: &str) -> Option<u32> {
        if text.len() != 8 {
            return None;
        }
        u32::from_str_radix(text, 16).ok()
    }

    /// In `Cluster.WatchMap`: send only the nodes, and only when they change. Any value counts.
    pub const NODES_ONLY: &str = "holdfast-nodes-only";
    /// In `Services.List`, `Volumes.List` and `Changes.List`: list the services that cannot be read in `unavailable`,
    /// instead of failing. Any value counts.
    pub const ALLOW_PARTIAL: &str = "holdfast-allow-partial";
    /// In an error: the specific cause, where the status message is a fixed text that etcd defines.
    pub const DETAIL: &str = "holdfast-detail";
    /// In an error of `Entities.Call`: the protobuf name of an `EntityErrorKind`.
    pub const ENTITY_ERROR: &str = "holdfast-entity-error";
    /// In an error: the number of milliseconds to wait before retrying.
    pub const RETRY_AFTER_MS: &str = "holdfast-retry-after-ms";
    /// In an error: present if the request was not proposed, so this attempt had no effect.
    pub const NOT_SENT: &str = "holdfast-not-sent";
    /// In an error: present if the session has expired or the sequence number is too old. The outcome of
    /// earlier attempts is then unknown.
    pub const SESSION_EXPIRED: &str = "holdfast-session-expired";
}
