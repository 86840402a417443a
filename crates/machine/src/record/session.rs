//! Session records of the native API: which of a client's writes were executed, and their replies.
//!
//! Replies are cached for the latest [`REPLY_WINDOW`] sequence numbers. Within the window, a number without a
//! reply was never executed. Below the window the outcome is unknown, so the write is rejected. See
//! `apply::session` for the protocol.

use std::ops::ControlFlow;

use super::key::{self, Kind};
use super::{Space, decode, state};
use crate::outcome::Reply;
use crate::view::{View, ViewError};

/// Number of sequence numbers per session for which replies are cached.
pub const REPLY_WINDOW: u64 = 32;

/// Granularity of the idle index. A session's index entry changes at most once per unit.
pub const IDLE_UNIT_MS: u64 = 60_000;

/// A client session.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Session {
    /// Highest sequence number executed.
    #[prost(uint64, tag = "1")]
    pub last_seq: u64,
    /// Partition clock at the session's last command.
    #[prost(uint64, tag = "2")]
    pub used_ms: u64,
    /// The session's bucket in the idle index: `used_ms / IDLE_UNIT_MS`.
    #[prost(uint64, tag = "3")]
    pub idle_unit: u64,
    /// [`State::restores`](super::state::State::restores) when the session was opened. If it differs from
    /// the current count, the session belongs to the cluster or the partition that this one was restored from. It still
    /// returns cached replies, but executes no new command.
    #[prost(uint64, tag = "4")]
    pub restores: u64,
}

impl Session {
    /// Whether `seq` is too old to tell if it was executed.
    pub fn is_below_window(&self, seq: u64) -> bool {
        seq.saturating_add(REPLY_WINDOW) <= self.last_seq
    }
}

/// Reads a session by client id.
pub fn read(view: &dyn View, space: Space, client_id: u64) -> Result<Option<Session>, ViewError> {
    let bytes = view.get(&key::number(space, Kind::Session, client_id))?;
    bytes.map(|bytes| decode("a session", bytes)).transpose()
}

/// Reads the cached reply for a sequence number.
pub fn reply(view: &dyn View, space: Space, client_id: u64, seq: u64) -> Result<Option<Reply>, ViewError> {
    let bytes = view.get(&key::numbers(space, Kind::SessionReply, client_id, seq))?;
    bytes.map(|bytes| decode("a session's reply", bytes)).transpose()
}

/// Whether a command with this sequence number would be executed, rather than rejected or served from the
/// cache.
pub fn is_new(view: &dyn View, space: Space, client_id: u64, seq: u64) -> Result<bool, ViewError> {
    let Some(session) = read(view, space, client_id)? else {
        return Ok(false);
    };
    let accepted =
        seq != 0 && !session.is_below_window(seq) && session.restores == state::read(view)?.restores;
    Ok(accepted && reply(view, space, client_id, seq)?.is_none())
}

/// Returns up to `limit` clients whose sessions were last used before `since_ms`.
pub fn idle_clients(
    view: &dyn View,
    space: Space,
    since_ms: u64,
    limit: usize,
) -> Result<Vec<u64>, ViewError> {
    let (from, _) = key::family(space, Kind::SessionIdle);
    let to = key::number(
        space,
        Kind::SessionIdle,
        (since_ms / IDLE_UNIT_MS).saturating_add(1),
    );
    let mut candidates = Vec::new();
    let mut failure = None;
    view.scan(
        &from,
        &to,
        false,
        &mut |key, _| match key::number_at(&key[key::PREFIX_BYTES..], 8) {
            Ok(client_id) => {
                candidates.push(client_id);
                ControlFlow::Continue(())
            }
            Err(error) => {
                failure = Some(error);
                ControlFlow::Break(())
            }
        },
    )?;
    if let Some(error) = failure {
        return Err(error);
    }
    let mut idle = Vec::new();
    for client_id in candidates {
        if idle.len() >= limit {
            break;
        }
        if read(view, space, client_id)?.is_some_and(|session| session.used_ms < since_ms) {
            idle.push(client_id);
        }
    }
    Ok(idle)
}

/// Returns the spaces that have sessions which were idle for `idle_ms` at `clock_ms` on the partition clock, each with
/// the time on its own clock before which they were last used. The leader proposes `SessionExpire` in each.
pub fn spaces_with_idle_sessions(
    view: &dyn View,
    clock_ms: u64,
    idle_ms: u64,
) -> Result<Vec<(Space, u64)>, ViewError> {
    if super::state::read(view)?.sessions == 0 {
        return Ok(Vec::new());
    }
    let mut spaces = super::ownership::served_spaces(view, clock_ms)?;
    spaces.push((Space::PARTITION, clock_ms));
    let mut found = Vec::new();
    for (space, clock_ms) in spaces {
        if let Some(since_ms) = clock_ms.checked_sub(idle_ms)
            && !idle_clients(view, space, since_ms, 1)?.is_empty()
        {
            found.push((space, since_ms));
        }
    }
    Ok(found)
}
