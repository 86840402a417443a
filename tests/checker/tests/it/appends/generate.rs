//! Generates list-append histories that are valid by construction: each transaction takes effect atomically
//! between its call and its return.

use std::collections::BTreeMap;

use checker::append::{Step, Transaction};
use checker::history::Outcome;

use crate::numbers::SplitMix64;

/// Generates `length` transactions on `lists` lists. Timestamps are coarse, so that many are equal.
pub fn valid_history(length: u64, lists: u64, rng: &mut SplitMix64) -> Vec<Transaction> {
    let mut state: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    // Vary the concurrency between histories.
    let spread = 1 + rng.below(12);
    let mut elements = 0;
    let mut history: Vec<Transaction> = Vec::new();
    for at in 0..length {
        let request: Vec<Step> = (0..1 + rng.below(3))
            .map(|_| random_step(lists, &mut elements, rng))
            .collect();
        let outcome = match rng.below(10) {
            0 => Outcome::Failed("refused".into()),
            1 => {
                if rng.below(2) == 0 {
                    perform(&request, &mut state);
                }
                Outcome::Unknown("lost".into())
            }
            _ => Outcome::Ok(perform(&request, &mut state)),
        };
        let moment = 3 * at;
        let call_ns = moment.saturating_sub(rng.below(spread));
        history.push(Transaction {
            client: client(&history, call_ns, at, rng),
            node: 1,
            call_ns,
            return_ns: moment + rng.below(spread),
            request,
            outcome,
        });
    }
    history
}

fn random_step(lists: u64, elements: &mut u64, rng: &mut SplitMix64) -> Step {
    let key = format!("l{}", rng.below(lists));
    if rng.below(2) == 0 {
        return Step::Read { key, observed: None };
    }
    *elements += 1;
    Step::Append {
        key,
        value: *elements,
    }
}

/// Executes all steps and returns them with the read results.
fn perform(request: &[Step], state: &mut BTreeMap<String, Vec<u64>>) -> Vec<Step> {
    let mut response = request.to_vec();
    for step in &mut response {
        match step {
            Step::Read { key, observed: seen } => *seen = Some(state.get(key).cloned().unwrap_or_default()),
            Step::Append { key, value } => state.entry(key.clone()).or_default().push(*value),
        }
    }
    response
}

/// Picks a client id: often a client that is idle at `call_ns`, even if only since that instant, and
/// otherwise a new one.
fn client(history: &[Transaction], call_ns: u64, at: u64, rng: &mut SplitMix64) -> u64 {
    let free = |transaction: &&Transaction| {
        let client_history = history.iter().filter(|other| other.client == transaction.client);
        let mut client_history = client_history.into_iter();
        client_history.all(|other| other.return_ns <= call_ns && !other.is_unknown())
    };
    let idle = history
        .iter()
        .rev()
        .take(10)
        .find(free)
        .filter(|_| rng.below(3) > 0);
    idle.map_or(at, |transaction| transaction.client)
}
