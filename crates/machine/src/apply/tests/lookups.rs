//! Shortcuts that save lookups and copies must not change any result.

use std::cell::RefCell;

use super::*;
use crate::record::key::{self, Kind};

/// Records the keys of point lookups.
struct Recording<'a>(&'a MemView, RefCell<Vec<Bytes>>);

impl Recording<'_> {
    fn lookups(&self, kind: Kind) -> usize {
        let prefix = key::single(SPACE, kind);
        self.1
            .borrow()
            .iter()
            .filter(|key| key.starts_with(&prefix))
            .count()
    }
}

impl View for Recording<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.1.borrow_mut().push(Bytes::copy_from_slice(key));
        self.0.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError> {
        self.0.scan(from, to, reverse, visit)
    }
}

#[test]
fn creating_a_key_if_it_is_absent_looks_it_up_once() {
    let Body::Put(create) = put("new", "v", 0) else {
        unreachable!()
    };
    let txn = TxnRequest {
        compare: vec![Compare {
            key: "new".into(),
            ..Compare::default()
        }],
        success: vec![RequestOp {
            operation: Some(Operation::Put(create)),
        }],
        failure: Vec::new(),
    };
    let batch = Batch {
        commands: vec![command(SPACE, Body::Txn(txn)); 2],
        ..Batch::default()
    };
    let empty = MemView::default();
    let view = Recording(&empty, RefCell::default());
    let outcome = crate::Machine::CORE
        .apply(&view, LogPosition::default(), &batch)
        .unwrap();
    assert_eq!(outcome.events.len(), 1, "the second transaction sees the key");
    assert_eq!(view.lookups(Kind::Head), 1);
}

#[test]
fn a_page_at_a_past_revision_looks_up_only_the_keys_that_changed() {
    let mut replica = Replica::default();
    replica.batch(
        (10..50)
            .map(|n| command(SPACE, put(&n.to_string(), "old", 0)))
            .collect(),
    );
    let page = |revision, sort_order| {
        QueryKind::Range(RangeRequest {
            key: "1".into(),
            range_end: "9".into(),
            limit: 30,
            revision,
            sort_order,
            ..RangeRequest::default()
        })
    };
    let before = [0, 2].map(|order| (order, replica.query(page(0, order))));
    let revision = replica.put("other", "");
    replica.put("25", "overwritten");
    replica.put("25a", "created");
    replica.execute(delete("30", b""));
    for (order, expected) in before {
        let view = Recording(&replica.view, RefCell::default());
        let query = Query {
            slot: u32::from(SPACE.slot.0),
            namespace: SPACE.namespace.0,
            kind: Some(page(revision, order)),
            clock_ms: 0,
            accepts_encoded: false,
            slot_epoch: 0,
        };
        assert_eq!(
            crate::execute_query(&view, &query).unwrap().result,
            Some(expected)
        );
        // The deleted key is reached through its tombstone.
        assert_eq!(view.lookups(Kind::Log), 3);
    }
}

/// Released builds store the state hash, and compute it from one buffer.
#[test]
fn a_large_record_has_the_hash_of_its_concatenated_parts() {
    for size in [0, 2041, 2042, 100_000] {
        let value: Vec<u8> = (0..size).map(|n| (n % 251) as u8).collect();
        let expected = xxhash_rust::xxh3::xxh3_128(&[&[3, 0, 0, 0], &b"key"[..], &value].concat());
        assert_eq!(
            record::state::RecordHash::default().hash(b"key", &value),
            expected
        );
    }
    assert_eq!(
        record::state::state_key(),
        key::single(Space::PARTITION, Kind::State)
    );
}
