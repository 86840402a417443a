//! File steps that must survive a power cut: each names what it makes durable.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use super::rest::Rests;
use crate::{damaged, seal};

/// Makes the names in `dir` durable.
pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Has the disk begin to write what `file` was given, and does not wait for it. Promises nothing: what fails is told by the sync
/// that must follow. What piled up until then would go all at once, and each sync of the log would wait behind it.
pub(super) fn write_behind(file: &File) {
    #[expect(unsafe_code, reason = "neither the standard library nor rustix has this call")]
    // SAFETY: it takes no memory, and the file is open as long as it is borrowed.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE);
    }
}

/// Creates `dir` and what is above it, durably below `root`.
pub(super) fn create_dir(root: &Path, dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let mut at = Some(dir);
    while let Some(path) = at.filter(|path| path.starts_with(root)) {
        sync_dir(path)?;
        at = path.parent();
    }
    Ok(())
}

/// Writes a small checksummed file so that after a crash it has either the old or the new content.
pub(super) fn write_sealed(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(&seal::sealed(content))?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), sync_dir)
}

/// Reads what [`write_sealed`] wrote; `None` if there is no such file.
pub(super) fn read_sealed(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    match seal::unseal(&bytes) {
        Some(content) => Ok(Some(content.to_vec())),
        None => Err(damaged(format!("{} fails its checksum", path.display()))),
    }
}

/// Removes a directory if it is there.
pub(super) fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// The same, file by file, with rests: a file system that tells the disk what is free makes every sync wait for that.
pub(super) fn remove_dir_slowly(dir: &Path) -> io::Result<()> {
    let mut rests = Rests::new();
    for name in names(dir)? {
        let path = dir.join(name);
        // What stays is tried once more below, and told.
        if let Ok(found) = fs::metadata(&path)
            && fs::remove_file(&path).is_ok()
        {
            rests.after(found.len());
        }
    }
    remove_dir(dir)
}

/// Free bytes of the disk that `dir` is on.
pub(super) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Names in `dir`, sorted; none if it does not exist.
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
    fn what_is_not_there_is_passed_over_and_every_other_failure_is_told() {
        let dir = tempfile::tempdir().unwrap();
        let (nothing, file) = (dir.path().join("nothing"), dir.path().join("file"));
        assert_eq!(names(&nothing).unwrap(), Vec::<String>::new());
        assert_eq!(read_sealed(&nothing).unwrap(), None);
        remove_dir(&nothing).unwrap();
        write_sealed(&file, b"content").unwrap();
        assert_eq!(read_sealed(&file).unwrap().as_deref(), Some(&b"content"[..]));
        assert_eq!(names(dir.path()).unwrap(), ["file"]);
        assert!(names(&file).is_err() && remove_dir(&file).is_err() && read_sealed(dir.path()).is_err());
    }
}
