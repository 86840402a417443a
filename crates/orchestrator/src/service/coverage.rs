//! Says how much of a service's data the repository has, for `holdfast status` and the console.

use node::{KeySpace, ServerError};
use planner::services::ObservedArchive;
use proto::v1;
use service_machine::group::BACKUP_OPERATION;
use service_machine::workload::hook;
use service_machine::{Desired, Family, Health, Instance, Operation, OperationState, Spec};

use super::{Service, view};
use crate::reconciler::lost_data::has_lost_data;
use crate::reconciler::wire::transcode;

/// Time for a backup to be taken, on top of two intervals, before it counts as overdue.
const OVERDUE_MS: u64 = 60 * 60 * 1000;

/// What a service's coverage follows from.
#[derive(Default)]
struct Facts {
    spec: Spec,
    record: service_machine::Service,
    operations: Vec<Operation>,
    /// The status of each instance that archives.
    archives: Vec<ObservedArchive>,
    has_lost_data: bool,
    backs_up_by_default: bool,
    wall_ms: u64,
}

impl Service {
    /// See `ServiceView.coverage`. `view` needs only its record and its specification.
    pub(super) async fn coverage(
        &self,
        space: &KeySpace,
        view: &v1::ServiceView,
    ) -> Result<Option<v1::BackupCoverage>, ServerError> {
        let Some((record, spec)) = view.service.as_ref().zip(view.spec.as_ref()) else {
            return Ok(None);
        };
        let mut parts = spec
            .components
            .iter()
            .filter_map(|component| component.spec.as_ref())
            .chain([spec]);
        if spec.external || spec.drill.is_some() || parts.all(|part| part.volume.is_none()) {
            return Ok(None);
        }
        let spec: Spec = transcode(spec);
        let lost = self
            .core
            .map()
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.lost_hosts);
        let instances: Vec<Instance> = if lost.is_some() || spec.archive_retention_ms().is_some() {
            view::read_family(&self.core, space, Family::Instance).await?
        } else {
            Vec::new()
        };
        let reports = self
            .services
            .hosts
            .instances(space.id.0, &instances)
            .into_values();
        let facts = Facts {
            record: transcode(record),
            operations: view::read_family(&self.core, space, Family::Operation).await?,
            archives: reports.filter_map(|report| report.details.archive).collect(),
            has_lost_data: lost.is_some_and(|lost| has_lost_data(&spec, &instances, lost.last_host)),
            backs_up_by_default: self.services.backs_up_by_default(&self.core),
            wall_ms: self.core.env().clock.wall_ms(),
            spec,
        };
        let failure = facts.failure();
        Ok(Some(v1::BackupCoverage {
            restorable_wall_ms: facts.restorable_ms().unwrap_or(0),
            is_failing: failure.is_some(),
            gap: failure.or_else(|| facts.gap()).unwrap_or_default(),
        }))
    }
}

impl Facts {
    /// The backups of the present data that have ended, newest first.
    fn backups(&self) -> impl Iterator<Item = &Operation> {
        let since_ms = self
            .record
            .restore
            .as_ref()
            .map_or(0, |restore| restore.started_wall_ms);
        self.operations.iter().rev().filter(move |operation| {
            operation.kind == BACKUP_OPERATION
                && operation.state().is_terminal()
                && operation.started_wall_ms >= since_ms
        })
    }

    fn last_complete_ms(&self) -> Option<u64> {
        let mut backups = self.backups();
        Some(
            backups
                .find(|backup| backup.state() == OperationState::Done)?
                .started_wall_ms,
        )
    }

    fn restorable_ms(&self) -> Option<u64> {
        // An instance with a backlog is uploading older files.
        let current = self.archives.iter().filter(|archive| archive.pending <= 1);
        let archived_ms = current.map(|archive| archive.archived_wall_ms).max();
        Some(self.last_complete_ms()?.max(archived_ms.unwrap_or(0)))
    }

    /// What an operator has to repair.
    fn failure(&self) -> Option<String> {
        if self.has_lost_data {
            return Some("its data was lost with its hosts, and no backup has replaced it yet; see `holdfast service backup list`".to_owned());
        }
        if self.record.desired() != Desired::Running {
            return None;
        }
        let status = &self.record.status;
        if let Some(restore) = &self.record.restore
            && self.last_complete_ms().is_none()
            && !matches!(status.health(), Health::Ready | Health::Degraded)
        {
            return Some(format!(
                "it is down until {} is restored: {}",
                restore.backup, status.reason
            ));
        }
        let every_ms = self.spec.backup_interval_ms(self.backs_up_by_default)?;
        if let Some(failed) = self
            .backups()
            .next()
            .filter(|last| last.state() == OperationState::Failed)
        {
            return Some(format!("its last backup failed: {}", failed.text));
        }
        if let Some(failing) = self.archives.iter().find(|archive| !archive.error.is_empty()) {
            return Some(failing.error.clone());
        }
        let due_ms = self
            .last_complete_ms()?
            .saturating_add(every_ms.saturating_mul(2).saturating_add(OVERDUE_MS));
        (self.wall_ms > due_ms).then(|| "its backup is overdue".to_owned())
    }

    /// Why some of its data is not backed up, although nothing has failed.
    fn gap(&self) -> Option<String> {
        let spec = &self.spec;
        let mut components = spec.components.iter();
        // A recipe knows which of its components have data.
        let undumped = components.find(|component| {
            let part = &component.spec;
            part.volume.is_some()
                && !part.hooks.contains_key(hook::DUMP)
                && (part.launch.origin.is_none() || !spec.can_back_up())
        });
        let text = match undumped {
            _ if spec.declines_backups() => "its file has `backup = false`",
            Some(component) => return Some(format!("component {} has no `dump` hook", component.name)),
            None if !spec.can_back_up() => "the volumes of a task are not backed up",
            None if spec.backup_interval_ms(self.backs_up_by_default).is_none() => {
                "no backups are scheduled without `snapshots.repository`"
            }
            None if self.last_complete_ms().is_none() => "it has no complete backup yet",
            None => return None,
        };
        Some(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use service_machine::workload::VolumePolicy;

    use super::*;

    #[test]
    fn a_volume_has_a_recent_backup_or_a_reason() {
        use OperationState::{Done, Failed, Running};
        let day_ms = 24 * OVERDUE_MS;
        let judge = |states: &[OperationState], backs_up_by_default, wall_ms| {
            let backup = |state: &OperationState| Operation {
                kind: BACKUP_OPERATION.to_owned(),
                state: (*state).into(),
                started_wall_ms: 5,
                ..Operation::default()
            };
            let mut facts = Facts {
                operations: states.iter().map(backup).collect(),
                backs_up_by_default,
                wall_ms,
                ..Facts::default()
            };
            facts.spec.volume = Some(VolumePolicy::default());
            (
                facts.restorable_ms(),
                facts.failure().is_some(),
                facts.gap().is_some(),
            )
        };
        assert_eq!(judge(&[], false, 0), (None, false, true));
        assert_eq!(judge(&[Running], true, 0), (None, false, true));
        assert_eq!(
            judge(&[Failed, Done, Running], true, day_ms),
            (Some(5), false, false)
        );
        assert_eq!(
            judge(&[Done, Failed, Running], true, day_ms),
            (Some(5), true, false)
        );
        assert_eq!(judge(&[Done], true, 3 * day_ms), (Some(5), true, false));
    }
}
