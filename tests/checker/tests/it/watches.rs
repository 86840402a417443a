//! Compares the watch checker with an oracle on random logs, first with a valid stream and then with one
//! mutation. The oracle restates each guarantee separately, over the whole stream.

use std::collections::BTreeMap;

use checker::revision::{Event, KvPair};
use checker::watch::{DeliveredEvent, Message, Watch, check};

/// A deterministic pseudo-random number generator.
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

type Log = BTreeMap<i64, Vec<Event>>;

/// Generates a log, and a list of its events with their previous key-values.
fn log(rng: &mut SplitMix64) -> (Log, Vec<DeliveredEvent>) {
    let mut log = Log::new();
    let mut all = Vec::new();
    let mut store: BTreeMap<String, KvPair> = BTreeMap::new();
    for revision in 2..4 + rng.below(5) as i64 {
        let mut events = Vec::new();
        let first = rng.below(4);
        for nth in 0..1 + rng.below(2) {
            let key = ["a", "b", "c", "d"][(first + nth) % 4].to_owned();
            let before = store.get(&key).cloned();
            let event = if before.is_some() && rng.below(3) == 0 {
                store.remove(&key);
                Event::Delete(key)
            } else {
                let pair = KvPair {
                    key: key.clone(),
                    value: format!("v{revision}"),
                    created: before.as_ref().map_or(revision, |before| before.created),
                    modified: revision,
                    version: before.as_ref().map_or(1, |before| before.version + 1),
                    lease: 0,
                };
                store.insert(key, pair.clone());
                Event::Put(pair)
            };
            events.push(event.clone());
            all.push(DeliveredEvent {
                revision,
                event,
                previous: before,
            });
        }
        log.insert(revision, events);
    }
    (log, all)
}

fn watch(rng: &mut SplitMix64) -> Watch {
    let end = [None, Some("c".to_owned()), Some("z".to_owned())];
    Watch {
        key: ["a", "b"][rng.below(2)].to_owned(),
        end: end[rng.below(3)].clone(),
        start: 2 + rng.below(2) as i64,
        puts: rng.below(4) > 0,
        deletes: rng.below(4) > 0,
        previous: rng.below(2) == 0,
    }
}

/// Returns the events that the watcher should receive.
fn expected_events(watch: &Watch, all: &[DeliveredEvent]) -> Vec<DeliveredEvent> {
    let mut expected = Vec::new();
    for delivered in all {
        let (key, kind) = match &delivered.event {
            Event::Put(pair) => (&pair.key, watch.puts),
            Event::Delete(key) => (key, watch.deletes),
        };
        let inside = match &watch.end {
            None => key == &watch.key,
            Some(end) => key >= &watch.key && key < end,
        };
        if inside && kind && delivered.revision >= watch.start {
            let previous = delivered.previous.clone().filter(|_| watch.previous);
            expected.push(DeliveredEvent {
                previous,
                ..delivered.clone()
            });
        }
    }
    expected
}

/// Splits events into messages of complete revisions or marked fragments, with occasional progress
/// notifications.
fn deliver(expected: &[DeliveredEvent], rng: &mut SplitMix64) -> Vec<Message> {
    let mut messages = Vec::new();
    let mut from = 0;
    while from < expected.len() {
        let to = (from + 1 + rng.below(3)).min(expected.len());
        let last = expected[to - 1].revision;
        let fragment = expected.get(to).is_some_and(|next| next.revision == last);
        messages.push(Message::Events {
            events: expected[from..to].to_vec(),
            fragment,
        });
        if !fragment && rng.below(3) == 0 {
            messages.push(Message::Progress(last));
        }
        from = to;
    }
    messages
}

fn mutate(messages: &mut Vec<Message>, rng: &mut SplitMix64) {
    if messages.is_empty() {
        return;
    }
    let at = rng.below(messages.len());
    let other = rng.below(messages.len());
    match rng.below(7) {
        0 => drop(messages.remove(at)),
        1 => messages.swap(at, other),
        2 => messages.insert(other, messages[at].clone()),
        kind => match &mut messages[at] {
            Message::Progress(revision) => *revision += [-2, -1, 1, 2][rng.below(4)],
            Message::Events { events, fragment } => {
                let nth = rng.below(events.len());
                match kind {
                    3 => drop(events.remove(nth)),
                    4 => events.swap(nth, 0),
                    5 => *fragment = !*fragment,
                    _ => events[nth].previous = None,
                }
            }
        },
    }
}

/// Whether the stream satisfies every guarantee.
fn is_valid_stream(expected: &[DeliveredEvent], messages: &[Message]) -> bool {
    let events = |messages: &[Message]| -> Vec<DeliveredEvent> {
        let extract = |message: &Message| match message {
            Message::Events { events, .. } => events.clone(),
            Message::Progress(_) => Vec::new(),
        };
        messages.iter().flat_map(extract).collect()
    };
    // Filtered, ordered, unique and reliable, with the correct previous key-values.
    if events(messages) != expected {
        return false;
    }
    let mut marks = Vec::new();
    for (at, message) in messages.iter().enumerate() {
        let sent = events(&messages[..=at]).len();
        match message {
            // Atomic: a message that is not a fragment ends at a revision boundary.
            Message::Events {
                events,
                fragment: false,
            } => {
                let last = events.last().map(|delivered| delivered.revision);
                if expected.get(sent).is_some_and(|next| Some(next.revision) == last) {
                    return false;
                }
            }
            Message::Events { fragment: true, .. } => {
                if matches!(messages.get(at + 1), Some(Message::Progress(_))) {
                    return false;
                }
            }
            // Bookmarkable: all events up to the revision were delivered, and none follows.
            Message::Progress(revision) => {
                let later = expected[sent..]
                    .iter()
                    .any(|delivered| delivered.revision <= *revision);
                if later || marks.last().is_some_and(|last| last > revision) {
                    return false;
                }
                marks.push(*revision);
            }
        }
    }
    true
}

#[test]
fn agrees_with_the_oracle() {
    let mut rng = SplitMix64(5);
    let mut valid = 0;
    let mut violated = 0;
    for round in 0..300_000 {
        let (log, all) = log(&mut rng);
        let watch = watch(&mut rng);
        let expected = expected_events(&watch, &all);
        let mut messages = deliver(&expected, &mut rng);
        let through = 1 + log.len() as i64;
        let run_checker = |messages: &[Message]| check(&watch, messages, &log, through);
        assert!(
            !run_checker(&messages).is_violated(),
            "round {round}: {messages:#?}"
        );
        assert_eq!(
            run_checker(&messages).is_valid(),
            !expected.is_empty(),
            "round {round}"
        );
        mutate(&mut messages, &mut rng);
        let verdict = run_checker(&messages);
        let is_valid = is_valid_stream(&expected, &messages);
        assert_eq!(
            verdict.is_violated(),
            !is_valid,
            "round {round}: {verdict:?} for {watch:?}, {messages:#?} and {log:#?}"
        );
        valid += u64::from(verdict.is_valid());
        violated += u64::from(verdict.is_violated());
    }
    assert!(
        valid > 30_000 && violated > 60_000,
        "{valid} valid, {violated} violated"
    );
}
