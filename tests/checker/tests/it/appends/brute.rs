//! Brute-force oracle: tries every order that real time allows, with and without each transaction whose
//! outcome is unknown.

use std::collections::BTreeMap;

use checker::append::{Step, Transaction};

type Lists<'h> = BTreeMap<&'h str, Vec<u64>>;

/// Whether some order explains all reads.
pub fn is_serializable(history: &[Transaction]) -> bool {
    search(history, 0, &Lists::new())
}

/// Extends a partial order. A transaction may come next if no remaining one returned before its call.
/// Transactions with an unknown outcome never return and may be left out.
fn search<'h>(history: &'h [Transaction], done: u32, lists: &Lists<'h>) -> bool {
    let left = || (0..history.len()).filter(|index| done & (1 << index) == 0 && !history[*index].is_failed());
    let acknowledged = || left().filter(|index| !history[*index].is_unknown());
    let Some(first_return) = acknowledged().map(|index| history[index].return_ns).min() else {
        return true;
    };
    left()
        .filter(|index| history[*index].call_ns <= first_return)
        .any(|index| {
            apply(lists, &history[index]).is_some_and(|lists| search(history, done | 1 << index, &lists))
        })
}

/// Returns the lists after a transaction, or `None` if its reads do not match.
fn apply<'h>(lists: &Lists<'h>, transaction: &'h Transaction) -> Option<Lists<'h>> {
    let mut lists = lists.clone();
    for step in transaction.response().unwrap_or(&transaction.request) {
        match step {
            Step::Append { key, value } => lists.entry(key).or_default().push(*value),
            Step::Read { observed: None, .. } => {}
            Step::Read {
                key,
                observed: Some(observed),
            } => {
                let list = lists.get(key.as_str()).map_or(&[][..], Vec::as_slice);
                if list != observed {
                    return None;
                }
            }
        }
    }
    Some(lists)
}
