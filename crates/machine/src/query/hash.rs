//! etcd's `HashKV`: a hash of a key space's history that does not depend on the progress of compaction.

use std::ops::ControlFlow;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::HashKv;
use crate::record::key;
use crate::record::kv::{KvRecord, Namespace};
use crate::record::versions::record_at;
use crate::record::{Space, decode};
use crate::view::{View, ViewError};

/// Hashes every event up to `revision` that a finished compaction would have kept.
pub(super) fn hash(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    revision: i64,
) -> Result<HashKv, ViewError> {
    let from = key::log(space, 0, 0);
    let to = key::log(space, revision + 1, 0);
    let mut hash = Xxh3::new();
    let mut failure = None;
    view.scan(&from, &to, false, &mut |key, value| {
        match survives_compaction(view, space, metadata, value) {
            Ok(true) => {
                // Hash the revision and sub-revision, then the event.
                hash.update(&key[key::PREFIX_BYTES..]);
                hash.update(&(value.len() as u32).to_le_bytes());
                hash.update(value);
            }
            Ok(false) => {}
            Err(error) => {
                failure = Some(error);
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    })?;
    match failure {
        Some(error) => Err(error),
        None => Ok(HashKv {
            hash: hash.digest() as u32,
            compact_revision: metadata.compact_revision,
            hash_revision: revision,
        }),
    }
}

/// Whether compaction keeps this event.
fn survives_compaction(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    value: &[u8],
) -> Result<bool, ViewError> {
    if !metadata.compaction_pending {
        return Ok(true);
    }
    let event: KvRecord = decode("a log record", Bytes::copy_from_slice(value))?;
    let at = event.kv.mod_revision;
    if at >= metadata.compact_revision {
        return Ok(true);
    }
    let newest = record_at(view, space, &event.kv.key, metadata.compact_revision)?;
    Ok(newest.is_some_and(|newest| newest.kv.mod_revision == at))
}
