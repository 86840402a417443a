//! Compares reads at past revisions with a model of the history.

use std::collections::BTreeMap;

use super::*;
use crate::command::{Body, Compact, CompactStep, DeleteRangeRequest};
use crate::record::key::Kind;
use crate::testing::{Replica, SPACE, command, put};

/// A replica, and the value of every key at every revision.
#[derive(Default)]
struct History {
    replica: Replica,
    current: BTreeMap<Bytes, Bytes>,
    states: BTreeMap<i64, BTreeMap<Bytes, Bytes>>,
}

impl History {
    fn put(&mut self, key: &str, value: &str) {
        let revision = self.replica.put(key, value);
        self.current
            .insert(key.to_owned().into(), value.to_owned().into());
        self.states.insert(revision, self.current.clone());
    }

    fn delete(&mut self, key: &str) {
        let request = DeleteRangeRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        let reply = self.replica.reply(command(SPACE, Body::DeleteRange(request)));
        self.current.remove(key.as_bytes());
        self.states.insert(reply.revision, self.current.clone());
    }

    /// Writes runs of different lengths to `KEYS`, with values on both sides of each size threshold.
    fn churn(&mut self, steps: std::ops::Range<usize>) {
        for step in steps {
            let key = KEYS[step * step / 7 % KEYS.len()];
            match step % 41 {
                13 if key != KEYS[0] => self.delete(key),
                29 => self.put(key, &step.to_string().repeat(LARGE_VALUE_BYTES)),
                rest => self.put(key, &format!("{step:0width$}", width = rest * 7)),
            }
            if step % 97 == 0 {
                self.delete(KEYS[1]);
            }
        }
    }

    fn check_from(&self, oldest: i64) {
        for (&revision, state) in self.states.range(oldest..) {
            let mut expected: Vec<_> = state.clone().into_iter().collect();
            assert_eq!(listing(&self.replica, revision, false), expected, "at {revision}");
            expected.reverse();
            assert_eq!(listing(&self.replica, revision, true), expected, "at {revision}");
            for key in KEYS {
                let record = record_at(&self.replica.view, SPACE, key.as_bytes(), revision).unwrap();
                let value = record.map(|record| record.kv.value);
                assert_eq!(value.as_ref(), state.get(key.as_bytes()), "{key:?} at {revision}");
            }
        }
    }
}

const KEYS: [&str; 4] = ["a", "a\0", "ab", "c"];

fn listing(replica: &Replica, revision: i64, reverse: bool) -> Vec<(Bytes, Bytes)> {
    let view = &replica.view;
    let all = UserRange::From(Bytes::from_static(&[0]));
    let mut found = Vec::new();
    each_live_key::<ViewError>(view, SPACE, &all, revision, reverse, |source| {
        let record = kv::resolve(view, SPACE, source.read(view, SPACE, revision)?)?;
        found.push((record.kv.key, record.kv.value));
        Ok(ControlFlow::Continue(()))
    })
    .unwrap();
    found
}

fn entries(replica: &Replica) -> usize {
    let is_entry = |key: &Bytes| key[key::PREFIX_BYTES - 1] == Kind::Version as u8;
    replica.view.iter().filter(|(key, _)| is_entry(key)).count()
}

#[test]
fn only_every_sixteenth_small_put_is_indexed() {
    let mut history = History::default();
    for version in 1..=40 {
        history.put("a", &version.to_string());
    }
    assert_eq!(entries(&history.replica), 2);
    history.put("a", &"x".repeat(LARGE_VALUE_BYTES));
    history.delete("a");
    assert_eq!(entries(&history.replica), 4);
    history.check_from(0);
}

#[test]
fn every_revision_is_readable_across_formats_and_during_compaction() {
    let mut history = History::default();
    for (format, steps) in [(1, 0..40), (4, 40..80), (5, 80..400)] {
        history.replica.format = Some(format);
        history.churn(steps);
    }
    history.check_from(0);
    for revision in [30, 83, 150, 151, 390] {
        history.replica.execute(Body::Compact(Compact { revision }));
        while kv::namespace(&history.replica.view, SPACE)
            .unwrap()
            .compaction_pending
        {
            history.check_from(revision);
            history
                .replica
                .execute(Body::CompactStep(CompactStep { records: 45 }));
        }
        history.check_from(revision);
    }
}

#[test]
fn listing_merges_more_indexed_keys_than_one_scan_reads() {
    let mut replica = Replica::default();
    let name = |number: usize| format!("{number:04}");
    let count = 3 * KEYS_PER_SCAN;
    let puts = (0..count).map(|number| command(SPACE, put(&name(number), "v", 0)));
    let revision = replica.batch(puts.collect()).last().unwrap().revision;
    let deletes = (0..count).filter(|number| number % 5 != 2).map(|number| {
        let request = DeleteRangeRequest {
            key: name(number).into(),
            ..Default::default()
        };
        command(SPACE, Body::DeleteRange(request))
    });
    replica.batch(deletes.collect());
    let mut expected: Vec<_> = (0..count)
        .map(|number| (name(number).into(), "v".into()))
        .collect();
    assert_eq!(listing(&replica, revision, false), expected);
    expected.reverse();
    assert_eq!(listing(&replica, revision, true), expected);
}
