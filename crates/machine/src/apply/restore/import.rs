//! Imports a key space with its revision and history, such as one from an etcd snapshot.
//!
//! Events arrive newest first. The first event of a key is therefore its latest, and becomes its head unless
//! it is a delete. Neither the sender nor the state machine needs an index of all keys.
//!
//! Invariants:
//!
//! - The events come from a client, but no sequence of them breaks the invariants of the MVCC records.
//! - The key space's revisions change only when the import is published, so an aborted import can be repeated
//!   with the same result.

use bytes::Bytes;
use types::limits;

use super::super::{CommandError, Context, kv_write, lease, refusal};
use super::{fill_leases, first_records, insert_key, remove_key};
use crate::command::{KeyValue, RestoreFill, RestoreImport};
use crate::outcome::{Refusal, RefusalKind};
use crate::record::key::{self, Kind};
use crate::record::kv::{self, KvRecord, Namespace};
use crate::record::versions;
use crate::record::{Space, encode};
use crate::restore::REVISION_JUMP;
use crate::view::ViewError;

pub(super) fn begin(metadata: &mut Namespace, source: &RestoreImport) -> Result<(), Refusal> {
    if !(0..=source.revision).contains(&source.compact_revision) {
        let text = format!(
            "cannot import: invalid compact revision {}",
            source.compact_revision
        );
        return Err(refusal(RefusalKind::Invalid, text));
    }
    metadata.compaction_pending = false;
    Ok(())
}

/// Validates a step, and then writes its leases and events.
pub(super) fn fill(
    context: &Context<'_>,
    space: Space,
    metadata: &mut Namespace,
    source: &RestoreImport,
    request: &RestoreFill,
) -> Result<(), CommandError> {
    check(context, space, source, &request.records)?;
    kv_write::check_quota(metadata, request.records.iter().map(KvRecord::size_bytes).sum())?;
    fill_leases(context, space, metadata, request)?;
    for event in &request.records {
        match successor(context, space, &event.kv)? {
            Some(next) if !can_precede(event, &next) => {}
            None if !event.delete => {
                let mut head = event.clone();
                // etcd also keeps a key whose lease is missing.
                if head.kv.lease != 0 && lease::read(context, space, head.kv.lease)?.is_none() {
                    head.kv.lease = 0;
                }
                insert_key(context, space, metadata, &head)?;
            }
            Some(_) | None => {
                for (key, value) in history_records(space, event) {
                    context.overlay.insert(key, value)?;
                }
                metadata.total_bytes += event.size_bytes();
            }
        }
    }
    Ok(())
}

fn check(
    context: &Context<'_>,
    space: Space,
    source: &RestoreImport,
    events: &[KvRecord],
) -> Result<(), CommandError> {
    let position = |event: &KvRecord| (event.kv.mod_revision, event.sub);
    let oldest: Vec<KvRecord> = first_records(context, space, Kind::Log, 1)?;
    let mut bound = oldest.first().map_or((source.revision + 1, 0), position);
    for event in events {
        let kv = &event.kv;
        let well_formed = if event.delete {
            kv.value.is_empty() && (kv.create_revision, kv.version, kv.lease) == (0, 0, 0)
        } else {
            (1..=kv.mod_revision).contains(&kv.create_revision) && (1..i64::MAX / 2).contains(&kv.version)
        };
        let valid = well_formed
            && (1..=limits::KEY_BYTES).contains(&kv.key.len())
            && event.is_self_contained()
            && ((1, 0)..bound).contains(&position(event));
        if !valid {
            let text = format!(
                "cannot import the event at revision {}: it is invalid or out of order",
                kv.mod_revision
            );
            return Err(refusal(RefusalKind::Invalid, text).into());
        }
        bound = position(event);
    }
    Ok(())
}

/// Returns the oldest event of the key that has been imported so far.
fn successor(context: &Context<'_>, space: Space, event: &KeyValue) -> Result<Option<KvRecord>, ViewError> {
    let oldest = versions::entry_after(&context.overlay, space, &event.key, 0)?;
    oldest
        .map(|entry| {
            kv::require_log(
                &context.overlay,
                space,
                entry.position.revision,
                entry.position.sub,
            )
        })
        .transpose()
}

/// Whether the history can hold `event` directly before `next`. A key has one event per revision, whereas a
/// nested transaction of etcd can write it twice. Compaction also relies on a create never following a put.
fn can_precede(event: &KvRecord, next: &KvRecord) -> bool {
    event.kv.mod_revision < next.kv.mod_revision && (event.delete || next.kv.version != 1)
}

/// Returns the records of an event that is not a head.
fn history_records(space: Space, event: &KvRecord) -> [(Bytes, Bytes); 2] {
    let revision = event.kv.mod_revision;
    [
        (
            key::version(space, &event.kv.key, revision),
            encode(&event.version()),
        ),
        (key::log(space, revision, event.sub), encode(event)),
    ]
}

/// Gives the key space the source's revisions.
pub(super) fn publish(metadata: &mut Namespace, source: &RestoreImport) {
    // If the target was used before, its clients have seen other events at the source's revisions.
    if source.bump_revision || metadata.revision > 1 {
        metadata.revision = metadata.revision.max(source.revision) + REVISION_JUMP as i64;
        metadata.compact_revision = metadata.revision;
    } else {
        metadata.revision = source.revision;
        metadata.compact_revision = metadata.compact_revision.max(source.compact_revision);
    }
    // The source may not have finished its own compaction.
    metadata.compaction_pending = metadata.compact_revision > 0;
    metadata.cursor_revision = 0;
    metadata.cursor_sub = 0;
}

/// Removes the oldest event of an aborted import.
pub(super) fn remove(
    context: &Context<'_>,
    space: Space,
    metadata: &mut Namespace,
    event: &KvRecord,
) -> Result<(), ViewError> {
    let head = kv::head(&context.overlay, space, &event.kv.key)?;
    if head.is_some_and(|head| head.position() == event.position()) {
        return remove_key(context, space, metadata, event);
    }
    for (key, value) in history_records(space, event) {
        context.overlay.remove_known(key, value)?;
    }
    metadata.total_bytes -= event.size_bytes();
    Ok(())
}

#[cfg(test)]
mod tests;
