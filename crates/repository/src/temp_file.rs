//! Atomic file creation in a `file://` repository: write a temporary file, fsync it, and rename it.
//!
//! A file never has its final name before it is complete and synced. The repository's root directory is never
//! created here, because a missing root may mean that its disk is not mounted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

/// Number of temporary names to try. Names can be held by earlier tries that timed out waiting for the disk.
const MAX_TEMP_NAMES: usize = 100;

/// A temporary file, deleted on drop unless it is published.
pub struct TempFile {
    file: File,
    path: PathBuf,
    final_path: PathBuf,
    root: PathBuf,
    published: bool,
}

impl TempFile {
    /// Creates a temporary file for `name` under `root`. It is named `NAME#N` like the object store's own
    /// temporary files, so that a sweep recognizes it after a crash.
    pub fn create(root: &Path, name: &str) -> io::Result<TempFile> {
        let final_path = root.join(name);
        create_parents(root, name)?;
        for number in 1..=MAX_TEMP_NAMES {
            let path = root.join(format!("{name}#{number}"));
            match OpenOptions::new().write(true).create_new(true).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                opened => {
                    return Ok(TempFile {
                        file: opened?,
                        path,
                        final_path,
                        root: root.to_owned(),
                        published: false,
                    });
                }
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    /// Appends to the file.
    pub fn write(&mut self, step: &[u8]) -> io::Result<()> {
        self.file.write_all(step)
    }

    /// Starts writeback and evicts the file's clean pages from the page cache, where they would displace data
    /// that clients read.
    pub fn evict_from_cache(&self) {
        // This is only advice. Write errors are reported by the sync.
        let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
    }

    /// Waits until all written data is durable.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Durably renames the file to its final name.
    pub fn publish(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        self.evict_from_cache();
        fs::rename(&self.path, &self.final_path)?;
        self.published = true;
        sync(self.final_path.parent().unwrap_or(&self.root))
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if !self.published
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::info!(path = %self.path.display(), %error, "failed to delete a temporary file");
        }
    }
}

/// Durably creates the directories between `root` and the file.
fn create_parents(root: &Path, name: &str) -> io::Result<()> {
    let mut dir = root.to_owned();
    let (parents, _) = name.rsplit_once('/').unwrap_or_default();
    for part in parents.split('/').filter(|part| !part.is_empty()) {
        let child = dir.join(part);
        match fs::create_dir(&child) {
            Ok(()) => sync(&dir)?,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        dir = child;
    }
    Ok(())
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).expect("a directory");
        let name = |entry: io::Result<fs::DirEntry>| entry.expect("readable").file_name();
        let mut names: Vec<_> = entries
            .map(|entry| name(entry).to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn file_is_renamed_on_publish_and_deleted_on_drop() {
        let root = tempfile::tempdir().expect("a directory");
        let child = root.path().join("one/files");
        for _ in 0..2 {
            let mut draft = TempFile::create(root.path(), "one/files/a").expect("created");
            let other = TempFile::create(root.path(), "one/files/a").expect("created under another name");
            draft.write(b"hold").expect("written");
            draft.write(b"fast").expect("written");
            assert!(!names(&child).contains(&"a".to_owned()));
            draft.sync().expect("synced");
            drop(other);
            draft.publish().expect("published");
            assert_eq!(names(&child), ["a"]);
            assert_eq!(fs::read(child.join("a")).expect("it exists"), b"holdfast");
            fs::remove_file(child.join("a")).expect("removed");
        }
    }

    #[test]
    fn missing_root_is_not_recreated() {
        let root = tempfile::tempdir().expect("a directory");
        let missing = root.path().join("mounted");
        let error = TempFile::create(&missing, "one/files/a")
            .err()
            .expect("it is rejected");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(!missing.exists());
    }
}
