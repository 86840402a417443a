//! Assigns operations with an unknown outcome to the revisions that they may have written.
//!
//! Several operations may fit one revision, and one of them may be the only fit for another, so a greedy
//! choice could report a false violation. This is a bipartite matching, extended by one augmenting path per
//! revision.

use std::collections::{BTreeMap, VecDeque};

/// The current matching between revisions and operations.
#[derive(Default)]
pub(super) struct WriterMatching {
    /// The operations that may have written each revision.
    candidates: BTreeMap<i64, Vec<usize>>,
    /// The operation matched with each revision.
    by_revision: BTreeMap<i64, usize>,
    /// The revision matched with each operation.
    by_operation: BTreeMap<usize, i64>,
}

impl WriterMatching {
    /// Adds a revision that one of `candidates` must have written. Returns false if no matching covers both
    /// it and the revisions added before.
    pub(super) fn add_revision(&mut self, revision: i64, candidates: Vec<usize>) -> bool {
        self.candidates.insert(revision, candidates);
        let mut reached: BTreeMap<usize, i64> = BTreeMap::new();
        let mut todo = VecDeque::from([revision]);
        while let Some(next) = todo.pop_front() {
            for operation in &self.candidates[&next] {
                if reached.contains_key(operation) {
                    continue;
                }
                reached.insert(*operation, next);
                match self.by_operation.get(operation) {
                    Some(other) => todo.push_back(*other),
                    None => {
                        self.augment(*operation, revision, &reached);
                        return true;
                    }
                }
            }
        }
        // No augmenting path exists. Drop the revision so that later searches ignore it.
        self.candidates.remove(&revision);
        false
    }

    /// Flips the matching along the augmenting path from the unmatched operation `free` back to `revision`.
    fn augment(&mut self, free: usize, revision: i64, reached: &BTreeMap<usize, i64>) {
        let mut operation = free;
        loop {
            let next = reached[&operation];
            self.by_operation.insert(operation, next);
            let before = self.by_revision.insert(next, operation);
            if next == revision {
                return;
            }
            operation = before.expect("every other revision on the path is matched");
        }
    }

    /// Returns the revision matched with each operation.
    pub(super) fn by_operation(self) -> BTreeMap<usize, i64> {
        self.by_operation
    }
}
