//! Single mutations of a history or its log. The result may be invalid, still valid or inconclusive.

use checker::history::Outcome;
use checker::revision::{Body, Event, KvPair, Operation, Request, Response};

use super::generate::{Case, key, value};
use crate::numbers::SplitMix64;

/// Mutates a case. Does nothing if there is no suitable target.
pub type Mutation = fn(&mut Case, &mut SplitMix64);

/// All mutations, with their descriptions.
pub const MUTATIONS: &[(&str, Mutation)] = &[
    ("a write is lost", lost_write),
    ("a revision is missing from the log", drop_revision),
    ("an operation is not in the history", unrecorded),
    ("an operation is duplicated", duplicate),
    ("two responses are swapped", swap_responses),
    ("a response has a different revision", change_revision),
    ("a response has a different key-value", change_response_kv),
    ("a response misses a key-value", drop_response_kv),
    ("a transaction reports the other branch", flip_branch),
    ("a return time is changed", shifted_return),
    ("a call time is changed", shifted_call),
    ("an outcome is changed", change_outcome),
    ("a request is changed", change_request),
    ("a client id is changed", change_client),
    ("two revisions are swapped", swapped_revisions),
    ("the log has a different key-value", log_pair),
    ("the log has a different event", log_event),
    ("the log has an extra revision", extend_log),
    ("two events are swapped", swapped_events),
];

fn pick<'l, T>(all: &'l mut [T], rng: &mut SplitMix64) -> Option<&'l mut T> {
    let at = rng.below(all.len().max(1) as u64) as usize;
    all.get_mut(at)
}

fn responses_mut(case: &mut Case) -> Vec<&mut Response> {
    let responses = case
        .history
        .iter_mut()
        .filter_map(|operation| match &mut operation.outcome {
            Outcome::Ok(response) => Some(response),
            Outcome::Failed(_) | Outcome::Unknown(_) => None,
        });
    responses.collect()
}

/// Removes a revision from the log and moves all later revisions down by one.
fn lost_write(case: &mut Case, rng: &mut SplitMix64) {
    let lost = 2 + rng.below(case.log.len().max(1) as u64) as i64;
    let later = case.log.split_off(&lost).into_iter().skip(1);
    case.log
        .extend(later.map(|(revision, events)| (revision - 1, events)));
}

fn drop_revision(case: &mut Case, rng: &mut SplitMix64) {
    let revision = 2 + rng.below(case.log.len().max(1) as u64) as i64;
    case.log.remove(&revision);
}

fn unrecorded(case: &mut Case, rng: &mut SplitMix64) {
    // Keep one operation for the next mutation to work on.
    if case.history.len() > 1 {
        case.history.remove(rng.below(case.history.len() as u64) as usize);
    }
}

fn duplicate(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        let copy = Operation {
            client: 100,
            ..operation.clone()
        };
        case.history.push(copy);
    }
}

fn swap_responses(case: &mut Case, rng: &mut SplitMix64) {
    let length = case.history.len() as u64;
    let one = rng.below(length) as usize;
    let other = rng.below(length) as usize;
    let outcome = case.history[one].outcome.clone();
    case.history[one].outcome = std::mem::replace(&mut case.history[other].outcome, outcome);
}

fn change_revision(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(response) = pick(&mut responses_mut(case), rng) {
        response.revision += [-2, -1, 1, 2][rng.below(4) as usize];
    }
}

fn pairs(body: &mut Body) -> Vec<&mut KvPair> {
    match body {
        Body::Range(pairs) | Body::Deleted(pairs) => pairs.iter_mut().collect(),
        Body::Put(before) => before.iter_mut().collect(),
        Body::Txn { responses, .. } => responses.iter_mut().flat_map(pairs).collect(),
    }
}

fn change(pair: &mut KvPair, rng: &mut SplitMix64) {
    let by = [-1, 1][rng.below(2) as usize];
    match rng.below(6) {
        0 => pair.key = key(rng),
        1 => pair.value = value(rng),
        2 => pair.created += by,
        3 => pair.modified += by,
        4 => pair.version += by,
        _ => pair.lease += by,
    }
}

fn change_response_kv(case: &mut Case, rng: &mut SplitMix64) {
    let mut all: Vec<&mut KvPair> = responses_mut(case)
        .into_iter()
        .flat_map(|response| pairs(&mut response.body))
        .collect();
    if let Some(pair) = pick(&mut all, rng) {
        change(pair, rng);
    }
}

fn drop_kv(body: &mut Body) {
    match body {
        Body::Range(pairs) | Body::Deleted(pairs) => drop(pairs.pop()),
        Body::Put(before) => *before = None,
        Body::Txn { responses, .. } => responses.iter_mut().for_each(drop_kv),
    }
}

fn drop_response_kv(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(response) = pick(&mut responses_mut(case), rng) {
        drop_kv(&mut response.body);
    }
}

fn flip_branch(case: &mut Case, rng: &mut SplitMix64) {
    let mut branches: Vec<&mut bool> = responses_mut(case)
        .into_iter()
        .filter_map(|response| match &mut response.body {
            Body::Txn { succeeded, .. } => Some(succeeded),
            Body::Range(_) | Body::Put(_) | Body::Deleted(_) => None,
        })
        .collect();
    if let Some(branch) = pick(&mut branches, rng) {
        **branch = !**branch;
    }
}

fn shifted_return(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        let by = rng.below(12);
        operation.return_ns = match rng.below(4) {
            0 => operation.return_ns.saturating_sub(by),
            1 => operation.return_ns + by,
            _ => operation.call_ns + by.min(operation.return_ns.saturating_sub(operation.call_ns)),
        };
    }
}

fn shifted_call(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        let by = rng.below(12);
        let length = operation.return_ns.saturating_sub(operation.call_ns);
        match rng.below(4) {
            0 => operation.call_ns = operation.call_ns.saturating_sub(by),
            1 => operation.call_ns += by.min(length),
            // Shift the whole operation. With a new client id it may overlap any other.
            kind => {
                operation.client += 200 * rng.below(2);
                operation.call_ns = match kind {
                    2 => operation.call_ns.saturating_sub(by),
                    _ => operation.call_ns + by,
                };
                operation.return_ns = operation.call_ns + length;
            }
        }
    }
}

fn change_outcome(case: &mut Case, rng: &mut SplitMix64) {
    let guess = Response {
        revision: 1 + rng.below(4) as i64,
        body: [
            Body::Put(None),
            Body::Deleted(Vec::new()),
            Body::Range(Vec::new()),
        ][rng.below(3) as usize]
            .clone(),
    };
    let last = case.history.len() as u64 - 1;
    if let Some(operation) = pick(&mut case.history, rng) {
        operation.outcome = match rng.below(8) {
            0 => Outcome::Ok(guess),
            1..4 => Outcome::Unknown("lost".into()),
            _ => Outcome::Failed("refused".into()),
        };
        // A client id must not be reused after an unknown outcome, so usually change it.
        operation.client += 300 * rng.below(1 + last);
    }
}

fn change_request(case: &mut Case, rng: &mut SplitMix64) {
    let Some(operation) = pick(&mut case.history, rng) else {
        return;
    };
    let request = match &mut operation.request {
        Request::Txn { success, failure, .. } if rng.below(2) == 0 => {
            std::mem::swap(success, failure);
            return;
        }
        Request::Txn {
            compare,
            success,
            failure,
        } => match success.iter_mut().chain(failure).next() {
            Some(request) => request,
            None => return compare.clear(),
        },
        Request::Range { .. } | Request::Put { .. } | Request::Delete { .. } => &mut operation.request,
    };
    match request {
        Request::Put { value: target, .. } => *target = value(rng),
        Request::Delete { key: target, .. } => *target = key(rng),
        Request::Txn { compare, .. } => compare.clear(),
        Request::Range {
            key: target,
            revision,
            serializable,
            ..
        } => match rng.below(3) {
            0 => *target = key(rng),
            1 => *serializable = !*serializable,
            // Inside a transaction the revision must stay 0.
            _ if *revision > 0 => *revision += [-1, 1, 2][rng.below(3) as usize],
            _ => {}
        },
    }
}

fn change_client(case: &mut Case, rng: &mut SplitMix64) {
    if let Some(operation) = pick(&mut case.history, rng) {
        operation.client = [0, 10, 20, 400][rng.below(4) as usize];
    }
}

/// Swaps two adjacent revisions, and sometimes updates their mod revisions to match.
fn swapped_revisions(case: &mut Case, rng: &mut SplitMix64) {
    let first = 2 + rng.below(case.log.len().max(1) as u64) as i64;
    let second = first + 1;
    let (Some(mut one), Some(mut other)) = (case.log.remove(&first), case.log.remove(&second)) else {
        return;
    };
    if rng.below(2) == 0 {
        let stamp = |events: &mut Vec<Event>, revision: i64| {
            for event in events {
                if let Event::Put(pair) = event {
                    pair.modified = revision;
                }
            }
        };
        stamp(&mut one, second);
        stamp(&mut other, first);
    }
    case.log.extend([(first, other), (second, one)]);
}

fn log_pair(case: &mut Case, rng: &mut SplitMix64) {
    let mut all: Vec<&mut KvPair> = Vec::new();
    for event in case.log.values_mut().flatten() {
        if let Event::Put(pair) = event {
            all.push(pair);
        }
    }
    if let Some(pair) = pick(&mut all, rng) {
        change(pair, rng);
    }
}

fn log_event(case: &mut Case, rng: &mut SplitMix64) {
    let mut all: Vec<&mut Vec<Event>> = case.log.values_mut().collect();
    let Some(events) = pick(&mut all, rng) else {
        return;
    };
    match rng.below(3) {
        0 => drop(events.pop()),
        1 => events.push(Event::Delete(key(rng))),
        _ => {
            events.pop();
            events.push(Event::Delete(key(rng)));
        }
    }
}

fn extend_log(case: &mut Case, rng: &mut SplitMix64) {
    let next = case.log.len() as i64 + 2;
    let events = match rng.below(3) {
        0 => Vec::new(),
        _ => vec![Event::Delete(key(rng))],
    };
    case.log.insert(next, events);
}

fn swapped_events(case: &mut Case, rng: &mut SplitMix64) {
    let mut all: Vec<&mut Vec<Event>> = case.log.values_mut().filter(|events| events.len() > 1).collect();
    if let Some(events) = pick(&mut all, rng) {
        events.swap(0, 1);
    }
}
