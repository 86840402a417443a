//! Applies the rest of a stopped replica's log to its flushed state, in memory.
//!
//! The whole log is applied, including the entries after the commit index. A follower learns of a commit only
//! later, so such an entry may have been acknowledged. If it was not, its client saw a timeout or no response,
//! and must allow for either outcome.

use std::io;

use machine::overlay::Overlay;
use machine::{ApplyError, Batch, LogPosition, ViewError};
use proto::peer::{self, entry::Payload};
use raft::convert::decode;
use storage::AppliedPosition;
use storage::rocks::ReadOnlyLog;
use types::ReplicaId;

/// Orders log ids by how up to date a log that ends with them is.
pub(super) fn rank(id: &peer::LogId) -> (u64, u64, u64) {
    (id.term, id.replica, id.index)
}

/// How far a replica was replayed.
#[derive(Clone, Default)]
pub(super) struct Replay {
    /// The last entry that the records include. `None` for a replica that never received one.
    pub(super) last: Option<peer::LogId>,
    /// The last of those that is known to be committed.
    pub(super) committed: Option<peer::LogId>,
    /// Number of entries that came from the log.
    pub(super) entries: u64,
    /// Number of those that the replica did not know to be committed.
    pub(super) unconfirmed: u64,
    /// The last membership that is known to be committed, and all later ones.
    pub(super) memberships: Vec<peer::Membership>,
    /// The corruption at which the replay stopped early.
    pub(super) corruption: Option<String>,
}

impl Replay {
    /// Starts at the position of a flushed state.
    pub(super) fn new(applied: Option<AppliedPosition>) -> io::Result<Replay> {
        let Some(applied) = applied else {
            return Ok(Replay::default());
        };
        let stored: peer::StoredMembership = decode("membership", applied.membership)?;
        let last = Some(decode("log id", applied.log_id)?);
        Ok(Replay {
            last,
            committed: last,
            memberships: stored.membership.into_iter().collect(),
            ..Replay::default()
        })
    }

    /// Applies the entries that follow the current position to `records`. Fails with `InvalidData` if the
    /// records are corrupt.
    pub(super) fn run(
        &mut self,
        log: &ReadOnlyLog,
        replica: ReplicaId,
        records: &Overlay<'_>,
    ) -> io::Result<()> {
        // A state from a leader's checkpoint supersedes what an earlier leader left in the log.
        if let Some(last) = self.last
            && let Ok(Some(entry)) = log.entry(replica, last.index)
            && decode::<peer::Entry>("entry", entry)?.log_id != Some(last)
        {
            return Ok(());
        }
        let committed = log
            .committed(replica)
            .and_then(|id| decode::<peer::LogId>("log id", id).ok());
        loop {
            let (id, payload) = match self.next_entry(log, replica) {
                Ok(Some(entry)) => entry,
                Ok(None) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    self.corruption = Some(error.to_string());
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            let is_committed = committed.is_some_and(|committed| id.index <= committed.index);
            match payload {
                Payload::Blank(_) => {}
                Payload::Normal(batch) => apply(records, &id, &decode("batch", batch)?)?,
                Payload::Membership(membership) if is_committed => self.memberships = vec![membership],
                Payload::Membership(membership) => self.memberships.push(membership),
            }
            self.last = Some(id);
            if is_committed {
                self.committed = Some(id);
            }
            self.entries += 1;
            self.unconfirmed += u64::from(!is_committed);
        }
    }

    fn next_entry(
        &self,
        log: &ReadOnlyLog,
        replica: ReplicaId,
    ) -> io::Result<Option<(peer::LogId, Payload)>> {
        let index = self.last.map_or(0, |last| last.index + 1);
        let Some(entry) = log.entry(replica, index)? else {
            return match log.last_index(replica)? {
                Some(last) if last > index => {
                    let text = format!("log entry {index} is missing, but the log ends at {last}");
                    Err(io::Error::new(io::ErrorKind::InvalidData, text))
                }
                Some(_) | None => Ok(None),
            };
        };
        let peer::Entry {
            log_id: Some(id),
            payload: Some(payload),
        } = decode("entry", entry)?
        else {
            let text = format!("log entry {index} needs a newer version of Holdfast");
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        };
        Ok(Some((id, payload)))
    }
}

pub(super) fn apply(records: &Overlay<'_>, id: &peer::LogId, batch: &Batch) -> io::Result<()> {
    let position = LogPosition {
        term: id.term,
        index: id.index,
    };
    let outcome = state_machine::MACHINE
        .apply(records, position, batch)
        .map_err(|error| match error {
            ApplyError::View(error) => view_error(error),
            unsupported @ ApplyError::Unsupported(_) => {
                io::Error::new(io::ErrorKind::Unsupported, unsupported)
            }
        })?;
    for change in outcome.changes {
        let written = match change.value {
            Some(value) => records.put(change.key, value),
            None => records.remove(change.key),
        };
        written.map_err(view_error)?;
    }
    Ok(())
}

/// Maps everything except an I/O error to `InvalidData`, since another replica may be intact.
pub(super) fn view_error(error: ViewError) -> io::Error {
    if error.is_io() {
        io::Error::other(error)
    } else {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}
