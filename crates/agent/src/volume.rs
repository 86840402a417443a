//! File system operations on an instance's directory. All of them block, and none follows a symbolic link,
//! because the instance controls the directory's content.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Name of the data directory within an instance's directory.
pub const DATA: &str = "data";
/// Name of the directory that holds an image's volumes, beside the data directory.
pub const IMAGE_VOLUMES: &str = "image-volumes";

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// The permissions that the owner needs to empty a directory.
const OWNER_ACCESS: u32 = 0o700;

/// Returns the disk usage of an instance's data, or `None` if its directory no longer exists.
pub fn disk_usage(home: &Path) -> Option<u64> {
    if fs::symlink_metadata(home).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return None;
    }
    let mut bytes = 0;
    for root in [DATA, IMAGE_VOLUMES].map(|name| home.join(name)) {
        walk(&root, |path, metadata| {
            if path != root {
                bytes += metadata.blocks() * BLOCK_BYTES;
            }
        });
    }
    Some(bytes)
}

/// Removes an instance's directory, including its log, if it holds no data. Returns whether it is gone.
pub fn remove_if_empty(home: &Path) -> io::Result<bool> {
    for name in [IMAGE_VOLUMES, DATA] {
        // The kernel decides what is empty. It also refuses a symbolic link or a mount point.
        if fs::remove_dir(home.join(name)).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            return Ok(false);
        }
    }
    erase(home).map(|()| true)
}

/// Removes a directory with all its content, if it exists.
pub fn erase(path: &Path) -> io::Result<()> {
    let remove = || match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    };
    remove().or_else(|_| {
        // Some programs make their directories read-only, such as Go with its module cache.
        walk(path, |path, metadata| {
            if metadata.is_dir() && metadata.mode() & OWNER_ACCESS != OWNER_ACCESS {
                // If this fails, so does the second attempt.
                let _ = fs::set_permissions(path, Permissions::from_mode(OWNER_ACCESS));
            }
        });
        remove()
    })
}

/// Visits `root` and everything below it, each directory before its content. Skips what cannot be read.
pub fn walk(root: &Path, mut visit: impl FnMut(&Path, &Metadata)) {
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else {
            continue;
        };
        visit(&path, &metadata);
        if metadata.is_dir() {
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            pending.extend(entries.map(|entry| entry.path()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn symbolic_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("home");
        let outside = dir.path().join("outside");
        let locked = home.join("data/locked");
        fs::create_dir_all(&locked).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("large"), vec![1; 4 << 20]).unwrap();
        fs::write(locked.join("small"), vec![1; 10_000]).unwrap();
        symlink(&outside, locked.join("link")).unwrap();
        fs::set_permissions(&locked, Permissions::from_mode(0o500)).unwrap();
        let bytes = disk_usage(&home).unwrap();
        assert!((1..1 << 20).contains(&bytes), "{bytes}");
        erase(&home).unwrap();
        assert_eq!(disk_usage(&home), None);
        assert!(outside.join("large").exists());
        erase(&home).expect("erasing is idempotent");
    }

    #[test]
    fn only_a_directory_without_data_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().join("home");
        fs::create_dir_all(home.join("data/nested")).unwrap();
        fs::write(home.join("log"), "output").unwrap();
        assert!(!remove_if_empty(&home).unwrap());
        fs::remove_dir_all(home.join(DATA)).unwrap();
        symlink(dir.path().join("unmounted"), home.join(DATA)).unwrap();
        assert!(!remove_if_empty(&home).unwrap(), "the data may be elsewhere");
        fs::remove_file(home.join(DATA)).unwrap();
        fs::create_dir(home.join(DATA)).unwrap();
        fs::create_dir_all(home.join(IMAGE_VOLUMES).join("kept")).unwrap();
        assert!(!remove_if_empty(&home).unwrap() && home.join(DATA).exists());
        fs::remove_dir_all(home.join(IMAGE_VOLUMES)).unwrap();
        assert!(remove_if_empty(&home).unwrap() && !home.exists());
    }
}
