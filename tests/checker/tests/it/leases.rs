//! Compares the lease checker with a brute-force search on small histories, first valid by construction and
//! then with one or two mutations.

use std::collections::BTreeMap;

use checker::Verdict;
use checker::history::Outcome;
use checker::lease::{self, LeaseTiming, Request, Response};

use crate::numbers::SplitMix64;
use brute::{Op, OracleVerdict};

mod brute;

const GRANT_NS: u64 = 2;

/// A model lease. Keep-alives renew it, and it expires at a random instant within its tolerances.
struct ModelLease {
    timing: LeaseTiming,
    renewed_ns: u64,
    end_ns: u64,
    ended: bool,
}

impl ModelLease {
    fn renew(&mut self, now_ns: u64, rng: &mut SplitMix64) {
        let LeaseTiming {
            ttl_ns,
            drift_ns,
            grace_ns,
        } = self.timing;
        self.renewed_ns = now_ns;
        self.end_ns = now_ns + ttl_ns - drift_ns + rng.below(drift_ns + grace_ns + 1);
    }

    fn execute(&mut self, request: &Request, now_ns: u64, rng: &mut SplitMix64) -> Response {
        self.ended |= now_ns >= self.end_ns;
        match request {
            Request::Grant => Response::Done,
            Request::Read => Response::Exists(!self.ended),
            Request::Revoke => {
                self.ended = true;
                Response::Done
            }
            Request::KeepAlive => {
                if !self.ended {
                    self.renew(now_ns, rng);
                }
                Response::Alive(!self.ended)
            }
        }
    }
}

fn timing(rng: &mut SplitMix64) -> LeaseTiming {
    LeaseTiming {
        ttl_ns: 3 + rng.below(3),
        drift_ns: rng.below(3),
        grace_ns: rng.below(3),
    }
}

/// A history and the lease timing that it is checked against.
#[derive(Debug, Clone)]
struct Case {
    timing: LeaseTiming,
    history: Vec<Op>,
}

/// Generates a valid history: a grant, then two to six operations from up to three clients.
fn valid_case(rng: &mut SplitMix64) -> Case {
    let timing = timing(rng);
    let call_ns = rng.below(GRANT_NS);
    let return_ns = GRANT_NS;
    let granted_ns = call_ns + rng.below(return_ns - call_ns + 1);
    let mut model = ModelLease {
        timing,
        renewed_ns: granted_ns,
        end_ns: 0,
        ended: false,
    };
    model.renew(granted_ns, rng);
    let mut history = vec![Op {
        client: 0,
        node: 1,
        call_ns,
        return_ns,
        request: Request::Grant,
        outcome: Outcome::Ok(Response::Done),
    }];
    // For each client: when it becomes idle, and its current id.
    let mut clients = [(GRANT_NS + 1, 0), (GRANT_NS + 1, 10), (GRANT_NS + 1, 20)];
    let clients_used = 1 + rng.below(3);
    let mut moment = GRANT_NS + 1;
    // Half of the histories have no revocation and few failures, because those constrain the checker most.
    let (request_kinds, outcome_kinds) = [(8, 8), (7, 24)][rng.below(2) as usize];
    for _ in 0..2 + rng.below(5) {
        let client = &mut clients[rng.below(clients_used) as usize];
        let (free_ns, number) = *client;
        moment = free_ns.max(moment + rng.below(5));
        let call_ns = moment - rng.below((moment - free_ns).min(5) + 1);
        let request = match rng.below(request_kinds) {
            7 => Request::Revoke,
            0..4 => Request::KeepAlive,
            _ => Request::Read,
        };
        let roll = rng.below(outcome_kinds);
        let outcome = match roll {
            0 => Outcome::Failed("refused".into()),
            1 => Outcome::Unknown("lost before".into()),
            2 => {
                model.execute(&request, moment, rng);
                Outcome::Unknown("lost after".into())
            }
            _ => Outcome::Ok(model.execute(&request, moment, rng)),
        };
        let return_ns = if roll < 3 { call_ns } else { moment + rng.below(5) };
        *client = (
            return_ns,
            number + u64::from(matches!(outcome, Outcome::Unknown(_))),
        );
        history.push(Op {
            client: number,
            node: 1,
            call_ns,
            return_ns,
            request,
            outcome,
        });
    }
    Case { timing, history }
}

/// Mutates any operation but the grant. Does nothing if there is no suitable target.
type Mutation = fn(&mut Case, &mut SplitMix64);

const MUTATIONS: &[(&str, Mutation)] = &[
    ("an operation is not in the history", unrecorded),
    ("a response is flipped", flip_response),
    ("all later observations are equal", equalize_responses),
    ("an outcome is changed", change_outcome),
    ("two responses are swapped", swap_responses),
    ("an operation is shifted in time", shifted),
    ("a return time is changed", shifted_return),
    ("a client id is changed", change_client),
];

/// Picks any operation but the grant.
fn pick<'h>(history: &'h mut [Op], rng: &mut SplitMix64) -> Option<&'h mut Op> {
    let at = 1 + rng.below(history.len() as u64) as usize;
    history.get_mut(at)
}

fn flip(operation: &mut Op, to: Option<bool>) {
    if let Outcome::Ok(Response::Alive(found) | Response::Exists(found)) = &mut operation.outcome {
        *found = to.unwrap_or(!*found);
    }
}

fn unrecorded(case: &mut Case, rng: &mut SplitMix64) {
    if case.history.len() > 1 {
        case.history
            .remove(1 + rng.below(case.history.len() as u64 - 1) as usize);
    }
}

fn flip_response(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        flip(operation, None);
    }
}

fn equalize_responses(case: &mut Case, rng: &mut SplitMix64) {
    let from = 1 + rng.below(case.history.len() as u64) as usize;
    let found = rng.below(2) == 0;
    case.history[from..]
        .iter_mut()
        .for_each(|operation| flip(operation, Some(found)));
}

fn change_outcome(case: &mut Case, rng: &mut SplitMix64) {
    let last = case.history.len() as u64 - 1;
    if let Some(operation) = pick(&mut case.history, rng) {
        operation.outcome = match rng.below(3) {
            0 => Outcome::Unknown("lost".into()),
            1 => Outcome::Failed("refused".into()),
            _ => Outcome::Ok(match operation.request {
                Request::Grant | Request::Revoke => Response::Done,
                Request::KeepAlive => Response::Alive(rng.below(2) == 0),
                Request::Read => Response::Exists(rng.below(2) == 0),
            }),
        };
        // A client id must not be reused after an unknown outcome, so usually change it.
        operation.client += 300 * rng.below(1 + last);
    }
}

fn swap_responses(case: &mut Case, rng: &mut SplitMix64) {
    let length = case.history.len() as u64;
    let one = rng.below(length) as usize;
    let other = rng.below(length) as usize;
    if case.history[one].request == case.history[other].request {
        let outcome = case.history[one].outcome.clone();
        case.history[one].outcome = std::mem::replace(&mut case.history[other].outcome, outcome);
    }
}

/// Shifts an operation in time, but never before the grant's return.
fn shifted(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        let length = operation.return_ns.saturating_sub(operation.call_ns);
        let moved = operation.call_ns + rng.below(16);
        operation.call_ns = moved.saturating_sub(8).max(GRANT_NS + 1);
        operation.return_ns = operation.call_ns + length;
        operation.client += 200 * rng.below(2);
    }
}

fn shifted_return(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        operation.return_ns = match rng.below(8) {
            0 => operation.return_ns.saturating_sub(rng.below(8)),
            _ => operation.call_ns + rng.below(12),
        };
        operation.client += 200 * rng.below(2);
    }
}

fn change_client(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        operation.client = [0, 10, 20, 400][rng.below(4) as usize];
    }
}

/// Asserts that the checker agrees with brute force, and returns the verdict.
fn compare(case: &Case, label: &str) -> OracleVerdict {
    let expected = brute::check(&case.history, case.timing);
    let verdict = lease::check(&case.history, case.timing);
    let actual = match verdict {
        Verdict::Valid => OracleVerdict::Valid,
        Verdict::Violated(_) => OracleVerdict::Invalid,
        Verdict::Unknown(_) => OracleVerdict::Inconclusive,
    };
    assert_eq!(
        actual, expected,
        "{label}: checker verdict {verdict:?} differs from brute force for {case:#?}"
    );
    expected
}

/// The number of valid histories to generate. Each is mutated twice.
const ROUNDS: u64 = 250_000;

#[test]
fn agrees_with_brute_force() {
    let mut rng = SplitMix64(13);
    let mut counts: BTreeMap<(&str, OracleVerdict), u64> = BTreeMap::new();
    for _ in 0..ROUNDS {
        let valid = valid_case(&mut rng);
        assert_ne!(compare(&valid, "valid by construction"), OracleVerdict::Invalid);
        for _ in 0..2 {
            let mut case = valid.clone();
            let (name, mutate) = MUTATIONS[rng.below(MUTATIONS.len() as u64) as usize];
            mutate(&mut case, &mut rng);
            if rng.below(2) == 0 {
                let (_, mutate) = MUTATIONS[rng.below(MUTATIONS.len() as u64) as usize];
                mutate(&mut case, &mut rng);
            }
            *counts.entry((name, compare(&case, name))).or_default() += 1;
        }
    }
    let count = |expected| {
        let matching = counts
            .iter()
            .filter(move |((_, oracle_verdict), _)| *oracle_verdict == expected);
        matching.map(|(_, count)| count)
    };
    let all = 2 * ROUNDS;
    println!(
        "{} invalid, {} valid, {} inconclusive",
        count(OracleVerdict::Invalid).sum::<u64>(),
        count(OracleVerdict::Valid).sum::<u64>(),
        count(OracleVerdict::Inconclusive).sum::<u64>()
    );
    assert!(
        count(OracleVerdict::Invalid).sum::<u64>() > all / 10,
        "{counts:?}"
    );
    assert!(count(OracleVerdict::Valid).sum::<u64>() > all / 3, "{counts:?}");
    // Every mutation must produce invalid histories often enough to be useful.
    for (name, _) in MUTATIONS {
        let invalid = counts
            .get(&(*name, OracleVerdict::Invalid))
            .copied()
            .unwrap_or_default();
        assert!(invalid > all / 1000, "{name}: {counts:?}");
    }
}
