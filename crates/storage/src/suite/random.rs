//! Compares a log store with a map-based model over random operations, reopens and crashes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

use bytes::Bytes;
use types::ReplicaId;

use super::{Fixture, TIMEOUT, done};
use crate::{LogRecord, LogStore};

const REPLICAS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(1 << 40)];

/// Xorshift generator with a fixed seed, so that runs are reproducible.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % n
    }
}

#[derive(Default)]
struct Model {
    entries: BTreeMap<u64, Bytes>,
    purged: Option<u64>,
    vote: Option<Bytes>,
}

impl Model {
    fn next(&self) -> u64 {
        let last = self.entries.keys().next_back().copied();
        last.or(self.purged).map_or(1, |index| index + 1)
    }

    fn first(&self) -> u64 {
        self.entries.keys().next().copied().unwrap_or_else(|| self.next())
    }
}

struct Run {
    rng: XorShift,
    log: Arc<dyn LogStore>,
    models: BTreeMap<ReplicaId, Model>,
    waiting: Vec<Receiver<std::io::Result<()>>>,
}

pub(super) fn log_matches_model(fixture: &mut dyn Fixture) {
    let models = REPLICAS
        .iter()
        .map(|replica| (*replica, Model::default()))
        .collect();
    let log = fixture.log().expect("opens");
    let mut run = Run {
        rng: XorShift(0x9e37_79b9_7f4a_7c15),
        log,
        models,
        waiting: Vec::new(),
    };
    for step in 0..1500 {
        run.step();
        if step % 5 == 0 {
            run.check();
        }
        if step % 250 == 249 {
            run.wait_for_pending();
            run.check();
            if step % 500 == 249 {
                fixture.crash();
            } else {
                // Close the store before reopening it.
                run.log = Arc::new(Closed);
            }
            run.log = fixture.log().expect("opens again");
            run.check();
        }
    }
}

impl Run {
    fn step(&mut self) {
        let replica = REPLICAS[self.rng.below(3) as usize];
        let choice = self.rng.below(20);
        let count = 1 + self.rng.below(5);
        let large = self.rng.below(4) == 0;
        let pick = self.rng.below(1 << 32);
        let model = self.models.get_mut(&replica).expect("known");
        let (done, receiver) = done();
        match choice {
            0..12 => {
                let size = if large { 150_000 } else { 30 };
                let records: Vec<LogRecord> = (model.next()..model.next() + count)
                    .map(|index| LogRecord {
                        index,
                        data: Bytes::from(vec![(pick ^ index) as u8; size]),
                    })
                    .collect();
                model
                    .entries
                    .extend(records.iter().map(|record| (record.index, record.data.clone())));
                self.log.append(replica, records, done);
            }
            12..15 => {
                let last = (model.first() + pick % (model.next() - model.first() + 1)).checked_sub(1);
                let keep = last.filter(|last| *last >= model.first());
                model.entries.split_off(&keep.map_or(0, |last| last + 1));
                self.log.truncate_after(replica, keep, done);
            }
            15..17 => {
                let through = model.first() + pick % (model.next() - model.first() + 2);
                if model.purged.is_none_or(|purged| purged < through) {
                    model.entries = model.entries.split_off(&(through + 1));
                    model.purged = Some(through);
                }
                self.log
                    .purge(replica, through, Bytes::from(format!("id {through}")), done);
            }
            17..19 => {
                let vote = Bytes::from(format!("vote {pick}"));
                model.vote = Some(vote.clone());
                self.log.save_vote(replica, vote, done);
            }
            _ if pick.is_multiple_of(4) => {
                *model = Model::default();
                self.log.remove(replica, done);
            }
            _ => drop(done),
        }
        if choice < 19 || pick.is_multiple_of(4) {
            self.waiting.push(receiver);
        }
    }

    fn wait_for_pending(&mut self) {
        for receiver in self.waiting.drain(..) {
            receiver.recv_timeout(TIMEOUT).expect("fires").expect("succeeds");
        }
    }

    fn check(&mut self) {
        for (replica, model) in &self.models {
            let found = self
                .log
                .read(*replica, 0..u64::MAX, usize::MAX)
                .expect("readable");
            let found: BTreeMap<u64, Bytes> = found
                .into_iter()
                .map(|record| (record.index, record.data))
                .collect();
            assert!(
                found == model.entries,
                "replica {replica}: {:?}",
                found.keys().collect::<Vec<_>>()
            );
            let state = self.log.state(*replica).expect("readable");
            assert_eq!(state.vote, model.vote);
            assert_eq!(
                state.purged,
                model
                    .purged
                    .map(|index| (index, Bytes::from(format!("id {index}"))))
            );
            assert_eq!(
                state.last.map(|record| record.index),
                model.entries.keys().next_back().copied()
            );
            let bytes: usize = model.entries.values().map(Bytes::len).sum();
            assert_eq!(self.log.size_bytes(*replica), bytes as u64);
        }
    }
}

/// Placeholder for the store while it is being reopened.
struct Closed;

impl LogStore for Closed {
    fn append(&self, _: ReplicaId, _: Vec<LogRecord>, _: crate::WriteCallback) {}
    fn save_vote(&self, _: ReplicaId, _: Bytes, _: crate::WriteCallback) {}
    fn save_committed(&self, _: ReplicaId, _: Bytes) {}
    fn truncate_after(&self, _: ReplicaId, _: Option<u64>, _: crate::WriteCallback) {}
    fn purge(&self, _: ReplicaId, _: u64, _: Bytes, _: crate::WriteCallback) {}
    fn remove(&self, _: ReplicaId, _: crate::WriteCallback) {}
    fn read(&self, _: ReplicaId, _: std::ops::Range<u64>, _: usize) -> std::io::Result<Vec<LogRecord>> {
        Err(crate::invalid_input("closed"))
    }
    fn state(&self, _: ReplicaId) -> std::io::Result<crate::LogState> {
        Err(crate::invalid_input("closed"))
    }
    fn replicas(&self) -> std::io::Result<Vec<ReplicaId>> {
        Err(crate::invalid_input("closed"))
    }
    fn size_bytes(&self, _: ReplicaId) -> u64 {
        0
    }
    fn stats(&self) -> crate::LogStats {
        crate::LogStats::default()
    }
}
