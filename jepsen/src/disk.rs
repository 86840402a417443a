//! The disk of one controller: a FUSE file system over a size-limited tmpfs that disappears with the run. On
//! request it loses unsynced writes, returns I/O errors, delays syncs or flips bits.
//!
//! ```text
//! node-N/          size-limited tmpfs
//!        data/     FUSE mount that the controller uses
//!        behind/   backing files
//!        kept/     removed or replaced files, retained until that change is synced
//!        copy/     an earlier copy of the backing files, until it replaces them
//!        ballast   file that fills the disk
//! ```

pub mod faults;
mod files;
mod names;
mod undo;
mod wire;

use std::ffi::CString;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount};

use crate::system;
use faults::DiskFaults;
use files::FaultyFs;
use wire::{MAX_REQUEST_BYTES, Reply, Request};
use workload::random::RandomStream;

/// FUSE threads per disk. There are several so that a delayed sync does not block other requests.
const THREADS: usize = 3;

/// Filling allocates all but this many bytes in one call and the rest in steps, because the controller writes
/// concurrently.
const FILL_MARGIN_BYTES: u64 = 4 << 20;
/// Size of each of those steps.
const FILL_STEP_BYTES: usize = 64 << 10;

/// A fault-injecting disk.
#[derive(Debug)]
pub struct Disk {
    dir: PathBuf,
    data: PathBuf,
    files: Arc<FaultyFs>,
}

impl Disk {
    /// Creates and mounts a node's disk of size `bytes` under `parent`.
    pub fn new(parent: &Path, node: u64, seed: u64, bytes: u64) -> Result<Disk> {
        let dir = parent.join(format!("node-{node}"));
        std::fs::create_dir_all(&dir).context("cannot create the disk directory")?;
        let size = format!("size={bytes},mode=0755");
        system::run(
            "mount",
            &["-t", "tmpfs", "-o", &size, "tmpfs", &dir.to_string_lossy()],
        )?;
        let [data, behind, kept] = ["data", "behind", "kept"].map(|name| dir.join(name));
        for subdir in [&data, &behind, &kept] {
            std::fs::create_dir(subdir).context("cannot create a directory on the disk")?;
        }
        let files = Arc::new(FaultyFs::new(behind, kept, DiskFaults::new(seed, node)));
        serve(&files, &data)?;
        Ok(Disk { dir, data, files })
    }

    /// The controller's data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Simulates a power loss by discarding unsynced changes. The controller must be dead. Returns the
    /// numbers of lost writes and lost directory changes.
    pub fn lose_power(&self, numbers: &mut RandomStream) -> (u64, u64) {
        self.files.lose_power(numbers)
    }

    /// Deletes all files and returns the number of bytes freed. The controller must be dead.
    pub fn wipe(&self) -> Result<u64> {
        let before = self.free()?;
        self.change_at_rest(|data| {
            std::fs::remove_dir_all(data)?;
            Ok(std::fs::create_dir(data)?)
        })?;
        Ok(self.free()?.saturating_sub(before))
    }

    /// Durably changes the files behind the data directory. The controller must be dead.
    pub fn change_at_rest<T>(&self, change: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let data = self.files.settle().context("cannot settle a disk")?;
        change(data).with_context(|| format!("cannot change {}", data.display()))
    }

    /// Copies the data directory at one instant, as a snapshot of a volume does. Returns the copy, which is on this disk.
    pub fn copy(&self) -> Result<PathBuf> {
        let copy = self.dir.join("copy");
        let to = copy.to_string_lossy();
        self.files
            .frozen(|data| system::run("cp", &["-aT", &data.to_string_lossy(), &to]))?;
        Ok(copy)
    }

    /// Accepts writes again after a power loss.
    pub fn regain_power(&self) {
        self.files.regain_power();
    }

    /// Reads or changes the disk's fault settings and counters.
    pub fn with_faults<T>(&self, change: impl FnOnce(&mut DiskFaults) -> T) -> T {
        change(&mut self.files.faults.lock())
    }

    /// Delays every later sync by `each`. Returns the number of syncs delayed so far.
    pub fn slow_down(&self, each: Duration) -> u64 {
        self.with_faults(|faults| {
            faults.sync_delay = each;
            faults.count.slow
        })
    }

    /// Fills the disk until at most `spare` bytes are free.
    pub fn fill(&self, spare: u64) -> Result<()> {
        let free = self.free()?;
        let mut file = File::create(self.ballast()).context("cannot fill a disk")?;
        let bulk = free.saturating_sub(spare + FILL_MARGIN_BYTES);
        if bulk > 0 {
            let flags = rustix::fs::FallocateFlags::empty();
            match rustix::fs::fallocate(&file, flags, 0, bulk) {
                // The controller used some of the space first. The loop below fills the rest.
                Ok(()) | Err(Errno::NOSPC) => {}
                Err(error) => return Err(error).context("cannot fill a disk"),
            }
            file.seek(SeekFrom::End(0)).context("cannot fill a disk")?;
        }
        while self.free()? > spare {
            match file.write_all(&[0; FILL_STEP_BYTES]) {
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                written => written.context("cannot fill a disk")?,
            }
        }
        Ok(())
    }

    /// Free space in bytes.
    pub fn free(&self) -> Result<u64> {
        let space = rustix::fs::statvfs(&self.dir).context("cannot stat a disk")?;
        Ok(space.f_bavail * space.f_frsize)
    }

    /// Removes the ballast file.
    pub fn remove_ballast(&self) -> Result<()> {
        match std::fs::remove_file(self.ballast()) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).context("cannot remove the ballast")
            }
            _ => Ok(()),
        }
    }

    fn ballast(&self) -> PathBuf {
        self.dir.join("ballast")
    }
}

/// Mounts the FUSE file system and serves it until the mount disappears at process exit.
fn serve(files: &Arc<FaultyFs>, at: &Path) -> Result<()> {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    let device = Arc::new(device.context("cannot open /dev/fuse")?);
    let data = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0,allow_other",
        device.as_raw_fd()
    );
    let data = CString::new(data).context("invalid mount options")?;
    mount(
        "holdfast-disk",
        at,
        "fuse",
        MountFlags::empty(),
        Some(data.as_c_str()),
    )
    .context("cannot mount a disk")?;
    for _ in 0..THREADS {
        let files = files.clone();
        let device = device.clone();
        std::thread::Builder::new()
            .name("disk".into())
            .spawn(move || serve_requests(&files, &device))
            .context("cannot spawn a FUSE thread")?;
    }
    Ok(())
}

/// Serves FUSE requests one at a time until the device is closed.
fn serve_requests(files: &FaultyFs, device: &File) {
    let mut bytes = vec![0; MAX_REQUEST_BYTES];
    loop {
        let length = match (&*device).read(&mut bytes) {
            Ok(length) => length,
            // Interrupted, or the request was withdrawn before it was read.
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::NotFound) => continue,
            Err(_) => return,
        };
        let Some((header, request)) = Request::new(&bytes[..length]) else {
            return;
        };
        let message = match files.handle_request(header, request) {
            Ok(None) => continue,
            Ok(Some(reply)) => reply.message(header.unique, 0),
            Err(error) => Reply::done().message(header.unique, error.raw_os_error().unwrap_or(libc::EIO)),
        };
        // The write fails if the requesting process has died.
        let _ = (&*device).write(&message);
    }
}
