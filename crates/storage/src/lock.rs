//! An advisory lock that limits a data directory to one process.

use std::fs::{File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// An exclusive lock on a directory, released on drop.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
    path: PathBuf,
}

impl DirLock {
    /// Locks `dir/LOCK`, creating both if needed. `ResourceBusy` if another process holds it.
    pub fn acquire(dir: &Path) -> io::Result<DirLock> {
        create_dir(dir)?;
        let path = dir.join("LOCK");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)?;
        match file.try_lock() {
            Ok(()) => Ok(DirLock { _file: file, path }),
            Err(TryLockError::WouldBlock) => Err(in_use(dir)),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Returns the path of the lock file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Creates `dir` and its missing ancestors, and syncs the new directory entries so that they survive a power
/// failure. Makes it private, also if it exists.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    let parents = parents_of_missing(dir);
    std::fs::create_dir_all(dir)?;
    make_private(dir)?;
    parents
        .iter()
        .try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Closes a directory to other users, unless it is meant to be shared, like `/tmp`, or is another user's, like some mounted
/// volumes. The directories below it are private in either case.
fn make_private(dir: &Path) -> io::Result<()> {
    const STICKY: u32 = 0o1000;
    const GROUP_AND_OTHERS: u32 = 0o077;
    let mode = dir.metadata()?.permissions().mode();
    if mode & STICKY != 0 || mode & GROUP_AND_OTHERS == 0 {
        return Ok(());
    }
    match std::fs::set_permissions(dir, Permissions::from_mode(mode & !GROUP_AND_OTHERS)) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Returns the parent of each directory that has to be created, innermost first.
fn parents_of_missing(dir: &Path) -> Vec<&Path> {
    let missing = dir.ancestors().take_while(|path| !path.exists());
    let parents = missing.filter_map(Path::parent);
    parents
        .map(|parent| {
            if parent.as_os_str().is_empty() {
                Path::new(".")
            } else {
                parent
            }
        })
        .collect()
}

/// Returns the error for a directory that another process has open. Also replaces RocksDB's own lock error.
pub(crate) fn in_use(dir: &Path) -> io::Error {
    let text = format!(
        "{} is in use by another holdfast process; stop that process first",
        dir.display()
    );
    io::Error::new(io::ErrorKind::ResourceBusy, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parents_of_new_directories_are_synced() {
        let root = tempfile::tempdir().unwrap();
        let at = root.path();
        let dir = root.path().join("a/b/c");
        assert_eq!(
            parents_of_missing(&dir),
            [at.join("a/b"), at.join("a"), at.to_owned()]
        );
        create_dir(&dir).unwrap();
        assert!(dir.is_dir());
        assert!(parents_of_missing(&dir).is_empty());
        assert_eq!(parents_of_missing(Path::new("not-there")), [Path::new(".")]);
        assert_eq!(parents_of_missing(Path::new("not-there/b")).len(), 2);
    }

    #[test]
    fn second_lock_fails_and_names_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let held = DirLock::acquire(dir.path()).unwrap();
        let error = DirLock::acquire(dir.path()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ResourceBusy);
        assert!(error.to_string().contains(&dir.path().display().to_string()));
        drop(held);
        DirLock::acquire(dir.path()).unwrap();
    }
}
