//! The observed state of hosts and instances, as the planner receives it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use service_machine::policy::{KUBERNETES_DRIVER, SITE_LABEL};
use service_machine::workload::{BY_HOST, PREEMPTIBLE_LABEL};

/// A host's latest status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedHost {
    /// The host's name.
    pub name: String,
    /// The labels that the host's agent was started with, and those of its site.
    pub labels: BTreeMap<String, String>,
    /// Unreserved CPU, in millicores.
    pub free_cpu_milli: u64,
    /// Unreserved memory, in bytes.
    pub free_memory_bytes: u64,
    /// Instances that the host is starting, across all services.
    pub starting: usize,
    /// Instances that the host is stopping, across all services.
    pub stopping: usize,
    /// The host's status report is overdue.
    pub unreachable: bool,
    /// The controller has only just started and does not know yet whether the host is reachable.
    pub reachability_unknown: bool,
    /// The host is being drained: it takes no new instances, and its instances move elsewhere.
    pub draining: bool,
    /// Time since the last heartbeat, if one is overdue. Otherwise 0.
    pub silent_ms: u64,
    /// The agent has closed its stream, as it does when it restarts. Its instances may well be healthy.
    pub agent_exited: bool,
    /// Names of its drivers; empty if unknown.
    pub drivers: Vec<String>,
    /// Why a driver cannot reach its engine, by name.
    pub driver_errors: BTreeMap<String, String>,
    /// Fixed ports in use, across all services.
    pub ports: BTreeSet<u32>,
    /// Unused devices by kind.
    pub free_devices: BTreeMap<String, u32>,
    /// Instances of the service on this host, over all of its groups. The planner fills this in.
    pub load: usize,
    /// The host's report on the service that is being planned.
    pub report: Arc<HostReport>,
    /// Running instances of all other services.
    pub other_instances: usize,
    /// Those of the services in `colocate_with` and `separate_from` that run an instance on this host.
    pub neighbors: BTreeSet<String>,
    /// The measured utilisation, if the agent reports it.
    pub utilization: Option<Utilization>,
    /// The host was unreachable until a few seconds ago.
    pub just_connected: bool,
    /// The status of its site, if that is registered. [`super::join_sites`] fills this in.
    pub site: Option<ObservedSite>,
    /// It has no registered site, and the hosts without one count as cut off. [`super::join_sites`] fills this in.
    pub is_in_outage: bool,
    /// Its site is not among those that the service's namespace is allowed.
    pub is_forbidden: bool,
}

/// The smoothed use of a host's resources by all of its processes, in percent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Utilization {
    /// CPU time.
    pub cpu: u32,
    /// Memory.
    pub memory: u32,
    /// Space on the file system of the agent's data directory.
    pub disk: u32,
}

/// A registered site, as one service sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ObservedSite {
    /// Its default weight.
    pub weight: u32,
    /// The number of instances that its capacity leaves to this service, or `None` without a limit.
    pub room: Option<usize>,
    /// See [`super::is_cut_off`].
    pub cut_off: bool,
}

/// A host's report on one instance, made after the host received its latest assignments.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedInstance {
    /// The start of the instance that the report refers to.
    pub incarnation: u64,
    /// State of the process.
    pub process: ProcessStatus,
    /// Listening addresses by port name.
    pub addresses: BTreeMap<String, String>,
    /// Why the readiness probe fails; empty if that is unknown.
    pub probe_error: String,
    /// Whether a draining instance has no connections.
    pub idle: bool,
    /// The latest role probe.
    pub role: Option<ObservedRole>,
    /// Progress of the assigned lifecycle hook.
    pub task: Option<ObservedTask>,
    /// Whether a file that requires a restart has changed since the process started.
    pub needs_restart: bool,
    /// Why the role probe, a role hook or a template is failing; empty if none is.
    pub hook_error: String,
    /// In a Kubernetes site, the node of its Pod.
    pub node: String,
    /// The zone of that node; empty if unknown.
    pub zone: String,
    /// The version whose files and hooks are in effect, or 0. `None` unless it is a running member of a group.
    pub applied_version: Option<u64>,
    /// The result of the latest attempt to download the next version's artifacts.
    pub prefetch: Option<ObservedPrefetch>,
    /// The restore epoch of the host's assignments. `None` if the report does not name it.
    pub restore_epoch: Option<u64>,
    /// The recent failures that its agent has counted.
    pub failures: u32,
    /// Whether the host is shutting down.
    pub host_stopping: bool,
    /// What only operators are shown.
    pub details: InstanceDetails,
}

/// The part of a report that no decision depends on.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct InstanceDetails {
    /// A role hook or `reconfigure` that is taking long.
    pub running_hook: Option<ObservedHook>,
    /// `None` without continuous archiving.
    pub archive: Option<ObservedArchive>,
    /// The latest output of the `metrics` hook.
    pub metrics: BTreeMap<String, u64>,
}

/// See `holdfast.v1.RunningHook`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedHook {
    /// Name of the hook.
    pub name: String,
    /// When it started.
    pub started_wall_ms: u64,
    /// The end of its output.
    pub output: String,
}

/// See `holdfast.v1.ArchiveStatus`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedArchive {
    /// Number of files that are waiting.
    pub pending: u32,
    /// When a file last reached the repository, or 0.
    pub archived_wall_ms: u64,
    /// Why the last attempt failed.
    pub error: String,
}

/// See `holdfast.v1.PrefetchStatus`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedPrefetch {
    /// The version that needs the artifacts.
    pub version: u64,
    /// Number of failed attempts; 0 once one has succeeded.
    pub failures: u32,
    /// Why the last attempt failed.
    pub error: String,
}

/// State of an instance's process on its host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ProcessStatus {
    /// The process is running.
    Running {
        /// Whether the readiness probe succeeds. Always true without a probe.
        ready: bool,
    },
    /// The process failed to start, with the error.
    LaunchFailed(String),
    /// The host rejected the start without attempting it, with the reason. Another host may accept it.
    Rejected(String),
    /// The process exited on its own and its agent does not restart it, with a description of the exit.
    Exited(String),
    /// The previous incarnation has ended, and the agent launches this one after its backoff.
    Restarting {
        /// How the previous one ended.
        text: String,
        /// Whether it could not be launched.
        launch_failed: bool,
    },
    /// The process is not running, as assigned.
    #[default]
    Stopped,
}

/// What a host reports about one service.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HostReport {
    /// By instance id.
    pub instances: BTreeMap<u64, ObservedInstance>,
    /// The service's data directories, by the id of the instance that created them.
    pub directories: BTreeMap<u64, ObservedDirectory>,
    /// The directories that the host was instructed to erase and that no longer exist.
    pub erased: BTreeSet<u64>,
    /// Why the driver of one of the instances cannot reach its engine. The host then counts as unreachable.
    pub driver_error: String,
}

/// A data directory on a host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedDirectory {
    /// Disk usage.
    pub bytes: u64,
    /// Whether no instance uses it.
    pub retained: bool,
    /// Component of its last instance.
    pub component: String,
    /// Shard of its last instance.
    pub shard: u32,
    /// Ordinal of its last instance.
    pub ordinal: u32,
}

/// The result of an instance's role probe. See `holdfast.v1.RoleStatus`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedRole {
    /// `primary`, `replica` or `none`; empty if unknown.
    pub role: String,
    /// The assigned action, once it has taken effect.
    pub action: RoleAction,
    /// The assignment's term when the probe started.
    pub term: u64,
    /// The assignment's round when the probe started.
    pub round: u64,
    /// Position in the replication log.
    pub position: u64,
    /// Whether a replica is streaming from its primary.
    pub linked: bool,
    /// Whether the instance has no data.
    pub empty: bool,
    /// Epoch of the instance's claim, if the instances elect their primary. Otherwise its durable marker, or 0.
    pub epoch: u64,
    /// Whether the probe has been failing for the failover timeout.
    pub unresponsive: bool,
    /// Whether the primary accepts connections from this instance's host, once that has been checked.
    pub reaches_primary: Option<bool>,
    /// Whether the probe cannot be run for now, so that this is its last known result.
    pub stale: bool,
    /// How much of the log a replica has applied, if that differs from what it has received.
    pub applied: Option<u64>,
    /// Whether a replica has stopped applying what it has received.
    pub stalled: bool,
    /// Whether the server is alive, but refuses connections.
    pub refusing: bool,
    /// Whether it lacks, or cannot apply, some of what it has received.
    pub broken: bool,
    /// The version of its data's format, or 0.
    pub data_version: u32,
}

/// What an agent does about an instance's role. See `holdfast.v1.RoleAction`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RoleAction {
    /// Only probe.
    #[default]
    Observe,
    /// Only probe, but frequently.
    Watch,
    /// Stop writes and replication.
    Fence,
    /// Prepare a switchover, then fence.
    Demote,
    /// Be the primary.
    Promote,
    /// Replicate the primary.
    Follow,
}

/// Progress of a lifecycle hook.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedTask {
    /// The task's id.
    pub id: u64,
    /// Whether the hook has succeeded.
    pub done: bool,
    /// Number of failed attempts.
    pub failures: u32,
    /// The end of its output.
    pub output: String,
}

impl ObservedRole {
    /// How much of the log its clients can see.
    pub fn applied(&self) -> u64 {
        self.applied.unwrap_or(self.position)
    }
}

impl ObservedInstance {
    /// Whether this report equals `previous`, except that a primary or a follower may have advanced in the log.
    /// Under load nearly all reports are like that.
    pub fn has_only_advanced(&self, previous: &ObservedInstance) -> bool {
        // Every controller does this for every instance each second, so it copies only the role.
        let ObservedInstance {
            incarnation,
            process,
            addresses,
            probe_error,
            idle,
            role,
            task,
            needs_restart,
            hook_error,
            node,
            zone,
            applied_version,
            prefetch,
            restore_epoch,
            failures,
            host_stopping,
            details: _,
        } = previous;
        let mut role = role.clone();
        if let Some((old, new)) = role.as_mut().zip(self.role.as_ref())
            && old.is_expected_to_advance()
        {
            old.position = old.position.max(new.position);
            old.applied = new.applied;
        }
        (incarnation, process, idle, &role) == (&self.incarnation, &self.process, &self.idle, &self.role)
            && (addresses, task, needs_restart) == (&self.addresses, &self.task, &self.needs_restart)
            && (probe_error, hook_error) == (&self.probe_error, &self.hook_error)
            && (node, zone) == (&self.node, &self.zone)
            && (applied_version, prefetch) == (&self.applied_version, &self.prefetch)
            && (restore_epoch, failures, host_stopping)
                == (&self.restore_epoch, &self.failures, &self.host_stopping)
    }
}

impl ObservedRole {
    /// Whether a higher position is routine. That of a fenced or demoted member decides an election.
    pub fn is_expected_to_advance(&self) -> bool {
        matches!(
            self.action,
            RoleAction::Observe | RoleAction::Promote | RoleAction::Follow
        )
    }
}

impl HostReport {
    /// Like [`ObservedInstance::has_only_advanced`], for a whole report.
    pub fn has_only_advanced(&self, previous: &HostReport) -> bool {
        let mut instances = self.instances.iter().zip(&previous.instances);
        (self.instances.len(), &self.directories, &self.erased)
            == (previous.instances.len(), &previous.directories, &previous.erased)
            && self.driver_error == previous.driver_error
            && instances.all(|((id, new), (old_id, old))| id == old_id && new.has_only_advanced(old))
    }
}

impl ObservedHost {
    /// Whether nothing has come from it for this long. One that has never connected to this controller has no known duration.
    pub(crate) fn has_been_silent_for(&self, duration_ms: u64) -> bool {
        self.silent_ms >= duration_ms || (self.unreachable && self.silent_ms == 0)
    }

    /// Whether the host is known to be reachable.
    pub fn is_reachable(&self) -> bool {
        !self.unreachable && !self.reachability_unknown
    }

    /// The name of its site, which need not be registered. Empty if it has none.
    pub fn site_name(&self) -> &str {
        self.labels.get(SITE_LABEL).map_or("", String::as_str)
    }

    /// The utilisation of its busiest resource, in percent.
    pub fn peak_utilization(&self) -> Option<u32> {
        self.utilization
            .map(|used| used.cpu.max(used.memory).max(used.disk).min(100))
    }

    /// Whether it stands for a whole Kubernetes cluster.
    pub fn is_kubernetes(&self) -> bool {
        self.drivers == [KUBERNETES_DRIVER]
    }

    /// Whether separating instances by `label` is left to the Kubernetes scheduler, which knows the nodes.
    pub(super) fn delegates(&self, label: &str) -> bool {
        self.is_kubernetes() && (label == BY_HOST || !self.labels.contains_key(label))
    }

    /// Whether its lost instances are awaited instead of replaced.
    pub(crate) fn is_cut_off(&self) -> bool {
        !self.draining && self.site.map_or(self.is_in_outage, |site| site.cut_off)
    }

    pub(super) fn is_preemptible(&self) -> bool {
        is_preemptible(&self.labels)
    }
}

pub(super) fn is_preemptible(labels: &BTreeMap<String, String>) -> bool {
    labels.get(PREEMPTIBLE_LABEL).is_some_and(|value| value == "true")
}
