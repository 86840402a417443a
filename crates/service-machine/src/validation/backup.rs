//! Validation of a spec's backup policy, and of the backup that it is restored from.

use super::ValidationErrors;
use super::workload::is_name;
use crate::spec::Spec;
use crate::workload::hook;

const BACKUP_INTERVAL_MIN_MS: u64 = 10_000;

impl Spec {
    pub(super) fn validate_backups(&self, errors: &mut ValidationErrors) {
        if let Some(backup) = &self.backup {
            errors.require(
                self.can_back_up() || backup.off,
                "backup",
                "requires a `volume`, or a component with a `dump` hook",
            );
            let is_valid = backup.every_ms == 0 || backup.every_ms >= BACKUP_INTERVAL_MIN_MS;
            errors.require(is_valid, "backup.every", "must be at least 10s");
            errors.require(
                backup.drill_every == 0 || self.has_hook(hook::LOAD),
                "backup.drill_every",
                "requires a component with a `load` hook",
            );
        }
        if !self.restore_from.is_empty() {
            errors.require(
                self.has_hook(hook::LOAD) || self.has_plain_volumes(),
                "restore_from",
                "requires a `volume`, or a component with a `load` hook",
            );
            let parts: Vec<&str> = self.restore_from.split('/').collect();
            let is_valid = parts.len() == 3 && parts.iter().all(|part| is_name(part, "._-"));
            errors.require(is_valid, "restore_from", "must be NAMESPACE/SERVICE/ID");
        }
    }
}
