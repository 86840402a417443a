//! Expires client sessions that have been idle for longer than their TTL.

use machine::command::{Body, SessionExpire};
use machine::record::session;
use machine::{Command, View, ViewError};
use types::limits::SESSION_TTL_MS;

use super::internal_command;

/// Returns an expiry command for each key space that has idle sessions.
pub(crate) fn expiries(view: &dyn View, clock_ms: u64) -> Result<Vec<Command>, ViewError> {
    let spaces = session::spaces_with_idle_sessions(view, clock_ms, SESSION_TTL_MS)?;
    let expire = |(space, idle_since_ms)| {
        internal_command(space, Body::SessionExpire(SessionExpire { idle_since_ms }))
    };
    Ok(spaces.into_iter().map(expire).collect())
}
