//! Brute-force oracle for the revision checker, with which it shares no code.
//!
//! It searches for an order of the operations, omitting any with an unknown outcome, in which a minimal store
//! reproduces every response, every revision and the whole log.

use std::collections::BTreeMap;

use checker::revision::{Body, Compare, Event, KvPair, Operation, Request, Response};

/// The events of each revision.
pub type Log = BTreeMap<i64, Vec<Event>>;

/// The oracle's verdict on a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OracleVerdict {
    /// Some order explains the history.
    Valid,
    /// No order explains it.
    Invalid,
    /// The history is malformed or the log has a gap.
    Inconclusive,
}

/// A multi-version store: the key-values at each revision from 1 on, in key order.
#[derive(Debug, Clone)]
pub struct World(Vec<Vec<KvPair>>);

impl World {
    /// Creates an empty store at revision 1.
    pub fn new() -> World {
        World(vec![Vec::new()])
    }

    /// Returns the current revision.
    pub fn revision(&self) -> i64 {
        self.0.len() as i64
    }

    /// Returns a copy of the store as of an earlier revision.
    pub fn at_revision(&self, revision: i64) -> World {
        World(self.0[..revision as usize].to_vec())
    }

    /// Executes a request and returns its events and response, or `None` if it reads a future revision.
    pub fn step(&mut self, request: &Request) -> Option<(Vec<Event>, Response)> {
        let now = self.revision();
        if let Request::Range { revision: past, .. } = request
            && *past > 0
        {
            let mut pairs = self.0.get(*past as usize - 1)?.clone();
            let body = run(&mut pairs, request, now, &mut Vec::new());
            return Some((Vec::new(), Response { revision: now, body }));
        }
        let mut pairs = self.0[self.0.len() - 1].clone();
        let mut events = Vec::new();
        let body = run(&mut pairs, request, now + 1, &mut events);
        if !events.is_empty() {
            self.0.push(pairs);
        }
        let revision = self.revision();
        Some((events, Response { revision, body }))
    }

    fn undo(&mut self, revision: i64) {
        self.0.truncate(revision as usize);
    }
}

fn in_range(key: &str, end: Option<&String>, pair: &KvPair) -> bool {
    match end {
        None => pair.key == key,
        Some(end) => pair.key.as_str() >= key && pair.key < *end,
    }
}

fn holds(pairs: &[KvPair], compare: &Compare) -> bool {
    let find_pair = |name: &String| pairs.iter().find(|pair| pair.key == *name);
    match compare {
        Compare::Value { key, value } => find_pair(key).map(|pair| &pair.value) == Some(value),
        Compare::Modified { key, revision } => find_pair(key).map_or(0, |pair| pair.modified) == *revision,
        Compare::Version { key, version } => find_pair(key).map_or(0, |pair| pair.version) == *version,
    }
}

fn run(pairs: &mut Vec<KvPair>, request: &Request, revision: i64, events: &mut Vec<Event>) -> Body {
    match request {
        Request::Range { key, end, .. } => {
            let found = pairs.iter().filter(|pair| in_range(key, end.as_ref(), pair));
            Body::Range(found.cloned().collect())
        }
        Request::Put { key, value, lease } => {
            let old = pairs.iter().position(|pair| pair.key == *key);
            let old = old.map(|index| pairs.remove(index));
            let (created, version) = match &old {
                Some(old) => (old.created, old.version + 1),
                None => (revision, 1),
            };
            let new = KvPair {
                key: key.clone(),
                value: value.clone(),
                created,
                modified: revision,
                version,
                lease: *lease,
            };
            events.push(Event::Put(new.clone()));
            pairs.push(new);
            pairs.sort();
            Body::Put(old)
        }
        Request::Delete { key, end } => {
            let (deleted, left) = std::mem::take(pairs)
                .into_iter()
                .partition(|pair| in_range(key, end.as_ref(), pair));
            *pairs = left;
            let deleted: Vec<KvPair> = deleted;
            events.extend(deleted.iter().map(|pair| Event::Delete(pair.key.clone())));
            Body::Deleted(deleted)
        }
        Request::Txn {
            compare,
            success,
            failure,
        } => {
            let succeeded = compare.iter().all(|compare| holds(pairs, compare));
            let mut responses = Vec::new();
            for request in if succeeded { success } else { failure } {
                responses.push(run(pairs, request, revision, events));
            }
            Body::Txn { succeeded, responses }
        }
    }
}

/// Whether the same client issued the first operation before the second.
fn earlier(history: &[Operation], one: usize, other: usize) -> bool {
    history[one].client == history[other].client
        && (history[one].call_ns, one) < (history[other].call_ns, other)
}

fn is_well_formed(history: &[Operation]) -> bool {
    let waits = |first: usize, other: usize| {
        !earlier(history, first, other)
            || !history[first].is_unknown() && history[first].return_ns <= history[other].call_ns
    };
    let all = 0..history.len();
    all.clone()
        .all(|first| all.clone().all(|other| waits(first, other)))
        && history
            .iter()
            .all(|operation| operation.call_ns <= operation.return_ns)
}

/// Returns a bitmask of the operations that must precede this one: those acknowledged before it started. A
/// serializable read has no such constraint.
fn waits_for(history: &[Operation], other: usize) -> u32 {
    let alone = matches!(
        history[other].request,
        Request::Range {
            serializable: true,
            ..
        }
    );
    let mut before = 0;
    for (one, operation) in history.iter().enumerate() {
        let over = operation.return_ns < history[other].call_ns || earlier(history, one, other);
        if operation.response().is_some() && over && !alone {
            before |= 1 << one;
        }
    }
    before
}

struct Search<'h> {
    history: &'h [Operation],
    log: &'h Log,
    waits_for: Vec<u32>,
    acknowledged: u32,
}

impl Search<'_> {
    /// Whether some order of the remaining operations explains the history.
    fn explains(&self, world: &mut World, done: u32) -> bool {
        let now = world.revision();
        if done & self.acknowledged == self.acknowledged && now == self.log.len() as i64 + 1 {
            return true;
        }
        for (index, operation) in self.history.iter().enumerate() {
            let waits = self.waits_for[index] & !done != 0;
            if done & 1 << index != 0 || waits || operation.is_failed() {
                continue;
            }
            let Some((events, expected)) = world.step(&operation.request) else {
                continue;
            };
            let matches_log = events.is_empty() || self.log.get(&(now + 1)) == Some(&events);
            let matches_response = operation.response().is_none_or(|response| *response == expected);
            if matches_log && matches_response && self.explains(world, done | 1 << index) {
                return true;
            }
            world.undo(now);
        }
        false
    }
}

/// Tries every order.
pub fn check(history: &[Operation], log: &Log) -> OracleVerdict {
    let is_complete =
        log.keys().copied().eq(2..2 + log.len() as i64) && log.values().all(|events| !events.is_empty());
    if !is_well_formed(history) || !is_complete {
        return OracleVerdict::Inconclusive;
    }
    let acknowledged = history.iter().enumerate();
    let acknowledged = acknowledged.filter(|(_, operation)| operation.response().is_some());
    let search = Search {
        history,
        log,
        waits_for: (0..history.len())
            .map(|index| waits_for(history, index))
            .collect(),
        acknowledged: acknowledged.map(|(index, _)| 1 << index).sum(),
    };
    if search.explains(&mut World::new(), 0) {
        OracleVerdict::Valid
    } else {
        OracleVerdict::Invalid
    }
}
