//! Tests of revisions that are pushed before the feed's head is known, or by the wrong origin.

use super::*;
use crate::event::EncodedEvent;
use crate::inbox::InboxItem;
use machine::EventKind;
use machine::command::KeyValue;

fn revision(revision: i64) -> EncodedRevision {
    let kv = KeyValue {
        key: "k".into(),
        mod_revision: revision,
        ..KeyValue::default()
    };
    let events = vec![EncodedEvent::new(EventKind::Put, &kv, None)];
    EncodedRevision::from_events(revision, events)
}

/// Returns a feed that received `pushed` and was then started at revision `start`.
fn feed_started_late(pushed: std::ops::RangeInclusive<i64>, start: i64) -> (Feed, StreamId, Arc<Inbox>) {
    let feed = Feed::default();
    feed.set_origin(Origin::Local);
    let inbox = Arc::new(Inbox::default());
    let stream = feed.attach(inbox.clone());
    pushed.for_each(|n| feed.push(Origin::Local, revision(n)));
    assert!(matches!(join(&feed, stream, 1), JoinResult::NotReady));
    assert_eq!(
        feed.head(),
        None,
        "pushes must not set the head, since they may be replays"
    );
    feed.start_at(start, feed.epoch());
    (feed, stream, inbox)
}

fn join(feed: &Feed, stream: StreamId, next: i64) -> JoinResult {
    feed.join(stream, &Selector::everything(), &[7], next)
}

fn revisions(batch: &EventBatch) -> (i64, i64) {
    (batch.first(), batch.last())
}

#[test]
fn revisions_pushed_before_start_are_delivered() {
    let (feed, stream, inbox) = feed_started_late(5..=8, 6);
    assert_eq!(feed.head(), Some(8));
    match join(&feed, stream, 5) {
        JoinResult::Live { batch, next } => {
            assert_eq!((batch.as_ref().map(revisions), next), (Some((5, 6)), 7));
        }
        other => panic!("{other:?}"),
    }
    feed.push(Origin::Local, revision(9));
    feed.dispatch();
    match inbox.take() {
        InboxItem::Delivery(delivery) => assert_eq!(revisions(&delivery.batch), (7, 9)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn revisions_older_than_start_leave_no_gap() {
    let (feed, stream, _) = feed_started_late(5..=7, 9);
    assert_eq!(feed.head(), Some(9));
    feed.push(Origin::Local, revision(10));
    assert!(
        matches!(join(&feed, stream, 6), JoinResult::Behind),
        "8 and 9 are not in memory"
    );
    match join(&feed, stream, 10) {
        JoinResult::Live {
            batch: None,
            next: 10,
        } => {}
        other => panic!("{other:?}"),
    }
}

/// A local replica that is catching up pushes revisions that the proxied feed received long ago.
#[test]
fn pushes_from_another_origin_evict_nothing() {
    let feed = Feed::default();
    feed.set_origin(Origin::Remote);
    feed.start_at(100, feed.epoch());
    let inbox = Arc::new(Inbox::default());
    let stream = feed.attach(inbox.clone());
    assert!(matches!(join(&feed, stream, 101), JoinResult::Live { .. }));
    feed.push(Origin::Remote, revision(101));
    let kv = KeyValue {
        key: "k".into(),
        value: vec![0; limits::WATCH_RING_BYTES].into(),
        ..KeyValue::default()
    };
    let events = vec![EncodedEvent::new(EventKind::Put, &kv, None)];
    for revision in 1..4 {
        let events = events.clone();
        feed.push(Origin::Local, EncodedRevision::from_events(revision, events));
    }
    feed.dispatch();
    match inbox.take() {
        InboxItem::Delivery(delivery) => assert_eq!(revisions(&delivery.batch), (101, 101)),
        other => panic!("{other:?}"),
    }
}
