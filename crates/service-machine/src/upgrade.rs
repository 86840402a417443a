//! The record of an upgrade of a group's data. docs/design/recipes.md explains its steps.

/// One attempt to bring a group's data to its component's [`super::Spec::data_version`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Upgrade {
    /// The version of the service that asks for it.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The [`super::Service::restarts`] that goes with `version`.
    #[prost(uint64, tag = "2")]
    pub restarts: u64,
    #[prost(enumeration = "UpgradePhase", tag = "3")]
    pub phase: i32,
    /// The instances whose `upgrade_check` has succeeded.
    #[prost(uint64, repeated, tag = "4")]
    pub checked: Vec<u64>,
    /// While it waits for a backup, the id of the last operation that is too old for that.
    #[prost(uint64, tag = "5")]
    pub after_backup: u64,
    /// Why it has failed.
    #[prost(string, tag = "6")]
    pub failure: String,
}

/// The steps of an upgrade, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum UpgradePhase {
    /// Each member runs `upgrade_check`.
    Checking = 0,
    /// The old data is backed up.
    BackingUp = 1,
    /// All members are fenced, and the primary runs `upgrade`.
    Converting = 2,
    /// The point of no return is committed, and the replicas copy the primary.
    Copying = 3,
    /// The new data is backed up.
    BackingUpAgain = 4,
    /// It has ended before the point of no return, and the group has its old data.
    Failed = 5,
}

impl Upgrade {
    /// Whether it needs a backup that is newer than the operation `last_backup`.
    pub fn wants_backup(&self, last_backup: u64) -> bool {
        matches!(
            self.phase(),
            UpgradePhase::BackingUp | UpgradePhase::BackingUpAgain
        ) && last_backup <= self.after_backup
    }
}
