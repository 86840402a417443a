//! The state machine's read interface: an ordered map of records at one point in time. `storage` implements
//! it.

use std::ops::ControlFlow;

use bytes::Bytes;

/// A failure to read the records. This is never a rejection of a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot read the partition's records: {text}")]
pub struct ViewError {
    text: String,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Inconsistent,
    Io,
    Corrupt,
}

impl ViewError {
    /// The records are logically inconsistent or cannot be decoded. Other replicas may have the same problem.
    pub fn new(text: impl Into<String>) -> ViewError {
        ViewError {
            text: text.into(),
            kind: Kind::Inconsistent,
        }
    }

    /// An I/O error prevented the read. Only a store returns this.
    pub fn io(text: impl Into<String>) -> ViewError {
        ViewError {
            text: text.into(),
            kind: Kind::Io,
        }
    }

    /// The stored bytes differ from what was written. Only a store returns this.
    pub fn corrupt(text: impl Into<String>) -> ViewError {
        ViewError {
            text: text.into(),
            kind: Kind::Corrupt,
        }
    }

    /// Whether this replica is known to be corrupt, in which case another replica may be intact.
    pub fn is_corruption(&self) -> bool {
        self.kind == Kind::Corrupt
    }

    /// Whether the read failed with an I/O error, in which case the stored data may be intact.
    pub fn is_io(&self) -> bool {
        self.kind == Kind::Io
    }
}

/// A failure to apply a batch. The node stops serving the partition, because continuing would let replicas
/// diverge.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The records could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// The log or the state requires a newer build.
    #[error("this build cannot apply the log: {0}; upgrade the node")]
    Unsupported(String),
}

/// The callback of [`View::scan`], called with each key and value. `Break` ends the scan.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Read access to records, ordered bytewise by key.
pub trait View {
    /// The value stored under `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError>;

    /// Like [`View::get`], for the record of the revision log that a head in this view refers to. A store may answer
    /// from a cache that does not know about deletions.
    fn get_live_event(&self, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.get(key)
    }

    /// Calls `visit` for each record with `from <= key < to`, ascending, or descending if `reverse`.
    fn scan(&self, from: &[u8], to: &[u8], reverse: bool, visit: Visit<'_>) -> Result<(), ViewError>;

    /// A view of the same records for a thread that must not block, if the store has one. It fails instead of scanning
    /// many records or waiting for the disk. Its errors say nothing about the records: repeat the read on `self`.
    fn bounded(&self) -> Option<Box<dyn View + '_>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::ViewError;

    #[test]
    fn error_kinds_are_distinguished() {
        assert!(ViewError::corrupt("a block").is_corruption());
        assert!(ViewError::io("a disk").is_io());
        let inconsistent = ViewError::new("a record");
        assert!(!inconsistent.is_corruption() && !inconsistent.is_io());
        let message = ViewError::corrupt("a block").to_string();
        assert_eq!(message, "cannot read the partition's records: a block");
    }
}
