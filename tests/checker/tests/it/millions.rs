//! Scalability test of the revision checker on a history the size of an overnight run: two million valid
//! operations, then the same with one stale read. A quadratic checker would take days to finish.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::numbers::SplitMix64;
use checker::Verdict;
use checker::history::Outcome;
use checker::revision::{self, Body, Event, KvPair, Operation, Request, Response};

const OPERATIONS: u64 = 2_000_000;
const KEYS: u64 = 10_000;
const CLIENTS: u64 = 32;
/// The interval between the instants at which consecutive operations take effect.
const STEP_NS: u64 = 1_000;
/// Maximum distance of a call or return from that instant. It is less than half a round of all clients, so
/// that one client's operations never overlap.
const JITTER_NS: u64 = CLIENTS * STEP_NS / 2 - 1;
/// One in this many operations has an unknown outcome.
const UNKNOWN_ONE_IN: u64 = 10_000;

type Log = BTreeMap<i64, Vec<Event>>;

/// A minimal sequential store.
struct Store {
    pairs: Vec<Option<KvPair>>,
    revision: i64,
    log: Log,
}

impl Store {
    fn change(&mut self, key: usize, event: Event) -> Option<KvPair> {
        self.revision += 1;
        let after = match &event {
            Event::Put(pair) => Some(pair.clone()),
            Event::Delete(_) => None,
        };
        self.log.insert(self.revision, vec![event]);
        std::mem::replace(&mut self.pairs[key], after)
    }

    fn put(&mut self, key: usize, value: String) -> (Request, Body) {
        let name = format!("k{key:05}");
        let next = self.revision + 1;
        let before = self.pairs[key].as_ref();
        let pair = KvPair {
            key: name.clone(),
            value: value.clone(),
            created: before.map_or(next, |before| before.created),
            modified: next,
            version: before.map_or(1, |before| before.version + 1),
            lease: 0,
        };
        let request = Request::Put {
            key: name,
            value,
            lease: 0,
        };
        (request, Body::Put(self.change(key, Event::Put(pair))))
    }

    fn delete(&mut self, key: usize) -> (Request, Body) {
        let name = format!("k{key:05}");
        let request = Request::Delete {
            key: name.clone(),
            end: None,
        };
        let deleted = if self.pairs[key].is_some() {
            self.change(key, Event::Delete(name))
        } else {
            None
        };
        (request, Body::Deleted(deleted.into_iter().collect()))
    }

    /// Reads one key, or three if `many` is set.
    fn read(&self, key: usize, many: bool) -> (Request, Body) {
        let end = if many { key + 3 } else { key + 1 };
        let existing = self.pairs[key..end.min(self.pairs.len())].iter().flatten();
        let request = Request::Range {
            key: format!("k{key:05}"),
            end: many.then(|| format!("k{end:05}")),
            revision: 0,
            serializable: false,
        };
        (request, Body::Range(existing.cloned().collect()))
    }
}

/// Generates a valid history and its event log.
fn valid_history(rng: &mut SplitMix64) -> (Vec<Operation>, Log) {
    let mut store = Store {
        pairs: vec![None; KEYS as usize],
        revision: 1,
        log: Log::new(),
    };
    let mut generations = [0; CLIENTS as usize];
    let operation = |at: u64| {
        let key = rng.below(KEYS) as usize;
        let (request, body) = match rng.below(20) {
            0..9 => store.put(key, format!("v{at}")),
            9 => store.delete(key),
            10..12 => store.read(key, true),
            _ => store.read(key, false),
        };
        let client = at % CLIENTS;
        let moment = CLIENTS * STEP_NS + at * STEP_NS;
        let generation = &mut generations[client as usize];
        let number = client + CLIENTS * *generation;
        let outcome = match rng.below(UNKNOWN_ONE_IN) {
            0 => {
                *generation += 1;
                Outcome::Unknown("lost".into())
            }
            _ => Outcome::Ok(Response {
                revision: store.revision,
                body,
            }),
        };
        Operation {
            client: number,
            node: 1,
            call_ns: moment - rng.below(JITTER_NS),
            return_ns: moment + 1 + rng.below(JITTER_NS),
            request,
            outcome,
        }
    };
    let history = (0..OPERATIONS).map(operation).collect();
    (history, store.log)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the duration is only printed and does not affect the result"
)]
fn timed_check(history: &[Operation], log: &Log) -> Verdict<Vec<revision::Finding>> {
    let started = Instant::now();
    let verdict = revision::check(history, log);
    let operations = history.len();
    let revisions = log.len();
    println!(
        "{operations} operations and {revisions} revisions in {:?}",
        started.elapsed()
    );
    verdict
}

#[test]
fn detects_one_stale_read_among_two_million_operations() {
    let (mut history, log) = valid_history(&mut SplitMix64(1));
    assert_eq!(timed_check(&history, &log), Verdict::Valid);
    // Make a read stale by shifting it two rounds of all clients later without changing its response.
    let read = |at: &usize| {
        matches!(history[*at].request, Request::Range { .. }) && history[*at].response().is_some()
    };
    let stale = (OPERATIONS as usize / 3 * 2..)
        .find(read)
        .expect("most are reads");
    let late = &mut history[stale];
    late.client = u64::MAX;
    late.call_ns += 2 * CLIENTS * STEP_NS;
    late.return_ns += 2 * CLIENTS * STEP_NS;
    let Verdict::Violated(found) = timed_check(&history, &log) else {
        panic!("operation {stale} is stale");
    };
    let found: Vec<_> = found.iter().map(|finding| finding.operation).collect();
    assert_eq!(found, [Some(stale)]);
}
