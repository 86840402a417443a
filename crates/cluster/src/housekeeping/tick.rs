//! Logs the partition clock while anything depends on it, so that a new leader starts at most one tick
//! behind.

use machine::command::{Body, Tick};
use machine::record::{Space, lease, snapshot, state};
use machine::{Command, View, ViewError};

use super::internal_command;

/// Time after the last applied batch at which a tick is due, if the partition has leases.
const LEASE_TICK_MS: u64 = 950;
/// The same if it has only sessions, which last many minutes, or snapshot jobs and schedules.
const SESSION_TICK_MS: u64 = 60_000;

/// Returns a tick command if one is due.
pub(crate) fn due(view: &dyn View, clock_ms: u64) -> Result<Option<Command>, ViewError> {
    let state = state::read(view)?;
    let elapsed_ms = clock_ms.saturating_sub(state.clock_ms);
    if elapsed_ms < LEASE_TICK_MS {
        return Ok(None);
    }
    let slow_tick_due = elapsed_ms >= SESSION_TICK_MS && (state.sessions > 0 || snapshot::needs_clock(view)?);
    let needed = slow_tick_due || lease::next_deadline(view)?.is_some();
    Ok(needed.then(|| internal_command(Space::PARTITION, Body::Tick(Tick {}))))
}

/// Whether a partition for which no tick is [`due`] is idle: with any lease, it would have needed one by now.
pub(crate) fn is_idle(view: &dyn View, clock_ms: u64) -> Result<bool, ViewError> {
    Ok(clock_ms.saturating_sub(state::read(view)?.clock_ms) >= LEASE_TICK_MS)
}
