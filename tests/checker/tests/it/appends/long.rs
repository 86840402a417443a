//! Long valid histories, each with one mutation that guarantees an anomaly. They are too long for brute
//! force, so each mutation documents why its result is invalid.

#![expect(
    clippy::ptr_arg,
    reason = "all mutations share one signature, and some add or remove transactions"
)]

use std::collections::BTreeMap;

use checker::append::{self, Step, Transaction};
use checker::history::Outcome;

use super::generate;
use crate::numbers::SplitMix64;

/// Applies a mutation at a random suitable position. Returns `None` if there is none.
type Mutation = fn(&mut Vec<Transaction>, &mut SplitMix64) -> Option<()>;

/// A read: its transaction index, step index, list and result.
struct Read {
    at: usize,
    step: usize,
    key: String,
    observed: Vec<u64>,
}

fn reads(history: &[Transaction]) -> Vec<Read> {
    let mut reads = Vec::new();
    for (at, transaction) in history.iter().enumerate() {
        for (step, read) in transaction.response().into_iter().flatten().enumerate() {
            if let Step::Read {
                key,
                observed: Some(observed),
            } = read
            {
                let key = key.clone();
                let observed = observed.clone();
                reads.push(Read {
                    at,
                    step,
                    key,
                    observed,
                });
            }
        }
    }
    reads
}

/// Maps each element to the transaction that appended it. Elements are unique across lists.
fn writers(history: &[Transaction]) -> BTreeMap<u64, usize> {
    let appends_in = |(at, transaction): (usize, &Transaction)| {
        let appended = transaction.request.iter().filter_map(move |step| match step {
            Step::Append { value, .. } => Some((*value, at)),
            Step::Read { .. } => None,
        });
        appended.collect::<Vec<_>>()
    };
    history.iter().enumerate().flat_map(appends_in).collect()
}

fn pick<T>(mut all: Vec<T>, rng: &mut SplitMix64) -> Option<T> {
    let at = rng.below(all.len().max(1) as u64) as usize;
    (at < all.len()).then(|| all.swap_remove(at))
}

/// Modifies the result of one read.
fn change(history: &mut [Transaction], read: &Read, mutate: impl FnOnce(&mut Vec<u64>)) {
    if let Outcome::Ok(steps) = &mut history[read.at].outcome
        && let Some(observed) = super::read_result(&mut steps[read.step])
    {
        mutate(observed);
    }
}

fn change_all(history: &mut [Transaction], mut mutate: impl FnMut(&mut Vec<u64>)) {
    for read in reads(history) {
        change(history, &read, &mut mutate);
    }
}

/// Returns the elements that a transaction appends to one list.
fn appends_to<'h>(key: &'h str, transaction: &'h Transaction) -> impl Iterator<Item = u64> + 'h {
    transaction.request.iter().filter_map(move |step| match step {
        Step::Append { key: to, value } if to == key => Some(*value),
        Step::Append { .. } | Step::Read { .. } => None,
    })
}

/// A read returns an element that was never appended.
fn unwritten(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let read = pick(reads(history), rng)?;
    let at = rng.below(read.observed.len() as u64 + 1) as usize;
    change(history, &read, |observed| observed.insert(at, 999_999));
    Some(())
}

/// A read returns an element twice, although it was appended once.
fn duplicate(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let all = reads(history)
        .into_iter()
        .filter(|read| !read.observed.is_empty());
    let read = pick(all.collect(), rng)?;
    let element = pick(read.observed.clone(), rng)?;
    change(history, &read, |observed| observed.push(element));
    Some(())
}

/// A read returns an element of a failed transaction.
fn aborted_read(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut all = Vec::new();
    for read in reads(history) {
        let failed = history.iter().filter(|transaction| transaction.is_failed());
        let elements: Vec<u64> = failed.flat_map(|failed| appends_to(&read.key, failed)).collect();
        all.extend(elements.into_iter().map(|element| (read.at, read.step, element)));
    }
    let (at, step, element) = pick(all, rng)?;
    let read = reads(history)
        .into_iter()
        .find(|read| (read.at, read.step) == (at, step))?;
    change(history, &read, |observed| observed.push(element));
    Some(())
}

/// Picks two adjacent elements in one read that another read also returned.
fn neighbours(history: &[Transaction], rng: &mut SplitMix64) -> Option<(Read, usize)> {
    let all = reads(history);
    let mut found = Vec::new();
    for read in all.iter().filter(|read| read.observed.len() > 1) {
        let at = rng.below(read.observed.len() as u64 - 1) as usize;
        let others = all
            .iter()
            .filter(|other| (other.at, other.step) != (read.at, read.step));
        let mut others = others.filter(|other| other.key == read.key);
        if others.any(|other| other.observed.len() > at + 1) {
            found.push((read.at, read.step, at));
        }
    }
    let (transaction, step, at) = pick(found, rng)?;
    let read = all
        .into_iter()
        .find(|read| (read.at, read.step) == (transaction, step))?;
    Some((read, at))
}

/// Two reads disagree on the order of two elements.
fn swapped(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let (read, at) = neighbours(history, rng)?;
    change(history, &read, |observed| observed.swap(at, at + 1));
    Some(())
}

/// A read omits an element that another read returned at that position.
fn gap(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let (read, at) = neighbours(history, rng)?;
    change(history, &read, |observed| {
        observed.remove(at);
    });
    Some(())
}

/// Returns each read with every element it returned and that element's writer, if the writer is a different,
/// acknowledged transaction.
fn read_dependencies(history: &[Transaction]) -> Vec<(Read, usize, u64)> {
    let writers = writers(history);
    let mut all = Vec::new();
    for read in reads(history) {
        for element in &read.observed {
            let writer = writers[element];
            if writer != read.at && history[writer].response().is_some() {
                let key = read.key.clone();
                let observed = read.observed.clone();
                all.push((
                    Read {
                        key,
                        observed,
                        ..read
                    },
                    writer,
                    *element,
                ));
            }
        }
    }
    all
}

/// A read misses its last element, whose writer returned before the read started.
fn stale(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut all = read_dependencies(history);
    all.retain(|(read, writer, element)| {
        history[*writer].return_ns < history[read.at].call_ns && read.observed.last() == Some(element)
    });
    let (read, ..) = pick(all, rng)?;
    change(history, &read, |observed| observed.truncate(observed.len() - 1));
    Some(())
}

/// No read returns an element, including one that started after the append returned.
fn lost(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut all = read_dependencies(history);
    all.retain(|(read, writer, _)| history[*writer].return_ns < history[read.at].call_ns);
    let (.., element) = pick(all, rng)?;
    change_all(history, |observed| observed.retain(|other| *other != element));
    Some(())
}

/// A read returns an element whose append started after the read returned.
fn future(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut all = Vec::new();
    for read in reads(history) {
        let returned = history[read.at].return_ns;
        let later = history
            .iter()
            .filter(|transaction| transaction.call_ns > returned);
        let element = later.flat_map(|later| appends_to(&read.key, later)).next();
        all.extend(element.map(|element| (read, element)));
    }
    let (read, element) = pick(all, rng)?;
    change(history, &read, |observed| observed.push(element));
    Some(())
}

/// Moves a transaction in time. It gets a new client id, so that the history stays well-formed.
fn move_to(history: &mut [Transaction], at: usize, call_ns: u64) {
    let transaction = &mut history[at];
    transaction.client = 1_000_000;
    transaction.call_ns = call_ns;
    transaction.return_ns = call_ns + 1;
}

/// A writer starts after a read of its element has returned.
fn later(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let (read, writer, _) = pick(read_dependencies(history), rng)?;
    let after = history[read.at].return_ns + 1;
    move_to(history, writer, after);
    Some(())
}

/// A reader returns before the writer of one of its elements has started.
fn earlier(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut all = read_dependencies(history);
    all.retain(|(_, writer, _)| history[*writer].call_ns > 1);
    let (read, ..) = pick(all, rng)?;
    move_to(history, read.at, 0);
    Some(())
}

/// A transaction does not read its own append.
fn missed_own_write(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut all = reads(history);
    let own = |read: &Read| {
        let before = &history[read.at].request[..read.step];
        let mut appended = before.iter().rev().filter_map(|step| match step {
            Step::Append { key, value } if *key == read.key => Some(*value),
            Step::Append { .. } | Step::Read { .. } => None,
        });
        appended.next()
    };
    all.retain(|read| own(read).is_some());
    let read = pick(all, rng)?;
    let element = own(&read)?;
    change(history, &read, |observed| {
        observed.retain(|other| *other != element)
    });
    Some(())
}

/// A read returns only the first of several elements that another transaction appended to a list.
fn partial_read(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut all = read_dependencies(history);
    all.retain(|(read, writer, element)| {
        let mut batch = appends_to(&read.key, &history[*writer]);
        batch.next() == Some(*element) && batch.next().is_some()
    });
    let (read, _, element) = pick(all, rng)?;
    change(history, &read, |observed| {
        let first = observed.iter().position(|other| *other == element);
        observed.truncate(first.map_or(0, |first| first + 1));
    });
    Some(())
}

/// All reads return two appends of one transaction in reverse order.
fn reversed(history: &mut Vec<Transaction>, rng: &mut SplitMix64) -> Option<()> {
    let mut pairs = Vec::new();
    for (read, writer, first) in read_dependencies(history) {
        let batch: Vec<u64> = appends_to(&read.key, &history[writer]).collect();
        if batch.len() > 1 && batch[0] == first {
            pairs.push((first, batch[1]));
        }
    }
    let (first, second) = pick(pairs, rng)?;
    change_all(history, |observed| {
        for element in observed {
            *element = match *element {
                it if it == first => second,
                it if it == second => first,
                it => it,
            };
        }
    });
    Some(())
}

/// Adds concurrent transactions on lists that the rest of the history does not use.
fn add_concurrent(history: &mut Vec<Transaction>, transactions: Vec<Vec<Step>>) -> Option<()> {
    for (client, steps) in (2_000_000..).zip(transactions) {
        let mut request = steps.clone();
        for step in &mut request {
            if let Step::Read { observed, .. } = step {
                *observed = None;
            }
        }
        history.push(Transaction {
            client,
            node: 1,
            call_ns: 50,
            return_ns: 60,
            request,
            outcome: Outcome::Ok(steps),
        });
    }
    Some(())
}

fn read(key: &str, observed: &[u64]) -> Step {
    let key = key.into();
    let observed = Some(observed.to_vec());
    Step::Read { key, observed }
}

fn append(key: &str, value: u64) -> Step {
    Step::Append {
        key: key.into(),
        value,
    }
}

/// Write skew: each of two transactions misses the other's append.
fn skew(history: &mut Vec<Transaction>, _: &mut SplitMix64) -> Option<()> {
    let one = vec![read("p", &[]), append("q", 1)];
    let other = vec![read("q", &[]), append("p", 1)];
    add_concurrent(history, vec![one, other])
}

/// Long fork: two readers observe two appends in opposite orders.
fn fork(history: &mut Vec<Transaction>, _: &mut SplitMix64) -> Option<()> {
    let one = vec![read("p", &[1]), read("q", &[])];
    let other = vec![read("p", &[]), read("q", &[1])];
    add_concurrent(
        history,
        vec![vec![append("p", 1)], vec![append("q", 1)], one, other],
    )
}

/// Lost update: two transactions both read a list as empty and append to it.
fn lost_update(history: &mut Vec<Transaction>, _: &mut SplitMix64) -> Option<()> {
    let both = [1, 2].map(|value| vec![read("p", &[]), append("p", value)]);
    add_concurrent(history, both.into())
}

const MUTATIONS: &[(&str, Mutation)] = &[
    ("unwritten", unwritten),
    ("twice", duplicate),
    ("refused", aborted_read),
    ("swapped", swapped),
    ("gap", gap),
    ("stale", stale),
    ("lost", lost),
    ("future", future),
    ("later", later),
    ("earlier", earlier),
    ("own", missed_own_write),
    ("half", partial_read),
    ("reversed", reversed),
    ("skew", skew),
    ("fork", fork),
    ("lost update", lost_update),
];

#[test]
fn detects_each_mutation_in_long_histories() {
    const ROUNDS: u64 = 30;
    let mut rng = SplitMix64(19);
    let mut applied = vec![0; MUTATIONS.len()];
    for round in 0..ROUNDS {
        let valid = generate::valid_history(50 + rng.below(151), 2 + rng.below(10), &mut rng);
        let verdict = append::check(&valid);
        assert!(verdict.is_valid(), "round {round}: {verdict:?} of {valid:#?}");
        for ((name, change), applied) in MUTATIONS.iter().zip(&mut applied) {
            let mut history = valid.clone();
            if change(&mut history, &mut rng).is_some() {
                *applied += 1;
                let verdict = append::check(&history);
                assert!(
                    verdict.is_violated(),
                    "{name}, round {round}: {verdict:?} of {history:#?}"
                );
            }
        }
    }
    for ((name, _), applied) in MUTATIONS.iter().zip(applied) {
        assert!(applied > ROUNDS / 2, "{name}: applied only {applied} times");
    }
}
