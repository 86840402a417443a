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
use types::epoch::CLUSTER_VERSION_OLDEST;

use crate::command::{EntityChange, EntityCommand};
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
            min_cluster_version: CLUSTER_VERSION_OLDEST,
            is_urgent: is_membership,
            is_idempotent: is_membership || matches!(self.change, Some(Import(_))),
            adds_data: matches!(self.change, Some(Commit(_) | Import(_) | Send(_))),
        }
    }

    fn apply(&self, context: &mut Context<'_>, space: Space) -> Result<CommandResult, CommandError> {
        crate::apply::apply(context, space, self)
    }
}
