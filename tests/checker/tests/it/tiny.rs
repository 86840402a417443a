//! Compares the workload-specific checkers with brute-force oracles on many small random histories, most of
//! them invalid. Each oracle restates its checker's property directly, by trying every order, pair or subset.

use std::collections::{BTreeMap, BTreeSet};

use checker::history::{Operation, Outcome};
use checker::linear::{self, Model};
use checker::{Verdict, bank, counter, lock, set, unique};

/// A deterministic pseudo-random number generator.
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

fn operation<A, R>(client: u64, rng: &mut SplitMix64, request: A, outcome: Outcome<R>) -> Operation<A, R> {
    let call_ns = rng.below(14);
    Operation {
        client,
        node: 1,
        call_ns,
        return_ns: call_ns + 1 + rng.below(8),
        request,
        outcome,
    }
}

/// Returns success most of the time, and otherwise a failed or unknown outcome.
fn outcome<R>(rng: &mut SplitMix64, response: R) -> Outcome<R> {
    match rng.below(8) {
        0 => Outcome::Failed("refused".into()),
        1 => Outcome::Unknown("lost".into()),
        _ => Outcome::Ok(response),
    }
}

/// Checks `rounds` histories with both the checker and the oracle. The checker may be inconclusive only on a
/// valid history.
fn compare<A: std::fmt::Debug, R: std::fmt::Debug, V: std::fmt::Debug>(
    rounds: u64,
    mut generate: impl FnMut(&mut SplitMix64) -> Vec<Operation<A, R>>,
    checker: impl Fn(&[Operation<A, R>]) -> Verdict<V>,
    oracle: impl Fn(&[Operation<A, R>]) -> bool,
) {
    let mut rng = SplitMix64(7);
    let mut valid = 0;
    let mut violated = 0;
    for round in 0..rounds {
        let history = generate(&mut rng);
        let verdict = checker(&history);
        let expected = oracle(&history);
        assert_eq!(
            verdict.is_violated(),
            !expected,
            "round {round}: {verdict:?} for {history:#?}"
        );
        valid += u64::from(verdict.is_valid());
        violated += u64::from(verdict.is_violated());
    }
    assert!(
        valid > rounds / 20 && violated > rounds / 20,
        "{valid} valid, {violated} violated"
    );
}

/// Models one set element as present or absent. The request `true` adds it, and `false` reads it.
struct Element;

impl Model for Element {
    type Request = bool;
    type Response = bool;
    type State = bool;

    fn initial(&self) -> bool {
        false
    }

    fn step(&self, state: &bool, add: &bool, response: Option<&bool>) -> Option<bool> {
        let matches = response.is_none_or(|observed| *add || observed == state);
        matches.then_some(*state || *add)
    }
}

/// Models a counter. A request adds its amount, and an amount of 0 is a read.
struct Sum;

impl Model for Sum {
    type Request = u64;
    type Response = u64;
    type State = u64;

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, state: &u64, add: &u64, response: Option<&u64>) -> Option<u64> {
        let matches = response.is_none_or(|observed| *add > 0 || observed == state);
        matches.then_some(state + add)
    }
}

fn as_model<A, R, X, Y>(
    operation: &Operation<A, R>,
    request: X,
    response: impl Fn(&R) -> Y,
) -> Operation<X, Y> {
    Operation {
        client: operation.client,
        node: 1,
        call_ns: operation.call_ns,
        return_ns: operation.return_ns,
        request,
        outcome: match &operation.outcome {
            Outcome::Ok(given) => Outcome::Ok(response(given)),
            Outcome::Failed(text) => Outcome::Failed(text.clone()),
            Outcome::Unknown(text) => Outcome::Unknown(text.clone()),
        },
    }
}

/// Whether the history is linearizable for each element separately. Linearizability of the whole set is a
/// stronger property, which `linear` checks.
fn set_is_valid(history: &[Operation<set::Request, set::Response>]) -> bool {
    (0..4).all(|element| {
        let element_history =
            history
                .iter()
                .filter_map(|operation| match (&operation.request, operation.response()) {
                    (set::Request::Add(other), _) if *other != element => None,
                    (set::Request::Add(_), _) => Some(as_model(operation, true, |_| true)),
                    (set::Request::Read, _) => Some(as_model(operation, false, |response| match response {
                        set::Response::Elements(elements) => elements.contains(&element),
                        set::Response::Added => unreachable!("a read returns elements"),
                    })),
                });
        let element_history: Vec<_> = element_history.collect();
        linear::check(&Element, &element_history, u64::MAX).is_valid()
    })
}

#[test]
fn sets() {
    let generate = |rng: &mut SplitMix64| {
        let added = 1 + rng.below(3);
        let mut history: Vec<_> = (0..added)
            .map(|element| {
                let outcome = outcome(rng, set::Response::Added);
                operation(element, rng, set::Request::Add(element), outcome)
            })
            .collect();
        for client in 0..1 + rng.below(4) {
            // Occasionally include an element that was never added.
            let most = added + u64::from(rng.below(12) == 0);
            let observed: BTreeSet<u64> = (0..most).filter(|_| rng.below(3) > 0).collect();
            let response = Outcome::Ok(set::Response::Elements(observed));
            history.push(operation(10 + client, rng, set::Request::Read, response));
        }
        history
    };
    compare(400_000, generate, set::check, set_is_valid);
}

/// Each read must be linearizable with the increments, ignoring other reads. Every increment adds 1, so this
/// is equivalent to the checker's lower and upper bounds.
#[test]
fn counters() {
    let generate = |rng: &mut SplitMix64| {
        let mut history: Vec<_> = (0..1 + rng.below(4))
            .map(|client| {
                let outcome = outcome(rng, counter::Response::Added);
                operation(client, rng, counter::Request::Add(1), outcome)
            })
            .collect();
        for client in 0..1 + rng.below(3) {
            let response = Outcome::Ok(counter::Response::Value(rng.below(5)));
            history.push(operation(10 + client, rng, counter::Request::Read, response));
        }
        history
    };
    let oracle = |history: &[Operation<counter::Request, counter::Response>]| {
        let reads = history
            .iter()
            .filter(|operation| operation.request == counter::Request::Read);
        reads.into_iter().all(|read| {
            let alone = history.iter().filter_map(|operation| match operation.request {
                counter::Request::Add(amount) => Some(as_model(operation, amount, |_| 0)),
                counter::Request::Read if operation.client == read.client => {
                    Some(as_model(operation, 0, |response| match response {
                        counter::Response::Value(value) => *value,
                        counter::Response::Added | counter::Response::Reexecuted => {
                            unreachable!("a read returns a value")
                        }
                    }))
                }
                counter::Request::Read => None,
            });
            linear::check(&Sum, &alone.collect::<Vec<_>>(), u64::MAX).is_valid()
        })
    };
    compare(400_000, generate, counter::check, oracle);
}

/// For every pair of acquisitions, the tokens differ and follow real-time order. The tokens of accepted
/// writes follow real-time order too.
#[test]
fn locks() {
    let generate = |rng: &mut SplitMix64| -> Vec<Operation<lock::Request, lock::Response>> {
        let one = |client| {
            let token = rng.below(9);
            let (request, response) = match rng.below(5) {
                0..3 => (lock::Request::Acquire, lock::Response::Acquired(token)),
                3 => (
                    lock::Request::Write(token),
                    lock::Response::Written(rng.below(3) > 0),
                ),
                _ => (lock::Request::Release, lock::Response::Released),
            };
            let outcome = outcome(rng, response);
            operation(client, rng, request, outcome)
        };
        (0..5).map(one).collect()
    };
    let oracle = |history: &[Operation<lock::Request, lock::Response>]| {
        let token = |operation: &Operation<lock::Request, lock::Response>| match (
            &operation.request,
            operation.response(),
        ) {
            (lock::Request::Acquire, Some(lock::Response::Acquired(token))) => Some((true, *token)),
            (lock::Request::Write(token), Some(lock::Response::Written(true))) => Some((false, *token)),
            _ => None,
        };
        let pairs = history.iter().enumerate().flat_map(|(at, first)| {
            let others = history.iter().enumerate().filter(move |(other, _)| *other != at);
            others.map(move |(_, other)| (first, other))
        });
        pairs
            .into_iter()
            .all(|(candidate, other)| match (token(candidate), token(other)) {
                (Some((true, first)), Some((true, second))) => {
                    first != second && (candidate.return_ns >= other.call_ns || first < second)
                }
                (Some((false, first)), Some((false, second))) => {
                    candidate.return_ns >= other.call_ns || first <= second
                }
                _ => true,
            })
    };
    compare(600_000, generate, lock::check, oracle);
}

#[test]
fn unique_ids() {
    let generate = |rng: &mut SplitMix64| -> Vec<Operation<(), u64>> {
        let one = |client| {
            let id = rng.below(12);
            let outcome = outcome(rng, id);
            operation(client, rng, (), outcome)
        };
        (0..4).map(one).collect()
    };
    let oracle = |history: &[Operation<(), u64>]| {
        let ids: Vec<u64> = history
            .iter()
            .filter_map(|operation| operation.response().copied())
            .collect();
        ids.iter().collect::<BTreeSet<_>>().len() == ids.len()
    };
    compare(400_000, generate, unique::check, oracle);
}

/// Runs valid transfers and occasionally corrupts the balances that a read returns.
#[test]
fn banks() {
    let generate = |rng: &mut SplitMix64| {
        let mut balances: BTreeMap<u64, i64> = (0..3).map(|account| (account, 2)).collect();
        let mut history = Vec::new();
        for client in 0..6 {
            let from = rng.below(3);
            let to = rng.below(3);
            let amount = 1 + rng.below(2);
            let moved = from != to && balances[&from] >= amount as i64;
            if moved {
                *balances.entry(from).or_default() -= amount as i64;
                *balances.entry(to).or_default() += amount as i64;
            }
            let transfer = bank::Request::Transfer { from, to, amount };
            let response = Outcome::Ok(bank::Response::Transferred(moved));
            history.push(operation(2 * client, rng, transfer, response));
            let mut observed = balances.clone();
            match rng.below(20) {
                0 => *observed.entry(rng.below(3)).or_default() += 1,
                1 => drop(observed.remove(&rng.below(3))),
                2 => {
                    *observed.entry(0).or_default() -= 3;
                    *observed.entry(1).or_default() += 3;
                }
                _ => {}
            }
            let response = Outcome::Ok(bank::Response::Balances(observed));
            history.push(operation(2 * client + 1, rng, bank::Request::Read, response));
        }
        history
    };
    let oracle = |history: &[Operation<bank::Request, bank::Response>]| {
        history.iter().all(|operation| match operation.response() {
            Some(bank::Response::Balances(observed)) => {
                let mut split = BTreeSet::new();
                for first in 0..=6 {
                    split.extend((0..=6 - first).map(|second| [first, second, 6 - first - second]));
                }
                split
                    .iter()
                    .any(|split| observed.values().eq(split.iter()) && observed.keys().eq([0, 1, 2].iter()))
            }
            _ => true,
        })
    };
    compare(100_000, generate, |history| bank::check(history, 3, 6), oracle);
}
