//! Chooses the slots that a split moves out of a partition.

use std::collections::BTreeMap;

use machine::record::slot_set::SlotSet;
use types::Slot;

/// Cuts the ascending `slots` of a partition in two, and returns the lighter part. The cut divides the weight most
/// evenly and, among equals, the number of slots. Returns `None` if there is only one slot.
pub fn plan_split(slots: &[Slot], weights: &BTreeMap<Slot, u64>) -> Option<SlotSet> {
    let weight = |slot: &Slot| weights.get(slot).copied().unwrap_or(0);
    let total: u64 = slots.iter().map(weight).sum();
    let mut below = 0;
    let cuts = (1..slots.len()).map(|cut| {
        below += weight(&slots[cut - 1]);
        (cut, below)
    });
    let imbalance =
        |&(cut, below): &(usize, u64)| (below.abs_diff(total - below), cut.abs_diff(slots.len() - cut));
    let (cut, below) = cuts.min_by_key(imbalance)?;
    let (lower, upper) = slots.split_at(cut);
    let lighter = if below < total - below { lower } else { upper };
    Some(lighter.iter().copied().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(slots: std::ops::Range<u16>, weights: &[(u16, u64)]) -> Option<String> {
        let slots: Vec<Slot> = slots.map(Slot).collect();
        let weights = weights.iter().map(|&(slot, weight)| (Slot(slot), weight));
        plan_split(&slots, &weights.collect()).map(|moved| moved.to_string())
    }

    #[test]
    fn divides_the_weight_first_and_then_the_slots() {
        assert_eq!(split(0..100, &[]).unwrap(), "50-99");
        assert_eq!(split(0..100, &[(3, 5), (7, 6)]).unwrap(), "0-6");
        assert_eq!(split(0..100, &[(3, 9), (60, 4), (90, 4)]).unwrap(), "50-99");
        assert_eq!(split(0..100, &[(70, 9)]).unwrap(), "0-49");
        assert_eq!(split(5..6, &[(5, 9)]), None);
    }
}
