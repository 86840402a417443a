//! A write buffer on top of a [`View`], so that the commands of a batch read each other's uncommitted
//! changes.
//!
//! [`Overlay::read`] caches values, so it fetches each record from the view at most once. For a changed
//! record the overlay keeps only the hash of the old value. That is all the state hash needs, and a batch may
//! delete far more data than fits in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use crate::outcome::Change;
use crate::record::state::RecordHash;
use crate::view::{View, ViewError, Visit};

enum Entry {
    /// An unchanged value cached from the view.
    Read(Option<Bytes>),
    /// A changed record: the hash of its value in the view, and its current value.
    Written {
        base: Option<u128>,
        current: Option<Bytes>,
    },
}

impl Entry {
    fn current(&self) -> &Option<Bytes> {
        match self {
            Entry::Read(current) | Entry::Written { current, .. } => current,
        }
    }
}

/// An undo log entry: the key, and its previous entry if that was also a write.
type Undo = (Bytes, Option<Entry>);

/// A view plus uncommitted changes.
pub struct Overlay<'a> {
    view: &'a dyn View,
    entries: RefCell<BTreeMap<Bytes, Entry>>,
    /// The last key that [`Overlay::probe`] did not find in the view. As entries, such keys would slow every scan.
    absent: RefCell<Option<Bytes>>,
    hash: RefCell<RecordHash>,
    /// Changes since [`Overlay::savepoint`]; `None` while there is no savepoint.
    undo: RefCell<Option<Vec<Undo>>>,
}

impl<'a> Overlay<'a> {
    /// Creates an overlay without changes.
    pub fn new(view: &'a dyn View) -> Overlay<'a> {
        Overlay {
            view,
            entries: RefCell::new(BTreeMap::new()),
            absent: RefCell::default(),
            hash: RefCell::default(),
            undo: RefCell::default(),
        }
    }

    /// Starts an undo log. Later changes can be rolled back until [`Overlay::release_savepoint`] is called.
    pub fn savepoint(&self) {
        *self.undo.borrow_mut() = Some(Vec::new());
    }

    /// Keeps the changes made since [`Overlay::savepoint`].
    pub fn release_savepoint(&self) {
        *self.undo.borrow_mut() = None;
    }

    /// Undoes the changes made since [`Overlay::savepoint`].
    pub fn rollback(&self) {
        let mut entries = self.entries.borrow_mut();
        for (key, before) in self.undo.take().into_iter().flatten().rev() {
            match before {
                Some(before) => entries.insert(key, before),
                None => entries.remove(&key),
            };
        }
    }

    /// Returns the current value of `key` and caches it.
    pub fn read(&self, key: &Bytes) -> Result<Option<Bytes>, ViewError> {
        match self.entries.borrow_mut().entry(key.clone()) {
            btree_map::Entry::Occupied(occupied) => Ok(occupied.get().current().clone()),
            btree_map::Entry::Vacant(slot) => {
                let base = self.view.get(key)?;
                slot.insert(Entry::Read(base.clone()));
                Ok(base)
            }
        }
    }

    /// Returns the current value of `key` without caching it. If the view lacks the record, creating it next needs no
    /// second lookup.
    pub fn probe(&self, key: &Bytes) -> Result<Option<Bytes>, ViewError> {
        if let Some(entry) = self.entries.borrow().get(key) {
            return Ok(entry.current().clone());
        }
        let value = self.view.get(key)?;
        if value.is_none() {
            self.absent.replace(Some(key.clone()));
        }
        Ok(value)
    }

    /// Hashes a record, for use with [`Overlay::remove_hashed`].
    pub fn hash_of(&self, key: &[u8], value: &[u8]) -> u128 {
        self.hash.borrow_mut().hash(key, value)
    }

    /// Writes a record, replacing any existing value.
    pub fn put(&self, key: Bytes, value: Bytes) -> Result<(), ViewError> {
        self.change(key, Some(value), |key| self.hash_in_view(key))
    }

    /// Writes a record whose current value, if any, the caller knows, which saves a read.
    pub fn replace(&self, key: Bytes, old: Option<&[u8]>, value: Bytes) -> Result<(), ViewError> {
        self.change(key, Some(value), |key| Ok(old.map(|old| self.hash_of(key, old))))
    }

    /// Writes a record that the caller knows to be absent, which saves a read.
    pub fn insert(&self, key: Bytes, value: Bytes) -> Result<(), ViewError> {
        debug_assert!(self.get(&key)?.is_none(), "inserted record {key:02x?} exists");
        self.change(key, Some(value), |_| Ok(None))
    }

    /// Removes a record if it exists.
    pub fn remove(&self, key: Bytes) -> Result<(), ViewError> {
        self.change(key, None, |key| self.hash_in_view(key))
    }

    /// Removes a record whose current value the caller knows, which saves a read.
    pub fn remove_known(&self, key: Bytes, value: Bytes) -> Result<(), ViewError> {
        self.change(key, None, |key| Ok(Some(self.hash_of(key, &value))))
    }

    /// Removes a record whose current value the caller has already hashed.
    pub fn remove_hashed(&self, key: Bytes, hash: u128) -> Result<(), ViewError> {
        self.change(key, None, |_| Ok(Some(hash)))
    }

    fn hash_in_view(&self, key: &Bytes) -> Result<Option<u128>, ViewError> {
        let base = self.view.get(key)?;
        Ok(base.map(|value| self.hash_of(key, &value)))
    }

    fn change(
        &self,
        key: Bytes,
        current: Option<Bytes>,
        base: impl FnOnce(&Bytes) -> Result<Option<u128>, ViewError>,
    ) -> Result<(), ViewError> {
        let mut entries = self.entries.borrow_mut();
        let mut undo = self.undo.borrow_mut();
        let mut slot = match entries.entry(key) {
            btree_map::Entry::Occupied(occupied) => occupied,
            btree_map::Entry::Vacant(slot) => {
                let base = base(slot.key())?;
                if let Some(undo) = &mut *undo {
                    undo.push((slot.key().clone(), None));
                }
                slot.insert(Entry::Written { base, current });
                return Ok(());
            }
        };
        let base = match slot.get() {
            Entry::Read(base) => base.as_ref().map(|value| self.hash_of(slot.key(), value)),
            Entry::Written { base, .. } => *base,
        };
        let before = slot.insert(Entry::Written { base, current });
        if let Some(undo) = &mut *undo {
            // A cached read may be large and can be fetched again, so the undo log does not keep it.
            let written = matches!(before, Entry::Written { .. });
            undo.push((slot.key().clone(), written.then_some(before)));
        }
        Ok(())
    }

    /// Total size of the values held in memory.
    #[cfg(test)]
    pub(crate) fn value_bytes(&self) -> usize {
        let entries = self.entries.borrow();
        entries
            .values()
            .map(|entry| entry.current().as_ref().map_or(0, Bytes::len))
            .sum()
    }

    /// What the changes to the records that `filter` accepts add to the state hash.
    pub(crate) fn hash_of_changes(&self, filter: impl Fn(&[u8]) -> bool) -> u128 {
        let mut sum = 0u128;
        for (key, entry) in self.entries.borrow().iter() {
            if let Entry::Written { base, current } = entry
                && filter(key)
            {
                let new = current.as_ref().map_or(0, |current| self.hash_of(key, current));
                sum = sum.wrapping_sub(base.unwrap_or(0)).wrapping_add(new);
            }
        }
        sum
    }

    /// Returns the changes in key order, and the state hash `sum` updated for them. Writes that leave a
    /// record unchanged are dropped.
    pub fn finish(self, mut sum: u128) -> (Vec<Change>, u128) {
        let mut hash = self.hash.into_inner();
        let entries = self.entries.into_inner();
        // The caller adds the state record.
        let mut changes = Vec::with_capacity(entries.len() + 1);
        for (key, entry) in entries {
            let Entry::Written { base, current } = entry else {
                continue;
            };
            let new = current.as_ref().map(|current| hash.hash(&key, current));
            if base == new {
                continue;
            }
            sum = sum.wrapping_sub(base.unwrap_or(0)).wrapping_add(new.unwrap_or(0));
            changes.push(Change { key, value: current });
        }
        (changes, sum)
    }

    /// Returns the first changed record in `range`, or the last one if `reverse`.
    fn pending(&self, range: (Bound<&[u8]>, Bound<&[u8]>), reverse: bool) -> Option<Pending> {
        let entries = self.entries.borrow();
        let mut written = entries
            .range::<[u8], _>(range)
            .filter_map(|(key, entry)| match entry {
                Entry::Written { current, .. } => Some((key, current)),
                Entry::Read(_) => None,
            });
        let next = if reverse {
            written.next_back()
        } else {
            written.next()
        };
        next.map(|(key, current)| (key.clone(), current.clone()))
    }
}

/// A changed record's key and current value.
type Pending = (Bytes, Option<Bytes>);

impl View for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if let Some(entry) = self.entries.borrow().get(key) {
            return Ok(entry.current().clone());
        }
        if self.absent.borrow().as_deref() == Some(key) {
            return Ok(None);
        }
        self.view.get(key)
    }

    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        match self.entries.borrow().get(key) {
            Some(entry) => Ok(entry.current().clone()),
            None => self.view.get_live_event(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        if from >= to {
            return Ok(());
        }
        // Pending changes are fetched one at a time, so no borrow is held while `visit` runs. It may read
        // through this overlay, but must not write.
        let after = |last: &Bytes| {
            if reverse {
                self.pending((Bound::Included(from), Bound::Excluded(last)), true)
            } else {
                self.pending((Bound::Excluded(last), Bound::Excluded(to)), false)
            }
        };
        let mut pending = self.pending((Bound::Included(from), Bound::Excluded(to)), reverse);
        let mut stopped = false;
        self.view.scan(from, to, reverse, &mut |key, value| {
            while let Some((first, current)) = pending.take() {
                let order = if reverse {
                    key.cmp(&first)
                } else {
                    first.as_ref().cmp(key)
                };
                if order.is_gt() {
                    pending = Some((first, current));
                    break;
                }
                pending = after(&first);
                if let Some(current) = &current
                    && visit(&first, current).is_break()
                {
                    stopped = true;
                    return ControlFlow::Break(());
                }
                if order.is_eq() {
                    return ControlFlow::Continue(());
                }
            }
            let flow = visit(key, value);
            stopped = flow.is_break();
            flow
        })?;
        while let Some((key, current)) = pending.take().filter(|_| !stopped) {
            stopped = current
                .as_ref()
                .is_some_and(|current| visit(&key, current).is_break());
            pending = after(&key);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemView;

    fn keys(view: &dyn View, from: &[u8], to: &[u8], reverse: bool, limit: usize) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut visited = Vec::new();
        view.scan(from, to, reverse, &mut |key, value| {
            visited.push((key.to_vec(), value.to_vec()));
            if visited.len() == limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })
        .expect("memory never fails");
        visited
    }

    #[test]
    fn scans_as_if_committed() {
        let mut base = MemView::default();
        for key in ["b", "d", "f", "h"] {
            base.put(key.into(), "old".into());
        }
        let overlay = Overlay::new(&base);
        for (key, value) in [
            ("a", Some("1")),
            ("d", Some("2")),
            ("f", None),
            ("g", Some("3")),
            ("i", Some("4")),
        ] {
            match value {
                Some(value) => overlay.put(key.into(), value.into()).expect("memory never fails"),
                None => overlay.remove(key.into()).expect("memory never fails"),
            }
        }
        let mut committed = base.clone();
        let (changes, sum) = {
            let again = Overlay::new(&base);
            for change in [
                ("a", Some("1")),
                ("d", Some("2")),
                ("f", None),
                ("g", Some("3")),
                ("i", Some("4")),
            ] {
                again
                    .change(change.0.into(), change.1.map(Bytes::from), |key| {
                        again.hash_in_view(key)
                    })
                    .expect("memory");
            }
            again.finish(crate::record::state::recompute(&base).expect("memory"))
        };
        committed.commit(&changes);
        assert_eq!(sum, crate::record::state::recompute(&committed).expect("memory"));
        for reverse in [false, true] {
            for limit in 1..9 {
                for (from, to) in [("a", "z"), ("b", "h"), ("c", "d"), ("d", "c"), ("e", "g")] {
                    let from = from.as_bytes();
                    let to = to.as_bytes();
                    assert_eq!(
                        keys(&overlay, from, to, reverse, limit),
                        keys(&committed, from, to, reverse, limit)
                    );
                }
            }
        }
    }
}
