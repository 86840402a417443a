//! The location of a namespace, and the commands that are addressed to one.

use std::sync::Arc;

use machine::Command;
use machine::command::Body;
use machine::record::meta::{Change, MetaCommand};
use types::{NamespaceId, PartitionId, Slot};

use crate::request;

/// The location of a namespace's keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeySpace {
    /// The namespace id, which records and commands carry.
    pub id: NamespaceId,
    /// The slot that the name hashes to.
    pub slot: Slot,
    /// The partition that holds the slot.
    pub partition: PartitionId,
    /// The namespace's name.
    pub name: Arc<str>,
}

/// Builds a command for the meta partition, without a session.
pub fn meta_command(change: Change) -> Command {
    Command {
        principal: request::principal(),
        slot: u32::from(Slot::PARTITION.0),
        body: Some(Body::Meta(Box::new(MetaCommand { change: Some(change) }))),
        ..Command::default()
    }
}

/// Builds a command for a key space, on behalf of the current request's principal.
pub fn command(space: &KeySpace, body: Body) -> Command {
    Command {
        principal: request::principal(),
        slot: u32::from(space.slot.0),
        namespace: space.id.0,
        body: Some(body),
        ..Command::default()
    }
}
