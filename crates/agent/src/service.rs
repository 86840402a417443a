//! A service's desired state on this host, and the fencing of updates to it.
//!
//! The agent has a stream to every controller, so assignments can arrive late, twice, from a deposed leader,
//! or from a cluster that has since been restored. Acting on stale assignments would stop or duplicate
//! instances.
//!
//! Each message therefore carries the complete assignments and a fencing token, `(restore_epoch, owner_epoch,
//! generation)`, compared lexicographically. The agent stores the highest token per service and rejects lower
//! ones, whichever controller sends them.
//!
//! Invariants:
//!
//! - The stored token never decreases.
//! - A message is applied atomically or not at all, and applying it twice changes nothing.
//! - A deleted service leaves a tombstone with the highest token of its restore epoch, so that a delayed
//!   message cannot resurrect it.
//! - Omitting an instance never erases data. Only a message that names the directory does, or the deletion of
//!   the service by the cluster that assigned it.
//!
//! This module is pure. `store` persists its state before the agent acts on it.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{Fence, GroupView, HostOrders, Launch, Listener, Order, SecretRef};
use types::injected_bug::{self, InjectedBug};

use crate::attempts::Attempts;
use crate::config::KUBERNETES;
use crate::devices::Device;
use crate::start::StartId;

/// The persisted state of one service on this host.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Service {
    /// The cluster that sent the assignments, or 0 if none were ever received.
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    #[prost(string, tag = "2")]
    pub namespace: String,
    #[prost(string, tag = "3")]
    pub name: String,
    /// Fencing token of the latest assignments.
    #[prost(message, required, tag = "4")]
    pub fence: Fence,
    /// Instances by id: those assigned to this host, and unassigned ones that have not been removed yet.
    #[prost(btree_map = "uint64, message", tag = "5")]
    pub instances: BTreeMap<u64, Instance>,
    /// Data directories by id: those of the instances, and retained ones.
    #[prost(btree_map = "uint64, message", tag = "6")]
    pub directories: BTreeMap<u64, Directory>,
    /// The directories that the latest assignments say to erase.
    #[prost(uint64, repeated, tag = "7")]
    pub erase: Vec<u64>,
    /// The groups that the instances see.
    #[prost(message, repeated, tag = "8")]
    pub groups: Vec<GroupView>,
    /// Whether the service's shared directory and those of its templates may exist.
    #[prost(bool, tag = "9")]
    pub has_shared: bool,
    /// The digest of the template that last passed its probe. Its files are kept, however many broken ones follow it.
    #[prost(fixed64, tag = "10")]
    pub last_ready_template: u64,
    /// See `HostOrders.listeners`.
    #[prost(message, repeated, tag = "11")]
    pub listeners: Vec<Listener>,
}

/// The last instance that was assigned to a data directory. All fields are empty if that is unknown.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Directory {
    #[prost(uint32, tag = "1")]
    pub ordinal: u32,
    #[prost(string, tag = "2")]
    pub component: String,
    #[prost(uint32, tag = "3")]
    pub shard: u32,
    /// The driver whose volume holds the data. Empty if the data is on the agent's host.
    #[prost(string, tag = "4")]
    pub driver: String,
}

/// The persisted state of one instance.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Instance {
    /// The assignment. `None` means that the instance must be stopped and removed.
    #[prost(message, optional, tag = "1")]
    pub assignment: Option<Order>,
    /// The latest start, whether a controller or the agent has numbered it. See [`StartId`].
    #[prost(uint64, tag = "2")]
    pub start: u64,
    /// The driver that has or last had the instance. Empty if it was never handed to a driver.
    #[prost(string, tag = "3")]
    pub driver: String,
    /// Allocated ports by name. They stay reserved until the instance is removed.
    #[prost(btree_map = "string, uint32", tag = "4")]
    pub ports: BTreeMap<String, u32>,
    /// The `Order.volume` of the latest start.
    #[prost(uint64, tag = "5")]
    pub volume: u64,
    /// The devices of the latest start. They are free once it no longer runs.
    #[prost(message, repeated, tag = "6")]
    pub devices: Vec<Device>,
    /// Whether hooks or role probes may have run, which must not outlive the instance.
    #[prost(bool, tag = "7")]
    pub has_commands: bool,
    /// The digest of the latest start's template, whose files it may still be running.
    #[prost(fixed64, tag = "8")]
    pub template: u64,
    #[prost(message, required, tag = "9")]
    pub attempts: Attempts,
}

/// Why assignments were rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AssignmentError {
    /// The fencing token is lower than the stored one.
    #[error("stale fencing token: this host has newer assignments")]
    Stale,
    /// Another cluster uses the same key space for a different service. Applying its assignments would remove
    /// the existing service's instances.
    #[error("key space is in use by service {0}; check that all controllers are in the same cluster")]
    OtherService(String),
    /// The sender is not the cluster that assigned the service, and has not been restored since.
    #[error("key space is in use by a service of another cluster; see `holdfast host orphans`")]
    OtherCluster,
    /// A required field is missing or invalid.
    #[error("malformed assignments: {0}")]
    Malformed(&'static str),
}

impl Service {
    /// Atomically replaces the assignments.
    pub fn apply(&mut self, cluster: u64, message: HostOrders) -> Result<(), AssignmentError> {
        let fence = message
            .fence
            .ok_or(AssignmentError::Malformed("missing fencing token"))?;
        if self.is_assigned() && cluster != self.cluster && fence.restore_epoch <= self.fence.restore_epoch {
            // A cluster that was never restored may reuse a key space of which nothing is left.
            if !self.is_tombstone() || fence.restore_epoch > 1 {
                return Err(AssignmentError::OtherCluster);
            }
            *self = Service::default();
        }
        if injected_bug::is_enabled(InjectedBug::FenceIgnored) {
            self.fence = fence;
        }
        if fence_key(&fence) < fence_key(&self.fence) {
            return Err(AssignmentError::Stale);
        }
        let is_other = (&self.namespace, &self.name) != (&message.namespace, &message.name);
        if self.is_assigned() && !self.is_tombstone() && is_other {
            return Err(AssignmentError::OtherService(format!(
                "{}/{}",
                self.namespace, self.name
            )));
        }
        let mut assignments = BTreeMap::new();
        for assignment in message.orders {
            let start = StartId::new(fence.restore_epoch, assignment.incarnation);
            let start = start.ok_or(AssignmentError::Malformed("invalid incarnation"))?;
            if assignment.launch.is_none() {
                return Err(AssignmentError::Malformed("missing launch spec"));
            }
            assignments.insert(assignment.instance, (start, assignment));
        }
        let is_restored = fence.restore_epoch != self.fence.restore_epoch;
        for (id, instance) in &mut self.instances {
            if !assignments.contains_key(id) {
                instance.assignment = None;
            }
        }
        for (id, (start, assignment)) in assignments {
            self.instances
                .entry(id)
                .or_default()
                .assign(start, assignment, is_restored);
        }
        self.track_directories();
        self.erase = message.erase;
        self.groups = message.groups;
        self.listeners = message.listeners;
        self.cluster = cluster;
        self.fence = fence;
        self.namespace = message.namespace;
        self.name = message.name;
        Ok(())
    }

    /// Marks the service as deleted. Only assignments from a later restore epoch can override this, as sent
    /// by a cluster restored from before the deletion.
    pub fn mark_deleted(&mut self) {
        self.fence.owner_epoch = u64::MAX;
        self.fence.generation = u64::MAX;
        self.unassign();
    }

    /// Stops all instances, and keeps their data.
    pub fn unassign(&mut self) {
        self.erase = Vec::new();
        self.groups = Vec::new();
        self.listeners = Vec::new();
        for instance in self.instances.values_mut() {
            instance.assignment = None;
        }
    }

    /// Returns whether the cluster that assigned the service has deleted it. Older agents also left
    /// tombstones for services of unknown origin, which have no name.
    pub fn is_deleted(&self) -> bool {
        self.fence.generation == u64::MAX && !self.name.is_empty()
    }

    /// Returns whether the service is deleted and nothing of it is left on the host.
    pub fn is_tombstone(&self) -> bool {
        self.fence.generation == u64::MAX
            && self.instances.is_empty()
            && self.directories.is_empty()
            && !self.has_shared
    }

    /// Records the directory of each instance, and who uses it.
    pub fn track_directories(&mut self) {
        for (id, instance) in &self.instances {
            self.directories.entry(instance.directory(*id)).or_default();
            if let Some((order, id)) = instance.assignment.as_ref().zip(instance.assigned_directory()) {
                let group = order.group.as_ref();
                let directory = self.directories.entry(id).or_default();
                directory.ordinal = order.ordinal;
                directory.component = group.map(|group| group.component.clone()).unwrap_or_default();
                directory.shard = group.map_or(0, |group| group.shard);
            }
        }
    }

    /// Returns the directories that an instance is assigned to or may still be running in.
    pub fn used_directories(&self) -> BTreeSet<u64> {
        let each = self.instances.iter();
        let used =
            each.flat_map(|(id, instance)| [Some(instance.directory(*id)), instance.assigned_directory()]);
        used.flatten().collect()
    }

    /// Returns whether a directory must be erased once no instance uses it.
    pub fn must_erase(&self, id: u64) -> bool {
        if injected_bug::is_enabled(InjectedBug::ErasedByOmission) {
            return true;
        }
        self.is_deleted() || self.erase.contains(&id)
    }

    /// Returns the directories that were to be erased and no longer exist.
    pub fn erased(&self) -> Vec<u64> {
        let ids = self.erase.iter().copied();
        ids.filter(|id| !self.directories.contains_key(id)).collect()
    }

    /// Returns the CPU millicores and memory bytes requested by the instances that should be running.
    pub fn requested_resources(&self) -> (u64, u64) {
        let assignments = self
            .instances
            .values()
            .filter_map(|instance| instance.assignment.as_ref());
        let launches = assignments
            .filter(|assignment| assignment.runs)
            .filter_map(|assignment| assignment.launch.as_ref());
        launches.fold((0, 0), |(cpu_milli, memory_bytes), launch| {
            let cpu_milli = launch.cpu_milli.saturating_add(cpu_milli);
            (cpu_milli, launch.memory_bytes.saturating_add(memory_bytes))
        })
    }

    /// Returns the view of an instance's own group.
    pub fn group_of(&self, instance: &Instance) -> Option<&GroupView> {
        let group = instance.assignment.as_ref()?.group.as_ref()?;
        self.groups
            .iter()
            .find(|view| (&view.component, view.shard) == (&group.component, group.shard))
    }

    /// Returns whether the assignments name an instance as its group's primary.
    pub fn is_primary(&self, instance: &Instance) -> bool {
        let both = self.group_of(instance).zip(instance.assignment.as_ref());
        both.is_some_and(|(view, order)| view.primary == order.instance)
    }

    /// Returns the port that an instance drains before a shutdown. A primary serves until it has handed over.
    pub fn shutdown_drain_port(&self, instance: &Instance) -> Option<u32> {
        let port = instance
            .launch()?
            .ports
            .first()
            .filter(|_| !self.is_primary(instance))?;
        instance.ports.get(&port.name).copied()
    }

    /// Returns whether this host has ever received assignments for the service.
    pub fn is_assigned(&self) -> bool {
        self.cluster != 0
    }
}

impl Instance {
    /// Returns the assigned launch spec.
    pub fn launch(&self) -> Option<&Launch> {
        self.assignment.as_ref()?.launch.as_ref()
    }

    /// Returns the secrets that the assigned start refers to.
    pub fn secrets(&self) -> &[SecretRef] {
        self.launch().map_or(&[], |launch| &launch.secrets)
    }

    /// Returns the directory of the latest start of this instance, whose id is `id`.
    pub fn directory(&self, id: u64) -> u64 {
        if self.volume == 0 { id } else { self.volume }
    }

    /// Returns the directory of the assigned start.
    pub fn assigned_directory(&self) -> Option<u64> {
        let order = self.assignment.as_ref()?;
        Some(if order.volume == 0 {
            order.instance
        } else {
            order.volume
        })
    }

    /// Returns whether a sandbox needs a volume. Only a Kubernetes site is told which instances can do without.
    pub fn needs_volume(&self) -> bool {
        let order = self.assignment.as_ref();
        self.driver != KUBERNETES || order.is_some_and(|order| order.stateful || order.volume != 0)
    }

    /// Returns whether the current start is one of the agent's that the assignment does not know yet.
    pub fn has_outrun_assignment(&self) -> bool {
        let assigned = self.assignment.as_ref().map(|order| order.incarnation);
        assigned.is_some_and(|assigned| assigned < StartId(self.start).incarnation())
    }

    /// Returns the port whose connections are being drained.
    pub fn drain_port(&self) -> Option<u32> {
        let name = &self.assignment.as_ref()?.drain_port;
        self.ports.get(name).copied().filter(|_| !name.is_empty())
    }

    fn assign(&mut self, start: StartId, assignment: Order, is_restored: bool) {
        let is_outrun = self.attempts.is_local
            && self.assignment.is_some()
            && start.incarnation() < StartId(self.start).incarnation();
        let is_same_start = (is_outrun && !is_restored) || self.is_same_start(start, &assignment);
        if !is_same_start {
            self.start = start.0;
            self.attempts = Attempts::default();
        }
        // A different start that may still be running keeps its directory until the next launch.
        if self.driver.is_empty() || (is_same_start && self.assignment.is_none()) {
            self.volume = assignment.volume;
        }
        let group = assignment.group.as_ref();
        self.has_commands |= group.is_some_and(|group| group.roles.is_some() || !group.hooks.is_empty());
        self.assignment = Some(assignment);
    }

    /// Returns whether the assigned start is the one already recorded. A restored cluster may reuse an
    /// incarnation for a different start. Across a restore, the start is the same only if the instance is
    /// still assigned and its launch spec and volume are unchanged.
    fn is_same_start(&self, start: StartId, assignment: &Order) -> bool {
        let known = StartId(self.start);
        let same = |old: &Order| old.launch == assignment.launch && old.volume == assignment.volume;
        known.incarnation() == start.incarnation()
            && (known.restore_epoch() == start.restore_epoch() || self.assignment.as_ref().is_some_and(same))
    }
}

/// Returns a fencing token in the form in which tokens are compared.
pub fn fence_key(fence: &Fence) -> (u64, u64, u64) {
    (fence.restore_epoch, fence.owner_epoch, fence.generation)
}

#[cfg(test)]
mod tests;
