//! Differential test of the `linear` checker against porcupine-rs on register histories. The two
//! implementations are independent, so a disagreement is a bug in one of them, and the test prints the
//! history.
//!
//! porcupine-rs 0.3.0 reports a timeout as *illegal* when an explanation is requested too. This test requests
//! only the verdict and sets no timeout, so both possible results are conclusive.

use std::collections::BTreeMap;

use checker::history::{Operation, Outcome};
use checker::linear::{self, Model};
use checker::register::{Register, Request, Response};
use numbers::SplitMix64;

#[path = "../../src/numbers.rs"]
mod numbers;

/// A request to one of several registers.
type KeyRequest = (u64, Request);
type Op = Operation<KeyRequest, Response>;

/// The register model for porcupine-rs.
#[derive(Debug, Clone)]
struct Registers;

/// An operation as porcupine-rs represents it. The response is `None` if the outcome is unknown.
#[derive(Debug, Clone)]
struct Call {
    key: u64,
    request: Request,
    answer: Option<Response>,
}

impl porcupine_rs::Model for Registers {
    type State = Option<u64>;
    type Op = Call;
    type Metadata = ();

    fn partition_operations(
        history: &[porcupine_rs::Operation<Self>],
    ) -> Vec<Vec<porcupine_rs::Operation<Self>>> {
        let mut keys: BTreeMap<u64, Vec<porcupine_rs::Operation<Self>>> = BTreeMap::new();
        for operation in history {
            keys.entry(operation.op.key).or_default().push(operation.clone());
        }
        keys.into_values().collect()
    }

    fn init() -> Option<u64> {
        None
    }

    // Deliberately independent of `Register::step`, which this is compared with.
    fn step(state: &Option<u64>, call: &Call) -> (bool, Option<u64>) {
        let same = |expected: Response| call.answer.as_ref().is_none_or(|response| *response == expected);
        match call.request {
            Request::Read => (same(Response::Value(*state)), *state),
            Request::Write(value) => (same(Response::Done), Some(value)),
            Request::Delete => (same(Response::Done), None),
            Request::Cas { from, to } => {
                let swaps = from == *state;
                (
                    same(Response::Swapped(swaps)),
                    if swaps { Some(to) } else { *state },
                )
            }
        }
    }
}

/// Converts a history for porcupine-rs. Failed operations are dropped, and operations with an unknown outcome
/// return after all others.
fn to_porcupine(history: &[Op]) -> Vec<porcupine_rs::Operation<Registers>> {
    let happened = history.iter().filter(|operation| !operation.is_failed());
    let converted = happened.map(|operation| porcupine_rs::Operation {
        client_id: None,
        call_time: operation.call_ns as i64,
        return_time: if operation.is_unknown() {
            i64::MAX
        } else {
            operation.return_ns as i64
        },
        op: Call {
            key: operation.request.0,
            request: operation.request.1.clone(),
            answer: operation.response().cloned(),
        },
        metadata: None,
    });
    converted.collect()
}

fn is_linearizable(history: &[Op]) -> bool {
    let keys = linear::by_key(history, |(key, _)| *key);
    let mut valid = true;
    for indexes in keys.values() {
        let of_key: Vec<Operation<Request, Response>> = indexes
            .iter()
            .map(|index| history[*index].with_request(history[*index].request.1.clone()))
            .collect();
        let verdict = linear::check(&Register, &of_key, u64::MAX);
        assert!(
            verdict.is_valid() || verdict.is_violated(),
            "{verdict:?} of {of_key:#?}"
        );
        valid &= verdict.is_valid();
    }
    valid
}

fn compare(history: &[Op]) -> bool {
    let valid = is_linearizable(history);
    let second = porcupine_rs::check_operations(&to_porcupine(history));
    assert_eq!(
        valid, second,
        "linear says {valid}, porcupine-rs {second}, of {history:#?}"
    );
    valid
}

fn random_request(values: u64, rng: &mut SplitMix64) -> Request {
    match rng.below(6) {
        0..3 => Request::Read,
        3 => Request::Write(rng.below(values)),
        4 => Request::Cas {
            from: Some(rng.below(values)).filter(|_| rng.below(3) > 0),
            to: rng.below(values),
        },
        _ => Request::Delete,
    }
}

fn random_response(request: &Request, values: u64, rng: &mut SplitMix64) -> Response {
    match request {
        Request::Read => Response::Value(Some(rng.below(values)).filter(|_| rng.below(3) > 0)),
        Request::Write(_) | Request::Delete => Response::Done,
        Request::Cas { .. } => Response::Swapped(rng.below(2) == 0),
    }
}

/// Generates a history that is valid by construction: each operation takes effect between its call and its
/// return. One in `unknown` operations has an unknown outcome. Such an operation stays pending forever, which
/// doubles the search time of both checkers.
fn valid_history(length: u64, keys: u64, unknown: u64, rng: &mut SplitMix64) -> Vec<Op> {
    let mut values: BTreeMap<u64, u64> = BTreeMap::new();
    let spread = 1 + rng.below(20);
    let one = |index: u64| {
        let key = rng.below(keys);
        let request = random_request(4, rng);
        let state = values.get(&key).copied();
        let response = match request {
            Request::Read => Response::Value(state),
            Request::Write(_) | Request::Delete => Response::Done,
            Request::Cas { from, .. } => Response::Swapped(from == state),
        };
        let roll = rng.below(unknown);
        // An operation with an unknown outcome may not have taken effect.
        let happened = roll > 1 || (roll == 1 && rng.below(2) == 0);
        let next = Register
            .step(&state, &request, None)
            .filter(|_| happened)
            .unwrap_or(state);
        match next {
            Some(value) => values.insert(key, value),
            None => values.remove(&key),
        };
        Op {
            client: index,
            node: 1,
            call_ns: (5 * index).saturating_sub(rng.below(spread)),
            return_ns: 5 * index + rng.below(spread),
            request: (key, request),
            outcome: match roll {
                0 => Outcome::Failed("refused".into()),
                1 => Outcome::Unknown("lost".into()),
                _ => Outcome::Ok(response),
            },
        }
    };
    (0..length).map(one).collect()
}

/// Mutates one operation's outcome or timing, or removes it.
fn mutate(history: &mut Vec<Op>, rng: &mut SplitMix64) {
    let index = rng.below(history.len() as u64) as usize;
    match rng.below(5) {
        0 => drop(history.remove(index)),
        1 => history[index].return_ns = history[index].call_ns,
        2 => {
            let length = history[index].return_ns - history[index].call_ns;
            history[index].call_ns = rng.below(5 * history.len() as u64);
            history[index].return_ns = history[index].call_ns + length;
        }
        3 => history[index].outcome = Outcome::Unknown("lost".into()),
        _ => history[index].outcome = Outcome::Ok(random_response(&history[index].request.1, 4, rng)),
    }
}

/// Generates a history with random responses at random times.
fn random_history(length: u64, rng: &mut SplitMix64) -> Vec<Op> {
    let one = |client| {
        let call_ns = rng.below(16);
        let request = random_request(3, rng);
        Op {
            client,
            node: 1,
            call_ns,
            return_ns: call_ns + rng.below(16),
            outcome: match rng.below(9) {
                0 => Outcome::Failed("refused".into()),
                1 => Outcome::Unknown("lost".into()),
                _ => Outcome::Ok(random_response(&request, 3, rng)),
            },
            request: (0, request),
        }
    };
    (0..length).map(one).collect()
}

#[test]
fn agrees_on_a_million_small_histories() {
    const ROUNDS: u64 = 1_000_000;
    let mut rng = SplitMix64(23);
    let mut valid = 0;
    for round in 0..ROUNDS {
        let length = 2 + rng.below(7);
        let history = if round % 4 == 0 {
            let mut history = valid_history(length, 1, 10, &mut rng);
            for _ in 0..1 + rng.below(3) {
                // Keep one operation for the next mutation to work on.
                if history.len() > 1 {
                    mutate(&mut history, &mut rng);
                }
            }
            history
        } else {
            random_history(length, &mut rng)
        };
        valid += u64::from(compare(&history));
    }
    println!("{valid} of {ROUNDS} are linearizable");
    assert!(valid > ROUNDS / 4 && valid < ROUNDS / 2, "{valid} of {ROUNDS}");
}

#[test]
fn agrees_on_long_multi_key_histories() {
    const ROUNDS: u64 = 2_000;
    let mut rng = SplitMix64(24);
    let mut violated = 0;
    for round in 0..ROUNDS {
        let mut history = valid_history(200, 2 + rng.below(6), 100, &mut rng);
        assert!(
            compare(&history),
            "history {round} is valid by construction: {history:#?}"
        );
        for _ in 0..1 + rng.below(3) {
            mutate(&mut history, &mut rng);
        }
        violated += u64::from(!compare(&history));
    }
    println!("{violated} of {ROUNDS} mutated histories are not linearizable");
    assert!(
        violated > ROUNDS / 4 && violated < ROUNDS,
        "{violated} of {ROUNDS}"
    );
}
