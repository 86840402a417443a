//! The open-file limit: how many clients it allows, and what happens when it is reached.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use types::limits;

/// File descriptors reserved for listeners, controllers, the cache file and the runtime.
const RESERVED_FILES: u64 = 32;
/// Minimum time between two warnings of one kind.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// Returns the number of client connections to allow. Each needs a second descriptor for its instance, so
/// accepting more would leave none to serve them with.
pub fn connection_limit() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let allowed = (files.saturating_sub(RESERVED_FILES) / 2).clamp(1, limits::LB_CONNECTIONS as u64) as usize;
    if allowed < limits::LB_CONNECTIONS {
        tracing::warn!(
            open_files = files,
            connections = allowed,
            "the open file limit restricts client connections; raise it with ulimit -n or LimitNOFILE"
        );
    }
    allowed
}

/// Returns whether the process or the system has run out of file descriptors.
pub fn is_exhausted(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Rate limit for a warning that could otherwise be logged for every connection.
#[derive(Debug, Default)]
pub struct WarningLimiter {
    next_ms: AtomicU64,
}

impl WarningLimiter {
    /// Returns whether the warning should be logged now.
    pub fn allow(&self, now_ms: u64) -> bool {
        let advance = |next_ms| (now_ms >= next_ms).then_some(now_ms + WARNING_INTERVAL_MS);
        self.next_ms.fetch_update(Relaxed, Relaxed, advance).is_ok()
    }
}
