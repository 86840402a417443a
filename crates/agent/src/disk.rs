//! Tells a full disk from other failures. A full disk rejects a start, so that a controller tries another host and
//! does not blame the version.

use std::io;
use std::path::Path;

/// The free space and inodes below which no start is attempted. The agent's own files might still fit, and the program
/// would then fail in its place.
const MIN_FREE_BYTES: u64 = 1024 * 1024;
const MIN_FREE_INODES: u64 = 16;

/// Why a host could not be prepared for a start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrepareError {
    /// The host lacks disk space.
    #[error("the host's disk is full: {0}")]
    DiskFull(String),
    /// Another host would probably fail too.
    #[error("{0}")]
    Failed(String),
}

impl PrepareError {
    /// Describes a failed file operation.
    pub fn io(operation: &str, path: &Path, error: io::Error) -> PrepareError {
        let is_full = is_full_error(&error);
        let text = format!("cannot {operation} {}: {error}", path.display());
        if is_full {
            PrepareError::DiskFull(text)
        } else {
            PrepareError::Failed(text)
        }
    }

    /// Says what was being prepared.
    pub fn context(self, subject: &str) -> PrepareError {
        match self {
            PrepareError::DiskFull(text) => PrepareError::DiskFull(format!("{subject}: {text}")),
            PrepareError::Failed(text) => PrepareError::Failed(format!("{subject}: {text}")),
        }
    }
}

impl From<io::Error> for PrepareError {
    fn from(error: io::Error) -> PrepareError {
        if is_full_error(&error) {
            PrepareError::DiskFull(error.to_string())
        } else {
            PrepareError::Failed(error.to_string())
        }
    }
}

pub fn is_full_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// The part of a disk that no instance may fill: a tenth, up to 2 GiB.
pub fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 10).min(2 << 30)
}

/// The bytes that any user can still write to the file system that has or will have `path`, and its size.
pub fn space(path: &Path) -> Option<(u64, u64)> {
    let disk = path.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    Some((
        disk.f_bavail.saturating_mul(disk.f_frsize),
        disk.f_blocks.saturating_mul(disk.f_frsize),
    ))
}

/// Fails if `bytes` more would fill the file system that has or will have `path`. One that reports no size passes.
/// Blocks.
pub fn require_space(path: &Path, bytes: u64) -> Result<(), PrepareError> {
    let mut existing = path
        .ancestors()
        .filter_map(|dir| Some((dir, rustix::fs::statvfs(dir).ok()?)));
    let Some((dir, disk)) = existing.next().filter(|(_, disk)| disk.f_blocks > 0) else {
        return Ok(());
    };
    let is_root = rustix::process::geteuid().is_root();
    let blocks = if is_root { disk.f_bfree } else { disk.f_bavail };
    let free = blocks.saturating_mul(disk.f_frsize);
    let needed = bytes.saturating_add(MIN_FREE_BYTES);
    let dir = dir.display();
    if free < needed {
        return Err(PrepareError::DiskFull(format!(
            "{dir} has {free} bytes free, and {needed} are needed"
        )));
    }
    if disk.f_files > 0 && disk.f_ffree < MIN_FREE_INODES {
        return Err(PrepareError::DiskFull(format!(
            "{dir} has {} inodes free",
            disk.f_ffree
        )));
    }
    Ok(())
}
