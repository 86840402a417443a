//! Loads a log's owner and each replica's bounds and metadata when the log is opened.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DB, ReadOptions, WriteOptions};
use types::{ClusterId, NodeId, ReplicaId};

use super::codec::{self, DecodeError};
use super::mirror::LogMirror;
use super::options::rocks_error;
use crate::LogOwner;
use crate::{corrupt, invalid_input};

/// Records the owner in a new log, or rejects an existing log that has a different owner.
pub(super) fn check_owner(db: &DB, dir: &Path, owner: Option<LogOwner>) -> io::Result<()> {
    let failed = |error: &rocksdb::Error| rocks_error(dir, "cannot read the owner of the log", error);
    let dir_name = dir.display();
    let Some(value) = db.get(codec::OWNER_KEY).map_err(|error| failed(&error))? else {
        let mut entries = db.raw_iterator();
        entries.seek_to_first();
        entries.status().map_err(|error| failed(&error))?;
        if entries.valid() {
            return Err(corrupt(format!(
                "log {dir_name} has entries but no owner record: it is corrupt or not a holdfast log"
            )));
        }
        let owner = owner.unwrap_or(LogOwner {
            cluster: ClusterId(0),
            node: NodeId(0),
        });
        let payload = [owner.cluster.0.to_le_bytes(), owner.node.0.to_le_bytes()].concat();
        let mut options = WriteOptions::new();
        options.set_sync(true);
        let mark = codec::encode_mark(&codec::OWNER_KEY, &payload);
        return db
            .put_opt(codec::OWNER_KEY, mark, &options)
            .map_err(|error| failed(&error));
    };
    let payload = codec::parse_mark(&codec::OWNER_KEY, &value)
        .map_err(|decode_error| decode_error.error(&format!("log {dir_name}: its owner record")))?;
    let number = |at: usize| {
        payload
            .get(at..at + 8)
            .and_then(|b| b.try_into().ok())
            .map(u64::from_le_bytes)
    };
    let (Some(cluster), Some(node)) = (number(0), number(8)) else {
        return Err(corrupt(format!("log {dir_name}: its owner record is too short")));
    };
    let found = LogOwner {
        cluster: ClusterId(cluster),
        node: NodeId(node),
    };
    match owner {
        Some(owner) if owner.cluster != found.cluster => Err(invalid_input(format!(
            "log {dir_name} belongs to another cluster ({}); this node is in cluster {}",
            found.cluster, owner.cluster
        ))),
        Some(owner) if owner.node != found.node => Err(invalid_input(format!(
            "log {dir_name} belongs to node {}, but this is node {}: refusing to open a copied log",
            found.node, owner.node
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Finds all replicas and their bounds by seeking, without scanning their entries. A replica with a corrupt
/// log is marked as such and does not affect the others.
pub(super) fn replicas(db: &DB, dir: &Path) -> io::Result<BTreeMap<ReplicaId, Arc<Mutex<LogMirror>>>> {
    let failed = |error: &rocksdb::Error| rocks_error(dir, "cannot read the log", error);
    let mut replicas = BTreeMap::new();
    let mut next = Some(ReplicaId(0));
    let mut keys = db.raw_iterator();
    while let Some(from) = next {
        keys.seek(codec::key(from, 0, 0));
        keys.status().map_err(|error| failed(&error))?;
        let Some(key) = keys.key().filter(|key| *key != codec::OWNER_KEY) else {
            break;
        };
        let Some((replica, _, _)) = codec::parse_key(key) else {
            return Err(corrupt(format!(
                "log {}: unrecognized key of {} bytes",
                dir.display(),
                key.len()
            )));
        };
        let mirror = match replica_bounds(db, dir, replica) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(%replica, %error, "replica log is corrupt");
                LogMirror::corrupted(error.to_string())
            }
            found => found?,
        };
        replicas.insert(replica, Arc::new(Mutex::new(mirror)));
        next = replica.0.checked_add(1).map(ReplicaId);
    }
    Ok(replicas)
}

fn replica_bounds(db: &DB, dir: &Path, replica: ReplicaId) -> io::Result<LogMirror> {
    let failed = |error: &rocksdb::Error| rocks_error(dir, "cannot read the log", error);
    let decode_error = |what: &str, decode_error: DecodeError| {
        decode_error.error(&format!("log {}: {what} of replica {replica}", dir.display()))
    };
    let corrupt_error = |what: &str, text: &str| decode_error(what, DecodeError::Corrupt(text.to_owned()));
    let mark = |mark_id: u64, name: &str| -> io::Result<Option<Bytes>> {
        let key = codec::key(replica, codec::MARK, mark_id);
        let value = db.get_pinned(key).map_err(|error| failed(&error))?;
        value
            .map(|value| codec::parse_mark(&key, &value).map_err(|found| decode_error(name, found)))
            .transpose()
    };
    let mut mirror = LogMirror::default();
    mirror.vote = mark(codec::VOTE, "the vote")?;
    mirror.committed = mark(codec::COMMITTED, "the committed id")?;
    if let Some(payload) = mark(codec::PURGED, "the purge mark")? {
        let purged =
            codec::parse_purged(&payload).ok_or_else(|| corrupt_error("the purge mark", "is too short"))?;
        mirror.purged = Some(purged);
    }
    let start = mirror.purged.as_ref().map_or(0, |(index, _)| index + 1);
    let mut options = ReadOptions::default();
    let low = codec::key(replica, codec::ENTRY, start);
    let high = codec::key(replica, codec::ENTRY + 1, 0);
    options.set_iterate_range(low.to_vec()..high.to_vec());
    let mut entries = db.raw_iterator_opt(options);
    entries.seek(low);
    let mut bounds = Vec::new();
    for last in [false, true] {
        if last {
            entries.seek_to_last();
        }
        entries.status().map_err(|error| failed(&error))?;
        let Some((key, value)) = entries.item() else { break };
        let (_, _, index) = codec::parse_key(key).ok_or_else(|| corrupt_error("a key", "is malformed"))?;
        let entry = codec::parse_entry(key, value);
        let (data, offset) = entry.map_err(|found| decode_error(&format!("entry {index}"), found))?;
        bounds.push((index, offset, offset + data.len() as u64));
    }
    match bounds[..] {
        [(first, offset, _), (last, _, end_offset)] => {
            if mirror.purged.is_some() && first != start {
                return Err(corrupt_error(&format!("entry {start}"), "is missing"));
            }
            mirror.set_bounds(first, last + 1, offset, end_offset);
        }
        _ => mirror.set_bounds(start, start, 0, 0),
    }
    Ok(mirror)
}
