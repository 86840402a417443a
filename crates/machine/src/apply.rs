//! Applies one batch of commands.
//!
//! Commands run in order against an [`Overlay`](crate::overlay::Overlay), so each sees the changes of those before it. `apply` then
//! returns the accumulated changes, which include the new clock and state hash, for the caller to commit
//! atomically. Each command passes through these stages:
//!
//! ```text
//! known kind?  ->  valid space?  ->  slot served?  ->  not deleted?  ->  session  ->  dispatch  ->  cache the reply
//! else stop        else reject       else reject       else reject       a retry gets the cached reply
//! ```
//!
//! # Invariants
//!
//! - The outcome depends only on the view, the log position and the batch.
//! - A rejected command changes nothing except its session. Handlers validate before they write, or roll back
//!   to an overlay savepoint.
//! - An unreadable record or an unknown command fails the whole batch. Skipping the command or guessing a
//!   reply would let replicas diverge.
//! - The partition clock, revisions and compact revisions never decrease.
//!
//! # Strings that are replicated state
//!
//! During a rolling upgrade, replicas of different builds apply the same log and must compute the same state
//! hash. The strings below end up in records, so they must stay byte-identical. Rewording one requires a new
//! batch format.
//!
//! - Every [`Refusal`] message that a `Meta` or `Service` command can return, including those of
//!   `meta::name_error` and of a specification's validation, because the command's session caches the encoded reply.
//! - The reasons for which an entity is stopped or terminated.
//! - The strings written to service events, service jobs, operations and snapshot failures.
//! - The `Display` or `Debug` output of every value formatted into those strings, including the variant names
//!   of the service state enums.
//!
//! Controllers reword the unclear ones for display with [`types::stored_text::reword`].
//!
//! Controllers propose only `Meta` and `Service` commands in a session. The refusals of key-value, lease,
//! namespace and restore commands are therefore never stored, and neither are errors ([`ApplyError`],
//! [`ViewError`]), rejections of queries, rejections issued before `dispatch` or rejections of `SessionOpen`.
//! All of these may be reworded, except the `etcdserver:` messages, which etcd clients match on, and those that
//! a service command can return, such as the quota's.
//!
//! Proposing another kind of command in a session would make its refusal messages replicated state. That
//! requires a new cluster version, so that no replica with older wording applies it.

use prost::Message;
use types::limits;

use crate::command::{BATCH_FORMAT, Batch, Body, Command};
use crate::extension::{Decoded, Machine};
use crate::outcome::{CommandResult, Empty, LogPosition, Outcome, Refusal, RefusalKind, Reply};
use crate::record::{Space, kv};
use crate::view::{ApplyError, View, ViewError};

pub(crate) mod budget;
mod compact;
mod context;
mod deletion;
pub mod kv_write;
mod lease;
mod lease_guard;
pub(crate) mod meta;
mod namespace;
pub(crate) mod range;
pub(crate) mod restore;
mod session;
pub(crate) mod transfer;
pub(crate) mod txn;

pub use context::Context;

/// The reason a command did not complete.
#[derive(Debug)]
pub enum CommandError {
    /// The command was rejected without changing anything. This becomes an ordinary reply.
    Refused(Refusal),
    /// This replica cannot apply the batch.
    Failed(ApplyError),
}

impl From<ViewError> for CommandError {
    fn from(error: ViewError) -> CommandError {
        CommandError::Failed(error.into())
    }
}

impl From<Refusal> for CommandError {
    fn from(refusal: Refusal) -> CommandError {
        CommandError::Refused(refusal)
    }
}

/// Builds a refusal without a detail value. Its text may be replicated state; see the module documentation.
pub fn refusal(kind: RefusalKind, text: impl Into<String>) -> Refusal {
    refusal_with_detail(kind, text, 0)
}

/// Builds a refusal with a detail value, whose meaning depends on `kind`.
pub fn refusal_with_detail(kind: RefusalKind, text: impl Into<String>, detail: i64) -> Refusal {
    Refusal {
        kind: kind as i32,
        text: text.into(),
        detail,
    }
}

/// Truncates a message to the stored limit, at a character boundary.
pub fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(types::limits::SERVICE_TEXT_BYTES)].to_owned()
}

impl Machine {
    /// Applies `batch` to `view` and returns the changes to commit. See [`mod@crate::apply`].
    pub fn apply(self, view: &dyn View, position: LogPosition, batch: &Batch) -> Result<Outcome, ApplyError> {
        self.apply_watched(view, position, batch, &|_| true)
    }

    /// Like [`Machine::apply`], but omits the previous key-values from events if they would take an extra read and
    /// `is_watched` returns false for the key space's id.
    pub fn apply_watched(
        self,
        view: &dyn View,
        position: LogPosition,
        batch: &Batch,
        is_watched: &dyn Fn(u32) -> bool,
    ) -> Result<Outcome, ApplyError> {
        if batch.format > BATCH_FORMAT {
            let text = format!(
                "the batch has format {} (log index {}), but the newest supported format is {BATCH_FORMAT}",
                batch.format, position.index
            );
            return Err(ApplyError::Unsupported(text));
        }
        let mut context = Context::new(view)?;
        context.is_watched = is_watched;
        let state = &mut context.state;
        if state.format > BATCH_FORMAT {
            let text = format!(
                "the state has format {}, but the newest supported format is {BATCH_FORMAT}",
                state.format
            );
            return Err(ApplyError::Unsupported(text));
        }
        state.format = state.format.max(batch.format);
        state.clock_ms = state.clock_ms.max(batch.clock_ms);
        state.wall_ms = batch.wall_ms;
        state.term = position.term;
        state.index = position.index;
        state.written_bytes = state.written_bytes.saturating_add(batch.encoded_len() as u64);
        let mut replies = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            replies.push(apply_command(self, &mut context, position, command)?);
        }
        Ok(context.finish(replies)?)
    }
}

/// Applies one command, deduplicated through its session.
fn apply_command(
    machine: Machine,
    context: &mut Context<'_>,
    position: LogPosition,
    command: &Command,
) -> Result<Reply, ApplyError> {
    let Some(decoded) = machine.decode(command) else {
        return Err(ApplyError::Unsupported(format!(
            "unknown command kind at log index {}",
            position.index
        )));
    };
    let body = decoded.body;
    let Some(space) = Space::from_wire(command.slot, command.namespace) else {
        let text = format!(
            "invalid key space: slot {}, namespace {}",
            command.slot, command.namespace
        );
        return Ok(Reply {
            revision: 0,
            result: Some(CommandResult::Refused(refusal(RefusalKind::Invalid, text))),
        });
    };
    let refused = match context.enter(space.slot) {
        Ok(()) => deletion::check(context, space, body)?,
        Err(refusal) => Some(refusal),
    };
    if let Some(refusal) = refused {
        return Ok(Reply {
            revision: 0,
            result: Some(CommandResult::Refused(refusal)),
        });
    }
    let outcome = session::run(context, space, command, |context| {
        let result = refusal_to_result(dispatch(context, space, command, &decoded))?;
        let revision = match body {
            Body::Meta(_) => meta::map_revision(context)?,
            _ => revision(context, space)?,
        };
        Ok(Reply {
            revision,
            result: Some(result),
        })
    })?;
    Ok(outcome)
}

/// The revision of a key space; 0 if `space` is not a key space or was deleted.
fn revision(context: &mut Context<'_>, space: Space) -> Result<i64, ViewError> {
    if !space.is_key_space() {
        return Ok(0);
    }
    let metadata = context.metadata(space)?;
    Ok(if metadata.deleted { 0 } else { metadata.revision })
}

/// Turns a rejection into a reply. Any other error fails the batch.
fn refusal_to_result(result: Result<CommandResult, CommandError>) -> Result<CommandResult, ApplyError> {
    match result {
        Ok(done) => Ok(done),
        Err(CommandError::Refused(refusal)) => Ok(CommandResult::Refused(refusal)),
        Err(CommandError::Failed(error)) => Err(error),
    }
}

/// Runs a command's handler.
fn dispatch(
    context: &mut Context<'_>,
    space: Space,
    command: &Command,
    decoded: &Decoded<'_>,
) -> Result<CommandResult, CommandError> {
    let body = decoded.body;
    let partition_wide = matches!(
        body,
        Body::Tick(_) | Body::SessionOpen(_) | Body::SessionExpire(_) | Body::Meta(_) | Body::Transfer(_)
    );
    if !partition_wide && !space.is_key_space() {
        let text = format!(
            "slot {} and namespace {} do not identify a key space",
            space.slot, space.namespace
        );
        return Err(refusal(RefusalKind::Invalid, text).into());
    }
    if is_client_command(body) {
        let metadata = context.metadata(space)?;
        restore::check_open(metadata)?;
        // Clients cannot write to a service's key space, but its history is compacted like any other.
        if !matches!(body, Body::Compact(_)) {
            check_not_service(metadata)?;
        }
    }
    if let Some(writable) = &command.writable {
        lease_guard::check(context, space, body, writable)?;
    }
    match body {
        Body::Put(request) => kv_write::put(context, space, request),
        Body::DeleteRange(request) => kv_write::delete_range(context, space, request),
        Body::Txn(request) => txn::txn(context, space, request).map(CommandResult::Txn),
        Body::Compact(request) => compact::compact(context, space, request),
        Body::CompactStep(request) => {
            let records = match request.records as usize {
                0 => limits::COMPACT_STEP_RECORDS,
                records => records.min(limits::COMPACT_STEP_RECORDS),
            };
            compact::step(context, space, records)
        }
        Body::LeaseGrant(request) => lease::grant(context, space, request),
        Body::LeaseRevoke(request) => lease::revoke(context, space, request.id),
        Body::LeaseKeepAlive(request) => lease::keep_alive(context, space, request.id),
        Body::LeaseRenew(request) => lease::renew(context, space, request),
        Body::LeaseExpire(request) => lease::expire(context, space, request),
        Body::NamespaceConfigure(settings) => namespace::configure(context, space, settings),
        Body::Tick(_) => Ok(CommandResult::Empty(Empty {})),
        Body::SessionOpen(_) => session::open(context, space, command.client_id),
        Body::SessionExpire(request) => session::expire(context, space, request),
        Body::Meta(command) => meta::meta(context, command),
        Body::Transfer(_) if space != Space::PARTITION || command.client_id != 0 => Err(refusal(
            RefusalKind::Invalid,
            "a step of a move has no key space and no session",
        )
        .into()),
        Body::Transfer(request) => transfer::transfer(context, request),
        Body::Restore(request) => restore::restore(context, space, request),
        Body::NamespaceDelete(_) => deletion::delete(context, space),
        Body::Service(_) | Body::Entity(_) => {
            restore::check_open(context.metadata(space)?)?;
            let extended = decoded
                .extended
                .as_ref()
                .expect("an extension has decoded the payload");
            extended.apply(context, space)
        }
    }
}

/// Rejects client writes to a service's key space, which only service commands may change.
fn check_not_service(metadata: &kv::Namespace) -> Result<(), Refusal> {
    if metadata.service {
        Err(refusal(
            RefusalKind::Invalid,
            "the key space of a service is read-only; use `holdfast service` to change it",
        ))
    } else {
        Ok(())
    }
}

/// Whether a command belongs to the KV or lease API, as opposed to internal maintenance or the service API.
fn is_client_command(body: &Body) -> bool {
    match body {
        Body::Put(_)
        | Body::DeleteRange(_)
        | Body::Txn(_)
        | Body::Compact(_)
        | Body::LeaseGrant(_)
        | Body::LeaseRevoke(_)
        | Body::LeaseKeepAlive(_)
        | Body::LeaseRenew(_)
        | Body::LeaseExpire(_) => true,
        Body::CompactStep(_)
        | Body::NamespaceConfigure(_)
        | Body::Tick(_)
        | Body::SessionOpen(_)
        | Body::SessionExpire(_)
        | Body::Meta(_)
        | Body::Restore(_)
        | Body::NamespaceDelete(_)
        | Body::Transfer(_)
        | Body::Service(_)
        | Body::Entity(_) => false,
    }
}

#[cfg(test)]
mod tests;
