//! The production stores: one RocksDB for the log of all replicas, and one per replica for its state.
//!
//! They must never acknowledge a write earlier than the write order in the crate documentation allows, and
//! never return data that failed a checksum.

mod blobs;
mod checkpoint;
mod codec;
mod compaction_throttle;
mod counters;
mod database;
mod disk;
mod files;
mod generation;
mod history;
mod load;
mod log;
mod mirror;
mod open;
mod options;
mod reader;
mod reclaim;
mod record_cache;
mod state;
pub mod tail;
mod throttle;
mod value_cache;
mod writer;

#[cfg(test)]
mod tests;

pub use disk::DirDisk;
pub use log::Log;
pub use open::Partitions;
pub use open::read_only::{ReadOnlyLog, ReadOnlyState};
pub use options::{FailPoint, FailPointHook, LOG_FILES, Options, STATE_FILES};
