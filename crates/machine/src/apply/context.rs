//! The state that the commands of one batch share, and its conversion to an outcome.

use std::collections::{BTreeMap, btree_map};

use types::injected_bug::{self, InjectedBug};
use types::{Slot, limits};

use super::{range, transfer};
use crate::outcome::{Effect, Events, Outcome, Refusal, Reply};
use crate::overlay::Overlay;
use crate::record::key::{self, Kind};
use crate::record::kv::{self, Namespace, Sample};
use crate::record::ownership::{self, Ownership, Tenure};
use crate::record::slot_set::SlotSet;
use crate::record::state::{self, State};
use crate::record::{Space, encode};
use crate::replay::{BOUNDED_RANGES_FORMAT, SAMPLED_RETENTION_FORMAT};
use crate::view::{View, ViewError};

/// A key space's metadata, cached for the batch and written back once at its end.
struct CachedMetadata {
    current: Namespace,
    changed: bool,
    needs_sample: bool,
}

/// State shared by the commands of one batch.
pub struct Context<'v> {
    /// The records, including the batch's changes so far.
    pub overlay: Overlay<'v>,
    /// The partition's clock, log position and session count.
    pub state: State,
    /// The slots that the partition serves. To change it, call [`Context::set_ownership`].
    pub(crate) ownership: Ownership,
    is_ownership_changed: bool,
    /// The tenure of the current command's slot.
    pub(super) tenure: Tenure,
    metadata: BTreeMap<Space, CachedMetadata>,
    pub(super) events: Vec<Events>,
    /// Hints for the leader. [`Context::push_effect`] avoids duplicates.
    pub effects: Vec<Effect>,
    /// The byte budget of a single command; see [`super::budget`].
    pub(super) budget_bytes: u64,
    /// Budget consumed by the batch's commands so far.
    pub used_bytes: u64,
    /// Whether this is a query, on whose result replicas need not agree.
    pub(super) read_only: bool,
    /// Whether a key space has watchers on this node. It must affect nothing but the events.
    pub(super) is_watched: &'v dyn Fn(u32) -> bool,
}

impl<'v> Context<'v> {
    /// Creates a context for a read-only transaction, whose result may have up to `budget_bytes`.
    pub(crate) fn read_only(view: &'v dyn View, budget_bytes: u64) -> Result<Context<'v>, ViewError> {
        Ok(Context {
            budget_bytes,
            read_only: true,
            ..Context::new(view)?
        })
    }

    pub(crate) fn new(view: &'v dyn View) -> Result<Context<'v>, ViewError> {
        let state = state::read(view)?;
        Ok(Context {
            overlay: Overlay::new(view),
            state,
            ownership: ownership::read_with(view, &state)?,
            is_ownership_changed: false,
            tenure: Tenure::default(),
            metadata: BTreeMap::new(),
            events: Vec::new(),
            effects: Vec::new(),
            budget_bytes: limits::WRITE_BUDGET_BYTES,
            used_bytes: 0,
            read_only: false,
            is_watched: &|_| true,
        })
    }

    /// The budget for the next command. It shrinks once the batch as a whole has exceeded its limit.
    pub fn budget_bytes(&self) -> u64 {
        if self.used_bytes < limits::ENTRY_BUDGET_BYTES {
            self.budget_bytes
        } else {
            limits::REDUCED_WRITE_BUDGET_BYTES
        }
    }

    /// How a transaction's ranges are read.
    pub(crate) fn range_options(&self) -> range::RangeOptions {
        range::RangeOptions {
            bounded: self.read_only || self.state.format >= BOUNDED_RANGES_FORMAT,
            count: None,
        }
    }

    /// The clock of the current command's slot. It is the partition clock unless the slot has moved.
    pub fn clock_ms(&self) -> u64 {
        self.tenure.clock_ms(self.state.clock_ms)
    }

    /// Prepares for a command in `slot`, or rejects it if the partition does not serve that.
    pub(super) fn enter(&mut self, slot: Slot) -> Result<(), Refusal> {
        let mut tenure = self.ownership.serving(slot);
        if slot == Slot::PARTITION {
            tenure = Some(Tenure::default());
        }
        if injected_bug::is_enabled(InjectedBug::OwnershipUnchecked) && self.ownership.transfer.is_none() {
            tenure = Some(tenure.unwrap_or_default());
        }
        self.tenure = tenure.ok_or_else(|| transfer::not_served(slot))?;
        Ok(())
    }

    /// Replaces the ownership record.
    pub(crate) fn set_ownership(&mut self, ownership: Ownership) {
        self.is_ownership_changed |= ownership != self.ownership;
        self.ownership = ownership;
    }

    /// What the batch's changes so far add to the hash of the records of `slots`.
    pub(super) fn hash_of_changes(&self, slots: &SlotSet) -> u128 {
        self.overlay.hash_of_changes(|key| slots.contains_key(key))
    }

    /// Adds the batch's changes to the hash of slots that are moving, and stores the ownership record.
    fn write_ownership(&mut self) -> Result<(), ViewError> {
        if let Some(transfer) = &mut self.ownership.transfer {
            let change = self
                .overlay
                .hash_of_changes(|key| transfer.slots.contains_key(key));
            transfer.set_hash(transfer.hash().wrapping_add(change));
            self.is_ownership_changed |= change != 0;
        }
        if self.is_ownership_changed {
            self.state.has_ownership = true;
            self.overlay
                .put(ownership::ownership_key(), encode(&self.ownership))?;
        }
        Ok(())
    }

    /// Returns a key space's metadata. To change it, pass a modified copy to [`Context::set_metadata`].
    pub fn metadata(&mut self, space: Space) -> Result<&Namespace, ViewError> {
        let cached = match self.metadata.entry(space) {
            btree_map::Entry::Occupied(entry) => entry.into_mut(),
            btree_map::Entry::Vacant(slot) => {
                let current = match self.overlay.read(&key::single(space, Kind::Namespace))? {
                    Some(bytes) => crate::record::decode("a namespace record", bytes)?,
                    None => kv::without_record(&self.overlay, space)?,
                };
                slot.insert(CachedMetadata {
                    current,
                    changed: false,
                    needs_sample: false,
                })
            }
        };
        Ok(&cached.current)
    }

    /// Replaces a key space's metadata. Panics if a revision would decrease.
    pub fn set_metadata(&mut self, space: Space, current: Namespace) {
        let mut changed = true;
        let mut needs_sample = true;
        if let Some(before) = self.metadata.get(&space) {
            let old = &before.current;
            let mut decreased =
                old.revision > current.revision || old.compact_revision > current.compact_revision;
            if injected_bug::is_enabled(InjectedBug::RevisionBack) {
                decreased = false;
            }
            assert!(!decreased, "revisions must not decrease: {old:?} -> {current:?}");
            changed = before.changed || *old != current;
            // A shorter retention brings the next sample forward, possibly to before the latest write.
            let is_shortened = self.state.format >= SAMPLED_RETENTION_FORMAT
                && old.sampled_ms != 0
                && current.retain_ms() < old.retain_ms();
            needs_sample = before.needs_sample || old.revision != current.revision || is_shortened;
        }
        assert!(
            current.compact_revision <= current.revision,
            "compacted past the current revision: {current:?}"
        );
        self.metadata.insert(
            space,
            CachedMetadata {
                current,
                changed,
                needs_sample,
            },
        );
    }

    /// Removes a key space's metadata record.
    pub(crate) fn remove_metadata(&mut self, space: Space) -> Result<(), ViewError> {
        self.metadata.remove(&space);
        self.overlay.remove(key::single(space, Kind::Namespace))
    }

    pub(crate) fn push_events(&mut self, events: Events) {
        self.events.push(events);
    }

    /// Adds a hint for the leader, unless the batch has it already.
    pub fn push_effect(&mut self, effect: Effect) {
        if !self.effects.contains(&effect) {
            self.effects.push(effect);
        }
    }

    /// Writes back the cached metadata and returns the batch's outcome, including the updated state record.
    pub(crate) fn finish(mut self, replies: Vec<Reply>) -> Result<Outcome, ViewError> {
        for (space, cached) in std::mem::take(&mut self.metadata) {
            if cached.changed {
                let mut current = cached.current;
                if cached.needs_sample {
                    self.sample(space, &mut current)?;
                }
                self.overlay
                    .put(key::single(space, Kind::Namespace), encode(&current))?;
            }
        }
        self.write_ownership()?;
        let (mut changes, sum) = self.overlay.finish(self.state.records_hash());
        self.state.set_records_hash(sum);
        changes.push(crate::Change {
            key: state::state_key(),
            value: Some(encode(&self.state)),
        });
        Ok(Outcome {
            changes,
            replies,
            events: self.events,
            effects: self.effects,
        })
    }

    /// Samples the current revision for retention by age. When the list is full, every other sample is
    /// dropped.
    fn sample(&self, space: Space, metadata: &mut Namespace) -> Result<(), ViewError> {
        let clock_ms = self.ownership.clock_ms(space.slot, self.state.clock_ms).max(1);
        if metadata.sampled_ms != 0 && clock_ms < metadata.next_sample_ms() {
            return Ok(());
        }
        let mut samples = kv::samples(&self.overlay, space)?;
        samples
            .samples
            .retain(|sample| sample.revision > metadata.compact_revision);
        if samples.samples.len() >= kv::MAX_SAMPLES {
            let mut keep = false;
            samples.samples.retain(|_| {
                keep = !keep;
                keep
            });
        }
        samples.samples.push(Sample {
            clock_ms,
            revision: metadata.revision,
        });
        metadata.sampled_ms = clock_ms;
        self.overlay
            .put(key::single(space, Kind::Samples), kv::encode_samples(&samples))
    }
}
