//! Copies files as fast as the machine does it: what snapshots are held against.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context;
use tokio::time::Instant;

/// Copies at once.
const AT_ONCE: usize = 4;

/// What was copied.
#[derive(Debug, Clone, Copy)]
pub(super) struct Copied {
    pub(super) seconds: f64,
    pub(super) bytes: u64,
}

impl Copied {
    pub(super) fn rate(&self) -> f64 {
        self.bytes as f64 / self.seconds
    }
}

/// Copies all files below a folder, syncs each, and removes the copies.
pub(super) async fn copy(from: &Path, to: &Path) -> anyhow::Result<Copied> {
    warm(from)?;
    let (from, to) = (from.to_owned(), to.to_owned());
    let copied = tokio::task::spawn_blocking(move || {
        fs::create_dir(&to)?;
        let mut files = Vec::new();
        list(&from, &mut files)?;
        let started = Instant::now();
        let bytes = copy_all(&files, &to)?;
        let seconds = started.elapsed().as_secs_f64();
        fs::remove_dir_all(&to)?;
        io::Result::Ok(Copied { seconds, bytes })
    });
    copied.await?.context("copy files")
}

/// Reads all files below a folder, so that whoever is measured next finds them in memory: snapshots and copies alike.
pub(super) fn warm(folder: &Path) -> anyhow::Result<()> {
    let mut files = Vec::new();
    list(folder, &mut files).context("list files")?;
    // A node may have removed one meanwhile.
    for mut file in files.iter().flat_map(File::open) {
        io::copy(&mut file, &mut io::sink()).context("read a file")?;
    }
    Ok(())
}

fn list(folder: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => list(&entry.path(), files)?,
            false => files.push(entry.path()),
        }
    }
    Ok(())
}

/// Returns their bytes.
fn copy_all(files: &[PathBuf], to: &Path) -> io::Result<u64> {
    let next = AtomicUsize::new(0);
    let some = || {
        let mut bytes = 0;
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(file) = files.get(number) else {
                return io::Result::Ok(bytes);
            };
            let copy = to.join(number.to_string());
            bytes += fs::copy(file, &copy)?;
            File::open(&copy)?.sync_all()?;
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(some)).collect();
        let copied = threads.into_iter().map(|thread| thread.join().expect("no panic"));
        copied.sum()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_file_counts_once() {
        let folder = std::env::temp_dir().join(format!("bench-copy-{}", std::process::id()));
        let inside = folder.join("from/one/two");
        fs::create_dir_all(&inside).expect("made");
        for (number, length) in [(1, 10), (2, 0), (3, 5), (4, 7), (5, 100)] {
            fs::write(inside.join(number.to_string()), vec![b'x'; length]).expect("written");
        }
        fs::write(folder.join("from/top"), "four").expect("written");
        let to = folder.join("to");
        let copied = copy(&folder.join("from"), &to).await.expect("copied");
        assert_eq!((copied.bytes, to.exists()), (126, false));
        assert!(copy(&folder.join("none"), &to).await.is_err());
        fs::remove_dir_all(&folder).expect("removed");
    }
}
