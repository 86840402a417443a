//! The guard's policies, and its vocabulary of initiators, actions and decisions. See docs/design/guard.md.
//!
//! They belong to the core because the cluster map stores the cluster's policies. Crate `service-machine` enforces them.

mod policy;
mod validation;

pub use policy::{Budgets, Freeze, GuardPolicy, Quantity, Wave, WaveKind, WindowLimit};

/// The subject of a caller without credentials.
pub const ANONYMOUS: &str = "anonymous";

/// The kinds of voluntary change.
pub mod action {
    /// A new version.
    pub const UPDATE: &str = "update";
    /// A restart of instances.
    pub const RESTART: &str = "restart";
    /// Another number of instances or shards.
    pub const SCALE: &str = "scale";
    /// Stopping the service or one instance, and keeping the data.
    pub const PAUSE: &str = "pause";
    /// Deleting the service or a volume.
    pub const DELETE: &str = "delete";
    /// Removing or replacing one instance.
    pub const REMOVE: &str = "remove";
    /// A requested change of primary.
    pub const SWITCHOVER: &str = "switchover";
    /// Moving instances off a host or a site.
    pub const DRAIN: &str = "drain";
    /// Moving instances to more suitable hosts.
    pub const REBALANCE: &str = "rebalance";
    /// A stop by the infrastructure, such as the deletion of a Pod.
    pub const EVICT: &str = "evict";
    /// A return to a version that is or was stable.
    pub const ROLLBACK: &str = "rollback";

    /// All actions.
    pub const ALL: [&str; 11] = [
        UPDATE, RESTART, SCALE, PAUSE, DELETE, REMOVE, SWITCHOVER, DRAIN, REBALANCE, EVICT, ROLLBACK,
    ];

    /// Looks up an action by name.
    pub fn parse(name: &str) -> Option<&'static str> {
        ALL.into_iter().find(|action| *action == name)
    }
}

/// The kinds of initiator.
pub mod class {
    /// The holder of a certificate, or a caller without credentials.
    pub const PERSON: &str = "person";
    /// The holder of a service token.
    pub const PIPELINE: &str = "pipeline";
    /// Holdfast's autoscaler.
    pub const AUTOSCALER: &str = "autoscaler";
    /// An agent, a controller, or a Kubernetes component or service account.
    pub const INFRASTRUCTURE: &str = "infrastructure";

    /// All classes.
    pub const ALL: [&str; 4] = [PERSON, PIPELINE, AUTOSCALER, INFRASTRUCTURE];
}

/// Who has requested a change.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Initiator {
    /// Such as `user:NAME`, `token:NAME`, `kubernetes:NAME` or `anonymous`.
    #[prost(string, tag = "1")]
    pub subject: String,
    /// Without the prefix `group:`.
    #[prost(string, repeated, tag = "2")]
    pub groups: Vec<String>,
    /// One of [`class::ALL`].
    #[prost(string, tag = "3")]
    pub class: String,
}

impl Initiator {
    /// A caller without credentials.
    pub fn anonymous() -> Initiator {
        Initiator {
            subject: ANONYMOUS.to_owned(),
            groups: Vec::new(),
            class: class::PERSON.to_owned(),
        }
    }

    /// Holdfast's autoscaler.
    pub fn autoscaler() -> Initiator {
        Initiator {
            subject: class::AUTOSCALER.to_owned(),
            groups: Vec::new(),
            class: class::AUTOSCALER.to_owned(),
        }
    }
}

/// The guard's decision. Matches `holdfast.v1.GuardDecision`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Decision {
    #[prost(bool, tag = "1")]
    pub allowed: bool,
    /// The violated rule. An audit-only policy or an override can allow the action nevertheless.
    #[prost(string, tag = "2")]
    pub rule: String,
    #[prost(string, tag = "3")]
    pub policy: String,
    #[prost(string, tag = "4")]
    pub message: String,
    #[prost(bool, tag = "5")]
    pub retryable: bool,
    #[prost(uint64, tag = "6")]
    pub retry_after_ms: u64,
}

/// What a [`GuardEvent`] reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuardEventKind {
    /// A permit was granted.
    Permit,
    /// A change violated an audit-only policy.
    AuditOnly,
    /// An override let a change pass.
    Override,
    /// A blast radius was reached.
    Halted,
    /// An instance was disrupted without admission.
    Bypassed,
}

/// Something that the leader counts, and unless it is a permit, writes to the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardEvent {
    /// What has happened.
    pub kind: GuardEventKind,
    /// The subject that initiated the change.
    pub subject: String,
    /// One of [`action::ALL`].
    pub action: &'static str,
    /// Instance id; 0 if the event concerns the whole service.
    pub instance: u64,
    /// The explanation.
    pub text: String,
}
