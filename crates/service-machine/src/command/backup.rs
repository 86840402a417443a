//! The commands that start a backup or a restore.

use crate::GroupId;

/// See [`super::Change::StartBackup`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct StartBackup {
    /// Whether no user has requested it. Set only from [`crate::backup::STREAMS_BACKUPS`] on.
    #[prost(bool, tag = "1")]
    pub is_scheduled: bool,
}

/// See [`super::Change::StartRestore`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct StartRestore {
    #[prost(string, tag = "1")]
    pub backup: String,
    /// See [`crate::Spec::restore_to_wall_ms`].
    #[prost(uint64, tag = "2")]
    pub to_wall_ms: u64,
    /// The backup's parts. That of a volume has no component, and its ordinal as the shard.
    #[prost(message, repeated, tag = "3")]
    pub parts: Vec<GroupId>,
    /// Unless it is 0, the command applies only to data that [is lost](crate::backup::is_lost) with the hosts up to this id.
    #[prost(uint64, tag = "4")]
    pub last_lost_host: u64,
}
