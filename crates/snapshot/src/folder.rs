//! Data files in a folder of this machine: begun beside their place, and named when they are whole.
//!
//! Must never: put anything under a file's own name that is not whole and synced, or create the repository's folder, which may
//! be a disk that is not mounted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

/// Names tried for a file that is not whole yet: others are of attempts that gave up waiting for the disk.
const DRAFTS: usize = 100;

/// A file that is not whole yet. It goes when it is dropped.
pub struct Draft {
    file: File,
    path: PathBuf,
    whole: PathBuf,
    root: PathBuf,
    published: bool,
}

impl Draft {
    /// Begins `name` below `root`. Named as the store names what it has not published, so that a sweep knows what a process
    /// that died has left.
    pub fn begin(root: &Path, name: &str) -> io::Result<Draft> {
        let whole = root.join(name);
        create_above(root, name)?;
        for number in 1..=DRAFTS {
            let path = root.join(format!("{name}#{number}"));
            match OpenOptions::new().write(true).create_new(true).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                opened => {
                    return Ok(Draft {
                        file: opened?,
                        path,
                        whole,
                        root: root.to_owned(),
                        published: false,
                    });
                }
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    /// Appends to it.
    pub fn write(&mut self, step: &[u8]) -> io::Result<()> {
        self.file.write_all(step)
    }

    /// Has the disk begin with what was written, and gives the memory back of what is there already: nobody reads it soon, and it
    /// would push out what clients do read.
    pub fn let_go(&self) {
        // Advice: what fails is told by the sync.
        let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
    }

    /// Waits until all that was written is on the disk.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Gives the file its own name, durably.
    pub fn publish(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        self.let_go();
        fs::rename(&self.path, &self.whole)?;
        self.published = true;
        sync(self.whole.parent().unwrap_or(&self.root))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.published
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::info!(path = %self.path.display(), %error, "part of a file stays until a sweep");
        }
    }
}

/// Creates the folders between `root` and a file, durably.
fn create_above(root: &Path, name: &str) -> io::Result<()> {
    let mut folder = root.to_owned();
    let (above, _) = name.rsplit_once('/').unwrap_or_default();
    for part in above.split('/').filter(|part| !part.is_empty()) {
        let inside = folder.join(part);
        match fs::create_dir(&inside) {
            Ok(()) => sync(&folder)?,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        folder = inside;
    }
    Ok(())
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).expect("a folder");
        let name = |entry: io::Result<fs::DirEntry>| entry.expect("readable").file_name();
        let mut names: Vec<_> = entries
            .map(|entry| name(entry).to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_has_its_name_when_it_is_whole_and_else_goes() {
        let root = tempfile::tempdir().expect("a folder");
        let inside = root.path().join("one/files");
        for _ in 0..2 {
            let mut draft = Draft::begin(root.path(), "one/files/a").expect("begins");
            let other = Draft::begin(root.path(), "one/files/a").expect("begins beside it");
            draft.write(b"hold").expect("written");
            draft.write(b"fast").expect("written");
            assert!(!names(&inside).contains(&"a".to_owned()));
            draft.sync().expect("synced");
            drop(other);
            draft.publish().expect("published");
            assert_eq!(names(&inside), ["a"]);
            assert_eq!(fs::read(inside.join("a")).expect("there"), b"holdfast");
            fs::remove_file(inside.join("a")).expect("removed");
        }
    }

    #[test]
    fn a_folder_that_is_gone_is_not_made_anew() {
        let root = tempfile::tempdir().expect("a folder");
        let gone = root.path().join("mounted");
        let error = Draft::begin(&gone, "one/files/a").err().expect("refused");
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(!gone.exists());
    }
}
