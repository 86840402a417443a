//! Snapshots of partitions in a repository that any machine can read: publishing, finding, fetching, checking, sweeping.
//! Who takes a snapshot, when, and of what is decided elsewhere; here is what one node does then.
//!
//! Start reading at `names` (what is in a repository) and `claim` (the write order that keeps it whole). Serving never
//! waits for anything here: the repository may be gone for days.
//!
//! Never uses a node's clock to decide what may be removed, and never overwrites a data file or a manifest.

mod adapt;
mod catalog;
mod claim;
mod config;
mod error;
mod export;
mod fetch;
mod folder;
mod hash;
mod manifest;
mod names;
mod pace;
mod permit;
mod repository;
mod retention;
mod retry;
mod scheduler;
pub mod seal;
mod set;
mod stage;
mod sweep;
#[cfg(test)]
mod testing;
mod upload;
mod verify;

pub use adapt::{Adapt, Load};
pub use catalog::{Found, Whole};
pub use config::Config;
pub use error::{Cause, Error};
pub use fetch::{Download, Sink, Throttle};
pub use hash::{Hash, HashCache, Hasher};
pub use manifest::{Condemned, File, Intent, Manifest, Member, Revision, SetManifest};
pub use names::{FileId, SetId, SnapshotId};
pub use pace::Pace;
pub use permit::{Bounds, Permit, Permits, Standing, Turn, Urgency};
pub use repository::{Counts, Repository, Store};
pub use retention::{Kept, Retention};
pub use scheduler::Scheduler;
pub use set::Announced;
pub use stage::Stage;
pub use sweep::Swept;
pub use upload::{Listener, Progress, Upload, Uploaded};
pub use verify::Verified;
