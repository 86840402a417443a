//! Reads and writes etcd's snapshot files, the format of `etcdctl snapshot save`.
//!
//! A snapshot is a bbolt database followed by its SHA-256. These buckets hold the data:
//!
//! ```text
//! key     revision i64 BE | '_' | sub-revision i64 BE | 't' if deleted  ->  mvccpb.KeyValue
//! lease   id i64 BE                                                     ->  leasepb.Lease
//! meta    "scheduledCompactRev", "finishedCompactRev"                   ->  a revision, as in `key`
//! auth    "authEnabled"                                                 ->  1 or 0
//! authUsers, authRoles    name                                          ->  authpb.User, authpb.Role
//! ```
//!
//! The current revision is not stored. It is that of the last event, or the compact revision if that is higher.
//!
//! [`Snapshot`] turns a file into the steps of an import, and [`Export`] turns a key space into a file. Both
//! hold only a few pages in memory. See `docs/design/restore.md`.

mod auth;
mod bolt;
mod export;
mod import;
mod schema;
#[cfg(test)]
mod tests;

pub use auth::{Auth, Permission, Role, User, UserOptions};
pub use bolt::read::Source;
pub use export::{Chunk, Export};
pub use import::{Snapshot, Steps, Summary};

/// Why a file cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file could not be read.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file has another format.
    #[error("the file is not an etcd snapshot: {0}")]
    NotSnapshot(&'static str),
    /// The file is shorter than its header says.
    #[error("the file is truncated: it has {found} bytes, but its header requires {expected}")]
    Truncated {
        /// The file's size.
        found: u64,
        /// The database's size.
        expected: u64,
    },
    /// The file does not end with a checksum.
    #[error("the file has no checksum: it is truncated, or was copied from a data directory")]
    MissingChecksum,
    /// The checksum does not match, or the contents are inconsistent.
    #[error("the file is corrupt: {0}")]
    Corrupt(String),
    /// The file is intact, but its data exceeds a limit of Holdfast.
    #[error("{0}")]
    TooLarge(String),
}
