//! Updates of the access control entries, and the audit log. Neither changes the revision of the cluster map.

use std::collections::BTreeMap;

use prost::Message;
use types::limits;

use super::super::{CommandError, Context, refusal, refusal_with_detail};
use super::Edit;
use crate::outcome::{Allocated, CommandResult, Effect, RefusalKind};
use crate::record::audit::{self, AuditBatch, AuditOutcome, AuditRecord};
use crate::record::auth::{self, Entry, EntryKey, Update};
use crate::record::key::{self, Kind};
use crate::record::{Space, decode, encode, meta};
use crate::view::ViewError;

impl Edit<'_, '_> {
    pub(super) fn update_auth(&mut self, update: &Update) -> Result<CommandResult, CommandError> {
        let overlay = &self.context.overlay;
        let state = auth::state(overlay)?;
        if state.revision != update.revision {
            let text = "the access policy was changed concurrently";
            return Err(refusal_with_detail(RefusalKind::Stale, text, state.revision as i64).into());
        }
        let mut changes: BTreeMap<&EntryKey, Option<&Entry>> = BTreeMap::new();
        changes.extend(update.delete.iter().map(|key| (key, None)));
        changes.extend(update.put.iter().map(|entry| (&entry.key, Some(entry))));
        let size = |entry: Option<&Entry>| entry.map_or(0, |entry| entry.encoded_len() as u64);
        let mut bytes = state.bytes;
        for (key, new) in &changes {
            if new.is_some() && key.namespace != 0 && meta::namespace(overlay, key.namespace)?.is_none() {
                return Err(refusal(RefusalKind::NotFound, "the namespace was deleted").into());
            }
            bytes = (bytes + size(*new)).saturating_sub(size(auth::entry(overlay, key)?.as_ref()));
        }
        if bytes > state.bytes.max(limits::AUTH_BYTES) {
            let text = format!(
                "users, roles, tokens and secrets may occupy at most {} bytes in total",
                limits::AUTH_BYTES
            );
            return Err(refusal(RefusalKind::LimitReached, text).into());
        }
        for (key, new) in changes {
            match new {
                Some(entry) => overlay.put(key.encoded(), encode(entry))?,
                None => overlay.remove(key.encoded())?,
            }
        }
        let id = advance_revision(self.context, bytes)?;
        Ok(CommandResult::Allocated(Allocated { id, generation: 0 }))
    }

    pub(super) fn audit(&mut self, batch: &AuditBatch) -> Result<CommandResult, CommandError> {
        Ok(CommandResult::Allocated(append_audit(self.context, batch)?))
    }
}

/// Writes a batch to the audit log. Returns the last id and the position in the ring of changes.
pub(crate) fn append_audit(context: &Context<'_>, batch: &AuditBatch) -> Result<Allocated, ViewError> {
    let overlay = &context.overlay;
    let mut counters = audit::counters(overlay)?;
    for record in &batch.append {
        let is_denial = record.outcome() == AuditOutcome::Denied;
        let position = if is_denial {
            &mut counters.denials
        } else {
            &mut counters.changes
        };
        *position += 1;
        let slot = audit::slot(is_denial, *position);
        let record = AuditRecord {
            id: counters.changes + counters.denials,
            ..record.clone()
        };
        overlay.put(slot, encode(&record))?;
    }
    for completion in &batch.complete {
        let slot = audit::slot(false, completion.position);
        let stored = overlay.read(&slot)?;
        let stored = stored.map(|bytes| decode::<AuditRecord>("an audit entry", bytes));
        if let Some(mut record) = stored.transpose()?.filter(|record| record.id == completion.id) {
            record.outcome = completion.outcome;
            record.message = completion.message.clone();
            overlay.put(slot, encode(&record))?;
        }
    }
    overlay.put(
        key::single(Space::PARTITION, Kind::AuditCounters),
        encode(&counters),
    )?;
    Ok(Allocated {
        id: counters.changes + counters.denials,
        generation: counters.changes,
    })
}

/// Removes the entries of the namespaces that `is_deleted` accepts. Writes nothing if there are none.
pub(crate) fn remove_auth_entries(
    context: &mut Context<'_>,
    is_deleted: impl Fn(u32) -> bool,
) -> Result<(), ViewError> {
    let entries = auth::in_namespaces(&context.overlay, |id| id != 0 && is_deleted(id))?;
    if entries.is_empty() {
        return Ok(());
    }
    let mut bytes = auth::state(&context.overlay)?.bytes;
    for entry in entries {
        bytes = bytes.saturating_sub(entry.encoded_len() as u64);
        context.overlay.remove(entry.key.encoded())?;
    }
    advance_revision(context, bytes).map(drop)
}

/// Makes a change to the entries of a restored cluster, whose revision then exceeds the change's.
pub(crate) fn overwrite_auth_entries(context: &mut Context<'_>, update: &Update) -> Result<(), ViewError> {
    if update.delete.is_empty() && update.put.is_empty() {
        return Ok(());
    }
    let overlay = &context.overlay;
    let mut state = auth::state(overlay)?;
    for key in update
        .delete
        .iter()
        .chain(update.put.iter().map(|entry| &entry.key))
    {
        if let Some(old) = auth::entry(overlay, key)? {
            state.bytes = state.bytes.saturating_sub(old.encoded_len() as u64);
            overlay.remove(key.encoded())?;
        }
    }
    for entry in &update.put {
        state.bytes += entry.encoded_len() as u64;
        overlay.put(entry.key.encoded(), encode(entry))?;
    }
    state.revision = state.revision.max(update.revision);
    overlay.put(key::single(Space::PARTITION, Kind::AuthState), encode(&state))?;
    advance_revision(context, state.bytes).map(drop)
}

/// Records a change to the entries, and returns the new revision.
fn advance_revision(context: &mut Context<'_>, bytes: u64) -> Result<u64, ViewError> {
    let revision = auth::state(&context.overlay)?.revision + 1;
    let state = encode(&auth::AuthState { revision, bytes });
    context
        .overlay
        .put(key::single(Space::PARTITION, Kind::AuthState), state)?;
    context.push_effect(Effect::AuthChanged);
    Ok(revision)
}
