//! Chooses the base backup for a restore to a time, and checks that the archive reaches that time.

use holdfast_client::{ServiceName, ignore_not_found, v1};
use service_machine::group::BACKUP_OPERATION;
use service_machine::workload::END_OF_ARCHIVE;

use super::{LIST_HINT, Session};
use crate::args::timestamp;
use crate::failure::{Failure, Result};
use crate::output::date;

/// How long after a commit the built-in recipes have archived it, with a margin.
const ARCHIVE_DELAY_MS: u64 = 90_000;

/// Parses the value of `--time`.
pub fn parse(text: &str) -> std::result::Result<u64, String> {
    if text == "latest" {
        Ok(END_OF_ARCHIVE)
    } else {
        timestamp(text)
    }
}

/// The name of the service's newest backup that was complete at `wall_ms`, and the time to which its archive is replayed. Those
/// of a namesake, such as a deleted service, count only if it has none of its own.
pub async fn base_backup(session: &Session, service: &str, wall_ms: u64) -> Result<(String, u64)> {
    let service: ServiceName = service
        .parse()
        .map_err(|error| Failure::usage(format!("invalid service {service:?}: {error}")))?;
    let mut backups = session.call(session.cluster.backups(&service)).await?;
    backups.retain(|backup| backup.complete);
    if backups
        .iter()
        .any(|backup| backup.is_own && backup.finished_wall_ms <= wall_ms)
    {
        backups.retain(|backup| backup.is_own);
    }
    let newest = backup::base_backup(&backups, wall_ms);
    // Since a restore in place, the rest of the earlier archive is history that was undone.
    let view = ignore_not_found(session.call(session.cluster.service(&service)).await)?;
    if let Some(restore) = view.and_then(finished_restore)
        && restore.started_wall_ms <= wall_ms
        && newest.is_none_or(|backup| backup.started_wall_ms < restore.started_wall_ms)
    {
        eprintln!("service {service} has no backup since its last restore, so that is repeated");
        return Ok((restore.backup, restore.to_wall_ms));
    }
    if let Some(backup) = newest {
        return Ok((backup.name.clone(), wall_ms));
    }
    let text = match backups.first() {
        Some(oldest) => format!(
            "the earliest time to which {service} can be restored is {}",
            date(oldest.finished_wall_ms)
        ),
        None => format!("service {service} has no backup"),
    };
    Err(Failure::failed(text).with_hint(LIST_HINT))
}

/// The service's last restore in place, if it has served since. One that is failing has undone nothing yet.
fn finished_restore(view: v1::ServiceView) -> Option<v1::ServiceRestore> {
    let restore = view.service?.restore?;
    let is_later_backup = |operation: &v1::Operation| {
        operation.kind == BACKUP_OPERATION && operation.begun_wall_ms >= restore.started_wall_ms
    };
    let is_ready = |instance: &v1::Instance| instance.state() == v1::InstanceState::InstanceReady;
    (view.operations.iter().any(is_later_backup) || view.instances.iter().any(is_ready)).then_some(restore)
}

/// Whether a backup can be restored to a later time.
pub fn has_archive(backup: &v1::Backup) -> bool {
    backup.parts.iter().any(|part| !part.archive_from.is_empty())
}

/// The time up to which every part's archive continues a backup.
fn archive_end_ms(backup: &v1::Backup) -> Option<u64> {
    let archived = backup.parts.iter().filter(|part| !part.archive_from.is_empty());
    archived
        .map(|part| part.archive_end_wall_ms.max(backup.finished_wall_ms))
        .min()
}

/// Whether `wall_ms` has passed so recently that the log of that time may not be archived yet.
pub fn is_being_archived(backup: &v1::Backup, wall_ms: u64, now_ms: u64) -> bool {
    archive_end_ms(backup).is_some_and(|end_ms| end_ms < wall_ms)
        && now_ms
            .checked_sub(wall_ms)
            .is_some_and(|age_ms| age_ms < ARCHIVE_DELAY_MS)
}

/// Checks that a backup and its archive span `wall_ms`, unless that is 0.
pub fn check(backup: &v1::Backup, wall_ms: u64) -> Result {
    let name = &backup.name;
    match archive_end_ms(backup) {
        _ if wall_ms == 0 || wall_ms == END_OF_ARCHIVE => Ok(()),
        None => Err(
            Failure::failed(format!("backup {name} was taken without `archive`"))
                .with_hint("restore it without a time"),
        ),
        Some(_) if wall_ms < backup.finished_wall_ms => {
            let text = format!(
                "backup {name} was completed only at {}",
                date(backup.finished_wall_ms)
            );
            Err(Failure::failed(text).with_hint("name its service instead, which selects an earlier backup"))
        }
        Some(end_ms) if wall_ms > end_ms => {
            let text = format!("the archive of backup {name} ends at {}", date(end_ms));
            Err(Failure::failed(text).with_hint("times are in UTC; --time latest restores all that it has"))
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_must_lie_between_the_backup_and_the_end_of_its_archive() {
        let backup = |archive_from: &str| v1::Backup {
            finished_wall_ms: 10,
            parts: vec![v1::BackupPart {
                archive_from: archive_from.to_owned(),
                archive_end_wall_ms: 20,
                ..Default::default()
            }],
            ..Default::default()
        };
        let accepted = |backup: v1::Backup| {
            [0, 9, 10, 20, 21, END_OF_ARCHIVE].map(|wall_ms| check(&backup, wall_ms).is_ok())
        };
        assert_eq!(accepted(backup("first")), [true, false, true, true, false, true]);
        assert_eq!(accepted(backup("")), [true, false, false, false, false, true]);
    }
}
