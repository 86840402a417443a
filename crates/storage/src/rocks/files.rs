//! File system helpers. Those that must survive a power failure state what they make durable.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use holdfast_file::WriteOptions;

use super::throttle::Throttle;
use crate::{corrupt, seal};

/// Makes the directory entries of `dir` durable.
pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Starts asynchronous writeback of `file`. This guarantees nothing: the caller must still sync, and that
/// sync reports any error. Without it, the final sync would write all dirty pages in one burst and stall log
/// syncs.
pub(super) fn start_writeback(file: &File) {
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
    // SAFETY: the call takes no pointers, and the descriptor stays open while `file` is borrowed.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE);
    }
}

/// Creates `dir` and its ancestors, and syncs every directory from `dir` up to `root`.
pub(super) fn create_dir(root: &Path, dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let mut at = Some(dir);
    while let Some(path) = at.filter(|path| path.starts_with(root)) {
        sync_dir(path)?;
        at = path.parent();
    }
    Ok(())
}

/// Atomically and durably replaces a small checksummed file.
pub(super) fn write_sealed(path: &Path, content: &[u8]) -> io::Result<()> {
    holdfast_file::replace(path, seal::sealed(content), WriteOptions::default())
}

/// Reads a file written by [`write_sealed`]. Returns `None` if it does not exist.
pub(super) fn read_sealed(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    match seal::unseal(&bytes) {
        Some(content) => Ok(Some(content.to_vec())),
        None => Err(corrupt(format!("{} fails its checksum", path.display()))),
    }
}

/// Removes a directory recursively if it exists.
pub(super) fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Like [`remove_dir`], but file by file and throttled. On a file system that issues discards, every sync
/// waits for them.
pub(super) fn remove_dir_throttled(dir: &Path) -> io::Result<()> {
    let mut throttle = Throttle::new();
    for name in names(dir)? {
        let path = dir.join(name);
        // On failure, `remove_dir` below retries the file and reports the error.
        if let Ok(found) = fs::metadata(&path)
            && fs::remove_file(&path).is_ok()
        {
            throttle.consume(found.len());
        }
    }
    remove_dir(dir)
}

/// Returns the free space on the file system that holds `dir`.
pub(super) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Lists the names in `dir`, sorted. Empty if `dir` does not exist.
pub(super) fn names(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut names = Vec::new();
    for entry in entries {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_paths_are_ignored_and_other_errors_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("nothing");
        let file = dir.path().join("file");
        assert_eq!(names(&missing).unwrap(), Vec::<String>::new());
        assert_eq!(read_sealed(&missing).unwrap(), None);
        remove_dir(&missing).unwrap();
        write_sealed(&file, b"content").unwrap();
        assert_eq!(read_sealed(&file).unwrap().as_deref(), Some(&b"content"[..]));
        assert_eq!(names(dir.path()).unwrap(), ["file"]);
        assert!(names(&file).is_err() && remove_dir(&file).is_err() && read_sealed(dir.path()).is_err());
    }
}
