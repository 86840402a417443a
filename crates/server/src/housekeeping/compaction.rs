//! History is compacted by age and count, and what was compacted is removed in small steps between other work.

use machine::command::{Body, Compact, CompactStep};
use machine::record::kv;
use machine::{Command, View, ViewError};
use types::limits::COMPACT_STEP_RECORDS;

use super::own;

/// Records of the smallest step. Removing one costs as much as a put, and a node serves nobody meanwhile.
const STEP_RECORDS_LEAST: usize = 200;
/// With so many bytes still to be removed, steps are as large as they may be.
const BEHIND_BYTES: u64 = 256 << 20;

/// One step for each key space with compacted records left.
pub(super) fn steps(view: &dyn View) -> Result<Vec<Command>, ViewError> {
    let step = |space| {
        let records = step_records(&kv::namespace(view, space)?) as u32;
        Ok(own(space, Body::CompactStep(CompactStep { records })))
    };
    kv::compaction_pending(view)?.into_iter().map(step).collect()
}

/// Steps grow with what is left to remove: so they are no larger than it takes to keep up with writers (docs/rfc/0062).
fn step_records(numbers: &kv::Namespace) -> usize {
    if numbers.deleted || numbers.restoring().is_some() {
        return COMPACT_STEP_RECORDS;
    }
    let up_to = |revision: i64| (revision - numbers.cursor_revision).max(1) as u128;
    let history_bytes = u128::from(numbers.total_bytes.saturating_sub(numbers.live_bytes));
    // As if all revisions were alike.
    let left_bytes = history_bytes * up_to(numbers.compact_revision) / up_to(numbers.revision);
    // What is left counts against the quota.
    let room_bytes = numbers.quota_bytes().saturating_sub(numbers.total_bytes);
    let behind_bytes = u128::from((room_bytes / 4).clamp(1, BEHIND_BYTES));
    let records = COMPACT_STEP_RECORDS as u128 * left_bytes.min(behind_bytes) / behind_bytes;
    STEP_RECORDS_LEAST.max(records as usize)
}

/// What retention asks for now.
pub(super) fn automatic(view: &dyn View, clock_ms: u64) -> Result<Vec<Command>, ViewError> {
    let wanted = kv::auto_compact(view, clock_ms)?;
    Ok(wanted
        .into_iter()
        .map(|(space, revision)| own(space, Body::Compact(Compact { revision })))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_grow_with_what_is_left() {
        // MiB of history in a thousand revisions, how many of these are compacted, whether all is to go.
        let cases = [
            (0, 0, false, 200),
            (256, 50, false, 200),
            (256, 500, false, 1000),
            (5120, 50, false, 2000),
            (5120, 1, false, 200),
            // The quota of 8 GiB is near.
            (7160, 1, false, 2000),
            (1, 1, true, 2000),
        ];
        for (history_mib, compacted, deleted, records) in cases {
            let numbers = kv::Namespace {
                cursor_revision: 7000,
                compact_revision: 7000 + compacted,
                revision: 8000,
                live_bytes: 1 << 30,
                total_bytes: (1 << 30) + (history_mib << 20),
                deleted,
                ..kv::Namespace::default()
            };
            assert_eq!(step_records(&numbers), records, "{numbers:?}");
        }
    }
}
