//! A file that lists the controllers, for a process that outlives those that it was configured with.

use crate::pool::lock;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the endpoints in a file for [`Client::following`](crate::Client::following). A missing file has none.
pub fn read_endpoints(file: &Path) -> Vec<String> {
    let text = holdfast_file::read(file).unwrap_or_default();
    text.split_whitespace().map(str::to_owned).collect()
}

pub(crate) struct EndpointFile {
    path: PathBuf,
    last_read: Mutex<Option<Instant>>,
}

impl EndpointFile {
    pub(crate) fn new(path: &Path) -> EndpointFile {
        EndpointFile {
            path: path.to_owned(),
            last_read: Mutex::default(),
        }
    }

    /// Returns the endpoints, unless they were read recently.
    pub(crate) fn read_if_due(&self) -> Option<Vec<String>> {
        let mut last_read = lock(&self.last_read);
        if last_read.is_some_and(|time| time.elapsed() < RELOAD_INTERVAL) {
            return None;
        }
        *last_read = Some(Instant::now());
        Some(read_endpoints(&self.path))
    }
}
