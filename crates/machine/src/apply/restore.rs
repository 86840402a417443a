//! Restores one key space from a snapshot into a running cluster.
//!
//! A key space is too large for one log entry, but clients must never see part of it. The restore is
//! therefore a sequence of numbered steps (produced by [`crate::restore::SpaceCopy`]), and the key space
//! rejects clients until the last one. Only the latest version of each key is restored, and all earlier
//! history counts as compacted. An [`import`] takes the same steps, but keeps the history. A restore
//! [`in_place`] first erases the key space.
//!
//! ```text
//! empty --Begin--> restoring --Fill...--> --Publish--> open
//!                      `--Abort--> CompactStep... --> empty
//! ```
//!
//! Invariants:
//!
//! - A restore never modifies an open key space, except that `Begin` reserves an empty one and `Erase` closes any.
//! - Steps apply once and in order. A repeated step has no effect.
//! - The token fences out the steps of an aborted or superseded restore.

mod import;
mod in_place;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use types::limits;

use super::{CommandError, Context, deletion, lease, refusal, refusal_with_detail};
use crate::command::{Restore, RestoreBegin, RestoreFill, RestoreStep, RestoredLease};
use crate::outcome::{CommandResult, Effect, Empty, Events, Refusal, RefusalKind, StepResult};
use crate::record::key::{self, Kind};
use crate::record::kv::{KvRecord, Namespace, RestoreProgress};
use crate::record::lease::Lease;
use crate::record::{Space, decode, encode};
use crate::restore::REVISION_JUMP;
use crate::view::{View, ViewError};

/// Rejects client requests to a key space that is being restored or was deleted.
pub(crate) fn check_open(metadata: &Namespace) -> Result<(), Refusal> {
    if metadata.deleted {
        return Err(deletion::refused());
    }
    match metadata.restoring() {
        None => Ok(()),
        Some(restored) if restored.in_place => Err(in_place::refused(restored)),
        Some(restored) => Err(refusal_with_detail(
            RefusalKind::Restoring,
            "namespace is being restored from a snapshot; retry when the restore completes",
            restored.token as i64,
        )),
    }
}

/// Handles `Restore`.
pub(super) fn restore(
    context: &mut Context<'_>,
    space: Space,
    request: &Restore,
) -> Result<CommandResult, CommandError> {
    let step = request
        .step
        .as_ref()
        .expect("unknown commands fail before dispatch");
    let metadata = context.metadata(space)?.clone();
    let progress = metadata
        .restore
        .filter(|progress| progress.token == request.token && progress.token != 0);
    let next = progress.map_or(0, |progress| progress.steps);
    match (progress, step) {
        (_, RestoreStep::Erase(erase)) => {
            return in_place::erase(context, space, metadata, request.token, erase);
        }
        (Some(progress), RestoreStep::Abort(_)) if !progress.published && !progress.in_place => {
            abort(context, space, metadata, progress)
        }
        (_, RestoreStep::Abort(_)) => {}
        (Some(_), _) if request.number < next => {}
        (Some(progress), _) if request.number == next && !progress.published && !progress.erasing => {
            apply_step(context, space, metadata, progress, step)?;
        }
        (None, RestoreStep::Begin(_) | RestoreStep::Import(_))
            if request.number == next && request.token != 0 =>
        {
            let restored = RestoreProgress {
                token: request.token,
                ..RestoreProgress::default()
            };
            apply_step(context, space, metadata, restored, step)?;
        }
        _ => {
            let text = "restore was aborted or superseded by another restore";
            return Err(refusal(RefusalKind::Stale, text).into());
        }
    }
    Ok(CommandResult::Empty(Empty {}))
}

fn abort(context: &mut Context<'_>, space: Space, mut metadata: Namespace, progress: RestoreProgress) {
    metadata.restore = Some(RestoreProgress { token: 0, ..progress });
    metadata.compaction_pending = true;
    context.set_metadata(space, metadata);
    context.push_effect(Effect::Compaction {
        namespace: space.namespace.0,
    });
}

/// Applies the next step.
fn apply_step(
    context: &mut Context<'_>,
    space: Space,
    mut metadata: Namespace,
    mut restored: RestoreProgress,
    step: &RestoreStep,
) -> Result<(), CommandError> {
    match step {
        RestoreStep::Begin(request) if restored.in_place && restored.steps == 0 => {
            // The key space was closed for this restore.
            metadata.restore = None;
            begin(&mut metadata, request)?;
        }
        RestoreStep::Fill(_) | RestoreStep::Publish(_) if restored.steps == 0 => {
            return Err(refusal(RefusalKind::Invalid, "the restore has not begun").into());
        }
        RestoreStep::Begin(request) if restored.import.is_none() => begin(&mut metadata, request)?,
        RestoreStep::Import(request) if restored.steps == 0 => {
            check_target(&metadata, request.revision)?;
            import::begin(&mut metadata, request)?;
            restored.import = Some(*request);
        }
        RestoreStep::Begin(_) | RestoreStep::Import(_) => {
            return Err(refusal(RefusalKind::Invalid, "the restore has already begun").into());
        }
        RestoreStep::Fill(request) => {
            check_leases(request)?;
            match &restored.import {
                Some(source) => import::fill(context, space, &mut metadata, source, request)?,
                None => {
                    check_keys(context, space, &metadata, request)?;
                    fill_leases(context, space, &mut metadata, request)?;
                    for record in &request.records {
                        insert_key(context, space, &mut metadata, record)?;
                    }
                }
            }
        }
        RestoreStep::Publish(_) => {
            restored.published = true;
            if let Some(source) = &restored.import {
                import::publish(&mut metadata, source);
            }
            // This sends watchers that predate the restore to history, where they get a compaction error.
            context.push_events(Events {
                namespace: space.namespace.0,
                revision: metadata.revision,
                events: Vec::new(),
                prev_kvs_omitted: true,
            });
        }
        RestoreStep::Abort(_) | RestoreStep::Erase(_) => {
            unreachable!("the caller handles steps without a number")
        }
    }
    restored.steps += 1;
    restored.used_ms = context.clock_ms();
    metadata.restore = Some(restored);
    context.set_metadata(space, metadata);
    Ok(())
}

/// Rejects a target that is in use, and an invalid source revision.
fn check_target(metadata: &Namespace, revision: i64) -> Result<(), Refusal> {
    check_open(metadata)?;
    if metadata.total_bytes > 0 || metadata.leases > 0 {
        let text = "namespace already has keys, leases or history; restore under another name";
        return Err(refusal(RefusalKind::AlreadyExists, text));
    }
    if !(1..i64::MAX / 2).contains(&revision) {
        let text = format!("cannot restore: invalid source revision {revision}");
        return Err(refusal(RefusalKind::Invalid, text));
    }
    Ok(())
}

fn begin(metadata: &mut Namespace, request: &RestoreBegin) -> Result<(), Refusal> {
    check_target(metadata, request.revision)?;
    // Jump well past any revision that a client can have seen in the source or the target.
    metadata.revision = metadata.revision.max(request.revision) + REVISION_JUMP as i64;
    metadata.compact_revision = metadata.revision;
    metadata.compaction_pending = false;
    metadata.cursor_revision = metadata.revision;
    metadata.cursor_sub = 0;
    Ok(())
}

fn check_leases(request: &RestoreFill) -> Result<(), Refusal> {
    let is_invalid =
        |lease: &&RestoredLease| lease.id == 0 || !(1..=limits::LEASE_TTL_MAX_S).contains(&lease.ttl_s);
    match request.leases.iter().find(is_invalid) {
        Some(lease) => Err(refusal(
            RefusalKind::Invalid,
            format!("cannot restore {lease:?}: invalid id or TTL"),
        )),
        None => Ok(()),
    }
}

/// Rejects a fill step that is inconsistent in itself or with the existing records, before anything is
/// written.
fn check_keys(
    context: &Context<'_>,
    space: Space,
    metadata: &Namespace,
    request: &RestoreFill,
) -> Result<(), CommandError> {
    let invalid = |text: String| Err(CommandError::from(refusal(RefusalKind::Invalid, text)));
    let leases: BTreeSet<i64> = request.leases.iter().map(|lease| lease.id).collect();
    let mut before = Bytes::new();
    let mut positions = BTreeSet::new();
    for record in &request.records {
        let kv = &record.kv;
        let position = (record.kv.mod_revision, record.sub);
        let valid = kv.key > before
            && kv.key.len() <= limits::KEY_BYTES
            && !record.delete
            && record.is_self_contained()
            && (1..=metadata.revision).contains(&kv.mod_revision)
            && positions.insert(position)
            && context.overlay.get(&key::head(space, &kv.key))?.is_none()
            && context
                .overlay
                .get(&key::log(space, position.0, position.1))?
                .is_none();
        let has_lease = kv.lease == 0
            || leases.contains(&kv.lease)
            || context.overlay.get(&key::lease(space, kv.lease))?.is_some();
        if !valid || !has_lease {
            return invalid(format!(
                "cannot restore key {:?} at {position:?}: invalid record or unknown lease",
                kv.key
            ));
        }
        before = kv.key.clone();
    }
    Ok(())
}

fn fill_leases(
    context: &Context<'_>,
    space: Space,
    metadata: &mut Namespace,
    request: &RestoreFill,
) -> Result<(), ViewError> {
    for RestoredLease {
        id,
        ttl_s,
        remaining_ms,
    } in request.leases.iter().copied()
    {
        match lease::read(context, space, id)? {
            Some(old) => lease::remove_deadline(context, space, &old)?,
            None => metadata.leases += 1,
        }
        let restored = Lease {
            id,
            ttl_s,
            deadline_ms: context.clock_ms().saturating_add(remaining_ms),
            generation: 1,
            stale_index_ms: None,
            covered: false,
        };
        lease::write(context, space, &restored)?;
    }
    Ok(())
}

/// Writes the latest version of a live key.
fn insert_key(
    context: &Context<'_>,
    space: Space,
    metadata: &mut Namespace,
    record: &KvRecord,
) -> Result<(), ViewError> {
    for (key, value) in records(space, record) {
        context.overlay.insert(key, value)?;
    }
    metadata.keys += 1;
    metadata.live_bytes += record.size_bytes();
    metadata.total_bytes += record.size_bytes();
    Ok(())
}

/// Undoes [`insert_key`].
fn remove_key(
    context: &Context<'_>,
    space: Space,
    metadata: &mut Namespace,
    record: &KvRecord,
) -> Result<(), ViewError> {
    for (key, value) in records(space, record) {
        context.overlay.remove_known(key, value)?;
    }
    metadata.keys -= 1;
    metadata.live_bytes -= record.size_bytes();
    metadata.total_bytes -= record.size_bytes();
    Ok(())
}

/// Returns all records of a key that has only this one version.
fn records(space: Space, record: &KvRecord) -> Vec<(Bytes, Bytes)> {
    let kv = &record.kv;
    let encoded = encode(record);
    let mut records = vec![
        (key::head(space, &kv.key), encoded.clone()),
        (
            key::version(space, &kv.key, kv.mod_revision),
            encode(&record.version()),
        ),
        (key::log(space, kv.mod_revision, record.sub), encoded),
    ];
    if kv.lease != 0 {
        records.push((key::attachment(space, kv.lease, &kv.key), Bytes::new()));
    }
    records
}

/// One cleanup step for an aborted restore. Removes keys first, then leases, and finally the restore's
/// progress.
pub(super) fn clear(
    context: &mut Context<'_>,
    space: Space,
    mut metadata: Namespace,
    limit: usize,
) -> Result<CommandResult, CommandError> {
    let is_import = metadata.restore.is_some_and(|restore| restore.import.is_some());
    let kind = if is_import { Kind::Log } else { Kind::Head };
    let keys: Vec<KvRecord> = first_records(context, space, kind, limit)?;
    for record in &keys {
        if is_import {
            import::remove(context, space, &mut metadata, record)?
        } else {
            remove_key(context, space, &mut metadata, record)?
        }
    }
    let leases: Vec<Lease> = if keys.is_empty() {
        first_records(context, space, Kind::Lease, limit)?
    } else {
        Vec::new()
    };
    for lease in &leases {
        lease::remove_deadline(context, space, lease)?;
        context.overlay.remove(key::lease(space, lease.id))?;
        metadata.leases -= 1;
    }
    let removed = (keys.len() + leases.len()) as u64;
    if removed == 0 {
        metadata.restore = None;
        metadata.compaction_pending = false;
    }
    context.set_metadata(space, metadata);
    Ok(CommandResult::Step(StepResult {
        remaining: removed > 0,
        removed,
    }))
}

/// Reads the first `limit` records of a family, or fewer if they are large.
fn first_records<M: prost::Message + Default>(
    context: &Context<'_>,
    space: Space,
    kind: Kind,
    limit: usize,
) -> Result<Vec<M>, ViewError> {
    let (from, to) = key::family(space, kind);
    let mut scanned = Vec::new();
    let mut scanned_bytes = 0;
    context.overlay.scan(&from, &to, false, &mut |_, value| {
        scanned.push(decode("a record", Bytes::copy_from_slice(value)));
        scanned_bytes += value.len() as u64;
        if scanned.len() >= limit || scanned_bytes >= limits::COMPACT_STEP_BYTES {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    scanned.into_iter().collect()
}
