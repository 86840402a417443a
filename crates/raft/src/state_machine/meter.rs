//! A view that fails once its reader has done more work than the runtime can afford in one step.

use std::cell::Cell;
use std::ops::ControlFlow;

use bytes::Bytes;
use machine::view::Visit;
use machine::{View, ViewError};
use types::limits::{APPLY_INLINE_MS, APPLY_INLINE_RECORDS};

use super::progress::ApplyProgress;

/// Size of a value that counts as one more record.
const BYTES_PER_RECORD: usize = 1024;
/// Number of records that starting a scan counts as.
const RECORDS_PER_SCAN: usize = 16;
/// Size of a batch that is about as expensive to apply as reading one record and acting on it.
const BATCH_BYTES_PER_RECORD: usize = 64;
/// Number of records between two readings of the clock. Counting records misses slow reads, such as those from
/// disk or across many deleted records.
const RECORDS_PER_CLOCK_CHECK: usize = 16;

/// Counts the records that are read through it.
pub(super) struct Meter<'a> {
    view: &'a dyn View,
    progress: &'a ApplyProgress,
    records: Cell<usize>,
    /// When the clock was first read. The cheapest batches never read it.
    started_ms: Cell<Option<u64>>,
    exhausted: Cell<bool>,
}

impl<'a> Meter<'a> {
    pub(super) fn new(view: &'a dyn View, progress: &'a ApplyProgress) -> Meter<'a> {
        Meter {
            view,
            progress,
            records: Cell::new(0),
            started_ms: Cell::new(None),
            exhausted: Cell::new(false),
        }
    }

    /// Whether a read has failed for lack of budget. Whatever the reader computed must then be discarded.
    pub(super) fn is_exhausted(&self) -> bool {
        self.exhausted.get()
    }

    /// The work so far, in bytes of an equally expensive batch.
    pub(super) fn cost_bytes(&self) -> usize {
        self.records.get() * BATCH_BYTES_PER_RECORD
    }

    fn charge_value(&self, value: Option<Bytes>) -> Result<Option<Bytes>, ViewError> {
        self.charge(1 + value.as_ref().map_or(0, Bytes::len) / BYTES_PER_RECORD)?;
        Ok(value)
    }

    fn charge(&self, records: usize) -> Result<(), ViewError> {
        let before = self.records.replace(self.records.get() + records);
        let total = before + records;
        let mut exhausted = self.exhausted.get() || total > APPLY_INLINE_RECORDS;
        if total / RECORDS_PER_CLOCK_CHECK != before / RECORDS_PER_CLOCK_CHECK {
            let now_ms = self.progress.now_ms();
            let started_ms = self.started_ms.get().unwrap_or(now_ms);
            self.started_ms.set(Some(started_ms));
            exhausted |= now_ms.saturating_sub(started_ms) > APPLY_INLINE_MS;
        }
        self.exhausted.set(exhausted);
        if exhausted {
            Err(ViewError::new("the batch is too expensive for the runtime"))
        } else {
            Ok(())
        }
    }
}

impl View for Meter<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.charge_value(self.view.get(key)?)
    }

    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.charge_value(self.view.get_live_event(key)?)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.charge(RECORDS_PER_SCAN)?;
        self.view.scan(from, to, reverse, &mut |key, value| match self
            .charge(1 + (key.len() + value.len()) / BYTES_PER_RECORD)
        {
            Ok(()) => visit(key, value),
            Err(_) => ControlFlow::Break(()),
        })?;
        self.charge(0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use machine::MemView;

    use super::*;

    fn scan_exhausts(records: usize, value_bytes: usize) -> bool {
        let mut view = MemView::default();
        for n in 0..records {
            view.put(format!("k{n}").into(), vec![0; value_bytes].into());
        }
        let progress = ApplyProgress::new(Arc::new(crate::clock::tests::FakeClock::default()));
        let meter = Meter::new(&view, &progress);
        let scanned = meter.scan(b"k", b"l", false, &mut |_, _| ControlFlow::Continue(()));
        assert_eq!(scanned.is_err(), meter.is_exhausted());
        assert_eq!(meter.get(b"k0").is_err(), meter.is_exhausted());
        meter.is_exhausted()
    }

    #[test]
    fn many_or_large_records_exhaust_the_budget() {
        assert!(!scan_exhausts(APPLY_INLINE_RECORDS / 2, 10));
        assert!(scan_exhausts(APPLY_INLINE_RECORDS, 10));
        assert!(scan_exhausts(5, 1 << 20));
    }
}
