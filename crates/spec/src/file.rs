//! The schema of a service file. `every-field.toml`, `components.toml`, `sites.toml` and `entities.toml` in
//! `examples/services` document each field. Omitted fields take the cluster's defaults.

mod application;
mod artifact;
mod entities;
mod forms;
mod policy;
mod secret;
mod stateful;

pub use application::{Container, Task};
pub use artifact::Artifact;
pub use entities::Entities;
pub use forms::Ordered;
pub use policy::{
    Concurrency, Freeze, Guard, Kubernetes, Ordinals, Percent, Quantity, Site, TrafficGate, WindowLimit,
};
pub use secret::Secret;
pub use stateful::{
    Archive, Backup, Hook, Listener, Origin, Priority, Rank, RestoreTime, Retention, Roles, Template, Volume,
};

use super::units::{Cpus, Millis, Size, Thousandths, memory, non_zero};
use super::week::{Scheduled, Window};
use forms::{command, feature, is_default, percentage, signal};
use holdfast_api::v1;
use policy::sites;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The fields that only a component has.
pub const COMPONENT_FIELDS: [&str; 11] = [
    "data_version",
    "shards",
    "fixed_shards",
    "after",
    "discover",
    "roles",
    "hooks",
    "files",
    "archive",
    "origin",
    "tls",
];

/// The fields of a service file or of one of its components, before validation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table of fields")]
pub struct File {
    pub name: Option<String>,
    pub namespace: Option<String>,
    pub generate_secrets: Option<Vec<String>>,
    pub external: Option<bool>,
    pub restore_from: Option<String>,
    pub restore_to: Option<RestoreTime>,
    pub before_update: Option<String>,
    pub origin: Option<Origin>,
    #[serde(deserialize_with = "non_zero")]
    pub shards: Option<u32>,
    pub fixed_shards: Option<bool>,
    pub after: Option<Vec<String>>,
    pub discover: Option<Vec<String>>,
    pub driver: Option<String>,
    pub image: Option<String>,
    #[serde(deserialize_with = "command")]
    pub command: Option<Vec<String>>,
    pub directory: Option<String>,
    #[serde(deserialize_with = "non_zero")]
    pub stop_grace: Option<Millis>,
    #[serde(deserialize_with = "signal")]
    pub stop_signal: Option<String>,
    pub user: Option<String>,
    pub tls: Option<String>,
    #[serde(deserialize_with = "command")]
    pub setup: Option<Vec<String>>,
    #[serde(deserialize_with = "non_zero")]
    pub setup_timeout: Option<Millis>,
    pub artifacts: Option<Vec<Artifact>>,
    pub on_disconnect: Option<OnDisconnect>,
    pub retain_data: Option<Millis>,
    pub start: Option<Start>,
    pub instances: Option<Instances>,
    pub environment: Option<BTreeMap<String, String>>,
    pub secrets: Option<BTreeMap<String, Secret>>,
    pub ports: Option<Ordered<u32>>,
    pub settings: Option<BTreeMap<String, String>>,
    pub resources: Option<Resources>,
    pub limits: Option<Resources>,
    pub devices: Option<BTreeMap<String, u32>>,
    #[serde(deserialize_with = "feature")]
    pub container: Option<Container>,
    pub kubernetes: Option<Kubernetes>,
    #[serde(deserialize_with = "feature")]
    pub task: Option<Task>,
    pub readiness: Option<Readiness>,
    #[serde(deserialize_with = "feature")]
    pub volume: Option<Volume>,
    #[serde(skip_serializing_if = "is_default")]
    pub placement: Placement,
    #[serde(skip_serializing_if = "is_default")]
    pub restart: Restart,
    #[serde(skip_serializing_if = "is_default")]
    pub update: Update,
    #[serde(skip_serializing_if = "is_default")]
    pub traffic: Traffic,
    pub listeners: Option<Vec<Listener>>,
    pub overrides: Option<Vec<Override>>,
    pub downtime: Option<Vec<Window>>,
    pub schedule: Option<Vec<Scheduled>>,
    pub roles: Option<Roles>,
    pub hooks: Option<BTreeMap<String, Hook>>,
    pub files: Option<BTreeMap<String, Template>>,
    pub backup: Option<Backup>,
    #[serde(deserialize_with = "feature")]
    pub archive: Option<Archive>,
    #[serde(deserialize_with = "non_zero")]
    pub data_version: Option<u32>,
    #[serde(deserialize_with = "sites")]
    pub sites: Option<Ordered<Site>>,
    pub guard: Option<Guard>,
    #[serde(deserialize_with = "feature")]
    pub entities: Option<Entities>,
    pub components: Option<Ordered<File>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Start {
    Parallel,
    Ordered,
}

/// Settings that differ for some ordinals.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Override {
    pub ordinals: Vec<u32>,
    #[serde(deserialize_with = "command", skip_serializing_if = "is_default")]
    pub command: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub environment: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub resources: Option<Resources>,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Resources {
    pub cpu: Option<Cpus>,
    #[serde(deserialize_with = "memory")]
    pub memory: Option<Size>,
}

/// A fixed instance count, or autoscaling settings.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Instances {
    Fixed(u32),
    Scaled(Scaled),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Scaled {
    pub min: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub max: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub up_delay: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub down_delay: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub window: Option<Millis>,
    pub target: Target,
}

/// Autoscaling targets: the maximum load per instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Target {
    #[serde(deserialize_with = "non_zero")]
    pub requests: Option<Thousandths>,
    #[serde(deserialize_with = "non_zero")]
    pub in_flight: Option<Thousandths>,
    #[serde(deserialize_with = "non_zero")]
    pub latency: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub jobs: Option<Thousandths>,
    pub custom: Option<BTreeMap<String, Thousandths>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Readiness {
    pub http: Option<String>,
    pub method: Option<String>,
    pub headers: Option<BTreeMap<String, String>>,
    pub body: Option<String>,
    pub tcp: Option<bool>,
    #[serde(deserialize_with = "command")]
    pub exec: Option<Vec<String>>,
    pub port: Option<String>,
    pub initial_delay: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub period: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub timeout: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub successes: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub failures: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub deadline: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub unready_timeout: Option<Millis>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Placement {
    pub labels: Option<BTreeMap<String, String>>,
    pub spread: Option<Vec<String>>,
    pub colocate_with: Option<Vec<String>>,
    pub separate_from: Option<Vec<String>>,
    #[serde(deserialize_with = "non_zero")]
    pub host_grace: Option<Millis>,
    pub anti_affinity: Option<String>,
    #[serde(deserialize_with = "feature")]
    pub preemptible: Option<Preemptible>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Preemptible {
    pub min_regular: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `stop_after`")]
pub struct OnDisconnect {
    pub stop_after: Millis,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Restart {
    pub max: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub window: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub backoff_min: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub backoff_max: Option<Millis>,
    pub jitter: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub reset: Option<Millis>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Update {
    pub mode: Option<Mode>,
    pub max_unavailable: Option<u32>,
    pub max_surge: Option<u32>,
    pub max_failures: Option<u32>,
    pub bake: Option<Millis>,
    pub keep_failed: Option<bool>,
    pub rollback_data: Option<bool>,
    #[serde(deserialize_with = "non_zero")]
    pub max_shards: Option<u32>,
    #[serde(deserialize_with = "feature")]
    pub canary: Option<Canary>,
    pub waves: Option<Vec<String>>,
    pub gate: Option<TrafficGate>,
    pub concurrency: Option<Concurrency>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Canary {
    #[serde(deserialize_with = "non_zero")]
    pub instances: Option<u32>,
    #[serde(deserialize_with = "percentage")]
    pub traffic: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub promote_after: Option<Millis>,
}

/// The spelling of [`v1::Mode`] in service files.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    Rolling,
    BlueGreen,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Traffic {
    pub port: Option<String>,
    pub listen: Option<Vec<String>>,
    pub host_names: Option<Vec<String>>,
    pub certificate: Option<String>,
    #[serde(with = "Balance")]
    pub balance: v1::Balance,
    pub affinity: Option<String>,
    pub drain: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub queue_size: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub queue_timeout: Option<Millis>,
    #[serde(deserialize_with = "non_zero")]
    pub weight: Option<u32>,
    pub journal: Option<Journal>,
}

/// The spelling of [`v1::Balance`] in service files.
#[derive(Serialize, Deserialize)]
#[serde(remote = "v1::Balance", rename_all = "kebab-case")]
enum Balance {
    LeastLoad,
    RoundRobin,
    TwoChoices,
    Affinity,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Journal {
    pub header: Option<String>,
    #[serde(deserialize_with = "non_zero")]
    pub requests: Option<u32>,
    #[serde(deserialize_with = "non_zero")]
    pub bytes: Option<Size>,
    #[serde(deserialize_with = "non_zero")]
    pub keep: Option<Millis>,
}
