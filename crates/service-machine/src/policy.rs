//! The parts of a spec that concern sites, Kubernetes, change plans and the guard. They match
//! `proto/holdfast/v1/policies.proto` tag for tag.

use std::collections::BTreeMap;

pub use machine::guard::{Budgets, Freeze, GuardPolicy, Quantity, Wave, WaveKind, WindowLimit};
pub use machine::record::meta::SITE_LABEL;

/// The driver of an agent that stands for a Kubernetes cluster.
pub const KUBERNETES_DRIVER: &str = "kubernetes";

/// A service's share of one site.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SiteShare {
    /// Name of the site, which is the `site` label of its hosts. Required.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Relative share of the service's instances. 0 selects the site's own weight.
    #[prost(uint32, tag = "2")]
    pub weight: u32,
    /// Number of instances that the site gets before weights apply.
    #[prost(uint32, tag = "3")]
    pub min: u32,
    /// Maximum number of instances in the site. Unset means no limit.
    #[prost(uint32, optional, tag = "4")]
    pub max: Option<u32>,
    /// The ordinals of the site's instances. If one site has a range, all need one, and they must not overlap.
    #[prost(message, optional, tag = "5")]
    pub ordinals: Option<OrdinalRange>,
}

/// An inclusive range of ordinals.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct OrdinalRange {
    /// The lowest ordinal.
    #[prost(uint32, tag = "1")]
    pub first: u32,
    /// The highest ordinal.
    #[prost(uint32, tag = "2")]
    pub last: u32,
}

/// Lets an instance run as a Pod in a Kubernetes site. Other hosts use `Launch.driver` as usual.
#[derive(Clone, PartialEq, prost::Message)]
pub struct KubernetesOptions {
    /// The container image. Required.
    #[prost(string, tag = "1")]
    pub image: String,
    /// `Always`, `IfNotPresent` or `Never`. Empty selects Kubernetes' default.
    #[prost(string, tag = "2")]
    pub image_pull_policy: String,
    /// Size of a stateful instance's PersistentVolumeClaim, in bytes. 0 selects 1 GiB.
    #[prost(uint64, tag = "3")]
    pub storage_bytes: u64,
    /// Storage class of the claim. Empty selects the agent's default.
    #[prost(string, tag = "4")]
    pub storage_class: String,
    /// Labels that the Pod's node must have.
    #[prost(btree_map = "string, string", tag = "5")]
    pub node_selector: BTreeMap<String, String>,
    /// The Pod's service account. Empty for none.
    #[prost(string, tag = "6")]
    pub service_account: String,
    #[prost(string, repeated, tag = "7")]
    pub image_pull_secrets: Vec<String>,
    /// Each is `KEY[=VALUE][:EFFECT]`.
    #[prost(string, repeated, tag = "8")]
    pub tolerations: Vec<String>,
    #[prost(btree_map = "string, string", tag = "9")]
    pub annotations: BTreeMap<String, String>,
    #[prost(string, tag = "10")]
    pub priority_class: String,
}

impl KubernetesOptions {
    /// Whether it has an option that its namespace must be allowed, and that an agent before protocol 5 would ignore.
    pub fn needs_allowances(&self) -> bool {
        !self.service_account.is_empty()
            || !self.image_pull_secrets.is_empty()
            || !self.tolerations.is_empty()
            || !self.annotations.is_empty()
            || !self.priority_class.is_empty()
    }
}

/// The order and the speed of a service's change plans.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlanRules {
    /// The waves in which each component is updated or restarted, at most 32. A last wave takes the rest.
    #[prost(message, repeated, tag = "1")]
    pub waves: Vec<Wave>,
    /// Replaces the bake time between waves, unless it is 0.
    #[prost(uint64, tag = "2")]
    pub min_healthy_ms: u64,
    /// How many instances may be disrupted concurrently.
    #[prost(message, optional, tag = "3")]
    pub concurrency: Option<Budgets>,
    /// What every wave must show in the load balancers' reports.
    #[prost(message, optional, tag = "4")]
    pub gate: Option<TrafficGate>,
}

/// Limits on the errors and the latency of a new version. An unset limit does not apply.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct TrafficGate {
    /// The highest share of failed requests, in parts per million.
    #[prost(uint64, optional, tag = "1")]
    pub max_error_ppm: Option<u64>,
    /// How far that share may be above that of the stable instances.
    #[prost(uint64, optional, tag = "2")]
    pub max_error_increase_ppm: Option<u64>,
    /// The highest mean response time.
    #[prost(uint64, optional, tag = "3")]
    pub max_latency_ms: Option<u64>,
    /// How far the mean response time may be above that of the stable instances, in parts per million of theirs.
    #[prost(uint64, optional, tag = "4")]
    pub max_latency_increase_ppm: Option<u64>,
    /// Fewer requests neither pass nor fail the gate.
    #[prost(uint32, tag = "5")]
    pub min_requests: u32,
}

/// Allows one voluntary disruption of an instance. It counts against the budgets until the instance is ready again or
/// has been removed, and never expires.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Permit {
    /// The incarnation that may be stopped.
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// One of the actions in `GuardPolicy.actions`.
    #[prost(string, tag = "2")]
    pub action: String,
    /// The subject that initiated the change.
    #[prost(string, tag = "3")]
    pub principal: String,
}
