//! Tracks the data directories that instances have written to, and notices when one is erased.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

/// The file that stands for an instance's data.
const DATA_FILE: &str = "contents";

/// A data directory, from the first write to its erasure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// The name of its host.
    pub host: String,
    /// The name of its service.
    pub service: String,
    /// The id of the instance that created it.
    pub id: u64,
    /// When an instance last started in it, in nanoseconds since the start of the history.
    pub used_ns: u64,
    /// When its data was found missing.
    pub erased_ns: Option<u64>,
    /// How much more time has passed for the controllers between the two.
    #[serde(default)]
    pub gained_ns: u64,
}

/// The data directories of all hosts.
#[derive(Default)]
pub struct Directories {
    /// See [`crate::ClientContext::clock_lead_ms`].
    pub clock_lead_ms: Arc<AtomicU64>,
    /// Each with the lead at its last use.
    existing: BTreeMap<PathBuf, (Directory, u64)>,
    erased: Vec<Directory>,
}

impl Directories {
    /// Writes data to `path`, which is `.../SPACE-ID/data`.
    pub fn write(&mut self, path: &Path, host: &str, service: &str, now_ns: u64) -> io::Result<()> {
        // Otherwise the write would hide an erasure since the last scan.
        self.scan(now_ns);
        let home = path.parent().and_then(Path::file_name).unwrap_or_default();
        let id = home
            .to_str()
            .and_then(|name| name.split_once('-')?.1.parse().ok());
        let directory = Directory {
            host: host.to_owned(),
            service: service.to_owned(),
            id: id.ok_or_else(|| io::Error::other(format!("unexpected data directory {path:?}")))?,
            used_ns: now_ns,
            erased_ns: None,
            gained_ns: 0,
        };
        std::fs::write(path.join(DATA_FILE), service)?;
        self.existing.insert(
            path.to_owned(),
            (directory, self.clock_lead_ms.load(Ordering::Relaxed)),
        );
        Ok(())
    }

    /// Records the erasure of each directory whose data is missing.
    pub fn scan(&mut self, now_ns: u64) {
        let missing = self
            .existing
            .extract_if(.., |path, _| !path.join(DATA_FILE).exists());
        self.erased
            .extend(missing.map(|(_, (directory, lead_ms))| Directory {
                erased_ns: Some(now_ns),
                gained_ns: (self.clock_lead_ms.load(Ordering::Relaxed) - lead_ms) * 1_000_000,
                ..directory
            }));
    }

    /// Returns the erased and the existing directories.
    pub fn all(&self) -> Vec<Directory> {
        self.erased
            .iter()
            .chain(self.existing.values().map(|(directory, _)| directory))
            .cloned()
            .collect()
    }
}
