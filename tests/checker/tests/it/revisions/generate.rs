//! Generates small valid histories. They use few keys and values, so that many operations are
//! indistinguishable.

use checker::history::Outcome;
use checker::revision::{Compare, Operation, Request};

use super::brute::{Log, World};
use crate::numbers::SplitMix64;

/// A history and its event log.
#[derive(Debug, Clone)]
pub struct Case {
    pub history: Vec<Operation>,
    pub log: Log,
}

pub fn key(rng: &mut SplitMix64) -> String {
    ["a", "b"][rng.below(2) as usize].to_owned()
}

pub fn value(rng: &mut SplitMix64) -> String {
    ["x", "y"][rng.below(2) as usize].to_owned()
}

/// Picks a range end that selects one key, both keys or, starting from "b", none.
pub fn end(rng: &mut SplitMix64) -> Option<String> {
    let ends = [None, None, Some("c".to_owned()), Some("b".to_owned())];
    ends[rng.below(4) as usize].clone()
}

fn put(rng: &mut SplitMix64) -> Request {
    Request::Put {
        key: key(rng),
        value: value(rng),
        lease: i64::from(rng.below(8) == 0),
    }
}

fn delete(rng: &mut SplitMix64) -> Request {
    Request::Delete {
        key: key(rng),
        end: end(rng),
    }
}

fn read(rng: &mut SplitMix64) -> Request {
    Request::Range {
        key: key(rng),
        end: end(rng),
        revision: 0,
        serializable: false,
    }
}

fn compare(rng: &mut SplitMix64) -> Compare {
    let key = key(rng);
    match rng.below(3) {
        0 => Compare::Value {
            key,
            value: value(rng),
        },
        1 => Compare::Modified {
            key,
            revision: [0, 2, 3][rng.below(3) as usize],
        },
        _ => Compare::Version {
            key,
            version: rng.below(3) as i64,
        },
    }
}

/// Generates a transaction branch: empty, one operation, one operation and a read, writes to both keys, or a
/// nested transaction.
fn branch(rng: &mut SplitMix64, depth: u64) -> Vec<Request> {
    let one = |rng: &mut SplitMix64| match rng.below(4) {
        0 => delete(rng),
        1 => read(rng),
        _ => put(rng),
    };
    match rng.below(6) {
        0 => Vec::new(),
        1 => vec![one(rng), read(rng)],
        2 => ["b", "a"]
            .map(|key| Request::Put {
                key: key.to_owned(),
                value: value(rng),
                lease: 0,
            })
            .into(),
        3 if depth == 0 => vec![txn(rng, 1)],
        _ => vec![one(rng)],
    }
}

fn txn(rng: &mut SplitMix64, depth: u64) -> Request {
    Request::Txn {
        compare: (0..rng.below(3)).map(|_| compare(rng)).collect(),
        success: branch(rng, depth),
        failure: branch(rng, depth),
    }
}

fn random_request(rng: &mut SplitMix64, now: i64) -> Request {
    match rng.below(10) {
        0..3 => put(rng),
        3..5 => delete(rng),
        5..7 => txn(rng, 0),
        kind => Request::Range {
            key: key(rng),
            end: end(rng),
            revision: match kind {
                7 => 1 + rng.below(now as u64) as i64,
                _ => 0,
            },
            serializable: rng.below(3) == 0,
        },
    }
}

/// The spacing of the instants at which operations take effect. Calls and returns fall anywhere between them
/// and may coincide.
const SPACING_NS: u64 = 3;

/// Generates a valid history of one to five operations from up to three clients.
pub fn valid_case(rng: &mut SplitMix64) -> Case {
    let mut world = World::new();
    let mut log = Log::new();
    let mut history: Vec<Operation> = Vec::new();
    // For each client: when it becomes idle, and its current id.
    let mut clients = [(0, 0), (0, 10), (0, 20)];
    let clients_used = 1 + rng.below(3);
    let mut moment = 0;
    // In some histories most operations get no response, which leaves the checker more to infer.
    let outcome_kinds = [9, 9, 4][rng.below(3) as usize];
    for _ in 0..1 + rng.below(5) {
        let client = &mut clients[rng.below(clients_used) as usize];
        let (free_ns, number) = *client;
        moment = free_ns.max(moment + [0, SPACING_NS][rng.below(2) as usize]);
        let call_ns = moment - rng.below((moment - free_ns).min(2 * SPACING_NS) + 1);
        let request = random_request(rng, world.revision());
        let roll = rng.below(outcome_kinds);
        let response_ns = moment + [0, 0, 1, SPACING_NS, 2 * SPACING_NS][rng.below(5) as usize];
        // The client stops waiting before a lost request takes effect.
        let return_ns = if roll < 3 { call_ns } else { response_ns };
        let mut step = |world: &mut World| {
            let (events, response) = world
                .step(&request)
                .expect("generated reads never request a future revision");
            if !events.is_empty() {
                log.insert(response.revision, events);
            }
            response
        };
        let outcome = match roll {
            0 => Outcome::Failed("refused".into()),
            1 => Outcome::Unknown("lost before".into()),
            2 => {
                step(&mut world);
                Outcome::Unknown("lost after".into())
            }
            _ => {
                let serializable = matches!(
                    request,
                    Request::Range {
                        serializable: true,
                        ..
                    }
                );
                let least = match request {
                    Request::Range { revision, .. } => revision.max(1),
                    Request::Put { .. } | Request::Delete { .. } | Request::Txn { .. } => 1,
                };
                let behind = rng.below((world.revision() - least + 1) as u64) as i64;
                if serializable {
                    Outcome::Ok(step(&mut world.at_revision(world.revision() - behind)))
                } else {
                    Outcome::Ok(step(&mut world))
                }
            }
        };
        *client = match outcome {
            Outcome::Unknown(_) => (return_ns, number + 1),
            Outcome::Ok(_) | Outcome::Failed(_) => (return_ns, number),
        };
        history.push(Operation {
            client: number,
            node: 1,
            call_ns,
            return_ns,
            request,
            outcome,
        });
    }
    shuffle(&mut history, rng);
    Case { history, log }
}

/// Shuffles a history while preserving each client's own order.
fn shuffle(history: &mut [Operation], rng: &mut SplitMix64) {
    for _ in 0..2 * history.len() {
        let at = rng.below(history.len() as u64) as usize;
        if at > 0 && history[at - 1].client != history[at].client {
            history.swap(at - 1, at);
        }
    }
}
