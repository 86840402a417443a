//! Compacts history by age and revision count, and deletes the compacted records in small steps between other
//! writes.

use machine::command::{Body, Compact, CompactStep};
use machine::record::kv;
use machine::{Command, View, ViewError};
use types::limits::COMPACT_STEP_RECORDS;

use super::internal_command;

/// Records in the smallest step. Deleting one costs as much as a put, and client requests wait during a step.
const MIN_STEP_RECORDS: usize = 200;
/// The backlog at which steps reach their maximum size.
const MAX_BACKLOG_BYTES: u64 = 256 << 20;

/// Returns one step for each key space that still has compacted records.
pub(crate) fn steps(view: &dyn View) -> Result<Vec<Command>, ViewError> {
    let step = |space| {
        let records = step_records(&kv::namespace(view, space)?) as u32;
        Ok(internal_command(
            space,
            Body::CompactStep(CompactStep { records }),
        ))
    };
    kv::compaction_pending(view)?.into_iter().map(step).collect()
}

/// Sizes a step in proportion to the backlog, so that it is no larger than necessary to keep up with writers.
/// See `docs/design/state-machine.md`.
fn step_records(namespace: &kv::Namespace) -> usize {
    if namespace.deleted || namespace.restoring().is_some() {
        return COMPACT_STEP_RECORDS;
    }
    let up_to = |revision: i64| (revision - namespace.cursor_revision).max(1) as u128;
    let history_bytes = u128::from(namespace.total_bytes.saturating_sub(namespace.live_bytes));
    // The estimate assumes that all revisions have the same size.
    let backlog_bytes = history_bytes * up_to(namespace.compact_revision) / up_to(namespace.revision);
    // The backlog counts against the quota, so steps grow sooner when little of the quota is left.
    let free_bytes = namespace.quota_bytes().saturating_sub(namespace.total_bytes);
    let threshold_bytes = u128::from((free_bytes / 4).clamp(1, MAX_BACKLOG_BYTES));
    let records = COMPACT_STEP_RECORDS as u128 * backlog_bytes.min(threshold_bytes) / threshold_bytes;
    MIN_STEP_RECORDS.max(records as usize)
}

/// Returns the compactions that the retention settings currently require.
pub(crate) fn automatic(view: &dyn View, clock_ms: u64) -> Result<Vec<Command>, ViewError> {
    let targets = kv::auto_compaction_targets(view, clock_ms)?;
    Ok(targets
        .into_iter()
        .map(|(space, revision)| internal_command(space, Body::Compact(Compact { revision })))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_size_grows_with_backlog() {
        // (MiB of history in 1,000 revisions, compacted revisions, namespace deleted, expected records)
        let cases = [
            (0, 0, false, 200),
            (256, 50, false, 200),
            (256, 500, false, 1000),
            (5120, 50, false, 2000),
            (5120, 1, false, 200),
            // Close to the quota of 8 GiB.
            (7160, 1, false, 2000),
            (1, 1, true, 2000),
        ];
        for (history_mib, compacted, deleted, records) in cases {
            let namespace = kv::Namespace {
                cursor_revision: 7000,
                compact_revision: 7000 + compacted,
                revision: 8000,
                live_bytes: 1 << 30,
                total_bytes: (1 << 30) + (history_mib << 20),
                deleted,
                ..kv::Namespace::default()
            };
            assert_eq!(step_records(&namespace), records, "{namespace:?}");
        }
    }
}
