//! Fills the disk that holds a cluster, as far as one node can tell.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::Cluster;
use tokio::sync::{Mutex, MutexGuard};

/// Tests share one disk, so the space that one of them fills would trip another's reserve.
static DISK: Mutex<()> = Mutex::const_new(());

/// The disk that holds a cluster, with a filler file that takes its free space below a node's reserve.
pub struct Disk {
    filler: PathBuf,
    free_bytes: u64,
    _guard: MutexGuard<'static, ()>,
}

impl Disk {
    /// How much other processes may write without tripping the reserve. This is far more than the margin
    /// above the reserve that a node needs before it accepts writes again.
    const HEADROOM_BYTES: u64 = 2 * 1024 * 1024 * 1024;
    /// Large enough to trip the reserve even if other processes free `HEADROOM_BYTES` in the meantime.
    const FILLER_BYTES: u64 = 2 * Disk::HEADROOM_BYTES;

    pub async fn of(cluster: &Cluster) -> Result<Disk> {
        let guard = DISK.lock().await;
        let free_bytes = free_bytes(cluster.dir.path())?;
        let required = Disk::FILLER_BYTES + Disk::HEADROOM_BYTES;
        ensure!(
            free_bytes > required,
            "this test needs {required} free bytes, but there are only {free_bytes}"
        );
        Ok(Disk {
            filler: cluster.dir.path().join("filler"),
            free_bytes,
            _guard: guard,
        })
    }

    /// Flags that set a node's reserve just below the current free space.
    pub fn reserve(&self) -> Vec<String> {
        let reserve = self.free_bytes - Disk::HEADROOM_BYTES;
        vec!["--disk-reserve-bytes".into(), reserve.to_string()]
    }

    pub fn fill(&self) -> Result<()> {
        let size = Disk::FILLER_BYTES.to_string();
        let status = Command::new("fallocate")
            .args(["-l", &size])
            .arg(&self.filler)
            .status()?;
        ensure!(status.success(), "fallocate");
        Ok(())
    }

    pub fn clear(&self) -> Result<()> {
        Ok(std::fs::remove_file(&self.filler)?)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Frees the space for the next test.
        let _ = std::fs::remove_file(&self.filler);
    }
}

fn free_bytes(path: &Path) -> Result<u64> {
    let out = Command::new("df")
        .args(["--output=avail", "-B1"])
        .arg(path)
        .output()?;
    let text = String::from_utf8(out.stdout)?;
    text.lines()
        .nth(1)
        .context("df printed nothing")?
        .trim()
        .parse()
        .context("df")
}
