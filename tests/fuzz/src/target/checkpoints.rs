//! Fuzzes checkpoints received from another replica, both as frames and as file contents. A corrupt or
//! incomplete checkpoint must be rejected. An accepted one must have the log position and records that were
//! sent, and installing and querying it must not panic.

use std::sync::Arc;

use bytes::Bytes;
use env::{Blocking, Env, SeededRng, SystemClock, TcpNet};
use futures::FutureExt;
use machine::{Change, Query, View};
use prost::Message;
use proto::peer::{CheckpointBegin, CheckpointBegun, CheckpointChunk, FileSize};
use raft::SnapshotReceiver;
use storage::memory::MemoryDisk;
use storage::{AppliedPosition, IncomingCheckpoint, PartitionStore};
use types::{PartitionId, ReplicaId};
use xxhash_rust::xxh3::xxh3_64;

use super::entries::{self, log_id};
use super::{fixture, queries};
use crate::input::{Input, part};

const AT: (PartitionId, ReplicaId) = (PartitionId(1), ReplicaId(2));
/// The only file of an in-memory checkpoint.
const FILE: &str = "STATE";

fn store() -> Arc<dyn PartitionStore> {
    let stores = MemoryDisk::new().stores();
    stores.open(AT.0, AT.1).expect("in-memory disk")
}

/// The first byte selects the layer to fuzz: raw file, file with a valid checksum, records, or frames.
pub fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    match input.byte() % 4 {
        0 => file(input.rest()),
        1 => file(&sealed(input.rest())),
        2 => content(input),
        _ => frames(input),
    }
}

fn sealed(bytes: &[u8]) -> Vec<u8> {
    [&xxh3_64(bytes).to_le_bytes()[..], bytes].concat()
}

/// Receives `bytes` as the checkpoint file.
fn file(bytes: &[u8]) {
    let store = store();
    let mut incoming = store.receive().expect("in-memory disk");
    let mut offset = 0;
    for chunk in bytes.chunks(100) {
        assert!(
            incoming.write(FILE, offset + 1, chunk).is_err(),
            "a gap was accepted"
        );
        incoming.write(FILE, offset, chunk).expect("contiguous write");
        offset += chunk.len() as u64;
    }
    finish_and_install(&*store, incoming);
}

/// Verifies and installs a fully received checkpoint, as the `raft` crate does.
fn finish_and_install(store: &dyn PartitionStore, mut incoming: Box<dyn IncomingCheckpoint>) {
    let Ok(applied) = incoming.finish() else {
        assert!(
            store.install(incoming).is_err(),
            "a corrupt checkpoint was installed"
        );
        return;
    };
    let position = raft::convert::decode_applied(&applied);
    store.install(incoming).expect("install a verified checkpoint");
    assert_eq!(store.applied().expect("just installed"), Some(applied));
    if position.is_err() {
        return;
    }
    let view = store.point();
    let _ = machine::record::state::read(&*view);
    let _ = machine::record::meta::read(&*view);
    // Inconsistent records are out of scope: using them would violate an invariant, so the process stops by
    // design.
    if state_machine::MACHINE
        .check(&*view)
        .is_ok_and(|violations| violations.is_empty())
    {
        exercise(&*view);
    }
}

/// Runs queries and applies a put against an installed state.
fn exercise(view: &dyn View) {
    for seed in queries::seeds() {
        let query = Query::decode(&seed[1..]).expect("decode a seed query");
        let result = machine::execute_query(view, &query).expect("query a consistent state");
        assert!(result.result.is_some());
    }
    let batch = fixture::batch(vec![fixture::command(fixture::put("a", "1", 0))]);
    let applied = state_machine::MACHINE.apply(view, machine::LogPosition::default(), &batch);
    assert!(
        !matches!(applied, Err(machine::ApplyError::View(_))),
        "{applied:?}"
    );
}

/// Builds a checkpoint from a fuzzed log position and records, and transfers it to another store.
fn content(mut input: Input<'_>) {
    let applied = AppliedPosition {
        log_id: Bytes::copy_from_slice(input.part()),
        membership: Bytes::copy_from_slice(input.part()),
    };
    let mut changes = Vec::new();
    while !input.is_empty() {
        let key = input.part();
        let value = input.part();
        if key.len() >= 2 {
            changes.push(Change {
                key: Bytes::copy_from_slice(key),
                value: Some(Bytes::copy_from_slice(value)),
            });
        }
    }
    let from = store();
    from.commit(&changes, &applied).expect("in-memory disk");
    let checkpoint = from.checkpoint().expect("something was committed");
    let to = store();
    let mut incoming = to.receive().expect("in-memory disk");
    for listed in checkpoint.files() {
        let bytes = checkpoint
            .read(&listed.name, 0, usize::MAX)
            .expect("read a listed file");
        assert_eq!(bytes.len() as u64, listed.size_bytes);
        incoming.write(&listed.name, 0, &bytes).expect("contiguous write");
    }
    finish_and_install(&*to, incoming);
    assert_eq!(to.applied().expect("just installed"), Some(applied));
    for change in &changes {
        let stored = to.point().get(&change.key).expect("just installed");
        assert_eq!(stored, from.point().get(&change.key).expect("just written"));
    }
}

fn receiving() -> SnapshotReceiver {
    let env = Env {
        clock: Arc::new(SystemClock::default()),
        rng: Arc::new(SeededRng::new(1)),
        net: Arc::new(TcpNet),
        blocking: Blocking::Inline,
    };
    SnapshotReceiver::new(env, Arc::new(|| Ok(1 << 20)))
}

/// Sends a begin frame and chunks. A flag byte before each chunk decides whether its id and hash are made
/// valid.
fn frames(mut input: Input<'_>) {
    let receiving = receiving();
    let begin = Bytes::copy_from_slice(input.part());
    let started = receiving.begin(AT, store(), begin);
    let Some(Ok(started)) = poll_to_completion(started) else {
        return;
    };
    let started = CheckpointBegun::decode(started).expect("decode our own encoding");
    while !input.is_empty() {
        let valid = !input.byte().is_multiple_of(4);
        let body = input.part();
        let body = match CheckpointChunk::decode(body) {
            Ok(mut chunk) if valid => {
                chunk.transfer_id = started.transfer_id;
                chunk.hash = xxh3_64(&chunk.data);
                chunk.encode_to_vec()
            }
            Ok(_) | Err(_) => body.to_vec(),
        };
        let _ = poll_to_completion(receiving.chunk(AT, body.into()));
    }
}

/// Polls a future that needs no I/O or timer to completion, without a runtime.
fn poll_to_completion<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = std::pin::pin!(work);
    // Inline blocking work yields once before it completes.
    (0..16).find_map(|_| work.as_mut().now_or_never())
}

/// Seeds: a state with each kind of record, checkpoint files, and a transfer in two chunks.
pub fn seeds() -> Vec<Vec<u8>> {
    let position = [
        log_id(5).unwrap_or_default().encode_to_vec(),
        entries::stored_membership().encode_to_vec(),
    ];
    let position = position.iter().flat_map(|bytes| part(bytes));
    let mut content: Vec<u8> = [2].into_iter().chain(position).collect();
    let short = content.clone();
    for (key, value) in fixture::view().iter() {
        content.extend(part(key));
        content.extend(part(value));
    }
    let store = store();
    let applied = AppliedPosition {
        log_id: log_id(5).unwrap_or_default().encode_to_vec().into(),
        membership: entries::stored_membership().encode_to_vec().into(),
    };
    let records = fixture::view().iter().take(4).map(|(key, value)| Change {
        key: key.clone(),
        value: Some(value.clone()),
    });
    let records: Vec<Change> = records.collect();
    store.commit(&records, &applied).expect("in-memory disk");
    let checkpoint = store.checkpoint().expect("something was committed");
    let state_file = checkpoint.read(FILE, 0, usize::MAX).expect("read the state file");
    vec![
        content,
        short,
        [&[0][..], &state_file].concat(),
        [&[1][..], &state_file[8..]].concat(),
        transfer(&state_file),
    ]
}

fn transfer(state_file: &Bytes) -> Vec<u8> {
    let begin = CheckpointBegin {
        vote: entries::vote(),
        meta: Some(entries::snapshot_meta()),
        files: vec![FileSize {
            name: FILE.into(),
            size_bytes: state_file.len() as u64,
        }],
        elsewhere: None,
    };
    let mut transfer = vec![3];
    transfer.extend(part(&begin.encode_to_vec()));
    for offset in [0, 50] {
        let chunk = CheckpointChunk {
            transfer_id: 0,
            name: FILE.into(),
            offset,
            data: state_file.slice(offset as usize..offset as usize + 50),
            hash: 0,
        };
        transfer.push(1);
        transfer.extend(part(&chunk.encode_to_vec()));
    }
    transfer
}
