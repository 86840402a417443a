//! The snapshot repository: uploads, lists, downloads, verifies and garbage-collects partition snapshots in
//! an object store or a directory. This crate is the work of a single node; `planner` decides which node
//! snapshots which partition, and when.
//!
//! Start with `names` (the repository layout) and `intent` (the protocol that keeps uploads and garbage
//! collection safe). `docs/design/snapshots.md` has the overall design. `backup` stores the data of services in
//! the same repository, and [`log_archive`] the Raft logs between snapshots.
//!
//! Client requests never wait for this crate, because the repository may be unavailable for days. A node's
//! clock never decides what may be deleted, and a data file or manifest is never overwritten with other data.

mod aimd;
mod backup;
mod catalog;
mod classify;
mod config;
mod credentials;
mod duty_cycle;
mod encryption;
pub mod envelope;
mod error;
mod export;
mod fetch;
mod hash;
mod intent;
pub mod log_archive;
mod manifest;
mod names;
mod permit;
mod redact;
mod repository;
mod response;
mod retention;
mod retry;
mod scheduler;
mod set;
mod stage;
mod sweep;
mod temp_file;
#[cfg(test)]
mod testing;
mod upload;
mod verify;

pub use aimd::{AimdLimiter, LoadSample};
pub use backup::{
    Archive, BackupManifest, BackupName, BackupPart, BackupSource, Chunk, ChunkSummary, ChunkWriter,
    NewChunk, PartId, PartReader, PartWriter,
};
pub use catalog::{CatalogEntry, InlineManifest, NewestSet};
pub use config::Config;
pub use credentials::StoredCredentials;
pub use duty_cycle::DutyCycle;
pub use encryption::Keys;
pub use error::{Cause, Error};
pub use fetch::{Download, Sink, Throttle};
pub use hash::{Hash, HashCache, Hasher};
pub use manifest::{CondemnedList, File, Intent, Manifest, Revision, SetManifest, SetMember};
pub use names::{FileId, SetId, SnapshotId};
pub use permit::{Permit, PermitBounds, PermitStats, Permits, Priority, QueuePosition};
pub use repository::{Repository, RequestCounts, Store};
pub use retention::{Retention, RetentionCandidate};
pub use scheduler::Scheduler;
pub use set::SetIntent;
pub use stage::Stage;
pub use sweep::SweepReport;
pub use upload::{Progress, ProgressListener, Upload, UploadResult};
pub use verify::VerifyReport;
