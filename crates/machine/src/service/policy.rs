//! The parts of a spec that concern sites, Kubernetes, change plans and the guard. They match
//! `proto/holdfast/v1/policies.proto` tag for tag, and require [`types::epoch::SITES_SINCE`].

use std::collections::BTreeMap;

use super::schedule::Window;

/// The host label that names the host's site.
pub const SITE_LABEL: &str = "site";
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
}

/// A number of instances or shards, or a share of them.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Quantity {
    /// The number, or with `percent` the percentage, which is rounded down but not below one.
    #[prost(uint32, tag = "1")]
    pub value: u32,
    /// Whether `value` is a percentage.
    #[prost(bool, tag = "2")]
    pub percent: bool,
}

/// Limits on the number of instances that are unavailable or hold a permit. An unset limit does not apply.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Budgets {
    /// In each shard of a component.
    #[prost(message, optional, tag = "1")]
    pub shard: Option<Quantity>,
    /// In each zone.
    #[prost(message, optional, tag = "2")]
    pub zone: Option<Quantity>,
    /// In each site.
    #[prost(message, optional, tag = "3")]
    pub site: Option<Quantity>,
    /// In the whole service.
    #[prost(message, optional, tag = "4")]
    pub total: Option<Quantity>,
}

/// The order and the speed of a service's change plans.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlanRules {
    /// The waves in which each component is updated or restarted, at most 32. A last wave takes the rest.
    #[prost(message, repeated, tag = "1")]
    pub waves: Vec<Wave>,
    /// How long the instances of all earlier waves must have been ready before a wave starts, in milliseconds.
    #[prost(uint64, tag = "2")]
    pub min_healthy_ms: u64,
    /// How many instances may be disrupted concurrently.
    #[prost(message, optional, tag = "3")]
    pub concurrency: Option<Budgets>,
}

/// Selects the instances of one wave from those that no earlier wave has selected.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Wave {
    /// `instances`, `shards`, `site`, `role` or `rest`.
    #[prost(string, tag = "1")]
    pub kind: String,
    /// For `instances` and `shards`, how many. A percentage refers to the whole component.
    #[prost(message, optional, tag = "2")]
    pub size: Option<Quantity>,
    /// For `site` and `role`, the name.
    #[prost(string, tag = "3")]
    pub value: String,
    /// Whether the wave waits for `Changes.Approve`.
    #[prost(bool, tag = "4")]
    pub needs_approval: bool,
}

/// Rules for voluntary changes. A change must pass every policy that applies to its service.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GuardPolicy {
    /// Unique name of a cluster policy. Empty in a service's specification.
    #[prost(string, tag = "1")]
    pub name: String,
    /// For a cluster policy, patterns of the namespaces to which it applies. `*` stands for any text. Empty means all.
    #[prost(string, repeated, tag = "2")]
    pub namespaces: Vec<String>,
    /// For a cluster policy, patterns of service names. Empty means all.
    #[prost(string, repeated, tag = "3")]
    pub services: Vec<String>,
    /// If true, violations are recorded but not denied.
    #[prost(bool, tag = "4")]
    pub audit_only: bool,
    /// The actions to which `allow` and `freezes` apply: `update`, `restart`, `scale`, `pause`, `delete`, `remove`,
    /// `switchover`, `drain`, `rebalance` and `evict`. Empty means all.
    #[prost(string, repeated, tag = "5")]
    pub actions: Vec<String>,
    /// Patterns of the initiators that may act: a subject such as `user:NAME`, `token:NAME` or `kubernetes:NAME`,
    /// `group:NAME`, or `class:` with `person`, `pipeline`, `autoscaler` or `infrastructure`. Empty allows all.
    #[prost(string, repeated, tag = "6")]
    pub allow: Vec<String>,
    /// Budgets that all initiators and all failures share.
    #[prost(message, optional, tag = "7")]
    pub max_unavailable: Option<Budgets>,
    /// Disruptions beyond this limit wait.
    #[prost(message, optional, tag = "8")]
    pub rate: Option<WindowLimit>,
    /// Reaching this limit halts voluntary changes until `Guard.Reset`.
    #[prost(message, optional, tag = "9")]
    pub blast_radius: Option<WindowLimit>,
    /// Times during which no change is allowed, at most 32.
    #[prost(message, repeated, tag = "10")]
    pub freezes: Vec<Freeze>,
    /// If true, neither the service nor its volumes can be deleted.
    #[prost(bool, tag = "11")]
    pub deletion_protection: bool,
}

/// A number of disruptions per sliding window.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct WindowLimit {
    /// The number of disruptions. A percentage refers to the service's instances. Required.
    #[prost(message, optional, tag = "1")]
    pub instances: Option<Quantity>,
    /// Length of the window, in milliseconds. At least 1,000.
    #[prost(uint64, tag = "2")]
    pub window_ms: u64,
}

/// A time during which voluntary changes are denied.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Freeze {
    /// Shown in denials.
    #[prost(string, tag = "1")]
    pub reason: String,
    /// Start, in milliseconds since the Unix epoch. 0 means that it has started.
    #[prost(uint64, tag = "2")]
    pub from_wall_ms: u64,
    /// End, in milliseconds since the Unix epoch. 0 means that it lasts until it is removed.
    #[prost(uint64, tag = "3")]
    pub until_wall_ms: u64,
    /// If not empty, it applies only within these windows.
    #[prost(message, repeated, tag = "4")]
    pub weekly: Vec<Window>,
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

impl Quantity {
    /// The number that this stands for among `total` instances or shards.
    pub fn of(self, total: u32) -> u32 {
        match self.percent && self.value != 0 {
            true => ((u64::from(total) * u64::from(self.value) / 100) as u32).max(1),
            false => self.value,
        }
    }
}
