//! The write set of a transaction, for detecting duplicate keys.
//!
//! Every replica runs this check during apply, and a request of legal size can nest tens of thousands of puts
//! and hundreds of deletes. Sorted sets avoid comparing every put with every delete.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The keys that a transaction puts and the ranges that it deletes.
#[derive(Debug, Clone)]
pub struct WriteSet<K> {
    puts: BTreeSet<K>,
    /// Maps each range's start to its end (`None` if unbounded). Ranges are non-empty and never touch or
    /// overlap.
    deletes: BTreeMap<K, Option<K>>,
}

impl<K> Default for WriteSet<K> {
    fn default() -> WriteSet<K> {
        WriteSet {
            puts: BTreeSet::new(),
            deletes: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> WriteSet<K> {
    /// Adds a put of `key`. Returns false if the set already puts or deletes it.
    pub fn put(&mut self, key: K) -> bool {
        let is_deleted = self.deletes_key(&key);
        self.puts.insert(key) && !is_deleted
    }

    /// Adds a deletion of `begin <= key < end`, or of all keys from `begin` on if `end` is `None`.
    pub fn delete(&mut self, mut begin: K, mut end: Option<K>) {
        if end.as_ref().is_some_and(|end| *end <= begin) {
            return;
        }
        if let Some((before, until)) = self.deletes.range(..=&begin).next_back()
            && until.as_ref().is_none_or(|until| *until >= begin)
        {
            begin = before.clone();
        }
        while let Some((start, _)) = self.deletes.range(&begin..).next() {
            if end.as_ref().is_some_and(|end| start > end) {
                break;
            }
            let start = start.clone();
            let until = self
                .deletes
                .remove(&start)
                .expect("the range was just found in the map");
            end = end.zip(until).map(|(end, until)| end.max(until));
        }
        self.deletes.insert(begin, end);
    }

    /// Adds all puts and deletes of `other`.
    pub fn merge(&mut self, mut other: WriteSet<K>) {
        // Merge the smaller set into the larger, or deep nesting would move the same keys once per level.
        if self.puts.len() + self.deletes.len() < other.puts.len() + other.deletes.len() {
            std::mem::swap(self, &mut other);
        }
        self.puts.extend(other.puts);
        for (begin, end) in other.deletes {
            self.delete(begin, end);
        }
    }

    /// Whether `other` puts a key that this set puts or deletes.
    pub fn conflicts_with_puts_of(&self, other: &WriteSet<K>) -> bool {
        if !self.puts.is_disjoint(&other.puts) {
            return true;
        }
        if other.puts.len() <= self.deletes.len() {
            return other.puts.iter().any(|key| self.deletes_key(key));
        }
        self.deletes.iter().any(|(begin, end)| {
            let end = end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let mut start = other.puts.range((Bound::Included(begin), end));
            start.next().is_some()
        })
    }

    fn deletes_key(&self, key: &K) -> bool {
        let before = self.deletes.range(..=key).next_back();
        before.is_some_and(|(_, end)| end.as_ref().is_none_or(|end| key < end))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::cmp::Ordering;

    use proptest::prelude::*;

    use super::*;

    /// A key that counts its comparisons.
    #[derive(Clone, Debug)]
    struct Counted<'c>(u32, &'c Cell<u64>);

    impl Ord for Counted<'_> {
        fn cmp(&self, other: &Self) -> Ordering {
            self.1.set(self.1.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for Counted<'_> {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    impl PartialEq for Counted<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.cmp(other).is_eq()
        }
    }

    impl Eq for Counted<'_> {}

    #[test]
    fn conflict_check_is_not_quadratic() {
        let compared = Cell::new(0);
        let key = |n: u32| Counted(2 * n, &compared);
        let mut all = WriteSet::default();
        assert!((0..75_000).all(|n| all.put(key(n))));
        for round in 0..200 {
            let mut other = WriteSet::default();
            for n in 0..500 {
                let begin = 2 * (n * 200 + round) + 1;
                other.delete(Counted(begin, &compared), Some(Counted(begin + 1, &compared)));
            }
            assert!(!all.conflicts_with_puts_of(&other) && !other.conflicts_with_puts_of(&all));
            all.merge(other);
        }
        assert!(compared.get() < 50_000_000, "{} comparisons", compared.get());
    }

    type Written = Vec<(u32, Option<u32>)>;

    fn of((puts, deletes): &(Vec<u32>, Written)) -> WriteSet<u32> {
        let mut write_set = WriteSet::default();
        for key in puts {
            write_set.put(*key);
        }
        let parts = deletes.iter().map(|(begin, end)| {
            let mut part = WriteSet::default();
            part.delete(*begin, *end);
            part
        });
        parts.for_each(|part| write_set.merge(part));
        write_set
    }

    fn written() -> impl Strategy<Value = (Vec<u32>, Written)> {
        let delete = (0u32..40, prop::option::weighted(0.9, 0u32..40));
        let few = prop::collection::vec(0u32..40, 0..5);
        (few, prop::collection::vec(delete, 0..5))
    }

    proptest! {
        #[test]
        fn merged_ranges_cover_the_same_keys(all in written(), others in written()) {
            let holds = |key: u32| all.1.iter().any(|(begin, end)| *begin <= key && end.is_none_or(|end| key < end));
            let touched = of(&all);
            (0..50).for_each(|key| assert_eq!(touched.deletes_key(&key), holds(key), "{key}"));
            let expected = others.0.iter().any(|key| all.0.contains(key) || holds(*key));
            prop_assert_eq!(touched.conflicts_with_puts_of(&of(&others)), expected);
            prop_assert_eq!(others.0.iter().any(|key| !touched.clone().put(*key)), expected);
        }
    }
}
