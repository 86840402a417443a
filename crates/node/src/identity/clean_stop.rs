//! The record of a node's last clean stop.

use super::file::Record;
use super::{DataDir, IdentityError};

const NAME: &str = "stopped";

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

    /// Forgets what was recorded about a log that is being replaced.
    pub(crate) fn forget_log(&self) -> Result<(), IdentityError> {
        self.remove(NAME)?;
        self.remove("log-made")
    }
}
