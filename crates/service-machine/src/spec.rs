//! The spec of a service. Each version stores a complete, immutable copy.
//!
//! These messages match `proto/holdfast/v1/services.proto` tag for tag, so what a client sends is what is
//! stored. Defaults are applied before storing ([`Spec::with_defaults`]), so a build with different defaults
//! does not change running services.

use std::collections::BTreeMap;

use super::container::{ContainerOptions, ResolvedImage};
use super::drill::Drill;
use super::policy::{GuardPolicy, KubernetesOptions, PlanRules, SiteShare};
use super::schedule::{ScalingSchedule, Window};
use super::secret::SecretRef;
use super::task::TaskPolicy;
use super::workload::{
    ArchivePolicy, Artifact, BackupPolicy, Canary, Component, FileTemplate, Hook, HttpOptions,
    InstanceOverride, Listener, OnDisconnect, Preemptible, RecipeOrigin, ResourceLimits, Roles, Setup,
    VolumePolicy,
};

/// One version of a service's specification.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Spec {
    /// What to run. Changing it replaces the instances; all other fields change in place.
    #[prost(message, required, tag = "1")]
    pub launch: Launch,
    #[prost(message, required, tag = "2")]
    pub scaling: Scaling,
    #[prost(message, required, tag = "3")]
    pub placement: Placement,
    #[prost(message, required, tag = "4")]
    pub restarts: Restarts,
    #[prost(message, required, tag = "5")]
    pub update: Update,
    #[prost(message, required, tag = "6")]
    pub traffic: Traffic,
    /// Windows during which all instances are stopped, regardless of other settings.
    #[prost(message, repeated, tag = "7")]
    pub downtime: Vec<Window>,
    /// The service is managed by an external controller, which claims it and writes each step.
    #[prost(bool, tag = "8")]
    pub external: bool,
    /// Scheduled overrides of the bounds in `scaling`. The first matching entry wins.
    #[prost(message, repeated, tag = "9")]
    pub schedule: Vec<ScalingSchedule>,
    /// Makes the service stateful. If unset, its instances can be replaced on other hosts.
    #[prost(message, optional, tag = "10")]
    pub volume: Option<VolumePolicy>,
    /// Without `volume`, how long data that an instance leaves behind is retained, in milliseconds.
    #[prost(uint64, optional, tag = "11")]
    pub retain_data_ms: Option<u64>,
    /// Settings that differ for some ordinals.
    #[prost(message, repeated, tag = "12")]
    pub overrides: Vec<InstanceOverride>,
    /// The parts of the service, at most 32. If there are any, the service itself has no program, and only
    /// `downtime`, `backup`, `restore_from`, `sites`, `plan` and `guard` apply besides.
    #[prost(message, repeated, tag = "13")]
    pub components: Vec<Component>,
    /// Gives each group a primary. Only in a component.
    #[prost(message, optional, tag = "14")]
    pub roles: Option<Roles>,
    /// Lifecycle hooks, by the names in [`super::workload::hook`]. Only in a component.
    #[prost(btree_map = "string, message", tag = "15")]
    pub hooks: BTreeMap<String, Hook>,
    /// Files in the directory `HOLDFAST_FILES`, by name. Only in a component.
    #[prost(btree_map = "string, message", tag = "16")]
    pub files: BTreeMap<String, FileTemplate>,
    /// If true, an instance starts only while all those with lower ordinals pass their readiness probe.
    #[prost(bool, tag = "17")]
    pub ordered_start: bool,
    /// Schedule and retention of backups. Not in a component.
    #[prost(message, optional, tag = "18")]
    pub backup: Option<BackupPolicy>,
    /// A backup, as `NAMESPACE/SERVICE/ID`, that the first groups load instead of bootstrapping.
    #[prost(string, tag = "19")]
    pub restore_from: String,
    /// The sites over which the instances of all components are spread. Empty allows any host.
    #[prost(message, repeated, tag = "20")]
    pub sites: Vec<SiteShare>,
    /// Waves and concurrency limits of changes. Not in a component.
    #[prost(message, optional, tag = "21")]
    pub plan: Option<PlanRules>,
    /// The service's own guard policy. Not in a component.
    #[prost(message, optional, tag = "22")]
    pub guard: Option<GuardPolicy>,
    /// Makes the service an application of entities. Not with components.
    #[prost(message, optional, tag = "23")]
    pub entities: Option<EntityOptions>,
    /// Enables continuous archiving. Only in a component.
    #[prost(message, optional, tag = "24")]
    pub archive: Option<ArchivePolicy>,
    /// With `restore_from`, the time up to which the archive is replayed. 0 replays nothing.
    #[prost(uint64, tag = "25")]
    pub restore_to_wall_ms: u64,
    /// The version of the data's format. Raising it upgrades the data, and 0 leaves it as it is. Only in a component.
    #[prost(uint32, tag = "26")]
    pub data_version: u32,
    /// Set in the temporary service of a restore drill.
    #[prost(message, optional, tag = "27")]
    pub drill: Option<Drill>,
    /// Makes the service a task.
    #[prost(message, optional, tag = "28")]
    pub task: Option<TaskPolicy>,
    /// The task that must succeed before any instance gets a new template; empty for none.
    #[prost(string, tag = "29")]
    pub before_update: String,
}

/// How an agent starts an instance.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Launch {
    /// The driver that starts it. `exec` runs a process.
    #[prost(string, tag = "1")]
    pub driver: String,
    /// Program and arguments. `$NAME` and `${NAME}` are replaced by the instance's environment.
    #[prost(string, repeated, tag = "2")]
    pub command: Vec<String>,
    #[prost(btree_map = "string, string", tag = "3")]
    pub environment: BTreeMap<String, String>,
    /// Working directory. Empty selects the instance's data directory.
    #[prost(string, tag = "4")]
    pub directory: String,
    #[prost(message, repeated, tag = "5")]
    pub ports: Vec<Port>,
    /// Driver-specific settings.
    #[prost(btree_map = "string, string", tag = "6")]
    pub settings: BTreeMap<String, String>,
    /// Readiness probe. Without one, an instance is ready as soon as it runs.
    #[prost(message, optional, tag = "7")]
    pub probe: Option<Probe>,
    /// CPU request in millicores, used for placement.
    #[prost(uint64, tag = "8")]
    pub cpu_milli: u64,
    /// Memory request, used for placement.
    #[prost(uint64, tag = "9")]
    pub memory_bytes: u64,
    /// Grace period between SIGTERM and SIGKILL.
    #[prost(uint64, tag = "10")]
    pub stop_grace_ms: u64,
    /// Prepares a host before the first start there.
    #[prost(message, optional, tag = "11")]
    pub setup: Option<Setup>,
    /// The signal that asks the instance to stop, such as `SIGINT`.
    #[prost(string, tag = "12")]
    pub stop_signal: String,
    /// The user that the instance, its probes and its hooks run as: `NAME`, `UID` or `UID:GID`.
    #[prost(string, tag = "13")]
    pub user: String,
    /// Enforced limits. A host that cannot enforce them rejects the start.
    #[prost(message, optional, tag = "14")]
    pub limits: Option<ResourceLimits>,
    /// Number of devices of each kind that the instance gets for its exclusive use.
    #[prost(btree_map = "string, uint32", tag = "15")]
    pub devices: BTreeMap<String, u32>,
    /// The secrets that the instance, its probes and its hooks receive.
    #[prost(message, repeated, tag = "16")]
    pub secrets: Vec<SecretRef>,
    /// Lets the instance run in a Kubernetes site.
    #[prost(message, optional, tag = "17")]
    pub kubernetes: Option<KubernetesOptions>,
    /// Files that the agent fetches before the first start on a host.
    #[prost(message, repeated, tag = "18")]
    pub artifacts: Vec<Artifact>,
    /// For an instance that must never run twice.
    #[prost(message, optional, tag = "19")]
    pub on_disconnect: Option<OnDisconnect>,
    /// The recipe that the program and its files come from.
    #[prost(message, optional, tag = "20")]
    pub origin: Option<RecipeOrigin>,
    #[prost(message, optional, tag = "21")]
    pub container: Option<ContainerOptions>,
    /// Set by the node that proposes the spec.
    #[prost(message, optional, tag = "22")]
    pub resolved_image: Option<ResolvedImage>,
    /// The protocol for which each instance gets a certificate; empty for none. See [`types::workload_tls`].
    #[prost(string, tag = "23")]
    pub tls: String,
}

/// A port that the instance listens on. It is passed in the variable `PORT_NAME`, and the first one also in
/// `PORT`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Port {
    #[prost(string, tag = "1")]
    pub name: String,
    /// With 0, the agent picks a free port and the instance keeps it.
    #[prost(uint32, tag = "2")]
    pub port: u32,
}

/// A readiness probe.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Probe {
    #[prost(oneof = "ProbeAction", tags = "1, 2, 3")]
    pub action: Option<ProbeAction>,
    /// Delay before the first probe.
    #[prost(uint64, tag = "4")]
    pub initial_delay_ms: u64,
    #[prost(uint64, tag = "5")]
    pub period_ms: u64,
    #[prost(uint64, tag = "6")]
    pub timeout_ms: u64,
    /// Consecutive successes after which the instance is ready.
    #[prost(uint32, tag = "7")]
    pub successes: u32,
    /// Consecutive failures after which the instance is not ready.
    #[prost(uint32, tag = "8")]
    pub failures: u32,
    /// Startup timeout: an instance that has not become ready within this time has failed.
    #[prost(uint64, tag = "9")]
    pub deadline_ms: u64,
    /// An instance that was ready and then stays unready for this long has failed.
    #[prost(uint64, tag = "10")]
    pub unready_timeout_ms: u64,
    /// Method, headers and body of an HTTP check.
    #[prost(message, optional, tag = "11")]
    pub http_options: Option<HttpOptions>,
}

/// The kinds of probe.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ProbeAction {
    /// Sends a GET request. Succeeds on a 2xx or 3xx status.
    #[prost(message, tag = "1")]
    Http(HttpProbe),
    /// Succeeds if the named port accepts a connection. An empty name selects the first port.
    #[prost(string, tag = "2")]
    Tcp(String),
    /// Runs a command. Succeeds on exit status 0.
    #[prost(message, tag = "3")]
    Exec(ExecProbe),
}

/// See [`ProbeAction::Http`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct HttpProbe {
    /// Port name; empty selects the first port.
    #[prost(string, tag = "1")]
    pub port: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

/// See [`ProbeAction::Exec`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ExecProbe {
    #[prost(string, repeated, tag = "1")]
    pub command: Vec<String>,
}

/// The number of instances and how it follows the load.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Scaling {
    #[prost(uint32, tag = "1")]
    pub min: u32,
    /// If equal to `min`, the number is fixed.
    #[prost(uint32, tag = "2")]
    pub max: u32,
    /// Per-instance load targets. The one that requires the most instances wins.
    #[prost(message, repeated, tag = "3")]
    pub targets: Vec<Target>,
    /// How long the load must call for more instances before scaling up.
    #[prost(uint64, tag = "4")]
    pub up_delay_ms: u64,
    /// How long the load must call for fewer instances before scaling down.
    #[prost(uint64, tag = "5")]
    pub down_delay_ms: u64,
    /// The load is averaged over this window.
    #[prost(uint64, tag = "6")]
    pub window_ms: u64,
}

/// A metric and its target value per instance.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Target {
    #[prost(enumeration = "Measure", tag = "1")]
    pub measure: i32,
    /// Target per instance, in thousandths. For latency, the target over all instances, in microseconds.
    #[prost(uint64, tag = "2")]
    pub milli: u64,
    /// The metric's name, for [`Measure::Custom`].
    #[prost(string, tag = "3")]
    pub name: String,
}

/// The metrics that a service can scale by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Measure {
    /// Requests per second.
    Requests = 0,
    /// Requests in flight or queued.
    InFlight = 1,
    /// Mean response time.
    Latency = 2,
    /// A custom metric, reported by name.
    Custom = 3,
    /// Jobs that are waiting or claimed.
    Jobs = 4,
}

/// Where instances may run.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Placement {
    /// Labels that a host must have.
    #[prost(btree_map = "string, string", tag = "1")]
    pub labels: BTreeMap<String, String>,
    /// Instances are spread over the values of this host label, as far as possible. Empty spreads them over
    /// hosts.
    #[prost(string, tag = "2")]
    pub spread_by: String,
    /// How long a host may be unreachable before its instances are rescheduled.
    #[prost(uint64, tag = "3")]
    pub host_grace_ms: u64,
    /// A host label whose value no two instances of a group share. `host` means that they share no host.
    #[prost(string, tag = "4")]
    pub anti_affinity: String,
    /// Prefers preemptible hosts. If unset, they are not used.
    #[prost(message, optional, tag = "5")]
    pub preemptible: Option<Preemptible>,
    /// Host labels across whose values a group's instances are spread, the most important first.
    #[prost(string, repeated, tag = "6")]
    pub spread: Vec<String>,
    /// Services in the same namespace whose hosts are preferred.
    #[prost(string, repeated, tag = "7")]
    pub colocate_with: Vec<String>,
    /// Services in the same namespace with which no host is shared.
    #[prost(string, repeated, tag = "8")]
    pub separate_from: Vec<String>,
}

/// The restart policy for an instance that exits on its own.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Restarts {
    /// Restarts allowed within `window_ms`. After one more failure the instance has failed permanently. The default is
    /// [`crate::defaults::UNLIMITED_RESTARTS`].
    #[prost(uint32, optional, tag = "1")]
    pub max: Option<u32>,
    #[prost(uint64, tag = "2")]
    pub window_ms: u64,
    /// Delay before the first restart. It doubles with each further restart.
    #[prost(uint64, tag = "3")]
    pub backoff_min_ms: u64,
    #[prost(uint64, tag = "4")]
    pub backoff_max_ms: u64,
    /// Each delay is shortened by up to this percentage, so instances that failed together do not restart
    /// together.
    #[prost(uint32, optional, tag = "5")]
    pub jitter_percent: Option<u32>,
    /// An instance that stays ready for this long has its failure count reset.
    #[prost(uint64, tag = "6")]
    pub reset_ms: u64,
}

/// The update strategy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Update {
    #[prost(enumeration = "Mode", tag = "1")]
    pub mode: i32,
    /// Instances that may be unavailable during the update. At least one is always replaced at a time.
    #[prost(uint32, tag = "2")]
    pub max_unavailable: u32,
    /// Instances allowed above the desired number during the update.
    #[prost(uint32, tag = "3")]
    pub max_surge: u32,
    /// Failures of the new version that trigger a rollback. 0 disables automatic rollback.
    #[prost(uint32, optional, tag = "4")]
    pub max_failures: Option<u32>,
    /// How long the new instances must have been ready before the next wave starts or the version is stable.
    #[prost(uint64, optional, tag = "5")]
    pub bake_ms: Option<u64>,
    /// After a rollback, keeps one failed instance for debugging.
    #[prost(bool, tag = "6")]
    pub keep_failed: bool,
    /// Holds a rolling update after its first instances.
    #[prost(message, optional, tag = "7")]
    pub canary: Option<Canary>,
    /// Allows the automatic rollback of a stateful service, onto data that the newer version may have
    /// changed.
    #[prost(bool, tag = "8")]
    pub rollback_data: bool,
    /// Number of shards of a component that are updated concurrently.
    #[prost(uint32, tag = "9")]
    pub max_shards: u32,
}

/// See [`Update::mode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Mode {
    /// Replaces a few instances at a time. Both versions receive traffic during the update.
    Rolling = 0,
    /// Starts all new instances next to the old ones, then switches all traffic in one step.
    BlueGreen = 1,
}

/// Load balancer settings.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Traffic {
    #[prost(enumeration = "Balance", tag = "1")]
    pub balance: i32,
    /// For [`Balance::Affinity`]: `header:NAME` or `cookie:NAME`.
    #[prost(string, tag = "2")]
    pub affinity: String,
    /// Name of the port that receives requests; empty selects the first port.
    #[prost(string, tag = "3")]
    pub port: String,
    /// Where load balancers listen, `host:port`.
    #[prost(string, repeated, tag = "4")]
    pub listen: Vec<String>,
    /// How long a stopping instance may finish its in-flight requests. It gets no new ones.
    #[prost(uint64, optional, tag = "5")]
    pub drain_ms: Option<u64>,
    /// Maximum number of requests queued while no instance is available.
    #[prost(uint32, tag = "6")]
    pub queue_size: u32,
    /// Maximum time that such a request is queued.
    #[prost(uint64, tag = "7")]
    pub queue_timeout_ms: u64,
    /// If set, requests are journaled before they are forwarded, so that each completes once.
    #[prost(message, optional, tag = "8")]
    pub journal: Option<Journal>,
    /// An instance's share of traffic, as a percentage of an equal share. It lets a new version start with
    /// little.
    #[prost(uint32, tag = "9")]
    pub weight: u32,
    /// TCP listeners. In `EndpointsChange.traffic`, those of all components, with one entry per shard.
    #[prost(message, repeated, tag = "10")]
    pub listeners: Vec<Listener>,
    /// In `EndpointsChange.traffic`, the component that receives HTTP requests. Output only.
    #[prost(string, tag = "11")]
    pub component: String,
    /// The names by which a load balancer for all services finds this one.
    #[prost(string, repeated, tag = "12")]
    pub host_names: Vec<String>,
    /// The secret with the certificate for those names; empty for none.
    #[prost(string, tag = "13")]
    pub certificate: String,
}

/// See [`Traffic::balance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Balance {
    /// Picks the instance with the fewest in-flight requests.
    LeastLoad = 0,
    RoundRobin = 1,
    /// Picks the less loaded of two random instances (power of two choices).
    TwoChoices = 2,
    /// Picks the same instance for the same header or cookie value.
    Affinity = 3,
}

/// Settings of the journal of unfinished requests.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Journal {
    /// The header that identifies a request. Defaults to `idempotency-key`.
    #[prost(string, tag = "1")]
    pub header: String,
    #[prost(uint32, tag = "2")]
    pub requests: u32,
    /// Maximum size of one request or response.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// How long a response is retained.
    #[prost(uint64, tag = "4")]
    pub keep_ms: u64,
}

/// The `[entities]` table of a spec. It matches the public message tag for tag.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct EntityOptions {
    #[prost(uint32, tag = "1")]
    pub shards: u32,
    #[prost(uint64, tag = "2")]
    pub passivate_after_ms: u64,
    #[prost(uint64, tag = "3")]
    pub memory_bytes: u64,
    #[prost(uint32, tag = "4")]
    pub max_attempts: u32,
    #[prost(uint32, tag = "5")]
    pub activation_rate: u32,
    /// 0 selects the default, which is not stored because older controllers would drop it.
    #[prost(uint64, tag = "6")]
    pub request_retention_ms: u64,
    /// 0 selects the default, likewise.
    #[prost(uint64, tag = "7")]
    pub max_backlog_bytes: u64,
    /// 0 selects the quota of the key space.
    #[prost(uint64, tag = "8")]
    pub quota_bytes: u64,
}

#[cfg(test)]
mod tests;
