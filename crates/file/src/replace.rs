//! Replaces a file atomically: writes a temporary file beside it, syncs that, renames it, and syncs the directory.
//!
//! A reader sees the old content or the new one. Each call has its own temporary file, so concurrent writers do not
//! mix their content. A failed call removes it; a crash leaves it behind, for [`remove_temporaries`].

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::Path;

const TEMPORARY_PREFIX: &str = ".holdfast-";
const TEMPORARY_SUFFIX: &str = ".tmp";

/// The properties of the file that [`replace`] writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteOptions {
    /// The permissions, whatever the umask is. By default, those of any new file.
    pub mode: Option<u32>,
    /// The uid and the gid. By default, those of the process.
    pub owner: Option<(u32, u32)>,
    /// Skips both syncs, for a file that need not survive a power failure.
    pub skip_sync: bool,
}

impl WriteOptions {
    /// A durable file with these permissions.
    pub fn with_mode(mode: u32) -> WriteOptions {
        WriteOptions {
            mode: Some(mode),
            ..WriteOptions::default()
        }
    }
}

/// Creates or replaces a file atomically. A symbolic link at `path` is replaced, not followed.
pub fn replace(path: &Path, content: impl AsRef<[u8]>, options: WriteOptions) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    let initial_mode = if options.mode.is_some() { 0o600 } else { 0o666 };
    let temporary = tempfile::Builder::new()
        .prefix(TEMPORARY_PREFIX)
        .suffix(TEMPORARY_SUFFIX)
        .permissions(Permissions::from_mode(initial_mode))
        .tempfile_in(directory)?;
    let mut file = temporary.as_file();
    file.write_all(content.as_ref())?;
    // The mode comes first, because only a file's owner may change it.
    if let Some(mode) = options.mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    if let Some((uid, gid)) = options.owner {
        fchown(file, Some(uid), Some(gid))?;
    }
    if !options.skip_sync {
        file.sync_all()?;
    }
    temporary.persist(&path)?;
    if !options.skip_sync {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Whether a file's name is that of a temporary file of [`replace`].
pub fn is_temporary(name: &str) -> bool {
    name.starts_with(TEMPORARY_PREFIX) && name.ends_with(TEMPORARY_SUFFIX)
}

/// Removes what interrupted calls of [`replace`] have left in a directory, as far as it can. A call that is still running
/// there would fail.
pub fn remove_temporaries(directory: &Path) {
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_temporary) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn replaces_a_link_and_sets_the_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("a"), dir.path().join("b"));
        replace(&other, "kept", WriteOptions::default()).unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        for mode in [0o400, 0o666] {
            replace(&path, mode.to_string(), WriteOptions::with_mode(mode)).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), mode.to_string());
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
        }
        assert_eq!(fs::read_to_string(&other).unwrap(), "kept");
    }

    #[test]
    fn failure_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        fs::create_dir(&path).unwrap();
        replace(&path, "text", WriteOptions::default()).unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn concurrent_writers_leave_whole_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = &dir.path().join("a");
        let options = WriteOptions {
            skip_sync: true,
            ..WriteOptions::default()
        };
        std::thread::scope(|scope| {
            for byte in [1u8, 2] {
                scope.spawn(move || {
                    for _ in 0..100 {
                        replace(path, [byte; 4096], options).unwrap();
                        let content = fs::read(path).unwrap();
                        assert!(content == [1; 4096] || content == [2; 4096]);
                    }
                });
            }
        });
    }
}
