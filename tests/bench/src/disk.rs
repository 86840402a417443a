//! Detects disk stalls during a measurement. A disk shared with other virtual machines occasionally stalls,
//! which delays all writes regardless of the system under test.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use tokio::time::Instant;

/// A sync that takes longer than this counts as a stall.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(10);
/// Delay between probe syncs.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
const BLOCK_BYTES: usize = 4096;

/// A period in which the disk was stalled.
#[derive(Debug, Clone, Copy)]
pub struct DiskStall {
    /// When the sync started.
    pub from: Instant,
    /// When the sync completed.
    pub to: Instant,
}

impl DiskStall {
    /// How much of the stall overlaps the interval from `from` to `to`.
    pub fn overlap(&self, from: Instant, to: Instant) -> Duration {
        self.to.min(to).saturating_duration_since(self.from.max(from))
    }
}

/// Repeatedly writes and syncs one block on a background thread, and records the stalls.
pub struct DiskMonitor {
    path: PathBuf,
    done: Arc<AtomicBool>,
    thread: Option<JoinHandle<std::io::Result<Vec<DiskStall>>>>,
}

impl DiskMonitor {
    /// Starts monitoring the disk that holds `dir`.
    pub fn watch(dir: &Path) -> anyhow::Result<DiskMonitor> {
        let path = dir.join(format!("bench-disk-{}", std::process::id()));
        let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        let done = Arc::new(AtomicBool::new(false));
        let stop = done.clone();
        let thread = std::thread::spawn(move || probe(&file, &stop));
        Ok(DiskMonitor {
            path,
            done,
            thread: Some(thread),
        })
    }

    /// Stops monitoring and returns the stalls.
    pub fn finish(mut self) -> anyhow::Result<Vec<DiskStall>> {
        self.done.store(true, Ordering::Relaxed);
        let thread = self
            .thread
            .take()
            .context("the disk monitor has already stopped")?;
        let stalls = thread.join().map_err(|_| anyhow!("the disk monitor panicked"))?;
        stalls.with_context(|| format!("sync {}", self.path.display()))
    }
}

impl Drop for DiskMonitor {
    fn drop(&mut self) {
        self.done.store(true, Ordering::Relaxed);
        let _ = std::fs::remove_file(&self.path);
    }
}

fn probe(file: &File, done: &AtomicBool) -> std::io::Result<Vec<DiskStall>> {
    let mut stalls = Vec::new();
    while !done.load(Ordering::Relaxed) {
        let from = Instant::now();
        file.write_all_at(&[0; BLOCK_BYTES], 0)?;
        file.sync_data()?;
        let to = Instant::now();
        if to - from > STALL_THRESHOLD {
            stalls.push(DiskStall { from, to });
        }
        std::thread::sleep(PROBE_INTERVAL);
    }
    Ok(stalls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_overlap_counts() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let stall = DiskStall {
            from: at(100),
            to: at(150),
        };
        let within = |from, to| stall.overlap(at(from), at(to)).as_millis();
        assert_eq!((within(0, 120), within(120, 130), within(120, 200)), (20, 10, 30));
        assert_eq!((within(0, 100), within(150, 200), within(0, 200)), (0, 0, 50));
    }
}
