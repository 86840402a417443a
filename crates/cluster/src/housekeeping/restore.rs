//! Aborts abandoned namespace restores. Compaction steps then delete the partially restored data.

use machine::command::{Body, Restore, RestoreStep};
use machine::outcome::Empty;
use machine::record::kv;
use machine::{Command, View, ViewError};

use super::internal_command;

/// Returns an abort command for each key space whose restore has stopped making progress.
pub(crate) fn abort_abandoned(view: &dyn View, clock_ms: u64) -> Result<Vec<Command>, ViewError> {
    let abandoned = kv::abandoned_restores(view, clock_ms)?;
    let abort = |(space, token)| {
        let restore = Restore {
            token,
            number: 0,
            step: Some(RestoreStep::Abort(Empty {})),
        };
        internal_command(space, Body::Restore(restore))
    };
    Ok(abandoned.into_iter().map(abort).collect())
}
