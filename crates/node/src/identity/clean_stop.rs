//! What a node records about its log for its next start: a clean stop, or that the directory is an older copy.

use super::file::Record;
use super::repair::skipped_boots;
use super::{DataDir, IdentityError};

const NAME: &str = "stopped";
const OUTDATED: &str = "outdated";

impl DataDir {
    /// The log's [sequence number](storage::LogStore::sequence) at the last clean stop, or 0 if there was none.
    pub(crate) fn log_sequence_at_clean_stop(&self) -> Result<u64, IdentityError> {
        self.read(NAME)?.map_or(Ok(0), |record| record.number("log", 10))
    }

    pub(crate) fn record_clean_stop(&self, log_sequence: u64) -> Result<(), IdentityError> {
        let mut record = Record::new(NAME);
        record.set("log", log_sequence);
        self.write(NAME, &record)
    }

    /// Makes the next start replace the log. Peers may then accept this node again, so its boot counter jumps past theirs.
    pub(crate) fn mark_outdated(&self, boots: u64, wall_ms: u64) -> Result<(), IdentityError> {
        self.write(OUTDATED, &Record::new(OUTDATED))?;
        self.set_boots(skipped_boots(boots, wall_ms))
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.exists(OUTDATED)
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
