//! Removes the records of slots that have moved away, or whose move here was aborted.

use machine::command::{Body, TransferClear, TransferCommand, TransferStep};
use machine::record::{Space, ownership};
use machine::{Command, View, ViewError};

use super::internal_command;

/// Returns the next step, if any such records remain.
pub(crate) fn clear_step(view: &dyn View, is_throttled: bool) -> Result<Option<Command>, ViewError> {
    let clear = TransferCommand {
        epoch: 0,
        step: Some(TransferStep::Clear(TransferClear { is_throttled })),
    };
    let remaining = ownership::read(view)?.clear_from;
    Ok(remaining.map(|_| internal_command(Space::PARTITION, Body::Transfer(clear))))
}
