//! What is backed up, how often, and which instances load a backup. See docs/design/backups.md.

use types::ClusterVersion;

use crate::group::BACKUP_OPERATION;
use crate::workload::hook;
use crate::{Instance, InstanceState, Operation, ServiceRecords, Spec};

/// The first version with chunks, streaming hooks, backups of volumes and restores in place.
pub const STREAMS_BACKUPS: ClusterVersion = ClusterVersion(16);
/// The interval of the default schedule.
pub const DEFAULT_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// The [`Operation::data`] of a backup that no user has requested, until it ends.
pub const SCHEDULED: &[u8] = b"scheduled";

/// The backup that has last replaced a service's data. Matches `holdfast.v1.ServiceRestore`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Restore {
    #[prost(string, tag = "1")]
    pub backup: String,
    /// See [`Spec::restore_to_wall_ms`].
    #[prost(uint64, tag = "2")]
    pub to_wall_ms: u64,
    #[prost(uint64, tag = "3")]
    pub started_wall_ms: u64,
    /// The first instance that was created for it. That id also names the new generation of the service's archive.
    #[prost(uint64, tag = "4")]
    pub first_instance: u64,
    /// Without components, the ordinals whose volumes are not loaded yet. Each stays until an instance of it has run, so that
    /// the replacement of one that was still loading loads too.
    #[prost(uint32, repeated, tag = "5")]
    pub ordinals: Vec<u32>,
    /// The components whose groups load it.
    #[prost(string, repeated, tag = "6")]
    pub components: Vec<String>,
    /// The highest term of the groups that it has replaced.
    #[prost(uint64, tag = "7")]
    pub term: u64,
}

impl Spec {
    /// Whether the agents back up its instances' volumes as files.
    pub fn has_plain_volumes(&self) -> bool {
        self.components.is_empty() && self.volume.is_some() && !self.external && self.task.is_none()
    }

    /// Whether a backup of it would have a part.
    pub fn can_back_up(&self) -> bool {
        self.has_plain_volumes() || self.has_hook(hook::DUMP)
    }

    /// Whether its file has `backup = false`.
    pub fn declines_backups(&self) -> bool {
        self.backup.as_ref().is_some_and(|policy| policy.off)
    }

    /// Whether an upgrade of its data waits for a backup.
    pub fn backs_up_upgrades(&self) -> bool {
        !self.declines_backups() && (self.backup.is_some() || self.archive_retention_ms().is_some())
    }

    /// The interval between its backups, if they are scheduled. `by_default` says whether the cluster backs up every service.
    pub fn backup_interval_ms(&self, by_default: bool) -> Option<u64> {
        if !self.can_back_up() || self.declines_backups() || self.drill.is_some() {
            return None;
        }
        match self.backup.as_ref().map_or(0, |policy| policy.every_ms) {
            // An archive is useless without base backups.
            0 => (by_default || self.archive_retention_ms().is_some()).then_some(DEFAULT_INTERVAL_MS),
            every_ms => Some(every_ms),
        }
    }
}

impl ServiceRecords {
    /// The backup in progress.
    pub fn open_backup(&self) -> Option<&Operation> {
        let mut operations = self.operations.iter();
        operations.find(|operation| operation.is_open(BACKUP_OPERATION))
    }

    /// The backup that began last.
    pub fn last_backup(&self) -> Option<&Operation> {
        let mut operations = self.operations.iter();
        operations.rfind(|operation| operation.kind == BACKUP_OPERATION)
    }

    /// The backup that the first groups of a component load, and the time to which they replay its archive.
    pub fn backup_to_load(&self, component: &str) -> Option<(&str, u64)> {
        match &self.service.restore {
            Some(restore) if restore.components.iter().any(|name| name == component) => {
                Some((&restore.backup, restore.to_wall_ms))
            }
            _ => {
                let spec = self.spec().filter(|spec| !spec.restore_from.is_empty())?;
                Some((&spec.restore_from, spec.restore_to_wall_ms))
            }
        }
    }

    /// The restore that has to fill an instance's volume before its first start.
    pub fn volume_to_load(&self, instance: &Instance) -> Option<&Restore> {
        let restore = self.service.restore.as_ref()?;
        let is_loading = restore.ordinals.contains(&instance.ordinal) && !instance.has_run;
        is_loading.then_some(restore)
    }

    /// Whether an instance is still loading its volume, which a backup would lack.
    pub fn is_loading_volumes(&self) -> bool {
        let mut instances = self.instances.iter();
        instances.any(|instance| instance.holds_ordinal() && self.volume_to_load(instance).is_some())
    }

    /// The instances whose volumes are the parts of a backup, in a service without components.
    pub fn volumes_to_back_up(&self) -> impl Iterator<Item = &Instance> {
        let instances = self.instances.iter();
        instances.filter(|instance| instance.holds_ordinal() && instance.has_pinned_data())
    }

    /// The generation of the archive that the service's groups write.
    pub fn archive_generation(&self) -> u64 {
        let restore = self.service.restore.as_ref();
        restore.map_or(0, |restore| restore.first_instance)
    }
}

/// Whether the data of these instances was lost with the hosts whose ids are at most `last_lost_host`, and nothing has replaced it.
pub fn is_lost<'a>(mut instances: impl Iterator<Item = &'a Instance> + Clone, last_lost_host: u64) -> bool {
    let was_lost = |instance: &Instance| (1..=last_lost_host).contains(&instance.host);
    let serves = |instance: &Instance| instance.state() == InstanceState::Ready && !was_lost(instance);
    !instances.clone().any(serves)
        && instances.any(|instance| instance.pinned && instance.holds_ordinal() && was_lost(instance))
}
