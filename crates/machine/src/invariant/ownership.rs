//! Checks that a partition has records only of slots that it owns, receives or is removing.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::Violations;
use crate::record::ownership;
use crate::record::slot_set::{SlotSet, all_slots};
use crate::record::state::RecordHash;
use crate::transfer::RangeScan;
use crate::view::{View, ViewError};

pub(super) fn check(view: &dyn View, violations: &mut Violations) -> Result<(), ViewError> {
    let record = ownership::read(view)?;
    if !record.is_recorded {
        return Ok(());
    }
    let incoming = record.transfer.as_ref().filter(|transfer| transfer.is_incoming());
    let foreign: SlotSet = all_slots().filter(|slot| record.owned(*slot).is_none()).collect();
    let mut hash = RecordHash::default();
    let mut received = 0u128;
    RangeScan::starting_at(&foreign, &Bytes::new()).advance(view, &mut |key, value| {
        if incoming.is_some_and(|transfer| transfer.slots.contains_key(key)) {
            received = received.wrapping_add(hash.hash(key, value));
        } else {
            let will_be_removed = record.clear_from.as_deref().is_some_and(|from| from <= key);
            violations.require(will_be_removed, || {
                format!("record {key:02x?} is in a slot that the partition does not own")
            });
        }
        ControlFlow::Continue(())
    })?;
    violations.require(
        incoming.is_none_or(|transfer| transfer.hash() == received),
        || "the received records do not match their hash".to_owned(),
    );
    Ok(())
}
