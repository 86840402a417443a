//! Checker for id allocation: no two responses may return the same id.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Verdict;
use crate::history::Operation;

/// A request to the allocator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Allocates a new id.
    Draw,
}

/// An id that was allocated more than once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateId {
    pub id: u64,
    /// History indexes of the operations that received the id.
    pub operations: Vec<usize>,
}

/// Checks a history of allocations.
pub fn check<A>(history: &[Operation<A, u64>]) -> Verdict<Vec<DuplicateId>> {
    let mut allocated: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    for (index, operation) in history.iter().enumerate() {
        if let Some(id) = operation.response() {
            allocated.entry(*id).or_default().push(index);
        }
    }
    if allocated.is_empty() {
        return Verdict::Unknown("no id was allocated".into());
    }
    allocated.retain(|_, operations| operations.len() > 1);
    if allocated.is_empty() {
        return Verdict::Valid;
    }
    let duplicates = allocated
        .into_iter()
        .map(|(id, operations)| DuplicateId { id, operations });
    Verdict::Violated(duplicates.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Outcome;

    #[test]
    fn detects_duplicate_ids() {
        let history = |ids: &[Option<u64>]| -> Vec<Operation<(), u64>> {
            let operation = |(client, id): (u64, &Option<u64>)| Operation {
                client,
                node: 1,
                call_ns: client,
                return_ns: client + 1,
                request: (),
                outcome: id.map_or(Outcome::Unknown("lost".into()), Outcome::Ok),
            };
            (0..).zip(ids).map(operation).collect()
        };
        assert_eq!(check(&history(&[Some(1), None, Some(2), None])), Verdict::Valid);
        let duplicates = DuplicateId {
            id: 7,
            operations: vec![0, 2],
        };
        assert_eq!(
            check(&history(&[Some(7), Some(1), Some(7)])),
            Verdict::Violated(vec![duplicates])
        );
        assert!(matches!(check(&history(&[None])), Verdict::Unknown(_)));
    }
}
