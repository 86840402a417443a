//! The seam between the core and the parts of the state machine that live in other crates.
//!
//! The log carries the commands of services and entities as encoded payloads, which is the same on the wire as a
//! nested message. The core handles their sessions, and checks that the key space is open. An extension decodes the
//! payload and applies it to the batch's [`Context`]. Storage, Raft and the node's kernel therefore depend on the core
//! alone, and are not compiled again when a service gets a new field.
//!
//! An extension is as pure as the core. A payload that it cannot decode is an unknown command, which stops the replica.

use std::fmt;

use bytes::Bytes;

use crate::apply::{CommandError, Context};
use crate::command::{Body, Command, Properties};
use crate::invariant::Violations;
use crate::outcome::CommandResult;
use crate::record::Space;
use crate::view::{View, ViewError};

/// The core with a set of extensions. It has no state of its own.
#[derive(Debug, Clone, Copy, Default)]
pub struct Machine {
    /// Handles [`Body::Service`].
    pub services: Option<&'static dyn Extension>,
    /// Handles [`Body::Entity`] and [`crate::query::QueryKind::Entity`].
    pub entities: Option<&'static dyn QueryExtension>,
}

/// A family of commands and records.
pub trait Extension: fmt::Debug + Sync {
    /// Decodes a command. Returns `None` if it is malformed, or of a kind that this build does not know.
    fn decode(&self, payload: &Bytes) -> Option<Box<dyn ExtensionCommand>>;

    /// Checks the invariants of the extension's records in one key space.
    fn check(&self, view: &dyn View, space: Space, violations: &mut Violations) -> Result<(), ViewError>;
}

/// An extension that also has queries.
pub trait QueryExtension: Extension {
    /// Whether a query may scan many records.
    fn is_scan(&self, payload: &Bytes) -> bool;

    /// Executes a query and encodes its result. `clock_ms` is [`crate::Query::clock_ms`].
    fn query(
        &self,
        view: &dyn View,
        space: Space,
        clock_ms: u64,
        payload: &Bytes,
    ) -> Result<Bytes, CommandError>;
}

/// A decoded command of an extension.
pub trait ExtensionCommand {
    /// How the command must be proposed.
    fn properties(&self) -> Properties;

    /// Applies the command. A rejected command must change nothing.
    fn apply(&self, context: &mut Context<'_>, space: Space) -> Result<CommandResult, CommandError>;
}

/// The body of a command whose kind this build knows.
pub(crate) struct Decoded<'c> {
    pub body: &'c Body,
    /// The decoded payload, if `body` belongs to an extension.
    pub extended: Option<Box<dyn ExtensionCommand>>,
}

impl Machine {
    /// The core alone, to which the commands of services and entities are unknown.
    pub const CORE: Machine = Machine {
        services: None,
        entities: None,
    };

    /// Returns `None` if the command's kind is unknown.
    pub(crate) fn decode(self, command: &Command) -> Option<Decoded<'_>> {
        let body = command.body.as_ref()?;
        let extended = match body {
            Body::Service(payload) => Some(self.services?.decode(payload)?),
            Body::Entity(payload) => Some(self.entities?.decode(payload)?),
            Body::Meta(meta) if !meta.is_known() => return None,
            Body::Restore(restore) if restore.step.is_none() => return None,
            Body::Transfer(transfer) if transfer.step.is_none() => return None,
            _ => None,
        };
        Some(Decoded { body, extended })
    }
}
