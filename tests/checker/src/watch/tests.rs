//! Hand-written watch streams over a short log.

use super::*;

fn pair(key: &str, modified: i64) -> KvPair {
    KvPair {
        key: key.into(),
        value: format!("v{modified}"),
        created: modified,
        modified,
        version: 1,
        lease: 0,
    }
}

fn put(key: &str, revision: i64) -> Event {
    Event::Put(pair(key, revision))
}

/// Creates a, creates b and c in one revision, deletes a, and creates a again.
fn log() -> BTreeMap<i64, Vec<Event>> {
    BTreeMap::from([
        (2, vec![put("a", 2)]),
        (3, vec![put("b", 3), put("c", 3)]),
        (4, vec![Event::Delete("a".into())]),
        (5, vec![put("a", 5)]),
    ])
}

fn watch_all() -> Watch {
    Watch {
        key: "a".into(),
        end: Some("z".into()),
        start: 2,
        puts: true,
        deletes: true,
        previous: true,
    }
}

fn delivered(revision: i64, event: Event, previous: Option<KvPair>) -> DeliveredEvent {
    DeliveredEvent {
        revision,
        event,
        previous,
    }
}

/// Returns the events that an unfiltered watcher should receive.
fn expected_events() -> Vec<DeliveredEvent> {
    vec![
        delivered(2, put("a", 2), None),
        delivered(3, put("b", 3), None),
        delivered(3, put("c", 3), None),
        delivered(4, Event::Delete("a".into()), Some(pair("a", 2))),
        delivered(5, put("a", 5), None),
    ]
}

fn message(events: &[DeliveredEvent]) -> Message {
    Message::Events {
        events: events.to_vec(),
        fragment: false,
    }
}

fn check_all(messages: &[Message]) -> Result<bool, Vec<(usize, String)>> {
    match check(&watch_all(), messages, &log(), 5) {
        Verdict::Valid => Ok(true),
        Verdict::Unknown(_) => Ok(false),
        Verdict::Violated(found) => Err(found.into_iter().map(|f| (f.message, f.text)).collect()),
    }
}

fn assert_violation(messages: &[Message], at: usize, text: &str) {
    let found = check_all(messages).expect_err(text);
    assert!(
        found
            .iter()
            .any(|(message, said)| *message == at && said.contains(text)),
        "{found:?}"
    );
}

#[test]
fn accepts_any_valid_batching() {
    let events = expected_events();
    assert_eq!(check_all(&[message(&events)]), Ok(true));
    let marked = [
        message(&events[..1]),
        Message::Progress(2),
        message(&events[1..]),
        Message::Progress(5),
    ];
    assert_eq!(check_all(&marked), Ok(true));
    let fragment = Message::Events {
        events: events[..2].to_vec(),
        fragment: true,
    };
    assert_eq!(check_all(&[fragment, message(&events[2..])]), Ok(true));
}

#[test]
fn detects_violations_of_each_guarantee() {
    let events = expected_events();
    let without = |at: usize| [message(&events[..at]), message(&events[at + 1..])];
    assert_violation(&without(0), 1, "was skipped");
    assert_violation(&[message(&events[..4])], 1, "was never delivered");
    assert_violation(
        &[message(&events[..2]), message(&events[2..])],
        0,
        "split across messages",
    );
    assert_violation(
        &[
            message(&events[..3]),
            message(&events[..1]),
            message(&events[3..]),
        ],
        1,
        "duplicate or out of order",
    );
    assert_violation(
        &[
            message(&events[3..4]),
            message(&events[..3]),
            message(&events[4..]),
        ],
        1,
        "duplicate or out of order",
    );
    assert_violation(
        &[Message::Progress(3), message(&events)],
        0,
        "progress 3 arrived before",
    );
    assert_violation(
        &[Message::Progress(3), message(&events)],
        1,
        "arrived after progress notification 3",
    );
    assert_violation(
        &[message(&events), Message::Progress(5), Message::Progress(4)],
        2,
        "progress regressed",
    );
    let mut other = events.clone();
    other[3].previous = None;
    assert_violation(&[message(&other)], 0, "is not expected for");
    let foreign = delivered(5, put("zz", 5), None);
    assert_violation(&[message(&events), message(&[foreign])], 1, "is not expected for");
    let fragment = Message::Events {
        events: events[..2].to_vec(),
        fragment: true,
    };
    assert_violation(
        &[fragment, Message::Progress(2), message(&events[2..])],
        1,
        "within a revision",
    );
}

#[test]
fn applies_filters_and_ranges() {
    let check = |watch: Watch, events: &[DeliveredEvent]| check(&watch, &[message(events)], &log(), 5);
    let events = expected_events();
    let one = Watch {
        key: "c".into(),
        end: None,
        previous: false,
        ..watch_all()
    };
    assert_eq!(check(one.clone(), &events[2..3]), Verdict::Valid);
    assert!(check(one.clone(), &events[1..3]).is_violated());
    let deletes = Watch {
        puts: false,
        ..watch_all()
    };
    assert_eq!(check(deletes.clone(), &events[3..4]), Verdict::Valid);
    assert!(check(deletes, &events[3..]).is_violated());
    let late = Watch {
        start: 5,
        ..watch_all()
    };
    assert_eq!(check(late, &events[4..]), Verdict::Valid);
    let never = Watch {
        key: "q".into(),
        ..one
    };
    assert!(matches!(check(never, &[]), Verdict::Unknown(_)));
}

#[test]
fn incomplete_log_is_inconclusive() {
    let check_log = |log: &BTreeMap<i64, Vec<Event>>, through| {
        check(&watch_all(), &[message(&expected_events())], log, through)
    };
    assert_eq!(check_log(&log(), 5), Verdict::Valid);
    assert_eq!(
        check_log(&log(), 6),
        Verdict::Unknown("log is missing revision 6".into())
    );
    let mut holes = log();
    holes.remove(&3);
    assert_eq!(
        check_log(&holes, 5),
        Verdict::Unknown("log is missing revision 3".into())
    );
}
