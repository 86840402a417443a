//! Connects entities to the core of the state machine.

use bytes::Bytes;
use machine::apply::{CommandError, Context, refusal};
use machine::command::Properties;
use machine::extension::{Extension, ExtensionCommand, QueryExtension};
use machine::invariant::Violations;
use machine::outcome::{CommandResult, RefusalKind};
use machine::record::{Space, encode};
use machine::{View, ViewError};
use prost::Message;
use types::epoch::{ENTITIES_SINCE, JOURNALS_SINCE, SIGNALS_SINCE};

use crate::command::{Action, ActionKind, EntityChange, EntityCommand, InvocationUpdate, Update};
use crate::query::EntityQuery;

/// The handler of entities' commands and queries, for [`machine::Machine::entities`].
pub const EXTENSION: &dyn QueryExtension = &Entities;

#[derive(Debug)]
struct Entities;

impl Extension for Entities {
    fn decode(&self, payload: &Bytes) -> Option<Box<dyn ExtensionCommand>> {
        let command = EntityCommand::decode(payload.clone()).ok()?;
        command.change.as_ref()?;
        Some(Box::new(command))
    }

    fn check(&self, view: &dyn View, space: Space, violations: &mut Violations) -> Result<(), ViewError> {
        crate::invariant::check(view, space, violations)
    }
}

impl QueryExtension for Entities {
    fn is_scan(&self, payload: &Bytes) -> bool {
        EntityQuery::decode(payload.clone()).is_ok_and(|query| query.is_scan())
    }

    fn query(
        &self,
        view: &dyn View,
        space: Space,
        clock_ms: u64,
        payload: &Bytes,
    ) -> Result<Bytes, CommandError> {
        let query = EntityQuery::decode(payload.clone())
            .map_err(|error| refusal(RefusalKind::Invalid, format!("malformed entity query: {error}")))?;
        Ok(encode(&crate::execute::execute(view, space, clock_ms, &query)?))
    }
}

impl ExtensionCommand for EntityCommand {
    fn properties(&self) -> Properties {
        use EntityChange::{Assign, Commit, Disconnect, Heartbeat, Import, Send};
        // These maintain the members and owners, and so must not wait behind commits.
        let is_membership = matches!(self.change, Some(Heartbeat(_) | Disconnect(_) | Assign(_)));
        Properties {
            min_cluster_version: if self.has_signals || self.change.as_ref().is_some_and(needs_signals) {
                SIGNALS_SINCE
            } else if self.change.as_ref().is_some_and(needs_journals) {
                JOURNALS_SINCE
            } else {
                ENTITIES_SINCE
            },
            is_urgent: is_membership,
            is_idempotent: is_membership || matches!(self.change, Some(Import(_))),
            adds_data: matches!(self.change, Some(Commit(_) | Import(_) | Send(_))),
        }
    }

    fn apply(&self, context: &mut Context<'_>, space: Space) -> Result<CommandResult, CommandError> {
        crate::apply::apply(context, space, self)
    }
}

/// Whether controllers before [`JOURNALS_SINCE`] would not know the change, or would drop one of its fields.
fn needs_journals(change: &EntityChange) -> bool {
    let in_update = |update: &Update| {
        update.invocation.is_some()
            || !update.results.is_empty()
            || !update.started.is_empty()
            || update.responses.iter().any(|response| response.step.is_some())
            || update.actions.iter().any(|action| !action.request_id.is_empty())
    };
    match change {
        EntityChange::Heartbeat(heartbeat) => {
            let member = &heartbeat.member;
            member.handover.is_some() || !member.methods.is_empty() || !member.missing.is_empty()
        }
        EntityChange::Disconnect(_) | EntityChange::Assign(_) => false,
        EntityChange::Commit(commit) => commit.updates.iter().any(in_update),
        EntityChange::Manage(manage) => manage.force || manage.initiator.is_some(),
        // Every entity that has a newer field has a backlog.
        EntityChange::Import(import) => {
            !import.records.is_empty()
                || import
                    .entities
                    .iter()
                    .any(|named| named.record.backlog_bytes != 0)
        }
        EntityChange::Send(_) | EntityChange::Cancel(_) | EntityChange::Replayed(_) => true,
    }
}

/// The same for [`SIGNALS_SINCE`].
fn needs_signals(change: &EntityChange) -> bool {
    let in_invocation = |update: &InvocationUpdate| {
        (update.progress.is_some() || update.blocks)
            || update
                .start
                .as_ref()
                .is_some_and(|start| start.is_keyed || start.is_suspect)
            || update.steps.iter().any(|step| step.kind().needs_signals())
    };
    let in_action = |action: &Action| action.kind() == ActionKind::Signal || !action.handler_id.is_empty();
    let in_update = |update: &Update| {
        update.invocation.as_deref().is_some_and(in_invocation)
            || update.actions.iter().any(in_action)
            || update
                .failure
                .as_ref()
                .is_some_and(|failure| failure.blocks || !failure.handler_id.is_empty())
    };
    match change {
        EntityChange::Heartbeat(heartbeat) => heartbeat.member.has_signals,
        EntityChange::Commit(commit) => commit.updates.iter().any(in_update),
        EntityChange::Send(update) => in_update(update),
        EntityChange::Replayed(_) => true,
        // A snapshot with such records is restored only into a cluster of its version.
        EntityChange::Import(_) => false,
        EntityChange::Disconnect(_)
        | EntityChange::Assign(_)
        | EntityChange::Manage(_)
        | EntityChange::Cancel(_) => false,
    }
}
