//! Reference model of the key-value store, small enough to verify by reading.

use std::collections::BTreeMap;

use super::{Body, Compare, Event, KvPair, Request};

/// All key-values at one revision.
#[derive(Debug, Clone, Default)]
pub(super) struct Store {
    pairs: BTreeMap<String, KvPair>,
}

impl Store {
    /// Applies the events of the next revision.
    pub(super) fn apply(&mut self, events: &[Event]) {
        for event in events {
            match event {
                Event::Put(pair) => drop(self.pairs.insert(pair.key.clone(), pair.clone())),
                Event::Delete(key) => drop(self.pairs.remove(key)),
            }
        }
    }
}

/// Returns the events and the response that a request would produce if it ran at `revision`.
pub(super) fn evaluate(store: &Store, request: &Request, revision: i64) -> (Vec<Event>, Body) {
    let mut overlay = Overlay {
        store,
        changed: BTreeMap::new(),
        events: Vec::new(),
        revision,
    };
    let body = overlay.run(request);
    (overlay.events, body)
}

/// Whether the response shows that the request changed the store.
pub(super) fn is_write(request: &Request, body: &Body) -> bool {
    match (request, body) {
        (Request::Put { .. }, _) => true,
        (Request::Delete { .. }, Body::Deleted(removed)) => !removed.is_empty(),
        (Request::Txn { success, failure, .. }, Body::Txn { succeeded, responses }) => {
            let taken = if *succeeded { success } else { failure };
            taken
                .iter()
                .zip(responses)
                .any(|(request, body)| is_write(request, body))
        }
        _ => false,
    }
}

/// Whether the request could produce `event` in some state. A cheap filter that avoids most calls to
/// [`evaluate`].
pub(super) fn may_produce(request: &Request, event: &Event) -> bool {
    match (request, event) {
        (Request::Range { .. }, _) => false,
        (Request::Put { key, value, .. }, Event::Put(pair)) => *key == pair.key && *value == pair.value,
        (Request::Delete { key, end }, Event::Delete(deleted)) => match end {
            None => key == deleted,
            Some(end) => key <= deleted && deleted < end,
        },
        (Request::Put { .. }, Event::Delete(_)) | (Request::Delete { .. }, Event::Put(_)) => false,
        (Request::Txn { success, failure, .. }, _) => success
            .iter()
            .chain(failure)
            .any(|request| may_produce(request, event)),
    }
}

/// The store during one operation: the operation's own writes overlay the base state.
struct Overlay<'s> {
    store: &'s Store,
    changed: BTreeMap<String, Option<KvPair>>,
    events: Vec<Event>,
    revision: i64,
}

impl Overlay<'_> {
    fn pair(&self, key: &str) -> Option<&KvPair> {
        match self.changed.get(key) {
            Some(changed) => changed.as_ref(),
            None => self.store.pairs.get(key),
        }
    }

    fn range(&self, key: &str, end: Option<&String>) -> Vec<KvPair> {
        let Some(end) = end else {
            return self.pair(key).cloned().into_iter().collect();
        };
        if end.as_str() <= key {
            return Vec::new();
        }
        let range = || key.to_owned()..end.clone();
        let mut found: BTreeMap<&String, &KvPair> = self.store.pairs.range(range()).collect();
        for (key, changed) in self.changed.range(range()) {
            match changed {
                Some(pair) => found.insert(key, pair),
                None => found.remove(key),
            };
        }
        found.into_values().cloned().collect()
    }

    fn holds(&self, compare: &Compare) -> bool {
        match compare {
            Compare::Value { key, value } => self.pair(key).is_some_and(|pair| pair.value == *value),
            Compare::Modified { key, revision } => {
                self.pair(key).map_or(0, |pair| pair.modified) == *revision
            }
            Compare::Version { key, version } => self.pair(key).map_or(0, |pair| pair.version) == *version,
        }
    }

    fn change(&mut self, event: Event) {
        match &event {
            Event::Put(pair) => self.changed.insert(pair.key.clone(), Some(pair.clone())),
            Event::Delete(key) => self.changed.insert(key.clone(), None),
        };
        self.events.push(event);
    }

    fn run(&mut self, request: &Request) -> Body {
        match request {
            Request::Range { key, end, .. } => Body::Range(self.range(key, end.as_ref())),
            Request::Put { key, value, lease } => {
                let before = self.pair(key).cloned();
                self.change(Event::Put(KvPair {
                    key: key.clone(),
                    value: value.clone(),
                    created: before.as_ref().map_or(self.revision, |before| before.created),
                    modified: self.revision,
                    version: before.as_ref().map_or(0, |before| before.version) + 1,
                    lease: *lease,
                }));
                Body::Put(before)
            }
            Request::Delete { key, end } => {
                let removed = self.range(key, end.as_ref());
                for pair in &removed {
                    self.change(Event::Delete(pair.key.clone()));
                }
                Body::Deleted(removed)
            }
            Request::Txn {
                compare,
                success,
                failure,
            } => {
                let succeeded = compare.iter().all(|compare| self.holds(compare));
                let taken = if succeeded { success } else { failure };
                Body::Txn {
                    succeeded,
                    responses: taken.iter().map(|request| self.run(request)).collect(),
                }
            }
        }
    }
}
