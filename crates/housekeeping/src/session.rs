//! Expires client sessions that have been idle for longer than their TTL.

use machine::command::{Body, SessionExpire};
use machine::record::session;
use machine::{Command, View, ViewError};
use types::limits::SESSION_TTL_MS;

use crate::internal_command;

/// Returns an expiry command for each key space that has idle sessions.
pub(crate) fn expiries(view: &dyn View, clock_ms: u64) -> Result<Vec<Command>, ViewError> {
    let Some(idle_since_ms) = clock_ms.checked_sub(SESSION_TTL_MS) else {
        return Ok(Vec::new());
    };
    let spaces = session::spaces_with_idle_sessions(view, idle_since_ms)?;
    let expire = |space| internal_command(space, Body::SessionExpire(SessionExpire { idle_since_ms }));
    Ok(spaces.into_iter().map(expire).collect())
}
