//! Volumes: the data directories of instances.
//!
//! An attached volume has no record of its own, because its instance already says where it is. A record exists
//! from the time the instance leaves the directory until the host confirms that it has been erased.

use bytes::Bytes;
use types::limits;

use super::record::Instance;
use super::spec::Spec;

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
}
