//! Starts backups, and restores in place.

use std::collections::{BTreeMap, BTreeSet};

use super::{Edit, allocated};
use crate::backup::{Restore, SCHEDULED, is_lost};
use crate::command::{StartBackup, StartRestore};
use crate::group::BACKUP_OPERATION;
use crate::workload::hook;
use crate::{
    Desired, Family, Instance, InstanceState, Operation, OperationState, Spec, Volume, instance_name, read,
};
use machine::apply::{CommandError, refusal};
use machine::outcome::{CommandResult, Empty, RefusalKind};

fn refuse(text: impl Into<String>) -> CommandError {
    refusal(RefusalKind::Stale, text.into()).into()
}

impl Edit<'_, '_> {
    pub(super) fn start_backup(&mut self, request: StartBackup) -> Result<CommandResult, CommandError> {
        if !self.desired_spec()?.can_back_up() {
            return Err(refuse("no component of the service has a `dump` hook"));
        }
        if self.service.desired() != Desired::Running {
            return Err(refuse("cannot back up a service that is not running"));
        }
        if let Some(open) = self.open_backup()? {
            return Ok(allocated(open.id, 0));
        }
        let number = self.service.last.operation + 1;
        let id = self.new_operation(Operation {
            kind: BACKUP_OPERATION.to_owned(),
            token: format!("{BACKUP_OPERATION}-{number}"),
            target: format!("{}-{number}", utc_timestamp(self.context.state.wall_ms)),
            data: if request.is_scheduled { SCHEDULED } else { &[] }.into(),
            ..Operation::default()
        })?;
        Ok(allocated(id, 0))
    }

    fn open_backup(&self) -> Result<Option<Operation>, CommandError> {
        let mut operations = read::operations(&self.context.overlay, self.space)?.into_iter();
        Ok(operations.find(|existing| existing.is_open(BACKUP_OPERATION)))
    }

    /// Makes the first instances of a new service without components load the backup that its spec names.
    pub(super) fn load_volumes(&mut self, spec: &Spec) {
        if spec.has_plain_volumes() && !spec.restore_from.is_empty() {
            self.service.restore = Some(Restore {
                backup: spec.restore_from.clone(),
                started_wall_ms: self.context.state.wall_ms,
                first_instance: self.service.last.instance + 1,
                ordinals: (0..spec.scaling.min).collect(),
                ..Restore::default()
            });
        }
    }

    /// Ends the load of a volume once its instance has run.
    pub(super) fn finish_load(&mut self, instance: &Instance) {
        if let Some(restore) = &mut self.service.restore
            && instance.has_run
        {
            restore.ordinals.retain(|ordinal| *ordinal != instance.ordinal);
        }
    }

    /// Removes the groups and instances whose data the backup has. The planner creates the groups again, as for a new service.
    pub(super) fn start_restore(&mut self, request: &StartRestore) -> Result<CommandResult, CommandError> {
        self.check_not_deleted()?;
        let spec = self.desired_spec()?;
        let loading: BTreeSet<&str> = request.parts.iter().map(|part| part.component.as_str()).collect();
        let replaced = replaced_components(&spec, &loading)?;
        let mut instances = read::instances(&self.context.overlay, self.space)?;
        instances.retain(|instance| replaced.contains(instance.component.as_str()));
        check_replaceable(&instances, &loading, request.last_lost_host)?;

        let mut restore = Restore {
            backup: request.backup.clone(),
            to_wall_ms: request.to_wall_ms,
            started_wall_ms: self.context.state.wall_ms,
            first_instance: self.service.last.instance + 1,
            term: self.service.restore.as_ref().map_or(0, |earlier| earlier.term),
            ..Restore::default()
        };
        for group in read::groups(&self.context.overlay, self.space)? {
            if replaced.contains(group.id.component.as_str()) {
                restore.term = restore.term.max(group.replication.term);
                self.remove(group.id.key());
            }
        }
        for instance in &instances {
            self.retire(instance);
        }
        if spec.components.is_empty() {
            restore.ordinals = request.parts.iter().map(|part| part.shard).collect();
            let mut created = BTreeMap::new();
            for part in &request.parts {
                let new = Instance {
                    ordinal: part.shard,
                    version: self.service.version,
                    restarts: self.service.restarts,
                    pinned: true,
                    text: format!("loads backup {}", request.backup),
                    ..Instance::default()
                };
                self.update_instance(&mut created, &new)?;
            }
        } else {
            restore.components = loading.into_iter().map(str::to_owned).collect();
        }
        if let Some(open) = self.open_backup()? {
            self.put_operation(&Operation {
                state: OperationState::Failed.into(),
                text: "the service was restored during the backup".to_owned(),
                ..open
            })?;
        }
        self.record_event(0, "", "", &format!("restoring backup {}", request.backup));
        self.service.restore = Some(restore);
        Ok(CommandResult::Empty(Empty {}))
    }

    /// Deletes an instance's records, and retains its volume.
    fn retire(&mut self, instance: &Instance) {
        self.remove(Family::Instance.key(instance.id));
        self.remove(Family::Endpoint.key(instance.id));
        if let Some(id) = instance.volume_id().filter(|_| instance.has_pinned_data()) {
            let now_ms = self.context.clock_ms();
            let volume = Volume {
                id,
                component: instance.component.clone(),
                shard: instance.shard,
                ordinal: instance.ordinal,
                since_ms: now_ms,
                written_ms: now_ms,
                stateful: true,
                restore_epoch: self.service.restore_epoch,
                version: instance.version,
                ..Volume::default()
            };
            self.put(id.key(), &volume);
        }
    }
}

/// The components that load a backup, and those of their recipes that only coordinate them, such as Sentinels.
fn replaced_components<'a>(
    spec: &'a Spec,
    loading: &BTreeSet<&'a str>,
) -> Result<BTreeSet<&'a str>, CommandError> {
    let loads = |name: &str| match name {
        "" => spec.has_plain_volumes(),
        name => spec
            .part(name)
            .is_some_and(|part| part.hooks.contains_key(hook::LOAD)),
    };
    match loading.iter().find(|name| !loads(name)) {
        Some(&"") => {
            return Err(refuse(
                "the backup has volumes, and the service has no `volume` of its own",
            ));
        }
        Some(name) => {
            return Err(refuse(format!(
                "the service has no component {name} with a `load` hook"
            )));
        }
        None => {}
    }
    let coordinates =
        |name: &&str| !loads(name) && spec.part(name).is_some_and(|part| part.launch.origin.is_some());
    let coordinators = spec.needed_to_load().into_iter().filter(coordinates);
    Ok(coordinators.chain(loading.iter().copied()).collect())
}

/// An instance that is still running may have writes that are not archived yet.
fn check_replaceable(
    instances: &[Instance],
    loading: &BTreeSet<&str>,
    last_lost_host: u64,
) -> Result<(), CommandError> {
    if last_lost_host != 0 {
        let with_data = instances
            .iter()
            .filter(|instance| loading.contains(instance.component.as_str()));
        return if is_lost(with_data, last_lost_host) {
            Ok(())
        } else {
            Err(refuse("the service's data is not lost"))
        };
    }
    let is_running = |instance: &&Instance| instance.may_run() && instance.state() != InstanceState::Lost;
    match instances.iter().find(is_running) {
        Some(running) => Err(refuse(format!(
            "{} has not stopped; pause the service first",
            instance_name(running)
        ))),
        None => Ok(()),
    }
}

/// Formats a time as `YYYYMMDDTHHMMSSZ`.
fn utc_timestamp(wall_ms: u64) -> String {
    let mut day = wall_ms / 86_400_000;
    let second = wall_ms / 1000 % 86_400;
    let mut year = 1970_u64;
    let mut month = 1;
    while year < 9999 {
        let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
        let days = [
            31,
            28 + u64::from(is_leap),
            31,
            30,
            31,
            30,
            31,
            31,
            30,
            31,
            30,
            31,
        ][month - 1];
        if day < days {
            break;
        }
        day -= days;
        (year, month) = if month == 12 {
            (year + 1, 1)
        } else {
            (year, month + 1)
        };
    }
    let hour = second / 3600;
    let minute = second / 60 % 60;
    let second = second % 60;
    format!("{year}{month:02}{:02}T{hour:02}{minute:02}{second:02}Z", day + 1)
}

#[cfg(test)]
mod tests {
    #[test]
    fn timestamps_follow_the_calendar() {
        assert_eq!(super::utc_timestamp(0), "19700101T000000Z");
        assert_eq!(super::utc_timestamp(1_709_251_199_000), "20240229T235959Z");
    }
}
