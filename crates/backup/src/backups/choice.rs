//! Selects the backup from which a service is restored to a time.

use proto::v1;
use service_machine::workload::END_OF_ARCHIVE;

/// How close to a time a backup gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorePoint {
    /// The value for `Spec.restore_to_wall_ms`.
    pub replay_to_ms: u64,
    /// The moment whose data that yields, in the part that is furthest behind.
    pub wall_ms: u64,
}

/// The newest of these backups, which are listed oldest first, that was complete at a time.
pub fn base_backup(backups: &[v1::Backup], wall_ms: u64) -> Option<&v1::Backup> {
    let mut backups = backups.iter();
    backups.rfind(|backup| backup.complete && backup.finished_wall_ms <= wall_ms)
}

/// How close a backup from `Backups.Get` gets to a later time. If all its archives end before that, they are replayed to
/// their ends.
pub fn restore_point(backup: &v1::Backup, wall_ms: u64) -> RestorePoint {
    let is_archived = |part: &v1::BackupPart| !part.archive_from.is_empty();
    let end_ms = |part: &v1::BackupPart| part.archive_end_wall_ms.max(backup.started_wall_ms);
    let archive_end_ms = backup
        .parts
        .iter()
        .filter(|part| is_archived(part))
        .map(end_ms)
        .max();
    RestorePoint {
        replay_to_ms: match archive_end_ms {
            None => 0,
            Some(end_ms) if wall_ms <= end_ms => wall_ms,
            Some(_) => END_OF_ARCHIVE,
        },
        wall_ms: backup.parts.iter().map(end_ms).min().unwrap_or(0).min(wall_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_gets_as_close_to_its_time_as_the_archive_allows() {
        let backup = |started_wall_ms: u64, archive_end_wall_ms: u64| v1::Backup {
            complete: true,
            started_wall_ms,
            finished_wall_ms: started_wall_ms + 1,
            parts: vec![v1::BackupPart {
                archive_from: if archive_end_wall_ms > 0 { "first" } else { "" }.to_owned(),
                archive_end_wall_ms,
                ..Default::default()
            }],
            ..Default::default()
        };
        let backups = [backup(10, 0), backup(20, 30)];
        let found = [10, 15, 25, 35, u64::MAX].map(|wall_ms| {
            let point = restore_point(base_backup(&backups, wall_ms)?, wall_ms);
            Some((point.replay_to_ms, point.wall_ms))
        });
        let latest = Some((END_OF_ARCHIVE, 30));
        assert_eq!(found, [None, Some((0, 10)), Some((25, 25)), latest, latest]);
    }
}
