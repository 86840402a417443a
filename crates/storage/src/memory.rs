//! In-memory equivalents of the RocksDB stores that model what survives a crash.
//!
//! They use no threads and no clock. The simulator decides when a sync happens, whether it fails, and how
//! much of the unsynced tail survives.
//!
//! ```text
//! log     current contents = synced image + unsynced operations, in order
//! state   current contents = durable image + unflushed commits, in order
//! crash   keeps a prefix of each tail; the last log append may be torn between two records
//! ```

mod at_rest;
mod disk;
mod files;
mod log;
mod state;

#[cfg(test)]
mod tests;

pub use at_rest::DiskCopy;
pub use disk::{Chooser, MemoryDisk};
