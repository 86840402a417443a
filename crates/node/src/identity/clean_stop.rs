//! What a node records about its log for its next start: a clean stop, or that the directory is an older copy.

use super::file::Record;
use super::{DataDir, IdentityError};

const NAME: &str = "stopped";
const OUTDATED: &str = "outdated";
/// More starts than an older copy of a directory is likely to have missed.
const MISSED_BOOTS: u64 = 1 << 20;

/// What a process wrote after it had closed its replicas, all of which were confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CleanStop {
    /// The number of that process's start. Before the first start, it is 0.
    pub(crate) boots: u64,
    /// See [`storage::LogStore::sequence`].
    pub(crate) log_sequence: u64,
}

impl DataDir {
    pub(crate) fn last_clean_stop(&self) -> Result<CleanStop, IdentityError> {
        let Some(record) = self.read(NAME)? else {
            return Ok(CleanStop::default());
        };
        Ok(CleanStop {
            boots: record.number("boots", 10)?,
            log_sequence: record.number("log", 10)?,
        })
    }

    pub(crate) fn record_clean_stop(&self, stop: CleanStop) -> Result<(), IdentityError> {
        let mut record = Record::new(NAME);
        record.set("boots", stop.boots);
        record.set("log", stop.log_sequence);
        self.write(NAME, &record)
    }

    /// Makes the next start replace the log. Peers may then accept this node again, so its boot counter jumps past theirs.
    pub(crate) fn mark_outdated(&self, boots: u64) -> Result<(), IdentityError> {
        self.write(OUTDATED, &Record::new(OUTDATED))?;
        self.set_boots(boots.saturating_add(MISSED_BOOTS))
    }

    pub(crate) fn is_outdated(&self) -> Result<bool, IdentityError> {
        Ok(self.read(OUTDATED)?.is_some())
    }

    /// Must follow the replacement of the log.
    pub(crate) fn clear_outdated(&self) -> Result<(), IdentityError> {
        self.remove(OUTDATED)
    }

    /// Forgets what was recorded about a log that is being replaced.
    pub(crate) fn forget_log(&self) -> Result<(), IdentityError> {
        self.remove(NAME)?;
        self.remove("log-made")
    }
}
