//! Moves slots from one data partition to another while they serve. This module is what the source's leader reads;
//! `apply::transfer` is what the partitions apply, and `apply::meta::moves` what the meta partition decides.
//!
//! ```text
//! meta        source                 target
//! Start
//!             Send                   Receive
//!             copy, then changes --> Fill ...
//!             Freeze                                  ---.
//!             last changes --------> Fill, Verify        | requests wait
//! Commit                                                 |
//!             Settle, Clear ...      Settle           ---'
//! ```
//!
//! An attempt has an epoch and belongs to one leader of the source. Any interruption aborts it, and the move starts again.
//!
//! Invariants:
//!
//! - At most one partition serves a slot. The source freezes before the commit, the target serves only after it, and
//!   only an abort that the meta partition has recorded thaws the source.
//! - Records move byte for byte. The target compares their hash with one that was computed apart from the copy.
//! - A slot's clock never jumps. It stands still while the slot is frozen.
//!
//! See `docs/design/slot-moves.md`.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;

use bytes::Bytes;
use types::limits::{MOVE_STEP_BYTES, MOVE_STEP_RECORDS};

use crate::command::{RawRecord, TransferVerify};
use crate::record::ownership::{self, Phase, Transfer};
use crate::record::slot_set::SlotSet;
use crate::record::state::{self, RecordHash};
use crate::view::{View, ViewError, Visit};

/// A scan over the records of some slots that can be continued, also in a later view.
pub(crate) struct RangeScan {
    /// The keys that have not been passed yet.
    ranges: VecDeque<(Bytes, Bytes)>,
}

impl RangeScan {
    pub(crate) fn starting_at(slots: &SlotSet, start: &Bytes) -> RangeScan {
        let ranges = slots.key_ranges().into_iter().filter(|(_, to)| to > start);
        RangeScan {
            ranges: ranges.map(|(from, to)| (from.max(start.clone()), to)).collect(),
        }
    }

    /// The first key that has not been passed, or `None` at the end.
    pub(crate) fn position(&self) -> Option<&Bytes> {
        self.ranges.front().map(|(from, _)| from)
    }

    /// Visits the next records. The one at which `visit` breaks counts as passed.
    pub(crate) fn advance(&mut self, view: &dyn View, visit: Visit<'_>) -> Result<(), ViewError> {
        while let Some((from, to)) = self.ranges.pop_front() {
            let mut next = None;
            view.scan(&from, &to, false, &mut |key, value| {
                let flow = visit(key, value);
                if flow.is_break() {
                    next = Some(Bytes::from([key, &[0u8][..]].concat()));
                }
                flow
            })?;
            if let Some(next) = next {
                self.ranges.push_front((next, to));
                break;
            }
        }
        Ok(())
    }
}

fn outgoing(view: &dyn View, epoch: u64) -> Result<Transfer, ViewError> {
    let record = ownership::read(view)?;
    let transfer = record.transfer.filter(|_| record.last_epoch == epoch);
    transfer.ok_or_else(|| ViewError::new(format!("attempt {epoch} to move slots has ended")))
}

/// Computes the hash that the slots' records had when an attempt began, from one later view of the source.
pub struct BaseHash {
    scan: RangeScan,
    sum: u128,
    size_bytes: u64,
}

impl BaseHash {
    /// Starts the computation. Every call of [`BaseHash::step`] must pass the same view.
    pub fn new(view: &dyn View, epoch: u64) -> Result<BaseHash, ViewError> {
        let transfer = outgoing(view, epoch)?;
        Ok(BaseHash {
            scan: RangeScan::starting_at(&transfer.slots, &Bytes::new()),
            sum: transfer.hash().wrapping_neg(),
            size_bytes: 0,
        })
    }

    /// Reads a bounded number of records. Returns the hash after the last.
    pub fn step(&mut self, view: &dyn View) -> Result<Option<u128>, ViewError> {
        let mut hash = RecordHash::default();
        let mut read_bytes = 0;
        self.scan.advance(view, &mut |key, value| {
            self.sum = self.sum.wrapping_add(hash.hash(key, value));
            read_bytes += key.len() + value.len();
            if read_bytes < MOVE_STEP_BYTES {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        self.size_bytes += read_bytes as u64;
        Ok(self.scan.position().is_none().then_some(self.sum))
    }

    /// The size of the records that have been read.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }
}

/// Returns what the target must verify, from a view of the source after the freeze.
pub fn verification(view: &dyn View, epoch: u64, base_hash: u128) -> Result<TransferVerify, ViewError> {
    let transfer = outgoing(view, epoch)?;
    if transfer.phase() != Phase::Frozen {
        return Err(ViewError::new("the slots are not frozen"));
    }
    let hash = base_hash.wrapping_add(transfer.hash());
    Ok(TransferVerify {
        hash: Bytes::copy_from_slice(&hash.to_be_bytes()),
        frozen: transfer.frozen,
        restores: state::read(view)?.restores,
    })
}

/// Copies the records of slots that are still being written.
///
/// Each step reads a new view, so nothing is kept for the copy's sake but the keys that changed after it had passed them.
pub struct SlotCopy {
    scan: RangeScan,
    changed: BTreeSet<Bytes>,
    changed_bytes: usize,
    /// Whether steps are small, so that each delays the partitions' other requests only briefly.
    pub is_throttled: bool,
}

/// How much smaller a throttled step is.
const THROTTLED_STEP_DIVISOR: usize = 8;

impl SlotCopy {
    /// Starts at the first record.
    pub fn new(slots: &SlotSet) -> SlotCopy {
        SlotCopy {
            scan: RangeScan::starting_at(slots, &Bytes::new()),
            changed: BTreeSet::new(),
            changed_bytes: 0,
            is_throttled: false,
        }
    }

    /// Notes that a record of the slots was written or removed. The view of the next step must show that.
    pub fn mark_changed(&mut self, key: Bytes) {
        let size_bytes = key.len();
        if self.scan.position().is_none_or(|position| key < *position) && self.changed.insert(key) {
            self.changed_bytes += size_bytes;
        }
    }

    /// The size of the changed keys that have yet to be read.
    pub fn backlog_bytes(&self) -> usize {
        self.changed_bytes
    }

    /// Whether the steps so far have every record, as of the last change that was noted.
    pub fn is_complete(&self) -> bool {
        self.has_scanned() && self.changed.is_empty()
    }

    /// Whether only changes remain.
    pub fn has_scanned(&self) -> bool {
        self.scan.position().is_none()
    }

    /// Returns the next records. Changed ones get half of the step while there are others, so that neither starves.
    pub fn step(&mut self, view: &dyn View) -> Result<Vec<RawRecord>, ViewError> {
        let mut records = Vec::new();
        let whole = if self.is_throttled {
            THROTTLED_STEP_DIVISOR
        } else {
            1
        };
        let mut share = Share::new(if self.has_scanned() { whole } else { 2 * whole });
        while let Some(key) = self.changed.pop_first() {
            self.changed_bytes -= key.len();
            let value = view.get(&key)?;
            if share.push(&mut records, RawRecord { key, value }).is_break() {
                break;
            }
        }
        let mut share = Share::new(if records.is_empty() { whole } else { 2 * whole });
        self.scan.advance(view, &mut |key, value| {
            let record = RawRecord {
                key: Bytes::copy_from_slice(key),
                value: Some(Bytes::copy_from_slice(value)),
            };
            share.push(&mut records, record)
        })?;
        Ok(records)
    }
}

/// What is left of a fraction of a step.
struct Share {
    records: usize,
    size_bytes: usize,
}

impl Share {
    fn new(divisor: usize) -> Share {
        Share {
            records: MOVE_STEP_RECORDS / divisor,
            size_bytes: MOVE_STEP_BYTES / divisor,
        }
    }

    /// Adds a record, and breaks if it has used up the share.
    fn push(&mut self, records: &mut Vec<RawRecord>, record: RawRecord) -> ControlFlow<()> {
        let size_bytes = record.key.len() + record.value.as_ref().map_or(0, Bytes::len);
        records.push(record);
        self.records -= 1;
        self.size_bytes = self.size_bytes.saturating_sub(size_bytes);
        if self.records == 0 || self.size_bytes == 0 {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

#[cfg(test)]
mod tests;
