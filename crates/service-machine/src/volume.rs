//! Volumes: the data directories of instances, and the rules that keep changes from abandoning them.
//!
//! An attached volume has no record of its own, because its instance already says where it is. A record exists
//! from the time the instance leaves the directory until the host confirms that it has been erased.

use std::collections::BTreeMap;

use bytes::Bytes;
use types::limits;

use super::record::Instance;
use super::records::instance_name;
use super::spec::{Mode, Spec};
use super::state::InstanceState;
use super::workload::hook;

/// The key range of all [`Volume`] records: inclusive start, exclusive end.
pub const VOLUMES: (&[u8], &[u8]) = (b"volume/", b"volume0");

/// Identifies a volume within its service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct VolumeId {
    #[prost(uint64, tag = "1")]
    pub host: u64,
    /// Id of the instance that created the directory.
    #[prost(uint64, tag = "2")]
    pub directory: u64,
}

impl VolumeId {
    /// The key of the volume's record.
    pub fn key(self) -> Bytes {
        format!("volume/{:016x}/{:016x}", self.host, self.directory).into()
    }

    /// Parses the form that [`Display`](std::fmt::Display) writes.
    pub fn parse(text: &str) -> Option<VolumeId> {
        let (host, directory) = text.split_once('-')?;
        Some(VolumeId {
            host: host.parse().ok()?,
            directory: directory.parse().ok()?,
        })
    }
}

impl std::fmt::Display for VolumeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.host, self.directory)
    }
}

/// A data directory that no instance uses.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Volume {
    #[prost(message, required, tag = "1")]
    pub id: VolumeId,
    /// `component`, `shard` and `ordinal` are those of its last instance.
    #[prost(string, tag = "2")]
    pub component: String,
    #[prost(uint32, tag = "3")]
    pub shard: u32,
    #[prost(uint32, tag = "4")]
    pub ordinal: u32,
    /// Whether its host has been instructed to erase it.
    #[prost(bool, tag = "5")]
    pub released: bool,
    /// Partition clock at which its retention period began.
    #[prost(uint64, tag = "6")]
    pub since_ms: u64,
    /// Partition clock at which the record was last written.
    #[prost(uint64, tag = "7")]
    pub written_ms: u64,
    /// Whether it belonged to a stateful service.
    #[prost(bool, tag = "8")]
    pub stateful: bool,
    /// Whether the next instance with its ordinal takes it over, as after scaling down and up again.
    #[prost(bool, tag = "9")]
    pub reusable: bool,
    /// The [`super::Service::restore_epoch`] in which its retention period began.
    #[prost(uint64, tag = "10")]
    pub restore_epoch: u64,
    /// The version of its last instance. It is 0 if that is unknown, and below cluster version 14.
    #[prost(uint64, tag = "11")]
    pub version: u64,
}

impl Volume {
    /// Partition clock at which the retention period ends under the service's `spec`; `None` for never.
    pub fn expires_ms(&self, spec: &Spec) -> Option<u64> {
        let part = spec.part(&self.component);
        let retain_ms = match part.and_then(|part| part.volume.as_ref()) {
            Some(policy) => policy.retain_ms?,
            None if self.stateful => return None,
            None => {
                let configured = part.and_then(|part| part.retain_data_ms);
                configured.unwrap_or(limits::RETAIN_DATA_MS)
            }
        };
        Some(self.since_ms.saturating_add(retain_ms))
    }
}

impl Instance {
    /// The volume that the instance uses; `None` until it has a host.
    pub fn volume_id(&self) -> Option<VolumeId> {
        Some(VolumeId {
            host: self.assigned_host()?,
            directory: self.inherited_directory().unwrap_or(self.id),
        })
    }

    /// Whether the instance is stateful and its volume may hold data.
    pub fn has_pinned_data(&self) -> bool {
        self.pinned && (self.has_run || self.inherited_directory().is_some())
    }

    /// Whether removing the instance would abandon the only copy of its data. `spec` is that of its component,
    /// and `others` may include instances of other groups.
    pub fn has_only_copy<'a>(&self, spec: &Spec, others: impl IntoIterator<Item = &'a Instance>) -> bool {
        let has_copy = |other: &Instance| {
            let is_peer =
                other.id != self.id && (&other.component, other.shard) == (&self.component, self.shard);
            is_peer && other.holds_ordinal() && other.state() == InstanceState::Ready
        };
        self.has_pinned_data() && !(spec.is_replicated() && others.into_iter().any(has_copy))
    }
}

/// A change of a service's desired state.
#[derive(Debug, Clone, Copy)]
pub struct DesiredChange<'a> {
    /// The spec before the change.
    pub old: &'a Spec,
    /// The spec after the change.
    pub new: &'a Spec,
    /// The override of the instance count after the change.
    pub scaled: Option<u32>,
    /// Whether all instances are restarted.
    pub restarts: bool,
    /// Whether an earlier change is still replacing instances, and would continue with the new strategy.
    pub is_updating: bool,
}

impl DesiredChange<'_> {
    /// Describes how the change would abandon the only copy of an instance's data, if it would.
    pub fn abandonment(&self, instances: &[Instance]) -> Option<String> {
        let mut groups: BTreeMap<(&str, u32), Vec<&Instance>> = BTreeMap::new();
        for instance in instances.iter().filter(|instance| instance.holds_ordinal()) {
            let group = groups.entry((&instance.component, instance.shard));
            group.or_default().push(instance);
        }
        groups.into_values().find_map(|group| {
            let with_data = group.iter().filter(|instance| instance.has_pinned_data());
            let last = with_data.max_by_key(|instance| instance.ordinal)?;
            let action = self.abandoning_action(last, &group)?;
            Some(format!(
                "{action} would abandon the data of {}",
                instance_name(last)
            ))
        })
    }

    fn abandoning_action(&self, instance: &Instance, group: &[&Instance]) -> Option<&'static str> {
        let old = self.old.part(&instance.component)?;
        let Some(new) = self.new.part(&instance.component) else {
            return Some("removing its component");
        };
        let has_shard = |spec: &Spec| {
            let component = spec.component(&instance.component);
            component.is_none_or(|component| instance.shard < component.shards)
        };
        if !has_shard(self.new) {
            let is_emptied = new.hooks.contains_key(hook::SHARD_REMOVE) || !has_shard(self.old);
            return (!is_emptied).then_some("removing a shard without a `shard_remove` hook");
        }
        let count = self.scaled.unwrap_or(new.scaling.min) as usize;
        let has_copies = new.is_replicated() && group.len() > 1 && count > 0;
        let has_new_strategy =
            new.update.mode != old.update.mode || new.update.max_surge > old.update.max_surge;
        let restarts = self.restarts || new.restarts_any(old) || (self.is_updating && has_new_strategy);
        let election = |spec: &Spec| spec.roles.as_ref().map(|roles| roles.election);
        if new.volume.is_none() {
            old.volume.as_ref().map(|_| "removing `volume`")
        } else if election(new).is_some() && election(new) != election(old) && group.len() > 1 {
            Some("electing a primary among instances that have data")
        } else if count < group.len() && !has_copies {
            Some("scaling down")
        } else if restarts && new.update.mode() == Mode::BlueGreen {
            Some("a blue-green update")
        } else {
            (restarts && new.update.max_surge > 0 && !has_copies).then_some("an update with `max_surge`")
        }
    }
}
