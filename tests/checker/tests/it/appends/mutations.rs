//! Single mutations of a history. The result may be invalid or still valid.

#![expect(
    clippy::ptr_arg,
    reason = "all mutations share one signature, and some add or remove transactions"
)]

use checker::append::{Step, Transaction};
use checker::history::Outcome;

use super::read_result;
use crate::numbers::SplitMix64;

/// Mutates a history. Does nothing if there is no suitable target.
pub type Mutation = fn(&mut Vec<Transaction>, &mut SplitMix64);

/// All mutations, with their descriptions.
pub const MUTATIONS: &[(&str, Mutation)] = &[
    ("a read misses its last element", drop_last),
    ("a read has an extra element", insert_extra),
    ("a read has a duplicate element", duplicate),
    ("a read misses an inner element", gap),
    ("two elements are swapped in a read", swapped),
    ("two elements are swapped in all reads", swapped_everywhere),
    ("all reads miss an element", lost_everywhere),
    ("a read has an unwritten element", unwritten),
    ("a transaction is not in the history", unrecorded),
    ("a transaction is shifted in time", shifted),
    ("a transaction is shortened", shorter),
    ("an outcome is changed", change_outcome),
    ("two read results are swapped", swap_results),
];

/// Picks a random item.
pub fn pick<'l, T>(all: &'l mut [T], rng: &mut SplitMix64) -> Option<&'l mut T> {
    let at = rng.below(all.len().max(1) as u64) as usize;
    all.get_mut(at)
}

/// Returns the results of all reads.
pub fn reads(history: &mut [Transaction]) -> Vec<&mut Vec<u64>> {
    let responses = history
        .iter_mut()
        .filter_map(|transaction| match &mut transaction.outcome {
            Outcome::Ok(steps) => Some(steps),
            Outcome::Failed(_) | Outcome::Unknown(_) => None,
        });
    responses.flatten().filter_map(read_result).collect()
}

/// Picks a random read result with at least `least` elements.
fn pick_read<'h>(
    least: usize,
    history: &'h mut [Transaction],
    rng: &mut SplitMix64,
) -> Option<&'h mut Vec<u64>> {
    let mut long: Vec<_> = reads(history)
        .into_iter()
        .filter(|observed| observed.len() >= least)
        .collect();
    let at = rng.below(long.len().max(1) as u64) as usize;
    (at < long.len()).then(|| long.swap_remove(at))
}

fn drop_last(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(observed) = pick_read(1, history, rng) {
        observed.pop();
    }
}

fn appended(history: &[Transaction]) -> Vec<u64> {
    let steps = history.iter().flat_map(|transaction| &transaction.request);
    let values = steps.filter_map(|step| match step {
        Step::Append { value, .. } => Some(*value),
        Step::Read { .. } => None,
    });
    values.collect()
}

fn insert_extra(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    let mut elements = appended(history);
    let element = pick(&mut elements, rng).map(|element| *element);
    if let (Some(observed), Some(element)) = (pick_read(0, history, rng), element) {
        let at = rng.below(observed.len() as u64 + 1) as usize;
        observed.insert(at, element);
    }
}

fn duplicate(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(observed) = pick_read(1, history, rng) {
        let repeated = observed[rng.below(observed.len() as u64) as usize];
        let at = rng.below(observed.len() as u64 + 1) as usize;
        observed.insert(at, repeated);
    }
}

fn gap(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(observed) = pick_read(2, history, rng) {
        observed.remove(rng.below(observed.len() as u64 - 1) as usize);
    }
}

fn two_indexes(observed: &[u64], rng: &mut SplitMix64) -> (usize, usize) {
    let length = observed.len() as u64;
    (rng.below(length) as usize, rng.below(length) as usize)
}

fn swapped(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(observed) = pick_read(2, history, rng) {
        let (one, other) = two_indexes(observed, rng);
        observed.swap(one, other);
    }
}

/// Swaps two elements in every read, as if they had been appended in the opposite order.
fn swapped_everywhere(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    let Some(observed) = pick_read(2, history, rng) else {
        return;
    };
    let (one, other) = two_indexes(observed, rng);
    let one = observed[one];
    let other = observed[other];
    for observed in reads(history) {
        for element in observed {
            *element = match *element {
                it if it == one => other,
                it if it == other => one,
                it => it,
            };
        }
    }
}

fn lost_everywhere(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    let mut elements = appended(history);
    if let Some(lost) = pick(&mut elements, rng) {
        reads(history)
            .into_iter()
            .for_each(|observed| observed.retain(|element| element != lost));
    }
}

fn unwritten(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(observed) = pick_read(0, history, rng) {
        observed.insert(rng.below(observed.len() as u64 + 1) as usize, 99);
    }
}

fn unrecorded(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    // Keep one transaction for the next mutation to work on.
    if history.len() > 1 {
        history.remove(rng.below(history.len() as u64) as usize);
    }
}

/// Picks a transaction and gives it a new client id, so that it may overlap any other.
fn with_new_client<'h>(history: &'h mut [Transaction], rng: &mut SplitMix64) -> Option<&'h mut Transaction> {
    let free = history.iter().map(|transaction| transaction.client).max()? + 1;
    let transaction = pick(history, rng)?;
    transaction.client = free;
    Some(transaction)
}

fn shifted(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(transaction) = with_new_client(history, rng) {
        let length = transaction.return_ns - transaction.call_ns;
        transaction.call_ns = rng.below(20);
        transaction.return_ns = transaction.call_ns + length;
    }
}

fn shorter(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(transaction) = pick(history, rng) {
        let length = transaction.return_ns - transaction.call_ns;
        transaction.call_ns += rng.below(length + 1);
        transaction.return_ns = transaction.call_ns;
    }
}

fn change_outcome(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    if let Some(transaction) = with_new_client(history, rng) {
        transaction.outcome = match rng.below(3) {
            0 => Outcome::Failed("refused".into()),
            1 => Outcome::Unknown("lost".into()),
            _ => {
                let mut response = transaction.request.clone();
                for step in &mut response {
                    if let Step::Read { observed, .. } = step {
                        *observed = Some(Vec::new());
                    }
                }
                Outcome::Ok(response)
            }
        };
    }
}

fn swap_results(history: &mut Vec<Transaction>, rng: &mut SplitMix64) {
    let mut all = reads(history);
    let length = all.len() as u64;
    if length > 1 {
        let one = rng.below(length) as usize;
        let other = rng.below(length) as usize;
        let saw = all[one].clone();
        *all[one] = std::mem::replace(all[other], saw);
    }
}

/// Replaces each read result with a random prefix of a random order of its list's appends.
pub fn randomize_reads(history: &mut [Transaction], rng: &mut SplitMix64) {
    let mut orders: std::collections::BTreeMap<String, Vec<u64>> = Default::default();
    for step in history.iter().flat_map(|transaction| &transaction.request) {
        if let Step::Append { key, value } = step {
            let order = orders.entry(key.clone()).or_default();
            order.insert(rng.below(order.len() as u64 + 1) as usize, *value);
        }
    }
    for transaction in history {
        let Outcome::Ok(steps) = &mut transaction.outcome else {
            continue;
        };
        for step in steps {
            let Step::Read { key, observed } = step else {
                continue;
            };
            let order = orders.get(key).map_or(&[][..], Vec::as_slice);
            *observed = Some(order[..rng.below(order.len() as u64 + 1) as usize].to_vec());
        }
    }
}
